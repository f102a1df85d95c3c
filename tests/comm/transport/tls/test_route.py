"""Requests over a route between two networks of this process, and the checks when a route is made."""

import contextlib
from types import SimpleNamespace
from unittest.mock import Mock

import numpy as np
import pytest

from hpcai.comm.launch import identity
from hpcai.comm.launch.host import Process
from hpcai.comm.transport.mpi import ulfm
from hpcai.comm.transport.mpi.transport import require_same_choice
from hpcai.comm.transport.tls import route
from hpcai.comm.transport.tls.network import STRANGERS, TlsNetwork
from hpcai.comm.transport.tls.route import Route, TlsRequest
from hpcai.errors import (
    IntegrityError,
    LaunchError,
    RankFailed,
    RankMismatch,
    StallError,
    UsageError,
)
from tests.support.clock import Clock
from tests.support.comm.network import CONTEXT, issued, networks, until


def transport(rank, pair):
    """The part of an MpiTransport that requests use, for ranks 4 and 7 of a job."""
    return SimpleNamespace(
        route=Route(pair[rank], [network.own.name for network in pair], CONTEXT),
        rank=rank,
        ranks=[4, 7],
        members=[0, 1],
        in_flight=[0],
        advice="",
        family=SimpleNamespace(has_host=False),
        waiting_since=0.0,
        MPI=SimpleNamespace(ANY_SOURCE=-1),
    )


@pytest.fixture
def ranks(monkeypatch):
    monkeypatch.setenv(ulfm.ENABLED, "0")
    with networks() as pair:
        yield transport(0, pair), transport(1, pair)


def test_a_receive_from_any_rank_tells_the_source_and_the_length(ranks):
    first, second = ranks
    x = np.zeros(5, np.int32)
    sending = TlsRequest(second, np.int32([1, 2, 3]), 0, 0, "a send", False)
    receiving = TlsRequest(first, x, None, 0, "a receive", True)
    until(lambda: sending.done() & receiving.done(), first.route.network, second.route.network)
    assert (receiving.source, receiving.nbytes) == (1, 12)
    assert x.tolist() == [1, 2, 3, 0, 0]
    assert first.in_flight == second.in_flight == [0]


def test_a_message_that_is_too_long_is_a_mismatch_of_the_receiver(ranks):
    first, second = ranks
    TlsRequest(first, np.ones(9, np.uint8), 1, 0, "a send", False)
    receiving = TlsRequest(second, np.zeros(8, np.uint8), 0, 0, "a receive", True)
    with pytest.raises(RankMismatch, match="rank 7 receives 8 bytes, but a longer message came"):
        until(receiving.done, first.route.network)


def test_arrays_with_gaps_and_read_only_targets_are_refused(ranks):
    with pytest.raises(ValueError, match="a send expected a contiguous array"):
        TlsRequest(ranks[0], np.zeros(4)[::2], 1, 0, "a send", False)
    with pytest.raises(ValueError, match="a receive expected a contiguous, writeable array"):
        TlsRequest(ranks[0], np.frombuffer(bytes(8)), 1, 0, "a receive", True)
    assert ranks[0].in_flight == [0]


def test_closing_a_route_ends_its_requests_now_and_later(ranks):
    waiting = TlsRequest(ranks[0], np.zeros(1), 1, 0, "a receive", True)
    ranks[0].route.close()
    with pytest.raises(RankFailed, match="another rank failed while rank 4 waited in a receive"):
        waiting.done()
    with pytest.raises(RankFailed, match="in a send"):
        TlsRequest(ranks[0], np.zeros(1), 1, 0, "a send", False)


def test_a_failure_of_the_network_is_the_error_of_each_request(ranks):
    ranks[0].route.network.failure = IntegrityError, "a record was changed"
    with pytest.raises(IntegrityError, match="a record was changed"):
        TlsRequest(ranks[0], np.zeros(1), 1, 0, "a send", False)


@pytest.mark.parametrize("rank, size", [(0, 2), (1, 3)])
def test_mpi_must_give_a_process_its_agreed_place(ranks, rank, size):
    ranks[1].route.require_position(1, 2)
    with pytest.raises(
        IntegrityError, match="MPI made rank 1 a member of another group than agreed"
    ):
        ranks[1].route.require_position(rank, size)


def test_a_rank_notices_that_its_own_address_came_back_changed():
    with pytest.raises(IntegrityError, match="the address of rank 1 was changed on its way"):
        route._require_signed([b"first", b"changed"], b"second", 1)


def test_a_rank_that_may_not_listen_says_so(monkeypatch):
    monkeypatch.setattr(route.keyed, "listener", lambda *_: None)
    with pytest.raises(LaunchError, match="encryption needs a TCP port on each rank"):
        TlsNetwork.listen(Mock(listeners={}), True)


def test_derived_routes_have_contexts_of_their_own_that_all_ranks_agree_on():
    groups = [([2, 0], "split"), ([2, 0], "split"), ([2, 0], 5), ([0, 2], 5)]
    first, second = Route(None, "abc", CONTEXT), Route(None, "abc", CONTEXT)
    assert first.among([2, 1], "split").names == ["c", "b"]
    contexts = [first.among(*group).context for group in groups]
    assert contexts == [second.among(*group).context for group in groups]
    assert [len(context) for context in set(contexts)] == [len(CONTEXT)] * 4


