"""Whether the main thread waits in another library: in mpi4py, or for PyTorch's group or future.

Such a call is native code, and has no frame. So its name is read from the caller's bytecode. That
is a guess, which only words a report, and never ends a job.
"""

from __future__ import annotations

import ctypes
import dis
import inspect
import threading
import time
from typing import Any

from hpcai.comm.watchdog import stacks
from hpcai.common.log import advisory

MPI4PY = "mpi4py's "
"""How the description of one of mpi4py's calls begins."""

AMBIGUOUS = {"send", "recv", "wait", "barrier", "gather", "scatter", "reduce", "scan", "test"}
"""Methods of mpi4py whose names sockets, tensors or PyTorch's handles have too.

For these the name is not enough, and the type of the object is checked.
"""

MPI: Any = None
"""mpi4py's module, once MPI runs. `hpcai torch` keeps it out of sys.modules."""

mpi4py_advice = ""
"""What `hpcai torch` adds to the report of a wait in mpi4py."""

_probes: set[float] = set()
"""The time of the last `probe`, until the main thread runs Python again."""


@advisory()
def probe() -> None:
    """Have the main thread empty `_probes` at its next bytecode, which runs no code in Python.

    Stacks alone could not tell one long call from a loop of short ones.
    """
    # One at a time: the oldest unanswered probe tells how long the native call has lasted.
    if not _probes:
        _probes.add(time.monotonic())
        python = ctypes.pythonapi
        probes = ctypes.py_object(_probes)
        python.Py_IncRef(probes)  # the call may outlive this module
        is_queue_full = python.Py_AddPendingCall(python.PySet_Clear, probes)
        # Nothing would clear the probe, and the thread would seem to wait forever.
        if is_queue_full:
            _probes.clear()


def native_s() -> float:
    """Return for how long the main thread has been in one native call, at least."""
    return max((time.monotonic() - since for since in _probes.copy()), default=0.0)


@advisory()
def describe(min_s: float) -> str | None:
    """Return the call and its place, if the main thread has waited in it for so long."""
    if native_s() < min_s:
        return None
    stack = stacks.of_thread(threading.main_thread().ident)
    frame = stack[0]
    if frame.module.startswith("hpcai."):
        return None  # hpcai's own waits have timeouts
    # These functions are Python and have frames, so no bytecode need be read.
    if maker := stacks.group_maker(stack):
        return f"PyTorch's {maker} at {stacks.location(stacks.outside_torch(stack))}"
    names = _callee(frame)
    if names and _is_of_mpi4py(names, frame):
        return f"{MPI4PY}{names[-1]} at {stacks.location(frame)}"
    # A native `wait` can be for anything. It counts only while background calls are under way, and
    # the program has not told hpcai that it waits for them.
    if {"wait", "_wait_all"}.intersection(names) and stacks.details["computes"]():
        return f"a future at {stacks.location(frame)}"
    return None


def _callee(frame: stacks.Frame) -> list[str]:
    """Return the names by which the frame makes its call, such as ["self", "comm", "bcast"]."""
    done: list[Any] = [op for op in dis.get_instructions(frame.code) if op.offset <= frame.offset]
    # The loads that spell the callee begin at the same source position as the call, and those of
    # the arguments do not. Only strings count, since other constants are no names.
    call = done[-1].positions
    return [
        op.argval
        for op in done
        if op.opname.startswith("LOAD_")
        and isinstance(op.argval, str)
        and (op.positions.lineno, op.positions.col_offset) == (call.lineno, call.col_offset)
    ]


def _is_of_mpi4py(names: list[str], frame: stacks.Frame) -> bool:
    """Return whether the names from `_callee` seem to be a call of mpi4py that waits for ranks."""
    kinds = (MPI.Comm, MPI.Request, MPI.Win)
    *owners, method = names
    if names[-2:] == ["File", "Open"]:  # only Open: reads and writes may rightly take long
        return True
    # Cartcomm has the methods of Intracomm and of topologies, which Comm lacks.
    if not any(hasattr(kind, method) for kind in (MPI.Cartcomm, *kinds)):
        return False
    if method not in AMBIGUOUS or "mpi" in owners:  # Communicator.mpi is a property
        return True
    # The program's variables are read only now, since reading them keeps their values alive.
    stack = stacks.of_thread(threading.main_thread().ident, inspected=frame.code)
    owner: Any = next(each for each in stack if each.code is frame.code).variables.get(names[0])
    for name in names[1:]:
        if type(owner) in (list, tuple) and owner:  # as in requests[0].wait()
            owner = owner[0]
        # Not `isinstance`, which reads `__class__` and so could run a proxy's code on this thread.
        if issubclass(type(owner), kinds):
            return True
        owner = inspect.getattr_static(owner, name, None)  # runs none of the program's code
    return False
