"""A workaround for `srun --mpi=pmi2`, where MPICH over UCX fails or hangs with some memory layouts.

While MPI starts, every rank sends Slurm its address, in lines of PMI-1. Slurm allows values of
1,024 characters, but reads only 1,024 characters of a line (handle_pmi1_cmd in its pmi1.c) and
takes the rest for another request, which it never answers. MPICH sends the 4 KiB of memory that
begin at the address, leaving out zeros, so lines are too long if few of these bytes are zero.

Until MPI has started, a relay therefore forwards the lines between MPICH and Slurm, and announces a
lower limit to MPICH. The relay is a process, since no Python thread can run while MPI starts.
"""

from __future__ import annotations

import contextlib
import os
import socket
import subprocess
import sys
from collections.abc import Iterator

from hpcai.comm.launch.launcher import HYDRA, srun_pmi2
from hpcai.errors import LaunchError

NO_RANK_ERROR = (
    "a rank started this process, not mpirun, so it is not a rank. If that was torchrun, put hpcai "
    "torch in its place. Otherwise have the process do without hpcai.init(), as with the program's "
    'calls below if __name__ == "__main__":, or start it without the launcher\'s variables, '
    "such as PMI_FD, PMI_RANK and PMI_SIZE"
)


def require_launcher() -> None:
    """Raise LaunchError in a rank's child, which has its environment but no PMI connection.

    A rank of a launcher with PMIx needs none. It forgets the variables of the step around it.
    """
    fd_text = os.environ.get("PMI_FD", "")
    if not fd_text.isdigit():
        return
    try:
        os.fstat(int(fd_text))
    except OSError:
        if "PMIX_NAMESPACE" not in os.environ or HYDRA.is_current(os.environ):
            raise LaunchError(NO_RANK_ERROR) from None
        for name in ("PMI_FD", "PMI_RANK", "PMI_SIZE"):
            os.environ.pop(name, None)


def hydra_connection() -> int:
    """Return the descriptor of the connection to MPICH's or Intel MPI's mpiexec; else -1.

    That launcher does not always end the job when a rank exits while other ranks wait, so a rank
    asks it to.
    """
    fd_text = os.environ.get("PMI_FD", "")
    return int(fd_text) if fd_text.isdigit() and not srun_pmi2(os.environ) else -1


@contextlib.contextmanager
def short_lines() -> Iterator[None]:
    """Return a context in which to start MPI. It acts only under `srun --mpi=pmi2`.

    Cost: the start of a bare Python.
    """
    fd_text = os.environ.get("PMI_FD", "")
    if not srun_pmi2(os.environ) or not fd_text.isdigit():
        yield
        return
    fd = int(fd_text)
    slurm_fd = os.dup(fd)
    rank_end, relay_end = socket.socketpair()
    with rank_end, relay_end:
        process = _start_relay(relay_end.fileno(), slurm_fd)
        # From here on MPICH's descriptor leads to the relay instead of Slurm.
        os.dup2(rank_end.fileno(), fd)
    try:
        yield
    finally:  # every request was answered before the next, so nothing is in flight
        os.dup2(slurm_fd, fd)
        os.close(slurm_fd)
        process.wait()


def _start_relay(rank_fd: int, slurm_fd: int) -> subprocess.Popen[bytes]:
    from hpcai.comm.launch import relay

    return subprocess.Popen(
        [sys.executable, "-I", "-S", relay.__file__, str(rank_fd), str(slurm_fd)],
        pass_fds=[rank_fd, slurm_fd],
    )
