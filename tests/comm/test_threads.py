import numpy as np
import pytest

from hpcai.comm import threads
from hpcai.errors import StallError


def test_results_come_in_rank_order():
    assert threads.run(4, lambda comm, add: comm.rank + add, 10) == [10, 11, 12, 13]


def test_the_callers_error_comes_through():
    with pytest.raises(KeyError):
        threads.run(1, lambda comm: {}["missing"])


@pytest.mark.parametrize("node", ["0", "1"])
@pytest.mark.parametrize("call_name", ["receive", "allreduce", "barrier", "exchange", "split"])
def test_every_wait_ends_at_the_timeout(monkeypatch, node, call_name):
    monkeypatch.setenv("HPCAI_NODE", node)
    calls = {
        "receive": lambda comm: comm.irecv(np.zeros(3), 1).wait(),
        "allreduce": lambda comm: comm.allreduce(np.zeros(3)),
        "barrier": lambda comm: comm.barrier(),
        "exchange": lambda comm: comm.allgather_object(comm.rank),
        "split": lambda comm: comm.split(0),
    }
    comm, _ = threads.run(2, lambda comm: comm)
    comm.limit_waits(0.01)
    with pytest.raises(
        StallError, match=r"rank 0 waited 0.01 s in .* for rank 1, which did not come"
    ):
        calls[call_name](comm)


@pytest.mark.slow
@pytest.mark.parametrize("node", ["0", "1"])
def test_a_stall_names_the_absent_rank_and_none_that_waits(monkeypatch, node):
    monkeypatch.setenv("HPCAI_TIMEOUT_S", "1")  # the others come within it on a busy machine too
    monkeypatch.setenv("HPCAI_NODE", node)
    with pytest.raises(StallError, match=r"rank [02] waited 1 s in .* for rank 1, which did not"):
        threads.run(3, lambda comm: comm.rank == 1 or comm.barrier())
