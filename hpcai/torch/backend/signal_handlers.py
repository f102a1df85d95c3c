"""Delays the program's signal handlers until a call of the backend has returned, and logs signals.

Gloo is written in C++, so Python runs no handler within its calls, and a handler may make
collectives of its own. hpcai's calls are Python, and its waits look for signals. So each handler is
wrapped: within a call or a backward pass it only asks to be run when their caller goes on.

Ctrl-C is not delayed, so that it ends a wait. While the main thread waits in C++, as for a future,
Python runs no handler at all. So a thread hears of each signal too, by `signal.set_wakeup_fd`.
"""

from __future__ import annotations

import _signal  # type: ignore[import-not-found]
import atexit
import collections
import contextlib
import functools
import os
import select
import signal
import sys
import threading
import time
from collections.abc import Callable
from types import FrameType
from typing import Any

from hpcai.comm import signal_log, stacks
from hpcai.common import environment, patches
from hpcai.common.handlers import Handler

UNINTERRUPTED = (
    "torch.autograd.graph",
    "hpcai.torch.backend.",
    "hpcai.torch.gradients.",
    "hpcai.torch.horovod.",
)
"""The beginnings of the names of modules within whose functions no handler runs."""

INTERRUPTIBLE = (__name__, "hpcai.torch.horovod.__main__", "hpcai.torch.horovod.elastic")
"""The exceptions: modules that call a handler, the program or its training function."""

ANSWER_S = 0.5
"""How long the main thread may take to answer a signal, before it counts as waiting in C++."""

interrupt_listeners: list[Callable[[int], object]] = []
"""Functions that another thread calls when the main thread does not answer Ctrl-C.

They are to end its wait. With Python's default handler they are called at the first Ctrl-C, and
with any other handler from the second on. Until it answers they are called again every ANSWER_S,
with the number of earlier rounds.
"""

_set_handler = _signal.signal
_get_handler = _signal.getsignal


class _Signals:
    """The state of this process's signals.

    Attributes:
        pipe: the ends of the pipe into which Python writes each signal's number; None before
            `install`, and in a forked child.
        interrupts: how often Ctrl-C has come since its handler was set.
        rounds: how often `interrupt_listeners` were called for a Ctrl-C that is still unanswered;
            None if there is none.
        delayed: the signals whose handlers are still to run, in order.
        call: the outermost frame that delays them.
        repeated: a delayed signal that hpcai has sent again, which is no new arrival; else 0.
    """

    def __init__(self) -> None:
        self.pipe: tuple[int, int] | None = None
        self.interrupts = 0
        self.rounds: int | None = None
        self.delayed = collections.deque[tuple[int, Handler]]()
        self.call: FrameType | None = None
        self.repeated = 0


_signals = _Signals()


class _Wrapped:
    """What Python calls in place of the program's handler."""

    def __init__(self, handler: Handler):
        self.handler = handler

    def __call__(self, number: int, frame: FrameType | None) -> None:
        _take_arrivals()  # they are answered
        if number == signal.SIGINT:
            _signals.rounds = None
            signal_log.note(number)
        if number == signal.SIGINT or _is_of_hpcai(self.handler):
            self.handler(number, frame)
            return
        if number == _signals.repeated:
            _signals.repeated = 0
        else:
            _accept(number, self.handler)
        call = _outermost_call(frame)
        if call is None or call.f_back is None:
            _run_delayed(frame)
        elif call is not _signals.call:
            _signals.call = call
            _at_next_instruction(call.f_back, _run_delayed)


def install() -> None:
    """Wrap the present handlers and all later ones. `signal.getsignal` still returns their own."""
    # The module `signal` looks these up at each call, however the program has imported it.
    is_applied = patches.apply(
        "delayed signal handlers",
        signal=lambda _: _set_wrapped,
        getsignal=lambda _: lambda number: _unwrapped(_get_handler(number)),
    )
    if is_applied and threading.current_thread() is threading.main_thread():
        _start()
        listen()


def listen() -> None:
    """Have Python tell this module of signals, unless it tells the program's own descriptor.

    asyncio replaces the descriptor while it handles signals, and afterwards leaves none. So call
    this again before the main thread may wait in C++. It takes about a microsecond.
    """
    if _signals.pipe is None or threading.current_thread() is not threading.main_thread():
        return
    _, ours = _signals.pipe
    before = signal.set_wakeup_fd(ours, warn_on_full_buffer=False)
    if before not in (-1, ours):
        with contextlib.suppress(OSError, ValueError):  # the program has closed it
            signal.set_wakeup_fd(before)


@functools.cache
def _start() -> None:
    _signals.pipe = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
    threading.Thread(target=_watch, daemon=True, name="hpcai watch signals").start()
    os.register_at_fork(after_in_child=_forget)
    atexit.register(_run_delayed, None)
    for number in signal.valid_signals():
        if callable(handler := _get_handler(number)):
            _set_wrapped(number, _unwrapped(handler))


def _forget() -> None:
    """In a forked child, drop the parent's signals, and stop telling the parent of the child's."""
    global _signals
    if _signals.pipe is not None:
        before = signal.set_wakeup_fd(-1)
        if before not in _signals.pipe:
            signal.set_wakeup_fd(before)
    _signals = _Signals()


