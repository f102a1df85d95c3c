"""What the threads of this process are doing, read from their Python frames.

A collective under way is on the stack of its thread, with its communicator and its arguments; so the calls themselves record
nothing, which costs nothing.
"""

from __future__ import annotations

import inspect
import itertools
import os
import sys
import threading
import time
from collections.abc import Callable, Iterator
from types import CodeType, FrameType, FunctionType
from typing import Any, NamedTuple, TypeVar

from hpcai.comm import checks
from hpcai.core.version import PACKAGE_DIR

T = TypeVar("T")

COMM = os.path.join(PACKAGE_DIR, "comm") + os.sep
PACKAGE = os.path.dirname(PACKAGE_DIR) + os.sep
LIBRARY = os.path.dirname(os.__file__) + os.sep

_methods, _waits = set[CodeType](), set[CodeType]()
"""The code of communicators' methods, and of methods that wait for one message, by which a stack's frames are recognised."""

_STREAMS = {"allgather_each": "allgather", "exchange_each": "exchange_each"}
"""Collectives of several arrays, and by what name their calls are compared or reported."""

INNERMOST = 8
"""How many frames of a stack are reported, from the innermost."""

WATCHDOG_THREADS = ("hpcai watch", "hpcai ask", "hpcai warn")
"""The first words of the names of threads that watch, which are not reported."""

REPORT_TIMEOUT_FOR_S = 20.0
"""Seconds for which a rank reports that it has waited in vain: its end may take that long."""

_CALLERS = {"threads.py", "background.py", "command.py", "on_all"}
"""Files and methods of this package that run the program's own code. Their frames do not count as a call of a communicator."""

_BLOCKING = {"threading", "queue", "concurrent", "selectors", "asyncio"}
"""Modules of the standard library in which a thread waits for other threads."""

THREADS = 4
"""How many threads are reported; threads in collectives come first."""


def communicator(kind: type[T]) -> type[T]:
    """Decorates a class of communicators, whose methods are then recognised on stacks."""
    functions = [inspect.unwrap(method) for method in vars(kind).values() if isinstance(method, FunctionType)]
    _methods.update(function.__code__ for function in functions)
    return kind


def waits(method: Callable[..., T]) -> Callable[..., T]:
    """Decorates a method that waits for a message, which is then recognised on stacks."""
    _waits.add(method.__code__)
    return method


class ActiveCall(NamedTuple):
    """A collective or message that a thread is in: in words and with its place, as the program called it; the communicator and
    transport on which it is now (a collective may be made of others); the other rank if it is a message.
    """

    text: str
    place: str
    comm: Any
    transport: Any
    peer: int | None = None


def current(frame: FrameType | None, family: list[Any]) -> ActiveCall | None:
    """Return the call on the stack whose innermost frame is `frame`, or None. family: the communicators to search for the owner
    of a message's transport.
    """
    outer, peer, message = None, None, ""
    comm: Any = None
    transport: Any = None
    while frame is not None and frame.f_code.co_filename.startswith(COMM):
        code = frame.f_code
        if code in _methods:
            comm = comm or frame.f_locals["self"]
            if code.co_name in (*checks.KINDS, *_STREAMS):
                outer = frame
        elif code in _waits and comm is None:
            request = frame.f_locals["self"]
            transport, message = request.transport, request.what
            peer = request.key[3] if request.key else None
        frame = frame.f_back
    if outer is not None:
        return ActiveCall(_describe_call(outer, comm), location(frame), comm, comm.transport)
    if transport is None:
        return None
    comm = next((one for one in family if one.transport is transport), None)
    side = "" if peer is None else f" {'to' if 'send' in message else 'from'} rank {transport.ranks[peer]}"
    return ActiveCall(message + side, location(frame), comm, transport, peer)


def is_calling(thread: threading.Thread) -> bool:
    """Whether this thread is in a call of a communicator or of a message."""
    codes = (frame.f_code for frame in _frames(thread) if frame.f_code.co_filename.startswith(COMM))
    return any(_CALLERS.isdisjoint((os.path.basename(code.co_filename), code.co_name)) for code in codes)


