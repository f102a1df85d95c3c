"""Delays the program's signal handlers until a call of the backend has returned.

Gloo is written in C++, so Python runs no handler within its calls, and a handler may make
collectives of its own. hpcai's calls are Python, and its waits look for signals. So each handler is
wrapped: within a call or a backward pass it only asks to be run when their caller goes on.
Ctrl-C is not delayed, so that it ends a wait.
"""

from __future__ import annotations

import _signal  # type: ignore[import-not-found]
import functools
import signal
import sys
import threading
import traceback
from collections.abc import Callable
from types import FrameType
from typing import Any

from hpcai.core import patches
from hpcai.core.handlers import Handler

UNINTERRUPTED = frozenset(
    {
        "torch.autograd.graph",
        *(f"hpcai.torch.backend.{name}" for name in ("calls", "shortcut", "group", "work")),
        "hpcai.torch.backend.background",
        *(f"hpcai.torch.gradients.{name}" for name in ("hooks", "compressed", "fsdp")),
    }
)
"""The modules within whose functions no handler runs."""

_set_handler = _signal.signal
_get_handler = _signal.getsignal

_delayed: dict[int, Handler] = {}


class _Wrapped:
    """What Python calls in place of the program's handler."""

    def __init__(self, handler: Handler):
        self.handler = handler

    def __call__(self, number: int, frame: FrameType | None) -> None:
        frames = [outer for outer, _ in traceback.walk_stack(frame)] if frame else []
        calls = [outer for outer in frames if outer.f_globals.get("__name__") in UNINTERRUPTED]
        caller = calls[-1].f_back if calls else None
        if caller is None:
            self.handler(number, frame)
            return
        if not _delayed:
            _at_next_instruction(caller, _run_delayed)
        _delayed[number] = self.handler


@functools.cache
def install() -> None:
    """Wrap the present handlers and all later ones. `signal.getsignal` still returns their own."""
    # The module `signal` looks these up at each call, however the program has imported it.
    is_applied = patches.apply(
        "delayed signal handlers",
        signal=lambda _: _set_wrapped,
        getsignal=lambda _: lambda number: _unwrapped(_get_handler(number)),
    )
    if is_applied and threading.current_thread() is threading.main_thread():
        for number in signal.valid_signals() - {signal.SIGINT}:
            if callable(handler := _get_handler(number)):
                _set_wrapped(number, handler)


def _set_wrapped(number: int, handler: Any) -> Any:
    if callable(handler) and number != signal.SIGINT:
        handler = _Wrapped(handler)
    return _unwrapped(_set_handler(number, handler))


def _unwrapped(handler: Any) -> Any:
    return handler.handler if isinstance(handler, _Wrapped) else handler


def _run_delayed(frame: FrameType) -> None:
    handlers = sorted(_delayed.items())
    _delayed.clear()
    for number, handler in handlers:
        handler(number, frame)


def _at_next_instruction(frame: FrameType, function: Callable[[FrameType], None]) -> None:
    """Call function(frame) when a frame goes on. Until then a debugger sees no other frames."""
    of_thread = sys.gettrace()
    of_frame = frame.f_trace
    traces_opcodes = frame.f_trace_opcodes

    def trace(*_: Any) -> Any:
        frame.f_trace = of_frame
        frame.f_trace_opcodes = traces_opcodes
        sys.settrace(of_thread)
        sys.call_tracing(function, (frame,))  # so that another signal can be delayed meanwhile
        return of_frame

    frame.f_trace = trace
    frame.f_trace_opcodes = True
    sys.settrace(lambda *_: None)
