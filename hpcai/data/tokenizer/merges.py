"""Learns BPE merges: repeatedly, the most frequent pair of adjacent tokens becomes a new token.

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

from hpcai.common.xp import Array
from hpcai.ops.jit import compiled

NONE = -1
BYTE_PAIRS = 256 * 256

# The indices into _Pairs.sizes
_NUM_PAIRS = 0
_NUM_OFFERED = 1  # the pairs that have been offered to the heap
_NUM_ENTRIES = 2
_HEAP_SIZE = 3


class _Positions(NamedTuple):
    """The words as linked lists of tokens. Each array has a value for each byte of the words.

    Attributes:
        pair: the pair that begins there, or NONE.
        before, after: where the previous and the next token begin, or NONE.
        token: the token that begins there.
        weight: the count of the word.
    """

    pair: Array
    before: Array
    after: Array
    token: Array
    weight: Array


class _Pairs(NamedTuple):
    """The pairs of adjacent tokens, each with a linked list of its positions.

    Attributes:
        tokens: for each pair, left << 32 | right.
        frequency: for each pair, its count.
        ends: for each pair, the first and the last entry of its list.
        entries: the nodes of those lists, as (position, next entry).
        heap: a max-heap of (count, tokens, pair).
        newest: for each token, its latest pair as the left token, and as the right token.
        sizes: the counters _NUM_PAIRS, _NUM_OFFERED, _NUM_ENTRIES and _HEAP_SIZE.
    """

    tokens: Array
    frequency: Array
    ends: Array
    entries: Array
    heap: Array
    newest: Array
    sizes: Array


def learn(text: Array, counts: Array, max_merges: int, min_frequency: int) -> Iterator[Array]:
    """Yield the merges in order, some at a time, as (n, 2) tokens. Merge i makes the token 256 + i.

    Of equally frequent pairs the one with the lowest tokens comes first, as in Hugging Face's
    trainer.

    Args:
        text: the tokens from 0 to 255 of all distinct words, with NONE after each word; i32, 2**29
            at most; overwritten.
        counts: how often each word occurs; i64.
        max_merges: the maximum number of merges.
        min_frequency: stop when no pair occurs this often; at least 1.

    >>> text = np.array([7, 7, 7, 9, NONE], np.int32)
    >>> [merges.tolist() for merges in learn(text, np.array([5]), 9, 1)]
    [[[7, 7], [7, 9], [256, 257]]]
    """
    size = len(text)
    word_ends = np.flatnonzero(text == NONE)
    before = np.arange(-1, size - 1, dtype=np.int32)
    after = np.arange(1, size + 1, dtype=np.int32)
    before[word_ends[:-1] + 1] = after[word_ends - 1] = after[word_ends] = NONE
    weight = np.repeat(counts, np.diff(word_ends, prepend=-1))
    positions = _Positions(np.full(size, NONE, np.int32), before, after, text, weight)
    max_merges = min(max_merges, size)
    capacity = BYTE_PAIRS + 2 * size  # only the pages that are used take memory
    pairs = _Pairs(
        tokens=np.zeros(capacity, np.int64),
        frequency=np.zeros(capacity, np.int64),
        ends=np.zeros((capacity, 2), np.int32),
        entries=np.zeros((3 * size + 1, 2), np.int32),
        heap=np.zeros((capacity, 3), np.int64),
        newest=np.zeros((256 + max_merges, 2), np.int32),
        sizes=np.array([BYTE_PAIRS, 0, 1, 0]),  # entry 0 ends a list
    )
    pairs.tokens[:BYTE_PAIRS] = (np.arange(256)[:, None] << 32 | np.arange(256)).reshape(-1)
    _count_byte_pairs(positions, pairs)
    for first_merge in range(0, max_merges, 64):
        merges = np.empty((min(64, max_merges - first_merge), 2), np.int64)
        num_merged = _merge_into(merges, positions, pairs, 256 + first_merge, min_frequency)
        yield merges[:num_merged]
        if num_merged < len(merges):
            return


@compiled
def _count_byte_pairs(positions, pairs):
    """Record each position's pair of bytes, whose number is 256 * left + right."""
    for position in range(len(positions.token)):
        if positions.after[position] != NONE:
            _record_position(
                positions,
                pairs,
                position,
                256 * positions.token[position] + positions.token[position + 1],
            )


