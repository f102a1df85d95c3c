"""The input and the result of out-of-place calls (rooted_calls.py, uneven_calls.py).

Those calls run as plans on host memory. They check arguments when they make a plan, so a
cached plan proves them valid.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from hpcai.comm.calls import operands
from hpcai.comm.checking import checks
from hpcai.comm.executors.dispatch import Dispatch
from hpcai.common.xp import Array
from hpcai.ops import foreign


def source_of(dispatch: Dispatch, kind: str, x: Any, out: Any) -> Array:
    """Return the input as a numpy array that a schedule can read."""
    if type(x) is not np.ndarray:
        x = foreign.viewed(x)
    if type(x) is np.ndarray:
        flags = x.flags
        if flags.c_contiguous and flags.aligned:
            return x
    try:
        if out is not None:
            operands.require_no_graph(kind, x)
        return operands.on_host(kind, x)
    except operands.PROBLEMS as problem:
        dispatch.check(kind, problem)
        raise


def result_for(
    dispatch: Dispatch,
    kind: str,
    shape: tuple[int, ...],
    source: Array,
    out: Any,
    dtype: Any = None,
) -> Array:
    """Return the array that a schedule writes: the memory of `out` if possible.

    dtype: by default that of the source.
    """
    if dtype is None:
        dtype = source.dtype
    if out is None:
        return np.empty(shape, dtype)
    view = out if type(out) is np.ndarray else foreign.viewed(out)
    is_match = type(view) is np.ndarray and view.shape == shape and view.dtype == dtype
    if not (is_match and view.flags.carray):
        try:
            view = operands.checked_out(kind, out, shape, dtype)
        except operands.PROBLEMS as problem:
            dispatch.check(kind, problem)
    if type(view) is np.ndarray and view.flags.carray and not checks.hides_fields(view):
        # This test takes a tenth of the time of `may_share_memory`.
        are_apart = view.base is None and source.base is None and view is not source
        if are_apart or not np.may_share_memory(view, source):
            return view
    return np.empty(shape, dtype)


def as_returned(result: Array, x: Any, out: Any) -> Any:
    """Return the result as the caller gets it: in `out`, or in the library of the input."""
    if out is None:
        if type(x) is np.ndarray:
            return result
        return operands.refusing_backward(operands.like(result, x), x)
    if result is not out and result.flags.owndata:  # else it is a view of `out`
        operands.store(out, result)
    return out
