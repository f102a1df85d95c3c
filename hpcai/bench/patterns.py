"""Inputs whose results are known exactly, at a cost that does not grow with the number of ranks.

Element i of rank r is offset(i) + slope(i) * weight(r). Offset and slope are hashes of i, so a
misplaced chunk shows at any distance. Neighboring ranks have different weights, so it shows if a
rank is left out, counted twice or taken for another. All values and sums are integers that the
dtype holds exactly, so the order of the sum does not matter.
"""

from __future__ import annotations

import math
from collections.abc import Iterator

import numpy as np

from hpcai.bench.kinds import CollectiveKind
from hpcai.common.text import counted
from hpcai.common.xp import Array, copy_into, to_host

BLOCK = 1 << 16
"""Elements that are made or compared at a time."""

EXACT_BITS = {"bfloat16": 8, "float16": 11, "float32": 24}
"""Integers of so many bits are exact. Wider types get the values of float32."""

POISON = -1
"""No result has this value."""


class KnownValues:
    """The input and the right result of one collective on one rank."""

    def __init__(
        self,
        kind: CollectiveKind,
        n: int,
        dtype: np.dtype,
        rank: int,
        ranks: int,
        op: str = "sum",
    ):
        """Prepare the pattern for an array of `n` elements. `op` applies to reductions.

        Raises: ValueError if no sum would be exact.
        """
        self.kind = kind
        self.n = n
        self.dtype = dtype
        self.rank = rank
        self.ranks = ranks
        self.op = op
        self._reduces = kind.name in ("allreduce", "reduce_scatter")
        bits = EXACT_BITS.get(dtype.name, EXACT_BITS["float32"])
        max_value = (1 << bits) // (ranks if self._reduces else 1)
        if max_value < 4:
            limit = counted(2**bits // 4, "rank")
            raise ValueError(f"expected at most {limit} for exact sums of {dtype}, got {ranks}")
        self._offsets = max_value // 2
        self._weights = max(2, min(ranks, math.isqrt(max_value)))
        self._slopes = self._offsets // self._weights
        reduce_weights = getattr(np, "sum" if op == "mean" else op)
        self._reduced_weight = reduce_weights(self._weight(np.arange(ranks)))

    def fill(self, x: Array) -> None:
        """Write this rank's input into `x`, on the host or on a GPU, and POISON into the rest."""
        read = self.kind.reads(self.n, self.rank, self.ranks)
        x[...] = POISON
        for block in _blocks(read.stop - read.start):
            index = np.arange(read.start + block.start, read.start + block.stop)
            values = self._values(index, self._weight(self.rank))
            copy_into(x[read][block], values.astype(self.dtype))

    def count_wrong(self, result: Array) -> int:
        """Return the number of wrong elements. result: the part that the collective `writes`."""
        result_offset = self.kind.writes(self.n, self.rank, self.ranks).start
        wrong = 0
        for block in _blocks(result.size):
            expected = self._expected(
                np.arange(result_offset + block.start, result_offset + block.stop)
            )
            wrong += int(np.count_nonzero(to_host(result[block]) != expected.astype(self.dtype)))
        return wrong

    def _expected(self, index: Array) -> Array:
        """Return the correct values at these indices of this rank's array after the collective."""
        if self._reduces:
            terms = self.ranks if self.op in ("sum", "mean") else 1
            total = self._values(index, self._reduced_weight, terms)
            return total / self.ranks if self.op == "mean" else total
        if self.kind.name == "broadcast":
            return self._values(index, self._weight(0))
        chunk_length = self.n // self.ranks
        source_rank = index // chunk_length
        if self.kind.name == "alltoall":
            # This rank's chunk r is the chunk of rank r's input that is meant for this rank.
            index = index + (self.rank - source_rank) * chunk_length
        return self._values(index, self._weight(source_rank))

    def _weight(self, rank: Array | int) -> Array | int:
        return 1 + rank % self._weights

    def _values(self, index: Array, weight: Array | int, terms: int = 1) -> Array:
        """Return the sum of `terms` ranks' elements, whose weights add up to `weight`."""
        hashed = _hash(index)
        # Multiply and shift to map 32 bits to [0, _offsets), and 16 bits to [0, _slopes).
        offset = hashed * self._offsets >> 32
        slope = 1 + ((hashed & 0xFFFF) * self._slopes >> 16)
        return terms * offset + slope * weight


def _hash(index: Array) -> Array:
    """Return 32 well-mixed bits for each index, as int64."""
    bits = index.astype(np.uint32) + np.uint32(1)
    for _ in range(2):
        bits *= np.uint32(0x9E3779B1)  # a prime near 2**32 / golden ratio
        bits ^= bits >> np.uint32(15)
    return bits.astype(np.int64)


def _blocks(n: int) -> Iterator[slice]:
    return (slice(start, min(start + BLOCK, n)) for start in range(0, n, BLOCK))
