"""The transport over MPI.

In a job that encrypts, a transport has a route (transport/tls), over which all its messages,
exchanges and agreements go. MPI then only makes communicators, reports failed ranks and counts the
survivors' votes.
"""

from __future__ import annotations

import contextlib
import hashlib
import pickle
import time
import weakref
from array import array
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np

from hpcai.comm.base import rank_lists, tree
from hpcai.comm.base.protocols import start_expected
from hpcai.comm.checking import checks
from hpcai.comm.launch import identity
from hpcai.comm.launch.host import boot_id
from hpcai.comm.launch.launcher import pretended_node
from hpcai.comm.transport import splitting
from hpcai.comm.transport.mpi import freeing, library, reductions, ulfm
from hpcai.comm.transport.mpi.requests import AGREEMENT, MpiRequest
from hpcai.comm.transport.shared_memory import mapping
from hpcai.comm.watchdog import timeouts
from hpcai.common import log
from hpcai.common.text import counted
from hpcai.common.xp import Array
from hpcai.errors import HpcaiError, LaunchError, RankFailed, UsageError

if TYPE_CHECKING:
    from hpcai.comm.transport.tls.route import Route, TlsRequest

MESSAGE_BYTES = 1 << 30
"""The longest library call. Longer arrays are cut, since Open MPI rejects counts from 2**31 on."""

EXCHANGE_TAG = tree.LANE

IDLE_REQUESTS = 1024
"""How many persistent requests are kept for later messages with the same buffer and peer."""

ALARM_TAG = 32000
"""The tag of the messages that find the missing ranks."""

ALARM_S = 3.0
"""The seconds for which `missing` listens."""

CONNECTING_TAG = 31998
"""The tag of the first contact between ranks."""

AGREEING_TAG = 31997
"""The tag of messages that compare calls."""


def require_same_choice(comm: Any) -> None:
    """Settle whether this process encrypts, before the first message on an mpi4py communicator.

    Collective.

    Rank 0 first makes the job's key if that is needed.
    Raises: UsageError on all ranks if only some ranks encrypt.
    """
    identity.ask(identity.encrypts())
    identity.choice.plain = not identity.choice.asked
    choices = bytearray(comm.size)
    if identity.choice.asked and comm.rank == 0:
        identity.make_default_key()
    comm.Allgather(bytes([identity.choice.asked]), choices)
    if len(set(choices)) > 1:
        others = checks.name_ranks([rank for rank, encrypts in enumerate(choices) if not encrypts])
        advice = (
            "give --encrypt to all ranks, or pass the variable on, as by Open MPI's mpirun -x "
            "HPCAI_ENCRYPT"
        )
        message = f"expected encryption on all ranks or on none, got none on {others}; {advice}"
        error = UsageError(message)
        error.everywhere = True
        raise error


def first_transport(comm: Any) -> MpiTransport:
    """Agree whether to encrypt, and return the transport on a new communicator. Collective."""
    require_same_choice(comm)
    return MpiTransport(comm)


