"""Verbs that answer requests for text: products with packed weights, and attention over a cache of keys and values in pages.

Their law: a row gets the same bits whatever other rows are computed with it, and however many. C++ kernels run them, else numpy.
"""

from __future__ import annotations

from math import sqrt

import numpy as np

from hpcai.core.xp import Array, namespace
from hpcai.ops import native
from hpcai.ops.reference import packed
from hpcai.ops.reference import packed as decoding_reference
from hpcai.ops.reference import packed as int4_reference
from hpcai.ops.reference import packed as levels_reference
from hpcai.ops.signature import takes

PAGE = decoding_reference.PAGE


def padded(n: int) -> int:
    """Return n, rounded up to whole pages or vectors."""
    return -(-n // PAGE) * PAGE


def _require_host(x: Array) -> None:
    if namespace(x) is not np:
        raise TypeError("verbs of generation want arrays of numpy, got some on a device; pass cupy.asnumpy of them")


@takes(packed="f32 k*padded(n)", weight="f32 k n", writes="packed", strided="weight")
def pack_into(packed: Array, weight: Array) -> Array:
    """packed = weight in the order in which `packed_product_into` reads it, which differs between processors. Returns packed."""
    _require_host(packed)
    if not native.is_native():
        return decoding_reference.pack_into(packed, weight)
    k, n = weight.shape
    row, column = (stride // weight.itemsize for stride in weight.strides)
    native.kernels().pack(native.address(packed), native.address(weight), row, column, n, k)
    return packed


@takes(out="f32 m n", x="f32 m k", packed="f32 k*padded(n)", bias="f32 n", writes="out")
def packed_product_into(out: Array, x: Array, packed: Array, bias: Array | None = None) -> Array:
    """out = x weight + bias, the bias added to each row. Returns out. Cost: for few rows, the time to read the weight."""
    _require_host(x)
    if not native.is_native():
        return decoding_reference.packed_product_into(out, x, packed, bias)
    places = native.address(out), native.address(x), native.address(packed), 0 if bias is None else native.address(bias)
    native.kernels().packed_product(*places, *out.shape, x.shape[1])
    return out


@takes(
    y="f32 rows heads*each",
    keys="f32 pages heads each 16",
    values="f32 pages heads 16 padded(each)",
    x="f32 rows 3*heads*each",
    slots="i64 rows <sequences",
    positions="i64 rows <16*longest",
    tables="i32 sequences longest <pages",
    writes="y keys values",
)
def paged_attention_into(y: Array, keys: Array, values: Array, x: Array, slots: Array, positions: Array, tables: Array) -> Array:
    """Causal attention of single rows over all keys of their sequences so far. Returns y.

    x: queries, keys and values of each row, heads side by side. A row is at `positions` of the sequence `slots`, of which page i
    is tables[slot, i]. Its key and value are written into the cache first; so rows of one sequence come in their order.
    """
    _require_host(x)
    if not native.is_native():
        return decoding_reference.paged_attention_into(y, keys, values, x, slots, positions, tables)
    (_, heads, each, _), longest = keys.shape, tables.shape[1]
    places = map(native.address, (y, keys, values, x, slots, positions, tables))
    native.kernels().paged_attention(*places, len(x), longest, heads, each, 1 / sqrt(each))
    return y


# Products of f32 with weights of 4 bits, which stay so in memory: a text's next token takes as long as memory needs for them.
#
# Their law: the same bits from every processor, and from numpy, for a row among any others. C++ kernels run them.


GROUPS = range(8, 4097, 8)
"""How many inputs may have a scale together."""

_GROUPS = {"group in GROUPS": "groups of 8 to 4096 inputs, a multiple of 8"}
_PACKED = "u8 -(-n//16) -(-k//group) 64+8*group"


def packed_int4(k: int, n: int, group: int) -> tuple[int, int, int]:
    """Return the shape of a packed matrix (k, n): for 16 columns and `group` inputs, the bytes of scales and levels."""
    return -(-n // 16), -(-k // group), 64 + 8 * group


def _require_host_int4(x: Array) -> None:
    if namespace(x) is not np:
        raise TypeError("verbs of quantised models want arrays of numpy, got some on a device; pass cupy.asnumpy of them")


@takes(packed=_PACKED, levels="i8 k n", scales="f32 -(-k//group) n", writes="packed", strided="levels scales", where=_GROUPS)
def pack_int4_into(packed: Array, levels: Array, scales: Array, group: int) -> Array:
    """packed = the matrix levels * scales, as `int4_product_into` reads it. Returns packed.

    levels: from -8 to 7. scales: one for each `group` inputs of a column.
    """
    _require_host_int4(packed)
    return int4_reference.pack_int4_into(packed, levels, scales, group)


@takes(out="f32 m n", x="f32 m k", packed=_PACKED, bias="f32 n", writes="out", where=_GROUPS)
def int4_product_into(out: Array, x: Array, packed: Array, group: int, bias: Array | None = None) -> Array:
    """out = x weight + bias, the weight as `pack_int4_into` packs it. Returns out.

    x: is rounded to 16 bits, of which the largest input of a group has all; NaN or infinity make a row NaN. Cost: for few rows,
    the time to read the weight: an eighth of its f32, and a scale for each group.
    """
    _require_host_int4(x)
    if not native.is_native():
        return int4_reference.int4_product_into(out, x, packed, group, bias)
    places = *map(native.address, (out, x, packed)), 0 if bias is None else native.address(bias)
    native.kernels().int4_product(*places, *out.shape, x.shape[1], group)
    return out


# Products of numbers rounded to 8 bits: those of activations with weights of 8 bits, packed once. Sums are whole and exact.
#
# Their law: the same bits from every processor, and from numpy. C++ kernels run them, with VNNI where the processor has it.


MOST = 1 << 16
"""The most products in a sum that is exact in 32 bits."""

_WHOLE = {
    "k <= MOST": "at most 65536 products in a sum",
    "0 <= zero <= 255 and 0 < scale < float('inf')": "a scale above 0, and a zero from 0 to 255",
}


def packed_levels(k: int, n: int) -> int:
    """Return the bytes of a packed matrix (k, n): whole panels of 16 columns, each with its sum, and steps of 4 rows."""
    return -(-n // 16) * 16 * (-(-k // 4) * 4 + 4)


def _require_host_levels(x: Array) -> None:
    if namespace(x) is not np:
        raise TypeError("verbs of quantised models want arrays of numpy, got some on a device; pass cupy.asnumpy of them")


@takes(packed="u8 packed_levels(k,n)", weight="i8 k n", writes="packed", strided="weight")
def pack_levels_into(packed: Array, weight: Array) -> Array:
    """packed = weight in the order in which `level_product_into` reads it, which differs between processors. Returns packed."""
    _require_host_levels(packed)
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
    _require_host_levels(x)
    if not native.is_native():
        return levels_reference.level_product_into(out, x, packed, scales, scale, zero, bias)
    places = *map(native.address, (out, x, packed, scales)), 0 if bias is None else native.address(bias)
    native.kernels().level_product(*places, *out.shape, x.shape[1], scale, zero)
    return out


# Products with matrices that are mostly zero. C++ kernels run them, else numpy.


STRIP = packed.STRIP
pack_pruned = packed.pack_pruned


@takes(
    out="f32 m n",
    x="f32 m k",
    ends="i64 strips <steps+1",
    starts="i32 steps <k-7",
    places="i32 steps",
    values="f32 steps 8",
    bias="f32 n",
    writes="out",
    where={"k >= 8 and strips == -(-n // STRIP)": "at least 8 inputs, and an end for each 8 columns"},
)
def pruned_product_into(
    out: Array, x: Array, ends: Array, starts: Array, places: Array, values: Array, bias: Array | None = None
) -> Array:
    """out = x weight + bias, the weight as `pack_pruned` returns it. Returns out. Cost: follows the weights that are not zero."""
    if namespace(x) is not np:
        raise TypeError("verbs of pruned models want arrays of numpy, got some on a device; pass cupy.asnumpy of them")
    if not native.is_native():
        return packed.pruned_product_into(out, x, ends, starts, places, values, bias)
    given = *map(native.address, (out, x, ends, starts, places, values)), 0 if bias is None else native.address(bias)
    native.kernels().pruned_product(*given, *out.shape, x.shape[1])
    return out
