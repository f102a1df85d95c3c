"""Streams of (parameter, box, values), from which each rank takes what it owns.

A seed, a checkpoint, a pretrained model and the survivors of a failure all fill a sharded state in
this way. Each rank produces a part of the stream, and holds only a window of it at a time.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from math import prod
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from hpcai.checkpoint import boxes
from hpcai.checkpoint.boxes import ArrayPart, Box
from hpcai.checkpoint.contents import FlatLayout
from hpcai.core.xp import Array, namespace, to_host, to_library

if TYPE_CHECKING:
    from hpcai.comm import Communicator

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


def distribute(comm: Communicator, blocks: Iterable[Block], destinations: Destinations) -> None:
    """Put the blocks of all ranks into this rank's destinations. Collective.

    In each round all ranks produce a window at the same time, and then broadcast them in turn.

    Args:
        blocks: this rank's part of the stream, on the host and of one dtype.
    Raises: on all ranks, an error that producing a block has raised on any.
    """
    remaining = iter(blocks)
    if comm.size == 1:
        for block in remaining:
            destinations.put(block)
        return
    while True:
        window = comm.on_all(lambda: _next_window(remaining))
        has_window = np.zeros(comm.size, np.uint8)
        has_window[comm.rank] = window is not None
        senders = np.flatnonzero(comm.allreduce(has_window)).tolist()
        if not senders:
            return
        for sender in senders:
            for block in _broadcast(comm, window if sender == comm.rank else None, sender):
                destinations.put(block)


class _Window(NamedTuple):
    """Some blocks: their names and boxes, and their values one after the other."""

    contents: list[tuple[str, Box]]
    values: Array


def _next_window(blocks: Iterator[Block]) -> _Window | None:
    """Join the next blocks; None if there are no more."""
    contents = []
    values = []
    size = 0
    for name, box, array in blocks:
        contents.append((name, box))
        values.append(array.reshape(-1))
        size += array.size
        if size >= WINDOW_ELEMENTS:
            break
    return _Window(contents, np.concatenate(values)) if contents else None


def _broadcast(comm: Communicator, window: _Window | None, sender: int) -> Iterator[Block]:
    """Yield the blocks of the sender's window. Collective."""
    header = window and (window.contents, window.values.size, window.values.dtype)
    contents, size, dtype = comm.broadcast_object(header, sender)  # type: ignore[misc]
    values = comm.broadcast(np.zeros(size, dtype) if window is None else window.values, sender)
    for name, box in contents:
        shape = boxes.extent(box)
        yield Block(name, box, values[: prod(shape)].reshape(shape))
        values = values[prod(shape) :]
