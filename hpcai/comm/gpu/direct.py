"""Collectives of arrays in memory that every rank addresses, as on GPUs with peer access.

A rank launches one kernel.

Chunks are folded in the order of the ranks, as on CPUs whose ranks fill the NUMA domains in blocks.
All other ranks' arrays must be written before a rank begins, and all ranks must have finished
before any rank reads its array.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np

from hpcai.comm.algorithms import schedule
from hpcai.common.xp import Array
from hpcai.ops.gpu import collective_launches as kernels


class PeerArrays(NamedTuple):
    """One array of `n` elements on each rank.

    Attributes:
        bases: an address for each rank, on this rank's GPU.
        offset: from a rank's base to its array, in bytes.
        rank: this rank.
    """

    bases: Array
    offset: int
    n: int
    itemsize: int
    rank: int

    def chunk(self, owners: Sequence[int]) -> tuple[int, int]:
        """Return the offset and bytes of this rank's chunk, if these ranks own one."""
        if self.rank not in owners:
            return self.offset, 0
        part = schedule.split(self.n, len(owners), owners.index(self.rank))
        return self.offset + part.start * self.itemsize, (part.stop - part.start) * self.itemsize


class NodeCall(NamedTuple):
    """A collective among the ranks of a node.

    Attributes:
        owners: the ranks that own the chunks.
        root: a local rank.
        dtype, op, divisor: of the folds.
    """

    kind: str
    owners: Sequence[int]
    root: int
    dtype: np.dtype
    op: str
    divisor: int = 1


def allreduce(arrays: PeerArrays, call: NodeCall) -> None:
    """Fold this rank's chunk from all arrays, and write it to all.

    Cost: P reads and P writes of every element, in all.
    """
    _reduce(arrays, call, range(arrays.bases.size))


def reduce_scatter(arrays: PeerArrays, call: NodeCall) -> None:
    """Fold this rank's chunk from all arrays into its own.

    Cost: P reads and one write of every element.
    """
    _reduce(arrays, call, range(arrays.rank, arrays.rank + 1))


def _reduce(arrays: PeerArrays, call: NodeCall, targets: range) -> None:
    offset, nbytes = arrays.chunk(call.owners)
    kernels.fold_ranks(arrays.bases, targets, offset, nbytes, call.dtype, call.op, call.divisor)


def allgather(arrays: PeerArrays, call: NodeCall) -> None:
    """Write this rank's chunk into all other arrays."""
    kernels.spread(arrays.bases, arrays.rank, *arrays.chunk(call.owners))


def broadcast(arrays: PeerArrays, call: NodeCall) -> None:
    """Fetch this rank's chunk from the root, and write it to the others.

    So the root sends the array only about once.
    """
    if arrays.rank != call.root:
        others = [rank for rank in range(arrays.bases.size) if rank != call.root]
        kernels.spread(arrays.bases, call.root, *arrays.chunk(others))


def alltoall(arrays: PeerArrays, call: NodeCall) -> None:
    """Swap rows with all others in place. Each rank of a pair swaps one half of their rows."""
    row_bytes = arrays.n * arrays.itemsize // arrays.bases.size
    kernels.swap_rows(arrays.bases, arrays.rank, arrays.offset, row_bytes)


Collective = Callable[[PeerArrays, NodeCall], None]
COLLECTIVES: dict[str, Collective] = {
    run.__name__: run for run in (allreduce, reduce_scatter, allgather, broadcast, alltoall)
}
"""The collectives by name."""
