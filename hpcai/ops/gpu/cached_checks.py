"""Checks an operation's arguments on a GPU once for each combination of types, dtypes and shapes.

The host must launch kernels faster than the GPU runs them. So a call like an earlier one is checked only for what changes from
step to step: the arrays' addresses, and the values of scalars with a range.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np

MAX_CACHED_CALLS = 1024
"""Combinations that the check of one operation caches."""

Arguments = tuple[Any, ...]


class Positions(NamedTuple):
    """Which arguments of an operation the check reads, by position.

    arrays: all arrays. shaping: the scalars on which shapes depend. ranged: the scalars that must be from 0 to below a limit,
    each with that limit. disjoint: the pairs of arrays that must not overlap, and whether they may be the same array.
    """

    arrays: Sequence[int]
    shaping: Sequence[int]
    ranged: Sequence[tuple[int, int]]
    disjoint: Sequence[tuple[int, int, bool]]


class _Accepted(NamedTuple):
    """What is left to check of a call like an accepted one.

    run: the function that runs it.
    itemsizes: (position, itemsize) of each array.
    conflicts: (position, other position, lowest, highest, may_be_same): two arrays overlap if the second's address minus the
    first's is between lowest and highest.
    """

    run: Callable[..., Any]
    itemsizes: list[tuple[int, int]]
    conflicts: list[tuple[int, int, int, int, bool]]


def cached(check: Callable[[Arguments], Any], positions: Positions) -> Callable[[Arguments], Any]:
    """Return a function with the results and errors of `check`, which returns a function if it accepts GPU arrays."""
    arrays, shaping, ranged, _ = positions
    first_array = arrays[0]
    known: dict[tuple[Any, ...], _Accepted] = {}

    def cached_check(args: Arguments) -> Any:
        if type(args[first_array]) is np.ndarray:
            return check(args)
        key: list[Any] = [*map(type, args)]
        addresses = {}
        try:
            for at in arrays:
                if (x := args[at]) is not None:
                    key += x.dtype, x.shape, x.strides
                    addresses[at] = x.data.ptr
            for at in shaping:
                key.append(args[at])
            accepted = known.get(tuple(key))
        except (AttributeError, TypeError, ValueError):  # not a GPU array, or not a scalar
            return check(args)
        if accepted is None:
            run = check(args)
            if len(known) >= MAX_CACHED_CALLS:
                known.clear()
            known[tuple(key)] = _accepted(run, args, positions)
            return run
        for at, itemsize in accepted.itemsizes:
            if addresses[at] % itemsize:
                return check(args)
        for first, second, lowest, highest, may_be_same in accepted.conflicts:
            distance = addresses[second] - addresses[first]
            if lowest < distance < highest and (distance or not may_be_same):
                return check(args)
        for at, limit in ranged:
            if args[at] is not None and not 0 <= args[at] < limit:
                return check(args)
        return accepted.run

    return cached_check


def _accepted(run: Callable[..., Any], args: Arguments, positions: Positions) -> _Accepted:
    itemsizes = [(at, args[at].itemsize) for at in positions.arrays if args[at] is not None]
    conflicts = []
    for first, second, may_be_same in positions.disjoint:
        x, y = args[first], args[second]
        if x is None or y is None or not x.size or not y.size:
            continue
        x_start, x_stop = _extent(x)
        y_start, y_stop = _extent(y)
        are_alike = x.dtype == y.dtype and x.shape == y.shape
        conflicts.append((first, second, x_start - y_stop, x_stop - y_start, may_be_same and are_alike))
    return _Accepted(run, itemsizes, conflicts)


def _extent(x: Any) -> tuple[int, int]:
    """Return where an array's memory starts and stops, in bytes from its first element."""
    reaches = [(length - 1) * stride for length, stride in zip(x.shape, x.strides, strict=True)]
    return sum(reach for reach in reaches if reach < 0), sum(reach for reach in reaches if reach > 0) + x.itemsize
