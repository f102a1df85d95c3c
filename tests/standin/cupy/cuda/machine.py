"""The stand-in's device: streams of work that is done late, so that a missing synchronisation shows as wrong data.

A stream does its work in order. Different streams, and host and device, are ordered by events and synchronisation alone. Work
that nobody waits for begins LATE_S after it was given, so a host that reads without waiting finds old bytes. Who waits does the
work itself, at once, so that correct programs are not slowed.
"""

from __future__ import annotations

import os
import random
import threading
import time
from collections import deque
from collections.abc import Callable
from typing import Any

import numpy as np

from .faults import CUDARuntimeError

LATE_S = float(os.environ.get("STANDIN_LATE_S", "0.002"))
"""Seconds before work begins for which nobody waits."""

TICK_S = 0.0005
"""Seconds between two looks at the streams. It is not a part of LATE_S, which a test may raise for a while."""

turn = threading.RLock()
"""Held while work is given or done."""

_current = threading.local()
_waking = threading.Condition(turn)
_order = random.Random(int(os.environ.get("STANDIN_SEED", "0")))
_clock: list[threading.Thread] = []
_sleeps = [False]


devices = int(os.environ.get("STANDIN_DEVICES", "1"))
"""How many there are."""

peer_access: set[tuple[int, int]] = set()
"""Pairs (device, peer): kernels on the device may address the peer's memory."""


def device_count() -> int:
    """Return the current number of devices."""
    return devices


def device() -> int:
    """Return the current device of this thread.

    Raises: CUDARuntimeError if there is none.
    """
    if not device_count():
        raise CUDARuntimeError(100)
    return getattr(_current, "device", 0)


def use_device(number: int) -> None:
    """Make a device this thread's current one."""
    if not 0 <= number < device_count():
        raise CUDARuntimeError(101 if device_count() else 100)
    _current.device = number


class Queue:
    """The work of one stream. given, done: how many pieces; blocking: whether the default stream waits for it, and it for that."""

    def __init__(self, number: int, blocking: bool = True):
        self.device, self.blocking = number, blocking
        self.given = self.done = 0
        self.busy = False
        self.work: deque[tuple[float, Callable[[], bool | None], list[tuple[Queue, int]]]] = deque()

    def give(self, work: Callable[[], bool | None]) -> int:
        """Queue a function, which is called again while it returns False. Returns the number of pieces until it is done."""
        with turn:
            before = [(other, other.given) for other in _ordered_before(self) if other.done < other.given]
            self.work.append((time.monotonic(), work, before))
            self.given += 1
            _wake()
            return self.given

    def advance(self) -> bool:
        """Do the first piece, or what it waits for, if that is possible now. Call it with `turn`."""
        if not self.work or self.busy:
            return False
        _, work, before = self.work[0]
        self.busy = True  # two streams that wait for each other come back here
        try:
            for other, count in before:
                if other.done < count:
                    return other.advance()
            if work() is False:
                return False
        except BaseException as error:  # asynchronous errors show at the next synchronisation, and stay
            errors.append(error)
        finally:
            self.busy = False
        self.work.popleft()
        self.done += 1
        return True

    def reach(self, count: int) -> None:
        """Wait until so many pieces are done."""
        while self.done < count:
            with turn:
                moved = self.done >= count or self.advance()
            if not moved:
                time.sleep(0.0001)
        if errors:
            raise errors[0]


errors: list[BaseException] = []
"""Errors of work; a device that had one has it at each synchronisation."""

default: dict[int, Queue] = {}
"""The default stream of each device."""

queues: dict[int, Queue] = {}
"""Streams that programs made, by their addresses; 0, 1 and 2 are default streams."""

left: list[Queue] = []
"""Streams that were destroyed."""


def _ordered_before(queue: Queue) -> list[Queue]:
    """The default stream waits for all blocking streams of its device, and they for it."""
    if queue is default_of(queue.device):
        return [other for other in queues.values() if other.blocking and other.device == queue.device]
    return [default[queue.device]] if queue.blocking else []


def default_of(number: int) -> Queue:
    """Return the default stream of a device."""
    return default.get(number) or default.setdefault(number, Queue(number))


def queue_of(stream: int) -> Queue:
    """Return the work of the stream with this address."""
    if stream in (0, 1, 2):
        return default_of(device())
    if stream not in queues:
        raise CUDARuntimeError(400)
    if queues[stream].device != device():
        raise CUDARuntimeError(400)
    return queues[stream]


def current() -> int:
    """Return the address of this thread's current stream."""
    return getattr(_current, "stream", {}).get(device(), 0)


def use_stream(stream: int) -> None:
    """Make a stream this thread's current one, on the current device."""
    if not hasattr(_current, "stream"):
        _current.stream = {}
    _current.stream[device()] = stream


def launch(work: Callable[[], Any], stream: int | None = None) -> None:
    """Queue a function on a stream, by default the current one. Its result is dropped."""

    def done() -> None:
        work()

    queue_of(current() if stream is None else stream).give(done)


def catch_up(stream: int | None = None) -> None:
    """Do what a stream has queued; unlike a synchronisation this is nothing on which a program may rely."""
    queue = queue_of(current() if stream is None else stream)
    queue.reach(queue.given)


def synchronize() -> None:
    """Wait for all streams of the current device."""
    for queue in (default_of(device()), *list(queues.values()), *left):
        if queue.device == device():
            queue.reach(queue.given)


def _wake() -> None:
    """Run work for which no thread waits."""
    if not _clock or not _clock[0].is_alive():
        _clock[:] = [threading.Thread(target=_tick, daemon=True, name="stand-in device")]
        _clock[0].start()
    if _sleeps[0]:
        _waking.notify()


def _tick() -> None:
    while True:
        with _waking:
            left[:] = [queue for queue in left if queue.work]
            busy = [queue for queue in (*default.values(), *queues.values(), *left) if queue.work]
            if not busy:
                _sleeps[0] = True
                _waking.wait()
                _sleeps[0] = False
                continue
            _order.shuffle(busy)
            now = time.monotonic()
            for queue in busy:
                while queue.work and queue.work[0][0] + LATE_S <= now and queue.advance():
                    pass
        time.sleep(TICK_S)


class Mark:
    """What an event knows: how often it was recorded, how many of these records are done, and when the last was, in ns."""

    def __init__(self, memory: Any = None):
        self.counts = np.zeros(3, np.int64) if memory is None else memory
        self.lost_from = 1 << 62
        self.queue: Queue | None = None

    def record(self, queue: Queue) -> None:
        """Queue the next record."""
        with turn:
            self.counts[0] += 1
            number, self.queue = int(self.counts[0]), queue

            def done() -> None:
                if number < self.lost_from:
                    self.counts[1:] = number, time.perf_counter_ns()

            queue.give(done)

    def here(self, number: int | None = None) -> bool:
        """Return whether the record of this number, by default the last one, is done."""
        return bool(self.counts[1] >= (self.counts[0] if number is None else number))

    def wait(self) -> None:
        """Wait on the host for the record that is the last one now."""
        number = int(self.counts[0])
        while not self.here(number):
            with turn:
                moved = self.queue is not None and self.queue.advance()
            if not moved:
                time.sleep(0.0001)

    def hold(self, queue: Queue) -> None:
        """Make a stream wait for the latest record."""
        number = int(self.counts[0])

        def waited() -> bool:
            return self.here(number) or (
                self.queue is not None and self.queue is not queue and self.queue.advance() and self.here(number)
            )

        queue.give(waited)
