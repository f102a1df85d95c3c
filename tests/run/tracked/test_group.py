"""The ranks that track state together."""

import pytest

from hpcai.comm import threads
from hpcai.comm.base import votes


def test_ranks_that_fail_differently_reach_the_same_handler():
    def program(comm):
        def work():
            if comm.rank:
                raise KeyError("first") if comm.rank == 1 else OSError("second")

        with pytest.raises(KeyError, match="first"):
            votes.on_all(comm, work, same_error=True)
        with pytest.raises(OSError if comm.rank == 2 else KeyError):
            comm.on_all(work)

    threads.run(3, program)
