"""One connection: its dialing, its turns and its answers."""

import errno
import io
import select
import socket
import ssl
from unittest.mock import Mock

import pytest

from hpcai.comm.transport.tls import connections
from hpcai.comm.transport.tls.connections import ANSWER, HEADER, RENEW, WELCOME, Incoming, Outgoing
from hpcai.comm.transport.tls.matching import Matcher, Transfer
from tests.support.clock import Clock

LABEL = (b"c" * 16, 7)
KIB = 1024
READ_OR_WRITE = select.EPOLLIN | select.EPOLLOUT
ENDPOINTS = [("127.0.0.1", 5), ("127.0.0.1", 6)]


@pytest.fixture
def owner():
    network = Mock(answers={}, incoming={}, matcher=Matcher(Mock()))
    network.watch = lambda connection, events: setattr(connection, "events", events)
    return network


@pytest.fixture
def plain(monkeypatch):
    """Stands in for each socket that is dialed."""
    fake = Mock(**{"connect_ex.return_value": 0, "getsockopt.return_value": 0})
    monkeypatch.setattr(socket, "socket", lambda: fake)
    return fake


@pytest.fixture
def tls(owner, monkeypatch):
    """Stands in for a TLS socket to the process "peer"."""
    fake = Mock(ssl.SSLSocket, written=io.BytesIO(), unread=bytearray(), pending=lambda: 0)

    def read(count, into=None):
        piece = bytes(fake.unread[:count])
        del fake.unread[:count]
        if not piece:
            raise ssl.SSLWantReadError
        return piece if into is None else io.BytesIO(piece).readinto(into)

    fake.read.side_effect = read
    fake.write.side_effect = fake.written.write
    owner.own.client.wrap_socket.return_value = owner.own.server.wrap_socket.return_value = fake
    monkeypatch.setattr(connections.identity, "peer_name", lambda tls: "peer")
    return fake


def arrive(link, raw):
    link.socket.unread += raw
    link.advance(select.EPOLLIN)


def send(link, content, label=LABEL):
    link.send(transfer := Transfer(memoryview(content), "peer", label))
    return transfer


@pytest.fixture
def outgoing(owner, plain, tls):
    link = Outgoing(owner, "peer", ENDPOINTS)
    tls.unread += ANSWER.pack(WELCOME)
    link.advance(select.EPOLLOUT)
    return link


def test_silent_addresses_are_tried_in_three_rounds(owner, plain, monkeypatch):
    Clock(monkeypatch, connections)
    link = Outgoing(owner, "peer", ENDPOINTS)
    link.expire(102.5)
    assert plain.connect_ex.call_count == 1
    for _ in range(9):
        link.expire(102.6)
    assert [call.args[0] for call in plain.connect_ex.call_args_list] == ENDPOINTS * 3
    assert (plain.close.call_count, owner.lose.call_count, link.events) == (6, 1, 0)
    assert "(127.0.0.1:6: timed out)" in owner.lose.call_args.args[1]


@pytest.mark.parametrize(
    "code, tries, words",
    [(errno.EMFILE, 1, "ulimit -n"), (errno.ECONNREFUSED, 6, ":6: connection refused")],
)
def test_a_failed_dial_names_its_cause(owner, plain, code, tries, words):
    plain.connect_ex.return_value = code
    Outgoing(owner, "peer", ENDPOINTS)
    assert plain.close.call_count == tries
    assert words in owner.lose.call_args.args[1]


def test_nothing_is_sent_before_the_welcome_which_may_come_late_and_in_pieces(owner, plain, tls):
    tls.do_handshake.side_effect = [ssl.SSLWantWriteError, ssl.SSLWantReadError, None]
    link = Outgoing(owner, "peer", ENDPOINTS)
    transfer = send(link, b"x")
    for awaited in (select.EPOLLOUT, select.EPOLLIN, select.EPOLLIN):
        link.advance(link.events)
        assert link.events == awaited
    link.expire(float("inf"))
    arrive(link, ANSWER.pack(WELCOME)[:5])
    assert not transfer.complete
    arrive(link, ANSWER.pack(WELCOME)[5:])
    assert tls.written.getvalue() == HEADER.pack(*LABEL, 1, 0) + b"x"


