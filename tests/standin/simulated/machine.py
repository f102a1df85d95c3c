"""Devices and their streams, whose work is done late, so that a missing wait shows as wrong data.

A stream does its work in order. Different streams, and host and device, are ordered by events and
synchronization alone. A thread that waits does the work itself, and only what it waits for, so
correct programs are not slowed. Other work begins LATE_S after it was given. After `shuffle(seed)`
each stream is by turns early, late or very late.
"""

from __future__ import annotations

import atexit
import os
import random
import threading
import time
import traceback
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, Protocol

from .faults import Status, error

DRY = os.environ.get("STANDIN_DRY") == "1"
"""Whether the process only measures its host: no kernel runs, and all other work is done at once.
"""

LATE_S = float(os.environ.get("STANDIN_LATE_S", "0.02"))
"""Seconds before work begins for which nobody waits."""

SHUFFLED_LATE_S = (0.0, 0.001, 5.0, 5.0)
"""What a shuffled stream draws its lateness from."""

REDRAW_CHANCE = 0.03
"""The chance that a shuffled stream draws anew when it is given work."""

TICK_S = 0.001
"""Seconds between two looks at the streams.

It is not a part of LATE_S, which a test may raise for a while.
"""

DEFAULT_STREAMS = (0, 1)
"""The handles of the null and the legacy stream, which are the same."""

PER_THREAD_STREAM = 2
"""The handle of each thread's own stream, which only the legacy stream is ordered with."""

turn = threading.RLock()
"""Held while work is given or done."""

devices = int(os.environ.get("STANDIN_DEVICES", "1"))
"""How many there are."""

are_side_streams_early = False
"""Whether non-blocking streams do their work when it is given."""

contexts: dict[int, traceback.StackSummary] = {}
"""The devices on which this process has a context, each with the call that made it."""

peer_access: set[tuple[int, int]] = set()
"""Pairs (device, peer): kernels on the device may address the peer's memory."""

errors: list[BaseException] = []
"""Errors of work. As in CUDA they show at each later synchronization."""

on_tick: set[Callable[[], None]] = set()
"""Functions that are called with `turn` at each look at the streams."""


class _Current(threading.local):
    device = 0

    def __init__(self) -> None:
        self.own_streams: dict[int, Queue] = {}


_current = _Current()


def device_count() -> int:
    return devices


def device() -> int:
    """Return the current device of this thread. Raises: CUDARuntimeError if there is none."""
    if not devices:
        raise error(Status.NO_DEVICE)
    return _current.device


def use_device(number: int) -> None:
    if not 0 <= number < devices:
        raise error(Status.INVALID_DEVICE if devices else Status.NO_DEVICE)
    _current.device = number


def touch() -> None:
    """Make the context of the current device, as most calls of CUDA's runtime do."""
    if device() not in contexts:
        contexts[device()] = traceback.extract_stack()


class Goal(Protocol):
    """Something that hosts and streams can wait for."""

    def is_reached(self) -> bool: ...

    def hurry(self) -> bool:
        """Do the work that leads to it, as far as possible now, and return whether it is reached.

        Call it with `turn`.
        """


class Position(NamedTuple):
    """The goal that a stream has done `count` pieces of work."""

    queue: Queue
    count: int

    def is_reached(self) -> bool:
        return self.queue.done >= self.count

    def hurry(self) -> bool:
        while not self.is_reached():
            if not self.queue.advance():
                return False
        return True


class _Piece(NamedTuple):
    given_at: float
    work: Callable[[], Any] | None
    after: Sequence[Goal]


class Queue:
    """The work of one stream.

    blocking: whether the default stream waits for it, and it for the default stream.
    overtakers: streams whose wait for a position of this one was dropped. Up to it they go first.
    """

    def __init__(self, device: int, blocking: bool = True, priority: int = 0):
        self.device = device
        self.blocking = blocking
        self.priority = priority
        self.given = self.done = 0
        self.pieces: deque[_Piece] = deque()
        self.late_s: float | None = None
        self.overtakers: dict[Queue, Position] = {}
        self._is_advancing = False

    def end(self) -> Position:
        """Return the position behind all work given so far."""
        return Position(self, self.given)

    def give(self, work: Callable[[], Any] | None, after: Sequence[Goal] = ()) -> Position:
        """Queue a function, which is called again while it returns False.

        after: what it waits for besides earlier work.
        """
        if DRY:
            if work is not None:
                work()
            return self.end()
        with turn:
            implied = [other.end() for other in self._ordered_with() if other.pieces]
            self.pieces.append(_Piece(time.monotonic(), work, [*implied, *after]))
            self.given += 1
            _busy[self] = None
            position = self.end()
            if _shuffled and (self.late_s is None or _random.random() < REDRAW_CHANCE):
                self.late_s = _random.choice(SHUFFLED_LATE_S)
            if self.late_s == 0 or (are_side_streams_early and not self.blocking):
                position.hurry()
            _clock.wake()
            return position

    def advance(self) -> bool:
        """Do the first piece and what it waits for, if that is possible now. Call it with `turn`."""
        if not self.pieces or self._is_advancing:
            return False
        piece = self.pieces[0]
        self._is_advancing = True
        try:
            if not all(goal.hurry() for goal in piece.after):
                return False
            for overtaker, position in list(self.overtakers.items()):
                if not position.is_reached():
                    overtaker.end().hurry()
            if piece.work is not None and piece.work() is False:
                return False
        except Exception as failure:
            errors.append(failure)
        finally:
            self._is_advancing = False
        self.pieces.popleft()
        self.done += 1
        if not self.pieces:
            del _busy[self]
        return True

    def is_due(self, now: float) -> bool:
        late_s = LATE_S if self.late_s is None else self.late_s
        return bool(self.pieces) and self.pieces[0].given_at + late_s <= now

    def _ordered_with(self) -> list[Queue]:
        default = default_of(self.device)
        if self is default:
            return [
                other
                for other in list(_busy)
                if other.blocking and other.device == self.device and other is not self
            ]
        return [default] if self.blocking else []


