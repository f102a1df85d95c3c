"""Every name of another library that hpcai replaces, and the one function that does it.

A patch is the last resort, after the library's public hook and after a warning that names the line
to add. To add one, write its row here, call `apply` where the feature starts, and run
`python docs/tables.py`, which writes docs/reference/process.md from the rows.
"""

from __future__ import annotations

import importlib
from collections.abc import Callable
from typing import Any, NamedTuple

from hpcai.core import importing, log
from hpcai.errors import LaunchError


class Patch(NamedTuple):
    """Replacements that belong together: all of them are made, or none.

    Attributes:
        targets: what is replaced, each as "module:attribute" or "module:Class.attribute". Targets
            with the same last name are one object, and get one replacement.
        when: what applies the patch.
        reason: what the replacements are for.
        tested: the library, and its versions that are tested.
        without: what happens without the patch.
        refuses: whether a missing name is an error. Otherwise it is a warning.
        needs: other names that the replacements use, written as the targets are.
    """

    targets: tuple[str, ...]
    when: str
    reason: str
    tested: str
    without: str
    refuses: bool = False
    needs: tuple[str, ...] = ()


PYTHON = "Python 3.11 to 3.14"
MPI4PY = "mpi4py 4.0 to 4.1"
TORCH = "PyTorch 2.6 to 2.15"

IMPORT = "`import hpcai`"
COMMAND = "`hpcai torch`"

PATCHES = {
    "signals of spawned workers": Patch(
        targets=(
            "multiprocessing.util:spawnv_passfds",
            "multiprocessing.process:_current_process._config",
        ),
        when=IMPORT,
        reason="When `multiprocessing` starts an interpreter, the worker gets a filter for a "
        "scheduler's signals. Outside a run every signal acts as without hpcai",
        tested=PYTHON,
        without="a scheduler's signal may end spawned workers before the checkpoint",
    ),
    "signals of DataLoader workers": Patch(
        targets=("torch.utils.data._utils.signal_handling:_set_worker_signal_handlers",),
        when="the first worker of a process that has imported hpcai and PyTorch",
        reason="A worker sets its own handler for SIGTERM, and then gets the filter back",
        tested=TORCH,
        without="a scheduler's SIGTERM may end a DataLoader's workers before the checkpoint",
    ),
    "delayed signal handlers": Patch(
        targets=("_signal:signal", "_signal:getsignal"),
        when=f"{COMMAND}, the first process group over hpcai, `hvd.init`, or a Trainer's training",
        reason="As with Gloo, the program's signal handlers run after a collective and not within "
        "it, so they may make collectives. `signal.signal` and `signal.getsignal` call these two",
        tested=PYTHON,
        without="a signal handler that makes a collective may fail or deadlock",
    ),
    "MPI's start and end": Patch(
        targets=("mpi4py.MPI:Init", "mpi4py.MPI:Init_thread", "mpi4py.MPI:Finalize"),
        when=COMMAND,
        reason="They do nothing while the program runs, since MPI runs before and after it",
        tested=MPI4PY,
        without="a program that starts or finalizes MPI itself fails",
    ),
    "exit functions": Patch(
        targets=("atexit:register",),
        when=COMMAND,
        reason="Notes which exit functions are the program's. After `torch.multiprocessing.spawn` "
        "they run only on the rank that plays the parent",
        tested=PYTHON,
        without="the exit functions of a program that spawns would run on every rank",
        refuses=True,
    ),
    "immediate exit": Patch(
        targets=("os:_exit",),
        when=COMMAND,
        reason="Waits for the other ranks and finalizes MPI. In a spawned function it ends only "
        "the function",
        tested=PYTHON,
        without="the launcher kills all ranks when one calls os._exit(0)",
    ),
}

_is_applied: dict[str, bool] = {}
"""The outcome of each patch that was tried."""

_originals: dict[str, dict[str, Any]] = {}
"""What the targets of each applied patch were before."""


def apply(name: str, /, **replacers: Callable[[Any], Any]) -> bool:
    """Apply the patch of this name unless it has been tried, and return whether it is in place.

    Each keyword is the last name of a target. Its function takes the original, and returns the
    replacement.

    Raises: LaunchError if a name is missing, and the patch's row refuses that.
    """
    if name in _is_applied:
        return _is_applied[name]
    patch = PATCHES[name]
    if missing := [path for path in (*patch.targets, *patch.needs) if not _exists(path)]:
        _report_missing(patch, missing[0])
        _is_applied[name] = False
        return False

    originals = {target: getattr(*locate(target)) for target in patch.targets}
    by_last_name = {locate(target)[1]: original for target, original in originals.items()}
    replacements = {key: replacers[key](original) for key, original in by_last_name.items()}
    for target in patch.targets:
        owner, key = locate(target)
        setattr(owner, key, replacements[key])
    _originals[name] = originals
    _is_applied[name] = True
    log.info("patched %s (%s)", ", ".join(map(dotted, patch.targets)), name)
    return True


def undo(name: str) -> None:
    """Put the originals back, if the patch is in place. It may then be applied again."""
    for target, original in _originals.pop(name, {}).items():
        setattr(*locate(target), original)
        _is_applied.pop(name, None)


def locate(path: str) -> tuple[Any, str]:
    """Return the object that holds a target, and the target's last name. Imports its module.

    >>> locate("threading:Thread.run")
    (<class 'threading.Thread'>, 'run')
    """
    module, _, attributes = path.partition(":")
    *outer, last = attributes.split(".")
    owner = importlib.import_module(module)
    for attribute in outer:
        owner = getattr(owner, attribute)
    return owner, last


def dotted(path: str) -> str:
    """Return a target as a program spells it."""
    return path.replace(":", ".")


def _exists(path: str) -> bool:
    try:
        return hasattr(*locate(path))
    except (ImportError, AttributeError):
        return False


def _report_missing(patch: Patch, path: str) -> None:
    """Refuse, or warn on the job's first rank."""
    advice = f"install a tested version: {patch.tested}"
    if patch.refuses:
        raise LaunchError(
            f"expected {dotted(path)}, got a version without it, in which {patch.without}; {advice}"
        )
    if importing.launcher_rank() in (None, "0"):
        log.warn(f"{dotted(path)} is missing in this version, so {patch.without}; {advice}")
