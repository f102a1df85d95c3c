"""Distributes the blocks of one payload to one row per rank, and collects them again.

This takes a few numpy calls for any number of ranks.

It serves codecs that encode each block of 256 elements by itself, without random numbers, into one
array of *fields*: for int8, 4 bytes of each block (the scales), then 256 bytes of each block (the
levels). Only the last field of the last block may be short. In a row, the fields of a block lie
together.
"""

from __future__ import annotations

import itertools
from collections.abc import Sequence

import numpy as np

from hpcai.compress.codec import Codec
from hpcai.core.xp import Array
from hpcai.ops.blocks import block_count


def mark_fields(codec: Codec, field_bytes: Sequence[int]) -> None:
    """Record the bytes that one block takes in each field of a codec's payload.

    This is not a field of `Codec`, because programs unpack that tuple.
    """
    vars(codec.put)["field_bytes"] = field_bytes


def fields_of(codec: Codec) -> Sequence[int]:
    """Return what `mark_fields` was given for a codec; empty for other codecs."""
    return getattr(codec.put, "field_bytes", ())


class BlockRows:
    """Maps each block of n elements to a position in the row of the rank that owns it.

    Ownership is as in `owned_chunk` of combine.py.

    Attributes:
        row_bytes: the bytes that a row needs.

    >>> table, rows = BlockRows(3 * 256, ranks=2, field_bytes=(1, 2)), np.zeros((2, 6), np.uint8)
    >>> table.pack(rows, np.uint8([1, 2, 3, 10, 11, 20, 21, 30, 31]))
    >>> rows.tolist()
    [[1, 10, 11, 0, 0, 0], [2, 20, 21, 3, 30, 31]]
    >>> table.unpack(rows).tolist()
    [1, 2, 3, 10, 11, 20, 21, 30, 31]
    """

    def __init__(self, n: int, ranks: int, field_bytes: Sequence[int]):
        """Compute each block's row and column.

        Args:
            n: the number of elements.
            ranks: the number of rows.
            field_bytes: the bytes that one block takes in each field.
        """
        blocks = block_count(n)
        starts = blocks * np.arange(ranks + 1) // ranks
        counts = np.diff(starts)
        self._row_of = np.repeat(np.arange(ranks), counts)
        self._column_of = np.arange(blocks) - starts[self._row_of]
        offsets = [0, *itertools.accumulate(field_bytes)]
        self._fields = [slice(start, stop) for start, stop in itertools.pairwise(offsets)]
        self._block_bytes = sum(field_bytes)
        self.row_bytes = int(counts.max()) * self._block_bytes

    def pack(self, rows: Array, encoded: Array, blocks: slice = slice(None)) -> None:
        """Copy the payload of these blocks into `rows`, (ranks, at least row_bytes) uint8."""
        row_of = self._row_of[blocks]
        column_of = self._column_of[blocks]
        count = len(row_of)
        flat = encoded.view(np.uint8)
        padding = count * self._block_bytes - flat.size
        if padding:
            flat = np.concatenate([flat, np.zeros(padding, np.uint8)])
        cells = self._cells(rows)
        for field in self._fields:
            values = flat[count * field.start : count * field.stop]
            cells[row_of, column_of, field] = values.reshape(count, -1)

    def unpack(self, rows: Array) -> Array:
        """Return the bytes of the payload of all blocks; a short last block is padded."""
        cells = self._cells(rows)
        return np.concatenate(
            [cells[self._row_of, self._column_of, field] for field in self._fields], axis=None
        )

    def unpack_equal(self, rows: Array, count: int) -> Array:
        """Return the bytes of one payload of the first `count` blocks of every row."""
        cells = self._cells(rows)
        return np.concatenate([cells[:, :count, field] for field in self._fields], axis=None)

    def _cells(self, rows: Array) -> Array:
        """Return a view (ranks, blocks of a row, bytes of a block)."""
        return rows[:, : self.row_bytes].reshape(len(rows), -1, self._block_bytes)
