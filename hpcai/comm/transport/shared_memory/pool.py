"""A pool of blocks that a node's ranks allocate together, and reuse once all have dropped them."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Sequence
from typing import Generic, Protocol, TypeVar

from hpcai.comm.base.protocols import Transport
from hpcai.common.integers import round_up

PAGE = 1 << 21
"""Arrays start at multiples of this many bytes: a huge page, and what a GPU allocates at least."""

POOL_BYTES = 256 << 20
"""Bytes of freed memory that are kept for the next arrays; more is given back to the system."""


class StridedBlock(Protocol):
    """One allocation: every rank's part has `stride` bytes."""

    @property
    def stride(self) -> int:
        """Bytes of a rank's part."""


B = TypeVar("B", bound=StridedBlock)


class BlockPool(Generic[B]):
    """The blocks of one communicator, by their numbers, which are the same on all ranks."""

    def __init__(
        self,
        transport: Transport,
        allocate: Callable[[int, int], B | None],
        give_back: Callable[[Sequence[int]], None],
    ):
        """Make an empty pool.

        Args:
            allocate: takes a number and a stride, and returns a new block, or None on all ranks.
                Collective.
            give_back: takes the numbers of blocks before they are removed. Collective.
        """
        self._transport = transport
        self._allocate = allocate
        self._give_back = give_back
        self.blocks: dict[int, B] = {}
        self.dropped: set[int] = set()
        self.single_use: set[int] = set()  # blocks that are not pooled; equal on all ranks
        self.allocations = 0

    def take(self, nbytes: int) -> tuple[int, B] | None:
        """Return a block with at least `nbytes` bytes per rank, and its number. Collective.

        Returns: None if memory has run out.
        """
        stride = max(PAGE, round_up(nbytes, PAGE))
        number = self._reuse(stride)
        if number is None:
            number = self.allocations + 1
            block = self._allocate(number, stride)
            if block is None:
                return None
            self.allocations = number
            self.blocks[number] = block
        return number, self.blocks[number]

    def drop_with(self, owner: object, number: int) -> None:
        """Have this rank drop the block when `owner` is collected."""
        weakref.finalize(owner, self.dropped.add, number)

    def _reuse(self, stride: int) -> int | None:
        """Return the number of a fitting block that all ranks have dropped, or None.

        Free the unused blocks beyond POOL_BYTES, and those for a single use.
        """
        if not self.blocks:
            return None
        free = self._transport.allreduce_object(frozenset(self.dropped), frozenset.intersection)
        surplus = sorted(free & self.single_use)
        free -= self.single_use
        fitting = [i for i in sorted(free) if stride <= self.blocks[i].stride <= 2 * stride]
        chosen = min(fitting, key=lambda i: self.blocks[i].stride, default=None)
        pooled_bytes = 0
        for i in sorted(free - {chosen}):
            pooled_bytes += self.blocks[i].stride * self._transport.size
            if pooled_bytes > POOL_BYTES:
                surplus.append(i)
        if surplus:
            self._give_back(surplus)
        for i in surplus:
            self.dropped.discard(i)
            self.single_use.discard(i)
            del self.blocks[i]
        if chosen is not None:
            self.dropped.discard(chosen)
        return chosen
