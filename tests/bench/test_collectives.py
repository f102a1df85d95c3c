"""The arrays that the collectives are timed on, and the table of several runs."""

from importlib.util import find_spec
from types import SimpleNamespace

import numpy as np
import pytest

from bench.core import fabric
from hpcai.bench import collectives
from hpcai.bench.kinds import KINDS


@pytest.mark.parametrize("n, batch", [(1, 32), (1024, 8), (10_000, 1)])
def test_every_call_of_every_side_gets_a_rewritten_array(n, batch):
    inputs = []

    def allreduce(x):
        inputs.append(x.copy())
        x[:] = 0

    comm = SimpleNamespace(rank=0, size=2, allreduce=allreduce)
    mpi = SimpleNamespace(xp=np, world=comm, nccl="")
    mpi.prepare = lambda kind, x, out=None: (lambda: allreduce(x), x)
    contest = collectives.contest(comm, mpi, KINDS["allreduce"], n, np.dtype("f4"), False)
    for name in [*contest.sides] * 2:
        contest.prepare[name]()
        contest.sides[name]()
    assert (contest.batch, len(inputs)) == (batch, 2 * 3 * batch)
    assert all(x.any() and np.array_equal(x, inputs[0]) for x in inputs)


def test_a_cell_has_the_mean_and_the_lowest_of_the_sizes_medians():
    def row(name, size, speedup):
        return {"collective": name, "size": size, "speedup": speedup, "hpcai": {"time_s": 1}}

    runs = [
        {"collectives": [row("a", 4, short), row("a", 1024, long), row("b", 4, 0.1)]}
        for short, long in [(8, 0.1), (1, 0.5), (9, 3)]
    ]
    assert fabric.mean_and_lowest(fabric.medians(runs, "a")) == "2.00; 0.50 at 1 KiB"


def test_the_module_that_batch_scripts_start_is_found():
    assert find_spec("bench.allreduce").origin == find_spec("bench.core.allreduce").origin
