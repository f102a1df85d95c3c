"""Networks of one process that talk to each other on loopback."""

import contextlib
import errno
import random
import socket
import ssl
import time
from collections import Counter
from unittest.mock import Mock

import pytest

from hpcai.comm.launch import identity
from hpcai.comm.transport.tls import connections, network
from hpcai.comm.transport.tls.matching import Transfer
from hpcai.comm.transport.tls.network import PeerAddress, TlsNetwork
from hpcai.errors import HpcaiError, IntegrityError, UsageError
from tests.support.clock import Clock
from tests.support.comm.network import CONTEXT, issued, networks, until
from tests.support.comm.relay import STRIKES, Relay, split_records, struck
from tests.support.comm.tcp_ring import assert_prompt_and_kept_alive

pytest.importorskip("cryptography")


OTHER = b"o" * 16
SIZES = (0, 1, 100, 16_343, 16_344, 16_345, 65_536, 65_537, 700_001)


def send(source, target, content, tag=0, context=CONTEXT):
    source.send(parcel := Transfer(memoryview(content), target.own.name, (context, tag)))
    return parcel


def receive(target, source, nbytes, tag=0, context=CONTEXT):
    memory = bytearray(nbytes)
    target.receive(
        parcel := Transfer(memoryview(memory), source and source.own.name, (context, tag))
    )
    return parcel, memory


@pytest.mark.parametrize("renewal_bytes", [connections.RENEWAL_BYTES, 100_000])
@pytest.mark.parametrize("seed", range(3))
def test_messages_keep_their_order_whenever_receives_are_posted(seed, renewal_bytes, monkeypatch):
    monkeypatch.setattr(connections, "RENEWAL_BYTES", renewal_bytes)
    issued(0), issued(1)
    named = []
    peer_name = identity.peer_name
    monkeypatch.setattr(
        identity, "peer_name", lambda tls: named.append(tls.version()) or peer_name(tls)
    )
    rng = random.Random(seed)
    messages = [(rng.randrange(3), rng.randbytes(rng.choice(SIZES))) for _ in range(40)]
    with networks() as (a, b):
        sends = []
        receives = []
        to_post = sorted(messages, key=lambda message: message[0])
        while len(sends) < 40 or len(receives) < 40:
            if rng.random() < 0.5 and len(sends) < 40:
                sends.append(send(a, b, *messages[len(sends)][::-1]))
            elif len(receives) < 40:
                tag, content = to_post[len(receives)]
                receives.append(receive(b, rng.choice([a, None]), len(content), tag))
            a.poll(), b.poll()
        until(
            lambda: all(
                parcel.complete for parcel in [*sends, *(parcel for parcel, _ in receives)]
            ),
            a,
            b,
        )
        assert [memory for _, memory in receives] == [content for _, content in to_post]
        assert {parcel.peer for parcel, _ in receives} == {a.own.name}
        assert (a.lost, b.lost, a.failure, b.failure) == ({}, {}, None, None)
    assert set(named) == {"TLSv1.3"}
    assert (len(named) > 2) == (renewal_bytes == 100_000)


def test_a_long_send_waits_for_its_receive_and_a_short_send_does_not():
    with networks() as (a, b):
        long = send(a, b, bytes(65_537))
        short = send(a, b, b"short", 1)
        parcel, _ = receive(b, a, 5, 1)
        until(lambda: parcel.complete and short.complete, a, b)
        assert not long.complete
        receive(b, a, 65_537)
        until(lambda: long.complete, a, b)


def test_messages_move_while_no_thread_waits():
    with networks() as (a, b):
        parcel, memory = receive(b, a, 3_000_000)
        send(a, b, b"x" * 3_000_000)
        until(lambda: parcel.complete or time.sleep(0.01))
        assert memory == b"x" * 3_000_000


def test_a_message_that_is_too_long_writes_nothing_and_the_next_arrives():
    with networks() as (a, b):
        (first, short), (second, fitting) = receive(b, a, 3), receive(b, a, 4)
        send(a, b, b"12345"), send(a, b, b"next")
        until(lambda: second.complete, a, b)
        assert (first.complete, first.nbytes, short, fitting) == (True, 5, bytes(3), b"next")


def test_after_cancel_arrays_are_left_alone_and_other_contexts_continue():
    with networks() as (a, b), a._lock, b._lock:  # the locks hold the background threads back
        content = bytearray(b"x" * 3_000_000)
        canceled, memory = receive(b, a, len(content))
        send(a, b, content)
        until(lambda: memory[0], a, b)
        a.cancel(CONTEXT), b.cancel(CONTEXT)
        before = bytes(memory)
        parcel, later = receive(b, a, 5, context=OTHER)
        send(a, b, b"later", context=OTHER)
        until(lambda: parcel.complete, a, b)
        assert (later, memory[-1], canceled.complete, memory == before) == (
            b"later",
            0,
            False,
            True,
        )


