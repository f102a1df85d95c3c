"""A transport of queues between threads: ranks are threads of one process."""

from __future__ import annotations

import pickle
import queue
import threading
import time
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, NoReturn

import numpy as np

from hpcai.comm.base import rank_lists, tree
from hpcai.comm.base.protocols import ALIGNMENT
from hpcai.comm.launch.launcher import pretended_node
from hpcai.comm.transport import splitting
from hpcai.comm.watchdog import timeouts
from hpcai.common.xp import Array
from hpcai.errors import RankFailed, UsageError

LANES = 7
"""The lanes of host arrays: three for collectives, and four for messages (see message.py)."""

SPLIT_TAG = -1
"""The tag of the groups that `split` makes; a program's tags are not negative."""


class World:
    """What all threads of a run share: whether any has failed, and how to release the others."""

    def __init__(self) -> None:
        self.failed = threading.Event()
        self.releases: list[Callable[[], None]] = []
        self.lock = threading.Lock()

    def on_failure(self, release: Callable[[], None]) -> None:
        """Have `release` called when a thread fails, or now if one has failed."""
        self.releases.append(release)
        if self.failed.is_set():
            release()

    def fail(self) -> None:
        """Record that a thread has failed, and release the others."""
        self.failed.set()
        for release in self.releases:
            release()


class LaneMailbox(NamedTuple):
    """The messages from one rank to another in one lane, and the receives that wait for them."""

    messages: queue.SimpleQueue
    receives: list[_Receive]


class ThreadGroup:
    """What the ranks of one communicator share: mailboxes, a barrier and a table of values."""

    def __init__(self, size: int, world: World, ranks: Sequence[int] = ()):
        self.size = size
        self.world = world
        self.ranks = ranks or range(size)
        self._mailboxes: dict[tuple[int, int, int], LaneMailbox] = {}
        self.barrier = threading.Barrier(size)
        world.on_failure(self.barrier.abort)
        self.awaited: list[int | None] = [None] * size  # whose message each rank waits for
        self.barrier_counts = [0] * size  # how often each rank has reached the barrier
        self.table: list[Any] = [None] * size
        # The groups for which members are still to arrive.
        self.subgroups: dict[tuple[Any, ...], ThreadGroup] = {}
        self.arrivals = 0

    def mailbox(self, source: int, to: int, lane: int) -> LaneMailbox:
        """Return the mailbox of a pair and lane.

        It is made at its first use, since most pairs exchange nothing.
        """
        key = source, to, lane
        mailbox = self._mailboxes.get(key)
        if mailbox is None:
            mailbox = self._mailboxes.setdefault(key, LaneMailbox(queue.SimpleQueue(), []))
        return mailbox


class _Sent:
    def wait(self) -> None:
        """Return at once: the array was copied when the send began."""

    def done(self) -> bool:
        """Return True: the array was copied when the send began."""
        return True


class _Receive:
    def __init__(self, transport: ThreadTransport, source: int, lane: int, x: Array):
        """Queue this receive in its mailbox, whose receives get the messages in order."""
        self.transport = transport
        self.source = source
        self.x = x
        self.complete = False
        self.messages, self.receives = transport.group.mailbox(source, transport.rank, lane)
        self.receives.append(self)

    def done(self) -> bool:
        """Take the message if it has arrived, and return whether it has.

        Raises: RankFailed if another rank failed first.
        """
        while not self.complete and not self.messages.empty():
            self._deliver_next(0)
        if not self.complete:
            self._raise_if_failed()
        return self.complete

    def wait(self) -> None:
        """Wait for the message.

        Raises: RankFailed if another rank fails meanwhile; StallError at the timeout.
        """
        awaited = self.transport.group.awaited
        awaited[self.transport.rank] = self.source
        with timeouts.TimedWait(self.transport) as wait:
            while not self.complete and not self._deliver_next(0.05):
                self._raise_if_failed()
                if wait.seconds() > self.transport.timeout_s:
                    raise timeouts.stall_error(
                        self.transport, "the receive of a message", self._late_rank
                    )
        awaited[self.transport.rank] = None

    def _late_rank(self) -> list[int]:
        """Return the source, or the rank that it waits for, and so on."""
        rank = self.source
        seen = {self.transport.rank, self.source}
        while True:
            further = self.transport.group.awaited[rank]
            if further is None or further in seen:
                return [rank]
            seen.add(further)
            rank = further

    def _raise_if_failed(self) -> None:
        if self.transport.group.world.failed.is_set():
            raise RankFailed("another rank failed while this one waited for its message")

    def _deliver_next(self, timeout_s: float) -> bool:
        """Deliver the next message to the oldest receive; return whether this one is complete."""
        try:
            message = (
                self.messages.get(timeout=timeout_s) if timeout_s else self.messages.get_nowait()
            )
        except queue.Empty:
            return False
        oldest = self.receives.pop(0)
        if oldest.x.dtype == message.dtype == np.uint8 and oldest.x.ndim == message.ndim == 1:
            # as in MPI, a receive may be longer than its message
            oldest.x[: message.size] = message
        else:
            oldest.x[...] = message
        oldest.complete = True
        return self.complete


