"""Ranks of one node communicate through memory, without messages.

Each rank folds its own chunk straight from all ranks' arrays and writes the result to all of them,
between two barriers (kernels/cpu/node/). *Symmetric* arrays (`Communicator.symmetric_empty`) are in
shared memory and are reduced in place. Other arrays are read and written in place by the kernel's
cross-memory attach; if a site forbids that (or HPCAI_REACH=0), they are copied through small
segments in shared memory. Ranks in several NUMA domains pass segments from domain to domain.
Values are always folded in the same order, so arrays of either kind and any length give the same
bytes, unless the tuner has left some lengths to MPI (ways.py).
"""

from __future__ import annotations

import contextlib
import math
import os
import threading
import time
import weakref
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, NamedTuple, NoReturn

import numpy as np

from hpcai.comm.base import votes
from hpcai.comm.base.domains import Domains
from hpcai.comm.base.protocols import Transport, is_encrypted
from hpcai.comm.launch import host, topology
from hpcai.comm.launch.launcher import launch
from hpcai.comm.transport.mpi import ulfm
from hpcai.comm.transport.shared_memory import barriers, mapping, staging, ways
from hpcai.comm.transport.shared_memory.pool import BlockPool
from hpcai.comm.watchdog import ended_peers, timeouts
from hpcai.common import log
from hpcai.common.text import counted
from hpcai.common.xp import Array
from hpcai.errors import HpcaiError, RankFailed, StallError
from hpcai.ops import native, threads

ENDING_S = 1.0
"""How long after a process's memory has vanished its end must become visible."""

MAX_RANKS = 2048
"""The limit of ranks on a node: a segment has 64 bytes for each other rank."""

IDLE_ROUNDS = 32
"""Rounds of MPI progress that a long wait makes every 50 ms, for the program's own requests."""

MAX_RING_WIDTH = 16
"""Segments grow with the threads of a rank up to this factor, at which its ring has 6 MiB."""

SPINS = 30
YIELDS = 500
NAP_S = 0.00002
"""`await_ranks` polls so often, then so often yields the core between polls, and then sleeps."""

ARRIVALS_OFFSET = 0
INTENT_OFFSET = 4096
"""Where a slot (kernels/cpu/node/slot.hpp) counts its barriers, and where it has unused bytes."""

STATUSES = (
    "DONE",
    "MISMATCH",
    "STALLED",
    "NOT_HERE",
    "UNREACHED",
    "ABANDONED",
    "INTERRUPTED",
    "NESTED",
    "LINK_FAILED",
    "COUNTED",
    "FOR_MPI",
)
DONE, MISMATCH, STALLED, NOT_HERE, UNREACHED = range(5)
ABANDONED, INTERRUPTED, NESTED, LINK_FAILED, COUNTED, FOR_MPI = range(5, len(STATUSES))
"""How a native call ended (kernels/cpu/node/work.hpp)."""


class _Tuning(NamedTuple):
    """What rank 0 decides for all ranks of a node. limits, plan: each with its origin."""

    limits: tuple[staging.Limits, str]
    plan: tuple[barriers.BarrierPlan, str]
    ways_key: str
    ways: ways.Ways
    allows_mpi: bool
    width: int

    @staticmethod
    def read(transport: Transport, domains: Domains) -> _Tuning:
        """Return what the cache of `hpcai doctor --tune` says, or else the defaults."""
        key = ways.key(domains, threads.team.threads, transport.describe())
        # MPI_Allreduce would not encrypt, and would hide a failure. Any thread may call it.
        is_plain = not is_encrypted(transport) and not ulfm.enabled()
        has_mpi = hasattr(transport, "library_allreduce") and transport.serves_threads()
        is_whole_job = transport.size == launch().size  # sibling groups must round alike
        return _Tuning(
            limits=staging.limits(transport.size),
            plan=barriers.plan(domains),
            ways_key=key,
            ways=ways.read(key),
            allows_mpi=has_mpi and is_plain and is_whole_job,
            width=min(threads.team.threads, MAX_RING_WIDTH),
        )


