"""Divides the reading of a pretrained model among ranks.

A rank reads whole rows of the stored tensors, whichever ranks keep them. Its own shard of a matrix
that is stored transposed would be a few bytes of every row.

Portions are whole windows, so the blocks are the same for any number of ranks, and so is the
rounding of adapters that are merged into them.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from math import prod
from typing import NamedTuple

import numpy as np

from hpcai.checkpoint import boxes, streams
from hpcai.checkpoint.assembly import Readers
from hpcai.checkpoint.boxes import ArrayPart, Box
from hpcai.checkpoint.contents import FlatLayout
from hpcai.checkpoint.pretrained.config import TensorRows
from hpcai.checkpoint.streams import Block
from hpcai.common.integers import round_up
from hpcai.common.xp import Array

REQUEST_WINDOWS = 8
"""A request reads up to so many windows: 8 MiB of bf16."""


class TensorRun(NamedTuple):
    """The elements `start` to `stop` of a stored tensor, which are whole rows of a piece."""

    piece: TensorRows
    start: int
    stop: int

    def split(self, windows: int) -> Iterator[TensorRun]:
        """Yield runs of up to so many windows."""
        step = windows * _window_size(self.piece)
        for start in range(self.start, self.stop, step):
            yield TensorRun(self.piece, start, min(start + step, self.stop))

    def blocks(self, values: Array) -> Iterator[Block]:
        """Yield the run's values as blocks of hpcai's parameter, of about a window each."""
        parts = [_stored_part(self.piece)]
        for _, start, stop in self.split(1):
            window = values[start - self.start : stop - self.start]
            for name, box, array in streams.blocks_of(parts, start, window):
                if self.piece.transposed:
                    yield Block(name, (*box[1:], box[0]), np.moveaxis(array, 0, -1))
                else:
                    yield Block(name, box, array)


def requests(pieces: Sequence[TensorRows], target: FlatLayout, readers: Readers) -> list[TensorRun]:
    """Return this rank's equal portion of the rows that have elements of `target`."""
    runs = list(_needed_runs(pieces, target))
    total = sum(run.stop - run.start for run in runs)
    # The portion's bounds, counted from the start of the next run.
    begin = total * readers.rank // readers.size
    end = total * (readers.rank + 1) // readers.size
    found: list[TensorRun] = []
    for piece, start, stop in runs:
        first = max(start, start + round_up(begin, _window_size(piece)))
        last = min(stop, start + round_up(end, _window_size(piece)))
        found += TensorRun(piece, first, last).split(REQUEST_WINDOWS)
        begin -= stop - start
        end -= stop - start
    return found


def _needed_runs(pieces: Sequence[TensorRows], target: FlatLayout) -> Iterator[TensorRun]:
    wanted = {part.name: part.box for part in target.parts}
    for piece in pieces:
        if piece.ours in wanted and (box := boxes.intersect(piece.box, wanted[piece.ours])):
            run = _stored_part(piece).run(_as_stored(piece, box))
            row_size = _row_size(piece)
            yield TensorRun(piece, run.start - run.start % row_size, round_up(run.stop, row_size))


def _stored_part(piece: TensorRows) -> ArrayPart:
    """Return the piece as a part of its flattened tensor."""
    start = (piece.rows.start or 0) * _row_size(piece)
    return ArrayPart(piece.ours, (), _as_stored(piece, piece.box), start)


def _as_stored(piece: TensorRows, box: Box) -> Box:
    """Return a box of hpcai's parameter with its dims in the order of the file."""
    return (box[-1], *box[:-1]) if piece.transposed else box


def _window_size(piece: TensorRows) -> int:
    return round_up(streams.WINDOW_ELEMENTS, _row_size(piece))


def _row_size(piece: TensorRows) -> int:
    return prod(piece.shape[1:])
