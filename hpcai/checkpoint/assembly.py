"""Reading a checkpoint on many ranks, so that each byte is read once and in long requests.

The runs of an array are dealt out to the ranks as they lie in the files, whichever ranks need them.
Reading by need would make a request for every bucket on every rank.

`load` streams the runs into the ranks' arrays (redistribute.py). Arrays whose copies must be summed
take another way: each rank puts its runs into an array of zeros, its *share*, and `assemble` sums
the shares.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np

from hpcai.checkpoint import boxes, streams
from hpcai.checkpoint.boxes import ArrayPart
from hpcai.checkpoint.contents import FlatLayout, Shard
from hpcai.checkpoint.format import CheckpointReader
from hpcai.checkpoint.redistribute import Redistribution
from hpcai.checkpoint.shards import StoredRun, name_and_copy
from hpcai.checkpoint.streams import Block, Destination, Destinations
from hpcai.comm import Communicator
from hpcai.common.arena import merge_slices
from hpcai.common.integers import ceil_div
from hpcai.common.xp import Array

MIN_PORTION_BYTES = 1 << 24
"""Several ranks read from one shard only if each of them gets this many bytes of the array."""

MIN_PORTION_HEADERS = 16
"""Each must also get this many times the size of the shard's header, which all of them read."""

WINDOW_BYTES = 1 << 23
"""Shares are summed in windows of this size, so that a rank need not hold others' elements."""


class Readers(NamedTuple):
    """The ranks that read together: this rank's index among them, and how many they are."""

    rank: int
    size: int

    @classmethod
    def of(cls, comm: Communicator) -> Readers:
        """Return all ranks of a communicator."""
        return cls(comm.rank, comm.size)


ALONE = Readers(0, 1)


def load(
    redistribution: Redistribution,
    source: CheckpointReader,
    array: str,
    target: FlatLayout,
    destinations: Sequence[Destination],
    like: int = 0,
) -> None:
    """Fill runs of an array in the layout `target`, which all ranks have. Collective.

    Raises: BrokenCheckpoint, on all ranks; the destinations are then partly filled.
    """
    layout, blocks = _assigned_blocks(source, array, target, Readers.of(redistribution.comm), like)
    redistribution.to_owners(blocks, layout, destinations)


def read_share(
    source: CheckpointReader, array: str, target: FlatLayout, readers: Readers, like: int = 0
) -> Array:
    """Return this rank's share of an array, flat in the layout `target`.

    Only the pages that it fills take memory.

    Args:
        array: a name in the checkpoint, or that of one copy. If it has a copy for each rank or
            node, the shares add up to the sum of all copies, in f64.
        like: the checkpoint's layout to prefer, if several equal `target`.
    Raises: BrokenCheckpoint.
    """
    if has_copies(source, array):
        dtype = np.dtype(np.float64)
    else:
        name, _ = name_and_copy(array)
        dtype = source.dtypes[name]
    share = np.zeros(target.size, dtype)
    layout, blocks = _assigned_blocks(source, array, target, readers, like)
    destinations = Destinations(layout, [Destination(0, share)])
    for block in blocks:
        destinations.put(block, add=has_copies(source, array))
    return share


def has_copies(source: CheckpointReader, array: str) -> bool:
    """Return whether this name stands for the copies of several ranks or nodes together."""
    _, copy = name_and_copy(f"{array}.0")  # None unless arrays of this name have numbered copies
    return array in source.dtypes and copy is not None


def _assigned_blocks(
    source: CheckpointReader, array: str, target: FlatLayout, readers: Readers, like: int
) -> tuple[FlatLayout, Iterator[Block]]:
    """Return the layout in which blocks are named, and the blocks that this rank reads."""
    same_layout = source.same_layout(target, like)
    if same_layout is not None:
        flat = streams.as_one_part(target.size)
        everything = [slice(0, target.size)]
        return flat, _read_blocks(source, array, same_layout, flat.parts, everything, readers)
    return target, named_blocks(source, array, target, readers)


def named_blocks(
    source: CheckpointReader, array: str, target: FlatLayout, readers: Readers
) -> Iterator[Block]:
    """Yield this rank's portion of the blocks that `target` needs, from all stored layouts.

    Raises: BrokenCheckpoint.
    """
    for layout, pieces in source.intersections(target, [slice(0, target.size)]).items():
        # Rotate the ranks, so that small layouts are not all read by the same one.
        rotated = Readers((readers.rank + layout) % readers.size, readers.size)
        parts = list(dict.fromkeys(piece.source for piece in pieces))
        wanted = merge_slices(piece.run for piece in pieces)
        yield from _read_blocks(source, array, layout, parts, wanted, rotated)


def _read_blocks(
    source: CheckpointReader,
    array: str,
    layout: int,
    parts: Sequence[ArrayPart],
    wanted: Sequence[slice],
    readers: Readers,
) -> Iterator[Block]:
    """Yield these parts' blocks, from those of this rank's runs that reach into `wanted`."""
    for shard, runs in assigned_runs(source, array, layout, wanted, readers):
        for run, values in source.values(shard, runs):
            yield from streams.windows_of(parts, run.start, values)


def assigned_runs(
    source: CheckpointReader, array: str, layout: int, wanted: Sequence[slice], readers: Readers
) -> Iterator[tuple[Shard, list[StoredRun]]]:
    """Yield this rank's portion of an array's runs that reach into `wanted`, by shard.

    It reads the headers of these shards only.

    Each shard's runs are cut into portions, and all portions are spread evenly over the ranks, and
    so over their nodes.
    """
    spans = [
        (shard, span)
        for shard, span in source.spans(array, layout)
        if boxes.within(wanted, span.start, span.stop)
    ]
    max_portions = max(1, readers.size // max(1, len(spans)))
    portion_counts = []
    for shard, span in spans:
        min_bytes = max(MIN_PORTION_BYTES, MIN_PORTION_HEADERS * shard.header_bytes)
        portion_counts.append(max(1, min(max_portions, span.nbytes // min_bytes)))

    # This rank reads the portions `start` to `stop`, numbered through all shards.
    total = sum(portion_counts)
    start = ceil_div(readers.rank * total, readers.size)
    stop = ceil_div((readers.rank + 1) * total, readers.size)
    first_portion = 0
    for (shard, _), count in zip(spans, portion_counts, strict=True):
        local = boxes.overlap(slice(start - first_portion, stop - first_portion), slice(0, count))
        first_portion += count
        if local.start < local.stop:
            stored = source.runs(shard, array, layout)
            runs = [run for run in stored if boxes.within(wanted, run.start, run.stop)]
            yield shard, runs[len(runs) * local.start // count : len(runs) * local.stop // count]


def assemble(
    comm: Communicator, share: Array, destinations: Sequence[Destination], copies: int = 0
) -> None:
    """Fill the destinations from all ranks' shares. Collective.

    copies: if the shares add up to the sum of so many, take their mean. Otherwise only one share
        has each element, and all bits stay as they are.
    """
    # Summing integers keeps the bits of NaN and -0.0, which summing floats might change.
    terms = share if copies else share.view(f"u{share.itemsize}")
    filled = Destinations(streams.as_one_part(share.size), destinations)
    step = WINDOW_BYTES // share.itemsize
    for start in range(0, share.size, step):
        values = comm.allreduce(terms[start : start + step], out="new").view(share.dtype)
        if copies:
            values *= 1 / copies
        filled.put(Block("", ((start, start + values.size),), values))
