"""The order of the samples in an epoch: a function of the blocks' lengths, the seed, the epoch and the window's length.

The blocks are shuffled and cut into *windows*, and the samples of each window are shuffled. Only the present window has to be in
memory. A window as long as the data is a shuffle of the whole set.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import NamedTuple

import numpy as np

from hpcai.comm.algorithms.schedule import ceil_div
from hpcai.core.xp import Array
from hpcai.data.node_cache import once_per_node
from hpcai.data.sharding import shuffled
from hpcai.ops import random

TABLE_LIMIT = 1 << 22
"""The longest permutation that is drawn as a table. Longer ones are computed for the positions that a rank asks for."""

ROUNDS = 8

MAX_EPOCH = 2**32 - 1


class OrderWindow(NamedTuple):
    """The positions from start to stop of an epoch, which have the samples of `blocks`.

    stream: of the seed's random numbers, which shuffles the samples; None keeps their order.
    """

    start: int
    stop: int
    blocks: Array
    stream: int | None


def windows(rows: Array, sizes: Array, seed: int, epoch: int, window: int, bytes_in_order: int) -> list[OrderWindow]:
    """Return the windows of an epoch.

    rows, sizes: the samples and the bytes of each block. window: about the number of samples that are shuffled together; 0 keeps
    the order of the files, in windows of about `bytes_in_order`.
    """
    total = int(rows.sum())
    if window >= total:
        return [OrderWindow(0, total, unshuffled(len(rows)), epoch)]
    blocks = shuffled(len(rows), seed, epoch) if window else unshuffled(len(rows))
    bounds = once_per_node(_window_bounds, rows, sizes, blocks, window, bytes_in_order, nbytes=4 * rows.nbytes)
    cuts, starts = bounds.reshape(2, -1).tolist()
    return [
        OrderWindow(starts[i - 1], starts[i], blocks[cuts[i - 1] : cuts[i]], (i << 32 | epoch) if window else None)
        for i in range(1, len(cuts))
    ]


def _window_bounds(rows: Array, sizes: Array, blocks: Array, window: int, bytes_in_order: int) -> Array:
    """Return where each window begins and the last ends: first among `blocks`, then among the samples."""
    starts = np.concatenate([[0], np.cumsum(rows[blocks])])
    if window:
        total = int(starts[-1])
        count = ceil_div(total, window)  # the windows get equal lengths, since a short last one would mix badly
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
    """Return the numbers below n. A node holds one copy."""
    return once_per_node(_numbers_below, n, nbytes=8 * n)


def _numbers_below(n: int) -> Array:
    return np.arange(n, dtype=np.int64)


def permutation(n: int, seed: int, stream: int | None) -> Callable[[Array], Array]:
    """Return the function that gives the sample at each position below n, as i64. stream: see OrderWindow.

    A long permutation is a Feistel network on the two digits of a position in a base of about sqrt(n), so its memory is
    O(sqrt(n)). A result of n or more is permuted again. Source: Black and Rogaway, Ciphers with arbitrary finite domains, 2002.
    """
    if stream is None:
        return lambda positions: positions
    if n <= TABLE_LIMIT:
        return shuffled(n, seed, stream).take
    base = math.isqrt(n - 1) + 1
    tables = random.generator(seed, stream).integers(base, size=(ROUNDS, base))

    def permuted(positions: Array) -> Array:
        high, low = np.divmod(positions, base)
        for table in tables:
            high += table.take(low)
            high -= base * (high >= base)
            high, low = low, high
        result = high * base + low
        if len(beyond := np.flatnonzero(result >= n)):
            result[beyond] = permuted(result[beyond])
        return result

    return permuted


def ranges(starts: Array, stops: Array) -> Array:
    """Return the numbers of all these ranges, one range after the other.

    >>> ranges(np.array([7, 2]), np.array([9, 5])).tolist()
    [7, 8, 2, 3, 4]
    """
    lengths = stops - starts
    return np.arange(lengths.sum()) + np.repeat(stops - np.cumsum(lengths), lengths)
