"""Events, within a process and between processes."""

from __future__ import annotations

import mmap
import os
import struct
import time
from collections import deque
from typing import NamedTuple

from hpcai.common import linux

from . import faults, machine
from .faults import Status, error
from .machine import Goal, Position, Queue

HANDLE = struct.Struct("<qqq40x")
"""What the handle of an event holds: process, file descriptor, and the file's number, since
descriptors are reused.
"""


class Event:
    """An event of one process.

    latest: the goal of its latest record, which a wait takes at the time of its call.
    """

    def __init__(self, is_timed: bool):
        self.device = machine.device()
        self.is_timed = is_timed
        self.time_s = 0.0
        self._latest: Position | None = None

    def latest(self) -> Goal | None:
        return self._latest

    def record(self, queue: Queue) -> None:
        self._latest = queue.give(self._note_time if self.is_timed else None)

    def destroy(self) -> None:
        pass

    def _note_time(self) -> None:
        self.time_s = time.perf_counter()


RECORDED, DONE, WANTED = range(3)
"""The counts that processes share: the latest record, the latest that is done, and one for which
somebody waits.
"""


class SharedEvent(Event):
    """An event between processes, whose counts lie in a file without a name."""

    def __init__(self, file: int | None = None):
        super().__init__(is_timed=False)
        if file is None:
            file = linux.memfd_create("simulated-event")
            os.ftruncate(file, mmap.PAGESIZE)
        self._file = file
        self.counts = memoryview(mmap.mmap(file, mmap.PAGESIZE)).cast("q")
        self._pending: deque[tuple[int, Position]] = deque()
        lost = faults.asked("event_lost")
        self._first_lost = float("inf") if lost is None else int(lost or 3)

    @classmethod
    def opened(cls, handle: bytes) -> SharedEvent:
        process, file, _ = HANDLE.unpack(handle)
        if process == os.getpid():
            raise error(Status.INVALID_CONTEXT)
        faults.refuse("ipc_event", Status.MAPPING_FAILED)
        try:
            return cls(os.open(f"/proc/{process}/fd/{file}", os.O_RDWR))
        except OSError:
            raise error(Status.INVALID_VALUE) from None

    def handle(self) -> bytes:
        return HANDLE.pack(os.getpid(), self._file, os.fstat(self._file).st_ino)

    def latest(self) -> Goal:
        return _Record(self, self.counts[RECORDED])

    def record(self, queue: Queue) -> None:
        def arrive() -> None:
            if number < self._first_lost:
                self.counts[DONE] = max(self.counts[DONE], number)

        with machine.turn:
            self.counts[RECORDED] += 1
            number = self.counts[RECORDED]
            position = queue.give(arrive)
            if not position.is_reached():
                self._pending.append((number, position))
                machine.on_tick.add(self.serve)

    def serve(self) -> None:
        """Do the records of this process for which any process waits."""
        for number, position in list(self._pending):
            if number <= self.counts[WANTED]:
                position.hurry()
        while self._pending and self._pending[0][1].is_reached():
            self._pending.popleft()
        if not self._pending:
            machine.on_tick.discard(self.serve)

    def destroy(self) -> None:
        os.close(self._file)


class _Record(NamedTuple):
    """The goal that a record of a shared event is done."""

    event: SharedEvent
    number: int

    def is_reached(self) -> bool:
        return self.event.counts[DONE] >= self.number

    def hurry(self) -> bool:
        if not self.is_reached():
            self.event.counts[WANTED] = max(self.event.counts[WANTED], self.number)
            self.event.serve()
        return self.is_reached()
