import threading
import time
from unittest.mock import Mock

import numpy as np
import pytest

from hpcai.comm import threads
from hpcai.comm.calls import message
from hpcai.comm.calls.borrowed import BorrowedRequest, BufferedReceive
from hpcai.comm.calls.message import INLINE_BYTES
from hpcai.comm.transport.threads import _Receive
from hpcai.common.xp import bfloat16
from hpcai.errors import RankMismatch, StallError, UsageError
from tests.support.clock import Clock


@pytest.mark.parametrize(
    "sent, expected",
    [
        (np.zeros((2, 3)), np.zeros((3, 2))),
        (np.zeros((2, 3)), np.zeros(6)),
        (np.zeros(6), np.zeros(6, np.int64)),
        (np.zeros(5), np.zeros(6)),
        (np.zeros((1,) * 30), np.zeros((1,) * 31)),
    ],
    ids=lambda x: f"{x.dtype}{x.ndim}-{x.size}",
)
def test_an_array_of_another_dtype_or_shape_is_refused_where_it_is_received(sent, expected):
    def program(comm):
        if comm.rank == 0:
            comm.isend(sent, 1).wait()
            comm.isend(np.arange(3.0), 1).wait()
            return None
        with pytest.raises(
            RankMismatch,
            match="rank 1 receives .* from rank 0, which sent .*: dtype and shape must be the same",
        ):
            comm.irecv(expected.copy(), 0).wait()
        after = np.zeros(3)
        comm.irecv(after, 0).wait()
        return after.tolist()

    assert threads.run(2, program)[1] == [0.0, 1.0, 2.0]


@pytest.mark.parametrize("method", ["isend", "irecv"])
def test_wrong_messages_are_refused_at_once_and_the_next_goes_on(method):
    fixed = np.zeros(3)
    fixed.flags.writeable = False
    wrong = [
        (np.zeros(3), -1),
        (np.zeros(3), 2),
        (np.zeros(3), None),
        ([0.0], 1),
        (np.zeros(3, object), 1),
        (np.ma.zeros(3), 1),
    ]

    def program(comm):
        for x, peer in wrong + [(fixed, 1)] * (method == "irecv"):
            with pytest.raises((TypeError, ValueError), match="expected|moves|works"):
                getattr(comm, method)(x, 1 - comm.rank if peer == 1 else peer)
        with pytest.raises(ValueError, match="number of another rank"):
            getattr(comm, method)(np.zeros(3), comm.rank)
        x = np.full(3, float(comm.rank))
        if comm.rank == 0:
            comm.isend(x, 1).wait()
        else:
            comm.irecv(x, 0).wait()
        return x.tolist()

    assert threads.run(2, program) == [[0.0] * 3] * 2


def test_another_thread_may_wait_for_a_message_but_not_during_a_call():
    def program(comm):
        x = np.full(3, float(comm.rank))
        in_flight = comm.isend(x, 1) if comm.rank == 0 else comm.irecv(x, 0)
        refused = []

        def other():
            try:
                in_flight.wait()
            except UsageError as error:
                refused.append(str(error))

        for call in ("barrier", ""):
            if call:
                comm.guard.enter(call)
            thread = threading.Thread(target=other)
            thread.start()
            thread.join()
            if call:
                comm.guard.leave()
        assert in_flight.done()
        return refused, x[0]

    for refused, value in threads.run(2, program):
        assert len(refused) == 1
        assert refused[0].startswith("wait while barrier is under way")
        assert value == 0


LENGTHS = [0, 1, INLINE_BYTES - 1, INLINE_BYTES, INLINE_BYTES + 1, 100_000]


def some_bytes(length, seed=0):
    return np.random.default_rng([seed, length]).integers(0, 256, length, np.uint8)


def pass_short_and_long_arrays(comm):
    """Each rank sends arrays to its right neighbor, which waits for them in reverse order."""
    right = (comm.rank + 1) % comm.size
    left = (comm.rank - 1) % comm.size

    def arrays(rank):
        flat = [some_bytes(length, rank) for length in LENGTHS + LENGTHS[::-1]]
        matrix = np.arange(6.0).reshape(2, 3) + rank
        times = np.array([rank, 7], "M8[s]")
        return [
            *flat,
            matrix,
            np.asfortranarray(matrix),
            matrix.astype(bfloat16),
            np.array(rank + 0.5),
            times,
        ]

    for send in (comm.isend, comm.send):
        received = [np.zeros_like(x) for x in arrays(left)]
        pending = [comm.irecv(x, left) for x in received]
        pending += [send(x, right) for x in arrays(comm.rank)]
        for request in reversed(pending):
            request.wait()
        assert [x.tobytes() for x in received] == [x.tobytes() for x in arrays(left)]
    assert not comm.transport.expected


def test_short_and_long_arrays_keep_their_values_and_their_order():
    threads.run(3, pass_short_and_long_arrays)


@pytest.mark.mpi(min_size=2)
def test_short_and_long_arrays_keep_their_values_and_their_order_over_mpi(comm):
    pass_short_and_long_arrays(comm)


