"""One reused symmetric buffer, in which the GPUs of a node sum arrays that they cannot address.

An array is copied in and out once. Through the segments (node.py), each of its pieces would take
two copies and two barriers in each step on the node.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from itertools import accumulate

from hpcai.comm.gpu import memory
from hpcai.comm.gpu.peers import Peers
from hpcai.common.integers import round_up
from hpcai.common.xp import Array
from hpcai.ops.gpu.device import address

MIN_EXACT_BYTES = 16 << 20
"""An exact call needs more bytes to gain from the buffer: so many are one piece of a segment."""

MAX_BYTES = 4 << 30
"""Limits the buffer. It holds a block or the embedding of a model of 70 billion parameters."""

ALIGNMENT = 256
"""That of CUDA's own allocations."""


class Workspace:
    """One rank's part of the buffer, which grows to the largest call."""

    def __init__(self, peers: Peers):
        self._peers = peers
        self._number: int | None = None  # of its block in the pool
        self._max_bytes = MAX_BYTES

    @contextlib.contextmanager
    def holding(self, arrays: Sequence[Array], lie_alike: bool) -> Iterator[list[Array] | None]:
        """Yield contiguous arrays in symmetric memory, and write copies back. Collective on a node.

        Yield None if they lie there already, or do not fit.

        lie_alike: what `Peers.buckets_lie_alike` has said of them.
        """
        peers = self._peers
        moved = [
            i
            for i, x in enumerate(arrays)
            if x.size and not (lie_alike and peers.own_location(address(x)))
        ]
        lengths = [round_up(arrays[i].nbytes, ALIGNMENT) for i in moved]
        base = self._reserve(sum(lengths)) if moved else None
        if base is None:
            yield None
            return
        held = list(arrays)
        for i, start in zip(moved, accumulate(lengths, initial=base), strict=False):
            held[i] = peers.view(start, arrays[i].shape, arrays[i].dtype)
            memory.copy(peers.xp, start, address(arrays[i]), arrays[i].nbytes)
        yield held
        for i in moved:
            memory.copy(peers.xp, address(arrays[i]), address(held[i]), arrays[i].nbytes)

    def _reserve(self, nbytes: int) -> int | None:
        """Return the address of so many bytes, or None on all ranks of the node."""
        if nbytes > self._max_bytes:
            return None
        pool = self._peers.pool
        if self._number is not None and pool.blocks[self._number].stride < nbytes:
            pool.dropped.add(self._number)
            self._number = None
        if self._number is None:
            allocation = pool.take(nbytes)
            if allocation is None:
                self._max_bytes = nbytes - 1  # so that later steps do not try again
                return None
            self._number, _ = allocation
            pool.single_use.add(self._number)  # freed before a larger one is allocated
        return pool.blocks[self._number].addresses[self._peers.transport.rank]
