"""Whether the MPI library accepts GPU addresses (CUDA-aware MPI).

Libraries answer this question wrongly in both directions, and a wrong yes is a crash. So MPI gets GPU addresses only if
`python -m hpcai.doctor` has tried that in a separate job and cached the result, or if HPCAI_GPU_MPI=1.
"""

from __future__ import annotations

import os
from pathlib import Path

from hpcai.comm import tuning_cache, votes
from hpcai.comm.protocols import Transport, is_encrypted

FILE = "gpu_mpi"
"""The name of the cache file with the results."""


def takes_gpus(transport: Transport) -> bool:
    """Return whether MPI may get GPU addresses; all ranks get the same answer. Collective."""
    setting = os.environ.get("HPCAI_GPU_MPI") or "auto"
    allowed = hasattr(transport, "library_allreduce") and (
        setting == "1" or (setting == "auto" and bool(known(transport.describe())))
    )
    return votes.all_true(transport, allowed and not is_encrypted(transport))


def known(library: str) -> bool | None:
    """Return the cached result for this MPI library on this machine; None if it has not been tried."""
    return tuning_cache.read(FILE, lambda entry: bool(entry["works"])).get(_key(library))


def keep(library: str, works: bool) -> Path:
    """Cache the result, and return the file's path. Raises: OSError."""
    results = tuning_cache.read(FILE, lambda entry: bool(entry["works"])) | {_key(library): works}
    return tuning_cache.write(FILE, {name: {"works": outcome} for name, outcome in results.items()})


def _key(library: str) -> str:
    return f"{library} on {tuning_cache.machine()}"
