"""Casts to 16-bit floats: half the bytes of f32, rounded to nearest even."""

from __future__ import annotations

import numpy as np

from hpcai import ops
from hpcai.common.xp import DTYPES, Array, namespace, on_any_gpu
from hpcai.compress.codec import Codec, Payload, State, check_payload, payload_library
from hpcai.ops.signature import takes


def bf16() -> Codec:
    """Cast to bfloat16: 8 significant bits, f32's range.

    Payload: 2 bytes an element. Error at most 2^-8 of each value, or 2^-134 if that is more.
    """
    return _cast("bf16")


def fp16() -> Codec:
    """Cast to IEEE half precision: 11 significant bits, without a scale.

    Magnitudes of 65520 or more overflow to infinity, and those up to 2^-25 (3e-8) become zero. The
    wire format `compress="fp16"` differs: it scales each block, so that 1e5 survives.

    Payload: 2 bytes an element. Error at most 2^-11 of each value, or 2^-25 if that is more.
    """
    return _cast("f16")


def _cast(short_name: str) -> Codec:
    """Return the codec that casts f32 to a 16-bit dtype."""
    dtype = DTYPES[short_name]
    name = "fp16" if short_name == "f16" else short_name

    def values(payload: Payload, into: Array) -> Array:
        return check_payload(name, payload, (dtype, into.shape), into=into)[0]

    @takes(x="f32 n")
    def encode(x: Array, state: State) -> tuple[Payload, State]:
        encoded = namespace(x).empty(x.size, dtype)
        return (ops.cast_into.trusted(encoded, x),), state

    def decode(payload: Payload, n: int) -> Array:
        out = payload_library(payload).empty(n, np.float32)
        return ops.cast_into.trusted(out, values(payload, out))

    @takes(x="f32 n", memory="f32 n", writes="memory")
    def keep(x: Array, memory: Array, state: State) -> tuple[Payload, State]:
        encoded = namespace(x).empty(x.size, dtype)
        return (ops.cast_keeping_into.trusted(encoded, x, memory),), state

    @takes(out="f32 n", writes="out")
    def put(out: Array, payload: Payload, weight: float) -> Array:
        return ops.widen_scaled_into.trusted(out, values(payload, out), weight, False)

    @takes(acc="f32 n", writes="acc")
    def add(acc: Array, payload: Payload, weight: float) -> Array:
        return ops.widen_scaled_into.trusted(acc, values(payload, acc), weight, True)

    return on_any_gpu(
        Codec(name, encode, decode, summable=True, keep=keep, add=add, put=put, cut=1)
    )
