"""Inspection of this process's threads through their Python frames.

A running collective is on its thread's stack, with its communicator and its arguments. So calls
record nothing and pay nothing.

Only `copy_stacks` touches the frames of other threads. All other code reads its copies.

A *snapshot* is a rank's answer to another rank's watchdog: its calls, stacks and `details`. A
*family* is a world's communicator with all that were split from it. A communicator's *path* is the
sequence of splits that made it, and identifies it on all ranks.
"""

from __future__ import annotations

import gc
import inspect
import itertools
import math
import operator
import os
import re
import sys
import threading
import time
from collections.abc import Callable
from functools import partial
from types import CodeType, FunctionType
from typing import Any, NamedTuple, TypeVar

from hpcai.comm.base.levels import is_level
from hpcai.comm.checking import checks
from hpcai.comm.launch.naming import rank_ranges
from hpcai.common import environment
from hpcai.common.version import PACKAGE_DIR
from hpcai.common.xp import namespace

T = TypeVar("T")

COMM = os.path.join(PACKAGE_DIR, "comm") + os.sep

_OF_TORCH = ("hpcai.torch.", "torch.distributed.", "contextlib")
"""The modules between a PyTorch program and the communicator."""

_OF_LAUNCHERS = re.compile(r"<frozen |hpcai/torch/(__main__|launcher/program)\.py$")
"""The files that run a program, whose frames tell its user nothing."""

PACKAGE = os.path.dirname(PACKAGE_DIR) + os.sep
LIBRARY = os.path.dirname(os.__file__) + os.sep

_methods = set[CodeType]()
"""The code objects of communicators' methods, by which their frames are recognized."""

_waits = set[CodeType]()
"""The code objects of methods that wait for one message."""

_STREAMS = {"compressed_mean_on_gpu": checks.COMPRESSED}
"""The collectives on several arrays, each with the name under which it is reported."""

_OF_ANY_KIND = ("repeat", "reduce_rounding")
"""The methods whose argument `kind` names the collective."""

INNERMOST = 8
"""How many frames of a stack are reported, from the innermost.

An answer must fit watch.ANSWER_BYTES, and a report shows many stacks.
"""

WATCHDOG_THREADS = ("hpcai watch", "hpcai ask", "hpcai warn")
"""The name prefixes of the watchdog's own threads, which are not reported."""

REPORT_TIMEOUT_FOR_S = 20.0
"""How long a rank keeps reporting a call after its timeout: the rank may take that long to end.

The call has left the stack by then, so other ranks would take this rank for the late one.
"""

SETTLING_LOOKS = 15
SETTLING_PAUSE_S = 0.02
"""How often, and at what interval, a rank that is between two waits is looked at again.

Its answer is due within a second.
"""

_CALLERS = {"threads.py", "background.py", "command.py", "heartbeat.py", "on_all"}
"""Files and methods of this package that run the program's own code.

Their frames do not count as a call of a communicator.
"""

_BLOCKING = {"threading", "queue", "concurrent", "selectors", "asyncio"}
"""Modules of the standard library in which a thread waits for other threads."""

_AWAITING = ("hpcai.comm.watchdog.background", "hpcai.torch.backend.", "torch.autograd")
"""Modules in which the main thread may wait for a collective that runs in the background."""

GROUP_MAKERS = ("init_process_group", "new_group")
"""The functions of torch.distributed that make a group.

A wait within one is reported under its name, since the program never made hpcai's inner call.
"""

MAX_COUNTED = 128
"""For how many communicators an answer has the number of calls. It must fit watch.ANSWER_BYTES."""

THREADS = 4
"""How many threads are reported. The main thread and those in a call sort first, and so stay."""

_PINNED = "<pinned by hpcai>"
"""The key under which a frame's `f_locals` holds a second reference to each of its values."""


def communicator(cls: type[T]) -> type[T]:
    """Decorate a communicator class, so that its methods are recognized on stacks."""
    for method in vars(cls).values():
        if isinstance(method, FunctionType):
            # A decorator's wrapper has one code object for all methods, and lacks their arguments.
            _methods.add(inspect.unwrap(method).__code__)
    return cls


def waits(method: Callable[..., T]) -> Callable[..., T]:
    """Decorate a method that waits for a message, so that it is recognized on stacks."""
    _waits.add(method.__code__)
    return method


