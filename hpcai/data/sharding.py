"""The samples that each rank sees: a function of (seed, epoch, step).

Global batches are equal for any number of ranks.
"""

from __future__ import annotations

import threading
from collections.abc import Sequence
from functools import lru_cache
from typing import Any

import numpy as np

from hpcai.common.integers import ceil_div
from hpcai.common.xp import Array, to_library
from hpcai.data.node_cache import once_per_node
from hpcai.ops import random


def steps_per_epoch(n: int, batch: int) -> int:
    """Return the number of global batches in one pass over n samples; the last may be smaller.

    >>> steps_per_epoch(10, 4)
    3
    """
    return ceil_div(n, batch)


def global_batch(n: int, batch: int, seed: int, step: int, xp: Any = np) -> Array:
    """Return the indices of a step's global batch: (batch,) i64, fewer at an epoch's end.

    Each epoch shuffles all n samples by (seed, epoch) and cuts them into batches, so every sample
    occurs exactly once per epoch.

    Args:
        xp: the array library of the result; an epoch's order is copied to a device once.
    """
    epoch, position = divmod(step, steps_per_epoch(n, batch))
    if xp is np:
        permutation = _cached_order(n, seed, epoch)
    else:
        permutation = _order_on_device(n, seed, epoch, xp)
    return permutation[position * batch : (position + 1) * batch]


def shard(
    index: Array, rank: int, size: int, unit_samples: int = 1, shares: Sequence[int] = ()
) -> Array:
    """Return this rank's contiguous part of a global batch, which may be empty.

    Gradients are sums over samples divided by the global count, so no sample is dropped or counted
    twice.

    Args:
        index: the samples of the global batch.
        rank, size: this rank, and the number of ranks.
        unit_samples: parts consist of units of this many samples; the last unit may be shorter.
        shares: the relative lengths of the parts; by default they differ by one unit at most.
    """
    start = shard_start(len(index), rank, size, unit_samples, shares)
    stop = shard_start(len(index), rank + 1, size, unit_samples, shares)
    return index[start:stop]


def shard_start(
    n: int, rank: int, size: int, unit_samples: int = 1, shares: Sequence[int] = ()
) -> int:
    """Return where a rank's part starts in a global batch of n samples; see `shard`.

    >>> [shard_start(12, rank, 3, shares=(3, 2, 1)) for rank in range(3)]
    [0, 6, 10]
    """
    units = (n + unit_samples - 1) // unit_samples  # inlined ceil_div: this runs in every step
    if shares:
        return unit_samples * (units * sum(shares[:rank]) // sum(shares))
    return unit_samples * (units * rank // size)


def phase(context: int, seed: int, epoch: int) -> int:
    """Return the random offset, below `context`, of an epoch's first window of a text."""
    return int(random.generator(seed, epoch).integers(context)) if context else 0


def order(n: int, seed: int, epoch: int, xp: Any = np) -> Array:
    """Return the order of the samples in an epoch: (n,) i64.

    Cost: 17 to 50 ns and 8 bytes per sample, once per node.
    """
    return to_library(shuffled(n, seed, epoch), xp)


def shuffled(n: int, seed: int, stream: int) -> Array:
    """Return the permutation of n that a random stream of the seed gives.

    A node holds one copy.
    """
    return once_per_node(_permutation, n, random.check_seed(seed), stream, nbytes=8 * n)


def _permutation(n: int, seed: int, stream: int) -> Array:
    return random.generator(seed, stream).permutation(n)


_cached_order = lru_cache(maxsize=2)(order)

_on_device = threading.local()
"""This thread's last order on a GPU.

Ranks that are threads may use different devices and streams, so they share none.
"""


def _order_on_device(n: int, seed: int, epoch: int, xp: Any) -> Array:
    """Return an epoch's order on this thread's GPU, to which it is copied only once."""
    key = n, seed, epoch, xp.cuda.get_device_id(), xp.cuda.get_current_stream().ptr
    if getattr(_on_device, "key", None) != key:
        _on_device.key = _on_device.order = None  # the next order takes the memory of the last
        _on_device.order = order(n, seed, epoch, xp)
        _on_device.key = key
    return _on_device.order
