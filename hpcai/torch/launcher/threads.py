"""The threads of `hpcai torch`: those of the rank's placement, also for the program's children."""

from __future__ import annotations

import os

import torch

from hpcai.comm import Communicator, votes
from hpcai.comm.launch import placement
from hpcai.common.text import counted
from hpcai.ops import blas


def ask_for(count: int) -> None:
    """Before `hpcai.init`, make this the number of threads of the rank's placement."""
    os.environ["OMP_NUM_THREADS"] = str(count)
    blas.limit_threads(count)  # BLAS has read the variable already


def apply(world: Communicator) -> list[str]:
    """Set this rank's threads, and return a line that describes the job, and any warning.

    Collective.
    """
    placed = placement.current()
    os.environ["OMP_NUM_THREADS"] = str(placed.threads)
    torch.set_num_threads(placed.threads)
    blas.limit_kernels(placed.threads)

    counts = votes.distinct(world, placed.threads)
    at_least = f"{min(counts)} to " if len(counts) > 1 else ""
    lines = [
        f"{counted(world.size, 'rank')} on {counted(len(world.layout.nodes), 'node')}, "
        f"{at_least}{counted(max(counts), 'thread')} a rank"
    ]
    if node := votes.first(world, placed.node if placed.is_crowded else None):
        lines.append(
            "warning: ranks share cores, which slows every step: a node runs "
            f"{counted(node.ranks, 'rank')} with {counted(node.threads, 'thread')} on "
            f"{counted(node.usable_cpus, 'processor')}. Use fewer ranks (mpirun -n) or threads "
            "(hpcai torch --threads), or give each rank cores of its own (srun --cpus-per-task)"
        )
    return lines