@pytest.mark.parametrize("who", ["another key", "another process of the job"])
def test_no_message_goes_to_a_process_that_cannot_prove_its_name(who):
    with networks(
        issued(0), issued(1), issued(2, b"x" * 32) if who == "another key" else issued(2)
    ) as (a, b, wrong):
        a.peers[b.own.name] = PeerAddress("rank 1", [("127.0.0.1", wrong.listen(True))])
        parcel = send(a, b, b"secret")
        until(lambda: a.lost, a, wrong)
        assert (
            "certificate verify failed" if who == "another key" else "another process answers"
        ) in a.lost[b.own.name][1]
        assert (parcel.complete, wrong.matcher.early, wrong.failure) == (False, {}, None)


@pytest.mark.parametrize("stranger", ["no certificate", "another key", "TLS 1.2", "no TLS"])
def test_a_stranger_delivers_nothing_and_ends_nothing(stranger):
    context = issued(
        ("stranger", stranger), b"x" * 32 if stranger == "another key" else b"k" * 32
    ).client
    if stranger == "no certificate":
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    if stranger == "TLS 1.2":
        context.minimum_version = context.maximum_version = ssl.TLSVersion.TLSv1_2
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    with networks() as (a, b):
        parcel, memory = receive(b, None, 4)
        with (
            contextlib.suppress(ssl.SSLError, ConnectionError),
            socket.create_connection(("127.0.0.1", b.listen(True)), 60) as plain,
            plain if stranger == "no TLS" else context.wrap_socket(plain) as connection,
        ):
            connection.sendall(connections.HEADER.pack(CONTEXT, 0, 4, 0) + b"fake")
            assert connection.recv(8) != connections.ANSWER.pack(connections.WELCOME)
        send(a, b, b"real")
        until(lambda: parcel.complete, a, b)
        assert (memory, b.failure, b.lost) == (b"real", None, {})


def test_silent_strangers_are_limited_and_keep_no_rank_out(monkeypatch):
    monkeypatch.setattr(network, "STRANGERS", 4)
    with networks() as (a, b), contextlib.ExitStack() as opened:
        for _ in range(20):
            opened.enter_context(socket.create_connection(("127.0.0.1", b.listen(True))))
        parcel, _ = receive(b, a, 1)
        send(a, b, b"x")
        until(lambda: parcel.complete, a, b)
        assert len(b._watched) == 4


def test_an_interruption_within_a_stream_is_final(monkeypatch):
    def interrupt(*arguments):
        raise KeyboardInterrupt

    with networks() as (a, b):
        first = send(a, b, b"x")
        until(lambda: first.complete, a, b)
        monkeypatch.setattr(connections, "_write_corked", interrupt)
        with pytest.raises(KeyboardInterrupt):
            send(a, b, b"y")
        assert a.failure[0] is HpcaiError
        assert "interrupted half-way (KeyboardInterrupt" in a.failure[1]


def tampered(strike, rng):
    """Send messages through a relay that tampers with one record.

    Return how the receiver has refused it.
    """
    with networks() as (a, b), a._lock, b._lock, contextlib.closing(Relay(b.listen(True))) as relay:
        a.peers[b.own.name] = PeerAddress("rank 1", [("127.0.0.1", relay.port)])
        first, _ = receive(b, a, 1)
        send(a, b, b"x")
        until(lambda: first.complete, a, relay, b)
        contents = [rng.randbytes(rng.choice([0, 8, 300, 20_000])) for _ in range(4)]
        # of each record
        owners = [
            i for i, content in enumerate(contents) for _ in range(1 + (len(content) > 16_000))
        ]
        relay.held = bytearray()
        records = []
        receives = [receive(b, a, len(content)) for content in contents]
        for content in contents:
            send(a, b, content)
        until(
            lambda: records.extend(split_records(relay.held)) or len(records) == len(owners),
            a,
            relay,
        )
        at = rng.randrange(1, len(records) - 1)
        relay.ends[1].sendall(struck(records, at, strike, rng) if strike else b"".join(records))
        relay.ends[1].shutdown(socket.SHUT_WR)
        until(lambda: b.failure or b.lost, b)
        arrived = owners[at] if strike else len(contents)
        assert [parcel.complete for parcel, _ in receives] == [
            i < arrived for i in range(len(contents))
        ]
        assert [memory for _, memory in receives[:arrived]] == contents[:arrived]
        if b.failure is None:
            assert list(b.lost) == [a.own.name]
            return "ended"
        assert b.failure[0] is IntegrityError
        assert "between rank 1 and rank 0 was refused" in b.failure[1]
        return "refused"


def test_the_relay_alone_harms_no_message():
    assert {tampered(None, random.Random(seed)) for seed in range(5)} == {"ended"}


@pytest.mark.slow
@pytest.mark.parametrize("strike", STRIKES)
@pytest.mark.parametrize("count", [15, pytest.param(2500, marks=pytest.mark.slow)])
def test_no_tampered_record_is_delivered(strike, count):
    rng = random.Random(strike)
    outcomes = Counter(tampered(strike, rng) for _ in range(count))
    print(strike, dict(outcomes))
    assert outcomes["refused"] > outcomes.total() / 3
    # a record that never gets whole ends with its connection
    assert not outcomes["ended"] or strike in ("changed", "cut")


