"""Refuses processes that a launcher without MPI has started: each is a world of one for MPI."""

from __future__ import annotations

import os
import sys

from hpcai.comm.launch import processes
from hpcai.comm.launch.launcher import launch
from hpcai.common.text import counted
from hpcai.errors import LaunchError

VARIABLES = (
    ("RANK", "WORLD_SIZE"),  # torchrun, accelerate, DeepSpeed
    ("LOCAL_RANK", "WORLD_SIZE"),  # Lightning
    ("HOROVOD_RANK", "HOROVOD_SIZE"),  # horovodrun --gloo
)
"""The names of the rank and of the number of ranks."""


def is_torchrun_worker() -> bool:
    """Return whether torchrun has started this process. Ask before `hpcai torch` imitates it."""
    return "TORCHELASTIC_RUN_ID" in os.environ


def sign() -> str:
    """Return what shows that this process is one of several, though alone in MPI; else ""."""
    if launch().size > 1:
        return ""
    for rank_name, size_name in VARIABLES:
        size = os.environ.get(size_name, "")
        if rank_name in os.environ and size.isdecimal() and int(size) > 1 and not _is_child():
            return f"${size_name} is {size}"
    dist = sys.modules.get("torch.distributed")  # torch.multiprocessing.spawn sets no variables
    if dist and dist.is_initialized() and dist.get_world_size() > 1:
        return f"PyTorch has {counted(dist.get_world_size(), 'rank')}"
    return ""


def _is_child() -> bool:
    """Return whether a rank has started this process, which has only inherited its variables.

    A rank has loaded PyTorch or MPI. Other ancestors may be scripts around a launcher's worker.
    """
    data = sys.modules.get("torch.utils.data")
    if data and data.get_worker_info():  # it loads samples in its rank's place
        return False
    for pid in processes.ancestors(os.getppid()):
        if processes.has_loaded(pid, "/libtorch", "/mpi4py/"):
            variables = processes.variables(pid)
            # `hpcai torch` sets the variables after its start, so /proc does not show them.
            is_mpi_rank = launch(variables).size > 1 and not is_torchrun_worker()
            names = {name for pair in VARIABLES for name in pair}
            return is_mpi_rank or all(variables.get(name) == os.environ.get(name) for name in names)
    return False


def refuse() -> None:
    """Raise LaunchError if this process is one of several, though alone in MPI."""
    if found := sign():
        raise LaunchError(
            f"{found}, but the MPI job has only 1 rank, as under torchrun, so hpcai would average "
            "and exchange nothing. Start the program with `mpirun -n RANKS hpcai torch "
            "PROGRAM.py`, or Horovod's with `hpcai torch.horovod`. If each process is meant to "
            "work alone, begin with hpcai.init(MPI.COMM_SELF), with MPI from mpi4py, or unset "
            "WORLD_SIZE. To divide data among torchrun's processes, give the loader "
            "comm=hpcai.torch.data.ranks()"
        )
