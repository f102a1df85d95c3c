"""Inference on CPUs: matmuls with packed weights (f32, int4, int8, pruned), and paged attention.

With f32 weights and in attention, a row gets the same bits whatever other rows are in its batch.
The int4 and int8 products also give the same bits on every processor and with numpy. C++ kernels
run the operations; without the kernels the references do.
"""

from __future__ import annotations

from math import sqrt

from hpcai.common.integers import ceil_div, round_up
from hpcai.common.xp import Array
from hpcai.ops import native
from hpcai.ops.native import address, address_or_null
from hpcai.ops.reference import packed as reference
from hpcai.ops.signature import takes

PAGE = reference.PAGE
STRIP = reference.STRIP
pack_pruned = reference.pack_pruned

GROUPS = range(8, 4097, 8)
"""The allowed numbers of inputs that share a scale in int4 weights."""

MAX_INT8_TERMS = 1 << 16
"""The largest number of int8 products whose sum is exact in 32 bits."""

_INT4_GROUPS = {"group in GROUPS": "groups of 8 to 4096 inputs, a multiple of 8"}
_INT4_PACKED = "u8 ceil_div(n,16) ceil_div(k,group) 64+8*group"
_INT8_LIMITS = {
    "k <= MAX_INT8_TERMS": "at most 65536 products in a sum",
    "0 <= zero <= 255 and 0 < scale < float('inf')": "a scale above 0, and a zero from 0 to 255",
}


# f32 weights, and attention.


def padded(n: int) -> int:
    """Return n, rounded up to full pages or vectors."""
    return round_up(n, PAGE)


