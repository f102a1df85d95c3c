"""The MPI library, through mpi4py, which no other file imports."""

from __future__ import annotations

import atexit
import functools
import os
import re
import sys
import time
import warnings
from collections.abc import Callable
from typing import Any, NoReturn

from hpcai.comm.launch import launcher, mismatch, pmi
from hpcai.comm.launch.launcher import launch
from hpcai.comm.transport.mpi import ulfm
from hpcai.common import at_end, log
from hpcai.errors import LaunchError

FINALIZED = (
    "MPI has ended in this process and cannot start again: call hpcai.init() before MPI.Finalize()"
)

is_imported_by_hpcai = False
"""Whether `load` has imported mpi4py.MPI before the program did."""


def name() -> str:
    """Return the MPI library's own name and version, such as "Open MPI v5.0.11"."""
    return _name(load())


def name_before_start() -> str:
    """As `name`, in a process that is no rank and will not start MPI."""
    return _name(before_start())


def before_start() -> Any:
    """Return mpi4py.MPI without starting MPI. Raises: ImportError or RuntimeError."""
    import mpi4py

    mpi4py.rc.initialize = False
    from mpi4py import MPI

    return MPI


def _name(MPI: Any) -> str:
    text = MPI.Get_library_version().strip("\0").replace("Version:", " ")
    text = re.sub(r"^MPI VERSION *:", "", text)  # Cray's
    return " ".join(text.splitlines()[0].split(",")[0].split())


@functools.cache
def load() -> Any:
    """Import and return mpi4py.MPI, which starts MPI at the first call.

    Raises: LaunchError if MPI cannot be loaded, or has already ended.
    """
    global is_imported_by_hpcai
    ulfm.prepare()
    if "mpi4py.MPI" not in sys.modules:
        is_imported_by_hpcai = True
        launcher.leave_shell_step()
        pmi.require_launcher()
        if launch().local_rank == 0 and (notice := mismatch.low_locked_memory()):
            log.notice(notice)
    try:
        with pmi.short_lines():
            return _import_and_start()
    except LaunchError:
        raise
    except (ImportError, RuntimeError) as error:
        from hpcai.comm.launch import library_search

        raise LaunchError(library_search.absent(str(error))) from None


def imported() -> Any:
    """Return mpi4py.MPI if anyone has imported it, also while `hpcai torch` hides it; else None."""
    return load() if load.cache_info().currsize else sys.modules.get("mpi4py.MPI")


def _import_and_start() -> Any:
    """Import mpi4py.MPI, start MPI unless it runs, and arrange its end if that falls to hpcai."""
    import mpi4py

    # If the program has imported or configured mpi4py, it has decided who finalizes.
    must_finalize = "mpi4py.MPI" not in sys.modules and mpi4py.rc.finalize is None
    if must_finalize:
        mpi4py.rc.finalize = False
    # Look before MPI starts: a host in C or Fortran may have started it, and MPICH without PMIx
    # aborts the process if it starts under a launcher for PMIx.
    starts_later = must_finalize and _is_default(mpi4py.rc)
    if starts_later:
        mpi4py.rc.initialize = False
    from mpi4py import MPI

    if starts_later:
        mpi4py.rc.initialize = True
        must_finalize = not MPI.Is_initialized()
        if must_finalize and "PMIX_NAMESPACE" in os.environ:
            _require_pmix(MPI)
    if MPI.Is_finalized():
        raise LaunchError(FINALIZED)
    if not MPI.Is_initialized():  # as with mpi4py.rc.initialize = False
        _start(MPI)
        must_finalize = True
    if must_finalize:
        _finalize_at_exit(os.getpid())
    return MPI


def _start(MPI: Any) -> None:
    """Start MPI, unless it would abort or print an error on every rank."""
    if problem := mismatch.missing_gtl(_name(MPI)):
        _refuse(problem)
    vendor, version = MPI.get_vendor()
    is_open_mpi_5 = vendor == "Open MPI" and version >= (5,)
    if is_open_mpi_5 and launch().size > 1 and "PMIX_NAMESPACE" not in os.environ:
        refuse_launcher(MPI, "each process is rank 0 of 1, since this start does not speak PMIx")
    with warnings.catch_warnings():
        # job.py says so once, if it is true
        warnings.filterwarnings("ignore", "suspicious MPI execution environment")
        MPI.Init_thread()


def _is_default(rc: Any) -> bool:
    """Return whether the program's settings of mpi4py would start MPI as this module does."""
    overridden = any(
        f"MPI4PY_RC_{name}" in os.environ for name in ("INITIALIZE", "THREADS", "THREAD_LEVEL")
    )
    return bool(rc.initialize and rc.threads and rc.thread_level == "multiple") and not overridden


def _require_pmix(MPI: Any) -> None:
    """Raise LaunchError if the launcher speaks PMIx and the library does not.

    Cray's MPI does not tell whether it does.
    """
    version_text = MPI.Get_library_version()
    # Libraries of MPI standards before 5.0 start as a single rank instead of aborting.
    aborts = launch().size > 1 or MPI.Get_version() >= (5, 0)
    if (
        "MPICH" in version_text
        and "CRAY" not in version_text
        and "pmix" not in version_text.lower()
        and aborts
    ):
        refuse_launcher(MPI, "it does not speak PMIx, as this launcher does")


def refuse_launcher(MPI: Any, why: str) -> NoReturn:
    """Raise LaunchError on rank 0, naming the launcher to use, and end the other processes.

    why: the present launcher's fault.
    """
    if "TORCHELASTIC_USE_AGENT_STORE" in os.environ:  # also `hpcai torch` sets it
        raise LaunchError(pmi.NO_RANK_ERROR)
    _refuse(mismatch.wrong_launcher(launch(), _name(MPI), why))


def _refuse(message: str) -> NoReturn:
    """Raise LaunchError in one of the processes with this problem, and end the others silently."""
    launched = launch()
    if mismatch.speaks(launched):
        raise LaunchError(message)
    time.sleep(mismatch.head_start_s(launched))
    raise SystemExit(1)


def end_before_finalize(end: Callable[[], None]) -> None:
    """Call a function once: at Python's exit, or earlier if MPI_Finalize begins.

    Either way the last one that was registered runs first. A forked child calls none.
    """
    MPI = load()
    pids = {os.getpid()}

    def end_once(*_: object) -> None:
        if os.getpid() in pids:
            pids.clear()
            end()

    # MPI_Finalize begins by deleting the attributes of MPI_COMM_SELF, which calls `delete_fn`.
    MPI.COMM_SELF.Set_attr(MPI.Comm.Create_keyval(delete_fn=end_once), True)
    atexit.register(end_once)


def _finalize_at_exit(pid: int) -> None:
    """Call MPI_Finalize when the process `pid` exits, unless it might wait for failed ranks.

    mpi4py would call it in forked children too.
    """

    def finalize() -> None:
        MPI = load()
        if os.getpid() != pid or ulfm.enabled():
            return
        if MPI.Is_initialized() and not MPI.Is_finalized():
            MPI.Finalize()

    at_end.functions.append(finalize)
