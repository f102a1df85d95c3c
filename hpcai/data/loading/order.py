"""The order of an epoch: a function of the block lengths, the seed, the epoch and the window size.

The blocks are shuffled and cut into *windows*, and the samples of each window are shuffled. Only
the present window has to be in memory. A window as long as the data is a shuffle of the full set.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable
from typing import NamedTuple

import numpy as np

from hpcai.common.integers import ceil_div
from hpcai.common.xp import Array
from hpcai.data.node_cache import once_per_node
from hpcai.data.sharding import shuffled
from hpcai.ops import random

TABLE_LIMIT = 1 << 22
"""The longest permutation that is drawn as a table.

Longer ones are computed for the positions that a rank asks for.
"""

ROUNDS = 8
"""The number of rounds of the Feistel network that computes a long permutation."""

MAX_EPOCH = 2**32 - 1


class OrderWindow(NamedTuple):
    """The positions from start to stop of an epoch, which have the samples of `blocks`.

    Attributes:
        stream: the random stream that shuffles the samples; None keeps their order.
    """

    start: int
    stop: int
    blocks: Array
    stream: int | None


def windows(
    rows: Array, sizes: Array, seed: int, epoch: int, window: int, bytes_in_order: int
) -> list[OrderWindow]:
    """Return the windows of an epoch.

    Args:
        rows: the number of samples in each block.
        sizes: the bytes of each block.
        seed: with `epoch`, determines the order.
        epoch: the number of the epoch.
        window: about how many samples are shuffled together; 0 keeps the order of the files.
        bytes_in_order: the approximate size of a window if `window` is 0.
    """
    total = int(rows.sum())
    if window >= total:
        return [OrderWindow(0, total, unshuffled(len(rows)), epoch)]
    blocks = shuffled(len(rows), seed, epoch) if window else unshuffled(len(rows))
    bounds = once_per_node(
        _window_bounds, rows, sizes, blocks, window, bytes_in_order, nbytes=4 * rows.nbytes
    )
    block_bounds, sample_bounds = bounds.reshape(2, -1).tolist()
    result = []
    for i in range(1, len(block_bounds)):
        window_blocks = blocks[block_bounds[i - 1] : block_bounds[i]]
        stream = (i << 32 | epoch) if window else None  # distinct for each window and epoch
        result.append(OrderWindow(sample_bounds[i - 1], sample_bounds[i], window_blocks, stream))
    return result


def _window_bounds(
    rows: Array, sizes: Array, blocks: Array, window: int, bytes_in_order: int
) -> Array:
    """Return the windows' boundaries as offsets into `blocks`, followed by the same in samples."""
    starts = np.concatenate([[0], np.cumsum(rows[blocks])])
    if window:
        total = int(starts[-1])
        # the windows get equal lengths, since a short last one would mix badly
        count = ceil_div(total, window)
        cuts = run_bounds(starts[:-1] // ceil_div(total, count))
    else:
        cuts = run_bounds((np.cumsum(sizes) - sizes) // bytes_in_order)
    return np.concatenate([cuts, starts[cuts]])


def run_bounds(values: Array) -> Array:
    """Return where each run of equal values begins, and where the last ends.

    >>> run_bounds(np.array([0, 0, 2, 3, 3])).tolist()
    [0, 2, 3, 5]
    """
    return np.concatenate([[0], np.flatnonzero(np.diff(values)) + 1, [len(values)]])


def unshuffled(n: int) -> Array:
    """Return arange(n), of which a node holds one copy."""
    return once_per_node(_numbers_below, n, nbytes=8 * n)


def _numbers_below(n: int) -> Array:
    return np.arange(n, dtype=np.int64)


def permutation(n: int, seed: int, stream: int | None) -> Callable[[Array], Array]:
    """Return the function that gives the sample at each position below n, as i64.

    stream: see OrderWindow.

    A long permutation is a Feistel network on the two digits of a position in a base of about
    sqrt(n), so its memory is O(sqrt(n)). A result of n or more is permuted again.
    Source: Black and Rogaway, Ciphers with arbitrary finite domains, 2002.
    """
    if stream is None:
        return lambda positions: positions
    if n <= TABLE_LIMIT:
        return shuffled(n, seed, stream).take
    return functools.partial(_feistel, _round_tables(n, seed, stream), n)


def between(
    n: int, seed: int, stream: int | None, start: int, stop: int
) -> Callable[[Array], Array]:
    """Return a vectorized test of whether `permutation` puts a sample in [start, stop)."""
    if stream is not None and n <= TABLE_LIMIT:
        is_between = np.zeros(n, np.bool_)
        is_between[shuffled(n, seed, stream)[start:stop]] = True
        return is_between.take
    tables = None if stream is None else _round_tables(n, seed, stream)

    def test(samples: Array) -> Array:
        positions = samples if tables is None else _inverse_feistel(tables, n, samples)
        return (start <= positions) & (positions < stop)

    return test


def _round_tables(n: int, seed: int, stream: int) -> Array:
    """Return the Feistel network's random round functions, (ROUNDS, base), with base² >= n."""
    base = math.isqrt(n - 1) + 1
    return random.generator(seed, stream).integers(base, size=(ROUNDS, base))


def _feistel(tables: Array, n: int, positions: Array) -> Array:
    """Return the samples at these positions of a permutation of range(n); see `permutation`.

    Each round adds tables[round][low digit] to the high digit, modulo the base, and swaps the two.
    """
    base = tables.shape[1]
    high, low = np.divmod(positions, base)
    for table in tables:
        high += table.take(low)
        high -= base * (high >= base)  # modulo base, since both terms are below it
        high, low = low, high
    samples = high * base + low
    beyond = np.flatnonzero(samples >= n)
    if len(beyond):  # cycle walking: permute again until the result is below n
        samples[beyond] = _feistel(tables, n, samples[beyond])
    return samples


def _inverse_feistel(tables: Array, n: int, samples: Array) -> Array:
    """Return the positions of these samples, by undoing the rounds of `_feistel` in reverse."""
    base = tables.shape[1]
    high, low = np.divmod(samples, base)
    for table in tables[::-1]:
        high, low = low, high
        high -= table.take(low)
        high += base * (high < 0)
    positions = high * base + low
    beyond = np.flatnonzero(positions >= n)
    if len(beyond):
        positions[beyond] = _inverse_feistel(tables, n, positions[beyond])
    return positions


def numbering(index_starts: Array, blocks: Array) -> Callable[[Array], Array]:
    """Return a function that maps sample numbers within `blocks` to sample numbers in the index."""
    table = once_per_node(_shifts, index_starts, blocks, nbytes=4 * blocks.nbytes)
    starts, shifts = table.reshape(2, -1)
    if len(shifts) == 1:
        return lambda numbers: numbers + shifts[0]
    return lambda numbers: numbers + shifts[np.searchsorted(starts, numbers, "right") - 1]


def _shifts(index_starts: Array, blocks: Array) -> Array:
    """Return the lookup table of `numbering`, for runs of consecutive blocks.

    The first half has each run's start among the samples of `blocks`. The second half has the
    offset from there to its start in the index.
    """
    rows = index_starts[blocks + 1] - index_starts[blocks]
    starts = np.cumsum(rows) - rows
    shifts = index_starts[blocks] - starts
    run_starts = run_bounds(shifts)[:-1]
    return np.concatenate([starts[run_starts], shifts[run_starts]])


def ranges(starts: Array, stops: Array) -> Array:
    """Return the numbers of all these ranges, one range after the other.

    >>> ranges(np.array([7, 2]), np.array([9, 5])).tolist()
    [7, 8, 2, 3, 4]
    """
    lengths = stops - starts
    return np.arange(lengths.sum()) + np.repeat(stops - np.cumsum(lengths), lengths)
