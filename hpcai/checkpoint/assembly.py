"""Reading a checkpoint on many ranks, so that each byte is read once and in long requests.

The runs of an array are dealt out to the ranks as they lie in the files, whichever ranks need them.
Each rank puts its runs into an array of zeros, its *share*. An all-reduce of the shares then gives
every rank the elements that it needs. That costs as much as summing one gradient, where reading by
need would make a request for every bucket on every rank.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np

from hpcai.checkpoint import boxes
from hpcai.checkpoint.contents import FlatLayout, Shard
from hpcai.checkpoint.format import CheckpointReader
from hpcai.checkpoint.shards import StoredRun, name_and_copy
from hpcai.comm import Communicator
from hpcai.core.arena import merge_slices
from hpcai.core.integers import ceil_div
from hpcai.core.xp import Array, namespace, to_library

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


ALONE = Readers(0, 1)


class Destination(NamedTuple):
    """An array, on the host or a GPU, that takes the flat layout's elements from `start` on."""

    start: int
    array: Array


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
    everything = [slice(0, target.size)]
    same_layout = source.same_layout(target, like)
    if same_layout is not None:
        share, _ = _read_assigned_runs(source, array, same_layout, everything, readers, dtype)
        return share

    share = np.zeros(target.size, dtype)
    for layout, pieces in source.intersections(target, everything).items():
        # Rotate the ranks, so that small layouts are not all read by the same one.
        rotated = Readers((readers.rank + layout) % readers.size, readers.size)
        runs = [piece.run for piece in pieces]
        stored, filled = _read_assigned_runs(source, array, layout, runs, rotated, dtype)
        for piece in pieces:
            filled_here = boxes.within(filled, piece.run.start, piece.run.stop)
            for rows in piece.source.rows(filled_here):
                if common := piece.restricted(rows):
                    common.copy(stored, share)
    return share


def has_copies(source: CheckpointReader, array: str) -> bool:
    """Return whether this name stands for the copies of several ranks or nodes together."""
    _, copy = name_and_copy(f"{array}.0")  # None unless arrays of this name have numbered copies
    return array in source.dtypes and copy is not None


def _read_assigned_runs(
    source: CheckpointReader,
    array: str,
    layout: int,
    slices: Sequence[slice],
    readers: Readers,
    dtype: np.dtype,
) -> tuple[Array, list[slice]]:
    """Read those of this rank's runs that reach into these slices.

    Returns: a flat array of that layout, and the slices of it that were filled.
    """
    flat = np.zeros(source.layouts[layout].size, dtype)
    wanted = merge_slices(slices)
    sums_copies = has_copies(source, array)
    filled = []
    for shard, runs in assigned_runs(source, array, layout, readers):
        needed = [run for run in runs if boxes.within(wanted, run.start, run.stop)]
        for run, values in source.values(shard, needed):
            where = slice(run.start, run.stop)
            filled.append(where)
            flat[where] = (flat[where] + values) if sums_copies else values
    return flat, merge_slices(filled)


def assigned_runs(
    source: CheckpointReader, array: str, layout: int, readers: Readers
) -> Iterator[tuple[Shard, list[StoredRun]]]:
    """Yield the runs of an array that this rank reads, by shard.

    It reads the headers of these shards only.

    Each shard's runs are cut into portions, and all portions are spread evenly over the ranks, and
    so over their nodes.
    """
    spans = source.spans(array, layout)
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
            runs = source.runs(shard, array, layout)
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
    for window in _windows(share.size, share.itemsize):
        values = comm.allreduce(terms[window].copy()).view(share.dtype)
        if copies:
            values *= 1 / copies
        for into, part in _overlaps(destinations, window):
            into[...] = to_library(values[part], namespace(into))


def _windows(size: int, itemsize: int) -> list[slice]:
    step = WINDOW_BYTES // itemsize
    return [slice(start, min(start + step, size)) for start in range(0, size, step)]


def _overlaps(destinations: Sequence[Destination], window: slice) -> Iterator[tuple[Array, slice]]:
    """Yield each destination's view within a window, with its slice of that window."""
    for start, array in destinations:
        common = boxes.overlap(window, slice(start, start + array.size))
        if common.start < common.stop:
            into = array[common.start - start : common.stop - start]
            yield into, slice(common.start - window.start, common.stop - window.start)
