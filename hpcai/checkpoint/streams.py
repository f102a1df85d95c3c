"""Streams of (parameter, box, values), from which each rank takes what it owns.

A seed, a checkpoint, a pretrained model and the survivors of a failure all fill a sharded state in
this way. Each rank produces a part of the stream, and holds only a window of it at a time.
redistribute.py moves the blocks between ranks.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from math import prod
from typing import Any, NamedTuple

import numpy as np

from hpcai.checkpoint import boxes
from hpcai.checkpoint.boxes import ArrayPart, Box
from hpcai.checkpoint.contents import FlatLayout
from hpcai.common.xp import Array, namespace, to_host, to_library

WINDOW_ELEMENTS = 1 << 19
"""A rank sends at least so many elements at a time, and producers cut their blocks to this size."""


class Block(NamedTuple):
    """The values in a box of the parameter of this name, in the box's shape."""

    name: str
    box: Box
    values: Array

    def view(self, box: Box) -> Array:
        """Return the values in a box that lies within the block's."""
        index: Any = (*ArrayPart(self.name, (), self.box, 0).index_of(box), ...)
        view: Array = self.values[index]
        return view


class Destination(NamedTuple):
    """An array, on the host or a GPU, that takes the flat layout's elements from `start` on."""

    start: int
    array: Array


def as_one_part(size: int) -> FlatLayout:
    """Return a flat array's layout as a single parameter, so that its padding is copied too."""
    return FlatLayout(size, (ArrayPart("", (size,), ((0, size),), 0),))


def blocks_of(parts: Iterable[ArrayPart], start: int, array: Array) -> Iterator[Block]:
    """Yield views of an array that has the flat layout's elements from `start` on."""
    for part in parts:
        position = max(start, part.start) - start
        for box in part.cut(start, start + array.size):
            shape = boxes.extent(box)
            yield Block(part.name, box, array[position : position + prod(shape)].reshape(shape))
            position += prod(shape)


def windows_of(parts: Sequence[ArrayPart], start: int, array: Array) -> Iterator[Block]:
    """Yield the blocks of `blocks_of` on the host, none longer than a window."""
    for begin in range(0, array.size, WINDOW_ELEMENTS):
        yield from blocks_of(parts, start + begin, to_host(array[begin : begin + WINDOW_ELEMENTS]))


def within(layout: FlatLayout, blocks: Iterable[Block]) -> Iterator[Block]:
    """Yield views of the blocks, without the elements that the layout lacks."""
    wanted = {part.name: part.box for part in layout.parts}
    for block in blocks:
        box = boxes.intersect(wanted[block.name], block.box) if block.name in wanted else None
        if box is not None:
            yield Block(block.name, box, block.view(box))


class Destinations:
    """The arrays of a rank, which are runs of one flat layout."""

    def __init__(self, layout: FlatLayout, arrays: Sequence[tuple[int, Array]]):
        self._parts = {part.name: part for part in layout.parts}
        self._arrays = arrays
        self._starts = np.array([start for start, _ in arrays], np.int64)
        self._stops = np.array([start + array.size for start, array in arrays], np.int64)

    def put(self, block: Block, add: bool = False) -> None:
        """Copy or add those of a block's values that any of the arrays takes."""
        part = self._parts.get(block.name)
        if part is None or (wanted := boxes.intersect(part.box, block.box)) is None:
            return
        run = part.run(wanted)
        for i in np.flatnonzero((self._starts < run.stop) & (run.start < self._stops)).tolist():
            for target in blocks_of([part], *self._arrays[i]):
                if (box := boxes.intersect(target.box, wanted)) is not None:
                    into = target.view(box)
                    values = to_library(block.view(box), namespace(into))
                    into[...] = into + values if add else values