class Node:
    """The shared memory of a communicator whose ranks are all on one node."""

    def __init__(self, transport: Transport, slots: Array, domains: Domains):
        """Set up the node. Collective.

        slots: shared memory with one slot per rank, for its barrier flags, key and segments.
        """
        self.transport = transport
        self.slots = slots
        self.domains = domains
        self.given_up = False
        self._arrivals = self._words_at(ARRIVALS_OFFSET)
        self._intents = self._words_at(INTENT_OFFSET)
        ranks_on_node = max(launch().local_size, transport.size)
        is_oversubscribed = ranks_on_node > host.node_cores()
        self.native = native.node(
            transport.rank,
            transport.size,
            slots,
            timeouts.communicator_timeout_s(),
            is_oversubscribed,
        )
        # No methods: in a cycle, a dropped communicator would keep its memory until a collection.
        self.pool = BlockPool(
            transport, partial(_allocate, transport, self.native), partial(_give_back, self.native)
        )
        self.blocks = self.pool.blocks
        transport.on_failure(self.revoke)

        tuning = _Tuning.read(transport, domains) if transport.rank == 0 else None
        tuning = transport.broadcast_object(tuning)
        limits, _ = tuning.limits
        plan, self.planned_by = tuning.plan
        self.ways_key = tuning.ways_key
        self.allows_mpi = tuning.allows_mpi
        self.threads = width = tuning.width
        self._rings = transport.shared(width * native.slot_bytes()) if width > 1 else None
        if self._rings is not None:
            self.native.widen_rings(native.address(self._rings), width)
        self._probe_abilities(may_interrupt=ranks_on_node <= 2)

        # The kernels read the count of messages in flight by its address.
        counter = 0 if transport.in_flight is None else transport.in_flight.buffer_info()[0]
        self.native.serve_python(
            threading.main_thread().ident, transport.in_flight, counter, _progress_of(transport)
        )
        self.stage(limits)
        self.follow(plan)
        self.take(tuning.ways)

    def _words_at(self, offset: int) -> memoryview:
        """Return the 32 bits that each rank's slot has at this offset."""
        shape = (self.transport.size,)
        return np.ndarray(shape, np.uint32, self.slots, offset, (native.slot_bytes(),)).data

    def await_ranks(self, limit_s: float) -> bool:
        """Return whether all ranks come to their next collective in time, without beginning it.

        A rank has come if it is in that collective, or has called this method before it.
        """
        arrivals, intents = self._arrivals, self._intents
        rank = self.transport.rank
        barrier = intents[rank] = (arrivals[rank] + 1) & 0xFFFFFFFF
        polls = 0
        for other in range(len(intents)):
            while intents[other] != barrier and arrivals[other] != barrier:
                polls += 1
                if polls > SPINS + YIELDS:
                    return self._await_late(list(range(other, len(intents))), barrier, limit_s)
                if polls > SPINS:
                    os.sched_yield()
        return True

    def _await_late(self, late: list[int], barrier: int, limit_s: float) -> bool:
        """Go on with `await_ranks`, and leave the GIL to other threads and MPI its messages."""
        with timeouts.TimedWait(self.transport, for_late=True) as wait:
            while late:
                if barrier in (self._intents[late[-1]], self._arrivals[late[-1]]):
                    late.pop()
                elif wait.seconds() > limit_s:
                    return False
                else:
                    self.transport.progress()
                    time.sleep(NAP_S)
        return True

    def _probe_abilities(self, may_interrupt: bool) -> None:
        """Find whether all ranks can attach to each other, see each other end, and use membarrier.

        Collective. may_interrupt: whether membarrier may be used, which stops all ranks of the job
        on this node for a moment.
        """
        transport = self.transport
        pid_space = (host.boot_id(), host.namespace())
        allows_attach = os.environ.get("HPCAI_REACH") != "0"
        # This vote is also a barrier for the slots.
        settings = votes.distinct(transport, (pid_space, allows_attach))
        same_pid_space = len({space for space, _ in settings}) == 1
        may_attach = all(allowed for _, allowed in settings)

        local_abilities = (
            may_attach and self.native.probe_attach(),
            same_pid_space and self.native.watch(),
            may_interrupt and self.native.register_membarrier(),
        )
        abilities = votes.distinct(transport, local_abilities)
        can_attach, can_watch, has_membarrier = zip(*abilities, strict=True)
        self.has_cross_memory_attach = all(can_attach)
        self.notices_ends = all(can_watch)
        if (
            may_attach
            and same_pid_space
            and not self.has_cross_memory_attach
            and grant_attach_rights(transport)
        ):
            self.has_cross_memory_attach = votes.all_true(transport, self.native.probe_attach())
        if may_attach and not self.has_cross_memory_attach and launch().rank == 0:
            log.notice_once(
                "ptrace_scope or a container forbids cross-memory attach, so a node's ranks copy "
                "long arrays twice; HPCAI_REACH=0 saves the attempt"
            )
        self.native.use_membarrier(all(has_membarrier))
        self.native.attaches = self.has_cross_memory_attach

    def follow(self, plan: barriers.BarrierPlan) -> None:
        """Use this plan, which is equal on all ranks, from the next call on. Collective."""
        caches = []
        if plan.groups == "cache":
            caches = self.transport.exchange(topology.location().cache)
        self.plan = plan
        self.native.unshared_bytes = plan.unshared_bytes
        self.native.arrange(self.domains, *barriers.tree(plan.groups, self.domains, caches))

    def numa_node(self) -> int:
        """Return the NUMA node on which this rank's segments lie; -1 if Linux does not tell."""
        middle = (2 * self.transport.rank + 1) * native.slot_bytes() // 2  # of this rank's slot
        return int(native.kernels().numa_node_of(self.slots.ctypes.data + middle))

    @property
    def staged(self) -> staging.Limits:
        """For each collective, the size up to which ordinary arrays go through shared segments."""
        # the first of the native kinds moves no array
        return staging.Limits(*self.native.staged_bytes[1:])

    def stage(self, limits: staging.Limits) -> None:
        """Set the staging limits, which must be equal on all ranks."""
        self.native.staged_bytes = [0, *limits]  # the first of the native kinds moves no array

    def take(self, chosen: ways.Ways) -> None:
        """Set the ways of the all-reduce, which must be equal on all ranks."""
        self.ways = chosen
        self.native.longest_segment = chosen.longest_segment
        self.native.mpi_sizes = sum(set(chosen.mpi_sizes)) if self.allows_mpi else 0

    def leaves_to_mpi(self, kind: str, x: Any) -> bool:
        """Return whether tuning has given a sum of such a private array to MPI; see node.cpp."""
        is_tuned = kind == "allreduce" and x.dtype.name in ("float32", "float64")
        return is_tuned and bool(self.native.mpi_sizes >> (x.nbytes - 1).bit_length() & 1)

    @contextlib.contextmanager
    def trying(self, limits: staging.Limits, chosen: ways.Ways) -> Iterator[None]:
        """Within this context, use these limits and ways."""
        limits_before = self.staged
        ways_before = self.ways
        self.stage(limits)
        self.take(chosen)
        try:
            yield
        finally:
            self.stage(limits_before)
            self.take(ways_before)

    def empty(self, shape: int | Sequence[int], dtype: Any) -> Array | None:
        """Return a symmetric array, or None if shared memory has run out.

        Collective: every rank makes the same array.

        Its memory returns to a pool when every rank has dropped the array and all its views.
        """
        dtype = np.dtype(dtype)
        count = math.prod([shape] if isinstance(shape, int) else shape)
        allocation = self.pool.take(count * dtype.itemsize)
        if allocation is None:
            return None
        flat = np.asarray(_ArrayOwner(self, *allocation)).view(np.uint8)
        return flat[: count * dtype.itemsize].view(dtype).reshape(shape)

    def free_when_dropped(self, x: Array, may_free: Callable[[], bool]) -> None:
        """Free this rank's part of an array from `empty` as soon as this rank has dropped it.

        That takes no collective, so ranks may drop it at any time. All ranks must call this method,
        and reach each other's parts only by collectives.

        may_free: asked at that time. If it says no, the memory goes as the pool's surplus does.
        """
        owner: Any = x
        while not isinstance(owner, _ArrayOwner):
            owner = owner.base
        block = self.blocks[owner.number]
        start = self.transport.rank * block.stride
        pid = os.getpid()

        def free() -> None:
            if os.getpid() == pid and may_free():  # a forked child would erase the rank's array
                mapping.free_pages(block.memory, start, block.stride)

        self.pool.single_use.add(owner.number)  # its pages would no longer be reserved
        weakref.finalize(owner, free).atexit = False  # exit functions may read the array

    def addresses(self, x: Array) -> list[int] | None:
        """As Communicator.addresses, for a symmetric array or a slice of one."""
        location = self._locate(x)
        if location is None:
            return None
        block, starts = location
        return [block.memory.ctypes.data + start for start in starts]

    def parts(self, x: Array) -> list[Array] | None:
        """As Communicator.parts, for a symmetric array or a contiguous slice of one."""
        location = self._locate(x)
        if location is None:
            return None
        block, starts = location
        parts = (np.asarray(_Part(x, block.memory[start : start + x.nbytes])) for start in starts)
        return [part.view(x.dtype).reshape(x.shape) for part in parts]

    def _locate(self, x: Array) -> tuple[_SharedBlock, list[int]] | None:
        """Return the block of a symmetric array and where each rank's part starts in it."""
        address = x.__array_interface__["data"][0]
        for block in self.blocks.values():
            offset = address - block.memory.ctypes.data - self.transport.rank * block.stride
            if 0 <= offset < block.stride:
                return block, [rank * block.stride + offset for rank in range(self.transport.size)]
        return None

    def raise_failure(self, status: int, call_name: str) -> NoReturn:
        """Raise the error of a call that ended as STALLED, ABANDONED or UNREACHED."""
        if status == STALLED:
            self.raise_if_lost(call_name, self.native.missing())
            raise timeouts.stall_error(self.transport, call_name, self.native.missing)
        if status == UNREACHED:
            # The rank may be ending: a process's memory vanishes shortly before the process ends.
            deadline = time.monotonic() + ENDING_S
            while time.monotonic() < deadline:
                self.raise_if_lost(call_name, list(range(self.transport.size)))
                time.sleep(0.001)
            raise HpcaiError(
                f"{call_name}: the kernel denied access to another rank's memory during the call, "
                "so the array is undefined on all ranks; set HPCAI_REACH=0 and start again"
            )
        self.raise_if_lost(call_name, list(range(self.transport.size)))
        first_to_leave, reason = self.native.first_to_leave()
        if reason == INTERRUPTED or first_to_leave != self.transport.rank:
            ended_peers.state.has_seen_end = True
        if reason == INTERRUPTED:
            cause = "a signal handler raised an exception there"
        else:
            cause = "its time limit passed"
        ranks = self.transport.ranks
        error_type = RankFailed if timeouts.policy.is_rank_failure else StallError
        raise error_type(
            f"rank {ranks[self.transport.rank]} cannot finish {call_name}: rank "
            f"{ranks[first_to_leave]} has stopped waiting, since {cause}"
        )

    def revoke(self) -> None:
        """End all ranks' waits on this node with RankFailed, now and later."""
        self.given_up = True
        self.native.revoke()

    def raise_if_lost(self, call_name: str, missing: list[int]) -> None:
        """Raise RankFailed if one of these ranks has ended, or a rank has reported a failure."""
        ended = [rank for rank in self.native.ended() if rank in missing]
        if ended or self.native.revoked:
            ranks = self.transport.ranks
            cause = f"rank {ranks[ended[0]]} ended" if ended else "another rank failed"
            advice = ulfm.GIVEN_UP if self.given_up else ""
            raise RankFailed(
                f"{cause} while rank {ranks[self.transport.rank]} waited in {call_name}{advice}"
            )


