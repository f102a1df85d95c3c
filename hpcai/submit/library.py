"""`python -m hpcai.submit.library COMMAND`: prints the version text of the command's MPI library.

That is the library to which an executable is linked, and else Python's. The launcher must fit it:
under another MPI's, each rank runs alone and the job ends with 0.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import re
import shutil
import sys
from collections.abc import Sequence
from pathlib import Path

from hpcai.comm import library as of_python
from hpcai.comm.launch import library_search
from hpcai.submit.host_commands import query

MAX_VERSION_BYTES = 8192
"""MPI_MAX_LIBRARY_VERSION_STRING of MPICH, which has the largest."""

_LINKED = re.compile(r"^\s*libmpi(?:ch|_cray|_[a-z]+_\d+)?\.so\S* => (/.*) \(0x", re.MULTILINE)
"""A line of ldd for MPI's C library. Cray's are named by their compiler, as in libmpi_gnu_123."""


def is_python(command: Sequence[str]) -> bool:
    """Return whether a command surely runs in Python.

    Such a command uses mpi4py's library, so its executable need not be inspected.
    """
    name = Path(_executable(command)).name
    return name in ("-m", "hpcai") or name.endswith(".py") or name.startswith("python")


def linked(command: Sequence[str]) -> Path | None:
    """Return the MPI library to which a command's executable is linked, if it is to one.

    A shell script, or a program that loads MPI at run time, shows none.
    """
    path = None if is_python(command) else shutil.which(_executable(command))
    match = _LINKED.search(query("ldd", path)[0]) if path else None
    return Path(match[1]) if match else None


def mpirun_of(library: Path, version: str) -> Path | None:
    """Return the mpirun that was installed with a library."""
    suffix = "openmpi" if "Open MPI" in version else "mpich"  # Debian has both in /usr/bin
    # The library lies in PREFIX/lib, or one level deeper, as in Debian's /usr/lib/x86_64-linux-gnu.
    # ldd may name a link outside that installation, hence resolve().
    for prefix in library.resolve().parents[1:3]:
        # The suffix comes first, since Debian's plain mpirun may be that of the other MPI.
        for name in (f"mpirun.{suffix}", "mpirun"):
            mpirun = prefix / "bin" / name
            # Above a library that a program brings along, there may lie another MPI's launcher.
            if os.access(mpirun, os.X_OK) and fits(str(mpirun), version) is not False:
                return mpirun
    return None


def fits(mpirun: str, version: str) -> bool | None:
    """Return whether a launcher is of a library's family; None if it does not tell its own.

    Older versions of Open MPI give the name of their runtime, OpenRTE. A path without a slash is
    the name of a function of bash, which cannot be asked from here.
    """
    text = query(mpirun, "--version")[0] if os.sep in mpirun else ""
    family = re.search(r"(Open MPI|OpenRTE)|HYDRA|Intel\(R\) MPI", text)
    return bool(family[1]) == ("Open MPI" in version) if family else None


def _executable(command: Sequence[str]) -> str:
    """Return the program of a command, which may stand after `env` and its assignments.

    env itself is linked to no MPI, and would hide the program's library.
    """
    is_after_env = bool(command) and Path(command[0]).name == "env"
    words = [word for word in command[1:] if "=" not in word] if is_after_env else command
    return words[0] if words else ""


def version(command: Sequence[str]) -> str:
    """Return the text of MPI_Get_library_version, which needs no MPI_Init. Raises: SystemExit."""
    if library := linked(command):
        # AttributeError: a library from before MPI 3 lacks the function.
        with contextlib.suppress(OSError, AttributeError):
            text = ctypes.create_string_buffer(MAX_VERSION_BYTES)
            ctypes.CDLL(str(library)).MPI_Get_library_version(text, ctypes.byref(ctypes.c_int()))
            return text.value.decode(errors="replace")
        # Loading failed: the library's dependencies may be found only through the executable's
        # search path. So guess from its name; Open MPI's ends in .so.20 or .so.40, and MPICH's in
        # .so.12.
        if "cray" in str(library):
            return "CRAY MPICH"
        return "Open MPI" if re.search(r"\.so\.[2-9]0\b", library.name) else "MPICH"
    try:
        # The text may end with NUL, which a variable of bash cannot hold.
        return str(of_python.before_start().Get_library_version()).strip("\0")
    except (ImportError, RuntimeError) as error:
        raise SystemExit(library_search.absent(str(error))) from None


if __name__ == "__main__":
    print(version(sys.argv[1:]))
