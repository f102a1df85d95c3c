"""KINDS, the table of the collectives that the benchmark measures."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

Part = Callable[[int, int, int], slice]
"""(elements, rank, ranks) -> a part of a rank's array."""


def _all(n: int, rank: int, ranks: int) -> slice:
    return slice(0, n)


def _own_chunk(n: int, rank: int, ranks: int) -> slice:
    chunk = n // ranks
    return slice(rank * chunk, (rank + 1) * chunk)


def _on_root(n: int, rank: int, ranks: int) -> slice:
    return slice(0, n if rank == 0 else 0)


class CollectiveKind(NamedTuple):
    """A collective on an array that has the same length on all ranks.

    name: the method of hpcai's communicator.
    title: the name in text.
    mpi_name: the method of mpi4py's communicator.
    bus_factor: ranks -> bus bandwidth over algorithm bandwidth, as in nccl-tests.
    is_chunked: whether the array has an equal chunk for each rank.
    has_second_array: whether MPI may be faster if it writes the result into another array.
    reads, writes: the input and the result in the array.
    """

    name: str
    title: str
    mpi_name: str
    bus_factor: Callable[[int], float]
    is_chunked: bool = False
    has_second_array: bool = False
    reads: Part = _all
    writes: Part = _all

    def length(self, nbytes: int, itemsize: int, ranks: int) -> int:
        """Return the elements of the longest valid array of at most `nbytes`; it may be 0."""
        n = nbytes // itemsize
        return n - n % ranks if self.is_chunked else n


def _ring_pass_factor(ranks: int) -> float:
    """Return the fraction of an array that a rank sends in one pass around a ring."""
    return (ranks - 1) / ranks


KINDS = {
    kind.name: kind
    for kind in (
        CollectiveKind(
            "allreduce",
            "all-reduce",
            "Allreduce",
            lambda ranks: 2 * _ring_pass_factor(ranks),
            has_second_array=True,
        ),
        CollectiveKind(
            "reduce_scatter",
            "reduce-scatter",
            "Reduce_scatter_block",
            _ring_pass_factor,
            is_chunked=True,
            has_second_array=True,
            writes=_own_chunk,
        ),
        CollectiveKind(
            "allgather",
            "all-gather",
            "Allgather",
            _ring_pass_factor,
            is_chunked=True,
            reads=_own_chunk,
        ),
        CollectiveKind("broadcast", "broadcast", "Bcast", lambda ranks: 1.0, reads=_on_root),
        CollectiveKind(
            "alltoall",
            "all-to-all",
            "Alltoall",
            _ring_pass_factor,
            is_chunked=True,
            has_second_array=True,
        ),
    )
}
