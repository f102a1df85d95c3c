"""One pass over all blocks of a source, each rank its part, to check the samples or to collect facts about them."""

from __future__ import annotations

import copy
import functools
import operator
from collections.abc import Callable, Iterator
from typing import TypeVar

import numpy as np

from hpcai.core.xp import Array
from hpcai.data.loading.batches import Decoder
from hpcai.data.loading.columns import Rows
from hpcai.data.loading.feed import Feed, Share
from hpcai.data.loading.index import Broken, SourceIndex, describe_broken
from hpcai.data.loading.order import ranges, run_bounds, unshuffled
from hpcai.data.loading.ranks import LoaderRanks
from hpcai.data.loading.reading import ReadAhead, ReadPlan
from hpcai.data.node_cache import once_per_node

T = TypeVar("T")

ROUND_BYTES = 32 << 20
"""The bytes that a rank reads between two meetings of all ranks."""

DECODED_AT_ONCE = 16


def survey(
    index: SourceIndex,
    ranks: LoaderRanks,
    work: Callable[[Rows, Array, list[tuple[int, Broken]]], T],
    combine: Callable[[T, T], T],
    empty: T,
) -> Iterator[T]:
    """Yield on all ranks a result for each round of reading. Collective.

    Args:
        work: work(rows, their numbers, broken blocks) returns the result for a part of the source.
        combine: an associative and commutative function of two results.
        empty: the result for no rows.
    """
    blocks = unshuffled(len(index.sizes))
    cuts = once_per_node(_rounds, index.sizes, ROUND_BYTES * ranks.size, nbytes=3 * index.sizes.nbytes)
    windows = np.split(blocks, cuts[1:-1])
    reader = ReadAhead(index, windows, ranks.rank, ranks.size, min(ROUND_BYTES, index.format.options.block_limit))

    def own_result(plan: ReadPlan) -> T:
        result = empty
        for task in plan.tasks_of(ranks.rank):
            rows, broken = reader.result()
            own = plan.blocks_of(task)
            result = combine(result, work(rows, ranges(index.starts[own], index.starts[own + 1]), broken))
        return result

    try:
        for _ in windows:
            yield ranks.allreduce_object(ranks.on_all(functools.partial(own_result, reader.next_window())), combine)
    finally:
        reader.close()


def _rounds(sizes: Array, round_bytes: int) -> Array:
    """Return the block at which each round begins, and where the last ends."""
    return run_bounds(np.cumsum(np.maximum(sizes, 1 << 12)) // round_bytes)


def find_broken(index: SourceIndex, ranks: LoaderRanks) -> tuple[list[Broken], Array]:
    """Read and decode every sample of an index that skips broken ones. Return the broken parts, and the sorted numbers of their
    samples. Collective.
    """
    decoder = Decoder(index, ())

    def check(rows: Rows, ids: Array, blocks: list[tuple[int, Broken]]) -> dict[int, Broken]:
        found = {int(index.starts[block]): broken for block, broken in blocks}
        step = DECODED_AT_ONCE if decoder.media else len(ids)
        for start in range(0, len(ids), step):
            part = {name: values[start : start + step] for name, values in rows.items()}
            found |= decoder.decode(Share(part, ids[start : start + step], 0), 0, 0).broken
        return found

    broken = dict(sorted(item for found in survey(index, ranks, check, operator.or_, dict[int, Broken]()) for item in found.items()))
    firsts = np.array([*broken], np.int64)
    return [*broken.values()], ranges(firsts, firsts + np.array([part.samples for part in broken.values()], np.int64))


def intact(feed: Feed, warnings: list[str]) -> Feed:
    """Return a feed without the broken samples, if this one skips them. Add warnings about all that is left out. Collective."""
    index = feed.index
    warnings += index.left_out
    if not index.format.options.skip_broken:
        return feed
    broken, ids = find_broken(index, feed.ranks)
    if broken or index.broken:
        warnings.append(describe_broken([*index.broken, *broken], index.samples))
    strict = feed.ranks.share(lambda: index.without(ids)) if len(ids) else copy.copy(index)
    strict.format = type(index.format)(index.format.storage, index.format.options._replace(skip_broken=False))
    return Feed(strict, feed.ranks, feed.memory, feed.caches)
