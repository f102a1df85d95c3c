"""Python values as bytes for other ranks.

An error travels in place of a value, so that all ranks raise it.
"""

from __future__ import annotations

import pickle
import sys
from collections.abc import Callable
from typing import Any, NamedTuple

from hpcai.errors import HpcaiError, UsageError
from hpcai.ops.gpu.device import chosen_streams


class Failure(NamedTuple):
    """Stands for a value that could not be made, pickled or unpickled."""

    error: Exception


def pickled(value: Any, call: str) -> bytes:
    """Pickle a value that was given to `call`. Raises: UsageError."""
    try:
        raw = pickle.dumps(value)
        # cupy pickles an array on the current GPU's stream, even if it lies on another GPU.
        if "cupy" in sys.modules and b"cupy" in raw and (others := chosen_streams()):
            for stream in others:
                stream.synchronize()
            raw = pickle.dumps(value)
        return raw
    except Exception as error:  # a value's own __reduce__ may raise anything
        name = type(value).__qualname__
        raise UsageError(f"{call} expected a picklable value, got {name}: {error}") from None


def unpickled(raw: Any, call: str, rank: int | None = None) -> Any:
    """Unpickle the value that the world rank `rank` gave to `call`. Raises: UsageError."""
    try:
        return pickle.loads(raw)
    except Exception as error:
        origin = "a value of" if rank is None else f"the value that rank {rank} gave to"
        raise UsageError(f"{origin} {call} cannot be unpickled here: {error}") from error


def pickled_or_failure(value: Any, call: str) -> bytes:
    """Pickle the value, or the `Failure` to do so."""
    try:
        return pickled(value, call)
    except UsageError as error:
        return pickle.dumps(Failure(error))


def combined(combine: Callable[[Any, Any], Any], left: bytes, right: bytes) -> bytes:
    """Return the pickle of `combine` of two pickled values, or that of the first `Failure`."""
    try:
        first = unpickled(left, "allreduce_object")
        if type(first) is Failure:
            return left
        second = unpickled(right, "allreduce_object")
        if type(second) is Failure:
            return right
        return pickled(combine(first, second), "allreduce_object")
    except Exception as error:
        return pickle.dumps(Failure(picklable_error(error)))


def picklable_error(error: Exception) -> Exception:
    """Return the error itself if it survives pickling, else an HpcaiError with its text."""
    try:
        if type(pickle.loads(pickle.dumps(error))) is type(error):
            return error
    except Exception:  # an error's own __reduce__ may raise anything
        pass
    return HpcaiError(f"{type(error).__name__}: {error}")


def error_of_rank(error: Exception, rank: int) -> Exception:
    """Return a copy of an error for the other ranks, with a note naming the rank that raised it."""
    copy: Exception = pickle.loads(pickle.dumps(picklable_error(error)))
    copy.add_note(f"raised on rank {rank}")
    return copy
