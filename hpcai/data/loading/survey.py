"""A parallel pass over all blocks of a source, to check the samples or to collect statistics."""

from __future__ import annotations

import contextlib
import copy
import operator
from collections.abc import Callable
from typing import TypeVar

import numpy as np

from hpcai.comm import WorkGroup
from hpcai.common.xp import Array
from hpcai.data.loading.batches import Decoder
from hpcai.data.loading.columns import Rows
from hpcai.data.loading.feed import Feed
from hpcai.data.loading.index import Broken, SourceIndex, describe_broken
from hpcai.data.loading.order import ranges, unshuffled
from hpcai.data.loading.reading import ReadAhead, num_rows

T = TypeVar("T")

AHEAD_BYTES = 32 << 20
"""The maximum that a rank prefetches."""


def survey(
    index: SourceIndex,
    ranks: WorkGroup,
    work: Callable[[Rows, Array, list[tuple[int, Broken]]], T],
    combine: Callable[[T, T], T],
    empty: T,
) -> T:
    """Return on all ranks the combined result of `work` for the source. Collective.

    Args:
        work: work(rows, their numbers, broken parts) returns the result for a part of the source.
        combine: an associative and commutative function of two results.
        empty: the result for no rows.
    """
    blocks = unshuffled(len(index.sizes))
    ahead_bytes = min(AHEAD_BYTES, index.format.options.block_limit // 4)
    reader = ReadAhead(index, [blocks], ranks.rank, ranks.size, ahead_bytes)

    def process_local_tasks() -> T:
        """Return the combined result of `work` for the pieces of this rank's tasks."""
        result = empty
        for task in plan.tasks_of(ranks.rank):
            start = plan.row_starts[task]
            for rows, broken in reader.pieces():
                ids = start + np.arange(num_rows(rows))
                start += len(ids)
                if len(ids):
                    result = combine(result, work(rows, ids, broken))
        return result

    with contextlib.closing(reader):
        plan = reader.next_window()
        local_result = ranks.on_all(process_local_tasks, "reading all samples")
    return ranks.allreduce_object(local_result, combine)


def find_broken(index: SourceIndex, ranks: WorkGroup) -> tuple[list[Broken], Array]:
    """Read and decode every sample of an index that skips broken ones.

    Return the broken parts, and the sorted numbers of their samples. Collective.
    """
    decoder = Decoder(index, ())

    def check(rows: Rows, ids: Array, parts: list[tuple[int, Broken]]) -> dict[int, Broken]:
        """Return the broken parts and the samples that do not decode, by sample number."""
        found = dict(parts)
        for batch in decoder.in_parts(rows, ids):
            found |= batch.broken
        return found

    by_sample = survey(index, ranks, check, operator.or_, dict[int, Broken]())
    broken = dict(sorted(by_sample.items()))
    starts = np.array([*broken], np.int64)
    counts = np.array([part.samples for part in broken.values()], np.int64)
    return [*broken.values()], ranges(starts, starts + counts)


def intact_index(index: SourceIndex, ranks: WorkGroup, warnings: list[str]) -> SourceIndex:
    """Return the index without the broken samples, if it skips them.

    Add warnings about all that is left out. Collective.
    """
    warnings += index.left_out
    if not index.format.options.skip_broken:
        return index
    broken, ids = find_broken(index, ranks)
    if broken or index.broken:
        warnings.append(describe_broken([*index.broken, *broken], index.samples))
    strict = ranks.share(lambda: index.subset(ids, invert=True)) if len(ids) else copy.copy(index)
    strict.format = type(index.format)(
        index.format.storage, index.format.options._replace(skip_broken=False)
    )
    return strict


def drop_broken(feed: Feed, warnings: list[str]) -> Feed:
    """Return a feed of `intact_index`. Collective."""
    index = intact_index(feed.index, feed.ranks, warnings)
    return feed if index is feed.index else feed.replace(index, feed.ranks)