class MpiTransport:
    """A transport on an mpi4py communicator, which it owns.

    Attributes:
        members: its ranks in the communicator.
        first_tag, last_tag: the range of its tags (None: up to the library's last tag).
        voters: the communicator for votes.
        reserves: duplicates of the communicator, one for each recovery (see survivors.py).
        prefix_comms: maps N to a communicator of the first N ranks, for votes after a recovery.
        idle: completed persistent requests, which later messages start again.
    """

    def __init__(
        self,
        comm: Any,
        family: Family | None = None,
        ranks: Sequence[int] = (),
        route: Route | None = None,
    ):
        """Make a transport on `comm`.

        Args:
            family: shared with the transport from which this one was split.
            ranks: the world rank of each rank.
            route: of the communicator's ranks. If the job encrypts and there is none, the ranks
                make one, collectively.
        """
        self.comm = comm
        comm.Set_errhandler(library.load().ERRORS_RETURN)  # errors become exceptions
        self.family = family or Family()
        self.family.transports.add(self)
        self.rank = comm.rank
        self.size = comm.size
        self.ranks = ranks or range(comm.size)
        self.MPI = library.load()
        self.members: Sequence[int] = range(comm.size)
        self.first_tag = 0
        self.last_tag: int | None = None
        self.voters = comm
        self.reserves = list[Any]()
        self.prefix_comms = dict[int, Any]()
        self.expected = self.family.expected
        self.in_flight = self.family.in_flight
        self.timeout_s = timeouts.communicator_timeout_s()
        self.waiting_since = 0.0
        self.waited_s = 0.0
        self._was_split = False
        self.real_node: int | None = None
        self.idle: dict[tuple[Any, ...], Any] = {}
        self.dropping: weakref.finalize | None = None
        # Buffers for `agree`: a key of up to 8 numbers, followed by their negatives.
        self._key = np.empty(16, np.int64)
        self._maxima = np.empty(16, np.int64)
        self.route = self._make_route() if route is None and identity.encrypts() else route
        if self.route is not None:
            self.route.require_position(comm.rank, comm.size)

    def _make_route(self) -> Route:
        """Exchange the ranks' addresses, and return their TLS route. Collective."""
        from hpcai.comm.transport.tls.route import meet  # here, since most jobs do not encrypt

        try:
            with self.failing("the exchange of addresses"):
                return meet(self.comm)
        except HpcaiError as error:
            if ulfm.enabled() and not error.everywhere:
                # other ranks may have their routes, and wait for this rank
                self.comm.Revoke()
            raise

    def route_among(self, members: Sequence[int], purpose: object) -> Route | None:
        """Return a new route of these ranks of the MPI communicator; None without encryption."""
        return None if self.route is None else self.route.among(members, purpose)

    def send(self, x: Array, to: int, lane: int = 0) -> Any:
        """Start a persistent send (MPI_Send_init) of the array's bytes, with the lane as tag."""
        if self.route is None:
            return self._start(self.comm.Send_init, x, to, lane, "a send")
        return self._message(x, to, lane, "a send", receives=False)

    def receive(self, x: Array, source: int, lane: int = 0) -> Any:
        """Start a persistent receive (MPI_Recv_init) into the array's bytes."""
        if self.route is None:
            return self._start(self.comm.Recv_init, x, source, lane, "a receive")
        return self._message(x, source, lane, "a receive", receives=True)

    def _message(
        self, x: Array, peer: int, lane: int, activity: str, receives: bool
    ) -> MpiRequest | TlsRequest:
        """Start a send or a receive, by TLS or MPI. activity: names it in errors."""
        if self.route is not None:
            from hpcai.comm.transport.tls.route import TlsRequest

            return TlsRequest(self, x, peer, self.first_tag + lane, activity, receives)
        init = self.comm.Recv_init if receives else self.comm.Send_init
        return self._start(init, x, peer, lane, activity)

    def _start(
        self, init: Callable[..., Any], x: Array, peer: int, lane: int, activity: str
    ) -> MpiRequest:
        """Start a new or an idle persistent request, and return it.

        Gradients stay at the same addresses, so most requests can be started again.

        init: the communicator's `Send_init` or `Recv_init`.
        """
        # numpy takes a microsecond to build the interface, which only stand-ins for GPU memory need
        if type(x) is np.ndarray:
            address = self.MPI.Get_address(x)
        else:
            address = x.__array_interface__["data"][0]
        key = (activity, address, x.nbytes, peer, lane)
        request = self.idle.pop(key, None)
        try:
            if request is None:  # by address: an idle request keeps no array alive
                memory = [self.MPI.buffer.fromaddress(address, x.nbytes), self.MPI.BYTE]
                request = init(memory, self.members[peer], self.first_tag + lane)
            pending = MpiRequest(request, self, activity, key, x)
            request.Start()
        except self.MPI.Exception:
            # entered only now, since that takes longer than the message
            with self.failing(activity):
                raise
        self.in_flight[0] += 1
        return pending

    @contextlib.contextmanager
    def failing(self, activity: str) -> Iterator[None]:
        """Turn MPI's errors about failed processes into RankFailed."""
        try:
            yield
        except self.MPI.Exception as error:
            if not ulfm.is_failure(self.MPI, error):
                raise
            raise RankFailed(
                f"another rank failed while rank {self.ranks[self.rank]} waited in "
                f"{activity}{self.advice}"
            ) from None

    @property
    def advice(self) -> str:
        """The end of an error message if the other ranks have left this transport; else empty."""
        return ulfm.GIVEN_UP if self.family.given_up else ""

    def keep(self, request: Any, key: tuple[Any, ...]) -> None:
        """Keep a completed persistent request for reuse; beyond IDLE_REQUESTS free the oldest."""
        self.in_flight[0] -= 1
        if (twin := self.idle.pop(key, None)) is not None:  # equal messages were in flight together
            twin.Free()
        self.idle[key] = request
        if len(self.idle) > IDLE_REQUESTS:
            self.idle.pop(next(iter(self.idle))).Free()

    def progress(self) -> None:
        """Move the messages in flight: MPI does so in each of its calls, such as MPI_Iprobe."""
        if self.MPI.Is_finalized():
            # by the program; ranks that share memory can still wait for each other
            return
        # the message's own wait raises it
        with contextlib.suppress(self.MPI.Exception, RankFailed):
            if self.route is not None:
                self.route.network.poll()
            if self.expected:
                start_expected(self.expected)
            self.comm.Iprobe(self.members[self.rank], ALARM_TAG)  # only so that MPI makes progress

    def agree(self, key: Sequence[int]) -> bool:
        """Return whether the key's maximum over the ranks equals its minimum."""
        n = len(key)
        # The maximum of the negated key gives the minimum, so one all-reduce finds both.
        self._key[:n] = key
        np.negative(self._key[:n], out=self._key[n : 2 * n])
        self.maximum_into(self._maxima[: 2 * n], self._key[: 2 * n])
        return bool((self._maxima[:n] == -self._maxima[n : 2 * n]).all())

    def maximum_into(self, out: Array, x: Array) -> None:
        """Write the largest value on any rank, for each element, by MPI_Iallreduce."""
        if self.route is not None:
            self._maximum_by_messages(out, x)
            return
        pending = MpiRequest(None, self, AGREEMENT, x=(x, out))
        with self.failing(AGREEMENT):
            pending.request = self.comm.Iallreduce(x, out, self.MPI.MAX)
        pending.wait()

    def _maximum_by_messages(self, out: Array, x: Array) -> None:
        """Find the maximum in rounds over distances 1, 2, 4, ..."""
        received = np.empty_like(out)
        distance = 1
        out[...] = x
        while distance < self.size:
            to = (self.rank + distance) % self.size
            source = (self.rank - distance) % self.size
            sent = self._message(out, to, AGREEING_TAG, AGREEMENT, receives=False)
            self._message(received, source, AGREEING_TAG, AGREEMENT, receives=True).wait()
            sent.wait()
            np.maximum(out, received, out=out)
            distance *= 2

    def missing(self) -> list[int]:
        """Return the ranks that do not wait, after a timeout at which the watchdog got no answers.

        This rank announces to all ranks that it waits, and listens for ALARM_S for the same
        announcement from others.
        """
        token = bytearray(1)
        status = self.MPI.Status()
        tag = self.first_tag + ALARM_TAG
        for rank in self.members:
            self.comm.Isend([token, self.MPI.BYTE], rank, tag)
        waiting: set[int] = set()
        deadline = time.monotonic() + ALARM_S
        while len(waiting) < self.size and time.monotonic() < deadline:
            if self.comm.Iprobe(self.MPI.ANY_SOURCE, tag, status):
                self.comm.Recv([token, self.MPI.BYTE], status.Get_source(), tag)
                waiting.add(self.members.index(status.Get_source()))
            else:
                time.sleep(0.01)
        return sorted(set(range(self.size)) - waiting)

    def exchange(self, value: Any) -> list[Any]:
        """Gather the pickled values by MPI_Iallgatherv.

        If a rank fails in a collective of the library, the others may get garbage without an error.
        So point-to-point messages are used if ranks may fail.
        """
        if ulfm.enabled() or self.route is not None:
            return tree.allgather_object(self, value)
        raw = np.frombuffer(pickle.dumps(value), np.uint8)
        lengths = np.empty(self.size, np.int64)
        self._run_collective(self.comm.Iallgather, np.array([raw.size]), lengths)
        gathered = np.empty(int(lengths.sum()), np.uint8)
        self._run_collective(self.comm.Iallgatherv, raw, [gathered, lengths.tolist()])
        parts = np.split(gathered, np.cumsum(lengths)[:-1])
        return [pickle.loads(part.tobytes()) for part in parts]

    def _run_collective(self, start: Callable[..., Any], sent: Array, received: Any) -> None:
        """Run a non-blocking collective of the library, so that the wait can have a timeout."""
        kept = [sent, received]
        pending = MpiRequest(None, self, "an exchange", x=kept)
        with self.failing("an exchange"):
            pending.request = start(sent, received)
        kept.append(pending.request)  # the request owns the counts
        pending.wait()

    broadcast_object = tree.broadcast_object
    allreduce_object = tree.allreduce_object

    def split(self, color: int | None, key: int) -> MpiTransport | None:
        """Split by MPI_Comm_split.

        If ranks may fail, check the resulting group against the ranks' colors and keys.
        """
        if ulfm.enabled():
            return self._split_after_exchange(color, key)
        if self._was_split:  # equal on all ranks
            self.family.dropped.free(self)
        self._was_split = True
        members = splitting.find_split(self, color, key).members
        with self.failing("a split"):
            new_comm = self.comm.Split(self.MPI.UNDEFINED if color is None else color, key)
        if color is None:
            return None
        return self._free_when_dropped(self._child(new_comm, members, "split"))

    def _child(self, new_comm: Any, members: Sequence[int], purpose: object) -> MpiTransport:
        """Return a transport on a new communicator of these ranks."""
        ranks = rank_lists.take(self.ranks, members)
        child = MpiTransport(new_comm, self.family, ranks, self.route_among(members, purpose))
        child.real_node = self.real_node
        return child

    def _free_when_dropped(self, child: MpiTransport, tag: int = -1) -> MpiTransport:
        """Return the child, and have its communicator freed once all its ranks have dropped it."""
        free = partial(_free, child.comm, child.idle)
        digest = freeing.digest_of(child.ranks, tag)
        child.dropping = self.family.dropped.watch(child, digest, child.size, free)
        return child

    def _split_after_exchange(self, color: int | None, key: int) -> MpiTransport | None:
        """Split the communicator once the ranks know their groups, and check the result."""
        members, largest = splitting.find_split(self, color, key)
        group = self.comm.Get_group().Incl(list(members))
        with self.failing("a split"):
            if largest > 1:
                new_comm = self.comm.Split(self.MPI.UNDEFINED if color is None else color, key)
            else:
                # Groups of one rank are made locally: Split would wait forever if another rank
                # failed, revoked or not.
                new_comm = None if color is None else self.comm.Create_group(group)
        if color is None:
            return None
        if self.MPI.Group.Compare(new_comm.Get_group(), group) != self.MPI.IDENT:
            raise RankFailed(
                "another rank failed in a split, which came out wrong on "
                f"rank {self.ranks[self.rank]}"
            )
        return self._child(new_comm, members, "split")

    def among(self, members: Sequence[int], tag: int) -> MpiTransport:
        """Make the group by MPI_Comm_create_group."""
        with self.failing("the making of a group"):
            new_comm = self.comm.Create_group(self.comm.Get_group().Incl(members), tag)
        transport = self._free_when_dropped(self._child(new_comm, members, tag), tag)
        if not ulfm.enabled():
            self.family.dropped.free(transport)
        return transport

    def free(self) -> None:
        """Free the communicator, of which MPI allows about 2,000 at a time.

        Collective; do not use the transport afterwards.
        """
        if self.dropping is not None:
            self.dropping.detach()
        self.family.transports.discard(self)
        _free(self.comm, self.idle)

    def freeing_family(self) -> Callable[[], None]:
        """Return a function that frees this transport and its splits, and keeps none alive."""
        dropped = self.family.dropped
        free = partial(_free, self.comm, self.idle)

        def free_family() -> None:
            dropped.free_all()
            free()

        return free_family

    def duplicate(self) -> Any:
        """Return a new mpi4py communicator of these ranks, for the program's own messages.

        Collective.
        """
        with self.failing("a split"):
            return self.comm.Dup()

    def free_requests(self) -> None:
        """Free the requests that are kept for later messages."""
        _free_all(self.idle)

    def node_color(self) -> int:
        """Return a number for this rank's node, negative for a simulated one.

        A first transport's first call is collective.
        """
        if self.real_node is None:  # on every rank, since only some may simulate nodes
            self.real_node = self._find_node()
        simulated_node = pretended_node(self.MPI.COMM_WORLD.rank)
        return self.real_node if simulated_node is None else -1 - simulated_node

    def _find_node(self) -> int:
        """Return the lowest rank that shares memory with this one, as MPI says.

        If ranks may fail, or nobody authenticates MPI's answer, return a hash of the machine's
        identifier instead.
        """
        if ulfm.enabled() or self.route is not None:
            # 7 bytes fit a signed 64-bit integer.
            return int.from_bytes(hashlib.sha256(boot_id().encode()).digest()[:7], "little")
        with self.failing("a split"):
            shared = self.comm.Split_type(self.MPI.COMM_TYPE_SHARED)
            shared.Set_errhandler(self.MPI.ERRORS_RETURN)
            lowest = shared.allreduce(self.rank, self.MPI.MIN)
            shared.Free()
        return lowest

    def shared(self, bytes_per_rank: int) -> Array | None:
        """Return anonymous memory that all ranks map (see shared_memory/mapping.py)."""
        return mapping.shared(self, bytes_per_rank)

    def on_failure(self, release: Callable[[], None]) -> None:
        """Register `release`, a method that `revoke` calls for as long as its object lives."""
        alive = [method for method in self.family.releases if method() is not None]
        self.family.releases = [*alive, weakref.WeakMethod(release)]

    def revoke(self) -> None:
        """End all ranks' waits on this family of transports with RankFailed, now and later."""
        self.family.given_up = True
        for method in self.family.releases:
            release = method()
            if release is not None:
                release()
        for transport in list(self.family.transports):
            if not transport.comm.Is_revoked():
                transport.comm.Revoke()
            if transport.route is not None:
                transport.route.close()

    def shrink(self) -> MpiTransport:
        """Return a transport among the surviving ranks, in their old order.

        All survivors call it, after `revoke`.
        """
        shrunk = self.comm.Shrink()
        if self.route is None:
            return MpiTransport(shrunk)
        members = shrunk.Get_group().Translate_ranks(None, self.comm.Get_group())
        return MpiTransport(shrunk, route=self.route_among(members, "shrink"))

    def grow(self, count: int, command: Sequence[str]) -> MpiTransport:
        """Start ranks by MPI_Comm_spawn and MPI_Intercomm_merge.

        The new ranks call `elastic.merge_with_parents`.

        Raises: LaunchError if they cannot start.
        """
        command = identity.with_encryption_env(command)
        try:
            intercomm = self.comm.Spawn(
                command[0], list(command[1:]), maxprocs=count, info=self._spawn_info(), root=0
            )
            return MpiTransport(intercomm.Merge(high=False))
        except (self.MPI.Exception, HpcaiError) as error:
            raise LaunchError(f"{counted(count, 'rank')} could not be started: {error}") from None

    def _spawn_info(self) -> Any:
        """Return the info by which new ranks raise an error if their start fails.

        By default they abort, and mpirun ends with the error's number.
        """
        return self.MPI.Info.Create({"mpi_initial_errhandler": "mpi_errors_return"})

    def connect_all(self) -> None:
        """Exchange an empty message with every other rank.

        Open MPI asks its launcher for a peer's address before the first message to it, and waits
        forever if the peer has failed by then, as in Revoke, which sends to all ranks.
        """
        nothing = bytearray()
        tag = self.first_tag + CONNECTING_TAG
        others = [rank for rank in self.members if rank != self.comm.rank]
        with self.failing("the first messages"):
            pending = [self.comm.Irecv(nothing, rank, tag) for rank in others]
            pending += [self.comm.Isend(nothing, rank, tag) for rank in others]
            for request in pending:
                request.Wait()

    def why_not_elastic(self, growing: bool) -> str:
        """Return why ranks cannot survive failures, or (`growing`) be spawned; "" if they can."""
        return ulfm.why_not(library.name(), growing)

    def all_agree(self, fine: bool) -> bool:
        """Return whether `fine` is True on all survivors and no rank has failed.

        It votes by MPIX_Comm_agree, and works after `revoke`.
        """
        try:
            return bool(self.voters.Agree(int(fine)))
        except self.MPI.Exception:
            return False

    def serves_threads(self, concurrently: bool = False) -> bool:
        """Return whether MPI's thread level lets any thread call, one at a time.

        That takes MPI_THREAD_SERIALIZED; `concurrently`, or beside a host's own calls, it takes
        MPI_THREAD_MULTIPLE.
        """
        level = "THREAD_MULTIPLE" if concurrently or self.family.has_host else "THREAD_SERIALIZED"
        serves = self.MPI.Query_thread() >= getattr(self.MPI, level)
        if not serves and self.size > 1 and self.ranks[self.rank] == 0:
            log.notice_once(f"MPI runs without MPI_{level}, so no collective overlaps other work")
        return serves

    def describe(self) -> str:
        """Return the MPI library's name and version, and whether messages are encrypted."""
        if self.route is None:
            return library.name()
        return f"{library.name()} with TLS 1.3"

    def library_allreduce(self, x: Array, op: str) -> None:
        """Run MPI_Allreduce in place, in pieces of at most 2**30 bytes (see reductions.py)."""
        assert self.route is None  # checks.py has refused the call
        mpi_op = getattr(self.MPI, "SUM" if op == "mean" else op.upper())
        step = MESSAGE_BYTES // max(4, x.itemsize)  # shorter elements are widened to 4 bytes

        def reduce(sent: Array) -> None:
            with self.failing("MPI_Allreduce"):
                self.comm.Allreduce(self.MPI.IN_PLACE, sent, mpi_op)

        for start in range(0, x.size, step):
            reductions.reduce_by(reduce, x[start : start + step], op, self.size)


