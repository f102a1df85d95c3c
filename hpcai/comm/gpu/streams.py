"""The order of hosts and GPUs. Streams wait for each other by events; a host waits for a GPU at one door, `synchronize`.

MPI and the CPU's kernels know nothing of streams, so what a GPU still writes is waited for here before they read it.
"""

from __future__ import annotations

import contextlib
import sys
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple, Protocol

from hpcai.comm.protocols import Transport
from hpcai.comm.watchdog import timeouts
from hpcai.errors import StallError

POLLS, NAP_S = 200, 5e-5
"""A host asks so often whether a GPU is done, then sleeps so many seconds between two questions."""

WATCH_INTERVAL_S = 1.0
"""How often work is looked at for which no host waits."""

NOT_READY = 600
"""cudaErrorNotReady, the status of an event or a stream whose work is still pending."""


class Pollable(Protocol):
    """A stream or an event of cupy, or another object that can be polled."""

    @property
    def done(self) -> bool:
        """Whether the GPU has finished the work."""


def completed(cuda: Any, status: int) -> bool:
    """Return whether the status of `eventQuery` or `streamQuery` means finished. cuda: cupy's runtime.

    These two functions return CUDA's status; cupy's other runtime functions raise it.
    Raises: CUDARuntimeError if the status is an error.
    """
    if status == NOT_READY:
        return False
    cuda.check_status(status)
    return True


def is_done(work: Pollable) -> bool:
    """Return whether the GPU has finished the work. cupy's own `done` is False both for pending work and after an error.

    Raises: CUDARuntimeError if the GPU has failed.
    """
    handle = getattr(work, "ptr", None)
    if handle is None:
        return work.done
    cuda = sys.modules["cupy"].cuda
    query = cuda.runtime.eventQuery if isinstance(work, cuda.Event) else cuda.runtime.streamQuery
    return completed(cuda.runtime, query(handle))


def synchronize(work: Pollable, transport: Transport, what: str, limit_s: float = 0.0) -> None:
    """Wait on the host for a stream or an event, in the collective `what`.

    Raises: StallError after the limit, by default that of the transport; CUDARuntimeError at once if the GPU has failed.
    """
    for _ in range(POLLS):
        if is_done(work):
            return
    with timeouts.TimedWait(transport) as wait:
        while not is_done(work):
            if wait.seconds() > (limit_s or transport.timeout_s):
                raise gpu_stalled(transport, what, limit_s)
            time.sleep(NAP_S)


def gpu_stalled(transport: Transport, what: str, limit_s: float = 0.0) -> StallError:
    """The error of work that a GPU does not end."""
    return StallError(
        f"the GPU of rank {transport.ranks[transport.rank]} did not end {what} within {limit_s or transport.timeout_s:g} s: "
        "another rank's GPU may hang, or an event between processes was lost; with HPCAI_REACH=0 arrays go through the host"
    )


class Mark(NamedTuple):
    """Where a thread's stream has come."""

    device: Any
    event: Any


def mark() -> Mark | None:
    """Where this thread's stream is now; None where no GPU is in use."""
    xp = sys.modules.get("cupy")
    if xp is None or not xp.cuda.is_available():
        return None
    event = xp.cuda.Event(disable_timing=True)
    event.record()
    return Mark(xp.cuda.Device(), event)


class SideStream:
    """The stream of a background thread, whose calls run on the GPU beside what the thread that gives them does there."""

    def __init__(self) -> None:
        self._stream: Any = None
        self._used: list[Any] = []

    @contextlib.contextmanager
    def after(self, given: Mark | None, used: Any) -> Iterator[None]:
        """Have the GPU do what this thread gives it within the body when it has come to the mark.

        used: arrays of the thread that made the mark. They are kept until `join`, since their memory, once free, is that thread's
        for new arrays at once, while the GPU may still work on the old ones here.
        """
        if given is None:
            yield
            return
        given.device.use()
        if self._stream is None:
            self._stream = sys.modules["cupy"].cuda.Stream(non_blocking=True)
        self._stream.wait_event(given.event)
        self._used.append(used)
        with self._stream:
            yield

    def join(self) -> None:
        """Have this thread's stream wait for all that was given here."""
        if self._stream is not None:
            sys.modules["cupy"].cuda.get_current_stream().wait_event(self._stream.record())
            self._used.clear()


_cleanups: deque[Callable[[], bool]] = deque()


def defer_cleanup(call: Callable[[], bool]) -> None:
    """Have `run_cleanups` call this until it returns True. What is collected asks for it, since that may happen within any
    call.
    """
    _cleanups.append(call)


def run_cleanups() -> None:
    """Give back what belonged to communicators that are gone."""
    for _ in range(len(_cleanups)):
        with contextlib.suppress(IndexError):  # ranks may be threads
            if not (call := _cleanups.popleft())():
                _cleanups.append(call)


class WatchedWork:
    """The last work of one kind that a GPU was given, as a communicator's collectives. Its host may wait for it in cupy, without
    a time limit.
    """

    def __init__(self, transport: Transport, event: Any):
        """event: comes when the GPU has done the work."""
        self.transport, self.event, self.what = transport, event, ""
        self._since, self._is_given = 0.0, True
        self._device = sys.modules["cupy"].cuda.Device()
        self._started = self._finished = 0
        _watched.add(self)
        _start_watcher()

    @contextlib.contextmanager
    def giving(self, what: str, stream: Any = None) -> Iterator[None]:
        """Within the body the GPU is given the work `what`, on this stream, by default the current one."""
        self.what, self._since, self._is_given = what, time.monotonic(), False
        self._started += 1
        try:
            yield
            self.event.record(stream)
        finally:
            self._is_given = True

    def forgive(self, seconds: float) -> None:
        """Do not count so many seconds, in which the job was suspended."""
        self._since += seconds if self._since else 0.0

    def is_late(self) -> bool:
        """Return whether the work has exceeded the time limit by WATCH_INTERVAL_S, which lets hosts that wait report the stall
        first.

        Raises: CUDARuntimeError as soon as the GPU has failed, since other ranks' GPUs would wait for it until the limit.
        """
        started = self._started
        if started == self._finished:
            return False
        if self._is_given and self._poll():
            self._finished = started
            return False
        return time.monotonic() - self._since > self.transport.timeout_s + WATCH_INTERVAL_S

    def _poll(self) -> bool:
        with contextlib.suppress(RuntimeError):  # the query reports a broken device
            self._device.use()  # a thread starts on GPU 0, where a query could create a context for every rank
        return is_done(self.event)


_watched: weakref.WeakSet[WatchedWork] = weakref.WeakSet()
_watcher: list[threading.Thread] = []
_starting = threading.Lock()


def _start_watcher() -> None:
    with _starting:
        if not _watcher or not _watcher[0].is_alive():
            _watcher[:] = [threading.Thread(target=_watch_loop, daemon=True, name="hpcai watch GPU")]
            _watcher[0].start()


def _watch_loop() -> None:
    """Raise the error of work that fails or takes too long: an error on a thread ends the job (see job.py)."""
    while True:
        before = time.monotonic()
        time.sleep(WATCH_INTERVAL_S)
        suspended_s = max(0.0, time.monotonic() - before - WATCH_INTERVAL_S - timeouts.SUSPENDED_S)
        for one in list(_watched):
            one.forgive(suspended_s)
            if one.is_late():
                raise gpu_stalled(one.transport, one.what)
