"""The merges of byte-pair encoding: the most frequent pair of neighboring tokens becomes a new
token, again and again.

The distinct words lie in one array, and each position knows the number of the pair that begins
there. A merge visits only the positions of its pair. All pairs that a merge creates contain the new
token, so no pair gains positions later: a pair's list of positions is written once, in rising
order, and its count only falls. A heap holds counts that may be too high, and corrects a count when
it comes to the top.
Source: Sennrich et al., arXiv:1508.07909.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

import numpy as np

from hpcai.core.xp import Array
from hpcai.ops.jit import compiled

NONE = -1
BYTE_PAIRS = 256 * 256


class _Positions(NamedTuple):
    """For each byte of the words: the pair that begins there or NONE; where the tokens before and
    after its token begin, or NONE; its token; and its word's count.
    """

    pair: Array
    before: Array
    after: Array
    token: Array
    weight: Array


class _Pairs(NamedTuple):
    """For each pair: its tokens as left << 32 | right, its count, and the first and last entry of
    its list of positions.

    entries: (position, next entry). heap: (count, tokens, pair). newest: for each token, its latest
    pair as the left token, and as the right token. sizes: the numbers of pairs, of pairs that have
    entered the heap, of entries, and of the heap's rows.
    """

    tokens: Array
    frequency: Array
    ends: Array
    entries: Array
    heap: Array
    newest: Array
    sizes: Array


def learn(text: Array, counts: Array, most: int, min_frequency: int) -> Iterator[Array]:
    """Yield the merges in order, some at a time, as (n, 2) tokens. Merge i makes the token 256 + i.

    Of equally frequent pairs the one with the lowest tokens comes first, as in Hugging Face's
    trainer.

    Args:
        text: the tokens from 0 to 255 of all distinct words, with NONE after each word; i32, 2**29
            at most; overwritten.
        counts: how often each word occurs; i64.
        most: the number of merges; fewer if no further pair occurs `min_frequency` times (at least
            1).

    >>> [merges.tolist() for merges in learn(np.array([7, 7, 7, 9, NONE], np.int32), np.array([5]), 9, 1)]
    [[[7, 7], [7, 9], [256, 257]]]
    """
    size = len(text)
    word_ends = np.flatnonzero(text == NONE)
    before = np.arange(-1, size - 1, dtype=np.int32)
    after = np.arange(1, size + 1, dtype=np.int32)
    before[word_ends[:-1] + 1] = after[word_ends - 1] = after[word_ends] = NONE
    weight = np.repeat(counts, np.diff(word_ends, prepend=-1))
    positions = _Positions(np.full(size, NONE, np.int32), before, after, text, weight)
    # only the pages that are used take memory
    most, capacity = min(most, size), BYTE_PAIRS + 2 * size
    pairs = _Pairs(
        tokens=np.zeros(capacity, np.int64),
        frequency=np.zeros(capacity, np.int64),
        ends=np.zeros((capacity, 2), np.int32),
        entries=np.zeros((3 * size + 1, 2), np.int32),
        heap=np.zeros((capacity, 3), np.int64),
        newest=np.zeros((256 + most, 2), np.int32),
        sizes=np.array([BYTE_PAIRS, 0, 1, 0]),  # entry 0 ends a list
    )
    pairs.tokens[:BYTE_PAIRS] = (np.arange(256)[:, None] << 32 | np.arange(256)).reshape(-1)
    _count_byte_pairs(positions, pairs)
    for first in range(0, most, 64):
        merges = np.empty((min(64, most - first), 2), np.int64)
        done = _merge_into(merges, positions, pairs, 256 + first, min_frequency)
        yield merges[:done]
        if done < len(merges):
            return


@compiled
def _count_byte_pairs(positions, pairs):
    for at in range(len(positions.token)):
        if positions.after[at] != NONE:
            _enter(positions, pairs, at, 256 * positions.token[at] + positions.token[at + 1])


@compiled
def _merge_into(merges, positions, pairs, first_token, min_frequency):
    """Make as many merges as `merges` has rows, or as are frequent enough, and return their number."""
    for i in range(len(merges)):
        pair = _pop_most_frequent(pairs, min_frequency)
        if pair == NONE:
            return i
        merges[i, 0], merges[i, 1] = pairs.tokens[pair] >> 32, pairs.tokens[pair] & 0xFFFFFFFF
        entry = pairs.ends[pair, 0]
        while entry:
            at = np.int64(pairs.entries[entry, 0])
            entry = pairs.entries[entry, 1]
            if positions.pair[at] == pair:
                _join(positions, pairs, at, first_token + i)
    return len(merges)


@compiled
def _join(positions, pairs, at, token):
    """Replace the token at this position and the next token by the new token."""
    second = positions.after[at]
    before = np.int64(positions.before[at])
    after = positions.after[second]
    for old in (before, at, np.int64(second)):
        if old != NONE and positions.pair[old] != NONE:
            pairs.frequency[positions.pair[old]] -= positions.weight[at]
            positions.pair[old] = NONE
    positions.token[at], positions.after[at] = token, after
    if before != NONE:
        _enter(
            positions,
            pairs,
            before,
            _new_pair(pairs, np.int64(positions.token[before]), token, token),
        )
    if after != NONE:
        positions.before[after] = at
        _enter(
            positions, pairs, at, _new_pair(pairs, token, np.int64(positions.token[after]), token)
        )


@compiled
def _new_pair(pairs, left, right, token):
    """Return the number of a pair that contains the new token."""
    other, side = (left, 0) if right == token else (right, 1)
    if pairs.tokens[pairs.newest[other, side]] != left << 32 | right:
        pairs.newest[other, side] = pairs.sizes[0]
        pairs.tokens[pairs.sizes[0]] = left << 32 | right
        pairs.sizes[0] += 1
    return np.int64(pairs.newest[other, side])


@compiled
def _enter(positions, pairs, at, pair):
    """Record that a pair begins at this position."""
    entry = pairs.sizes[2]
    pairs.sizes[2] += 1
    pairs.entries[entry, 0] = at
    if pairs.ends[pair, 0]:
        pairs.entries[pairs.ends[pair, 1], 1] = entry
    else:
        pairs.ends[pair, 0] = entry
    pairs.ends[pair, 1] = entry
    pairs.frequency[pair] += positions.weight[at]
    positions.pair[at] = pair


@compiled
def _pop_most_frequent(pairs, min_frequency):
    """Put the new pairs into the heap, and take the best pair out; NONE if no pair is frequent
    enough.
    """
    heap = pairs.heap
    sizes = pairs.sizes
    for pair in range(sizes[1], sizes[0]):
        if pairs.frequency[pair] >= min_frequency:
            sizes[3] += 1
            _sift(heap, sizes[3], sizes[3] - 1, pairs.frequency[pair], pairs.tokens[pair], pair)
    sizes[1] = sizes[0]
    top = np.int64(0)
    while sizes[3]:
        count = heap[0, 0]
        pair = heap[0, 2]
        if count > pairs.frequency[pair] >= min_frequency:
            _sift(heap, sizes[3], top, pairs.frequency[pair], pairs.tokens[pair], pair)
            continue
        last = sizes[3] = sizes[3] - 1
        _sift(heap, last, top, heap[last, 0], heap[last, 1], heap[last, 2])
        if count == pairs.frequency[pair]:
            return pair
    return NONE


@compiled
def _sift(heap, size, row, count, tokens, pair):
    """Put a pair into the heap in place of this row: move the gap down to a leaf, then up to the
    pair's place.
    """
    while 2 * row + 1 < size:
        child = 2 * row + 1
        if child + 1 < size and _precedes(heap[child + 1, 0], heap[child + 1, 1], heap, child):
            child += 1
        heap[row, 0], heap[row, 1], heap[row, 2] = heap[child, 0], heap[child, 1], heap[child, 2]
        row = child
    while row > 0 and _precedes(count, tokens, heap, (row - 1) // 2):
        parent = (row - 1) // 2
        heap[row, 0], heap[row, 1], heap[row, 2] = heap[parent, 0], heap[parent, 1], heap[parent, 2]
        row = parent
    heap[row, 0], heap[row, 1], heap[row, 2] = count, tokens, pair


@compiled
def _precedes(count, tokens, heap, row):
    """Return whether a pair comes before the pair in this row of the heap."""
    return count > heap[row, 0] or (count == heap[row, 0] and tokens < heap[row, 1])
