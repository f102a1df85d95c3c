"""MPI as a transport."""

from __future__ import annotations

import contextlib
import pickle
import time
import weakref
from array import array
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any

import numpy as np

from hpcai.comm.launch.host import boot_id
from hpcai.comm.launch.launcher import pretended_node
from hpcai.comm.protocols import RingConnections, begin
from hpcai.comm.transport import tcp_ring
from hpcai.comm.transport.mpi import library, reductions, ulfm
from hpcai.comm.transport.mpi.freeing import DroppedCommunicators
from hpcai.comm.transport.mpi.requests import AGREEMENT, MpiRequest
from hpcai.comm.transport.shared_memory import mapping
from hpcai.comm.watchdog import timeouts
from hpcai.core.text import counted
from hpcai.core.xp import Array, accumulation_dtype
from hpcai.errors import LaunchError, RankFailed

MESSAGE_BYTES = 1 << 30
"""Bytes of the longest library call: longer arrays are cut into pieces, since Open MPI rejects counts from 2**31 on."""

INLINE_BYTES = 1024
"""Up to so many bytes a value of an exchange is one message."""

IDLE_REQUESTS = 1024
"""How many persistent requests are kept, each for the next message between the same buffer and peer."""

ALARM_TAG, EXCHANGE_TAG, CONNECTING_TAG, ALARM_S = 32000, 31999, 31998, 3.0
"""Tags of messages: by which waiting ranks find out who does not wait, of exchanges, of first contact; seconds of listening."""


