"""Only the wait for a rank whose program has ended gets a short timeout."""

import sys
from types import SimpleNamespace
from unittest.mock import Mock, patch

import pytest

from hpcai.comm import threads
from hpcai.comm.base.layout import NodeLayout
from hpcai.comm.executors.dispatch import Dispatch
from hpcai.comm.watchdog import ended_peers, stacks, watch
from tests.support.command import wait_for


class WaitingCommunicator:
    def __init__(self):
        self.transport = SimpleNamespace(timeout_s=600.0, ranks=[0, 1])
        self.waiting_since = 1.0

    def limit_waits(self, seconds):
        self.transport.timeout_s = seconds


def test_later_waits_have_their_own_timeout(monkeypatch):
    comm = WaitingCommunicator()
    call = SimpleNamespace(comm=comm, transport=comm.transport, peer=1)
    monkeypatch.setattr(ended_peers, "_long_waits", lambda watcher: [call])
    monkeypatch.setattr(ended_peers, "_is_hopeless", lambda call, answer: True)
    watcher = SimpleNamespace(ask=lambda ranks, only: dict.fromkeys(ranks))
    for _ in range(2):
        ended_peers._end_hopeless_waits(watcher, 0)
        ended_peers._restore_timeouts()
        assert comm.transport.timeout_s == ended_peers.ASK_AFTER_S
        assert ended_peers.awaited_rank(comm) == 1

    comm.waiting_since = 0.0
    ended_peers._restore_timeouts()
    assert comm.transport.timeout_s == 600.0

    comm.limit_waits(5.0)
    ended_peers._restore_timeouts()
    assert comm.transport.timeout_s == 5.0


def asked(ranks, position, text, peer=None, turn=0):
    transport = SimpleNamespace(ranks=ranks, rank=position)
    call = SimpleNamespace(transport=transport, text=text, peer=peer)
    return ended_peers._ranks_to_ask(call, turn)


def test_a_subgroup_asks_for_ranks_by_their_numbers_in_the_job():
    for text in ("a send", "a receive"):
        assert [asked([5, 3, 7], 1, text, peer) for peer in (0, 2, None)] == [{5}, {7}, set()]
        assert [asked([5, 3], position, text) for position in (0, 1)] == [{3}, {5}]
    assert [asked([5, 3, 7], position, "barrier") for position in (0, 1, 2)] == [{3}, {7}, {5}]


def test_a_collective_also_asks_at_doubling_distances():
    turns = [asked(range(8), 0, "barrier", turn=turn) for turn in range(4)]
    assert turns == [{1}, {1, 2}, {1, 4}, {1}]


@pytest.mark.parametrize("nodes", ["aaa", "abb"])
@pytest.mark.parametrize("is_leaving", [False, True])
def test_the_question_of_each_second_reads_no_stack(monkeypatch, nodes, is_leaving):
    """Rank 0 waits for a message of rank 2, which on another node is asked through a contact."""
    comm = WaitingCommunicator()
    comm.transport.ranks = [0, 1, 2]
    comm.guard = SimpleNamespace(inside="leave" if is_leaving else "barrier")
    call = SimpleNamespace(comm=comm, transport=comm.transport, peer=2, text="a receive")
    monkeypatch.setattr(ended_peers, "_long_waits", lambda watcher: [call])
    monkeypatch.setattr(ended_peers, "state", ended_peers.ProgramState())
    monkeypatch.setattr(stacks, "details", {})
    ended_peers.attach(SimpleNamespace(family=[comm]))
    reads = Mock(return_value={})
    answers = []

    def program(world):
        watcher = watch.Watch(world, NodeLayout(nodes))
        world.barrier()

        def ask(ranks, **options):  # without a deadline that a busy machine could miss
            answers.append(watcher.ask(ranks, 300.0, **options))
            return answers[-1]

        if world.rank == 0:
            with patch.multiple(sys, _current_frames=reads, _current_exceptions=reads):
                ended_peers._end_hopeless_waits(SimpleNamespace(ask=ask), 0)
        world.barrier()
        watcher.close()

    threads.run(3, program)
    assert answers[0][2].snapshot is not None
    assert not reads.called
    assert ended_peers.awaited_rank(comm) == (2 if is_leaving else None)


def test_a_rank_answers_while_it_makes_a_communicator(monkeypatch):
    connect = Dispatch.connect

    def connect_and_answer(dispatch, *arguments):
        if ended_peers.state.world is not None:
            assert "is_leaving" not in ended_peers._flags()
        connect(dispatch, *arguments)

    def program(world):
        monkeypatch.setattr(ended_peers.state, "world", world)
        world.split(0)

    monkeypatch.setattr(ended_peers.state, "world", None)
    monkeypatch.setattr(Dispatch, "connect", connect_and_answer)
    threads.run(1, program)


def test_a_rank_in_leave_says_so(monkeypatch):
    monkeypatch.setattr(ended_peers.state, "world", None)
    assert "is_leaving" not in ended_peers._flags()

    def program(world):
        if world.rank == 0:
            monkeypatch.setattr(ended_peers.state, "world", world)
            assert "is_leaving" not in ended_peers._flags()
        world.barrier()
        if world.rank == 1:
            wait_for(lambda: "is_leaving" in ended_peers._flags())
        world.leave()

    threads.run(2, program)
