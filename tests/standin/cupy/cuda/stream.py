"""Streams and events, as cupy.cuda has them."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from . import machine, runtime


class Event:
    """A point in a stream."""

    def __init__(self, block: bool = False, disable_timing: bool = False, interprocess: bool = False):
        flags = runtime.eventBlockingSync * block | runtime.eventDisableTiming * disable_timing
        self.ptr = 0
        if interprocess and not disable_timing:
            raise ValueError("expected disable_timing=True for an interprocess event")
        self.ptr = runtime.eventCreateWithFlags(flags | runtime.eventInterprocess * interprocess)

    def __del__(self) -> None:
        if self.ptr and runtime is not None:
            runtime.eventDestroy(self.ptr)

    @property
    def done(self) -> bool:
        """Whether the stream has reached the event. False after an error too, as in cupy."""
        return runtime.eventQuery(self.ptr) == 0

    def record(self, stream: Any = None) -> None:
        """Put it behind all that the stream has now."""
        runtime.eventRecord(self.ptr, machine.current() if stream is None else stream.ptr)

    def synchronize(self) -> None:
        """Wait for it."""
        runtime.eventSynchronize(self.ptr)


class BaseStream:
    """What all streams can."""

    def __init__(self, ptr: int, device_id: int = -1):
        self.ptr, self.device_id = ptr, device_id
        self._before: list[int] = []

    def __eq__(self, other: object) -> bool:
        return isinstance(other, BaseStream) and other.ptr == self.ptr

    def __hash__(self) -> int:
        return hash(self.ptr)

    def __enter__(self) -> BaseStream:
        before = machine.current()
        self.use()
        self._before.append(before)
        return self

    def __exit__(self, *error: object) -> None:
        machine.use_stream(self._before.pop())

    def use(self) -> BaseStream:
        """Make it this thread's current one."""
        if self.device_id not in (-1, machine.device()):
            raise RuntimeError(f"expected a stream of device {machine.device()}, got one of device {self.device_id}")
        machine.use_stream(self.ptr)
        return self

    @property
    def done(self) -> bool:
        """Whether all queued work is done. False after an error too, as in cupy."""
        return runtime.streamQuery(self.ptr) == 0

    def synchronize(self) -> None:
        """Wait for its work."""
        runtime.streamSynchronize(self.ptr)

    def record(self, event: Event | None = None) -> Event:
        """Put an event behind its work."""
        event = Event() if event is None else event
        runtime.eventRecord(event.ptr, self.ptr)
        return event

    def wait_event(self, event: Event) -> None:
        """Make later work wait for an event."""
        runtime.streamWaitEvent(self.ptr, event.ptr)

    def launch_host_func(self, callback: Callable[[Any], None], arg: Any) -> None:
        """Queue a call on the host."""
        machine.launch(lambda: callback(arg), self.ptr)


class Stream(BaseStream):
    """A new stream, or the default one."""

    null: BaseStream
    ptds: BaseStream

    def __init__(self, null: bool = False, non_blocking: bool = False, ptds: bool = False, priority: int | None = None):
        self._own = not (null or ptds)
        super().__init__(
            runtime.streamCreateWithFlags(int(non_blocking)) if self._own else 0, machine.device() if self._own else -1
        )

    def __del__(self) -> None:
        if getattr(self, "_own", False) and machine is not None and self.ptr in (machine.queues or ()):
            runtime.streamDestroy(self.ptr)


class ExternalStream(BaseStream):
    """A stream of another library, by its address."""


Stream.null, Stream.ptds = BaseStream(0), BaseStream(2)


def get_current_stream(device_id: int = -1) -> BaseStream:
    """Return this thread's stream."""
    return ExternalStream(machine.current())


def get_elapsed_time(start_event: Event, end_event: Event) -> float:
    """Milliseconds between two events."""
    return runtime.eventElapsedTime(start_event.ptr, end_event.ptr)
