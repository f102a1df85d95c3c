"""Collectives on Python values: their results, their errors, and what they cost a rank."""

import math
import operator
import threading
from collections import Counter, defaultdict
from unittest.mock import Mock

import numpy as np
import pytest

from hpcai.comm import threads
from hpcai.comm.base import pickles, tree, votes
from hpcai.comm.calls import objects
from hpcai.comm.transport.threads import ThreadTransport
from hpcai.errors import DataError, HpcaiError, RankMismatch, UsageError

PICKLE_BYTES = 15
"""What pickle adds to a short bytes object."""

BOUNDARIES = (
    objects.INLINE_BYTES,
    objects.ROOT_INLINE_BYTES,
    tree.INLINE_BYTES - tree.LENGTH_BYTES,
    tree.INLINE_BYTES,
)
LENGTHS = [
    0,
    300_001,
    *(boundary - PICKLE_BYTES + step for boundary in BOUNDARIES for step in (-3, -2, 0, 1)),
]


def payload(rank, length):
    return np.random.default_rng(rank).bytes(length)


def check_values(comm):
    ranks = range(comm.size)
    for turn, length in enumerate(LENGTHS):
        root = turn % comm.size
        own = payload(comm.rank, length)
        everyones = [payload(rank, length) for rank in ranks]
        assert comm.broadcast_object(own, root) == everyones[root]
        assert comm.gather_object(own, root) == (everyones if comm.rank == root else None)
        assert comm.allgather_object(own) == everyones
        assert comm.allreduce_object(own, operator.add) == b"".join(everyones)
        assert comm.transport.broadcast_object(own, root) == everyones[root]
        assert tree.allgather_object(comm.transport, own) == everyones
    for values in (
        [3 - rank for rank in ranks],
        [-(2**70) * rank for rank in ranks],
        [True, *ranks][: comm.size],
    ):
        for combine in (max, min):
            result = comm.allreduce_object(values[comm.rank], combine)
            assert (result, type(result)) == (combine(values), type(combine(values)))
    assert votes.any_true(comm, comm.rank == comm.size - 1) is True
    assert votes.all_true(comm, comm.rank < comm.size - 1) is False
    assert votes.first(comm, comm.rank and f"of {comm.rank}") == ("of 1" if comm.size > 1 else None)
    assert votes.distinct(comm.transport, comm.rank // 2) == {
        rank // 2: rank for rank in ranks[::2]
    }
    own_list = [comm.rank]
    assert comm.allreduce_object(own_list, operator.iadd) == list(ranks)
    assert own_list == [comm.rank]
    assert (
        len(set(comm.allgather_object(comm.allreduce_object(0.1, lambda a, b: a + b + comm.rank))))
        == 1
    )


def check_errors(comm):
    last = comm.size - 1
    lock_on_last = threading.Lock() if comm.rank == last else 1
    for call in (
        lambda: comm.broadcast_object(lock_on_last, last),
        lambda: comm.gather_object(lock_on_last),
        lambda: comm.allreduce_object(lock_on_last, max),
        lambda: comm.allreduce_object(1, lambda a, b: threading.Lock()),
        lambda: comm.on_root(threading.Lock),
    ):
        with pytest.raises(UsageError, match="expected a picklable value, got lock"):
            call()
    assert comm.broadcast_object(lock_on_last) == 1
    for group in (comm, comm.transport):
        with pytest.raises(ZeroDivisionError):
            group.allreduce_object(last - comm.rank, operator.truediv)
    with pytest.raises(UsageError, match="barrier while allreduce_object is under way"):
        comm.allreduce_object(1, lambda a, b: comm.barrier())
    with pytest.raises(TypeError, match="expected a function of two values"):
        comm.allreduce_object(1, "sum")
    for call in (comm.broadcast_object, comm.gather_object):
        with pytest.raises(ValueError, match="is not one of"):
            call(1, comm.size)
        with pytest.raises(RankMismatch, match=f"{call.__name__} root 1"):
            call(1, min(comm.rank, 1))
        with pytest.raises(RankMismatch, match=f"allreduce_object.*{call.__name__}"):
            call(1) if comm.rank else comm.allreduce_object(1, max)

    def work():
        if comm.rank:
            raise DataError(f"on {comm.rank}")

    with pytest.raises(DataError, match=f"on {max(1, comm.rank)}"):
        comm.on_all(work)
    assert comm.on_all(lambda: comm.rank) == comm.rank


@pytest.mark.parametrize(
    "size, per_node, shared", [(1, 1, "1"), (3, 3, "1"), (5, 2, "1"), (5, 2, "0"), (4, 1, "1")]
)
def test_values_and_errors_reach_all_threads(monkeypatch, size, per_node, shared):
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", str(per_node))
    monkeypatch.setenv("HPCAI_NODE", shared)
    monkeypatch.setattr(tree, "MESSAGE_BYTES", 100_000)
    threads.run(size, check_values)
    if size > 1:
        threads.run(size, check_errors)