@takes(packed="f32 k*padded(n)", weight="f32 k n", writes="packed", strided="weight")
def pack_into(packed: Array, weight: Array) -> Array:
    """packed = weight in the order in which `packed_matmul_into` reads it. Returns packed.

    That order differs between processors.
    """
    if not native.is_native():
        return reference.pack_into(packed, weight)
    k, n = weight.shape
    row_stride, column_stride = (stride // weight.itemsize for stride in weight.strides)
    native.kernels().pack(address(packed), address(weight), row_stride, column_stride, n, k)
    return packed


@takes(out="f32 m n", x="f32 m k", packed="f32 k*padded(n)", bias="f32 n", writes="out")
def packed_matmul_into(out: Array, x: Array, packed: Array, bias: Array | None = None) -> Array:
    """out = x weight + bias, the bias added to each row. Returns out.

    Cost: for few rows, the time to read the weight.
    """
    if not native.is_native():
        return reference.packed_matmul_into(out, x, packed, bias)
    addresses = *map(address, (out, x, packed)), address_or_null(bias)
    native.kernels().packed_product(*addresses, *out.shape, x.shape[1])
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
def paged_attention_into(
    y: Array, keys: Array, values: Array, x: Array, slots: Array, positions: Array, tables: Array
) -> Array:
    """Compute causal attention of single rows over all earlier keys of their sequences. Returns y.

    x: queries, keys and values of each row, heads side by side. Row r is at positions[r] of
    sequence slots[r], whose page i is tables[slot, i]. A row's key and value are written into the
    cache first, so the rows of one sequence must be in order.
    """
    if not native.is_native():
        return reference.paged_attention_into(y, keys, values, x, slots, positions, tables)
    _, heads, head_dim, _ = keys.shape
    max_pages = tables.shape[1]
    addresses = map(address, (y, keys, values, x, slots, positions, tables))
    scale = 1 / sqrt(head_dim)
    native.kernels().paged_attention(*addresses, len(x), max_pages, heads, head_dim, scale)
    return y


# int4 weights. They stay int4 in memory, since reading the weights limits the speed of decoding.


def packed_int4(k: int, n: int, group: int) -> tuple[int, int, int]:
    """Return the shape of a packed (k, n) matrix: (panels of 16 columns, groups, bytes).

    The bytes of a group are 16 scales in f32, then the levels, two in a byte.
    """
    return ceil_div(n, 16), ceil_div(k, group), 64 + 8 * group


@takes(
    packed=_INT4_PACKED,
    levels="i8 k n",
    scales="f32 ceil_div(k,group) n",
    writes="packed",
    strided="levels scales",
    where=_INT4_GROUPS,
)
def pack_int4_into(packed: Array, levels: Array, scales: Array, group: int) -> Array:
    """packed = the matrix levels * scales, as `int4_matmul_into` reads it. Returns packed.

    levels: from -8 to 7. scales: one for each `group` inputs of a column.
    """
    return reference.pack_int4_into(packed, levels, scales, group)


@takes(
    out="f32 m n", x="f32 m k", packed=_INT4_PACKED, bias="f32 n", writes="out", where=_INT4_GROUPS
)
def int4_matmul_into(
    out: Array, x: Array, packed: Array, group: int, bias: Array | None = None
) -> Array:
    """out = x weight + bias, the weight as `pack_int4_into` packs it. Returns out.

    x is rounded to int16, scaled by the largest input of each group; NaN or infinity make a row
    NaN.
    Cost: for few rows, the time to read the weight: an eighth of its f32 bytes, and a scale for
        each group.
    """
    if not native.is_native():
        return reference.int4_matmul_into(out, x, packed, group, bias)
    addresses = *map(address, (out, x, packed)), address_or_null(bias)
    native.kernels().int4_product(*addresses, *out.shape, x.shape[1], group)
    return out


# int8 weights and activations. Sums are exact integers; the kernels use VNNI where the processor
# has it.


def packed_int8(k: int, n: int) -> int:
    """Return the bytes of a packed (k, n) matrix.

    Columns are padded to panels of 16 and rows to steps of 4. Each column also stores its sum.
    """
    return round_up(n, 16) * (round_up(k, 4) + 4)


@takes(packed="u8 packed_int8(k,n)", weight="i8 k n", writes="packed", strided="weight")
def pack_int8_into(packed: Array, weight: Array) -> Array:
    """packed = weight in the order in which `int8_matmul_into` reads it. Returns packed.

    That order differs between processors.
    """
    if not native.is_native():
        return reference.pack_int8_into(packed, weight)
    k, n = weight.shape
    native.kernels().pack_levels(address(packed), address(weight), *weight.strides, n, k)
    return packed


@takes(
    out="f32 m n",
    x="f32 m k",
    packed="u8 packed_int8(k,n)",
    scales="f32 n",
    bias="f32 n",
    writes="out",
    where=_INT8_LIMITS,
)
def int8_matmul_into(
    out: Array,
    x: Array,
    packed: Array,
    scales: Array,
    scale: float,
    zero: int,
    bias: Array | None = None,
) -> Array:
    """out = x weight + bias, where x and weight are rounded to 8 bits. Returns out.

    x becomes levels from 0 to 255 that stand for (level - zero) * scale, as in ONNX's
    QuantizeLinear; values beyond are clipped.
    packed: the weight's levels, -128 to 127; each column has its element of `scales`.
    Cost: for few rows, the time to read the weight, a quarter of its f32 bytes.
    """
    if not native.is_native():
        return reference.int8_matmul_into(out, x, packed, scales, scale, zero, bias)
    addresses = *map(address, (out, x, packed, scales)), address_or_null(bias)
    native.kernels().level_product(*addresses, *out.shape, x.shape[1], scale, zero)
    return out


# Pruned weights, which are mostly zero.


@takes(
    out="f32 m n",
    x="f32 m k",
    ends="i64 strips <steps+1",
    starts="i32 steps <k-7",
    places="i32 steps",
    values="f32 steps 8",
    bias="f32 n",
    writes="out",
    where={
        "k >= 8 and strips == ceil_div(n, STRIP)": (
            "at least 8 inputs, and an end for each 8 columns"
        )
    },
)
def pruned_matmul_into(
    out: Array,
    x: Array,
    ends: Array,
    starts: Array,
    places: Array,
    values: Array,
    bias: Array | None = None,
) -> Array:
    """out = x weight + bias, the weight as `pack_pruned` returns it. Returns out.

    Cost: linear in the nonzero weights.
    """
    if not native.is_native():
        return reference.pruned_matmul_into(out, x, ends, starts, places, values, bias)
    addresses = (
        *map(address, (out, x, ends, starts, places, values)),
        address_or_null(bias),
    )
    native.kernels().pruned_product(*addresses, *out.shape, x.shape[1])
    return out
