"""Signal handlers that forked children do not inherit.

A `multiprocessing.Pool` ends its processes by SIGTERM, and hpcai's handlers would only record that
signal.
"""

from __future__ import annotations

import contextlib
import os
import signal
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

Handler = Callable[[int, Any], object]

_installed = list[tuple[int, Handler, Any]]()
"""The handlers that hpcai has set, in order: the signal, the handler, and the previous handler."""

_mask = threading.local()


@contextlib.contextmanager
def handling(handlers: Mapping[int, Handler]) -> Iterator[None]:
    """Within this context, have these functions handle signals.

    Only the main thread can set handlers, so on another thread the context does nothing.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    count = len(_installed)
    try:
        for number, handler in handlers.items():
            _handle(number, handler)
        yield
    finally:
        while len(_installed) > count:
            number, _, previous = _installed.pop()
            signal.signal(number, previous)


def ignore(numbers: Iterable[int]) -> None:
    """Ignore these signals from now on.

    With signal.SIG_IGN other programs that this process starts would ignore them too.
    """
    for number in numbers:
        _handle(number, lambda number, frame: None)


def _handle(number: int, handler: Handler) -> None:
    _installed.append((number, handler, signal.signal(number, handler)))


def _block_signals() -> None:
    """Block hpcai's signals during a fork, so that a child gets none before `_reset`."""
    _mask.before = None
    if _installed:
        numbers = {number for number, _, _ in _installed}
        _mask.before = signal.pthread_sigmask(signal.SIG_BLOCK, numbers)


def _unblock_signals() -> None:
    if _mask.before is not None:
        signal.pthread_sigmask(signal.SIG_SETMASK, _mask.before)


def _reset() -> None:
    """In a forked child, restore the handlers from before hpcai's.

    A handler that the program has set since then stays.
    """
    while _installed:
        number, handler, previous = _installed.pop()
        if signal.getsignal(number) is handler:
            signal.signal(number, previous)
    _unblock_signals()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(
        before=_block_signals, after_in_parent=_unblock_signals, after_in_child=_reset
    )
