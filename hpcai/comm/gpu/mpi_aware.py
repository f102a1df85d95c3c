"""Whether the MPI library takes addresses of GPUs.

Libraries answer this question wrongly in both directions, and a wrong yes is a crash. So addresses are given to MPI only where
`python -m hpcai.doctor` has tried it in a job of its own, and kept what it found, or where HPCAI_GPU_MPI=1 says so.
"""

from __future__ import annotations

import os
from pathlib import Path

from hpcai.comm import tuning_cache
from hpcai.comm.protocols import Transport

FILE = "gpu_mpi"
"""The file of the cache with what was found."""


def takes_gpus(transport: Transport) -> bool:
    """Whether MPI may be given addresses of GPUs, on all ranks alike. Collective."""
    said = os.environ.get("HPCAI_GPU_MPI") or "auto"
    fine = hasattr(transport, "library_allreduce") and (said == "1" or (said == "auto" and bool(known(transport.describe()))))
    return all(transport.exchange(fine))


def known(library: str) -> bool | None:
    """What was found for this MPI library on this machine; None if nobody has tried."""
    return tuning_cache.read(FILE, lambda entry: bool(entry["works"])).get(_key(library))


def keep(library: str, works: bool) -> Path:
    """Keep what was found; returns the file. Raises: OSError."""
    found = tuning_cache.read(FILE, lambda entry: bool(entry["works"])) | {_key(library): works}
    return tuning_cache.write(FILE, {name: {"works": one} for name, one in found.items()})


def _key(library: str) -> str:
    return f"{library} on {tuning_cache.machine()}"
