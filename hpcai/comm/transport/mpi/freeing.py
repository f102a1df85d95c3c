"""Communicators of MPI that a program has dropped. MPI has some 2,000 at a time, and all ranks of one free it together.

Python collects an object on each rank at another time. So ranks note what they have dropped, and tell each other when they make
the next communicator; those that all their ranks have dropped are freed then.
"""

from __future__ import annotations

import weakref
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any, Protocol

Name = tuple[int, int]
"""A hash of a communicator's tag and ranks, by their numbers in the world, and how many with the same were made until then."""


class RankGroup(Protocol):
    """The transport of a communicator."""

    @property
    def ranks(self) -> Sequence[int]:
        """The numbers of its ranks in the world."""

    @property
    def rank(self) -> int:
        """This rank, by its number on the transport."""

    def exchange(self, value: Any) -> list[Any]:
        """The values of all ranks."""


_FREED: tuple[Sequence[int], Callable[[], object]] = ((), lambda: None)
"""In place of a communicator that another thread has freed meanwhile."""


class DroppedCommunicators:
    """The communicators that this process has made, and those of them that it has dropped."""

    def __init__(self) -> None:
        self._made: Counter[int] = Counter()
        self._dropped: dict[Name, tuple[Sequence[int], Callable[[], object]]] = {}

    def watch(self, transport: RankGroup, free: Callable[[], object], tag: int = -1) -> weakref.finalize:
        """Have `free`, which does not keep the transport alive, called on all its ranks once all have dropped the transport.

        tag: of a group, since groups of several threads may be made in another order on each rank.
        """
        which = hash((tag, *transport.ranks))  # of integers, which have the same on all ranks
        self._made[which] += 1
        watched = weakref.finalize(transport, self._dropped.__setitem__, (which, self._made[which]), (transport.ranks, free))
        watched.atexit = False
        return watched

    def free(self, transport: RankGroup) -> None:
        """Free what all ranks concerned have dropped, as far as they are ranks of this transport. Collective."""
        told = dict(zip(transport.ranks, transport.exchange(set(self._dropped)), strict=True))
        for name in sorted(told[transport.ranks[transport.rank]]):
            if all(name in told.get(rank, ()) for rank in self._dropped.get(name, _FREED)[0]):
                self._dropped.pop(name, _FREED)[1]()
