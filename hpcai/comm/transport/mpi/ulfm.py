"""ULFM, MPI's extension for surviving a rank failure, and the settings that Open MPI needs for it.

All settings are made in the environment before MPI starts, so that users need no option but
`mpirun --with-ft ulfm`.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import re
import signal
import time
from pathlib import Path
from typing import Any

from hpcai.comm.launch import host
from hpcai.errors import RanksLost

ENABLED = "OMPI_MCA_mpi_ft_enable"
"""The environment variable that mpirun --with-ft ulfm sets."""

COLLECTIVES = "OMPI_MCA_coll"
"""The environment variable that selects Open MPI's collective components."""

TRANSPORTS = "OMPI_MCA_btl"
"""The environment variable that selects Open MPI's transport components."""

PR_SET_PDEATHSIG = 1
"""The operation of the system call prctl that sets the signal for the parent's end (Linux)."""

LAST_RANK_POLLS = 30
"""How often a rank that ends the job checks, every 0.01 s, whether it is the last survivor."""

QUIET_S = 0.25
"""New ranks are started after this long without a failure.

Ranks often fail within moments of one another. If a rank fails while Open MPI starts others, Open
MPI and its launcher hang.
"""

RECOVERABLE = "state_base_recoverable"
"""The launcher's parameter without which the end of a spawned rank fails the job."""

GIVEN_UP = (
    "; the ranks that are left went on without this communicator: take Trained.comm, or "
    "hpcai.init()"
)
"""The end of the error of a call on a communicator that has lost ranks."""


def enabled() -> bool:
    """Return whether the launcher lets ranks survive a rank failure."""
    return os.environ.get(ENABLED) == "1"


def is_offered_by(library: str) -> bool:
    """Return whether a library of this version text has ULFM: Open MPI 5 or later."""
    return re.search(r"Open MPI(?! v[1-4]\.)", library) is not None


def prepare() -> None:
    """Configure Open MPI for ULFM, if that is enabled. Call it before MPI starts.

    It excludes coll/han, which gives wrong sums without an error after a failure
    (open-mpi/ompi#11794), and btl/sm, which, unlike a TCP connection, does not break when a rank
    ends. Ranks that share memory reduce arrays without either component. It also makes this rank
    end with its launcher.
    """
    if not enabled():
        return
    chosen = os.environ.get(COLLECTIVES, "")
    if not chosen or (chosen.startswith("^") and not _without_han(chosen)):
        os.environ[COLLECTIVES] = _excluding("han", chosen or _site_choice("coll"))
    os.environ.setdefault(TRANSPORTS, _excluding("sm", _site_choice("btl")))
    _end_with_launcher()


def _site_choice(framework: str) -> str:
    """Return the components that the site's file of parameters lists, which a variable would hide.

    mpirun turns the user's own file into variables.
    """
    folder = os.environ.get("OPAL_SYSCONFDIR") or f"{os.environ.get('OMPI_LIBDIR_LOC')}/../etc"
    with contextlib.suppress(OSError, IndexError):
        text = Path(folder, "openmpi-mca-params.conf").read_text(errors="replace")
        return re.findall(rf"^ *{framework} *= *([\w^,]*)", text, re.MULTILINE)[-1]
    return ""


def _excluding(component: str, chosen: str) -> str:
    """Return a list of components without this one. A leading ^ negates a list."""
    others = [name for name in chosen.lstrip("^").split(",") if name not in ("", component)]
    if chosen and not chosen.startswith("^"):
        return ",".join(others)
    return "^" + ",".join([*others, component])


def _end_with_launcher() -> None:
    """Have the kernel kill this process when its parent, the launcher, ends.

    Otherwise the launcher's end would resume a frozen rank. That rank would take the other ranks'
    end for a failure, and continue on its own in the files of the restarted run.
    """
    parent = os.getppid()
    libc = ctypes.CDLL(None)
    if hasattr(libc, "prctl"):
        libc.prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
        if os.getppid() != parent:  # the launcher ended before prctl took effect
            os._exit(RanksLost.exit_code)


def why_not(library: str, growing: bool = False) -> str:
    """Return why ranks cannot survive a failure here, or (`growing`) be spawned; else empty."""
    if not is_offered_by(library):
        return (
            f"{library} cannot go on without a failed rank; use Open MPI 5, or go on from "
            "checkpoints with --resume auto"
        )
    if not enabled() or (growing and not _launcher_has(RECOVERABLE)):
        option = f" --prtemca {RECOVERABLE} 1" if growing else ""
        return (
            "the launcher would end all ranks when one fails; start with mpirun --with-ft "
            f"ulfm{option}"
        )
    if not _without_han(os.environ.get(COLLECTIVES, "")):
        return "Open MPI's coll/han gives wrong sums after a failure; leave it out of --mca coll"
    return ""


def is_failure(MPI: Any, error: Any) -> bool:
    """Return whether an MPI error reports a rank failure.

    Under ULFM, errors of no particular class count too, since Open MPI's collectives sometimes end
    with such an error.
    """
    failures = [MPI.ERR_PROC_FAILED, MPI.ERR_PROC_FAILED_PENDING, MPI.ERR_REVOKED]
    if enabled():
        failures += [MPI.ERR_OTHER, MPI.ERR_INTERN, MPI.ERR_UNKNOWN]
    return error.Get_error_class() in failures


def _launcher_has(name: str) -> bool:
    """Return False if the launcher runs on this host and lacks the parameter `name`.

    The launcher does not pass it on to ranks, so this reads its command line and environment.
    """
    folder = Path(f"/proc/{os.getppid()}")
    if not host.name(os.getppid()).startswith(("prterun", "mpirun", "mpiexec")):
        return True
    try:
        arguments = (folder / "cmdline").read_text().split("\0")
        if name in arguments:
            return True
        variables = (folder / "environ").read_text().split("\0")
        return f"PRTE_MCA_{name}=1" in variables
    except OSError:
        return True


def _without_han(chosen: str) -> bool:
    """Return whether this list of components, where ^ negates the list, leaves out coll/han."""
    names = chosen.lstrip("^").split(",")
    if chosen.startswith("^"):
        return "han" in names
    return bool(chosen) and "han" not in names


def is_last(transport: Any) -> bool:
    """Return whether all other ranks of the communicator have failed.

    MPI notices that only after a moment of progress.
    """
    for _ in range(LAST_RANK_POLLS):
        with contextlib.suppress(transport.MPI.Exception):
            transport.comm.Iprobe()  # only so that MPI makes progress
        with contextlib.suppress(transport.MPI.Exception, NotImplementedError):
            if transport.comm.Get_failed().Get_size() >= transport.comm.size - 1:
                return True
        time.sleep(0.01)
    return False
