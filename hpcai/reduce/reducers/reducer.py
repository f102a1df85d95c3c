"""The protocol of a reducer, and the result of a reduction."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial, wraps
from typing import Any, NamedTuple

import numpy as np

from hpcai.comm.base.layout import NodeLayout
from hpcai.comm.base.protocols import Collectives
from hpcai.common import eager
from hpcai.common.xp import Array, on_its_gpu, subclass_problem
from hpcai.ops import foreign, native

State = Any


class Reduced(NamedTuple):
    """The result of a reduction.

    Attributes:
        mean: the mean over all ranks, with the same bytes on each.
        residual: the part of this rank's array that compression left out, or None.
        state: the reducer's next state.

    Nothing is lost: the mean over ranks of (x - residual) is `mean`. A reducer that compresses by
    node leaves the residual of the node's sum with the ranks that encoded it.
    """

    mean: Array
    residual: Array | None
    state: State


Chunks = Callable[[NodeLayout, int], dict[int, slice]]
Keep = Callable[[Array, Array, Collectives, State], Reduced]


class Reducer(NamedTuple):
    """Functions that compute the mean of an array over all ranks.

    Attributes:
        name: the reducer's name in reports.
        init: `init(x) -> state`, the initial state for arrays like x.
        reduce: `reduce(x, comm, state) -> Reduced`. x is flat f32, may be overwritten, and may
            become the mean.
        keep: `keep(x, residual, comm, state) -> Reduced` averages x + residual, and writes the new
            residual to `residual` in the same pass. If it is None, `error_feedback` adds the
            residual to x, calls `reduce` and copies the new residual.
    """

    name: str
    init: Callable[[Any], State]
    reduce: Callable[[Any, Collectives, State], Reduced]
    keep: Callable[[Array, Array, Collectives, State], Reduced] | None = None


def with_chunks(reducer: Reducer, chunks: Chunks | None, keep_chunk: Keep | None = None) -> Reducer:
    """Mark a reducer as compressing by node, and return it.

    The mark is not a field of `Reducer`, because programs unpack that tuple.

    chunks(layout, n) -> by local rank, the slice that each rail encodes, and outside of which
    its residual is zero. It applies to several nodes with several ranks. None: every rank
    encodes its whole array.
    keep_chunk: as `Reducer.keep`, for GPU arrays and the residual of this rank's slice alone.
    """
    vars(reducer.reduce).update(chunks=chunks, keep_chunk=keep_chunk and on_its_gpu(keep_chunk))
    return reducer


def chunks_of(reducer: Reducer) -> Chunks | None:
    """Return what `with_chunks` was given for a reducer."""
    return getattr(reducer.reduce, "chunks", None)


def keep_chunk_of(reducer: Reducer) -> Keep | None:
    """Return the `keep_chunk` that `with_chunks` was given for a reducer."""
    return getattr(reducer.reduce, "keep_chunk", None)


def with_foreign_arrays(reducer: Reducer) -> Reducer:
    """Return a reducer whose `init` and `reduce` also accept arrays of other libraries.

    The mean is written into such an array (see ops/foreign.py). Residual and state are arrays of
    numpy or cupy.
    """

    @eager.function
    @on_its_gpu
    def init(x: Array) -> State:
        if type(x) is np.ndarray or not foreign.is_foreign(x):
            return reducer.init(x)
        with _borrow(x).using() as view:
            return reducer.init(view)

    @eager.function
    @on_its_gpu
    @wraps(reducer.reduce)
    def reduce(x: Array, comm: Collectives, state: State) -> Reduced:
        if type(x) is not np.ndarray and (problem := subclass_problem(x)):
            raise TypeError(f"{reducer.name} {problem}")
        if type(x) is np.ndarray or not foreign.is_foreign(x):
            return reducer.reduce(x, comm, state)
        with _borrow(x).using() as view:
            reduced = reducer.reduce(view, comm, state)
            if reduced.mean is not view:
                view[...] = reduced.mean
        return reduced._replace(mean=x)

    def _borrow(x: Array) -> foreign.Borrowed:
        try:
            return foreign.Borrowed(x)
        except TypeError as error:
            raise TypeError(
                f"{reducer.name} expected an array that it can write to, got {type(x).__name__}: "
                f"{error}"
            ) from None

    keep = on_its_gpu(reducer.keep) if reducer.keep else None
    return reducer._replace(init=init, reduce=reduce, keep=keep)


def in_default_float_mode(reducer: Reducer) -> Reducer:
    """Return a reducer that runs in the default floating-point mode, whatever the rank has set.

    All ranks then decode the same mean. Like all built-in reducers, it accepts foreign arrays.
    """

    def wrapped(function: Callable[..., Reduced]) -> Callable[..., Reduced]:
        return wraps(function)(partial(native.in_default_float_mode, function))

    keep = wrapped(reducer.keep) if reducer.keep else None
    return with_foreign_arrays(reducer._replace(reduce=wrapped(reducer.reduce), keep=keep))
