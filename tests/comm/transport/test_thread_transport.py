"""Messages and groups of ranks that are threads, and what they cannot do."""

from unittest.mock import Mock

import numpy as np
import pytest

from hpcai.comm import threads
from hpcai.comm.base import tree
from hpcai.comm.transport import threads as thread_transport
from hpcai.comm.transport.threads import ThreadGroup, ThreadTransport, World
from hpcai.errors import RankFailed, StallError, UsageError


@pytest.mark.parametrize(
    "method, arguments",
    [
        ("revoke", ()),
        ("shrink", ()),
        ("grow", (1, [])),
        ("connect_all", ()),
        ("all_agree", (True,)),
    ],
)
def test_threads_neither_shrink_nor_grow(method, arguments):
    with pytest.raises(UsageError, match="threads end together; start the program with mpirun"):
        getattr(threads.alone().transport, method)(*arguments)


@pytest.fixture
def ranks():
    group = ThreadGroup(4, World(), [7, 5, 6, 4])
    return [ThreadTransport(rank, group) for rank in range(4)]


def test_receives_get_messages_in_order_until_a_rank_fails(ranks):
    rows = np.zeros((3, 2), np.uint8)
    _, second, third = (ranks[0].receive(row, 1) for row in rows)
    assert ranks[1].send(np.uint8([1]), 0).done()
    assert not second.done()
    ranks[1].send(np.uint8([2, 3]), 0, lane=0)
    ranks[1].group.world.fail()
    assert second.done()
    assert rows.tolist() == [[1, 0], [2, 3], [0, 0]]
    with pytest.raises(RankFailed):
        third.done()
    ranks[0].on_failure(release := Mock())
    assert (release.called, ranks[0].waited_s, ranks[0].waiting_since) == (True, 0, 0)


@pytest.mark.parametrize("awaited, late", [([None, 3, 2], 5), ([2, 0, None], 6), ([2, 3, 2], 4)])
def test_a_stall_names_the_end_of_a_chain_of_waits(ranks, awaited, late):
    ranks[0].group.awaited[1:] = awaited
    ranks[0].timeout_s = 0.01
    with pytest.raises(StallError, match=f"rank 7 waited .* for rank {late},"):
        ranks[0].receive(np.zeros(1), 1).wait()


def test_a_member_may_be_groups_ahead_of_the_others(ranks):
    early, late = ([ranks[rank].among([3, 1], 0).group for _ in range(2)] for rank in (1, 3))
    assert early == late
    assert early[0] is not early[1]
    assert (list(early[0].ranks), ranks[0].group.subgroups) == ([4, 5], {})


@pytest.mark.parametrize("nbytes, messages", [(0, 1), (1024, 1), (1025, 2), (1034, 2), (1035, 3)])
def test_the_tree_sends_a_kib_in_one_message_and_the_rest_in_pieces(
    ranks, monkeypatch, nbytes, messages
):
    monkeypatch.setattr(tree, "MESSAGE_BYTES", 10)
    raw = np.random.default_rng(0).bytes(nbytes)
    sent = Mock()
    send = ranks[2].send
    ranks[2].send = lambda *message: send(*message) and sent
    tree._send(ranks[2], raw, 1)
    assert sent.wait.call_count == messages
    assert tree._receive(ranks[1], 2) == raw


@pytest.mark.parametrize(
    "waited_s, error, words", [(8, StallError, "for ranks 5, 4,"), (7, RankFailed, "another rank")]
)
def test_a_broken_barrier_is_a_stall_only_at_the_timeout(
    ranks, monkeypatch, waited_s, error, words
):
    monkeypatch.setattr(thread_transport, "time", Mock(monotonic=[100 + waited_s, 100].pop))
    ranks[0].timeout_s = 8
    ranks[0].group.barrier_counts[2] = 1
    ranks[0].group.barrier.abort()
    with pytest.raises(error, match=words):
        ranks[0].agree([1])