def is_blocked(thread: threading.Thread) -> bool:
    """Whether this thread has ended, or waits for other threads, as in `join`. It does not while it starts one."""
    frames = list(_frames(thread))
    inner = list(itertools.takewhile(lambda frame: frame.f_globals.get("__name__", "").partition(".")[0] in _BLOCKING, frames))
    return not frames or (bool(inner) and all(frame.f_code is not threading.Thread.start.__code__ for frame in inner))


def _frames(thread: threading.Thread) -> Iterator[FrameType]:
    """Yield the frames of a thread, innermost first; none if it has ended, since another thread may have its number now."""
    frame = sys._current_frames().get(thread.ident or 0) if thread.is_alive() else None
    while frame is not None:
        yield frame
        frame = frame.f_back


def _describe_call(frame: FrameType, inner: Any) -> str:
    """The call of this frame of a communicator's method, in words; `inner` is the communicator on which it is now."""
    values, name = frame.f_locals, frame.f_code.co_name
    kind = _STREAMS.get(name, name)
    comm, x = values["self"], values.get("x")
    text = checks.describe(kind, x if hasattr(x, "dtype") else None, values.get("op", ""), values.get("root", 0), comm.calls)
    if inner is not comm and kind not in ("split", "split_by_node"):
        text += f", now among {checks.name_ranks(list(inner.transport.ranks))} of them"
    return text


def location(frame: FrameType | None) -> str:
    """The place of a frame: "file:line function"; empty without one."""
    return "" if frame is None else f"{_short(frame.f_code.co_filename)}:{frame.f_lineno} {frame.f_code.co_name}"


def _short(file: str) -> str:
    """A file's path relative to the package's parent, the working directory, or where Python or other packages are installed."""
    here = os.getcwd() + os.sep
    for start in (PACKAGE, here, LIBRARY):
        file = file.removeprefix(start)
    return file.split("site-packages" + os.sep)[-1]


timed_out: dict[int, tuple[float, dict[str, Any]]] = {}
"""For each thread (by its number) that has waited in vain: when it gave up, and its call."""


def record_timeout(found: ActiveCall) -> None:
    """Record that this thread stops waiting in `found` and will end its program; for REPORT_TIMEOUT_FOR_S it is still reported
    as waiting.
    """
    timed_out[threading.get_ident()] = (time.monotonic(), _as_json(found, found.transport.timeout_s))


def snapshot(family: list[Any]) -> dict[str, Any]:
    """This process as JSON values: its calls under way, its stacks (innermost frame first), and the number of calls made; without
    the watch's threads.
    """
    names = {thread.ident: thread.name for thread in threading.enumerate()}
    calls, stacks = [], []
    for ident, frame in sys._current_frames().items():
        name = names.get(ident, "a thread")
        if name.startswith(WATCHDOG_THREADS):
            continue
        found = current(frame, family)
        since, vain = timed_out.get(ident, (0.0, None))
        if vain is not None and time.monotonic() - since < REPORT_TIMEOUT_FOR_S:
            calls.append(vain)
        elif found is not None:
            calls.append(_as_json(found, _waited_s(found)))
        stacks.append((found is None, name != "MainThread", name, lines(frame)))
    return {
        "calls": calls,
        "stacks": [[name, lines] for _, _, name, lines in sorted(stacks)[:THREADS]],
        "made": sum(comm.calls for comm in family),
    }


def _as_json(found: ActiveCall, waited_s: float) -> dict[str, Any]:
    """A call as JSON values, for an answer."""
    path = None if found.comm is None else list(found.comm.path)
    return {
        "text": found.text,
        "place": found.place,
        "path": path,
        "ranks": list(found.transport.ranks[:64]),
        "waited_s": waited_s,
    }


def _waited_s(found: ActiveCall) -> float:
    """Seconds since this call began to wait for others; 0 while it does not wait."""
    since = found.transport.waiting_since if found.comm is None else found.comm.waiting_since
    return time.monotonic() - since if since else 0.0


def lines(frame: FrameType | None) -> list[str]:
    """The places of a stack's innermost frames, innermost first, INNERMOST at most."""
    found: list[str] = []
    while frame is not None and len(found) < INNERMOST:
        if "<frozen " not in frame.f_code.co_filename:
            found.append(location(frame)[:200])
        frame = frame.f_back
    return found
