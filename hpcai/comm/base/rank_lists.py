"""Compact lists of ranks: a `range` if they are evenly spaced, else an array of 32-bit integers.

Equal lists have the same type, so they can be compared and hashed alike on all ranks.
"""

from __future__ import annotations

from array import array
from collections.abc import Hashable, Iterator, Sequence
from typing import TypeVar

import numpy as np

from hpcai.common.xp import Array

Key = TypeVar("Key", bound=Hashable)


def single(rank: int) -> Sequence[int]:
    """Return the list of one rank."""
    return range(rank, rank + 1)


def compact(ranks: Sequence[int] | Array) -> Sequence[int]:
    """Return the ranks as a range if they are evenly spaced.

    >>> compact([1, 5, 9]), compact([0, 1, 3])
    (range(1, 13, 4), array('i', [0, 1, 3]))
    """
    if isinstance(ranks, range):
        return ranks
    numbers = np.asarray(ranks, np.intc)
    first = int(numbers[0])
    step = int(numbers[1]) - first if len(numbers) > 1 else 1
    if step and (np.diff(numbers.astype(np.int64)) == step).all():
        return range(first, first + len(numbers) * step, step)
    return array("i", numbers.tobytes())


def as_array(ranks: Sequence[int]) -> Array:
    """Return the ranks as a numpy array."""
    if isinstance(ranks, range):
        return np.arange(ranks.start, ranks.stop, ranks.step, dtype=np.intc)
    return np.asarray(ranks, np.intc)


def joined(first: Sequence[int], second: Sequence[int]) -> Sequence[int]:
    """Concatenate two compact lists."""
    step = second[0] - first[-1]

    def has_step(part: Sequence[int]) -> bool:
        return isinstance(part, range) and (len(part) == 1 or part.step == step)

    if step and has_step(first) and has_step(second):
        return range(first[0], second[-1] + step, step)
    return array("i", as_array(first).tobytes() + as_array(second).tobytes())


def merged(
    first: dict[Key, Sequence[int]], second: dict[Key, Sequence[int]]
) -> dict[Key, Sequence[int]]:
    """Join the lists of equal keys.

    With this function `allreduce_object` groups the ranks by a key.

    >>> merged({"a": range(2)}, {"b": single(2), "a": single(3)})
    {'a': array('i', [0, 1, 3]), 'b': range(2, 3)}
    """
    result = dict(first)
    for key, ranks in second.items():
        result[key] = joined(first[key], ranks) if key in first else ranks
    return result


def take(ranks: Sequence[int], indices: Sequence[int]) -> Sequence[int]:
    """Return the ranks at these indices."""
    if isinstance(ranks, range) and isinstance(indices, range):
        step = ranks.step * indices.step
        return range(ranks[indices[0]], ranks[indices[-1]] + step, step)
    return compact(as_array(ranks)[as_array(indices)])


def runs(ranks: Sequence[int]) -> Iterator[tuple[int, range]]:
    """Cut a list of different ranks into ranges, and yield each with the index of its first rank.

    >>> list(runs([0, 3, 6, 7, 8]))
    [(0, range(0, 9, 3)), (3, range(7, 9))]
    """
    start = 0
    while start < len(ranks):
        step = ranks[start + 1] - ranks[start] if start + 1 < len(ranks) else 1
        stop = len(ranks) if isinstance(ranks, range) else start + 1
        while stop < len(ranks) and ranks[stop] - ranks[stop - 1] == step:
            stop += 1
        yield start, range(ranks[start], ranks[stop - 1] + step, step)
        start = stop
