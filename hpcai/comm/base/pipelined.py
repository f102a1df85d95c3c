"""Collectives on several arrays in turn."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator

from hpcai.comm.base.protocols import Collectives
from hpcai.common.xp import Array


def allgather_in_turn(comm: Collectives, arrays: Iterable[Array]) -> Iterator[Array]:
    """Run one `allgather` after the other. Yield each array after taking the next."""
    previous = None
    for x in arrays:
        if previous is not None:
            yield previous
        previous = comm.allgather(x)
    if previous is not None:
        yield previous


def exchange_in_turn(
    comm: Collectives, arrays: Iterable[Array], own: Callable[[Array], Array]
) -> Iterator[Array]:
    """Run `alltoall`, `own` and `allgather` on one array after the other."""
    for x in arrays:
        yield comm.allgather(own(comm.alltoall(x)))