@pytest.mark.parametrize("rest, corks", [(0, []), (1, []), (16 * KIB, []), (16 * KIB + 1, [1, 0])])
def test_a_message_fills_its_headers_record_and_corks_several_records(outgoing, tls, rest, corks):
    send(outgoing, bytes(16 * KIB - HEADER.size + rest))
    lengths = [len(call.args[0]) for call in tls.write.call_args_list]
    assert lengths == ([16 * KIB, rest] if rest else [16 * KIB])
    assert [call.args[2] for call in tls.setsockopt.call_args_list] == corks


def test_sends_above_64_kib_complete_when_their_number_is_answered(outgoing):
    sends = [send(outgoing, bytes(64 * KIB + more)) for more in (1, 0, 1)]
    arrive(outgoing, ANSWER.pack(2))
    assert [transfer.complete for transfer in sends] == [False, True, True]


def test_a_blocked_sender_goes_on_in_turns_of_256_kib(outgoing, tls):
    tls.write.side_effect = ssl.SSLWantWriteError
    transfer = send(outgoing, bytes(300 * KIB))
    assert outgoing.events == READ_OR_WRITE
    tls.write.side_effect = lambda piece: tls.written.write(piece[:KIB])
    arrive(outgoing, ANSWER.pack(1))
    assert (tls.written.tell(), outgoing.events, transfer.complete) == (
        256 * KIB,
        READ_OR_WRITE,
        False,
    )
    outgoing.advance(select.EPOLLOUT)
    assert (outgoing.events, transfer.complete) == (select.EPOLLIN, True)


def test_a_canceled_send_that_has_begun_ends_from_a_copy(outgoing, tls):
    other = (b"o" * 16, 0)
    content = bytearray(300 * KIB)
    sends = [send(outgoing, content), send(outgoing, b"dropped"), send(outgoing, b"kept", other)]
    outgoing.cancel(LABEL[0])
    content[-1] = 1
    arrive(outgoing, ANSWER.pack(1))
    assert tls.written.getvalue().endswith(bytes(99) + HEADER.pack(*other, 4, 0) + b"kept")
    assert [transfer.complete for transfer in sends] == [False, False, True]


def test_a_key_is_renewed_well_before_the_limit_of_rfc_8446(outgoing, tls):
    """Each message counts 1 KiB beside its bytes."""
    outgoing.sent_bytes += 2**37 - 2 * KIB - 5
    assert [send(outgoing, bytes(n)).complete for n in (KIB + 4, 0, 0)] == [True, True, False]
    assert tls.written.getvalue().endswith(HEADER.pack(b"", 0, 0, RENEW))


@pytest.mark.parametrize(
    "outcome, is_alert", [(b"", False), (ssl.SSLEOFError(), False), (ssl.SSLError(), True)]
)
def test_only_after_an_alert_a_broken_connection_stays_open(
    outgoing, owner, tls, outcome, is_alert
):
    tls.read.side_effect = [outcome]
    outgoing.advance(select.EPOLLIN)
    assert (outgoing.events, owner.refuse.called) == (0, is_alert)
    assert owner.lose.called == tls.close.called == (not is_alert)


@pytest.mark.parametrize(
    "nbytes, read", [(0, 16 * HEADER.size), (300 * KIB, HEADER.size + 240 * KIB)]
)
def test_a_receiver_reads_16_records_in_a_turn(owner, tls, nbytes, read):
    raw = (HEADER.pack(*LABEL, nbytes, 0) + bytes(nbytes)) * 17
    arrive(Incoming(owner, Mock()), raw)
    assert len(raw) - len(tls.unread) == read


def test_a_header_may_come_in_pieces_and_answers_wait_for_it(owner, tls):
    link = Incoming(owner, Mock())
    owner.answers["peer"] = ANSWER.pack(4)
    raw = HEADER.pack(*LABEL, 2, 0) + b"ab"
    arrive(link, raw[:39])
    assert (tls.written.getvalue(), link.events) == (ANSWER.pack(WELCOME), select.EPOLLIN)
    tls.write.side_effect = [3]
    arrive(link, raw[39:])
    assert owner.matcher.early[LABEL][0].memory == b"ab"
    assert (link.unsent, link.events) == (ANSWER.pack(4)[3:], READ_OR_WRITE)


def test_a_peer_that_ends_before_its_first_message_is_not_lost(owner, tls):
    tls.read.side_effect = [0]
    Incoming(owner, Mock()).advance(select.EPOLLIN)
    assert (tls.close.called, owner.lose.called) == (True, False)
