"""TCP connections of each rank to its neighbours on a ring, beside MPI, which carry long arrays between hosts.

Over TCP an MPI copies each message, matches it and polls, which takes a core's whole time at 10 Gbit/s. Here the kernel copies,
and the fold is all else that there is (kernels/cpu/tcp_ring.cpp). All ranks of a transport have connections, or none has: then
messages carry the ring.

They are made in steps, so that no rank waits for a call that never comes: all ranks listen, and tell where; all call their right
neighbours; only if all calls went through, they are answered. Who does not know the key, which rank 0 draws for these connections
alone, is turned away.
"""

from __future__ import annotations

import contextlib
import hmac
import os
import secrets
import socket
import sys
import time
import weakref
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np

from hpcai.comm import background
from hpcai.comm.launch import host, keyed
from hpcai.comm.protocols import Arrival, Pending
from hpcai.comm.transport.mpi import ulfm
from hpcai.comm.transport.mpi.requests import AGREEMENT, RequestTransport
from hpcai.comm.watchdog import stacks, timeouts
from hpcai.core.xp import CODES, Array
from hpcai.errors import RankFailed, UsageError
from hpcai.ops import native

LANES, AGREEING = 3, 2
"""How many transfers may be under way at a time, each on connections of its own; the lane of those by which ranks agree."""

FEW = 3
"""Up to so many ranks agree along the ring: each step is a journey, and MPI needs fewer of them on many ranks."""

CONNECT_S, ADDRESSES = 1.5, 2
"""How long a neighbour is called at each of so many addresses; a lost packet is sent again after 1 s."""

HELLO_S, HANDSHAKE_S, BACKLOG = 0.3, 2.0, 64
"""Limits of a caller's first words, and of the answers to all; how many callers may wait."""

KEY_NUMBERS = 8
"""So many integers, at most, ranks compare in `agree`."""

KEPT_ALIVE_S = 60
"""After so long without data the kernel sends an empty packet, since firewalls forget connections that are silent."""

MAX_PAUSE_S, PROGRESS_S, NAP_S = 0.01, 0.0002, 0.0004
"""How long a wait leaves MPI alone in the end; how long at first, and while messages of this rank are under way; and how long it
sleeps between looks beside a computation that needs the core."""

ENDING_S = 1.0
"""How long the end of the job is waited for after a neighbour's end: the neighbour may have reported why."""


class Reach:
    """What this process knows of its network. closed: neighbours were called in vain once, and no communicator tries again."""

    closed = False


reach = Reach()


class TcpConnections:
    """One rank's connections: in each lane one to the right neighbour and one from the left. They are closed when the transport,
    which
    owns this object, is gone. At exit the kernel closes them, since a thread may still use them.
    """

    def __init__(self, transport: RequestTransport, right: Sequence[socket.socket], left: Sequence[socket.socket]):
        self.transport, self.busy = weakref.ref(transport), set[int]()
        self.right, self.left = [one.detach() for one in right], [one.detach() for one in left]
        self.buffers = [np.empty(native.kernels().TcpRing.PIECE_BYTES, np.uint8) for _ in right]
        self.keys = np.zeros((transport.size, KEY_NUMBERS), np.int64)
        to_come = [Arrival(one, forward=i + 2 < transport.size) for i, one in enumerate(self.keys[1:])]
        self.agreeing = self._laps(self.keys[0], to_come, AGREEING)
        self.close = weakref.finalize(self, _close, [*self.right, *self.left])
        self.close.atexit = False
        _open_connections.add(self)

    def _laps(self, first: Array | None, arrivals: Sequence[Arrival], lane: int) -> Any:
        start, nbytes = (0, 0) if first is None else (native.address(first), first.nbytes)
        places = self.right[lane], self.left[lane], native.address(self.buffers[lane]), start, nbytes
        return native.kernels().TcpRing(*places, [_native_arrival(one) for one in arrivals])

    def carry(self, first: Array | None, arrivals: Sequence[Arrival], lane: int = 0) -> Iterator[Pending]:
        """Send `first` to the right, receive the arrivals from the left in turn, and send on those that are to go on.

        Yields the transfer for as long as it has to be waited for. Raises: RankFailed; UsageError after a transfer that was left
        before its end, whose bytes would be taken for those of this one.
        """
        self._begin(lane)
        transfer = Transfer(self, self._laps(first, arrivals, lane), "a transfer along the ring", (first, arrivals))
        while not transfer.done():
            yield transfer
        self.busy.remove(lane)

    def _begin(self, lane: int) -> None:
        if lane in self.busy:
            raise UsageError("an earlier collective of this communicator was left before its end, so there can be no other")
        self.busy.add(lane)

    def agree(self, key: Sequence[int]) -> bool:
        """True on all ranks if `key` is the same on all: each rank gets the keys of all others."""
        self._begin(AGREEING)
        self.keys[0, : len(key)] = key
        self.agreeing.again()
        Transfer(self, self.agreeing, AGREEMENT).wait()
        self.busy.remove(AGREEING)
        return self.keys.tobytes() == self.keys[0].tobytes() * len(self.keys)