def _progress_of(transport: Transport) -> Callable[[], None]:
    """Return `transport.progress`, without keeping the transport alive.

    Without messages of hpcai in flight it is called seldom, so it repeats: a long message of the
    program needs many rounds.
    """
    method = weakref.WeakMethod(transport.progress)
    in_flight = transport.in_flight

    def progress() -> None:
        transport_progress = method()
        if transport_progress is None:
            return
        is_idle = in_flight is not None and not in_flight[0]
        for _ in range(IDLE_ROUNDS if is_idle else 1):
            transport_progress()

    return progress


class _SharedBlock(NamedTuple):
    """The parts of all ranks, `stride` bytes each, in rank order."""

    memory: Array
    stride: int


class _ArrayOwner:
    """Kept alive by a symmetric array and its views; once collected, this rank drops the block."""

    def __init__(self, node: Node, number: int, block: _SharedBlock):
        start = node.transport.rank * block.stride
        local_part = block.memory[start : start + block.stride]
        self.memory = block.memory
        self.number = number
        self.__array_interface__ = local_part.__array_interface__
        node.pool.drop_with(self, number)


class _Part:
    """Kept alive by an array of a rank's part of `x`, whose memory it keeps in use."""

    def __init__(self, x: Array, memory: Array):
        self.x = x
        self.__array_interface__ = memory.__array_interface__


