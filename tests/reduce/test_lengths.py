"""Lengths that differ between ranks are refused, also if the payloads are equally long."""

import numpy as np
import pytest

from hpcai.comm import threads
from hpcai.compress import quantize
from hpcai.errors import RankMismatch
from hpcai.reduce import robust, verify
from hpcai.reduce.buckets.counting import Counting
from hpcai.reduce.reducers.codec_table import by_name
from hpcai.reduce.reducers.combine import by_gather, by_scatter

NAMES = ["int8", "int8sum", "dynamiq", "topk:0.1", "randomk:0.1", "powersgd:1", "reproducible"]
REDUCERS = [by_gather(quantize.int8()), by_scatter(quantize.int4()), robust.median()]
REDUCERS += [by_name(name, 2) for name in NAMES]


def mean(reducer, comm, n):
    x = np.ones(n, np.float32)
    return reducer.reduce(x, comm, reducer.init(x)).mean


@pytest.mark.parametrize("reducer", REDUCERS, ids=lambda reducer: reducer.name)
@pytest.mark.parametrize("wrap", [lambda comm: comm, verify.Verified])
def test_other_lengths_are_refused_in_any_step_and_equal_ones_work_afterwards(reducer, wrap):
    def program(comm):
        for lengths in [(999, 1000), (999, 1000), (1000, 999), (0, 1000)]:
            with pytest.raises(RankMismatch):
                mean(reducer, wrap(comm), lengths[comm.rank])
            for n in (1000, 999):
                assert mean(reducer, wrap(comm), n).max() == pytest.approx(1, rel=0.02)

    threads.run(2, program)


@pytest.mark.parametrize("lengths", [[100], [100, 7, 300]])
def test_steps_that_repeat_their_lengths_make_no_further_call(lengths):
    def program(comm):
        for _ in range(3):
            before = comm.calls
            for n in lengths:
                mean(by_gather(quantize.int8()), Counting(comm) if comm.rank else comm, n)
        assert comm.calls - before == len(lengths)

    threads.run(2, program)