class Transfer:
    """A transfer along the ring. `transport`, `what` and `key` are what watchdog/stacks.py reads of a wait."""

    key = None

    def __init__(self, ring: TcpConnections, laps: Any, what: str, kept: object = None):
        """laps: the kernels' part. kept: what owns the memory that they use."""
        transport = ring.transport()
        assert transport is not None  # who calls has it
        self.transport, self.what, self.complete, self._laps, self._kept = transport, what, False, laps, (ring, kept)

    def done(self) -> bool:
        """Move what can be moved at once; True if nothing is left to move."""
        return self._advance(0.0)

    def _advance(self, wait_s: float) -> bool:
        if not self.complete:
            state = self._laps.advance(wait_s)
            if state == self._laps.BROKEN:
                time.sleep(ENDING_S)
                raise RankFailed(
                    f"another rank failed while rank {self.transport.ranks[self.transport.rank]} waited in {self.what}"
                )
            self.complete = state == self._laps.FINISHED
        return self.complete

    @stacks.waits
    def wait(self) -> None:
        """Move bytes until nothing is left to move. Raises: RankFailed; StallError if none has moved for the time limit."""
        if not background.computing and self._advance(PROGRESS_S):
            return
        transport, moved, pause_s = self.transport, self._laps.moved, PROGRESS_S
        with timeouts.TimedWait(transport, for_late=self.what == AGREEMENT) as wait:
            while not self._advance(self._pause_s(pause_s)):
                pause_s = min(2 * pause_s, MAX_PAUSE_S)
                if self._laps.moved != moved:
                    moved = self._laps.moved
                    wait.moved()
                elif wait.seconds() > transport.timeout_s:
                    raise timeouts.stall_error(transport, self.what, transport.missing)

    def _pause_s(self, longest_s: float) -> float:
        """For how long the kernels may wait now, after MPI has moved its messages: a neighbour may need one to come here, even
        one that is complete on this rank.
        """
        self.transport.progress()
        if background.computing and not host.has_spare_core():
            time.sleep(NAP_S)
            return 0.0
        return PROGRESS_S if self.transport.under_way is not None and self.transport.under_way[0] else longest_s


def _native_arrival(one: Arrival) -> tuple[int, ...]:
    """An arrival as kernels/cpu/tcp_ring.hpp has it."""
    x, rounded, forward = one.target, one.rounded, int(one.forward)
    if not one.op:
        return native.address(x), x.nbytes, 1, 0, -1, 1, 0, 0, forward, 0
    result = (0, 0) if rounded is None else (native.address(rounded), CODES[rounded.dtype])
    return (
        native.address(x),
        x.size,
        x.itemsize,
        CODES[x.dtype],
        native.OPERATIONS[one.op],
        one.divisor,
        *result,
        forward,
        one.operand,
    )