def _set_wrapped(number: int, handler: Any) -> Any:
    before = _unwrapped(_set_handler(number, _Wrapped(handler) if callable(handler) else handler))
    if number == signal.SIGINT:
        _signals.interrupts = 0
    listen()
    return before


def _unwrapped(handler: Any) -> Any:
    return handler.handler if isinstance(handler, _Wrapped) else handler


def _is_of_hpcai(handler: Handler) -> bool:
    """Return whether a handler is one of hpcai's, which only take note, and log by themselves."""
    return str(getattr(handler, "__module__", "")).startswith("hpcai.")


def _accept(number: int, handler: Handler) -> None:
    """Log and queue a signal. A timer's signals that come within one call count once."""
    is_preempting = number in signal_log.PREEMPTING
    if is_preempting or all(number != other for other, _ in _signals.delayed.copy()):
        _signals.delayed.append((number, handler))
    if is_preempting and _signals.pipe is not None:
        named = handler if hasattr(handler, "__qualname__") else type(handler)
        name = f"{named.__module__}.{named.__qualname__}".removeprefix("__main__.")
        has_pattern = environment.value_of("CHECKPOINT_PATTERN")  # then any exit code will do
        advice = "" if has_pattern else ". To have the job requeued, call sys.exit(85) after saving"
        signal_log.announce(
            number,
            f"the program's handler {name}() answers it. hpcai leaves the checkpoint to your "
            f"code{advice}",
        )


def _outermost_call(frame: FrameType | None) -> FrameType | None:
    """Return the outermost frame of this stack within which no handler may run."""
    outermost = None
    while frame is not None:
        module = str(frame.f_globals.get("__name__"))
        if module.startswith(UNINTERRUPTED) and module not in INTERRUPTIBLE:
            outermost = frame
        frame = frame.f_back
    return outermost


def _run_delayed(frame: FrameType | None) -> None:
    """Run the delayed handlers in order, also those after one that raises."""
    _signals.call = None
    try:
        number, handler = _signals.delayed.popleft()
    except IndexError:
        return
    try:
        handler(number, frame)
    finally:
        _run_delayed(frame)


def _trace_nothing(*_: Any) -> None:
    """The thread's trace function, without which Python does not call a frame's."""


def _at_next_instruction(frame: FrameType, function: Callable[[FrameType], None]) -> None:
    """Call function(frame) when a frame goes on. Until then a debugger sees no other frames."""
    of_thread = sys.gettrace()
    of_frame = frame.f_trace
    traces_opcodes = frame.f_trace_opcodes

    def trace(*_: Any) -> Any:
        frame.f_trace = of_frame
        frame.f_trace_opcodes = traces_opcodes
        if sys.gettrace() is _trace_nothing:  # else a debugger has started meanwhile
            sys.settrace(of_thread)
        sys.call_tracing(function, (frame,))  # so that another signal can be delayed meanwhile
        return of_frame

    frame.f_trace = trace
    frame.f_trace_opcodes = True
    sys.settrace(_trace_nothing)


def _take_arrivals() -> bytes:
    """Return the numbers of the signals that have arrived since the last call."""
    if _signals.pipe is None:
        return b""
    try:
        numbers = os.read(_signals.pipe[0], 1 << 16)
    except OSError:  # there are none
        return b""
    _signals.interrupts += numbers.count(signal.SIGINT)
    return numbers


def _watch() -> None:
    """Act on the signals that the main thread does not answer."""
    assert _signals.pipe is not None
    arrivals = select.poll()
    arrivals.register(_signals.pipe[0], select.POLLIN)
    while True:
        has_arrivals = arrivals.poll(1000 * ANSWER_S)
        if has_arrivals:
            time.sleep(ANSWER_S)
            for number in set(_take_arrivals()):
                _on_unanswered(number)
        _end_waits()
        _repeat_lost_signal()


def _on_unanswered(number: int) -> None:
    handler = _get_handler(number)
    if not isinstance(handler, _Wrapped):
        return
    if number in signal_log.PREEMPTING:
        signal_log.announce(
            number,
            "the main thread is busy in native code, so the signal handler runs only when that "
            "call returns. No action is needed, unless the job ends before its checkpoint is "
            "saved. In that case give the next job more time to save: raise hpcai submit "
            "--signal-seconds",
        )
    if number == signal.SIGINT:
        signal_log.note(number)
        if handler.handler is signal.default_int_handler or _signals.interrupts > 1:
            _signals.rounds = _signals.rounds or 0


def _end_waits() -> None:
    """Call `interrupt_listeners` if a Ctrl-C is unanswered."""
    rounds = _signals.rounds
    if rounds is not None:
        _signals.rounds = rounds + 1
        for listener in interrupt_listeners:
            listener(rounds)


def _repeat_lost_signal() -> None:
    """Send a delayed signal again if its call has returned, and its handler has not run.

    That happens if a debugger or a tool for coverage replaces the trace function within the call.
    """
    call = _signals.call
    if call is None:
        return
    main = threading.main_thread().ident or 0
    stack = stacks.of_thread(main)
    if not stack or any(frame.address == id(call) for frame in stack):
        return
    time.sleep(ANSWER_S / 10)  # the trace function may be about to run
    for number, _ in _signals.delayed.copy():
        if _signals.call is call and isinstance(_get_handler(number), _Wrapped):
            _signals.repeated = number
            signal.pthread_kill(main, number)
            return