class Frame(NamedTuple):
    """A copy of a frame, which stays valid while the frame's thread runs on.

    Attributes:
        offset: the position of the running instruction in `code`.
        address: the `id` of the original.
        variables: empty, except where `copy_stacks` says otherwise.
    """

    code: CodeType
    line: int
    offset: int
    module: str
    address: int
    variables: dict[str, Any]


Stack = list[Frame]
"""The frames of a thread, innermost first."""


def copy_stacks(only: int | None = None, inspected: CodeType | None = None) -> dict[int, Stack]:
    """Return the stack of each thread, by the thread's identifier.

    Frames of communicators' methods and of waits come with their local variables. Other frames do
    not, since reading `f_locals` keeps the values alive until the function returns.

    Args:
        only: the identifier of the one thread to copy.
        inspected: code whose frames come with their local and global variables.
    """
    copies: dict[int, Stack] = {}
    for ident, frame in _without_gc(sys._current_frames).items():
        while frame is not None and only in (None, ident):
            code = frame.f_code
            variables = {}
            if code is inspected:
                variables = {**frame.f_globals, **_without_gc(partial(getattr, frame, "f_locals"))}
            elif code in _methods or code in _waits:
                # Before Python 3.13 each read overwrites the values of the last read. Freeing one
                # of them there could run a finalizer, with the same effect as a garbage collection.
                live = _without_gc(partial(getattr, frame, "f_locals"))
                # The copy leaves out the previous copy, or each read would lengthen a chain of
                # them.
                variables = live[_PINNED] = {**live, _PINNED: None}
            module = str(frame.f_globals.get("__name__"))
            copy = Frame(code, frame.f_lineno, frame.f_lasti, module, id(frame), variables)
            copies.setdefault(ident, []).append(copy)
            frame = _without_gc(partial(getattr, frame, "f_back"))
    return copies


def _without_gc(read: Callable[[], T]) -> T:
    """Return `read()`, during which no garbage is collected. `read` must be written in C.

    Python 3.11 may collect at any allocation, also while it holds a raw pointer into another
    thread's stack, or the lock of its threads. If a finalizer then releases the GIL, that thread
    runs on, and the process crashes or hangs.

    One C call runs all the steps, so no other thread gets the GIL between them. As separate
    statements they would race with the program's `gc.enable` and `gc.disable`, with a fork, and
    with the watchdog's other threads.
    """
    results: list[Any] = []
    enable_if_it_was = itertools.compress([gc.enable], results)  # lazily reads results[0]
    steps = map(operator.call, itertools.chain([gc.isenabled, gc.disable, read], enable_if_it_was))
    try:
        results.extend(steps)
    finally:
        results.extend(steps)  # the last step, if `read` has raised
    # Popped, since it may hold this very frame: the cycle would keep the program's variables alive.
    return results.pop(2)


def of_thread(ident: int | None, inspected: CodeType | None = None) -> Stack:
    """Return one thread's stack from `copy_stacks`; empty if no thread has this identifier."""
    # An unstarted thread's identifier is None, which `copy_stacks` would take for all threads.
    return copy_stacks(ident or 0, inspected).get(ident or 0, [])


def is_handling_exception(ident: int) -> bool:
    """Return whether a thread is in an `except`, or in a `finally` that an exception reached."""
    exception = _without_gc(sys._current_exceptions).get(ident)
    return exception not in (None, (None, None, None))  # Python 3.11 gives a tuple


class ActiveCall(NamedTuple):
    """The collective or message that a thread is in.

    Attributes:
        text, location: the call as the program made it.
        comm, transport: where the call is now, since a collective may consist of other collectives.
        peer: the other rank of a message.
        number: of a collective, how many `comm` has begun.
    """

    text: str
    location: str
    comm: Any
    transport: Any
    peer: int | None = None
    number: int | None = None


