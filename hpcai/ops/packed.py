"""Verbs that answer requests for text: products with packed weights, and attention over a cache of keys and values in pages.

Their law: a row gets the same bits whatever other rows are computed with it, and however many. C++ kernels run them, else numpy.
"""

from __future__ import annotations

from math import sqrt

import numpy as np

from hpcai.core.xp import Array, namespace
from hpcai.ops import native
from hpcai.ops.reference import packed as decoding_reference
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
