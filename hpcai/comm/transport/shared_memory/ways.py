"""What `hpcai doctor --tune` has found for the all-reduce on a node, beside the staging limits."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from hpcai.comm.algorithms import node_counter
from hpcai.comm.base import tuning_cache
from hpcai.comm.base.domains import Domains
from hpcai.comm.transport.shared_memory import barriers
from hpcai.common.text import counted

FILE = "allreduce"
"""The name of the cache file."""

MAX_SIZE = 1 << 62


class Ways(NamedTuple):
    """How the ranks of a node all-reduce ordinary arrays.

    Attributes:
        longest_segment: the bytes of a segment for each thread, at most.
        mpi_sizes: powers of two. MPI_Allreduce sums the arrays of f32 and f64 whose bytes round up
            to one of them.
    """

    longest_segment: int = node_counter.SEGMENT
    mpi_sizes: tuple[int, ...] = ()


def key(domains: Domains, threads: int, library: str) -> str:
    """Return the cache's key. library: describes MPI."""
    return f"{barriers.key(domains)}, {counted(threads, 'thread')}, {library}"


def read(name: str) -> Ways:
    """Return the ways that were tuned under this key, or the untuned ones."""
    return tuning_cache.read(FILE, _parse).get(name, Ways())


def save(name: str, tuned: Ways) -> str:
    """Add or replace the ways of a key in the cache; returns the file's path. Raises: OSError."""
    return str(tuning_cache.write(FILE, {name: tuned._asdict()}))


def _parse(entry: Mapping[str, Any]) -> Ways:
    ways = Ways(entry["longest_segment"], tuple(entry["mpi_sizes"]))
    for size in (ways.longest_segment, *ways.mpi_sizes):
        if type(size) is not int or not 0 < size <= MAX_SIZE or size.bit_count() != 1:
            raise ValueError(entry)
    return ways
