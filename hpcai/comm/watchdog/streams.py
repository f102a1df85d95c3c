"""Synchronization of hosts and GPUs.

Streams wait for each other by events; a host waits for a GPU only in `synchronize`.

MPI and the CPU kernels know nothing of streams, so the host must wait for a GPU's writes before
they read the memory.

cupy's own waits have no timeout, so a GPU that waits for a dead rank would hang the job forever.
Hence the host polls, and a thread watches the work for which no host waits (`WatchedWork`).
"""

from __future__ import annotations

import contextlib
import ctypes
import sys
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, NamedTuple, Protocol

from hpcai.comm.base.protocols import Transport
from hpcai.comm.watchdog import findings, stacks, timeouts
from hpcai.common.xp import namespace
from hpcai.errors import StallError
from hpcai.ops.gpu import libraries
from hpcai.ops.gpu.device import chosen_streams

# A host polls a GPU POLLS times, and then sleeps NAP_S seconds between polls. A sleep would add
# latency to short waits, and spinning through long waits would take a core.
POLLS = 200
NAP_S = 5e-5

WATCH_INTERVAL_S = 1.0
"""The interval at which a thread checks the work that no host waits for."""

HIGH_PRIORITY = -1
"""For a background thread's stream, whose short kernels must not queue behind long matmuls."""

NOT_READY = 600
"""cudaErrorNotReady, the status of an event or a stream whose work is still pending."""

PER_THREAD_STREAM = 2
"""cudaStreamPerThread, the handle of every thread's own default stream."""

RELAXED_CAPTURE = 2
"""CU_STREAM_CAPTURE_MODE_RELAXED."""

LOST_EVENT = "an event between processes may be lost; with HPCAI_REACH=0 arrays go through the host"


class Pollable(Protocol):
    """A stream or an event of cupy, or another object that can be polled."""

    @property
    def done(self) -> bool:
        """Whether the GPU has finished the work."""


def completed(cuda: Any, status: int) -> bool:
    """Return whether the status of `eventQuery` or `streamQuery` means finished.

    cuda: cupy's runtime.

    These two functions return CUDA's status; cupy's other runtime functions raise it.
    Raises: CUDARuntimeError if the status is an error.
    """
    if status == NOT_READY:
        return False
    cuda.check_status(status)
    return True


def is_done(work: Pollable) -> bool:
    """Return whether the GPU has finished the work.

    cupy's own `done` is False both for pending work and after an error.

    Raises: CUDARuntimeError if the GPU has failed.
    """
    handle = getattr(work, "ptr", None)
    # An object without cupy's handle, such as the event of another process, queries by itself.
    if handle is None:
        return work.done
    cuda = sys.modules["cupy"].cuda
    query = cuda.runtime.eventQuery if isinstance(work, cuda.Event) else cuda.runtime.streamQuery
    return completed(cuda.runtime, query(handle))


def synchronize(work: Pollable, transport: Transport, activity: str, limit_s: float = 0.0) -> None:
    """Wait on the host for a stream or an event. activity: names the collective in the error.

    Messages in flight move meanwhile: MPI advances them only within its calls, and their peers
    would otherwise wait for this GPU too.

    Raises: StallError after `limit_s`, by default the transport's timeout; CUDARuntimeError at once
        if the GPU has failed.
    """
    # Short waits end here, and pay for neither a clock nor a sleep.
    for _ in range(POLLS):
        if is_done(work):
            return
        _move_messages(transport)
    with timeouts.TimedWait(transport, for_gpu=True) as wait:
        while not is_done(work):
            if wait.seconds() > (limit_s or transport.timeout_s):
                raise gpu_stalled(transport, activity, limit_s)
            _move_messages(transport)
            time.sleep(NAP_S)


def _move_messages(transport: Transport) -> None:
    """Advance pending messages. Without any, a poll makes no MPI call."""
    # `in_flight` is None if the transport's messages advance by themselves.
    if transport.in_flight is not None and transport.in_flight[0]:
        transport.progress()


def gpu_stalled(
    transport: Transport, activity: str, limit_s: float = 0.0, advice: str = LOST_EVENT
) -> StallError:
    """Return the error for work that a GPU has not finished in time.

    Without a limit of its own it asks all ranks for the cause, which takes some seconds.
    """
    # A limit of its own is that of a short trial (gpu/peers.py), which no report must delay.
    causes = [] if limit_s else timeouts.causes_of_gpu_stall(transport)
    return StallError(
        f"the GPU of rank {transport.ranks[transport.rank]} did not end {activity} within "
        f"{limit_s or transport.timeout_s:g} s: " + "\n".join(causes or [advice])
    )


