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
from hpcai.comm import votes
from hpcai.comm.algorithms.schedule import ceil_div
from hpcai.comm.communicator import Communicator
from hpcai.core.xp import Array, namespace, to_library

MIN_PORTION_BYTES = 1 << 24
"""A further rank reads from a shard only if each of them gets this many bytes of the array."""

MIN_PORTION_HEADERS = 16
"""And only if each gets this many times the shard's header, which all of them read."""

WINDOW_BYTES = 1 << 23
"""Shares are summed in pieces of this size, so that a rank needs no memory for elements of others.
"""


class Readers(NamedTuple):
    """The ranks that read together: this rank's number among them, and their number."""

    rank: int
    size: int


ALONE = Readers(0, 1)


class Destination(NamedTuple):
    """An array, on the host or a GPU, that takes the elements of the flat layout from `start` on.

    weight: for `add_sum`.
    """

    start: int
    array: Array
    weight: float = 1.0


class Summand(NamedTuple):
    """A share, of which these sorted slices go into a sum."""

    share: Array
    slices: Sequence[slice]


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
    dtype = (
        np.dtype(np.float64)
        if has_copies(source, array)
        else source.dtypes[name_and_copy(array)[0]]
    )
    everything = [slice(0, target.size)]
    same = source.same_layout(target, like)
    if same is not None:
        return _read_dealt(source, array, same, everything, readers, dtype)[0]
    share = np.zeros(target.size, dtype)
    for layout, pieces in source.intersections(target, everything).items():
        # not the same rank for all small layouts
        in_turn = Readers((readers.rank + layout) % readers.size, readers.size)
        stored, filled = _read_dealt(
            source, array, layout, [piece.run for piece in pieces], in_turn, dtype
        )
        for piece in pieces:
            for rows in piece.source.rows(boxes.within(filled, piece.run.start, piece.run.stop)):
                if common := piece.restricted(rows):
                    common.copy(stored, share)
    return share


def has_copies(source: CheckpointReader, array: str) -> bool:
    """Return whether this name stands for the copies of several ranks or nodes together."""
    return array in source.dtypes and name_and_copy(f"{array}.0")[1] is not None


def _read_dealt(
    source: CheckpointReader,
    array: str,
    layout: int,
    slices: Sequence[slice],
    readers: Readers,
    dtype: np.dtype,
) -> tuple[Array, list[slice]]:
    """Return a flat array of that layout with this rank's runs that reach into these slices, and
    where it has filled it.
    """
    flat = np.zeros(source.layouts[layout].size, dtype)
    wanted = boxes.merged(slices)
    adds = has_copies(source, array)
    filled = []
    for shard, runs in dealt(source, array, layout, readers):
        needed = [run for run in runs if boxes.within(wanted, run.start, run.stop)]
        for run, values in source.values(shard, needed):
            filled.append(slice(run.start, run.stop))
            flat[filled[-1]] = flat[filled[-1]] + values if adds else values
    return flat, boxes.merged(filled)


def dealt(
    source: CheckpointReader, array: str, layout: int, readers: Readers
) -> Iterator[tuple[Shard, list[StoredRun]]]:
    """Yield the runs of an array that this rank reads, by shard.

    It reads the headers of these shards only.

    Each shard's runs are cut into portions, and all portions are spread evenly over the ranks, and
    so over their nodes.
    """
    spans = source.spans(array, layout)
    max_portions = max(1, readers.size // max(1, len(spans)))
    counts = []
    for shard, span in spans:
        worthwhile = span.nbytes // max(MIN_PORTION_BYTES, MIN_PORTION_HEADERS * shard.header_bytes)
        counts.append(max(1, min(max_portions, worthwhile)))
    portions = sum(counts)
    first = ceil_div(readers.rank * portions, readers.size)
    after = ceil_div((readers.rank + 1) * portions, readers.size)
    before = 0
    for (shard, _), count in zip(spans, counts, strict=True):
        own = boxes.overlap(slice(first - before, after - before), slice(0, count))
        before += count
        if own.start < own.stop:
            runs = source.runs(shard, array, layout)
            yield shard, runs[len(runs) * own.start // count : len(runs) * own.stop // count]


def assemble(comm: Communicator, share: Array, destinations: Sequence[Destination]) -> None:
    """Fill the destinations from shares of which only one has each element.

    All bits stay as they are. Collective.
    """
    as_integers = share.view(f"u{share.itemsize}")
    for window in _windows(share.size, share.itemsize):
        values = comm.allreduce(as_integers[window].copy()).view(share.dtype)
        for into, part in _overlaps(destinations, window):
            into[...] = to_library(values[part], namespace(into))


def add_sum(
    comm: Communicator, size: int, terms: Sequence[Summand], destinations: Sequence[Destination]
) -> None:
    """Add the sum of all ranks' terms, flat arrays of this size, to the destinations, times their
    weights.

    Collective.
    """
    if not votes.any_true(
        comm, any(share[part].any() for share, slices in terms for part in slices)
    ):
        return
    for window in _windows(size, np.dtype(np.float64).itemsize):
        total = np.zeros(window.stop - window.start, np.float64)
        for share, slices in terms:
            for part in boxes.within(slices, window.start, window.stop):
                total[part.start - window.start : part.stop - window.start] += share[part]
        comm.allreduce(total)
        for destination in destinations:
            for into, part in _overlaps([destination], window):
                into += to_library(
                    (destination.weight * total[part]).astype(into.dtype), namespace(into)
                )


def _windows(size: int, itemsize: int) -> list[slice]:
    step = WINDOW_BYTES // itemsize
    return [slice(start, min(start + step, size)) for start in range(0, size, step)]


def _overlaps(destinations: Sequence[Destination], window: slice) -> Iterator[tuple[Array, slice]]:
    """Yield the pieces of the destinations that lie in a window of the flat layout, each with its
    place in the window.
    """
    for start, array, _ in destinations:
        common = boxes.overlap(window, slice(start, start + array.size))
        if common.start < common.stop:
            into = array[common.start - start : common.stop - start]
            yield into, slice(common.start - window.start, common.stop - window.start)
