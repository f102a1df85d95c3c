"""A user's own codec, named as in --compress my_codec.py:make.

It only ever gets arrays of the run's device.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from hpcai.common.text import one_line
from hpcai.common.xp import namespace, to_library
from hpcai.compress.codec import Codec
from hpcai.errors import UsageError
from hpcai.ops.shapes import describe_argument
from hpcai.ops.signature import is_array
from hpcai.train.builders import user_objects

PROBE_SIZE = 1000
"""The number of elements on which a codec is tried once, to check it."""


def build(name: str) -> Codec:
    """Return the codec of that name. Raises: UsageError."""
    codec = user_objects.build_codec(name)
    if not isinstance(codec, Codec):
        raise UsageError(
            f"--compress {name} gave {type(codec).__name__}; expected an hpcai.compress.codec.Codec"
        )
    return codec


def check(name: str, xp: Any) -> None:
    """Raise UsageError unless the codec works on arrays of `xp`, with a state that can be saved."""
    try:
        codec = build(name)
    except ImportError as error:
        raise UsageError(
            f"--compress {name} cannot be imported ({one_line(error)}); install what it needs"
        ) from error
    x = to_library(np.linspace(-1, 1, PROBE_SIZE, dtype=np.float32), xp)
    try:
        payload, state = codec.encode(x, codec.init(x))
        decoded = codec.decode(payload, x.size)
    except Exception as error:  # Numba and cupy have errors of their own
        if xp is np:
            advice = "a codec for cupy needs --device cuda"
        else:
            advice = "if it is written for numpy, use --device cpu"
        raise UsageError(
            f"--compress {name}: expected a codec that takes {xp.__name__} arrays, got "
            f"{type(error).__name__}: {one_line(error)}; {advice}"
        ) from error
    is_valid_payload = isinstance(payload, tuple) and all(
        _is_array_of(xp, part) and part.flags.c_contiguous for part in payload
    )
    if not is_valid_payload:
        raise UsageError(
            f"--compress {name}: expected a tuple of contiguous {xp.__name__} arrays as the "
            f"payload, got {_describe(payload)}"
        )
    sizes = [part.itemsize for part in payload]
    if sizes != sorted(sizes, reverse=True):
        raise UsageError(
            f"--compress {name}: expected the payload's widest dtype first, got "
            f"{_describe(payload)}; reorder the arrays, which are sent without gaps and must "
            "stay aligned"
        )
    if not _is_array_of(xp, decoded) or decoded.dtype != np.float32 or decoded.shape != x.shape:
        raise UsageError(
            f"--compress {name}: expected decode to return {_describe(x)}, got {_describe(decoded)}"
        )
    if not _is_counter(state):
        raise UsageError(
            f"--compress {name}: expected None, an int or a tuple of ints as the codec's state, "
            f"got {_describe(state)}; checkpoints hold no other state, and error feedback keeps "
            "the residual itself"
        )


def _is_array_of(xp: Any, x: Any) -> bool:
    return is_array(x) and namespace(x) is xp


def _is_counter(state: Any) -> bool:
    if isinstance(state, tuple):
        return all(map(_is_counter, state))
    return state is None or type(state) is int


def _describe(value: Any) -> str:
    if isinstance(value, tuple):
        return f"({', '.join(map(_describe, value))})"
    if is_array(value):
        return f"{namespace(value).__name__} {value.dtype}{list(value.shape)}"
    return describe_argument(value)
