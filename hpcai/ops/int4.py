"""Products of f32 with weights of 4 bits, which stay so in memory: a text's next token takes as long as memory needs for them.

Their law: the same bits from every processor, and from numpy, for a row among any others. C++ kernels run them.
"""

from __future__ import annotations

import numpy as np

from hpcai.core.xp import Array, namespace
from hpcai.ops import int4_reference, native
from hpcai.ops.signature import takes

GROUPS = range(8, 4097, 8)
"""How many inputs may have a scale together."""

_GROUPS = {"group in GROUPS": "groups of 8 to 4096 inputs, a multiple of 8"}
_PACKED = "u8 -(-n//16) -(-k//group) 64+8*group"


def packed_int4(k: int, n: int, group: int) -> tuple[int, int, int]:
    """Return the shape of a packed matrix (k, n): for 16 columns and `group` inputs, the bytes of scales and levels."""
    return -(-n // 16), -(-k // group), 64 + 8 * group


def _require_host(x: Array) -> None:
    if namespace(x) is not np:
        raise TypeError("verbs of quantised models want arrays of numpy, got some on a device; pass cupy.asnumpy of them")


@takes(packed=_PACKED, levels="i8 k n", scales="f32 -(-k//group) n", writes="packed", strided="levels scales", where=_GROUPS)
def pack_int4_into(packed: Array, levels: Array, scales: Array, group: int) -> Array:
    """packed = the matrix levels * scales, as `int4_product_into` reads it. Returns packed.

    levels: from -8 to 7. scales: one for each `group` inputs of a column.
    """
    _require_host(packed)
    return int4_reference.pack_int4_into(packed, levels, scales, group)


@takes(out="f32 m n", x="f32 m k", packed=_PACKED, bias="f32 n", writes="out", where=_GROUPS)
def int4_product_into(out: Array, x: Array, packed: Array, group: int, bias: Array | None = None) -> Array:
    """out = x weight + bias, the weight as `pack_int4_into` packs it. Returns out.

    x: is rounded to 16 bits, of which the largest input of a group has all; NaN or infinity make a row NaN. Cost: for few rows,
    the time to read the weight: an eighth of its f32, and a scale for each group.
    """
    _require_host(x)
    if not native.is_native():
        return int4_reference.int4_product_into(out, x, packed, group, bias)
    places = *map(native.address, (out, x, packed)), 0 if bias is None else native.address(bias)
    native.kernels().int4_product(*places, *out.shape, x.shape[1], group)
    return out