@compiled
def _merge_into(merges, positions, pairs, first_token, min_frequency):
    """Fill the rows of `merges` while pairs are frequent enough, and return how many were."""
    for i in range(len(merges)):
        pair = _pop_most_frequent(pairs, min_frequency)
        if pair == NONE:
            return i
        merges[i, 0] = pairs.tokens[pair] >> 32
        merges[i, 1] = pairs.tokens[pair] & 0xFFFFFFFF
        entry = pairs.ends[pair, 0]  # the first entry of the pair's list
        while entry:
            position = np.int64(pairs.entries[entry, 0])
            entry = pairs.entries[entry, 1]  # the next entry
            if positions.pair[position] == pair:
                _join(positions, pairs, position, first_token + i)
    return len(merges)


@compiled
def _join(positions, pairs, position, token):
    """Replace the token at this position and the next token by the new token."""
    second = positions.after[position]
    before = np.int64(positions.before[position])
    after = positions.after[second]
    for old in (before, position, np.int64(second)):
        if old != NONE and positions.pair[old] != NONE:
            pairs.frequency[positions.pair[old]] -= positions.weight[position]
            positions.pair[old] = NONE
    positions.token[position] = token
    positions.after[position] = after
    if before != NONE:
        left_pair = _new_pair(pairs, np.int64(positions.token[before]), token, token)
        _record_position(positions, pairs, before, left_pair)
    if after != NONE:
        positions.before[after] = position
        right_pair = _new_pair(pairs, token, np.int64(positions.token[after]), token)
        _record_position(positions, pairs, position, right_pair)


@compiled
def _new_pair(pairs, left, right, token):
    """Return the number of the pair (left, right), one of which is the new token; add it if new."""
    other, side = (left, 0) if right == token else (right, 1)
    if pairs.tokens[pairs.newest[other, side]] != left << 32 | right:
        pair = pairs.sizes[_NUM_PAIRS]
        pairs.sizes[_NUM_PAIRS] += 1
        pairs.newest[other, side] = pair
        pairs.tokens[pair] = left << 32 | right
    return np.int64(pairs.newest[other, side])


@compiled
def _record_position(positions, pairs, position, pair):
    """Record that a pair begins at this position."""
    entry = pairs.sizes[_NUM_ENTRIES]
    pairs.sizes[_NUM_ENTRIES] += 1
    pairs.entries[entry, 0] = position
    if pairs.ends[pair, 0]:  # the list has a first entry, so link its last entry to the new one
        pairs.entries[pairs.ends[pair, 1], 1] = entry
    else:
        pairs.ends[pair, 0] = entry
    pairs.ends[pair, 1] = entry
    pairs.frequency[pair] += positions.weight[position]
    positions.pair[position] = pair


@compiled
def _pop_most_frequent(pairs, min_frequency):
    """Push the new pairs onto the heap, and pop the best one; NONE if none is frequent enough."""
    heap = pairs.heap
    sizes = pairs.sizes
    for pair in range(sizes[_NUM_OFFERED], sizes[_NUM_PAIRS]):
        if pairs.frequency[pair] >= min_frequency:
            row = sizes[_HEAP_SIZE]
            sizes[_HEAP_SIZE] += 1
            _sift(heap, row + 1, row, pairs.frequency[pair], pairs.tokens[pair], pair)
    sizes[_NUM_OFFERED] = sizes[_NUM_PAIRS]
    top = np.int64(0)
    while sizes[_HEAP_SIZE]:
        # A row of the heap is (count, tokens, pair).
        count = heap[0, 0]
        pair = heap[0, 2]
        if count > pairs.frequency[pair] >= min_frequency:  # the heap's count is stale
            _sift(heap, sizes[_HEAP_SIZE], top, pairs.frequency[pair], pairs.tokens[pair], pair)
            continue
        sizes[_HEAP_SIZE] -= 1
        last = sizes[_HEAP_SIZE]
        _sift(heap, last, top, heap[last, 0], heap[last, 1], heap[last, 2])
        if count == pairs.frequency[pair]:
            return pair
    return NONE


@compiled
def _sift(heap, size, row, count, tokens, pair):
    """Replace a row of the heap by a pair: move the gap down to a leaf, then sift the pair up."""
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