class Mark(NamedTuple):
    """A position in a thread's stream. others: as `chosen_streams` returns them."""

    device: Any
    event: Any
    others: Sequence[Any] = ()


def mark(arguments: Sequence[Any] = ()) -> Mark | None:
    """Return the present position of this thread's stream; None if no GPU is in use.

    It is on the GPU of the first cupy array among `arguments`, or else on the current one.

    A background call waits for this position, so it sees its arrays complete and the host need not
    block.
    """
    # A program that has not imported cupy has no GPU arrays, and must not pay for the import.
    xp = sys.modules.get("cupy")
    # cupy may be imported on a node without a GPU, where making an event would raise.
    if xp is None or not xp.cuda.is_available():
        return None
    gpus = (x.device for x in arguments if namespace(x) is xp)
    with next(gpus, xp.cuda.Device()) as gpu:
        # An event without a timestamp is faster to record and to wait for.
        event = xp.cuda.Event(disable_timing=True)
        event.record()
        return Mark(gpu, event, chosen_streams())


latest_gpu: Any = None
"""The GPU of this process's latest message or collective."""


def use_as_helper(gpu: Any) -> None:
    """Make a GPU current on one of hpcai's own threads.

    By default a query or a wait on any thread spoils the program's capture of a CUDA graph, so the
    thread takes CUDA's relaxed capture mode. The main thread's mode is left to the program.
    """
    driver = libraries.driver()
    if driver and threading.current_thread() is not threading.main_thread():
        driver.cuThreadExchangeStreamCaptureMode(ctypes.pointer(ctypes.c_int(RELAXED_CAPTURE)))
    gpu.use()


def use_latest_gpu() -> None:
    """Give a helper thread that GPU's context, since any MPI call may advance a GPU request."""
    if latest_gpu is not None:
        with contextlib.suppress(RuntimeError):  # the request's own wait reports a broken GPU
            use_as_helper(latest_gpu)


class SideStream:
    """The stream of a background thread.

    Its work overlaps on the GPU with the work of the calling thread.
    """

    def __init__(self) -> None:
        self._streams: dict[int, Any] = {}  # by device
        self._unjoined: dict[int, Any] = {}  # the devices whose stream has work
        self._used: list[Any] = []

    @contextlib.contextmanager
    def after(self, start: Mark | None, used: Any) -> Iterator[None]:
        """Make the GPU work that the body queues wait for the mark `start`.

        used: arrays of the thread that made the mark. They are kept until `join`: that thread would
        reuse freed memory at once, while this stream may still work on it.
        """
        if start is None:
            yield
            return
        use_as_helper(start.device)
        device_id = start.device.id
        cuda = sys.modules["cupy"].cuda
        if device_id not in self._streams:
            # Non-blocking, or the stream would wait for the default stream and overlap nothing.
            self._streams[device_id] = cuda.Stream(non_blocking=True, priority=HIGH_PRIORITY)
        self._streams[device_id].wait_event(start.event)
        self._unjoined[device_id] = start.device
        self._used.append(used)
        for stream in start.others:  # work on those GPUs takes the caller's own streams
            with cuda.Device(stream.device_id):
                stream.use()
        try:
            with self._streams[device_id]:
                yield
        finally:
            for stream in start.others:
                with cuda.Device(stream.device_id):
                    # The next call's mark may not name this stream.
                    cuda.Stream.null.use()

    def join(self) -> None:
        """Make this thread's stream wait for all work on the side stream."""
        # The GPU waits for an event, so the host does not block and can queue further work.
        while self._unjoined:
            device_id, device = self._unjoined.popitem()
            with device:
                current = sys.modules["cupy"].cuda.get_current_stream()
                current.wait_event(self._streams[device_id].record())
        # Safe although the GPU may still work: this thread's streams reuse the memory only later.
        self._used.clear()


_cleanups: deque[Callable[[], bool]] = deque()


def defer_cleanup(call: Callable[[], bool]) -> None:
    """Have `run_cleanups` call `call` until it returns True.

    Finalizers use it, since they may run in the middle of any call.
    """
    _cleanups.append(call)


def run_cleanups() -> None:
    """Free the resources of communicators that have been collected."""
    # One pass only: a cleanup whose GPU work is pending goes back into the queue.
    for _ in range(len(_cleanups)):
        with contextlib.suppress(IndexError):  # ranks may be threads
            call = _cleanups.popleft()
            if not call():
                _cleanups.append(call)


def keep_until(event: Any, used: object) -> None:
    """Keep memory that queued work uses until the GPU has reached the event.

    cupy hands freed memory out again at once: pinned memory to anybody, and GPU memory to the
    stream that allocated it.
    """
    run_cleanups()  # else a loop of such calls would keep ever more memory
    defer_cleanup(partial(_is_unused, event, used))


