"""One reused symmetric buffer, in which the GPUs of a node sum arrays that they cannot address.

An array is copied in and out once. Through the segments (node.py), each of its pieces would take
two copies and two barriers in each step on the node.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate

from hpcai.comm.gpu.actions import ALLOCATION_ALIGNMENT, WORKSPACE, WORKSPACE_BASES, Buffer
from hpcai.comm.gpu.executor import GpuExecutor
from hpcai.comm.gpu.peers import Peers
from hpcai.common.integers import round_up

MIN_EXACT_BYTES = 16 << 20
"""An exact call needs more bytes to gain from the buffer: so many are one piece of a segment."""

MAX_BYTES = 4 << 30
"""Limits the buffer. It holds a block or the embedding of a model of 70 billion parameters."""


class Workspace:
    """One rank's part of the buffer, which grows to the largest call."""

    def __init__(self, peers: Peers, executor: GpuExecutor):
        self._peers = peers
        self._executor = executor
        self._number: int | None = None  # of its block in the pool
        self._max_bytes = MAX_BYTES

    def places(self, lengths: Sequence[int]) -> list[Buffer] | None:
        """Return a place for each array of so many bytes; None on the node if they do not fit.

        It is collective on the node only if the buffer grows. No rank has a list for such a call
        yet, so all are here.
        """
        rounded = [round_up(nbytes, ALLOCATION_ALIGNMENT) for nbytes in lengths]
        if not self._reserve(sum(rounded)):
            return None
        whole = Buffer(WORKSPACE, bases=WORKSPACE_BASES)
        return [whole.at(start) for start in accumulate(rounded[:-1], initial=0)]

    def _reserve(self, nbytes: int) -> bool:
        if nbytes > self._max_bytes:
            return False
        pool = self._peers.pool
        if self._number is not None and pool.blocks[self._number].stride >= nbytes:
            return True
        if self._number is not None:
            pool.dropped.add(self._number)
        allocation = self._peers.take(nbytes)
        if allocation is None:
            self._number = None
            self._max_bytes = nbytes - 1  # so that later steps do not try again
            self._executor.forget()  # lists that work in the buffer that has just been freed
            return False
        self._number, block = allocation
        pool.single_use.add(self._number)  # freed before a larger one is allocated
        self._executor.workspace = block.addresses[self._peers.transport.rank], block.table
        return True
