"""A rank's signal handlers, and what becomes of signals in its children.

Launchers and schedulers signal a rank's workers too, which the rank needs to finish its step. But a
`multiprocessing.Pool` or a DataLoader ends them by TERM. So children do not inherit hpcai's
handlers, and get a filter instead (kernels/cpu/python/signal_filter.hpp). It drops a signal if the
rank's table lists it and the sender is neither the rank nor the child's parent. Outside a run the
table is empty.
"""

from __future__ import annotations

import atexit
import contextlib
import functools
import os
import signal
import sys
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping
from multiprocessing import process
from typing import Any

from hpcai.common import patches
from hpcai.common.batch_job import batch_job
from hpcai.common.importing import after_import
from hpcai.errors import Preempted

Handler = Callable[[int, Any], object]

_installed = list[tuple[int, Handler, Any]]()
"""The handlers that hpcai has set, in order: the signal, the handler, and the previous handler."""

_filtered: set[int] = {
    signal.Signals[f"SIG{name}"] for name in ("HUP", "INT", "USR1", "USR2", "ALRM", "TERM", "XCPU")
}
"""The signals that new children filter. They may start before a run names its own."""

_inherited_table: str = getattr(sys, "hpcai_signal_table", "")
"""In a rank's descendants, the path of its table. A spawned one has it from _PRELUDE."""

_filter_arguments: tuple[list[int], int, str] | None = None
"""In a child, what `_filter` was last called with."""

_forking = threading.local()

_blocked_by_launcher = {signal.SIGTERM} if batch_job().scheduler == "pbs" else set()
"""Ranks under PBS inherit a blocked TERM (job.sh). Their children need it for `terminate`."""

_PRELUDE = """\
import ctypes, os, signal, sys
sys.hpcai_signal_table = {table!r}
for number in {numbers}:
    ctypes.CDLL({kernels!r}).hpcai_filter_signal(number, {parent}, os.fsencode({table!r}))
signal.pthread_sigmask(signal.SIG_SETMASK, {mask})
"""
"""What a spawned child runs first. It cannot wait for the program's imports, which may hang."""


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
            number, handler, previous = _installed.pop()
            # hpcai only borrows these two, so a handler that the program has set meanwhile stays.
            is_borrowed = number in (signal.SIGUSR2, signal.SIGXCPU)
            if not is_borrowed or signal.getsignal(number) is handler:
                signal.signal(number, previous)


def ignore(numbers: Iterable[int]) -> None:
    """Ignore these signals from now on.

    With signal.SIG_IGN other programs that this process starts would ignore them too.
    """
    for number in numbers:
        _handle(number, lambda number, frame: None)


def dumps_stacks(number: int) -> bool:
    """Return whether faulthandler has this signal, which `signal.getsignal` does not tell.

    Its handler lies in the interpreter, unlike those that MPICH or LLVM set, and is not the one
    that calls Python's functions. Only the main thread can find out.
    """
    import ctypes

    def binary_of(address: int | None) -> int | None:
        info = (ctypes.c_void_p * 4)()  # Dl_info, whose second field is the binary's address
        ctypes.CDLL(None).dladdr(ctypes.c_void_p(address), info)
        return info[1]

    if threading.current_thread() is not threading.main_thread():
        return False
    handler_of = ctypes.PYFUNCTYPE(ctypes.c_void_p, ctypes.c_int)(("PyOS_getsig", ctypes.pythonapi))
    unused = next(n for n in range(signal.SIGRTMAX, 0, -1) if not handler_of(n))
    signal.signal(unused, lambda number, frame: None)
    calls_python = handler_of(unused)
    signal.signal(unused, signal.SIG_DFL)
    handler = handler_of(number)
    return handler != calls_python and binary_of(handler) == binary_of(calls_python)


def _handle(number: int, handler: Handler) -> None:
    previous = signal.signal(number, handler)
    _installed.append((number, handler, previous))
    _filtered.add(number)
    # At the time limit Flux sends ALRM in place of TERM. A program's own handler for it stays.
    is_time_limit = number == signal.SIGTERM and "FLUX_JOB_ID" in os.environ
    if is_time_limit and signal.getsignal(signal.SIGALRM) in (signal.SIG_DFL, previous):
        _handle(signal.SIGALRM, handler)


@contextlib.contextmanager
def sparing_children() -> Iterator[None]:
    """Within this context, have children survive the signals that hpcai handles at its start."""
    table = _table(os.getpid())
    if table < 0 or threading.current_thread() is not threading.main_thread():
        yield
        return
    handled = {number for number, _, _ in _installed}
    before = os.pread(table, signal.NSIG, 0).ljust(signal.NSIG, b"\0")
    os.pwrite(table, bytes(number in handled for number in range(signal.NSIG)), 0)
    try:
        yield
    except Preempted:
        before = b""  # a child that is still starting has the signal pending
        atexit.register(_end_children)
        raise
    finally:
        os.pwrite(table, before, 0)


def _end_children() -> None:
    """End the children that were spared, since multiprocessing would wait for them at exit."""
    for child in process.active_children():
        if not child.daemon:
            child.terminate()