queues: dict[int, Queue] = {}
"""The streams that programs have made, by their handles."""

_defaults: dict[int, Queue] = {}
# the queues that have work, destroyed ones too, in a repeatable order
_busy: dict[Queue, None] = {}
_random = random.Random(0)
_shuffled = False


def shuffle(seed: int) -> None:
    """Draw the lateness and the order of streams from this seed from now on.

    With seed 0 all streams are LATE_S late.
    """
    global _shuffled
    with turn:
        _random.seed(seed)
        _shuffled = seed != 0
        for queue in (*_defaults.values(), *queues.values()):
            queue.late_s = None


def default_of(number: int) -> Queue:
    return _defaults.get(number) or _defaults.setdefault(number, Queue(number))


def queue_of(stream: int) -> Queue:
    """Return the work of the stream with this handle."""
    if stream in DEFAULT_STREAMS:
        touch()
        return default_of(device())
    if stream == PER_THREAD_STREAM:
        touch()
        return _current.own_streams.setdefault(device(), Queue(device()))
    if stream not in queues:
        raise error(Status.INVALID_HANDLE)
    return queues[stream]


def launch_queue(stream: int | None = None) -> Queue:
    """Return the queue for a kernel, which must be of the current device.

    stream: by default cupy's current stream.
    """
    if stream is None:
        from cupy.cuda import get_current_stream

        stream = get_current_stream().ptr
    queue = queue_of(stream)
    if queue.device != device():
        raise error(Status.INVALID_HANDLE)
    return queue


def wait(goal: Goal) -> None:
    """Wait on the host. Raises: the first error of any work."""
    while not goal.is_reached():
        with turn:
            is_reached = goal.hurry()
        if not is_reached:
            time.sleep(TICK_S / 5)
    if errors:
        raise errors[0]


def ends() -> list[Position]:
    """Return the positions behind all work that has been given, on all devices."""
    return [queue.end() for queue in list(_busy)]


def is_working() -> bool:
    """Return whether this thread is within the simulation.

    The garbage collector may call CUDA from there, and must not wait.
    """
    return turn._is_owned()


def synchronize() -> None:
    """Wait for all streams of the current device."""
    for end in ends():
        if end.queue.device == device():
            wait(end)
    if errors:
        raise errors[0]


def drain() -> None:
    """Do all work that can be done now."""
    with turn:
        for end in ends():
            end.hurry()


class _Clock:
    """The thread that does the work for which no thread waits."""

    def __init__(self) -> None:
        self._thread: threading.Thread | None = None
        self._has_work = threading.Event()
        self._is_stopped = False

    def wake(self) -> None:
        if not self._is_stopped and (self._thread is None or not self._thread.is_alive()):
            self._thread = threading.Thread(target=self._run, daemon=True, name="simulated GPU")
            self._thread.start()
        if not self._has_work.is_set():
            self._has_work.set()

    def stop(self) -> None:
        """Let no kernel run while the process unloads it."""
        with turn:
            self._is_stopped = True

    def _run(self) -> None:
        while self._has_work.wait():
            time.sleep(TICK_S)
            with turn:
                if self._is_stopped:
                    return
                self._tick()
                if not _busy:
                    self._has_work.clear()

    def _tick(self) -> None:
        for call in list(on_tick):
            call()
        now = time.monotonic()
        due = [queue for queue in list(_busy) if queue.is_due(now)]
        while due:
            queue = _random.choice(due)
            if not (queue.advance() and queue.is_due(now)):
                due.remove(queue)


_clock = _Clock()
atexit.register(_clock.stop)
shuffle(int(os.environ.get("STANDIN_SEED", "0")))
