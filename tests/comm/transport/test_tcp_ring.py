"""TCP connections along a ring: their transfers, failed connects and broken connections."""

import contextlib
import gc
import os
import select
import signal
import socket
import threading
from types import SimpleNamespace
from unittest.mock import Mock

import numpy as np
import pytest

from hpcai.comm import threads
from hpcai.comm.algorithms.hierarchical import Place
from hpcai.comm.algorithms.schedule import ARRAY, FABRIC, Builder, Span
from hpcai.comm.base.layout import NodeLayout
from hpcai.comm.executors import native as native_executor
from hpcai.comm.executors.python import LinkKind, Routine
from hpcai.comm.launch import keyed
from hpcai.comm.launch.host import Process
from hpcai.comm.transport import tcp_ring
from hpcai.comm.transport.shared_memory.node import ABANDONED, DONE, LINK_FAILED, STALLED
from hpcai.ops import native
from tests.support.comm.tcp_ring import assert_prompt_and_kept_alive

pytestmark = pytest.mark.skipif(not native.is_native(), reason="native kernels are not built")

both_links = pytest.mark.parametrize("link", [LinkKind.CONNECTIONS, LinkKind.ZERO_COPY])


@pytest.fixture(autouse=True)
def unknown(monkeypatch):
    """What one test finds out about the network does not hold for the next one, and what is only
    slow is there.
    """
    monkeypatch.setattr(tcp_ring, "reach", tcp_ring.Reach())
    # on a busy machine neighbors may take their time
    monkeypatch.setattr(tcp_ring, "HANDSHAKE_S", 60.0)
    monkeypatch.setattr(tcp_ring.interfaces, "OF_MESSAGES", ())


def tcp_pair():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        dialed = socket.create_connection(listener.getsockname(), timeout=60)
        accepted = listener.accept()[0]
    accepted.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    accepted.settimeout(60)
    return dialed, accepted


class Rank:
    """A native executor without MPI, whose neighbors are the test.

    progress: stands for MPI's, and is called in waits.
    """

    def __init__(self):
        (own_right, self.right), (own_left, self.left) = tcp_pair(), tcp_pair()
        self.connections = tcp_ring.TcpConnections([own_right, own_left], has_zero_copy=True)
        self.progress = lambda: None
        self.executor = native.kernels().Executor([0] * 5, 4, 0, 2, [], None, False, True)
        self.executor.serve_python(0, {}, lambda: self.progress())
        self.executor.connect(*self.connections.descriptors)
        self.executor.timeout_s = 60

    def run(self, x, link, *messages):
        """Run messages ("send" or "receive", start, stop) on the bytes x, and return the status."""
        builder = Builder(FABRIC)
        builder.check()
        for action, start, stop in messages:
            getattr(builder, action)(1, Span(ARRAY, start, stop))
        routine = Routine(builder.finish(False), x.dtype, link=link)
        return self.executor.run(native_executor.NativeExecutor.compile(routine), 1, (x,), 0)


@pytest.fixture
def rank():
    made = Rank()
    with made.right, made.left:
        yield made
    made.connections.close()


def read(connection, count):
    return keyed.receive(connection, count, 60)


def test_bytes_may_be_cut_anywhere(rank):
    """They come in pieces of 7 bytes, each only after MPI has moved its messages, and are sent on."""
    raw = np.random.default_rng(0).bytes(100)
    pieces = [raw[at : at + 7] for at in range(0, 100, 7)]
    rank.progress = lambda: pieces and rank.left.sendall(pieces.pop(0))
    x = np.zeros(100, np.uint8)
    assert (
        rank.run(
            x,
            LinkKind.CONNECTIONS,
            ("receive", 50, 100),
            ("receive", 0, 1),
            ("receive", 1, 50),
            ("send", 0, 100),
        )
        == DONE
    )
    assert read(rank.right, 100) == x.tobytes() == raw[50:] + raw[:50]