def _kernels() -> Any:
    try:
        import hpcai._native as kernels
    except ImportError:
        return None
    return kernels if hasattr(kernels, "install_filter") else None  # not in an older build


@functools.cache
def _table(pid: int) -> int:
    """Return the descriptor of the table of this process, whose ID is `pid`; -1 if it has none."""
    return _kernels().make_signal_table() if _kernels() else -1


def _for_new_child() -> tuple[list[int], int, str]:
    """Return the arguments of `_filter`."""
    pid = os.getpid()
    is_worker = _inherited_table and not _installed
    return [*_filtered], pid, _inherited_table if is_worker else f"/proc/{pid}/fd/{_table(pid)}"


class _ChildFilter:
    """Gives the filter to a child that unpickles it."""

    def __reduce__(self) -> tuple[Any, ...]:
        return _ChildFilter, (), _for_new_child()  # by name, as this module may have been reloaded

    def __setstate__(self, arguments: tuple[list[int], int, str]) -> None:
        _filter(*arguments)
        if "torch.utils.data" in sys.modules:
            _keep_filter_in_loaders()
        else:  # a program that imports it within a function; the worker does so only after this
            after_import("torch.utils.data", _keep_filter_in_loaders)


def _filter(numbers: list[int], parent: int, table: str) -> None:
    """In a new child, put the filter before the present handlers of these signals."""
    global _inherited_table, _filter_arguments
    _inherited_table = table
    _filter_arguments = (numbers, parent, table)
    if kernels := _kernels():
        kernels.install_filter(numbers, parent, table)


def _keep_filter_in_loaders() -> None:
    """Have a DataLoader's workers put the filter back, after they have set a handler for TERM."""
    if hasattr(sys.modules.get("torch.utils.data"), "DataLoader"):
        patches.apply(
            "signals of DataLoader workers",
            _set_worker_signal_handlers=lambda original: functools.partial(_refilter, original),
        )


def _refilter(set_handlers: Callable[[], None]) -> None:
    with _blocking(_filtered if _filter_arguments is None else _filter_arguments[0]):
        set_handlers()
        if _filter_arguments is not None:
            _filter(*_filter_arguments)


@contextlib.contextmanager
def _blocking(numbers: Iterable[int]) -> Iterator[set[int]]:
    """Within this context, block these signals too. Yield those that were blocked before."""
    before = signal.pthread_sigmask(signal.SIG_BLOCK, numbers)
    try:
        yield set(map(int, before))
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


def _listed(table: str) -> list[int]:
    """Return the signals that the rank answers now; none if it has ended."""
    with contextlib.suppress(OSError), open(table, "rb") as flags:
        return [number for number, is_listed in enumerate(flags.read()) if is_listed]
    return []


def _spawn(start: Callable[..., int], path: Any, words: list[Any], descriptors: Any) -> int:
    """Start an interpreter for multiprocessing: a worker, the fork server or the resource tracker.

    During a run its signals are blocked until the interpreter is up. Otherwise they act at once.
    """
    kernels = _kernels()
    if not kernels or "-c" not in words:
        return start(path, words, descriptors)
    numbers, parent, table = _for_new_child()
    code = words.index("-c") + 1
    with _blocking(_listed(table)) as mask:
        prelude = _PRELUDE.format(
            numbers=list(map(int, numbers)),
            kernels=kernels.__file__,
            parent=parent,
            table=table,
            mask=list(mask - _blocked_by_launcher),
        )
        return start(path, [*words[:code], prelude + words[code], *words[code + 1 :]], descriptors)


def _before_fork() -> None:
    # Only what this call blocks is unblocked later: after a reload the handlers of fork run twice.
    blocked_before = signal.pthread_sigmask(signal.SIG_BLOCK, _filtered)
    vars(_forking).setdefault("blocked", set()).update(_filtered - blocked_before)
    _forking.arguments = _for_new_child()
    _keep_filter_in_loaders()


def _unblock_after_fork() -> None:
    signal.pthread_sigmask(signal.SIG_UNBLOCK, vars(_forking).pop("blocked", ()))


def _in_forked_child() -> None:
    """Restore the handlers from before hpcai's, unless the program has set its own since."""
    while _installed:
        number, handler, previous = _installed.pop()
        if signal.getsignal(number) is handler:
            signal.signal(number, previous)
    _filter(*_forking.arguments)
    _unblock_after_fork()
    signal.pthread_sigmask(signal.SIG_UNBLOCK, _blocked_by_launcher)


@functools.cache
def watch_children() -> None:
    """Give all later children of fork and of multiprocessing the filter."""
    os.register_at_fork(
        before=_before_fork,
        after_in_parent=_unblock_after_fork,
        after_in_child=_in_forked_child,
    )
    patches.apply(
        "signals of spawned workers",
        spawnv_passfds=lambda original: functools.partial(_spawn, original),
        # Workers of spawn and forkserver unpickle their parent's config after they have imported
        # the program, which may have set handlers or loaded PyTorch.
        _config=lambda config: config | {"hpcai": _ChildFilter()},
    )
