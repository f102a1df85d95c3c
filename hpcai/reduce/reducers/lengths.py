"""Checks that all ranks reduce arrays of one length.

A communicator compares the lengths of payloads, but padding and rounding can make these equal for
different arrays. So ranks compare the arrays' lengths too, unless the length is the one that their
common history predicts. If only some ranks then compare, the communicator sees different calls.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import wraps
from typing import Any
from weakref import WeakKeyDictionary

import numpy as np

from hpcai.comm.base.protocols import Collectives
from hpcai.common.xp import Array
from hpcai.errors import RankMismatch
from hpcai.ops.signature import is_array
from hpcai.reduce.reducers.reducer import Reduced, Reducer, State, in_default_float_mode

bucket_repeats = ContextVar[bool | None]("bucket_repeats", default=None)
"""What `in_bucket` was given; None outside of it."""

_HISTORIES = WeakKeyDictionary[Any, tuple[int, dict[int, int]]]()
"""For each communicator: the last length, and which one came after each length the last time."""


@contextmanager
def in_bucket(repeats: bool) -> Iterator[None]:
    """Tell reducers within this context that they get a bucket, which is alike on all ranks.

    repeats: whether all ranks have reduced it with these states on this communicator before.
    """
    token = bucket_repeats.set(repeats)
    try:
        yield
    finally:
        bucket_repeats.reset(token)


def require_equal_length(n: int, comm: Collectives) -> None:
    """Raise RankMismatch on all ranks unless all reduce n elements. Collective, between hosts."""
    # One all-reduce finds both extremes, since max(-n) = -min(n).
    extremes = np.array([n, -n], np.int64)
    comm.allreduce(extremes, "max")
    longest, negated_shortest = extremes.tolist()
    if longest != -negated_shortest:
        raise RankMismatch(
            f"a reducer expected arrays of one length on all ranks, got {-negated_shortest} to "
            f"{longest} elements"
        )


def with_length_check(reducer: Reducer) -> Reducer:
    """Return `in_default_float_mode` of a reducer, which also refuses different lengths."""
    inner_keep: Any = reducer.keep

    @wraps(reducer.reduce)
    def reduce(x: Array, comm: Collectives, state: State) -> Reduced:
        return _checked(comm, reducer.reduce, x, comm, state)

    @wraps(inner_keep)
    def keep(x: Array, residual: Array, comm: Collectives, state: State) -> Reduced:
        return _checked(comm, inner_keep, x, residual, comm, state)

    return in_default_float_mode(reducer._replace(reduce=reduce, keep=inner_keep and keep))


def _checked(collectives: Any, function: Callable[..., Reduced], x: Array, *rest: Any) -> Reduced:
    """Return function(x, *rest), after comparing the length of x if it is unexpected."""
    comm = collectives
    while hasattr(comm, "comm"):  # wrappers such as `Verified` may be new in each step
        comm = comm.comm
    compares_calls = hasattr(comm, "dispatch") and 1 < comm.size == collectives.size
    if bucket_repeats.get() is not None or not compares_calls or not is_array(x):
        return function(x, *rest)
    last, successors = _HISTORIES.get(comm.dispatch, (0, {}))
    if x.size != successors.get(last, last) or not x.size:  # an empty array may make no call
        require_equal_length(x.size, comm)
    reduced = function(x, *rest)
    # Only a call that has succeeded counts, so all ranks have the same history.
    successors[last] = x.size
    _HISTORIES[comm.dispatch] = x.size, successors
    return reduced
