"""Collectives of arrays in memory that every rank addresses, as on GPUs with peer access. Each rank handles its own chunk.

Chunks are folded in the order of the ranks, so the result has the same bytes as on CPUs. All other ranks' arrays must be written
before a rank begins, and all ranks must have finished before any rank reads its array.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple, Protocol

import numpy as np

from hpcai import ops
from hpcai.comm.algorithms import schedule
from hpcai.core.xp import Array


class AddressSpace(Protocol):
    """Memory that is accessed by address."""

    def view(self, address: int, shape: tuple[int, ...], dtype: Any) -> Array:
        """Return an array at an address."""

    def copy(self, to: int, source: int, nbytes: int) -> None:
        """Copy between addresses."""

    def scratch(self, nbytes: int) -> Any:
        """Return memory that is private to this rank; its `ptr` is the address."""


class PeerArrays(NamedTuple):
    """One array of `n` elements on each rank. addresses: by rank. rank: this rank."""

    addresses: Sequence[int]
    rank: int
    n: int
    dtype: np.dtype

    def chunk(self, rank: int) -> tuple[int, int]:
        """Return the start and the length of a rank's chunk, in bytes."""
        part = schedule.split(self.n, len(self.addresses), rank)
        return part.start * self.dtype.itemsize, (part.stop - part.start) * self.dtype.itemsize

    def others(self) -> Iterator[int]:
        """Return the other ranks, beginning with the next rank, so that each rank begins with a different peer."""
        ranks = len(self.addresses)
        return ((self.rank + step) % ranks for step in range(1, ranks))


def allreduce(parts: PeerArrays, memory: AddressSpace, op: str, root: int) -> None:
    """Fold this rank's chunk from all arrays, and write it to all. Cost: P reads and P writes of every element, in all."""
    _reduce(parts, memory, op, range(len(parts.addresses)))


def reduce_scatter(parts: PeerArrays, memory: AddressSpace, op: str, root: int) -> None:
    """Fold this rank's chunk from all arrays into its own. Cost: P reads and one write of every element."""
    _reduce(parts, memory, op, [parts.rank])


def _reduce(parts: PeerArrays, memory: AddressSpace, op: str, to: Sequence[int]) -> None:
    start, nbytes = parts.chunk(parts.rank)
    if nbytes:
        chunks = [memory.view(address + start, (nbytes // parts.dtype.itemsize,), parts.dtype) for address in parts.addresses]
        divisor = len(chunks) if op == "mean" else 1
        ops.fold_ranks_into([chunks[rank] for rank in to], chunks, "sum" if op == "mean" else op, divisor)


def allgather(parts: PeerArrays, memory: AddressSpace, op: str, root: int) -> None:
    """Write this rank's chunk into all other arrays."""
    start, nbytes = parts.chunk(parts.rank)
    for rank in parts.others():
        memory.copy(parts.addresses[rank] + start, parts.addresses[parts.rank] + start, nbytes)


def broadcast(parts: PeerArrays, memory: AddressSpace, op: str, root: int) -> None:
    """Fetch this rank's chunk from the root and write it to the others, so that the root sends the array once only."""
    start, nbytes = parts.chunk(parts.rank)
    if parts.rank != root:
        memory.copy(parts.addresses[parts.rank] + start, parts.addresses[root] + start, nbytes)
    for rank in parts.others():
        if rank != root:
            memory.copy(parts.addresses[rank] + start, parts.addresses[parts.rank] + start, nbytes)


def alltoall(parts: PeerArrays, memory: AddressSpace, op: str, root: int) -> None:
    """Swap rows with all others in place: of the two rows that a pair of ranks swaps, each rank swaps one half."""
    for rank in parts.others():
        start, nbytes = parts.chunk(rank)
        half = nbytes // 2
        begin, length = (0, half) if parts.rank < rank else (half, nbytes - half)
        own_half = parts.addresses[parts.rank] + start + begin
        peer_half = parts.addresses[rank] + parts.chunk(parts.rank)[0] + begin
        scratch = memory.scratch(length)
        for to, source in ((scratch.ptr, own_half), (own_half, peer_half), (peer_half, scratch.ptr)):
            memory.copy(to, source, length)


Collective = Callable[[PeerArrays, AddressSpace, str, int], None]
COLLECTIVES: dict[str, Collective] = {run.__name__: run for run in (allreduce, reduce_scatter, allgather, broadcast, alltoall)}
"""The collectives by name. The last two arguments are the call's op and root."""
