"""Direct TCP connections between the neighbors on each rail, for long arrays between hosts.

Over TCP an MPI library copies each message, matches it and polls, which takes a whole core at 10
Gbit/s. With these connections the kernel copies, and only the fold remains. This module makes them,
links.py decides whether they are used, and the native executor sends over them
(kernels/cpu/network/tcp_link.cpp).

The ranks connect in steps, so that no rank waits for a connection that never comes. All ranks
listen and tell their left neighbors their addresses; all dial their right neighbors; they accept
only if every dial succeeded. Rank 0 draws a key for these connections only, and a peer without the
key is rejected.

A *rail* is one rank of each node, in a ring. The *hello* is the first bytes on a connection, which
prove that the dialing rank has the key.
"""

from __future__ import annotations

import contextlib
import hmac
import os
import secrets
import socket
import time
import weakref
from collections.abc import Sequence
from typing import NamedTuple

from hpcai.comm.algorithms.schedule import Rail
from hpcai.comm.base import descriptors, tree, votes
from hpcai.comm.base.protocols import Transport
from hpcai.comm.launch import host, interfaces, keyed
from hpcai.comm.transport.mpi import ulfm
from hpcai.common import log
from hpcai.ops import native

CONNECT_S = 1.5
"""The timeout of a connect. A lost packet is resent after 1 s."""

ADDRESSES = 2
"""The number of a neighbor's addresses to try.

Each one that drops packets costs CONNECT_S, for which all ranks wait.
"""

HELLO_S = 0.3
"""The timeout of one peer's hello; short, so that a silent stranger cannot use up HANDSHAKE_S."""

HANDSHAKE_S = 2.0
"""The timeout of the whole handshake."""

BACKLOG = 64
"""Connections wait here until all ranks have dialed, so strangers must not fill the queue."""

ENDING_S = 1.0
"""How long to wait for the job's abort after a neighbor has ended, which may have said why."""


class Reach:
    """The state of this process's network.

    Attributes:
        closed: connecting has failed once, so no communicator tries again.
        is_announced: whether this process has reported that connections were chosen.
    """

    closed = False
    is_announced = False


reach = Reach()


class Offer(NamedTuple):
    """What a rank tells its left neighbor before they connect.

    process: with the addresses that may be dialed.
    network: as `host.network_id`.
    """

    process: host.Process
    network: str


class Terms(NamedTuple):
    """The settings that a group of ranks has in common.

    Attributes:
        key: the lowest rank's.
        can_listen, has_zero_copy: whether all can.
        host_without_interface: the first host that lacks the interface that the user has named;
            empty if there is none.
    """

    key: bytes
    can_listen: bool
    has_zero_copy: bool
    host_without_interface: str

    def merged(self, higher: Terms) -> Terms:
        """Return the terms of both groups of ranks.

        One all-reduce by this function gives all ranks the same terms, so all give up or go on.
        """
        return Terms(
            key=self.key,
            can_listen=self.can_listen and higher.can_listen,
            has_zero_copy=self.has_zero_copy and higher.has_zero_copy,
            host_without_interface=self.host_without_interface or higher.host_without_interface,
        )


class TcpConnections:
    """One rank's connections.

    They are closed when this object is collected. At exit they are left to the operating system,
    since another thread may still send over them.

    Attributes:
        descriptors: of the connections to the right neighbor and from the left one; empty on a
            rank that is on no rail.
        interface: the name of the network interface that leads to the right neighbor.
        has_zero_copy: whether all ranks may send without copying.
    """

    def __init__(self, sockets: Sequence[socket.socket], has_zero_copy: bool):
        names = {address: name for name, address in host.ipv4_interfaces().items()}
        # The name serves only reports, so an address that is not listed must not be an error.
        self.interface = names.get(sockets[0].getsockname()[0], "lo") if sockets else ""
        self.has_zero_copy = has_zero_copy
        for connection in sockets:
            keyed.configure(connection)
        # The native executor uses the bare descriptors, which no socket object may close.
        self.descriptors = [connection.detach() for connection in sockets]
        self.close = weakref.finalize(self, _close, self.descriptors)
        self.close.atexit = False
        _open_connections.add(self)


def may_connect() -> bool:
    """Return whether this rank may try connections.

    Under --elastic they would have to report failures too, which only MPI does. With RDMA, MPI has
    a faster network than TCP.
    """
    if os.environ.get("HPCAI_CONNECTIONS") == "0":
        return False
    return not (reach.closed or ulfm.enabled() or host.has_rdma())