def attach(transport: Transport, domains: Domains) -> Node | None:
    """Return the Node of this transport's ranks, which are on one node. Collective.

    Returns: None for one rank, for more than MAX_RANKS, without shared memory, without the
        kernels, and if HPCAI_NODE=0.
    """
    if transport.size == 1:
        return None
    is_enabled = native.is_native() and os.environ.get("HPCAI_NODE") != "0"
    if not votes.all_true(transport, is_enabled):
        return None
    if transport.size > MAX_RANKS:
        if transport.rank == 0:
            obstacle = mapping.Obstacle(f"the limit is {MAX_RANKS}", "start fewer ranks on a node")
            mapping.warn(f"{counted(transport.size, 'rank')} cannot share memory", obstacle)
        return None
    slots = transport.shared(native.slot_bytes())
    return None if slots is None else Node(transport, slots, domains)


_allowed_ancestors: set[int] = set()
"""The ancestors that this process has allowed to attach, for any communicator."""


def grant_attach_rights(transport: Transport) -> bool:
    """Let the ranks attach to each other under Linux's Yama module. Collective.

    By default Yama lets only ancestors attach to a process. A process can name one other process,
    which may then attach with all its descendants. Ranks name their nearest common ancestor,
    usually the launcher's daemon, so the user's processes outside the job get no access.

    Returns: whether all ranks could grant the right.
    """
    ancestors = host.ancestors(os.getpid())
    ancestors_of_all = transport.allreduce_object(set(ancestors), set.intersection)
    common = [pid for pid in ancestors if pid in ancestors_of_all]
    granted = False
    if common:
        _allowed_ancestors.add(common[0])
        # A new name replaces the last one, so the most distant ancestor serves all communicators.
        allowed = [pid for pid in ancestors if pid in _allowed_ancestors]
        granted = native.kernels().allow_attach(allowed[-1])
    return votes.all_true(transport, granted)


def _allocate(
    transport: Transport, native_node: Any, number: int, stride: int
) -> _SharedBlock | None:
    """Return a new block with `stride` bytes per rank; None without memory. Collective."""
    memory = transport.shared(stride)
    if memory is None:
        return None
    native_node.add_block(number, memory.ctypes.data, stride, mapping.descriptor(memory))
    return _SharedBlock(memory, stride)


def _give_back(native_node: Any, numbers: Sequence[int]) -> None:
    for number in numbers:
        native_node.remove_block(number)