@both_links
def test_a_receive_overwrites_bytes_only_after_they_were_sent(rank, link):
    """Its bytes are there at once, and the right neighbor takes its time.

    Without a copy the connection refers to the array.
    """
    x = np.random.default_rng(0).integers(1, 256, 1 << 20, np.uint8)
    sent = x.tobytes()
    got = bytearray()
    rank.left.sendall(bytes(1000))

    def take():
        if len(got) < x.size and select.select([rank.right], [], [], 0)[0]:
            got.extend(rank.right.recv(1 << 18))
            if len(got) == x.size and link == LinkKind.ZERO_COPY:
                rank.right.sendall(b"\0")

    rank.progress = take
    assert rank.run(x, link, ("send", 0, x.size), ("receive", x.size - 1000, x.size)) == DONE
    assert got + read(rank.right, x.size - len(got)) == sent
    assert not x[-1000:].any()
    if link == LinkKind.ZERO_COPY:
        assert read(rank.left, 1) == b"\0"
        assert rank.executor.spliced_bytes == x.size * rank.executor.has_zero_copy()


@both_links
def test_a_left_neighbor_that_ends_is_an_error(rank, link):
    rank.left.sendall(bytes(10))
    rank.left.close()
    assert rank.run(np.ones(40, np.uint8), link, ("receive", 0, 40)) == LINK_FAILED
    assert rank.executor.is_on_connections


@both_links
@pytest.mark.parametrize("on_sigpipe", [signal.SIG_IGN, signal.SIG_DFL])
def test_a_right_neighbor_that_ends_is_an_error(rank, link, on_sigpipe):
    """Also in a program that SIGPIPE would kill; and the pipe is closed."""
    rank.right.close()
    x = np.ones(1 << 20, np.uint8)
    open_files = set(os.listdir("/proc/self/fd"))
    previous = signal.signal(signal.SIGPIPE, on_sigpipe)
    try:
        assert rank.run(x, link, *[("send", 0, x.size)] * 60) == LINK_FAILED
    finally:
        signal.signal(signal.SIGPIPE, previous)
    rank.executor.disconnect()
    assert set(os.listdir("/proc/self/fd")) <= open_files


def test_a_silent_neighbor_is_a_stall_after_which_nothing_is_sent(rank):
    """Late bytes would be taken for those of the next call."""
    rank.executor.timeout_s = 0.05
    x = np.ones(40, np.uint8)
    assert rank.run(x, LinkKind.CONNECTIONS, ("receive", 0, 40)) == STALLED
    assert rank.run(x, LinkKind.CONNECTIONS, ("send", 0, 40)) == ABANDONED
    assert not select.select([rank.right], [], [], 0)[0]


def test_a_forked_child_closes_the_connections(rank):
    """Else the neighbor would not notice the end of this rank."""
    tcp_ring.close_after_fork()
    assert rank.right.recv(1) == rank.left.recv(1) == b""


def test_connections_are_closed_when_they_are_dropped():
    """At once: a program may split communicators faster than Python collects cycles."""
    own, other = tcp_pair()
    gc.disable()
    try:
        with other:
            tcp_ring.TcpConnections([own], has_zero_copy=False)
            assert other.recv(1) == b""
    finally:
        gc.enable()


def connected(hosts, program):
    """Run `program(comm, its connections)` on ranks as threads. hosts: as for `NodeLayout`."""
    layout = NodeLayout(hosts)

    def body(comm):
        connections = tcp_ring.connect(
            comm.transport, Place(layout, comm.rank, layout.smallest).rail
        )
        try:
            return program(comm, connections)
        finally:
            comm.barrier()

    return threads.run(layout.size, body)


