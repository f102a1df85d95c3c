"""Products of numbers rounded to 8 bits: those of activations with weights of 8 bits, packed once. Sums are whole and exact.

Their law: the same bits from every processor, and from numpy. C++ kernels run them, with VNNI where the processor has it.
"""

from __future__ import annotations

import numpy as np

from hpcai.core.xp import Array, namespace
from hpcai.ops import levels_reference, native
from hpcai.ops.signature import takes

MOST = 1 << 16
"""The most products in a sum that is exact in 32 bits."""

_WHOLE = {
    "k <= MOST": "at most 65536 products in a sum",
    "0 <= zero <= 255 and 0 < scale < float('inf')": "a scale above 0, and a zero from 0 to 255",
}


def packed_levels(k: int, n: int) -> int:
    """Return the bytes of a packed matrix (k, n): whole panels of 16 columns, each with its sum, and steps of 4 rows."""
    return -(-n // 16) * 16 * (-(-k // 4) * 4 + 4)


def _require_host(x: Array) -> None:
    if namespace(x) is not np:
        raise TypeError("verbs of quantised models want arrays of numpy, got some on a device; pass cupy.asnumpy of them")


@takes(packed="u8 packed_levels(k,n)", weight="i8 k n", writes="packed", strided="weight")
def pack_levels_into(packed: Array, weight: Array) -> Array:
    """packed = weight in the order in which `level_product_into` reads it, which differs between processors. Returns packed."""
    _require_host(packed)
    if not native.is_native():
        return levels_reference.pack_levels_into(packed, weight)
    k, n = weight.shape
    native.kernels().pack_levels(native.address(packed), native.address(weight), *weight.strides, n, k)
    return packed


@takes(out="f32 m n", x="f32 m k", packed="u8 packed_levels(k,n)", scales="f32 n", bias="f32 n", writes="out", where=_WHOLE)
def level_product_into(
    out: Array, x: Array, packed: Array, scales: Array, scale: float, zero: int, bias: Array | None = None
) -> Array:
    """out = x weight + bias, where x and weight are rounded to 8 bits. Returns out.

    x: becomes levels from 0 to 255, (level - zero) * scale, as by ONNX's QuantizeLinear; what lies beyond is cut off. packed: the
    weight's levels, -128 to 127; a column's are multiplied by its element of `scales`. Cost: for few rows, the time to read the
    weight, a quarter of that in f32.
    """
    _require_host(x)
    if not native.is_native():
        return levels_reference.level_product_into(out, x, packed, scales, scale, zero, bias)
    places = *map(native.address, (out, x, packed, scales)), 0 if bias is None else native.address(bias)
    native.kernels().level_product(*places, *out.shape, x.shape[1], scale, zero)
    return out
