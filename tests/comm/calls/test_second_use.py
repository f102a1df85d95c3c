"""The second communicator, the second call and the second lane have their own effect, and `done()`
says what `wait()` does.
"""

import threading
import time

import numpy as np
import pytest

import hpcai
from hpcai.errors import UsageError
from tests.support.collectives import in_place


@pytest.fixture(autouse=True, params=["1", "0"], ids=["memory", "messages"])
def shared(request, monkeypatch):
    monkeypatch.setenv("HPCAI_NODE", request.param)


def polled(request):
    """Ask until it is done, as a loop that computes meanwhile does."""
    end = time.monotonic() + 60
    while not request.done():
        assert time.monotonic() < end
        time.sleep(0)


def test_two_communicators_of_the_same_ranks_keep_their_values_apart():
    """Six ranks as two rows of three: sums of rows and of columns take turns."""

    def program(comm):
        row, column = divmod(comm.rank, 3)
        along = comm.split(row)
        across = comm.split(column, key=-row)
        assert (along.rank, along.size, across.rank, across.size) == (column, 3, 1 - row, 2)
        results = []
        for turn in (1, 2):
            x = np.array([10.0 * row + column]) * turn
            y = np.array([10.0 * row + column]) * turn
            results.append(
                (in_place(along.allreduce, x)[0], in_place(across.allreduce, y, "max")[0])
            )
        inner = along.split(column // 2)  # one of one
        results.append((inner.size, in_place(inner.allreduce, np.array([1]))[0]))
        results.append(
            (
                across.broadcast(np.array([comm.rank]), 0)[0],
                along.broadcast(np.array([comm.rank]), 2)[0],
            )
        )
        results.append((along.on_root(lambda: comm.rank), across.on_root(lambda: comm.rank)))
        return results

    for rank, results in enumerate(hpcai.run_threads(6, program)):
        row, column = divmod(rank, 3)
        total = 30 * row + 3
        most = 10 + column
        size = 2 if column < 2 else 1
        assert results == [
            (total, most),
            (2 * total, 2 * most),
            (size, size),
            (3 + column, 3 * row + 2),
            (3 * row, 3 + column),
        ]


def test_groups_of_some_ranks_are_others_for_other_tags():
    def program(comm):
        if comm.rank == 1:
            return None
        first = comm.group([0, 2, 3])
        other = comm.group([3, 0, 2], tag=1)
        sums = (
            in_place(first.allreduce, np.array([comm.rank])),
            other.reduce_scatter(np.arange(3) * (comm.rank + 1)),
        )
        return first.rank, other.rank, sums[0][0], sums[1].tolist()

    assert hpcai.run_threads(4, program) == [(0, 1, 5, [8]), None, (1, 2, 5, [16]), (2, 0, 5, [0])]


def test_a_collective_is_done_when_its_result_is_there():
    def program(comm):
        x = np.full(5, comm.rank + 1.0)
        y = np.full(3, comm.rank + 1, np.int64)
        first = comm.iallreduce(x, "mean")
        second = comm.iallreduce(y, "max")
        polled(second)
        assert first.done()  # they run in order
        seen = x.tolist(), y.tolist()
        assert first.wait() is x
        assert second.wait() is y
        assert (first.done(), second.done()) == (True, True)
        again = comm.iallreduce(x)
        polled(again)
        again.wait()
        return seen, x.tolist()

    assert hpcai.run_threads(3, program) == [(([2.0] * 5, [3] * 3), [6.0] * 5)] * 3


def test_a_collective_is_done_while_a_later_one_is_not():
    seen = threading.Event()

    def program(comm):
        first = comm.iallreduce(np.ones(3))
        if comm.rank:
            first.wait()
            assert seen.wait(60)
        second = comm.iallreduce(np.ones(3))
        if not comm.rank:
            polled(first)
            assert not second.done()
            seen.set()
        return [*second.wait(), *first.wait()]

    assert hpcai.run_threads(2, program) == [[2.0] * 6] * 2


def test_a_collective_that_failed_is_done_too():
    def program(comm):
        request = comm.iallreduce(np.zeros(2), "median")
        polled(request)
        with pytest.raises(ValueError, match="median"):
            request.wait()
        return in_place(comm.allreduce, np.ones(1))[0]

    assert hpcai.run_threads(2, program) == [2.0, 2.0]


def test_messages_keep_their_order_in_each_lane_and_are_there_when_done():
    def program(comm):
        other = 1 - comm.rank
        sent = [comm.isend(np.array([10 * comm.rank + i]), other, lane=i % 2) for i in range(4)]
        results = {}
        for lane, i in ((1, 1), (0, 0), (0, 2), (1, 3)):  # not in the order in which they were sent
            x = np.zeros(1, np.int64)
            request = comm.irecv(x, other, lane)
            polled(request) if i % 3 else request.wait()
            results[i] = int(x[0])
        for pending in sent:
            polled(pending)
        return results

    assert hpcai.run_threads(2, program) == [
        {i: 10 + i for i in range(4)},
        {i: i for i in range(4)},
    ]


def test_a_timeout_applies_to_all_communicators_of_a_family():
    def program(comm):
        half = comm.split(comm.rank % 2)
        half.set_timeout(77.0)
        later = comm.split(0)
        return comm.transport.timeout_s, half.transport.timeout_s, later.transport.timeout_s

    assert hpcai.run_threads(2, program) == [(77.0, 77.0, 77.0)] * 2
    with pytest.raises(UsageError):
        hpcai.run_threads(1, lambda comm: comm.set_timeout(0))