def keep_after(owner: object, event: Any, used: object) -> None:
    """As `keep_until`, from the time at which `owner` is collected."""
    # Not at exit, when the memory goes with the process.
    weakref.finalize(owner, defer_cleanup, partial(_is_unused, event, used)).atexit = False


@contextlib.contextmanager
def in_turn(event: Any) -> Iterator[None]:
    """Queue the body's work behind an event, and record that event again behind the work."""
    stream = sys.modules["cupy"].cuda.get_current_stream()
    stream.wait_event(event)
    yield
    event.record(stream)


def identity(stream: Any) -> tuple[int, int]:
    """Return what tells a stream of this thread from all others, which its handle may not."""
    return stream.ptr, threading.get_ident() if stream.ptr == PER_THREAD_STREAM else 0


class LastUse:
    """A context that orders the uses of something that outlives a call, on whichever streams.

    The current stream first waits for the previous use.

    kept: GPU memory that the current stream has allocated. cupy would hand it out again on that
    stream as soon as it is dropped, while another stream may still use it.
    """

    def __init__(self, kept: object = None):
        self._cuda = sys.modules["cupy"].cuda
        self._kept = kept
        self._first_stream = identity(self._cuda.get_current_stream())
        # It only orders streams, and is faster without a timestamp.
        self.event = self._cuda.Event(disable_timing=True)

    def __enter__(self) -> None:
        self._cuda.get_current_stream().wait_event(self.event)

    def __exit__(self, *error: object) -> None:
        stream = self._cuda.get_current_stream()
        self.event.record(stream)
        # On the allocating stream, the stream's order already protects the memory.
        if self._kept is not None and identity(stream) != self._first_stream:
            keep_after(self, self.event, self._kept)
            # Once is enough, since later uses record the same event again.
            self._kept = None


def _is_unused(event: Any, used: object) -> bool:
    """Return whether the GPU has reached the event. used: an argument only to keep it alive."""
    return bool(event.done)


class _WorkNumbers(ctypes.Structure):
    """The number of the last work that a GPU has finished, and has begun, modulo 256.

    The GPU writes them by `memsetAsync`, which sets bytes and needs no kernel.
    """

    _fields_ = (("finished", ctypes.c_uint8), ("begun", ctypes.c_uint8))


