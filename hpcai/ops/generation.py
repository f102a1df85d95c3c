"""Operations of text generation: low-bit matmuls, cached grouped-query attention, bound calls.

A token takes several hundred operations of a few microseconds each, so Python's work around them
would take as long as they do. A function `bind_*` therefore returns a call with its arguments in
place, which goes straight into the kernel at each step. Such a call checks nothing and holds only
addresses: its caller keeps the arrays. A row gets the same bits in any batch.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, TypeAlias

from hpcai.common.integers import ceil_div, round_up  # noqa: F401  declarations name round_up
from hpcai.common.xp import FOLD_CODES, Array
from hpcai.ops import native
from hpcai.ops.native import address, address_or_null
from hpcai.ops.reference import gated, layers, packed, rows
from hpcai.ops.reference import generation as reference
from hpcai.ops.signature import takes

Call: TypeAlias = Callable[[], Any]

_PACKED = "u8 ceil_div(n,32) ceil_div(k,64) _block_bytes(bits)"
_BITS = {"bits in (4, 8, 16)": "4, 8 or 16 bits"}


def _block_bytes(bits: int) -> int:
    """Return the bytes of a block of 32 columns and 64 inputs, with `bits` for each weight."""
    weights = 32 * 64
    scale_bytes = weights // 16 if bits < 16 else 0  # scales add half a bit to each integer
    return weights * bits // 8 + scale_bytes


def packed_lowbit(k: int, n: int, bits: int) -> tuple[int, int, int]:
    """Return the shape of a packed (k, n) matrix: (panels, blocks, bytes of a block)."""
    return ceil_div(n, reference.COLUMNS), ceil_div(k, reference.BLOCK), _block_bytes(bits)


@takes(packed=_PACKED, weight="f32 k n", writes="packed", strided="weight", where=_BITS)
def pack_lowbit_into(packed: Array, weight: Array, bits: int) -> Array:
    """packed = weight in bf16 (16 bits), int8 or int4. Returns packed.

    Integers have a scale for each 32 inputs of a column. Of several candidate scales for int4, the
    one with the smallest squared error wins. The bytes are the same on every processor.
    """
    if not native.is_native():
        return reference.pack_lowbit_into(packed, weight, bits)
    k, n = weight.shape
    row_stride, column_stride = (stride // weight.itemsize for stride in weight.strides)
    native.kernels().pack_lowbit(
        address(packed), address(weight), row_stride, column_stride, n, k, bits
    )
    return packed


@takes(out="f32 m n", x="f32 m k", packed=_PACKED, bias="f32 n", writes="out", where=_BITS)
def lowbit_matmul_into(
    out: Array, x: Array, packed: Array, bits: int, bias: Array | None = None
) -> Array:
    """out = x weight + bias, the weight as `pack_lowbit_into` packs it. Returns out.

    For bf16 weights x is rounded to bf16; else to int8, with a scale for each 32 inputs of a row.
    Cost: for up to about 4 rows, the time to read the packed weight.
    """
    bind_matmul(out, x, packed, bits, bias)()
    return out


@takes(
    y="f32 rows heads*(members-2)*each",
    keys="f32|bf16 pages heads each 16",
    values="f32|bf16 pages heads 16 round_up(each,16)",
    x="f32 rows heads members each",
    slots="i64 rows <sequences",
    positions="i64 rows <16*longest",
    tables="i32 sequences longest <pages",
    angles="f32 rows 2 half",
    norms="f32 2 each",
    writes="y keys values",
    where={
        "members >= 3 and 2 * half <= each": (
            "at least one query for a key, and at most an angle for two elements of a head"
        ),
        "scale > 0 and window >= 0 and cap >= 0": (
            "a scale above 0, and a window and a cap of at least 0"
        ),
    },
)
def grouped_attention_into(
    y: Array,
    keys: Array,
    values: Array,
    x: Array,
    slots: Array,
    positions: Array,
    tables: Array,
    angles: Array,
    norms: Array | None,
    scale: float,
    window: int,
    cap: float,
    epsilon: float,
) -> Array:
    """As paged_attention_into, for queries that share a key and a value, with rotary positions.

    Returns y.

    Args:
        x: for each key-value head its queries, its key and its value.
        angles: each row's cosines and sines.
        norms: the weights of an RMSNorm of queries and of keys, with `epsilon`; or None.
        scale: the factor of the scores.
        window: the number of keys that a query sees; 0 for all.
        cap: scores become cap * tanh(score / cap); 0 for no cap.
    """
    if keys.dtype != values.dtype:
        raise TypeError(
            f"grouped_attention_into: expected values of {keys.dtype} like the keys, got "
            f"{values.dtype}"
        )
    call = bind_grouped_attention(
        y, keys, values, x, slots, positions, tables, angles, norms, scale, window, cap, epsilon
    )
    call()
    return y


def bind_grouped_attention(*arguments: Any) -> Call:
    """Return the call of grouped_attention_into with these arguments."""
    if not native.is_native():
        return partial(reference.grouped_attention_into, *arguments)
    y, keys, values, x, slots, positions, tables, angles, norms, scale, window, cap, epsilon = (
        arguments
    )
    arrays = map(address_or_null, (keys, values, x, slots, positions, tables, angles, norms))
    row_count, kv_heads, members, head_dim = x.shape
    max_pages = tables.shape[1]
    rotated_pairs = angles.shape[2]
    queries_per_key = members - 2  # the other two members are the key and the value
    sizes = row_count, max_pages, kv_heads, queries_per_key, head_dim, rotated_pairs, window
    is_bf16 = keys.itemsize == 2
    return partial(
        native.kernels().grouped_attention,
        address(y),
        is_bf16,
        *arrays,
        *sizes,
        scale,
        cap,
        epsilon,
    )


def bind_matmul(out: Array, x: Array, weight: Array, bits: int, bias: Array | None) -> Call:
    """Return the call of lowbit_matmul_into; for 32 bits, of packed_matmul_into."""
    if not native.is_native():
        if bits == 32:
            return partial(packed.packed_matmul_into, out, x, weight, bias)
        return partial(reference.lowbit_matmul_into, out, x, weight, bits, bias)
    arguments = *map(address_or_null, (out, x, weight, bias)), *out.shape, x.shape[1]
    if bits == 32:
        return partial(native.kernels().packed_product, *arguments)
    return partial(native.kernels().lowbit_product, *arguments, bits)


def bind_norm(
    y: Array,
    mean: Array,
    inverse: Array,
    x: Array,
    weight: Array,
    bias: Array | None,
    epsilon: float,
) -> Call:
    """Return the call of layer_norm_into on f32."""
    if not native.is_native():
        return partial(rows.layer_norm_into, y, mean, inverse, x, weight, bias, epsilon)
    return partial(
        native.kernels().layer_norm,
        *map(address_or_null, (y, mean, inverse, x, weight, bias)),
        *x.shape,
        epsilon,
    )


def bind_gate(y: Array, x: Array, gelu: bool) -> Call:
    """Return the call of gate_into on f32."""
    if not native.is_native():
        return partial(gated.gate_into, y, x, gelu)
    coefficients = gated.GELU if gelu else gated.SILU
    return partial(native.kernels().gate, address(y), address(x), *y.shape, *coefficients)


def bind_add(total: Array, x: Array) -> Call:
    """Return the call that adds x to total."""
    if not native.is_native():
        return partial(layers.fold_into, total, x, "sum")
    return partial(
        native.kernels().fold,
        FOLD_CODES[x.dtype],
        native.OPERATIONS["sum"],
        address(total),
        address(x),
        x.size,
    )