@pytest.mark.parametrize(
    ("hosts", "left"),
    [
        ("ab", [1, 0]),
        ("aabbcc", [4, 5, 0, 1, 2, 3]),
        ("ababa", [1, 0, 3, 2, None]),
        (range(32), [31, *range(31)]),
    ],
)
def test_each_rank_of_a_rail_is_connected_to_the_right_and_from_the_left(hosts, left):
    def program(comm, connections):
        if not connections.descriptors:
            return None
        os.write(connections.descriptors[0], bytes([comm.rank]))
        select.select(connections.descriptors[1:], [], [], 60)
        return os.read(connections.descriptors[1], 1)[0]

    assert connected(hosts, program) == left


def fallen_back(comm, connections):
    assert connections is None
    return tcp_ring.reach


def test_no_rank_has_connections_if_one_may_not_listen(monkeypatch):
    inner = keyed.listener
    listens = iter([True, False, True])
    monkeypatch.setattr(keyed, "listener", lambda *given: inner(*given) if next(listens) else None)
    assert not connected("abc", fallen_back)[0].closed


def test_an_interface_that_does_not_exist_is_named(monkeypatch, capfd):
    monkeypatch.setenv("HPCAI_INTERFACE", "nonsense0")
    monkeypatch.setattr(keyed, "listener", None)
    assert connected("abc", fallen_back)[0].closed
    assert (
        capfd.readouterr().err.count(
            f"for $HPCAI_INTERFACE on every host, got none on {socket.gethostname()}"
        )
        == 1
    )


def test_only_allowed_addresses_are_offered_and_own_ones_are_not_dialed(monkeypatch):
    tried = []
    networks = threading.local()
    monkeypatch.setattr(
        tcp_ring.interfaces, "allowed", lambda: {"ib0": "192.0.2.1", "docker0": "192.0.2.2"}
    )
    monkeypatch.setattr(tcp_ring.host, "ipv4_addresses", lambda: ["192.0.2.2"])
    monkeypatch.setattr(
        tcp_ring.host, "network_id", lambda: networks.__dict__.setdefault("id", os.urandom(8).hex())
    )
    monkeypatch.setattr(
        tcp_ring,
        "_dial",
        lambda endpoints, *more: tried.extend(address for address, _ in endpoints),
    )
    connected("ab", fallen_back)
    assert tried == ["192.0.2.1"] * 2


def test_a_failed_connect_is_not_tried_again(monkeypatch, capfd):
    """A host that drops packets costs the time once, not for each communicator, and nobody waits to
    accept.

    One line says so.
    """
    calls = []

    def dropped(*arguments, timeout):
        calls.append(timeout)
        raise TimeoutError

    monkeypatch.setattr(tcp_ring.host, "has_rdma", lambda: False)
    monkeypatch.setattr(tcp_ring.socket, "create_connection", dropped)
    monkeypatch.setattr(tcp_ring, "_accept", None)
    assert tcp_ring.may_connect()
    connected("aabbcca", fallen_back)
    assert calls == [tcp_ring.CONNECT_S] * 6
    assert not tcp_ring.may_connect()
    assert capfd.readouterr().err.count("HPCAI_CONNECTIONS=0 saves the attempt\n") == 1


@pytest.mark.parametrize("side", ["caller", "called"])
def test_a_peer_without_the_key_is_rejected(side, monkeypatch):
    monkeypatch.setattr(tcp_ring, "HANDSHAKE_S", 0.3)
    if side == "caller":
        inner = tcp_ring._dial
        monkeypatch.setattr(
            tcp_ring, "_dial", lambda endpoints, hello, opened: inner(endpoints, bytes(32), opened)
        )
    else:
        inner = tcp_ring._accept
        monkeypatch.setattr(
            tcp_ring,
            "_accept",
            lambda listener, key, hello, opened: inner(listener, bytes(32), hello, opened),
        )
    assert connected("ab", fallen_back)[0].closed


