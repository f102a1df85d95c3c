"""A node's work between the steps of its rails, so that it overlaps with their transfers.

Each rail has a chunk for each node. The same chunk of all rails is a *column*:

    rail 0   | 0 | 1 | 2 | 3 |      While column 2 travels in the first lap, the node sums
    rail 1   | 0 | 1 | 2 | 3 |      column 1. In the second lap it spreads what has arrived.

No element changes its rail or its chunk, so every sum keeps its order. All ranks of a node must add
the same steps, so a rank on no rail follows the rails' algorithm with empty chunks.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np

from hpcai.comm.algorithms.schedule import Builder, OnNode, Pack, Span, Windows
from hpcai.comm.base import rank_lists
from hpcai.comm.base.layout import NodeLayout
from hpcai.common.xp import Array


class ChunkGrid(NamedTuple):
    """Where the chunks of all rails lie.

    starts, stops: in elements of the span, with a row for each rail and a column for each node.
    """

    span: Span
    itemsize: int
    starts: Array
    stops: Array

    @classmethod
    def even(cls, span: Span, itemsize: int, rails: int, nodes: int) -> ChunkGrid:
        """Return the grid that `Span.cut` makes: first by rails, and then each part by nodes."""
        rows = span.nbytes // itemsize * np.arange(rails + 1)[:, None] // rails
        edges = rows[:-1] + (rows[1:] - rows[:-1]) * np.arange(nodes + 1) // nodes
        return cls(span, itemsize, edges[:, :-1], edges[:, 1:])

    @classmethod
    def by_rank(cls, span: Span, itemsize: int, layout: NodeLayout) -> ChunkGrid:
        """Return the ranks' own chunks, where each rank of equal nodes is on a rail."""
        ranks = np.column_stack([rank_lists.as_array(node) for node in layout.nodes])
        edges = span.nbytes // itemsize * np.arange(layout.size + 1) // layout.size
        return cls(span, itemsize, edges[ranks], edges[ranks + 1])

    def part(self, index: int, parts: int) -> ChunkGrid:
        """Return one of the parts into which `Span.cut` cuts each chunk."""
        lengths = self.stops - self.starts
        return self._replace(
            starts=self.starts + lengths * index // parts,
            stops=self.starts + lengths * (index + 1) // parts,
        )

    @property
    def longest(self) -> int:
        """The bytes of the longest chunk."""
        return int((self.stops - self.starts).max()) * self.itemsize

    def row(self, rail: int | None) -> list[Span]:
        """Return the chunks of a rail; empty ones for None."""
        if rail is None:
            return [self.span.at(0, 0)] * self.starts.shape[1]
        chunks = map(slice, self.starts[rail].tolist(), self.stops[rail].tolist())
        return [self.span.elements(chunk, self.itemsize) for chunk in chunks]


class Column(NamedTuple):
    """Some adjacent chunks of each rail, or one of the segments into which `Span.cut` cuts them."""

    chunks: range
    segment: int = 0
    segments: int = 1

    def windows(self, grid: ChunkGrid) -> Windows:
        """Return its bytes in the grid's span."""
        joined = grid._replace(
            starts=grid.starts[:, self.chunks[0]], stops=grid.stops[:, self.chunks[-1]]
        )
        _, itemsize, starts, stops = joined.part(self.segment, self.segments)
        lengths = itemsize * (stops - starts)
        return Windows(tuple((itemsize * starts).tolist()), tuple(lengths.tolist()))


class NodeSide:
    """Adds the node's steps where a rail's algorithm asks for them.

    Attributes:
        summed, gathered: the chunks of the first lap and of the second, in the current block.
        outs: where this rank's sum of each chunk goes; empty if it stays in place.
        packs: returns the steps that bring a node's chunks into a table before they are summed, or
            out of it once they are spread; None if the grid is in the array itself.
    """

    summed: ChunkGrid
    gathered: ChunkGrid

    def __init__(self, builder: Builder, owners: Sequence[int], rail: int | None, is_alone: bool):
        """owners: the local rank of each rail. is_alone: whether the node has only this rank."""
        self.outs: Sequence[Span] = ()
        self.packs: Callable[[int], list[Pack]] | None = None
        self._builder = builder
        self._owners = owners
        self._rail = rail
        self._is_alone = is_alone
        self._postponed: list[tuple[ChunkGrid, Column]] = []

    def sum(self, column: Column) -> None:
        """Leave the rank of each rail with its part of the column, folded over the node."""
        out = None
        if self.outs:
            (chunk,) = column.chunks
            out = self.outs[chunk].cut(column.segments, self.summed.itemsize)[column.segment]
        if column.segment == 0:
            self._pack(column)
        self._add("reduce_scatter", self.summed, column, out)

    def spread(self, column: Column) -> None:
        """Wait for each rail's part of the column, and copy it to all ranks of the node."""
        self.spread_later(column)
        self.finish()

    def spread_later(self, column: Column) -> None:
        """Postpone a column until `spread` or `finish`, so that the next block can start first."""
        self._postponed.append((self.gathered, column))

    def finish(self) -> None:
        """Spread the postponed columns."""
        for grid, column in self._postponed:
            self._add("allgather", grid, column)
            if column.segment == column.segments - 1:
                self._pack(column)
        self._postponed.clear()

    def _pack(self, column: Column) -> None:
        """Add packs without the builder's waits, which would cover the rest of the table."""
        if self.packs is not None:
            for node in column.chunks:
                self._builder.steps += self.packs(node)

    def _add(self, kind: str, grid: ChunkGrid, column: Column, out: Span | None = None) -> None:
        windows = column.windows(grid)
        if self._rail is not None:  # this rank's messages touch no other window
            own = grid.span.at(windows.starts[self._rail], windows.lengths[self._rail])
            self._builder.wait_for(own, only_reads=kind == "allgather")
        if any(windows.lengths) and not self._is_alone:
            step = OnNode(kind, grid.span, grid.itemsize, self._owners, 0, out, windows=windows)
            self._builder.steps.append(step)