def current(stack: Stack, family: list[Any]) -> ActiveCall | None:
    """Return the call on this stack, or None.

    family: the communicators to search for the owner of a message's transport.
    """
    outermost_call_frame = None
    peer = None
    message = ""
    comm: Any = None
    transport: Any = None
    # Only the innermost run of hpcai's frames counts. If other code runs within a call, such as a
    # finalizer, the thread is in that code and is not waiting.
    within = list(itertools.takewhile(lambda f: f.code.co_filename.startswith(COMM), stack))
    callers = stack[len(within) :]
    for frame in within:
        code = frame.code
        if code in _methods:
            # The innermost communicator is the one that waits, but the outermost collective is the
            # one that the program called.
            comm = comm or frame.variables["self"]
            if code.co_name in (*checks.KINDS, *_STREAMS, *_OF_ANY_KIND):
                outermost_call_frame = frame
        # Frames come innermost first, so this is the wait. A collective around it takes precedence
        # below.
        elif code in _waits and comm is None:
            request = frame.variables["self"]
            transport = request.transport
            message = request.activity
            # The key of a reusable request holds the peer. An inbox or an exchange has no single
            # peer.
            if request.key:
                _activity, _address, _nbytes, peer, _lane = request.key
            else:
                peer = getattr(request, "peer", None)
    place = location(outside_torch(callers))
    if outermost_call_frame is not None:
        text = _describe_call(outermost_call_frame, comm)
        call = ActiveCall(text, place, comm, comm.transport, number=comm.calls)
    elif transport is None:
        return None
    else:
        comm = next((member for member in family if member.transport is transport), None)
        if peer is not None:
            direction = "to" if "send" in message else "from"
            message += f" {direction} rank {transport.ranks[peer]}"
        call = ActiveCall(message, place, comm, transport, peer)
    return call._replace(text=group_maker(callers) or call.text)


def _is_of_torch(frame: Frame) -> bool:
    return frame.module.startswith(_OF_TORCH)


def group_maker(stack: Stack) -> str:
    """Return the function of torch.distributed in which this stack makes a group; else ""."""
    for frame in itertools.takewhile(_is_of_torch, stack):
        if frame.code.co_name in GROUP_MAKERS:
            return frame.code.co_name
    return ""


def outside_torch(stack: Stack) -> Frame | None:
    """Return the frame that has called torch.distributed, or the innermost if there is none.

    Users need the line of their own program, not one of the wrappers between it and hpcai.
    """
    caller = next(itertools.filterfalse(_is_of_torch, stack), None)
    # A frame of hpcai's own comm package would tell the user no more than the innermost one.
    is_program = caller is not None and not caller.code.co_filename.startswith(COMM)
    return caller if is_program or not stack else stack[0]


def is_calling(thread: threading.Thread) -> bool:
    """Return whether the thread is in a call of a communicator or of a message.

    The guard asks this before it lets another thread call. The stack is read because calls on the
    fast path leave no other trace.
    """
    for frame in _frames(thread):
        code = frame.code
        if not code.co_filename.startswith(COMM):
            continue
        if os.path.basename(code.co_filename) not in _CALLERS and code.co_name not in _CALLERS:
            return True
    return False


def is_native(thread: threading.Thread) -> bool:
    """Return whether a library started the thread, and not Python's `threading`.

    JAX runs callbacks on any thread of its pool, so the guard must not compare those across ranks.
    """
    return isinstance(thread, threading._DummyThread)


def is_blocked(thread: threading.Thread) -> bool:
    """Return whether the thread has ended or waits for other threads, as in `join`.

    `Thread.start` waits too, but only for a moment, after which the thread may make calls. So it
    does not count.
    """
    frames = _frames(thread)
    if not frames:
        return True
    blocking = list(itertools.takewhile(_is_in_blocking_module, frames))
    is_starting = any(frame.code is threading.Thread.start.__code__ for frame in blocking)
    return bool(blocking) and not is_starting


def _is_in_blocking_module(frame: Frame) -> bool:
    return frame.module.partition(".")[0] in _BLOCKING


def _frames(thread: threading.Thread) -> Stack:
    """Return the frames of a thread.

    A thread that has ended has none: another thread may have its identifier now.
    """
    # `is_alive` of a native thread may raise once its callback has returned.
    is_alive = thread in threading.enumerate() if is_native(thread) else thread.is_alive()
    return of_thread(thread.ident) if is_alive else []


