"""The interface of a codec: functions and visible state.

Two functions are enough for your own codec; the other fields have defaults:

>>> def encode(x, state):
...     return (np.round(x, 1),), state
>>> def decode(payload, n):
...     return payload[0]
>>> rounding = Codec("one decimal", encode, decode)
>>> memory = np.zeros(2, np.float32)
>>> payload, _ = encode_with_feedback(rounding, np.float32([0.26, 1.0]), memory, None)
>>> payload[0].tolist(), memory.round(2).tolist()
([0.30000001192092896, 1.0], [-0.03999999910593033, 0.0])
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np

from hpcai.common.text import counted
from hpcai.common.xp import Array, gpu_of, namespace
from hpcai.ops import signature
from hpcai.ops.gpu import device
from hpcai.ops.shapes import describe_argument

Payload = tuple[Array, ...]
"""The arrays that are sent: contiguous, with shapes and dtypes that depend only on n."""

State = Any


def stateless(x: Array) -> State:
    """Return None, as the state of a codec without a state."""
    return None


class Codec(NamedTuple):
    """A codec encodes an array in fewer bytes.

    Attributes:
        name: the codec's name in reports and error messages.
        encode: `encode(x, state) -> (payload, state)`. x is flat f32 and is not changed.
        decode: `decode(payload, n) -> (n,) f32`.
        init: `init(x) -> state`, the initial state for arrays like x.
        summable: whether the payload's first array, summed over ranks, decodes to the sum of the
            ranks' decoded arrays. The payload's other arrays must be the same on all ranks.
        keep: `keep(x, residual, state) -> (payload, state)` encodes x + residual, and updates the
            error-feedback residual in place.
        add: `add(acc, payload, weight)` adds weight * the decoded array to acc.
        put: `put(out, payload, weight)` writes weight * the decoded array to out.
        cut: an array may be split at multiples of `cut` elements and encoded part by part, with
            the same result except for stochastic rounding. 0: the array may not be split.

    `keep`, `add` and `put` are optional fused kernels: each does in one pass what otherwise takes
    several calls of `encode` and `decode`.
    """

    name: str
    encode: Callable[[Array, State], tuple[Payload, State]]
    decode: Callable[[Payload, int], Array]
    init: Callable[[Array], State] = stateless
    summable: bool = False
    keep: Callable[[Array, Array, State], tuple[Payload, State]] | None = None
    add: Callable[[Array, Payload, float], Array] | None = None
    put: Callable[[Array, Payload, float], Array] | None = None
    cut: int = 0


def encode_with_feedback(
    codec: Codec, x: Array, memory: Array, state: State
) -> tuple[Payload, State]:
    """Encode x + memory with error feedback, and leave the new residual in `memory`.

    Returns: the payload and the new state.
    """
    if codec.keep is not None:
        return codec.keep(x, memory, state)
    with gpu_of(x):
        memory += x
        payload, state = codec.encode(memory, state)
        # A codec may return views of its argument, such as x[::2].
        payload = tuple(part.copy() if device.overlap(part, memory) else part for part in payload)
        memory -= codec.decode(payload, x.size)
    return payload, state


def add_decoded(codec: Codec, acc: Array, payload: Payload, weight: float) -> Array:
    """Add weight * the decoded payload to `acc` in place, and return `acc`."""
    if codec.add is not None:
        return codec.add(acc, payload, weight)
    with gpu_of(acc):
        acc += np.float32(weight) * codec.decode(payload, acc.size)
    return acc


def check_payload(
    name: str, payload: Payload, *form: tuple[Any, tuple[int, ...]], into: Array | None = None
) -> Payload:
    """Validate a received payload and return it.

    Args:
        name: the codec's name, for error messages.
        payload: what was received.
        form: the expected (dtype, shape) of each of its arrays.
        into: the array that it will be decoded into, which it must not overlap.
    Raises: TypeError (not such a tuple, wrong dtype or device), ValueError (wrong shape or memory).
    """
    if not isinstance(payload, tuple) or len(payload) != len(form):
        got = f"{len(payload)}" if isinstance(payload, tuple) else type(payload).__name__
        raise TypeError(
            f"a payload of {name} must be a tuple of {counted(len(form), 'array')}, got {got}"
        )
    for part, (dtype, shape) in zip(payload, form, strict=True):
        if not signature.is_array(part) or part.dtype != dtype:
            raise TypeError(
                f"a payload of {name} needs an array of {np.dtype(dtype)}{list(shape)}, got "
                f"{describe_argument(part)}"
            )
        is_aligned = namespace(part) is not np or part.flags.aligned
        if part.shape != shape or not part.flags.c_contiguous or not is_aligned:
            raise ValueError(
                f"a payload of {name} needs a contiguous array of shape {shape}, got "
                f"{describe_argument(part)}"
            )
        if into is not None and namespace(part) is not namespace(into):
            raise TypeError(
                f"a payload of {name} and the decoded array must be on one device, got one of them "
                "in the host's memory; pass cupy.asarray of it"
            )
        if into is not None and device.overlap(part, into):
            raise ValueError(
                f"a payload of {name} must not overlap the decoded array, got arrays that share "
                "memory"
            )
    return payload


def payload_library(payload: Payload) -> Any:
    """Return the array library of a payload; numpy for an invalid payload."""
    return namespace(payload[0]) if isinstance(payload, tuple) and payload else np


def payload_bytes(payload: Payload) -> int:
    """Return the number of bytes of a payload."""
    return sum(part.nbytes for part in payload)