def connect(transport: Transport, rail: Rail | None) -> TcpConnections | None:
    """Connect each rank with the neighbors on its rail.

    Collective; it takes a few seconds at most, for any number of ranks.

    Args:
        rail: None on a rank that is on none.
    Returns: None on all ranks if any rank cannot connect.
    """
    # The listener and both connections each take a file descriptor.
    descriptors.make_room()
    allowed = interfaces.allowed()
    is_local = host.shares_loopback(transport)
    # `allowed` is None without limits, and empty if the limits leave this host no interface.
    listener = keyed.listener(BACKLOG, is_local) if rail is not None and allowed != {} else None
    with listener or contextlib.nullcontext(), contextlib.ExitStack() as opened:
        local = host.this_process(listener.getsockname()[1] if listener else 0)
        offered = local if allowed is None else local._replace(addresses=tuple(allowed.values()))
        is_interface_named = bool(os.environ.get(interfaces.GIVEN))
        # Only a rank that must listen needs the interface, and only a name that the user gave
        # deserves a notice.
        lacks_interface = rail is not None and allowed == {} and is_interface_named
        allows_zero_copy = os.environ.get("HPCAI_ZERO_COPY") != "0"
        local_terms = Terms(
            # Every rank draws a key, so that rank 0's needs no broadcast beside this all-reduce.
            key=secrets.token_bytes(keyed.DIGEST_BYTES),
            can_listen=rail is None or listener is not None,
            has_zero_copy=allows_zero_copy and native.kernels().Executor.has_zero_copy(),
            host_without_interface=local.host if lacks_interface else "",
        )
        terms: Terms = transport.allreduce_object(local_terms, Terms.merged)
        # A ring with a gap is useless, so all ranks give up before any of them dials.
        if not terms.can_listen:
            _name_missing_interface(transport, terms.host_without_interface)
            return None
        endpoints = []
        if rail is not None:
            offer = Offer(offered, host.network_id())
            right_offer = tree.shift(transport, offer, to=rail.peer(-1), source=rail.peer(1))
            endpoints = _endpoints(right_offer, local)
        sockets = _handshake(transport, rail, terms.key, endpoints, listener, opened)
        if sockets is None:
            _give_up(transport)
            return None
        opened.pop_all()  # keeps the sockets open
    return TcpConnections(sockets, terms.has_zero_copy)


def _handshake(
    transport: Transport,
    rail: Rail | None,
    key: bytes,
    endpoints: Sequence[tuple[str, int]],
    listener: socket.socket | None,
    opened: contextlib.ExitStack,
) -> list[socket.socket] | None:
    """Connect to the right neighbor at one of the endpoints, and accept the left neighbor.

    Returns: both connections; None on all ranks if any rank lacks one.
    """
    if rail is None or listener is None:
        # A rank on no rail only takes part in the two votes.
        all_dialed = votes.all_true(transport, True)
        # The other ranks skip the second vote if the first has failed, so this rank must too.
        all_accepted = all_dialed and votes.all_true(transport, True)
        return [] if all_accepted else None
    rank = transport.rank
    hello = _hello(key, rank, rail.peer(1))
    # All can dial before any accepts, since the listener's backlog completes the connection.
    outgoing = _dial(endpoints, hello, opened)
    all_dialed = votes.all_true(transport, outgoing is not None)
    if not all_dialed or outgoing is None:
        return None
    incoming = _accept(listener, key, _hello(key, rail.peer(-1), rank), opened)
    # Accept first: the right neighbor replies only within its own `_accept`, so ranks that all
    # waited for a reply would wait in a circle.
    is_connected = incoming is not None and _verify_reply(outgoing, key, hello)
    all_accepted = votes.all_true(transport, is_connected)
    if not all_accepted or incoming is None:
        return None
    return [outgoing, incoming]


def announce(transport: Transport, connections: TcpConnections, speedup: float) -> None:
    """Say that the connections were chosen, once in a job.

    Users must learn that their traffic bypasses MPI, and how to turn that off.
    """
    if not reach.is_announced:
        _notify(
            transport,
            f"long arrays travel over hpcai's own TCP connections on {connections.interface}, "
            f"{speedup:.2f}x as fast as MPI in a trial. HPCAI_CONNECTIONS=0 keeps them in MPI; "
            "HPCAI_INTERFACE names another interface",
        )
    reach.is_announced = True


