"""Runs a program with a signal in one step, and prints its model's digest: PROGRAM SIGNAL STEP."""

import runpy
import signal
import sys
from unittest import mock

import hpcai
from hpcai.checkpoint import naming
from hpcai.run.exchange import CHECKPOINT
from hpcai.run.loops.program import _finished_folders
from hpcai.run.steps import Steps
from hpcai.run.tracked import kinds, tree
from tests.support.command import wait_for


def result_of(program, name="", at=-1):
    """Return the program's steps, and a digest of the model that it ends with on each rank."""
    remaining_steps = Steps.until

    def disturbed(steps, numbers):
        run = steps.job
        for step in numbers:
            if name == "KILL":
                steps.exchange.request(CHECKPOINT)
            yield step
            if step == at and run.comm.rank == run.comm.size - 1:
                if name == "KILL" and step:
                    wait_for((run._job.path / "checkpoints" / naming.name_of(step)).exists)
                signal.raise_signal(signal.Signals[f"SIG{name}"])

    def until(steps, *limits):
        return disturbed(steps, remaining_steps(steps, *limits))

    _finished_folders.clear()  # as in a new process
    with mock.patch.object(Steps, "until", until):
        names = runpy.run_path(str(program), run_name="__main__")
    digest = tree.digest_of_all(tree.digests(kinds.describe(names["model"], ""), ""))
    return names["run"].step, names["run"].comm.allgather_object(digest)


if __name__ == "__main__":
    result = result_of(*sys.argv[1:3], int(sys.argv[3]))
    if hpcai.init().rank == 0:
        print(*result)
