"""The check of bench.core.rivals, by which a side that computes something else is left out."""

import pytest

from bench.core import rival_ranks, rivals
from hpcai.bench import patterns
from hpcai.comm import threads
from hpcai.common.xp import DTYPES


@pytest.mark.parametrize("size", [2, 3])
@pytest.mark.parametrize("dtype", rivals.DTYPES)
@pytest.mark.parametrize("collective", rivals.COLLECTIVES)
def test_it_lets_right_results_through_and_no_wrong_ones(collective, dtype, size, monkeypatch):
    monkeypatch.setattr(patterns, "BLOCK", 7)

    def program(comm):
        library = rival_ranks.hpcai_library(comm)
        checks = []
        for kind in rivals.KINDS:
            x = library.array(10 * size, kind, DTYPES[dtype])
            call, result = library.call(collective, x)
            checks.append(rival_ranks.checked(library, collective, x, call, result))

            def spoilt(call=call, result=result):
                call()
                result[-1] += 1

            checks.append(rival_ranks.checked(library, collective, x, spoilt, result))
            checks.append(rival_ranks.checked(library, collective, x, lambda: None, result))
        return checks

    wrong = [
        f"{collective} of {10 * size * DTYPES[dtype].itemsize} bytes is wrong on rank {rank}"
        for rank in range(size)
    ]
    for rank, checks in enumerate(threads.run(size, program)):
        idle = "ok" if collective == "broadcast" and rank == 0 else wrong[rank]
        assert checks == ["ok", wrong[rank], idle] * 2
