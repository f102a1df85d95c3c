"""Launches kernels/cuda/low_rank.cu: PowerSGD's matmuls for all matrices of a flat array."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import accumulate

from hpcai.common.integers import ceil_div
from hpcai.common.xp import Array, namespace
from hpcai.ops.gpu.launches import WARP, device_table, launch

ROWS_OF_WARP = 4
SLAB_ROWS = 128
ROWS_OF_THREAD = 8
"""The rows that a work item of each kernel takes, as in low_rank.cu."""


def _starts(lengths: Iterable[int]) -> list[int]:
    """Return where consecutive stretches of these lengths begin, followed by their end."""
    return [0, *accumulate(map(int, lengths))]


class LowRank:
    """The matrices M of a flat array.

    Their factors P and Q are stacked in flat arrays of `p_size` and `q_size` elements.

    `tail_size` elements are in no matrix; they follow the Q's in the same array.
    """

    def __init__(
        self,
        matrices: Sequence[tuple[int, tuple[int, ...]]],
        unfactored: Sequence[slice],
        rank: int,
    ):
        """Lay out the work items of each kernel.

        Args:
            matrices: the start and shape of each matrix.
            unfactored: the elements that are in no matrix.
            rank: the columns of a factor.
        """
        shapes = [shape for _, shape in matrices]
        self._rank = rank
        # For each kernel, the first work item of each matrix.
        self._left_items = _starts(ceil_div(rows, ROWS_OF_WARP) for rows, _ in shapes)
        self._slab_items = _starts(ceil_div(rows, SLAB_ROWS) * columns for rows, columns in shapes)
        self._q_starts = _starts(columns * rank for _, columns in shapes)
        self._approximation_items = _starts(
            ceil_div(rows, ROWS_OF_THREAD) * columns for rows, columns in shapes
        )
        self._column_items = _starts(rank for _ in shapes)
        self._tail_starts = _starts(part.stop - part.start for part in unfactored)
        self._unfactored = [part.start for part in unfactored]
        p_starts = _starts(rows * rank for rows, _ in shapes)
        self._matrices: list[int] = []
        for i, (start, shape) in enumerate(matrices):
            slab_start = self._slab_items[i] * rank
            self._matrices += [start, *shape, p_starts[i], self._q_starts[i], slab_start]
        self.p_size = p_starts[-1]
        self.q_size = self._q_starts[-1]
        self.tail_size = self._tail_starts[-1]

    def left_factors(self, p: Array, residual: Array, x: Array, q: Array) -> None:
        """Add the matrices of x to those of the residual, which are the M's, and write P = M Q."""
        self._launch("left_factors", self._left_items, WARP, p, residual, x, q)

    def right_factors(self, q: Array, residual: Array, x: Array, p: Array) -> None:
        """Write Q = M^T P, then the unfactored elements of x + residual; zero their residual."""
        slabs = namespace(x).empty(self._slab_items[-1] * self._rank, x.dtype)
        self._launch("slab_products", self._slab_items, 1, slabs, residual, p)
        self._launch("right_factors", self._q_starts, 1, q, slabs)
        self._launch_on_tail("take_unfactored", q, x, residual)

    def approximate(self, x: Array, residual: Array, p: Array, q: Array) -> None:
        """Write P Q^T and the other elements to x, and subtract P Q^T from M."""
        self._launch("approximate", self._approximation_items, 1, x, residual, p, q)
        self._launch_on_tail("put_unfactored", q, x)

    def keep_columns(self, kept: Array, q: Array) -> None:
        """Copy each column of a Q that is not zero to `kept`."""
        self._launch("keep_columns", self._column_items, WARP, kept, q)

    def _launch(
        self, name: str, first_items: list[int], threads_per_item: int, *arrays: Array
    ) -> None:
        """Launch a kernel on all matrices.

        `first_items` has the first work item of each matrix, followed by the number of all items.
        """
        items = first_items[-1]
        if not items:
            return
        like = arrays[0]
        tables = device_table(like, *self._matrices), device_table(like, *first_items)
        arguments = *tables, len(first_items) - 1, self._rank, *arrays
        launch(like, "low_rank.cu", name, threads_per_item * items, *arguments)

    def _launch_on_tail(self, name: str, q: Array, *arrays: Array) -> None:
        """Launch a kernel on the elements that are in no matrix, which follow the Q's in `q`."""
        if not self.tail_size:
            return
        tables = device_table(q, *self._unfactored), device_table(q, *self._tail_starts)
        tail = q[self.q_size :]
        launch(
            q, "low_rank.cu", name, self.tail_size, *tables, len(self._unfactored), tail, *arrays
        )