class WatchedWork:
    """The latest GPU work of one kind, such as collectives, whose timeout a thread enforces.

    The host itself may wait for the work in cupy, which has no timeout. The GPU counts its finished
    work in pinned memory, so the thread calls CUDA only while some is pending: a query from another
    thread can spoil the program's capture of a CUDA graph.

    Attributes:
        check: raises if a library has noticed a failure of the work.
        advice: for a stall in which no rank's GPU is behind.
        counters: the addresses of `_WorkNumbers.finished` and `begun`.
    """

    def __init__(self, transport: Transport, event: Any):
        """event: completes when the GPU has finished the work."""
        self.transport = transport
        self.event = event
        self.activity = ""
        self.since = 0.0
        self._is_queued = True
        self._is_timed = True
        self.check: Callable[[], None] = lambda: None
        self.advice = LOST_EVENT
        self._cuda = sys.modules["cupy"].cuda
        self._device = self._cuda.Device()
        self._counters = _WorkNumbers.from_buffer(self._cuda.alloc_pinned_memory(2))
        self._counters.finished = self._counters.begun = 0
        finished = ctypes.addressof(self._counters)
        self.counters = finished, finished + _WorkNumbers.begun.offset
        # Queued memsets may still write the counters after this object is gone.
        keep_after(self, event, self._counters)
        self._last_begun = 0
        self._started = 0
        self._finished = 0
        _watched.add(self)
        _start_watcher()

    def start(self, activity: str, shows_begin: bool = True, is_timed: bool = True) -> int:
        """Note that work is being queued, until `end`, and return its number for the `counters`.

        Args:
            activity: names the work in the error.
            shows_begin: whether the GPU writes `begun` when it reaches the work. A GPU that has
                begun a collective waits for others. One that has not is the cause of a stall.
            is_timed: whether the time until `end` counts. If the host's waits have timeouts of
                their own, a long transfer may take longer than one.
        """
        self.activity = activity
        self.since = time.monotonic()
        self._is_queued = False
        self._is_timed = is_timed
        # A counter has one byte. A GPU that is 256 calls behind must not seem to have finished.
        self._started += 2 if (self._started + 1) % 256 == self._counters.finished else 1
        if shows_begin:
            self._last_begun = self._started
        return self._started % 256

    def end(self) -> None:
        """Note that the work is queued, with its last write of the `counters`, and the event."""
        if not self._is_timed:
            self.since = time.monotonic()
        self._is_queued = True

    @property
    def is_pending(self) -> bool:
        """Whether the GPU has yet to count the latest work. It makes no call of CUDA."""
        return bool(self._counters.finished != self._started % 256)

    def state(self) -> str:
        """Return whether the GPU is within work that has `begin`, behind it, or neither ("")."""
        if self._counters.begun != self._counters.finished:
            return findings.GPU_WITHIN
        is_pending = self._last_begun > self._finished
        is_old = time.monotonic() - self.since > 2 * WATCH_INTERVAL_S  # so `_finished` is current
        return findings.GPU_BEHIND if is_pending and is_old else ""

    @contextlib.contextmanager
    def watching(
        self, activity: str, stream: Any = None, shows_begin: bool = False
    ) -> Iterator[None]:
        """Watch the work that the body queues on this stream, by default the current stream."""
        stream = stream or self._cuda.get_current_stream()
        finished, begun = self.counters
        number = self.start(activity, shows_begin)
        try:
            if shows_begin:
                self._cuda.runtime.memsetAsync(begun, number, 1, stream.ptr)
            yield
            # `begun` is set too, so that work that shows no beginning leaves the counters equal.
            self._cuda.runtime.memsetAsync(finished, number, 2, stream.ptr)
            self.event.record(stream)
        finally:
            self.end()

    def forgive(self, seconds: float) -> None:
        """Extend the timeout by the seconds for which the job was suspended."""
        if self.since:  # 0 until the first work
            self.since += seconds

    def is_late(self) -> bool:
        """Return whether the work has exceeded the timeout by WATCH_INTERVAL_S.

        That margin lets waiting hosts report the stall first.

        Raises: CUDARuntimeError as soon as the GPU has failed, since other ranks' GPUs would wait
            for it until the limit.
        """
        # Read once, since the program's thread may start further work meanwhile.
        started = self._started
        if started == self._finished:
            return False
        # The counter is tried first, since reading it needs no call of CUDA.
        is_counted = self._counters.finished == started % 256
        # Until the work is queued, the event is still that of earlier work.
        has_finished = self._is_queued and (is_counted or self._poll())
        # Also for finished work, since a library may end its kernels because they have failed.
        self.check()
        if has_finished:
            self._finished = started
            return False
        is_old = time.monotonic() - self.since > self.transport.timeout_s + WATCH_INTERVAL_S
        return is_old and (self._is_queued or self._is_timed)

    def _poll(self) -> bool:
        """Query the event. The counter alone cannot tell a failed GPU from a slow one."""
        with contextlib.suppress(RuntimeError):  # the query reports a broken device
            # a thread starts on GPU 0, where a query could create a context for every rank
            use_as_helper(self._device)
        return is_done(self.event)


_watched: weakref.WeakSet[WatchedWork] = weakref.WeakSet()
_watcher: threading.Thread | None = None
_starting = threading.Lock()


def finish_watched_work() -> None:
    """Wait for this process's GPU work, before the ranks agree that their programs have ended.

    It may read another rank's memory and events, which go with that rank's process.

    Raises: StallError.
    """
    for work in list(_watched):
        if work.is_pending:
            # A failed GPU does no more work, and the program's own reads report it.
            with contextlib.suppress(sys.modules["cupy"].cuda.runtime.CUDARuntimeError):
                synchronize(work.event, work.transport, work.activity)


def _gpu_state() -> str:
    """Return whether this process's GPU is within a collective, behind one, or neither ("").

    "Within" wins, since other work of the process is only queued behind that collective.
    """
    states = {work.state() for work in list(_watched)}
    # Of the two other states, `max` prefers GPU_BEHIND to the empty string.
    return findings.GPU_WITHIN if findings.GPU_WITHIN in states else max(states, default="")


def _start_watcher() -> None:
    """Start the one thread that watches all work, or a new one if an error or a fork ended it."""
    global _watcher
    stacks.details["gpu"] = _gpu_state
    with _starting:
        if _watcher is None or not _watcher.is_alive():
            _watcher = threading.Thread(target=_watch_loop, daemon=True, name="hpcai watch GPU")
            _watcher.start()


def _watch_loop() -> None:
    """Raise the error of work that fails or takes too long. jobs/ending.py then ends the job."""
    while True:
        before = time.monotonic()
        time.sleep(WATCH_INTERVAL_S)
        suspended_s = max(0.0, time.monotonic() - before - WATCH_INTERVAL_S - timeouts.SUSPENDED_S)
        # Oldest first, so that the error names the cause and not work that is queued behind it.
        for work in sorted(_watched, key=lambda work: work.since):
            work.forgive(suspended_s)
            if work.is_late():
                raise gpu_stalled(work.transport, work.activity, advice=work.advice)
            del work  # else this thread would keep a finished run's communicator alive