@pytest.mark.parametrize("survives, grace_s, error", [(0, 1, RankFailed), (1, 20, IntegrityError)])
def test_a_lost_peer_is_an_error_after_a_grace_period(ranks, monkeypatch, survives, grace_s, error):
    first, second = ranks
    clock = Clock(monkeypatch, route)
    monkeypatch.setenv(ulfm.ENABLED, str(survives))
    first.comm = Mock()
    first.failing = contextlib.nullcontext
    first.MPI.Is_finalized = lambda: False
    first.route.network.lost[second.route.network.own.name] = clock.now, "it has ended"
    request = TlsRequest(first, np.zeros(1), 1, 0, "a receive", True)
    clock.sleep(grace_s)
    assert (request.done(), first.comm.Iprobe.call_count) == (False, survives)
    clock.sleep(0.5)
    with pytest.raises(error, match="rank 4 waited in a receive for rank 1, but it has ended"):
        request.done()


@pytest.mark.parametrize(
    "message, pieces, waited_s", [(None, [], 2.5), ("begun", [], 4), (None, [b"x"], 4)]
)
def test_only_bytes_of_the_peer_put_off_the_timeout(monkeypatch, message, pieces, waited_s):
    """Bytes move for the first 1.5 s of the wait."""
    clock = Clock(monkeypatch, route.timeouts)
    monkeypatch.setattr(route, "start_expected", Mock())
    sleeps = []

    def poll(wait_s):
        sleeps.append(wait_s)
        clock.sleep(0.5)
        network.moved += len(sleeps) <= 4

    network = Mock(failure=None, moved=0, lost={}, poll=poll, matcher=Mock(closed=()))
    network.incoming = {network.own.name: Mock(message=message)}
    network.outgoing = {network.own.name: Mock(pieces=pieces)}
    waiting = transport(0, [network, network])
    vars(waiting).update(timeout_s=2, waited_s=0, expected=["header"], missing=lambda: [1])
    with pytest.raises(StallError, match="for rank 7"):
        TlsRequest(waiting, np.zeros(1), 1, 0, route.AGREEMENT, True).wait()
    assert waiting.waited_s == waited_s
    assert sleeps == [0] * (2 if waited_s < 4 else 5) + [0.001] * 4  # it spins after progress
    route.start_expected.assert_called_with(["header"])


HERE = Process("a", "boot", "", 1, "", 5, ("192.0.2.1",))


@pytest.mark.parametrize(
    "boot, addresses, tried",
    [
        ("boot", HERE.addresses, ["127.0.0.1"]),
        ("other", HERE.addresses, []),
        ("boot", ("192.0.2.1", "192.0.2.2"), ["192.0.2.2"]),
    ],
)
def test_no_address_is_tried_that_would_lead_back_to_this_host(boot, addresses, tried):
    remote = HERE._replace(boot=boot, addresses=addresses, port=6)
    assert route._endpoints(remote, HERE) == [(address, 6) for address in tried]


def second_of_two(first):
    """Return a communicator whose rank 0 gives `first` to an allgather; None: the same bytes."""

    def allgather(own, table):
        memoryview(table)[:] = (first or own)[: len(own)] + own

    return SimpleNamespace(rank=1, size=2, Allgather=allgather)


def test_ranks_meet_only_if_all_have_the_same_key(monkeypatch):
    network = SimpleNamespace(own=issued(1), listen=Mock(return_value=5), peers={})
    monkeypatch.setattr(route, "_network", Mock(return_value=network))
    monkeypatch.setattr(identity, "own", lambda: network.own)
    monkeypatch.setattr(route.descriptors, "make_room", Mock())
    friend = route._signed_record(Mock(own=issued(0)), HERE)
    assert route.meet(second_of_two(friend)).names == [issued(0).name, issued(1).name]
    route.descriptors.make_room.assert_called_once_with(4 + STRANGERS)
    route.meet(second_of_two(None))
    assert [call.args for call in network.listen.call_args_list] == [(False,), (True,)]
    stranger = route._signed_record(Mock(own=issued(2, b"x" * 32)), HERE)
    with pytest.raises(UsageError, match="got another key on rank 0,"):
        route.meet(second_of_two(stranger))
    route._network.side_effect = UsageError("no key")
    for first, text in ((friend, "rank 1: no key"), (None, "no key")):
        with pytest.raises(UsageError) as caught:
            route.meet(second_of_two(first))
        assert (str(caught.value), caught.value.everywhere) == (text, True)


@pytest.mark.parametrize("encrypts", [0, 1])
def test_the_rank_that_does_not_encrypt_is_named(monkeypatch, encrypts):
    monkeypatch.setattr(identity, "choice", identity._Choice())
    monkeypatch.setattr(identity, "make_default_key", None)  # only rank 0 makes it
    monkeypatch.setenv("HPCAI_ENCRYPT", str(encrypts))
    with pytest.raises(UsageError, match=f"got none on rank {1 - encrypts};"):
        require_same_choice(second_of_two(bytes([1 - encrypts])))
    assert identity.choice.plain == (not encrypts)