def _describe_call(frame: Frame, inner: Any) -> str:
    """Describe the call in this frame of a communicator's method.

    inner: the communicator on which the call is now.
    """
    values = frame.variables
    name = frame.code.co_name
    kind = values["kind"] if name in _OF_ANY_KIND else _STREAMS.get(name, name)
    comm = values["self"]
    x = values.get("x")
    array = x if isinstance(x, namespace(x).ndarray) else None
    # The arguments may not have been checked yet, so nothing is assumed about their types.
    op = values.get("op")
    root = values.get("root", 0)
    op_name = op if isinstance(op, str) else ""
    text = checks.describe(kind, array, op_name, root if checks.is_integer(root) else 0, comm.calls)
    # A collective may run in parts, such as on a node, and then waits for only some ranks. But in a
    # split the inner communicator is the new one, and no part of the call.
    if inner is not comm and kind not in ("split", "split_by_node"):
        text += f", now among {rank_ranges(inner.transport.ranks)} of them"
    return text


def location(frame: Frame | None) -> str:
    """Return a frame's "file:line function"; empty for None."""
    if frame is None:
        return ""
    return f"{_short_path(frame.code.co_filename)}:{frame.line} {frame.code.co_name}"


def _short_path(file: str) -> str:
    """Strip the package's parent, the working directory or a library's folder from a path."""
    # The standard library comes first, since Python may be installed within one of the other two.
    for start in (LIBRARY, PACKAGE, os.getcwd() + os.sep):
        file = file.removeprefix(start)
    return file.split("site-packages" + os.sep)[-1]


timed_out: dict[int, tuple[float, dict[str, Any]]] = {}
"""For each thread whose wait has timed out, by identifier: the time of the timeout, and the call.
"""


details: dict[str, Callable[[], Any]] = {}
"""What a snapshot tells besides calls and stacks. Any thread may call these functions.

Modules register their own, since most of them import this one and so cannot be imported here.

"gpu" is set by streams.py, "signals" by signal_log.py, and "program", "may_save" and
"exit_code" by ended_peers.py. "step" and "collectives" are described in step_warnings.py, and
"foreign" in foreign_waits.py. background.py and computing.py add one each.
"""


def record_timeout(call: ActiveCall, is_reporting: bool = False) -> None:
    """Record that this thread's call has timed out.

    The thread is still reported as waiting: while it `is_reporting`, and after that for
    REPORT_TIMEOUT_FOR_S. Otherwise a rank that times out a moment later would blame this one.
    """
    since = math.inf if is_reporting else time.monotonic()
    timed_out[threading.get_ident()] = (since, _as_json(call, call.transport.timeout_s))


def snapshot(family: list[Any]) -> dict[str, Any]:
    """Return this process's running calls, its stacks and its count of calls, as JSON values.

    Stacks begin with the innermost frame, and the watchdog's own threads are left out. A rank in a
    collective that does not wait gets a moment to wait again: ranks time out together, and one that
    has not recorded its timeout yet would seem late.
    """
    state = _present_state(family)
    for _ in range(SETTLING_LOOKS):
        running = (frame.code for stack in copy_stacks().values() for frame in stack)
        if any(call["waited_s"] for call in state["calls"]) or _methods.isdisjoint(running):
            break
        time.sleep(SETTLING_PAUSE_S)
        state = _present_state(family)
    return state


def _present_state(family: list[Any]) -> dict[str, Any]:
    """Return this rank's calls in progress and its threads' stacks, for a stall report."""
    names = {thread.ident: thread.name for thread in threading.enumerate()}
    calls = {}
    stacks = []
    for ident, stack in copy_stacks().items():
        name = names.get(ident, "a thread")
        if name.startswith(WATCHDOG_THREADS):
            continue
        call = current(stack, family)
        timed_out_at, timed_out_call = timed_out.get(ident, (0.0, None))
        # The record wins over the stack, on which a call that has timed out no longer waits.
        if timed_out_call is not None and time.monotonic() - timed_out_at < REPORT_TIMEOUT_FOR_S:
            calls[ident] = dict(timed_out_call)
        elif call is not None:
            calls[ident] = _as_json(call, _waited_s(call))
        # The main thread sorts first, then the threads in a call.
        stacks.append((name != "MainThread", call is None, name, lines(stack)))
    told = {name: read() for name, read in list(details.items())}
    # A program that computes beside its call may still make the call that others wait for.
    if not told.get("computes") and (blocking := _blocking_call(calls)):  # for deadlock.py
        blocking["blocks"] = True
        # Without the communicators of nodes and rails (base/levels.py), so that the ranks of a node
        # give the same answer, which their contact relays once.
        counts = sorted((list(comm.path), comm.calls) for comm in family if not is_level(comm))
        told["begun"] = {str(path): count for path, count in counts[:MAX_COUNTED]}
    return {
        "calls": list(calls.values()),
        "stacks": [[name, lines] for _, _, name, lines in sorted(stacks)[:THREADS]],
        "made": sum(comm.calls for comm in family),
        "details": told,
    }