@pytest.fixture
def pair(monkeypatch):
    """Two networks that move bytes only when the test polls them."""
    monkeypatch.setattr(TlsNetwork, "_serve", lambda self: None)
    with networks() as made:
        yield made


def test_a_canceled_context_keeps_no_message_and_others_keep_theirs(pair):
    a, b = pair
    canceled, _ = receive(b, a, 1, 1)
    last, _ = receive(b, a, 1, 1, OTHER)
    send(a, b, b"x"), send(a, b, b"x", 0, OTHER)
    until(lambda: len(b.matcher.early) == 2, a, b)
    b.cancel(CONTEXT)
    send(a, b, b"x", 1), send(a, b, b"x", 1, OTHER)
    until(lambda: last.complete, a, b)
    assert (canceled.complete, list(b.matcher.early), b.matcher.posted) == (False, [(OTHER, 0)], {})
    assert_prompt_and_kept_alive(a.outgoing[b.own.name].socket)
    assert_prompt_and_kept_alive(b.incoming[a.own.name].socket)


@pytest.mark.parametrize("is_canceled, waited_s", [(False, 5), (True, 0)])
def test_the_end_waits_some_seconds_for_unsent_messages(pair, monkeypatch, is_canceled, waited_s):
    a, b = pair
    clock = Clock(monkeypatch, network)
    a.poll = lambda wait_s: clock.sleep(1)
    send(a, b, b"x")
    if is_canceled:
        a.cancel(CONTEXT)
    a.end()
    assert (sum(clock.naps), a.failure[0]) == (waited_s, UsageError)
    assert not a.listeners[True].getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN)


def test_a_forked_child_closes_all_descriptors_and_sends_nothing(pair):
    a, b = pair
    send(a, b, b"x")
    a.abandon()
    send(a, a, b"x")
    a.poll(1)
    [link] = a.outgoing.values()
    assert (link.socket.fileno(), a.listeners[True].fileno(), a._poller.closed) == (-1, -1, True)


def test_a_message_within_another_is_refused(pair):
    a, b = pair
    with pytest.raises(UsageError, match="within another one"):
        a._locked(send, a, b, b"x")


def test_an_idle_network_checks_its_dials_ten_times_a_second(pair, monkeypatch):
    a, _ = pair
    clock = Clock(monkeypatch, network)
    checks = []
    a.outgoing["peer"] = Mock(expire=checks.append)
    for clock.now in (0.5, 0.6, 0.65):
        a.poll()
    assert checks == [0.5, 0.65]


def test_a_poll_sleeps_if_asked_to_and_counts_only_known_peers_as_progress(pair):
    a, _ = pair
    a._poller.close()
    a._poller = Mock(poll=Mock(return_value=[(1, 1), (2, 1), (3, 1)]))
    a._watched = {1: Mock(peer=""), 2: Mock(peer=""), 3: Mock(peer="known")}
    a.poll()
    assert a.moved == 1
    a.poll(0.5)
    assert [call.args[0] for call in a._poller.poll.call_args_list] == [0, 0.5, 0]


def test_without_descriptors_the_oldest_stranger_goes_and_at_last_the_network_fails(pair):
    a, _ = pair
    listener = Mock(accept=Mock(side_effect=OSError(errno.EMFILE, "")))
    a._strangers = links = [Mock(peer="known"), Mock(peer=""), Mock(peer="")]
    for closed in ([0, 1, 0], [0, 1, 1]):
        a._accept(listener)
        assert ([link.close.call_count for link in links], a.failure) == (closed, None)
    a._accept(listener)
    assert "ulimit -n" in a.failure[1]


@pytest.mark.parametrize("polled_ago_s, naps", [(0.001, 1), (0.003, 0)])
def test_the_background_thread_gives_way_to_a_thread_that_polls(monkeypatch, polled_ago_s, naps):
    clock = Clock(monkeypatch, network)
    served = Mock(failure=None, _polled_at=clock.now - polled_ago_s)
    served._locked.side_effect = HpcaiError("ends the thread")
    TlsNetwork._serve(served)
    assert (len(clock.naps), served._poller.poll.call_count) == (naps, 1)


def test_a_receive_passes_over_messages_of_other_senders(pair):
    a, b = pair
    (own, _), (other, _) = receive(b, b, 1), receive(b, a, 1)
    send(a, b, b"x")
    until(lambda: other.complete or own.complete, a, b)
    assert not own.complete


def test_only_peers_on_other_hosts_open_a_port_beyond_loopback(pair, monkeypatch):
    a, _ = pair
    assert [each.getsockname()[0] for each in a.listeners.values()] == ["127.0.0.1"]
    port = a.listen(True)
    listener = Mock(return_value=socket.create_server(("127.0.0.1", 0)))
    monkeypatch.setattr("hpcai.comm.launch.keyed.listener", listener)
    assert a.listen(False) == a.listen(False) != port == a.listen(True)
    assert [call.args[1] for call in listener.call_args_list] == [False]
