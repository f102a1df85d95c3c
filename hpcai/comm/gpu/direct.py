"""Collectives of arrays in memory that every rank addresses, as on GPUs with peer access.

A rank launches one kernel.

Chunks are folded in the order of the ranks, as on CPUs whose ranks fill the NUMA domains in blocks.
All other ranks' arrays must be written before a rank begins, and all ranks must have finished
before any rank reads its array.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from hpcai.comm.algorithms import schedule
from hpcai.comm.gpu.actions import Buffer
from hpcai.ops.gpu import collective_launches as kernels


class NodeCall(NamedTuple):
    """A collective among the ranks of a node.

    Attributes:
        owners: the ranks that own the chunks.
        root: a local rank.
        dtype, op, divisor: of the folds.
    """

    kind: str
    itemsize: int
    owners: Sequence[int]
    root: int
    dtype: np.dtype
    op: str
    divisor: int = 1


def launch_of(call: NodeCall, x: Buffer, n: int, rank: int, size: int) -> kernels.KernelCall:
    """Return this rank's kernel for a symmetric array of n elements on each of `size` ranks."""
    assert x.bases is not None

    def own_chunk(owners: Sequence[int]) -> tuple[int, int]:
        """Return the offset and bytes of this rank's chunk, if these ranks own one."""
        if rank not in owners:
            return x.offset, 0
        part = schedule.split(n, len(owners), owners.index(rank))
        return x.offset + part.start * call.itemsize, (part.stop - part.start) * call.itemsize

    if call.kind == "alltoall":  # each rank of a pair swaps one half of their rows
        return kernels.swap_rows(x.bases, size, rank, x.offset, n * call.itemsize // size)
    if call.kind == "allgather":
        return kernels.spread(x.bases, size, rank, *own_chunk(call.owners))
    if call.kind == "broadcast":
        # Each other rank fetches a chunk and passes it on, so the root sends the array only once.
        others = [other for other in range(size) if other != call.root]
        return kernels.spread(x.bases, size, call.root, *own_chunk(others))
    # A rank folds its chunk from all arrays. An all-reduce writes it to all.
    targets = range(size) if call.kind == "allreduce" else range(rank, rank + 1)
    offset, nbytes = own_chunk(call.owners)
    fold = call.dtype, call.op, call.divisor
    return kernels.fold_ranks(x.bases, size, targets, offset, nbytes, *fold)