def settled_s(timeout_s: float) -> float:
    """Return how long a wait must have lasted to count in a deadlock: ranks answer one by one."""
    # The fractions lie below the tenth of the timeout at which the warning comes, so that the
    # warning can already name a deadlock. The 5 s do the same for a long timeout, whose warning
    # comes at timeouts.WARNING_S.
    of_job_s = float(environment.value_of("TIMEOUT_S") or math.inf)  # which warnings follow
    return min(5.0, timeout_s / 20, of_job_s / 20)


def _blocking_call(calls: dict[int, dict[str, Any]]) -> dict[str, Any] | None:
    """Return the long wait without which the program cannot go on. calls: by thread.

    A call in the background gets the place at which the main thread waits for it.
    """
    main = threading.main_thread()
    call = calls.get(main.ident or 0)
    # With several calls in the background, it is unknown which one the main thread waits for.
    if call is None and len(calls) == 1:
        # With the variables of `Condition.wait`, whose `timeout` is read below.
        stack = of_thread(main.ident, threading.Condition.wait.__code__)
        frames = list(itertools.filterfalse(_is_in_blocking_module, stack))
        if frames and frames[0].module.startswith(_AWAITING):
            (call,) = calls.values()
            outside = (each for each in frames if not each.module.startswith(("hpcai.", "torch.")))
            call["place"] = location(next(outside, None)) or call["place"]
            # Certain only in a `Condition.wait` without a timeout. A wait with one will end. DDP
            # waits in C++, where hpcai cannot see for what; the default of 0 stands for that case.
            call["is_suspected"] = stack[0].variables.get("timeout", 0) is not None
    # Without a path, other ranks cannot tell in which communicator the call waits.
    if call is None or call["path"] is None or call["waited_s"] < settled_s(call["timeout_s"]):
        return None
    # Another thread may yet make the call that ranks wait for. Most daemons only serve a library,
    # so a busy one only turns the verdict into a suspicion. But "hpcai callbacks" runs the
    # program's callbacks of futures, and a Timer looks blocked although it wakes by itself.
    for thread in threading.enumerate():
        if thread is not main and (isinstance(thread, threading.Timer) or not is_blocked(thread)):
            if not thread.daemon or thread.name == "hpcai callbacks":
                return None
            # hpcai's other threads only carry out what the program has already started.
            if not thread.name.startswith("hpcai"):
                call["is_suspected"] = True
    return call


def _as_json(call: ActiveCall, waited_s: float) -> dict[str, Any]:
    """Return a call as JSON values, for an answer."""
    path = None if call.comm is None else list(call.comm.path)
    values = {
        "text": call.text,
        "place": call.location,
        "path": path,
        "ranks": rank_ranges(call.transport.ranks),
        "waited_s": waited_s,
        "timeout_s": getattr(call.transport, "timeout_s", math.inf),
    }
    if call.peer is not None:
        values["peer"] = int(call.transport.ranks[call.peer])
    if call.number is not None:
        values["number"] = call.number
    return values


def _waited_s(call: ActiveCall) -> float:
    """Return the seconds since the call began to wait for other ranks; 0 while it does not wait."""
    # The communicator also knows of waits in shared memory, which its transport does not see.
    since = call.transport.waiting_since if call.comm is None else call.comm.waiting_since
    return time.monotonic() - since if since else 0.0


def lines(stack: Stack) -> list[str]:
    """Return the locations of a stack's INNERMOST innermost frames, innermost first.

    Each is cut short, so that a long path cannot make the answer exceed watch.ANSWER_BYTES.
    """
    shown = [frame for frame in stack if not _OF_LAUNCHERS.search(frame.code.co_filename)]
    return [location(frame)[:200] for frame in shown[:INNERMOST]]
