"""Transports among surviving ranks, for which no communicator is made."""

from types import SimpleNamespace
from unittest.mock import Mock

import numpy as np
import pytest

from hpcai.comm.communicator import Communicator
from hpcai.comm.transport.mpi import library, survivors, tagged, ulfm
from hpcai.comm.transport.mpi.survivors import SurvivorTransport
from hpcai.comm.transport.mpi.transport import MpiTransport
from tests.support.collectives import in_place
from tests.support.comm.calls import FAKE, Comm, Failure, mocked


@pytest.mark.mpi(min_size=4)
def test_groups_share_a_communicator_and_keep_their_messages_apart(comm, monkeypatch):
    """Rank 1 takes no part, as if it had failed."""
    monkeypatch.setenv(ulfm.ENABLED, "1")
    shared = comm.transport.comm.Dup()
    members = [rank for rank in range(comm.size) if rank != 1]
    if comm.rank != 1:
        transport = SurvivorTransport(shared, members)
        assert transport.exchange(comm.rank) == members
        assert [transport.agree([5, -7]), transport.agree([5, comm.rank])] == [True, False]
        first = transport.split(0, 0)
        again = transport.among([0, 1], 7) if transport.rank < 2 else None
        turned = transport.split(0, -transport.rank)
        assert [turned.rank, turned.ranks[0]] == [
            transport.size - 1 - transport.rank,
            transport.size - 1,
        ]
        for each, other in ((first, 2), (again, 1)):
            if each is not None and transport.rank in (0, other):
                came = np.zeros(1)
                peer = other - transport.rank
                sent = [
                    group.send(np.array([number]), peer)
                    for number, group in ((1.0, transport), (2.0, each))
                ]
                for number, group in ((2.0, each), (1.0, transport)):
                    group.receive(came, peer).wait()
                    assert came[0] == number
                for group in sent:
                    group.wait()
        if transport.rank < 2:
            came = np.zeros(3)
            sending = tagged.send(turned, np.full(3, 5.0), transport.size - 2 + transport.rank, 9)
            coming = tagged.receive(turned, came, None, 9)
            coming.wait()
            sending.wait()
            assert (coming.source, set(came)) == (transport.size - 2 + transport.rank, {5.0})
        group = Communicator(transport)
        for algorithm in ("auto", "ring", "mpi"):
            assert in_place(
                group.allreduce, np.full(5, comm.rank + 1.0), "mean", algorithm=algorithm
            )[0] == pytest.approx(1 + np.mean(members))
        group.leave()
    comm.barrier()


class Many(Comm):
    """A communicator of 40 ranks, of which 3 and 35 are known here to have failed, and 5 to another
    rank.
    """

    def __init__(self, **more):
        super().__init__(0, 40, **more)
        self.votes = []

    def Ack_failed(self):
        self.votes.clear()

    def Get_failed(self):
        return SimpleNamespace(Translate_ranks=lambda ranks, group: [3, 35])

    def Get_group(self):
        return None

    def Agree(self, votes):
        assert votes < 2**31  # a C int
        self.votes.append(votes)
        if len(self.asked) < 1 and len(self.votes) == 2:
            self.asked.append("a failure that not all had noted")
            raise Failure
        return votes if len(self.votes) == 2 else votes & ~(1 << 5)


@pytest.fixture
def fake(monkeypatch):
    monkeypatch.setattr(library, "load", lambda: FAKE)


def test_ranks_agree_on_the_survivors(fake):
    comm = Many()
    assert survivors.surviving_ranks(comm) == [rank for rank in range(40) if rank not in (3, 5, 35)]
    assert comm.asked == ["a failure that not all had noted"]


def test_a_recovery_makes_no_communicator(fake):
    """Of the first four ranks, which train, one has failed; the fifth and the sixth are spare."""
    splits = []

    def split(color):
        splits.append(color)
        return Comm(0, 4 + len(splits) - 1, Ack_failed=lambda: None, Agree=lambda vote: vote)

    transport = MpiTransport(Comm(0, 40, Dup=Many, Split=split))
    survivors.prepare(transport, 38)
    assert [len(transport.reserves), sorted(transport.prefix_comms), splits] == [
        survivors.MAX_RECOVERIES,
        [38, 39],
        [0, 0],
    ]
    survivors.prepare(transport, 38)
    assert len(splits) == 2
    shrunk = survivors.shrink(transport)
    assert (shrunk.comm, shrunk.size, len(shrunk.reserves)) == (
        transport.reserves[0],
        37,
        survivors.MAX_RECOVERIES - 1,
    )
    training = shrunk._subgroup(range(35), 1)
    single = shrunk._subgroup([0], 2)
    assert [training.voters, single.voters] == [transport.prefix_comms[38], None]
    assert training.all_agree(True)
    assert shrunk._subgroup(range(37), 1).voters is shrunk.voters
    shrunk.reserves.clear()
    shrunk.comm.Shrink = lambda: Comm(0, 30)
    assert survivors.shrink(shrunk).size == 30


def test_each_group_of_survivors_takes_the_next_range_of_tags(fake):
    comm = mocked(2, 3)
    first = SurvivorTransport(comm, [2])
    groups = [first, first.split(0, 0), first.among([0], 5), first.split(0, 0)]
    for number, group in enumerate(groups):
        group.send(np.zeros(1), 0, 3).wait()
        assert comm.Send_init.call_args.args[1:] == (2, number * 2**17 + 3)
        assert tagged.max_tag(group) == 32767  # the least that MPI promises
        group.free()
    assert (comm.Send_init().Free.call_count, comm.Free.called) == (4, False)


def test_a_spare_rank_prepares_for_each_failure_and_votes_only_once_it_trains(fake):
    transport = MpiTransport(Comm(2, 4, Dup=Mock, Split=lambda color: color))
    survivors.prepare(transport, 2)
    assert (len(transport.reserves), transport.prefix_comms) == (3, {2: FAKE.UNDEFINED, 3: 0})
    survivors.prepare(SurvivorTransport(Comm(2, 4), [0, 2]), 1)  # makes no communicator


def test_a_group_agrees_on_its_number_above_the_tags_of_messages(fake):
    comm = Mock(rank=1, size=2, Send_init=Mock(side_effect=InterruptedError))
    transport = SurvivorTransport(comm, [0, 1], number=3)
    with pytest.raises(InterruptedError):
        transport.among([0, 1], 5)
    assert comm.Send_init.call_args.args[2] == transport.first_tag + transport.last_tag + 1 + 5