@pytest.mark.parametrize("length, messages", [(0, 1), (INLINE_BYTES, 1), (INLINE_BYTES + 1, 2)])
def test_a_short_array_takes_one_message_and_send_copies_any(length, messages):
    def program(comm):
        sent = []
        send = comm.transport.send
        comm.transport.send = lambda x, to, lane: sent.append(x) or send(x, to, lane)
        x = some_bytes(length)
        comm.send(x, 0)
        assert not any(np.shares_memory(x, part) for part in sent)
        received = np.zeros(length, np.uint8)
        comm.receive(received, 0).wait()
        assert received.tobytes() == x.tobytes()
        return len(sent)

    assert threads.run(1, program) == [messages]


@pytest.mark.parametrize(
    "sent, expected",
    [(8, 100_000), (100_000, 8), (INLINE_BYTES, INLINE_BYTES + 1), (100_000, 100_001)],
)
def test_a_mismatch_leaves_the_array_unchanged_and_the_next_message_intact(sent, expected):
    def program(comm):
        if comm.rank == 0:
            comm.send(some_bytes(sent), 1)
            comm.send(some_bytes(expected), 1)
            return
        x = np.zeros(expected, np.uint8)
        with pytest.raises(RankMismatch):
            comm.recv(x, 0)
        assert not x.any()
        assert comm.recv(x, 0).tobytes() == some_bytes(expected).tobytes()

    threads.run(2, program)


def test_a_receive_of_bytes_may_be_longer_than_its_message():
    def program(comm):
        x = np.full(4, 9, np.uint8)
        comm.transport.send(np.ones(1, np.uint8), 0)
        comm.transport.receive(x, 0).wait()
        return x.tolist()

    assert threads.run(1, program) == [[1, 9, 9, 9]]


def test_starting_receives_costs_a_few_tests_each(monkeypatch):
    ranks = 24
    tests = []
    done = _Receive.done
    monkeypatch.setattr(_Receive, "done", lambda self: tests.append(self) or done(self))

    def program(comm):
        if comm.rank:
            comm.barrier()
            comm.isend(np.full(1, comm.rank), 0).wait()
            return None
        received = np.zeros((ranks, 1), int)
        pending = [comm.irecv(received[source], source) for source in range(1, ranks)]
        count = len(tests)
        comm.barrier()
        for request in pending:
            request.wait()
        assert received.ravel().tolist() == list(range(ranks))
        return count

    assert threads.run(ranks, program)[0] <= 2 * ranks


def test_ended_messages_do_not_pile_up_behind_receives_that_wait():
    def program(comm):
        waiting = [comm.receive(np.zeros(1), 0, lane=1) for _ in range(10)]
        for _ in range(200):
            comm.send(np.ones(1), 0)
            comm.receive(np.zeros(1), 0)
        assert not any(request.done() for request in waiting)
        return len(comm.messages)

    assert threads.run(1, program)[0] <= 25


@pytest.mark.mpi(min_size=2)
def test_ranks_that_poll_only_their_sends_receive_meanwhile(comm):
    received = np.zeros(1 << 18)
    pending = comm.irecv(received, (comm.rank - 1) % comm.size)
    sent = comm.isend(np.ones(1 << 18), (comm.rank + 1) % comm.size)
    while not sent.done():
        pass
    pending.wait()
    assert received.all()


def test_a_message_above_the_limit_is_refused_and_one_at_the_limit_arrives(monkeypatch):
    assert message.MESSAGE_BYTES == 2**30
    monkeypatch.setattr(message, "MESSAGE_BYTES", 16)

    def program(comm):
        start = comm.irecv if comm.rank else comm.isend
        with pytest.raises(ValueError, match=r"2\*\*30 bytes at most, got 17: send slices"):
            start(np.zeros(17, np.uint8), 1 - comm.rank)
        x = np.full(16, 7 + comm.rank, np.uint8)
        start(x, 1 - comm.rank).wait()
        return x.tolist()

    assert threads.run(2, program) == [[7] * 16] * 2


def test_done_raises_the_mismatch_that_wait_would_raise():
    def program(comm):
        if comm.rank == 0:
            comm.isend(np.zeros(3), 1).wait()
        comm.barrier()
        if comm.rank == 1:
            with pytest.raises(RankMismatch, match="dtype and shape must be the same"):
                comm.irecv(np.zeros(4), 0).done()

    threads.run(2, program)


def test_a_mismatch_names_world_ranks_and_both_arrays():
    def program(comm):
        reverse = comm.split(0, -comm.rank)
        reverse.send(np.ones((2, 3)), 1 - reverse.rank)
        with pytest.raises(RankMismatch) as caught:
            reverse.receive(np.ones((2, 2)).T, 1 - reverse.rank).wait()
        return str(caught.value)

    assert threads.run(2, program)[0] == (
        "rank 0 receives 32 bytes, Fortran-ordered float64[2, 2], from rank 1, which sent "
        "48 bytes, float64[2, 3]: dtype and shape must be the same, and the order"
    )