def _free(comm: Any, idle: dict[Any, Any]) -> None:
    """Free a communicator and its idle requests, which would otherwise keep it allocated."""
    _free_all(idle)
    comm.Free()


def _free_all(idle: dict[Any, Any]) -> None:
    for request in idle.values():
        request.Free()
    idle.clear()


class Family:
    """The state that a transport shares with the transports split from it.

    Attributes:
        dropped: the communicators that the program has dropped.
        releases: the methods to call at `revoke`.
        expected, in_flight: as for `Transport`.
        given_up: whether `revoke` has been called.
        highest_number: the highest transport number in use (see survivors.py).
        has_host: whether the program calls MPI itself.
    """

    def __init__(self) -> None:
        self.dropped = freeing.DroppedCommunicators()
        self.transports: weakref.WeakSet[MpiTransport] = weakref.WeakSet()
        self.releases: list[weakref.WeakMethod] = []
        self.expected: dict[Any, list[Any]] = {}
        self.in_flight = array("q", [0])
        self.given_up = False
        self.highest_number = 0
        self.has_host = False

    def serve_host(self) -> None:
        """Have all waits make MPI progress from now on.

        Another rank may need one of the host's messages before it can join a collective.
        """
        if not self.has_host:
            self.has_host = True
            self.in_flight[0] += 1  # never taken back, so that a message always seems in flight
