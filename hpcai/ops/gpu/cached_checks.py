"""Checks an operation's arguments on a GPU once for each combination of types, dtypes and shapes.

The host must launch kernels faster than the GPU runs them. So a call like an earlier one is checked
only for what changes from step to step: the arrays' addresses, and the values of scalars with a
range. A built-in model's pass over a batch of a known shape is not checked at all (`repeating`).
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from contextvars import ContextVar
from operator import attrgetter, mod
from typing import Any, NamedTuple

import numpy as np

from hpcai.ops.gpu.memory import extent

MAX_CACHED_CALLS = 1024
"""Combinations that the check of one operation caches."""

Arguments = tuple[Any, ...]


class Positions(NamedTuple):
    """Which arguments of an operation the check reads, by position.

    Attributes:
        arrays: all arrays.
        shaping: the scalars on which shapes depend.
        ranged: the scalars that must be from 0 to below a limit, each with that limit.
        disjoint: the pairs of arrays that must not overlap, and whether they may be the same array.
    """

    arrays: Sequence[int]
    shaping: Sequence[int]
    ranged: Sequence[tuple[int, int]]
    disjoint: Sequence[tuple[int, int, bool]]


class _Accepted(NamedTuple):
    """What remains to be checked of a call like an accepted one.

    Attributes:
        run: the function that runs the call.
        itemsizes: of the arrays that are not None, in their order.
        conflicts: (first, second, lowest, highest, may_be_same), where first and second index these
            arrays. They overlap if lowest < the second's address - the first's < highest. These
            are plain tuples, which unpack faster than named ones.
    """

    run: Callable[..., Any]
    itemsizes: list[int]
    conflicts: list[tuple[int, int, int, int, bool]]


_is_repeated = ContextVar("is_repeated", default=False)
_layout = attrgetter("dtype", "shape", "strides")
_address = attrgetter("data.ptr")


@contextlib.contextmanager
def repeating(is_repeated: bool) -> Iterator[None]:
    """Skip the checks of this thread's GPU calls within the context, if `is_repeated`.

    The caller promises that the same calls have passed before, with equal shapes.
    """
    token = _is_repeated.set(is_repeated)
    try:
        yield
    finally:
        _is_repeated.reset(token)


def cached(check: Callable[[Arguments], Any], positions: Positions) -> Callable[[Arguments], Any]:
    """Return `check` with a cache for GPU calls; results and errors stay the same.

    For GPU arrays that it accepts, `check` returns the function that runs the call. A call that
    looks wrong here is passed to `check`, which raises the error.
    """
    array_positions, shape_scalars, scalar_limits, _ = positions
    first_array = array_positions[0]
    accepted_calls: dict[tuple[Any, ...], _Accepted] = {}
    # The dtype of the first array alone decides which function runs.
    by_dtype: dict[Any, Callable[..., Any]] = {}

    def cached_check(args: Arguments) -> Any:
        """Return what `check` returns, but skip it for a GPU call like one that it has accepted.

        Of such a call only alignment, overlaps and the ranges of scalars are tested.
        """
        if type(args[first_array]) is np.ndarray:
            return check(args)
        if _is_repeated.get():
            run = by_dtype.get(getattr(args[first_array], "dtype", None))
            if run:
                return run
        arrays = []
        for position in array_positions:
            if args[position] is not None:
                arrays.append(args[position])
        try:
            addresses = [*map(_address, arrays)]
            key = (*map(type, args), *map(_layout, arrays), *map(args.__getitem__, shape_scalars))
            accepted = accepted_calls.get(key)
        except (AttributeError, TypeError, ValueError):  # not a GPU array, or not a scalar
            return check(args)
        if accepted is None:
            run = check(args)
            if len(accepted_calls) >= MAX_CACHED_CALLS:
                accepted_calls.clear()
            accepted_calls[key] = _accepted(run, args, positions)
            if args[first_array] is not None:
                by_dtype[args[first_array].dtype] = run
            return run
        run, itemsizes, conflicts = accepted
        if any(map(mod, addresses, itemsizes)):  # not aligned
            return check(args)
        for first, second, lowest, highest, may_be_same in conflicts:
            distance = addresses[second] - addresses[first]
            # The arrays overlap, and are not one array that may be passed twice.
            if lowest < distance < highest and (distance or not may_be_same):
                return check(args)
        for position, limit in scalar_limits:
            if args[position] is not None and not 0 <= args[position] < limit:
                return check(args)
        return run

    return cached_check


def _accepted(run: Callable[..., Any], args: Arguments, positions: Positions) -> _Accepted:
    """Record an accepted call, with the address distances at which its arrays would overlap."""
    present = [position for position in positions.arrays if args[position] is not None]
    conflicts = []
    for first, second, may_be_same in positions.disjoint:
        x = args[first]
        y = args[second]
        if x is None or y is None or not x.size or not y.size:
            continue
        x_start, x_stop = extent(x)
        y_start, y_stop = extent(y)
        lowest = x_start - y_stop
        highest = x_stop - y_start
        may_alias = may_be_same and x.dtype == y.dtype and x.shape == y.shape
        conflicts.append((present.index(first), present.index(second), lowest, highest, may_alias))
    return _Accepted(run, [args[position].itemsize for position in present], conflicts)