def _name_missing_interface(transport: Transport, host_name: str) -> None:
    """If a host lacks the interface that the user has named, say so, and never connect again.

    Other reasons not to listen pass in silence, but this one is a mistake in the user's setting.

    host_name: that host; empty if there is none.
    """
    if host_name:
        reach.closed = True
        _notify(
            transport,
            f"expected an interface with an IPv4 address for ${interfaces.GIVEN} on every host, "
            f"got none on {host_name}: long arrays travel in MPI's messages. `ip -4 address` "
            "lists the interfaces",
        )


def _give_up(transport: Transport) -> None:
    """Use messages for long arrays for the rest of the job.

    An attempt behind a firewall takes seconds, which every new communicator would pay again.
    """
    reach.closed = True
    _notify(
        transport,
        "not all ranks reach each other over TCP (IPv4) beside MPI, as behind a firewall: long "
        "arrays travel in MPI's messages. HPCAI_CONNECTIONS=0 saves the attempt",
    )


def _notify(transport: Transport, text: str) -> None:
    """Print a notice on rank 0 of the world, so that many groups do not each print it."""
    if transport.ranks[transport.rank] == 0:
        log.notice(text)


def _hello(key: bytes, source: int, to: int) -> bytes:
    """Return the first bytes that rank `source` sends to rank `to`.

    It proves the key without sending it. It names both ranks, so a rank that dials a wrong address
    is not taken for the neighbor of whoever listens there.
    """
    return keyed.digest(key, f"from {source} to {to}".encode())


def _endpoints(remote: Offer, local: host.Process) -> list[tuple[str, int]]:
    """Return where to try a neighbor."""
    # In the same network namespace, loopback works whatever the interfaces are.
    if remote.network == host.network_id():
        return [("127.0.0.1", remote.process.port)]
    return remote.process.remote_endpoints(local)[:ADDRESSES]


def _dial(
    endpoints: Sequence[tuple[str, int]], hello: bytes, opened: contextlib.ExitStack
) -> socket.socket | None:
    """Connect to the first endpoint that answers, and send the hello.

    A failure returns None and does not raise, since this rank must still join the vote.
    """
    for endpoint in endpoints:
        with contextlib.suppress(OSError), contextlib.ExitStack() as attempt:
            connection = attempt.enter_context(
                socket.create_connection(endpoint, timeout=CONNECT_S)
            )
            connection.sendall(hello)
            opened.push(attempt.pop_all())  # `opened` now owns the socket
            return connection
    return None


def _accept(
    listener: socket.socket, key: bytes, hello: bytes, opened: contextlib.ExitStack
) -> socket.socket | None:
    """Accept and answer the connection that sends this hello. Reject other peers.

    Anybody can reach the port, so a stranger must neither end the handshake nor prolong it.
    """
    deadline = time.monotonic() + HANDSHAKE_S
    with contextlib.suppress(OSError):
        while time.monotonic() < deadline:
            # Above 0, since 0 would make the socket non-blocking, and less is an error.
            listener.settimeout(max(0.001, deadline - time.monotonic()))
            peer, _ = listener.accept()
            with contextlib.ExitStack() as attempt, contextlib.suppress(OSError):
                attempt.enter_context(peer).settimeout(HELLO_S)
                # In constant time, so that a stranger cannot guess the hello byte by byte.
                if hmac.compare_digest(keyed.receive(peer, keyed.DIGEST_BYTES, HELLO_S), hello):
                    peer.sendall(keyed.digest(key, hello))
                    opened.push(attempt.pop_all())  # `opened` now owns the socket
                    return peer
    return None


def _verify_reply(peer: socket.socket, key: bytes, hello: bytes) -> bool:
    """Return whether the reply on this connection proves that the neighbor has the key too.

    Otherwise arrays could go to any program that listens at the dialed address.
    """
    with contextlib.suppress(OSError):
        peer.settimeout(HANDSHAKE_S)
        reply = keyed.receive(peer, keyed.DIGEST_BYTES, HANDSHAKE_S)
        return hmac.compare_digest(reply, keyed.digest(key, hello))
    return False


def _close(connections: Sequence[int]) -> None:
    """Close the descriptors. A method would keep its object alive through the finalizer."""
    for descriptor in connections:
        os.close(descriptor)


# Weak, so that the connections of a dropped communicator are still closed.
_open_connections = weakref.WeakSet[TcpConnections]()


def close_after_fork() -> None:
    """Close the connections in a forked child, which would otherwise hide this rank's end."""
    for connections in list(_open_connections):
        connections.close()


os.register_at_fork(after_in_child=close_after_fork)