@pytest.mark.mpi(min_size=2)
def test_values_and_errors_reach_all_processes(comm):
    for group in (comm, comm.split(0, -comm.rank)):
        check_values(group)
        check_errors(group)


def test_a_sum_of_floats_does_not_depend_on_the_nodes(monkeypatch):
    terms = [1e16, 1.0, 1.0, -1e16, 1.0, 0.5]
    expected = ((terms[0] + terms[1]) + (terms[2] + terms[3])) + (terms[4] + terms[5])
    for per_node in ("1", "3", "6"):
        monkeypatch.setenv("HPCAI_RANKS_PER_NODE", per_node)
        assert (
            threads.run(6, lambda comm: comm.allreduce_object(terms[comm.rank], operator.add))
            == [expected] * 6
        )


def test_an_allgather_limits_the_total_and_a_broadcast_nothing(monkeypatch):
    monkeypatch.setattr(objects, "MAX_GATHERED_BYTES", 10_000)

    def program(comm):
        assert len(comm.allgather_object(bytes(9000 if comm.rank == 1 else 0))[1]) == 9000
        with pytest.raises(UsageError, match="less than 2 GiB over all ranks, got 12,072 bytes"):
            comm.allgather_object(bytes(3000))
        return len(comm.on_root(lambda: bytes(50_000)))

    assert threads.run(4, program) == [50_000] * 4


def test_a_rank_sends_few_bytes_to_few_peers(monkeypatch):
    size = 40
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", "4")
    peers = defaultdict(set)
    sent = Counter()
    send = ThreadTransport.send

    def counting_send(self, x, to, lane=0):
        peers[self.ranks[self.rank]].add(self.ranks[to])
        sent[self.ranks[self.rank]] += x.nbytes
        return send(self, x, to, lane)

    def program(comm):
        sent[comm.rank] = 0
        assert comm.allreduce_object(1, operator.add) == size
        assert comm.on_root(lambda: "value") == comm.on_all(lambda: "value")

    monkeypatch.setattr(ThreadTransport, "send", counting_send)
    threads.run(size, program)
    assert max(map(len, peers.values())) <= 2 * math.log2(size)
    assert max(sent.values()) < 4096


@pytest.mark.parametrize("size, root", [(1, 0), (7, 3), (4000, 0), (16384, 16383)])
def test_the_tree_holds_every_rank_once_and_in_order(size, root):
    def subtree(rank, expected_parent):
        parent, children = tree.relatives(rank, size, root)
        assert parent == expected_parent
        assert len(children) <= math.ceil(math.log2(size))
        return [rank, *(member for child in children for member in subtree(child, rank))]

    assert subtree(root, None) == [*range(root, size), *range(root)]


def test_what_cannot_be_unpickled_names_its_rank_or_keeps_its_text():
    class Local(Exception):
        """Unknown to pickle."""

    with pytest.raises(UsageError, match="rank 3 gave to gather_object"):
        pickles.unpickled(pickles.pickled(1, "gather_object")[:-1], "gather_object", 3)
    error = pickles.picklable_error(Local("words"))
    assert (type(error), str(error)) == (HpcaiError, "Local: words")


@pytest.mark.parametrize(
    "pickle_bytes, gathered, broadcast",
    [(120, [], []), (121, [8], []), (248, [128], []), (249, [144], [256]), (4097, [4096], [4608])],
)
def test_a_long_pickle_takes_a_second_padded_collective(
    pickle_bytes, gathered, broadcast, monkeypatch
):
    raw = pickles.pickled(1, "a test").ljust(pickle_bytes)
    dispatch = threads.alone().dispatch
    collective = dispatch.run = Mock()
    monkeypatch.setattr(pickles, "pickled", lambda value, kind: raw)
    assert objects.allgather(dispatch, 1) == [1]
    assert objects._broadcast_bytes(dispatch, raw, 0) == raw
    calls = [(call.args[0].kind, call.args[1].nbytes) for call in collective.mock_calls]
    assert calls == [("allgather", 128), *(("broadcast", n) for n in [*gathered, 256, *broadcast])]


@pytest.mark.parametrize(
    "value, combine, collectives",
    [(True, operator.or_, 1), (2**62 - 1, max, 1), (2**62, max, 2), (-(2**62), min, 2)],
)
def test_votes_and_extremes_of_short_integers_take_one_collective(value, combine, collectives):
    dispatch = threads.alone().dispatch
    collective = dispatch.run = Mock()
    assert objects.allreduce(dispatch, value, combine) == value
    assert collective.call_count == collectives