def test_receive_takes_any_dtype_and_send_any_strides():
    comm = threads.alone()
    x = np.zeros(8200, np.uint8)
    requests = [comm.send(np.broadcast_to(np.int16(257), 4100), 0, 1), comm.receive(x, 0, 1)]
    for request in requests:
        with comm.guard.closed_for("on_root"), pytest.raises(UsageError, match="done while"):
            request.done()
        assert request.done()
    assert (x == 1).all()
    with pytest.raises(ValueError, match="elements do not overlap"):
        comm.receive(np.lib.stride_tricks.as_strided(x, (2,), (0,)), 0)


@pytest.mark.parametrize("is_done", [False, True])
def test_a_send_that_does_not_end_at_once_is_left_to_a_thread(monkeypatch, is_done):
    monkeypatch.setattr(message.requests, "progress_in_background", (moved := []).append)
    comm = threads.alone()
    parts = [Mock(), Mock(done=lambda: is_done)]
    comm.transport.send = Mock(side_effect=parts)
    request = comm.send(np.ones(INLINE_BYTES), 0)
    assert request.done() is is_done
    assert moved == ([] if is_done else parts[1:])
    request.wait()
    assert all(part.wait.called for part in parts)


@pytest.mark.parametrize("is_done", [False, True])
def test_a_borrowed_array_is_given_back_when_its_request_has_ended(is_done):
    array = Mock()
    inner = Mock(done=lambda: is_done)
    for request in (BorrowedRequest(inner, array), BufferedReceive(inner, array.give_back)):
        array.reset_mock()
        assert request.done() is array.give_back.called is is_done
        request.wait()
        assert array.give_back.called
    assert inner.wait.call_count == 2


def test_an_inbox_returns_the_ranks_whose_messages_came_and_names_the_others(monkeypatch):
    server, _, client = threads.run(3, lambda comm: comm)
    clock = Clock(monkeypatch, message, message.timeouts)
    monkeypatch.setattr(message, "os", Mock(sched_yield=lambda: clock.sleep(message.YIELD_S)))
    monkeypatch.setattr(message.timeouts, "stall_error", lambda _, name, late: StallError(late()))
    inbox = message.Inbox(server, "a push", 1)
    x = np.zeros((3, 1))
    for rank in (1, 2):
        inbox.expect(x[rank], rank)
    message.send_bare(client, np.ones(1), 0, 1).wait()
    assert (inbox.wait(), x.tolist()) == ([2], [[0], [0], [1]])
    server.limit_waits(message.YIELD_S + 1.5 * message.NAP_S)
    with pytest.raises(StallError, match=r"\[1\]"):
        inbox.wait()
    assert clock.naps[0] == message.YIELD_S
    assert clock.naps[-1] == message.NAP_S


@pytest.mark.mpi(min_size=2)
def test_the_mailbox_keeps_the_order_and_hands_over_what_it_cannot_end(comm):
    pair = comm.split(comm.rank // 2)
    if pair.size < 2:
        return
    peer = 1 - pair.rank
    in_flight = pair.transport.in_flight[0]
    for length in (1, 0, 5, message.INLINE_BYTES, message.INLINE_BYTES + 1, 8 << 20):
        for lane in (0, 1):
            sent = [pair.isend(np.full(length, i, "u1"), peer, lane) for i in range(3)]
            first, second, third = np.full((3, length), 9, "u1")
            pair.recv(first, peer, lane)
            earlier = pair.irecv(second, peer, lane)
            pair.recv(third, peer, lane)
            for request in (earlier, *sent):
                request.wait()
            assert [part.sum() for part in (first, second, third)] == [0, length, 2 * length]
    for other in (np.ones((3, 2)), np.ones((2, 3), "i8"), np.ones(100_000)):
        pair.send(other, peer)
        with pytest.raises(RankMismatch, match=r"receives 48 bytes, float64\[2, 3\]"):
            pair.recv(np.zeros((2, 3)), peer)
    time.sleep(0.01 * pair.rank)  # the other rank's receive outlasts its polls
    pair.send(np.arange(3), peer)
    assert pair.recv(np.zeros(3, int), peer).tolist() == [0, 1, 2]
    pair.barrier()
    assert all(request.advance() for request in pair.messages)
    assert pair.transport.in_flight[0] <= in_flight


@pytest.mark.mpi(min_size=2)
def test_a_receive_that_a_signal_interrupts_still_takes_its_own_array(comm):
    pair = comm.split(comm.rank // 2)
    if pair.size < 2 or not (mailbox := message.mailbox(pair.transport)):
        return

    class Interrupted:
        def receive(self, *arguments):
            mailbox.receive(*arguments)
            self.unfinished = mailbox.unfinished
            raise KeyboardInterrupt

    first, second = np.zeros((2, 5000))
    peer = 1 - pair.rank
    pair.mailbox = Interrupted()
    with pytest.raises(KeyboardInterrupt):
        pair.recv(first, peer)
    pair.mailbox = mailbox
    pair.barrier()
    sent = [pair.isend(np.full(5000, value), peer) for value in (1.0, 2.0)]
    assert set(pair.recv(second, peer)) == {2}
    for request in sent:
        request.wait()
    pair.barrier()
