"""What run/loops/test_loops.py shares with other tests."""

import contextlib

import hpcai
from hpcai.errors import Preempted
from hpcai.run.loops.program import LoopProgram, _finished_folders
from hpcai.run.queue import signals
from tests.support.run.ranks import on_ranks


def start(folder, body, ranks=1, leave_at=None, **settings):
    """Return rank 0's list `made` after body(run, make); make(item) adds to it in a step."""

    def program(comm):
        made = []

        def make(item):
            made.append(item)
            run._job.votes[signals.LEAVE] = run.step == leave_at

        with contextlib.suppress(Preempted), hpcai.Run(folder, comm, quiet=True, **settings) as run:
            run.track(made=made)
            body(run, make)
        signals._unanswered.clear()
        return made

    _finished_folders.clear()  # as in a new process
    return on_ranks(ranks, program)[0]


def store_no_contents(monkeypatch):
    """Let checkpoints leave out the digests of files."""
    about_of = LoopProgram._about

    def without_contents(program):
        about = about_of(program)
        del about["contents"]
        return about

    monkeypatch.setattr(LoopProgram, "_about", without_contents)