class ThreadTransport:
    """A transport between threads: messages are copies in queues."""

    def __init__(self, rank: int, group: ThreadGroup):
        self.rank = rank
        self.size = group.size
        self.ranks = group.ranks
        self.group = group
        self.timeout_s = timeouts.timeout_s()
        self.waiting_since = 0.0
        self.waited_s = 0.0
        self.expected: dict[Any, list[Any]] = {}
        self._group_counts: dict[tuple[Any, ...], int] = {}
        self.in_flight = None

    def send(self, x: Array, to: int, lane: int = 0) -> _Sent:
        """Copy `x` into the mailbox of rank `to`."""
        self.group.mailbox(self.rank, to, lane).messages.put(x.copy())
        return _Sent()

    def receive(self, x: Array, source: int, lane: int = 0) -> _Receive:
        """Receive the next message of `source` into `x`, at `wait` or `done`."""
        return _Receive(self, source, lane, x)

    def exchange(self, value: Any) -> list[Any]:
        """Return every rank's value, pickled as over MPI, so that ranks share no objects."""
        return [pickle.loads(other) for other in self._gather(pickle.dumps(value))]

    broadcast_object = tree.broadcast_object
    allreduce_object = tree.allreduce_object

    def progress(self) -> None:
        """Do nothing: messages between threads need no progress."""

    def agree(self, key: Sequence[int]) -> bool:
        """Return, on all ranks, whether all ranks have this key."""
        keys = self._gather(tuple(key))
        return all(other == keys[0] for other in keys)

    def split(self, color: int | None, key: int) -> ThreadTransport | None:
        """Return a transport on a new group of the ranks with this color."""
        members = splitting.find_split(self, color, key).members
        return None if color is None else self.among(members, SPLIT_TAG)

    def among(self, members: Sequence[int], tag: int) -> ThreadTransport:
        """Return a transport on a new group of these members.

        The first member to arrive makes the group for the others.
        """
        key = (members, tag) if isinstance(members, range) else (*members, tag)
        # The same members and tag may make several groups; a serial number tells them apart.
        serial = self._group_counts.get(key, 0) + 1
        self._group_counts[key] = serial
        with self.group.world.lock:
            if (key, serial) not in self.group.subgroups:
                ranks = rank_lists.take(self.ranks, members)
                self.group.subgroups[key, serial] = ThreadGroup(
                    len(members), self.group.world, ranks
                )
            subgroup = self.group.subgroups[key, serial]
            subgroup.arrivals += 1
            if subgroup.arrivals == subgroup.size:
                del self.group.subgroups[key, serial]
        return ThreadTransport(members.index(self.rank), subgroup)

    def node_color(self) -> int:
        """Return 0, since threads share memory, unless HPCAI_RANKS_PER_NODE simulates nodes."""
        return pretended_node(self.ranks[self.rank]) or 0

    def shared(self, bytes_per_rank: int) -> Array:
        """Return zeroed memory that rank 0 allocates, since threads share all memory."""
        allocation = None
        if self.rank == 0:
            allocation = np.zeros(self.size * bytes_per_rank + ALIGNMENT, np.uint8)
        memory = self._gather(allocation)[0]
        start = -memory.ctypes.data % ALIGNMENT
        return memory[start : start + self.size * bytes_per_rank]

    def on_failure(self, release: Callable[[], None]) -> None:
        """Register `release`, which is called when a thread fails."""
        self.group.world.on_failure(release)

    def _refuse_recovery(self, *arguments: Any, **named: Any) -> NoReturn:
        raise UsageError(self.why_not_elastic())

    revoke = shrink = grow = connect_all = all_agree = _refuse_recovery

    def why_not_elastic(self, growing: bool = False) -> str:
        """Return the reason: all threads end with their process."""
        return "ranks that are threads end together; start the program with mpirun"

    def serves_threads(self) -> bool:
        """Return True: queues serve any thread."""
        return True

    def describe(self) -> str:
        """Return the name of this transport, which has no version."""
        return "threads"

    def _gather(self, value: Any) -> list[Any]:
        """Return every rank's value, without copying. Collective."""
        self.group.table[self.rank] = value
        self._meet()
        values = list(self.group.table)
        self._meet()  # so that no rank overwrites its entry before all have read it
        return values

    def _meet(self) -> None:
        """Wait for all threads of the group. Raises: RankFailed, StallError."""
        barrier_counts = self.group.barrier_counts
        began = time.monotonic()
        barrier_counts[self.rank] += 1
        try:
            self.group.barrier.wait(self.timeout_s)
        except threading.BrokenBarrierError:
            if self.group.world.failed.is_set() or time.monotonic() - began < self.timeout_s:
                raise RankFailed(
                    "another rank failed while this one waited in a collective"
                ) from None
            late = [
                rank
                for rank in range(self.size)
                if barrier_counts[rank] < barrier_counts[self.rank]
            ]
            raise timeouts.stall_error(self, "a collective", lambda: late) from None
