"""The fastest all-reduce algorithm for GPU arrays of each size, as `hpcai doctor --tune` found."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path

from hpcai.comm.base import tuning_cache
from hpcai.comm.base.protocols import Transport, is_encrypted
from hpcai.comm.checking import checks
from hpcai.comm.transport.mpi import ulfm
from hpcai.common import log

FILE = "gpu_allreduce"
ALL_NCCL = {1: "nccl"}


def load(key: str, transport: Transport, shares_memory: bool) -> dict[int, str]:
    """Return the algorithm by bytes: as tuned, or NCCL if $HPCAI_ALGORITHM says so."""
    if os.environ.get("HPCAI_ALGORITHM") == "nccl":
        if not ulfm.enabled() and not is_encrypted(transport):
            return ALL_NCCL
        log.notice_once("NCCL is not used: it neither encrypts nor survives a rank's failure")
    winners = {} if ulfm.enabled() else tuning_cache.read(FILE, _parse).get(key, {})
    for nbytes, name in winners.items():
        if checks.choice_problem("allreduce", 0, name, transport, shares_memory, on_gpu=True):
            winners[nbytes] = "auto"
    return winners


def save(key: str, winners: Mapping[int, str]) -> Path:
    """Cache the algorithms, and return the file's path. Raises: OSError."""
    return tuning_cache.write(FILE, {key: {str(nbytes): name for nbytes, name in winners.items()}})


def nearest(winners: Mapping[int, str], nbytes: int) -> str:
    """Return the algorithm of the size that differs by the smallest factor.

    >>> [nearest({8: "node", 64: "nccl"}, nbytes) for nbytes in (1, 22, 23, 1000)]
    ['node', 'node', 'nccl', 'nccl']
    """
    return winners[min(winners, key=lambda size: max(size / nbytes, nbytes / size))]


def _parse(entry: Mapping[str, str]) -> dict[int, str]:
    return {max(1, int(nbytes)): name for nbytes, name in entry.items()}