class MpiTransport:
    """A transport on an mpi4py communicator, which it owns.

    members: its ranks in the communicator; first_tag, last_tag: the tags that it has for itself (None: up to the library's last);
    voters: a communicator for agreements; reserves, first: communicators for recoveries. See living.py.
    """

    def __init__(self, comm: Any, family: Family | None = None, ranks: Sequence[int] = ()):
        """family: that of the transport from which this one was split. ranks: the numbers of its ranks in the world."""
        self.comm = comm
        comm.Set_errhandler(library.load().ERRORS_RETURN)  # errors become exceptions
        self.family = family or Family()
        self.family.transports.add(self)
        self.rank, self.size, self.ranks = comm.rank, comm.size, ranks or range(comm.size)
        self.MPI = library.load()
        self.members: Sequence[int] = range(comm.size)
        self.first_tag = 0
        self.last_tag: int | None = None
        self.voters, self.reserves, self.first = comm, list[Any](), dict[int, Any]()
        self.expected, self.under_way = self.family.expected, self.family.under_way
        self.timeout_s, self.waiting_since, self.waited_s = timeouts.timeout_s(), 0.0, 0.0
        self._neighbours: RingConnections | None = None
        self._connected = self._was_split = False
        self.idle: dict[tuple[Any, ...], Any] = {}
        self.dropping: weakref.finalize | None = None
        self._key = np.empty(16, np.int64)
        self._seen = np.empty(16, np.int64)

    def send(self, x: Array, to: int, lane: int = 0) -> Any:
        """Start a persistent send (MPI_Send_init) of the array's bytes, with the lane as tag."""
        return self._start(self.comm.Send_init, x, to, lane, "a send")

    def receive(self, x: Array, source: int, lane: int = 0) -> Any:
        """Start a persistent receive (MPI_Recv_init) into the array's bytes."""
        return self._start(self.comm.Recv_init, x, source, lane, "a receive")

    def _start(self, init: Callable[..., Any], x: Array, peer: int, lane: int, what: str) -> MpiRequest:
        """Start a new or an idle request. Gradients stay at the same addresses, so most requests can be started again."""
        address = x.__array_interface__["data"][0]
        key = (what, address, x.nbytes, peer, lane)
        request = self.idle.pop(key, None)
        with self.failing(what):
            if request is None:  # by address: an idle request keeps no array alive
                memory = [self.MPI.buffer.fromaddress(address, x.nbytes), self.MPI.BYTE]
                request = init(memory, self.members[peer], self.first_tag + lane)
            pending = MpiRequest(request, self, what, key, x)
            request.Start()
        self.under_way[0] += 1
        return pending

    @contextlib.contextmanager
    def failing(self, what: str) -> Iterator[None]:
        """Turn MPI's errors about failed processes into RankFailed."""
        try:
            yield
        except self.MPI.Exception as error:
            if not ulfm.is_failure(self.MPI, error):
                raise
            raise RankFailed(f"another rank failed while rank {self.rank} waited in {what}{self.advice}") from None

    @property
    def advice(self) -> str:
        """The end of an error message where the other ranks went on without this transport; else empty."""
        return ulfm.GIVEN_UP if self.family.given_up else ""

    def keep(self, request: Any, key: tuple[Any, ...]) -> None:
        """Keep a completed persistent request for the next message like it; beyond IDLE_REQUESTS the oldest one is freed."""
        self.under_way[0] -= 1
        self.idle[key] = request
        if len(self.idle) > IDLE_REQUESTS:
            self.idle.pop(next(iter(self.idle))).Free()

    def progress(self) -> None:
        """Move the messages that are under way: MPI does so in each of its calls, such as MPI_Iprobe."""
        with contextlib.suppress(self.MPI.Exception, RankFailed):  # which the message's own wait meets too
            begin(self.expected)
            self.comm.Iprobe(self.members[self.rank], ALARM_TAG)

    def connected(self, pay: Callable[[RingConnections], bool]) -> RingConnections | None:
        """TCP connections of this package's own (see neighbours.py)."""
        if not self._connected:
            self._connected, made = True, tcp_ring.connect(self)
            self._neighbours = made if made is not None and pay(made) else None
        return self._neighbours

    def agree(self, key: Sequence[int]) -> bool:
        """Compare the key on all ranks: its maximum equals its minimum. A few ranks with connections compare it along these."""
        if self._neighbours is not None and self.size <= tcp_ring.FEW:
            return self._neighbours.agree(key)
        n = len(key)
        self._key[:n] = key
        np.negative(self._key[:n], out=self._key[n : 2 * n])
        self.maximum_into(self._seen[: 2 * n], self._key[: 2 * n])
        return bool((self._seen[:n] == -self._seen[n : 2 * n]).all())

    def maximum_into(self, out: Array, x: Array) -> None:
        """Write the largest value on any rank, for each element, by MPI_Iallreduce."""
        pending = MpiRequest(None, self, AGREEMENT, x=(x, out))
        with self.failing(AGREEMENT):
            pending.request = self.comm.Iallreduce(x, out, self.MPI.MAX)
        pending.wait()

    def missing(self) -> list[int]:
        """The ranks that do not wait, for a wait in vain where the watch got no answer: tells all ranks that this one waits, and
        listens ALARM_S for others that say the same.
        """
        word, status, tag = bytearray(1), self.MPI.Status(), self.first_tag + ALARM_TAG
        for rank in self.members:
            self.comm.Isend([word, self.MPI.BYTE], rank, tag)
        heard: set[int] = set()
        end = time.monotonic() + ALARM_S
        while len(heard) < self.size and time.monotonic() < end:
            if self.comm.Iprobe(self.MPI.ANY_SOURCE, tag, status):
                self.comm.Recv([word, self.MPI.BYTE], status.Get_source(), tag)
                heard.add(self.members.index(status.Get_source()))
            else:
                time.sleep(0.01)
        return sorted(set(range(self.size)) - heard)

    def exchange(self, value: Any) -> list[Any]:
        """MPI_Iallgatherv of pickled values."""
        if ulfm.enabled():
            return self._exchange_by_messages(value)
        raw = np.frombuffer(pickle.dumps(value), np.uint8)
        lengths = np.empty(self.size, np.int64)
        self._together(self.comm.Iallgather, np.array([raw.size]), lengths)
        whole = np.empty(int(lengths.sum()), np.uint8)
        self._together(self.comm.Iallgatherv, raw, [whole, lengths.tolist()])
        return [pickle.loads(one.tobytes()) for one in np.split(whole, np.cumsum(lengths)[:-1])]

    def _together(self, begin: Callable[..., Any], sent: Array, come: Any) -> None:
        """Run a collective of the library with a time limit, which its blocking form has not."""
        kept = [sent, come]
        pending = MpiRequest(None, self, "an exchange", x=kept)
        with self.failing("an exchange"):
            pending.request = begin(sent, come)
        kept.append(pending.request)  # which owns the counts
        pending.wait()

    def _exchange_by_messages(self, value: Any) -> list[Any]:
        """Exchange by way of rank 0, which pickles all values once, so that all ranks get the same. If a rank fails in a
        collective of the library, the others may get garbage without an error.
        """
        raw = pickle.dumps(value)
        if self.rank:
            self._post(raw, 0)
            return pickle.loads(self._take(0))
        others = [pickle.loads(self._take(rank)) for rank in range(1, self.size)]
        whole = pickle.dumps([pickle.loads(raw), *others])
        for rank in range(1, self.size):
            self._post(whole, rank)
        return pickle.loads(whole)

    def _post(self, raw: bytes, to: int) -> None:
        """Send the length and the first INLINE_BYTES bytes, and then the rest, if there is any."""
        first = len(raw).to_bytes(8, "little") + raw[:INLINE_BYTES].ljust(INLINE_BYTES)
        for part in (first, raw[INLINE_BYTES:]):
            if part:
                self.send(np.frombuffer(part, np.uint8), to, EXCHANGE_TAG).wait()

    def _take(self, source: int) -> bytes:
        first = np.empty(8 + INLINE_BYTES, np.uint8)
        self.receive(first, source, EXCHANGE_TAG).wait()
        length = int.from_bytes(first[:8].tobytes(), "little")
        rest = np.empty(max(0, length - INLINE_BYTES), np.uint8)
        if rest.size:
            self.receive(rest, source, EXCHANGE_TAG).wait()
        return (first[8:].tobytes() + rest.tobytes())[:length]

    def split(self, color: int | None, key: int) -> MpiTransport | None:
        """MPI_Comm_split; where ranks may fail, the group that it makes is compared with the colors and keys of the ranks."""
        if ulfm.enabled():
            return self._split_after_exchange(color, key)
        if self._was_split:  # alike on all ranks
            self.family.dropped.free(self)
        self._was_split = True
        with self.failing("a split"):
            made = self.comm.Split(self.MPI.UNDEFINED if color is None else color, key)
            ranks = () if color is None else made.allgather(self.ranks[self.rank])
        return None if color is None else self._watched(made, ranks)

    def _watched(self, made: Any, ranks: Sequence[int], tag: int = -1) -> MpiTransport:
        """The transport of a part of these ranks, whose communicator is freed when all of them have dropped the transport."""
        transport = MpiTransport(made, self.family, ranks)
        transport.dropping = self.family.dropped.watch(transport, partial(_free, made, transport.idle), tag)
        return transport

    def _split_after_exchange(self, color: int | None, key: int) -> MpiTransport | None:
        return self._split_as_told(self.exchange((color, key)), color, key)

    def _split_as_told(self, told: list[tuple[int | None, int]], color: int | None, key: int) -> MpiTransport | None:
        members = ranks_of_color(told, color)
        group = self.comm.Get_group().Incl(members)
        colors = [place[0] for place in told if place[0] is not None]
        with self.failing("a split"):
            if len(colors) > len(set(colors)):
                made = self.comm.Split(self.MPI.UNDEFINED if color is None else color, key)
            else:  # groups of one rank, made alone: Split would wait for ever if another rank failed, revoked or not
                made = None if color is None else self.comm.Create_group(group)
        if color is None:
            return None
        if self.MPI.Group.Compare(made.Get_group(), group) != self.MPI.IDENT:
            raise RankFailed(f"another rank failed in a split, which came out wrong on rank {self.rank}")
        return MpiTransport(made, self.family, [self.ranks[rank] for rank in members])

    def among(self, members: Sequence[int], tag: int) -> MpiTransport:
        """MPI_Comm_create_group."""
        with self.failing("the making of a group"):
            made = self.comm.Create_group(self.comm.Get_group().Incl(members), tag)
        transport = self._watched(made, [self.ranks[rank] for rank in members], tag)
        if not ulfm.enabled():
            self.family.dropped.free(transport)
        return transport

    def free(self) -> None:
        """Give the communicator back to MPI, which has some 2,000 at a time. Collective; the transport is not used afterwards."""
        if self.dropping is not None:
            self.dropping.detach()
        self.family.transports.discard(self)
        _free(self.comm, self.idle)

    def free_requests(self) -> None:
        """Free the requests that are kept for later messages."""
        _free_all(self.idle)

    def node_color(self) -> int:
        """The lowest rank that shares memory with this one."""
        pretended = pretended_node(self.rank)
        if pretended is not None:
            return pretended
        if ulfm.enabled():
            return (hosts := self.exchange(boot_id())).index(hosts[self.rank])
        with self.failing("a split"):
            shared = self.comm.Split_type(self.MPI.COMM_TYPE_SHARED)
            shared.Set_errhandler(self.MPI.ERRORS_RETURN)
            lowest = shared.allreduce(self.rank, self.MPI.MIN)
            shared.Free()
        return lowest

    def shared(self, bytes_per_rank: int) -> Array | None:
        """Memory without a name, mapped by all ranks (see mapping.py)."""
        return mapping.shared(self, bytes_per_rank)

    def on_failure(self, release: Callable[[], None]) -> None:
        """Register `release`, a method that `revoke` calls for as long as its object lives."""
        self.family.releases = [method for method in self.family.releases if method() is not None] + [weakref.WeakMethod(release)]

    def revoke(self) -> None:
        """End all waits of all ranks, now and later, on this transport and the transports of its family, with RankFailed."""
        self.family.given_up = True
        for method in self.family.releases:
            if (release := method()) is not None:
                release()
        for transport in list(self.family.transports):
            if not transport.comm.Is_revoked():
                transport.comm.Revoke()

    def shrink(self) -> MpiTransport:
        """A transport among the ranks that live, in their old order. All of them call it, after `revoke`."""
        return MpiTransport(self.comm.Shrink())

    def grow(self, count: int, command: Sequence[str]) -> MpiTransport:
        """MPI_Comm_spawn and MPI_Intercomm_merge; the new ranks call `job.merge_with_parents`. Raises: LaunchError if they
        cannot start.
        """
        try:
            between = self.comm.Spawn(command[0], list(command[1:]), maxprocs=count, info=self._init_returns(), root=0)
            return MpiTransport(between.Merge(high=False))
        except self.MPI.Exception as error:
            raise LaunchError(f"{counted(count, 'rank')} could not be started: {error}") from None

    def _init_returns(self) -> Any:
        """Have new ranks raise an error if their start fails: by default they abort, and mpirun ends with the error's number."""
        return self.MPI.Info.Create({"mpi_initial_errhandler": "mpi_errors_return"})

    def connect_all(self) -> None:
        """Exchange an empty message with every other rank. Open MPI asks its launcher for a peer's address before the first
        message to it, and waits for ever if the peer has failed by then, as in Revoke, which sends to all ranks.
        """
        nothing, tag = bytearray(), self.first_tag + CONNECTING_TAG
        others = [rank for rank in self.members if rank != self.comm.rank]
        with self.failing("the first messages"):
            pending = [self.comm.Irecv(nothing, rank, tag) for rank in others]
            pending += [self.comm.Isend(nothing, rank, tag) for rank in others]
            for request in pending:
                request.Wait()

    def why_not_elastic(self, growing: bool) -> str:
        """Why ranks cannot outlive others here, or (`growing`) new ranks cannot be started; empty if they can."""
        return ulfm.why_not(library.name(), growing)

    def all_agree(self, fine: bool) -> bool:
        """MPIX_Comm_agree: True on all ranks that live if `fine` is True on all and no rank has failed; on a revoked transport
        too.
        """
        try:
            return bool(self.voters.Agree(int(fine)))
        except self.MPI.Exception:
            return False

    def serves_threads(self) -> bool:
        """True if MPI_Query_thread gives MPI_THREAD_SERIALIZED or more."""
        return self.MPI.Query_thread() >= self.MPI.THREAD_SERIALIZED

    def describe(self) -> str:
        """The MPI library's name and version."""
        return library.name()

    def library_allreduce(self, x: Array, op: str) -> None:
        """The library's own MPI_Allreduce, in place, in pieces of at most 2**30 bytes (see ordinals.py)."""
        verb = {"sum": self.MPI.SUM, "mean": self.MPI.SUM, "max": self.MPI.MAX, "min": self.MPI.MIN}[op]
        step = MESSAGE_BYTES // accumulation_dtype(x.dtype).itemsize

        def reduce(sent: Array) -> None:
            with self.failing("MPI_Allreduce"):
                self.comm.Allreduce(self.MPI.IN_PLACE, sent, verb)

        for start in range(0, x.size, step):
            reductions.reduce_by(reduce, x[start : start + step], op, self.size)


def _free(comm: Any, idle: dict[Any, Any]) -> None:
    """Free a communicator and its idle requests, without which MPI keeps it."""
    _free_all(idle)
    comm.Free()


def _free_all(idle: dict[Any, Any]) -> None:
    for request in idle.values():
        request.Free()
    idle.clear()


def ranks_of_color(told: Sequence[tuple[Any, ...]], color: int | None) -> list[int]:
    """The ranks that told this color, in the order of the keys that they told with it."""
    return [rank for _, rank in sorted((place[1], rank) for rank, place in enumerate(told) if place[0] == color)]


class Family:
    """What a transport and the transports split from it share: the transports, and the methods to call when they are revoked.
    numbers: see
    living.py. dropped: transports that the program has dropped.
    """

    def __init__(self) -> None:
        self.dropped = DroppedCommunicators()
        self.transports: weakref.WeakSet[MpiTransport] = weakref.WeakSet()
        self.releases: list[weakref.WeakMethod] = []
        self.expected: dict[Any, list[Any]] = {}
        self.under_way = array("q", [0])
        self.given_up, self.numbers = False, 0
