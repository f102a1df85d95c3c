"""Reference implementations of the verbs of decoding.py, on numpy's arrays; see reference.py.

They obey the law of these verbs too: the order of a row's sums depends neither on other rows nor on their number. So they add
products one after another, where numpy's BLAS would choose its way by the shape.
"""

from __future__ import annotations

from math import sqrt

import numpy as np

PAGE = 16
"""Positions of a page of the cache: the floats of a vector in the kernels."""


def pack_into(packed, weight):
    """packed = weight, row after row."""
    packed[: weight.size] = weight.reshape(-1)
    return packed


def packed_product_into(out, x, packed, bias=None):
    """out = x weight + bias."""
    weight = packed[: x.shape[1] * out.shape[1]].reshape(x.shape[1], out.shape[1])
    out[...] = 0 if bias is None else bias
    for column, row in zip(x.T, weight, strict=True):
        out += column[:, None] * row
    return out


def paged_attention_into(y, keys, values, x, slots, positions, tables):
    """Write each row's key and value into the cache, then y = softmax(q k^T / sqrt(each)) v over the keys up to its position."""
    heads, each = keys.shape[1:3]
    for out, (q, k, v), slot, position in zip(y, x.reshape(len(x), 3, heads, each), slots, positions, strict=True):
        page, place = divmod(position, PAGE)
        keys[tables[slot, page], :, :, place] = k
        values[tables[slot, page], :, place, :each] = v
        pages = tables[slot, : page + 1]
        seen_keys = keys[pages].transpose(1, 2, 0, 3).reshape(heads, each, -1)[..., : position + 1]
        seen_values = values[pages].transpose(1, 0, 2, 3).reshape(heads, len(pages) * PAGE, -1)[:, : position + 1, :each]
        scores = (q[:, :, None] * seen_keys).sum(1) / np.float32(sqrt(each))
        p = np.exp(scores - scores.max(1, keepdims=True))
        out[...] = ((p / p.sum(1, keepdims=True))[..., None] * seen_values).sum(1).reshape(-1)
    return y
