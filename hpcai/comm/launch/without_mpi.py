"""Notices processes that a launcher without MPI has started: each is a world of one for MPI."""

from __future__ import annotations

import functools
import os
import sys

from hpcai.comm.launch.launcher import launch
from hpcai.common import log
from hpcai.common.text import counted

VARIABLES = (
    ("RANK", "WORLD_SIZE"),  # torchrun, accelerate, DeepSpeed
    ("LOCAL_RANK", "WORLD_SIZE"),  # Lightning
    ("HOROVOD_RANK", "HOROVOD_SIZE"),  # horovodrun --gloo
)
"""The names of the rank and of the number of ranks."""


def is_torchrun_worker() -> bool:
    """Return whether torchrun has started this process. Ask before `hpcai torch` imitates it."""
    return "TORCHELASTIC_RUN_ID" in os.environ


@log.advisory(str)
def sign() -> str:
    """Return what shows that this process is one of several, though alone in MPI; else ""."""
    if launch().size > 1:
        return ""
    for rank_name, size_name in VARIABLES:
        size = os.environ.get(size_name, "")
        if rank_name in os.environ and size.isdecimal() and int(size) > 1:
            return f"${size_name} is {size}"
    dist = sys.modules.get("torch.distributed")  # torch.multiprocessing.spawn sets no variables
    if dist and dist.is_initialized() and dist.get_world_size() > 1:
        return f"PyTorch has {counted(dist.get_world_size(), 'rank')}"
    return ""


def warn() -> None:
    """Warn once if there is such a sign. It is no error, since each process may work for itself."""
    if found := sign():
        _warn_once(found)


@functools.cache
def _warn_once(found: str) -> None:
    log.warn(
        f"{found}, but the MPI job has only 1 rank, as under torchrun. So each process is alone: "
        "hpcai averages no gradients and exchanges nothing. Start the program with "
        "`mpirun -n RANKS hpcai torch PROGRAM.py`, or Horovod's with `hpcai torch.horovod`. If "
        "each process is meant to work alone, pass mpi4py's MPI.COMM_SELF to hpcai.init"
    )
