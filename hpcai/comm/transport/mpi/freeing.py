"""Freeing the MPI communicators that a program has dropped.

MPI allows about 2,000 at a time, and all ranks must free one together.

Python collects an object at a different time on each rank. So ranks record their dropped
communicators and count these records when they make the next communicator. A communicator is freed
then if all its ranks have dropped it.
"""

from __future__ import annotations

import operator
import weakref
from collections import Counter
from collections.abc import Callable, Sequence
from typing import NamedTuple

from hpcai.comm.base.votes import Voters


class Name(NamedTuple):
    """Identifies a communicator on all its ranks. serial: its number among those of this digest."""

    digest: int
    size: int
    serial: int


def digest_of(ranks: Sequence[int], tag: int = -1) -> int:
    """Return a hash of a communicator's world ranks, a compact list.

    Hashes of integers are equal on all ranks.

    tag: a group's tag, since several threads may make their groups in a different order on each
    rank.
    """
    if isinstance(ranks, range):
        return hash((tag, -2, ranks[0], ranks[-1], len(ranks)))  # -2, which is not a rank, marks it
    return hash((tag, *ranks))


class DroppedCommunicators:
    """Counts the communicators that this process has made, and records those it has dropped."""

    def __init__(self) -> None:
        self._counts: Counter[int] = Counter()
        self._dropped: dict[Name, Callable[[], object]] = {}

    def watch(
        self, owner: object, digest: int, size: int, free: Callable[[], object]
    ) -> weakref.finalize:
        """Have a communicator's `size` ranks call `free` once they have all dropped `owner`.

        `free` must not keep `owner` alive.
        """
        self._counts[digest] += 1
        name = Name(digest, size, self._counts[digest])
        finalizer = weakref.finalize(owner, self._dropped.__setitem__, name, free)
        finalizer.atexit = False
        return finalizer

    def free(self, transport: Voters) -> None:
        """Free each communicator whose ranks all belong to this transport and have all dropped it.

        Collective.
        """
        dropped_by = transport.allreduce_object(Counter(list(self._dropped)), operator.add)
        dropped_by_all = [name for name, count in dropped_by.items() if count == name.size]
        for name in sorted(dropped_by_all):
            free = self._dropped.pop(name, None)
            if free is not None:  # else it is of other ranks, or another thread has freed it
                free()

    def free_all(self) -> None:
        """Free all recorded communicators, once all their ranks are known to have dropped them."""
        for name in sorted(self._dropped):
            self._dropped.pop(name)()
