"""Starts in which launcher, MPI library and settings do not fit: what to print, and where."""

from __future__ import annotations

import contextlib
import os
import resource
import socket
import sys
import time
from pathlib import Path

from hpcai.comm.launch import host, launcher
from hpcai.comm.launch.launcher import Launch
from hpcai.common.text import counted, format_size

GPU_SUPPORT = "MPICH_GPU_SUPPORT_ENABLED"

AMD_GPUS = "/dev/kfd"
"""The device file of AMD's GPU driver."""

MIN_LOCKED_BYTES = 256 << 20
"""Below this `ulimit -l`, RDMA may lack memory. Distributions set 64 KiB to 64 MiB."""

MAX_HEAD_START_S = 30.0

RANKS_PER_SECOND = 32
"""The head start of the process that prints grows by a second for this many ranks.

In a large job they start far apart.
"""


def family(library: str) -> str:
    """Return "Open MPI", "Cray", or "MPICH" for MPICH and its other descendants.

    library: the library's own name.
    """
    if "Open MPI" in library:
        return "Open MPI"
    return "Cray" if "CRAY MPICH" in library else "MPICH"


def site_mpi_command() -> str:
    """Return the command that builds mpi4py against the MPI of the loaded modules."""
    is_cray = "CRAYPE_VERSION" in os.environ or "CRAY_MPICH_DIR" in os.environ
    compiler = 'MPICC="cc -shared"' if is_cray else "MPICC=mpicc"
    return f"{compiler} pip install --force-reinstall --no-cache-dir --no-binary mpi4py mpi4py"


def wrong_launcher(launched: Launch, library: str, why: str) -> str:
    """Return the message for a launcher that cannot start this library. why: what shows it."""
    row = launcher.row_of(launched.name)
    command = row.commands.get(family(library)) if row else None
    if command is None:
        command = f"the launcher of {library}"
        mpirun = os.path.join(os.path.dirname(sys.executable), "mpirun")
        if os.path.exists(mpirun):
            count = launched.size if launched.knows_size else "N"
            command += f", here {mpirun} -n {count} ..."
    started = "several processes"
    if launched.knows_size:
        started = counted(launched.size, "process", "processes")
    return (
        f"{launched.name} started {started}, but this Python's MPI is {library} and {why}. Start "
        f"with {command}, or install the mpi library that belongs to your launcher; for a site's "
        f"MPI: {site_mpi_command()}"
    )


def missing_gtl(library: str) -> str:
    """Return the message for a Cray MPI that would abort without its GPU library; else empty."""
    if family(library) != "Cray" or os.environ.get(GPU_SUPPORT) != "1":
        return ""
    if any("libmpi_gtl" in path for path in host.mapped_files()):
        return ""
    gtl = "libmpi_gtl_hsa.so" if os.path.exists(AMD_GPUS) else "libmpi_gtl_cuda.so"
    return (
        f"{GPU_SUPPORT}=1 needs Cray's GTL library, but mpi4py is not linked with it, so MPI_Init "
        f"would abort. Run `export LD_PRELOAD=$CRAY_MPICH_ROOTDIR/gtl/lib/{gtl}`; or, to send "
        f"from the hosts' memory, `export {GPU_SUPPORT}=0`"
    )


def low_locked_memory() -> str:
    """Return the notice for a node whose RDMA adapter may not lock enough memory; else empty."""
    limit, _ = resource.getrlimit(resource.RLIMIT_MEMLOCK)
    if limit == resource.RLIM_INFINITY or limit >= MIN_LOCKED_BYTES or not host.has_rdma():
        return ""
    return (
        f"{socket.gethostname()} has an RDMA adapter, but a rank may lock only "
        f"{format_size(limit)} of memory, so MPI may fail or hang. Run `ulimit -l unlimited` "
        "before the launcher, or ask the administrator to raise the limit memlock"
    )


def speaks(launched: Launch) -> bool:
    """Return whether this process prints a problem that all have.

    That is rank 0, and also rank 1 if rank 0 believes that it is alone.
    """
    rank_0_seems_alone = not launched.knows_size and launched.local_size == 1
    return launched.rank == 0 or (launched.rank == 1 and rank_0_seems_alone)


def head_start_s(launched: Launch) -> float:
    """Return how long the other processes wait to exit, which may kill the one that prints."""
    return min(MAX_HEAD_START_S, 1.0 + launched.size / RANKS_PER_SECOND)


def takes_turn(launched: Launch, everywhere: bool = False) -> bool:
    """Return whether this process prints an error of its start.

    everywhere: whether all ranks are known to have it.

    Rank 0 does so at once. Other ranks may have the error alone, so they do if the job still runs
    at their turn: the first rank of a node after the head start, and the others after twice as
    long, unless a rank of their node has printed.
    """
    if not speaks(launched):
        is_late = launched.local_rank > 0 and not everywhere
        time.sleep(head_start_s(launched) * (2 if is_late else 1))
        if everywhere or (is_late and _has_node_printed()):
            return False
    _note_printing()
    return True


def _printed_mark() -> Path | None:
    """Return the file with the parent pid of the last process here that printed a start error."""
    from hpcai.common import node_disk

    folder = node_disk.scratch_folder()
    return None if folder is None else folder / "start-error"


def _note_printing() -> None:
    with contextlib.suppress(OSError):
        if mark := _printed_mark():
            mark.write_text(str(os.getppid()))


def _has_node_printed() -> bool:
    """Return whether a process under the same launcher daemon has just printed."""
    with contextlib.suppress(OSError):
        if mark := _printed_mark():
            is_recent = time.time() - mark.stat().st_mtime < 3 * MAX_HEAD_START_S
            return is_recent and mark.read_text() == str(os.getppid())
    return False