def connect(transport: RequestTransport) -> TcpConnections | None:
    """Connect each rank of the transport with its neighbours. Collective, and over in some seconds, however many ranks there are.

    None on all ranks if one of them cannot or may not; under --elastic, where a failure would have to be told along these
    connections too.
    """
    if ulfm.enabled():
        return None
    wanted = native.is_native() and os.environ.get("HPCAI_CONNECTIONS") != "0" and not reach.closed
    door = keyed.listener(BACKLOG) if wanted else None
    with door or contextlib.nullcontext(), contextlib.ExitStack() as opened:
        known = transport.exchange(
            (host.this_process(door.getsockname()[1] if door else 0), secrets.token_bytes(keyed.DIGEST_BYTES))
        )
        if door is None or not all(place.port for place, _ in known):
            return None
        places, key, rank = [place for place, _ in known], known[0][1], transport.rank
        right, left = (rank + 1) % transport.size, (rank - 1) % transport.size
        called = _dial(places[right], places[rank], _hellos(key, rank, right), opened)
        if not all(transport.exchange(len(called) == LANES)):
            _give_up(transport)
            return None
        came = _accept(door, key, _hellos(key, left, rank), opened)
        if not all(transport.exchange(len(came) == LANES and _verify_replies(called, key, _hellos(key, rank, right)))):
            _give_up(transport)
            return None
        opened.pop_all()
    return TcpConnections(transport, called, came)


def _give_up(transport: RequestTransport) -> None:
    """Leave long arrays to messages for the rest of the job; its first rank says so."""
    reach.closed = True
    if transport.ranks[transport.rank] == 0:
        sys.stderr.write(
            "hpcai: not all ranks reach each other over TCP (IPv4) beside MPI, as behind a firewall: long arrays travel in "
            "MPI's messages. HPCAI_CONNECTIONS=0 saves the attempt\n"
        )


def _hellos(key: bytes, source: int, to: int) -> list[bytes]:
    """What a rank says first to another one, by lane."""
    return [keyed.digest(key, f"from {source} to {to} in lane {lane}".encode()) for lane in range(LANES)]


def _dial(there: host.Process, here: host.Process, hellos: Sequence[bytes], opened: contextlib.ExitStack) -> list[socket.socket]:
    """A connection to a process for each of these hellos, which are said; none if it cannot be reached. Addresses that this host
    has too, as bridges of containers, would lead back to it.
    """
    same = there.boot == here.boot and there.addresses == here.addresses
    others = [address for address in there.seen_from(here) if address not in (*here.addresses, "127.0.0.1")]
    for address in ["127.0.0.1"] if same else others[:ADDRESSES]:
        with contextlib.suppress(OSError), contextlib.ExitStack() as tried:
            called = []
            for hello in hellos:
                called.append(tried.enter_context(socket.create_connection((address, there.port), timeout=CONNECT_S)))
                called[-1].setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                called[-1].setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, KEPT_ALIVE_S)
                called[-1].setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
                called[-1].sendall(hello)
            opened.push(tried.pop_all())
            return called
    return []


def _accept(door: socket.socket, key: bytes, hellos: Sequence[bytes], opened: contextlib.ExitStack) -> list[socket.socket]:
    """The connections of those who say these hellos, in their order; they are answered, and others turned away."""
    found: dict[bytes, socket.socket] = {}
    end = time.monotonic() + HANDSHAKE_S
    with contextlib.suppress(OSError):
        while len(found) < len(hellos) and time.monotonic() < end:
            door.settimeout(max(0.001, end - time.monotonic()))
            peer, _ = door.accept()
            with contextlib.ExitStack() as tried, contextlib.suppress(OSError):
                tried.enter_context(peer).settimeout(HELLO_S)
                said = keyed.receive(peer, keyed.DIGEST_BYTES, HELLO_S)
                if said not in found and any(hmac.compare_digest(said, hello) for hello in hellos):
                    peer.sendall(keyed.digest(key, said))
                    found[said] = peer
                    opened.push(tried.pop_all())
    return [found[hello] for hello in hellos if hello in found]


def _verify_replies(called: Sequence[socket.socket], key: bytes, hellos: Sequence[bytes]) -> bool:
    """Whether those who were called know the key too."""
    with contextlib.suppress(OSError):
        for peer, hello in zip(called, hellos, strict=True):
            peer.settimeout(HANDSHAKE_S)
            if not hmac.compare_digest(keyed.receive(peer, keyed.DIGEST_BYTES, HANDSHAKE_S), keyed.digest(key, hello)):
                return False
        return True
    return False


def _close(connections: Sequence[int]) -> None:
    for one in connections:
        os.close(one)


_open_connections = weakref.WeakSet[TcpConnections]()


def close_after_fork() -> None:
    """Close the connections in a forked child, which is no rank: it would hide this rank's end from the neighbours."""
    for one in list(_open_connections):
        one.close()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=close_after_fork)