def test_a_crowd_of_strangers_holds_nobody_up_for_long(monkeypatch):
    """Each may be silent for a while; together they may take the time of the handshake, not more."""
    monkeypatch.setattr(tcp_ring, "HELLO_S", 0.1)
    monkeypatch.setattr(tcp_ring, "HANDSHAKE_S", 0.3)
    served = []
    inner = keyed.receive
    monkeypatch.setattr(keyed, "receive", lambda *limits: served.append(0) or inner(*limits))
    with contextlib.ExitStack() as opened:
        listener = opened.enter_context(keyed.listener(tcp_ring.BACKLOG, True))
        for _ in range(20):
            opened.enter_context(socket.create_connection(("127.0.0.1", listener.getsockname()[1])))
        assert tcp_ring._accept(listener, bytes(32), bytes(32), opened) is None
    assert 0 < len(served) <= 4


def test_unauthenticated_peers_do_not_disturb_the_handshake(monkeypatch):
    """They come before the neighbor, and get no answer."""
    inner = tcp_ring._dial
    strangers = []

    def dial(endpoints, hello, opened):
        for greeting in (b"", b"GET / HTTP/1.1\r\n\r\n".ljust(32), bytes(32)):
            stranger = socket.create_connection(endpoints[0])
            strangers.append(stranger)
            stranger.sendall(greeting)
        return inner(endpoints, hello, opened)

    monkeypatch.setattr(tcp_ring, "_dial", dial)
    with contextlib.ExitStack() as opened:
        assert connected("abc", lambda comm, connections: connections is not None) == [True] * 3
        for stranger in strangers:
            opened.enter_context(stranger)
            stranger.settimeout(5)
            with contextlib.suppress(ConnectionResetError):
                assert stranger.recv(100) == b""


@pytest.mark.parametrize(
    ("variable", "value"), [("HPCAI_CONNECTIONS", "0"), ("OMPI_MCA_mpi_ft_enable", "1")]
)
def test_no_connections_if_disabled_or_under_ulfm(variable, value, monkeypatch):
    monkeypatch.setenv(variable, value)
    assert not tcp_ring.may_connect()


@pytest.mark.parametrize("setting", ["0", "1"])
def test_connections_send_at_once_and_know_their_interface(monkeypatch, setting):
    def program(comm, connections):
        right, left = (socket.socket(fileno=os.dup(fd)) for fd in connections.descriptors)
        with right, left:
            assert_prompt_and_kept_alive(right)
            assert left.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)
        return connections.interface, connections.has_zero_copy, connections.close.atexit

    monkeypatch.setenv("HPCAI_ZERO_COPY", setting)
    monkeypatch.setattr(tcp_ring.host, "ipv4_interfaces", lambda: {"ib0": "127.0.0.1"})
    has_zero_copy = setting == "1" and native.kernels().Executor.has_zero_copy()
    assert connected("ab", program) == [("ib0", has_zero_copy, False)] * 2


def test_common_terms_are_those_that_all_ranks_meet():
    able = tcp_ring.Terms(b"a", True, True, "")
    unable = tcp_ring.Terms(b"b", False, False, "n7")
    assert able.merged(unable) == (b"a", False, False, "n7")


def test_two_addresses_of_a_neighbor_are_tried():
    local = Process("a", "a", "", 1, "", 4, ())
    remote = Process("b", "b", "", 1, "", 5, ("192.0.2.1", "192.0.2.2", "192.0.2.3"))
    assert tcp_ring._endpoints(tcp_ring.Offer(remote, "b"), local) == [
        ("192.0.2.1", 5),
        ("192.0.2.2", 5),
    ]


def test_a_broken_connection_proves_no_key():
    assert tcp_ring._verify_reply(Mock(recv=lambda count: b""), b"key", b"hello") is False


@pytest.mark.parametrize("position, lines", [(0, 0), (1, 1)])
def test_rank_0_of_the_world_announces_the_connections_once(capfd, position, lines):
    transport = SimpleNamespace(ranks=[1, 0], rank=position)
    for _ in range(2):
        tcp_ring.announce(transport, SimpleNamespace(interface="ib0"), 1.5)
    assert capfd.readouterr().err.count("on ib0, 1.50x as fast") == lines
