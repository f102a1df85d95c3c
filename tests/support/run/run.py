"""What run/test_run.py shares with other tests."""

import json

import numpy as np

import hpcai
from hpcai.checkpoint import naming
from hpcai.checkpoint.local import LocalStore
from hpcai.run.loops.program import _finished_folders
from tests.support.run.ranks import on_ranks


def count(folder, ranks, total, each_step=lambda run, step: None, **settings):
    """Run a loop that counts how often each step was made; return rank 0's counts."""

    def program(comm):
        with hpcai.Run(folder, comm, **settings) as run:
            counts = run.track(counts=np.zeros(20, np.int64))
            for step in run.steps(total):
                counts[step] += 1
                each_step(run, step)
        return counts.tolist()

    _finished_folders.clear()  # as in a new process
    return on_ranks(ranks, program)[0]


def once(steps):
    return [1] * steps + [0] * (20 - steps)


def saved(folder):
    return [naming.step_of(name) for name in LocalStore(folder / "checkpoints").names()]


def lines(path):
    return [json.loads(line) for line in path.read_text().splitlines()]
