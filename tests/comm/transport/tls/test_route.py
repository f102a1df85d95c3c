"""Requests over a route between two networks of this process, and the checks when a route is made."""

from types import SimpleNamespace

import numpy as np
import pytest

from hpcai.comm.transport.mpi import ulfm
from hpcai.comm.transport.tls import route
from hpcai.comm.transport.tls.route import Route, TlsRequest
from hpcai.errors import IntegrityError, LaunchError, RankFailed, RankMismatch
from tests.comm.transport.tls.test_network import CONTEXT, networks, until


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
    monkeypatch.setattr(route.identity, "own", lambda: None)
    monkeypatch.setattr(route.keyed, "listener", lambda backlog: None)
    with pytest.raises(LaunchError, match="encryption needs a TCP port on each rank"):
        route._network.__wrapped__()
