"""References of the operations in rows.py, attention.py and sequence.py, for any array library."""

from __future__ import annotations

from math import pi, sqrt

import numpy as np

from hpcai.common.xp import namespace
from hpcai.ops.reference import layers

EPSILON = 1e-5
"""Added to the variance of a row in norms."""

MAX_HITS = 1 << 26
"""The maximum size of the one-hot matrix of embedding gradients; larger tables go in parts."""


def bias_gelu_into(y, slope, bias, by_tanh=False):
    """y = gelu(y + bias), and slope = its derivative; by_tanh: with the tanh approximation."""
    y += bias
    if by_tanh:
        return _gelu_by_tanh_into(y, slope)
    layers.gelu_backward_into(slope, 1.0, y)  # with dy = 1 it gives the derivative
    return layers.gelu_into(y, y)


def _gelu_by_tanh_into(y, slope):
    """y = y (1 + t) / 2, t = tanh(sqrt(2 / pi) (y + 0.044715 y**3)), and slope = its derivative."""
    factor = sqrt(2 / pi)
    t = namespace(y).tanh(factor * (y + 0.044715 * y**3))
    slope[...] = (1 + t) / 2 + y / 2 * (1 - t * t) * factor * (1 + 3 * 0.044715 * y * y)
    y *= (1 + t) / 2
    return y


def multiply_and_sum_into(x, by, sums):
    """x *= by, and sums = the sums of the new x's columns."""
    x *= by
    column_sums_into(sums, x)
    return x


def column_sums_into(sums, x):
    """sums = the sums of x's columns."""
    return x.sum(0, out=sums)


def row_max_into(top, x):
    """top = the largest element of each row."""
    return x.max(1, out=top)


def exponentials_into(out, sums, picked, x, top, labels, first=0):
    """out = e**(x - top); sums = its row sums; picked = x[label] - top, or 0 for other labels."""
    xp = namespace(x)
    one_hot = xp.arange(first, first + x.shape[1]) == labels[:, None]
    picked[...] = xp.where(one_hot, x.astype(np.float64) - top[:, None], 0).sum(1)
    out[...] = xp.exp(x - top[:, None])
    sums[...] = xp.where(labels < 0, np.inf, out.sum(1, dtype=np.float64))


def cross_entropy_totals(sums, picked):
    """Return the sum of the losses, and the number of rows whose label has the largest logit."""
    xp = namespace(sums)
    is_counted = sums != np.inf
    return xp.where(is_counted, xp.log(sums) - picked, 0).sum(), (is_counted & (picked == 0)).sum()


def layer_norm_into(y, mean, inverse, x, weight, bias=None, epsilon=EPSILON, offset=0.0):
    """y = (x - mean) * inverse * (weight + offset) + bias; without a bias the mean counts as 0."""
    weight = weight + offset if offset else weight
    wide = x.astype(np.float64)
    row_mean = wide.mean(1) if bias is not None else namespace(x).zeros(len(x))
    centered = wide - row_mean[:, None]
    mean[...] = row_mean
    inverse[...] = 1 / namespace(x).sqrt((centered * centered).mean(1) + epsilon)
    y[...] = (x - mean[:, None]) * inverse[:, None] * weight
    if bias is not None:
        y += bias
    return y


def layer_norm_backward_into(dx, dy, x, mean, inverse, weight, centred=True, offset=0.0):
    """dx = the gradient of layer_norm_into's input."""
    weight = weight + offset if offset else weight
    dnormalized = (dy * weight).astype(np.float64)
    normalized = (x - mean[:, None]) * inverse[:, None]
    shift = dnormalized.mean(1, keepdims=True) if centred else 0
    dx[...] = (
        dnormalized - shift - normalized * (dnormalized * normalized).mean(1, keepdims=True)
    ) * inverse[:, None]
    return dx


def layer_norm_gradients_into(dweight, dbias, dy, x, mean, inverse):
    """Write the gradients of weight and bias, summed over rows."""
    dweight[...] = (dy * ((x - mean[:, None]) * inverse[:, None])).sum(0)
    if dbias is not None:
        dbias[...] = dy.sum(0)


# Attention, with the full matrix of probabilities.


def attention_into(y, norms, x, heads, spans=None):
    """y = causal softmax(q k^T / sqrt(width / heads)) v for each head."""
    if not x.size:
        return y
    xp = namespace(x)
    context = norms.shape[2]
    q, k, v = _split_qkv(x, heads, context)
    scores = _scores(q, k, spans)
    max_score = scores.max(3)
    norms[...] = max_score + xp.log(xp.exp(scores - max_score[..., None]).sum(3))
    _by_head(y, heads, context)[...] = xp.matmul(xp.exp(scores - norms[..., None]), v)
    return y


def attention_backward_into(dx, dy, y, norms, x, heads, spans=None):
    """dx = the gradient of x, from dy = the gradient of y and the arrays of attention_into."""
    if not x.size:
        return dx
    xp = namespace(x)
    context = norms.shape[2]
    q, k, v = _split_qkv(x, heads, context)
    dq, dk, dv = _split_qkv(dx, heads, context)
    p = xp.exp(_scores(q, k, spans) - norms[..., None])
    dy_heads = _by_head(dy, heads, context)
    dv[...] = xp.matmul(p.swapaxes(2, 3), dy_heads)
    delta = (dy_heads * _by_head(y, heads, context)).sum(3, keepdims=True)
    dscores = p * (xp.matmul(dy_heads, v.swapaxes(2, 3)) - delta) / sqrt(q.shape[-1])
    dq[...] = xp.matmul(dscores, k)
    dk[...] = xp.matmul(dscores.swapaxes(2, 3), q)
    return dx


def _split_qkv(x, heads, context):
    """Return views of queries, keys and values: (3, sequences, heads, context, width / heads)."""
    return x.reshape(len(x) // context, context, 3, heads, -1).transpose(2, 0, 3, 1, 4)


def _by_head(y, heads, context):
    return y.reshape(len(y) // context, context, heads, -1).transpose(0, 2, 1, 3)


def _scores(q, k, spans):
    return masked(namespace(q).matmul(q, k.swapaxes(2, 3)) / sqrt(q.shape[-1]), spans)


def positions_of(x, context, spans=None):
    """Return the position of each row of x in its sequence."""
    in_window = namespace(x).arange(len(x)) % context
    return in_window if spans is None else in_window - spans[:, 0]


def masked(scores, spans=None, window=0):
    """Return scores (sequences, heads, queries, keys) with -inf for the keys hidden to a query."""
    xp = namespace(scores)
    context = scores.shape[3]
    position = xp.arange(context)
    is_hidden = position > position[:, None]
    if window:
        is_hidden = is_hidden | (position <= position[:, None] - window)
    if spans is not None:
        is_hidden = is_hidden | (position < spans[:, 0].reshape(-1, 1, context, 1))
    return xp.where(is_hidden, -np.inf, scores)


# Embeddings, dropout and cross-entropy.


def embed_into(y, tokens, table, first=0, positions=None, spans=None):
    """y[i] = table[tokens[i] - first] (0 outside the table) + positions[i % context]."""
    xp = namespace(y)
    row = tokens - first
    inside = (row >= 0) & (row < len(table))
    y[...] = xp.where(inside[:, None], table[xp.where(inside, row, 0)], 0)
    if positions is not None:
        y += positions[positions_of(y, len(positions), spans)]
    return y


def embed_gradients_into(dtable, dpositions, dy, tokens, first=0, spans=None):
    """Write the gradients of table and positions: each row sums the rows of dy that used it."""
    _sums_into(dtable, dy, tokens - first)
    if dpositions is not None:
        _sums_into(dpositions, dy, positions_of(dy, len(dpositions), spans))


def _sums_into(out, dy, index):
    """out[i] = the sum of the rows of dy whose index is i.

    A product adds in a fixed order, which atomic additions do not.
    """
    xp = namespace(out)
    step = max(1, MAX_HITS // max(1, len(dy)))
    for start in range(0, len(out), step):
        part = out[start : start + step]
        one_hot = xp.arange(start, start + len(part))[:, None] == index
        part[...] = xp.matmul(one_hot.astype(dy.dtype), dy)


def _mix(value):
    """Scramble u64 values by the finalizer of SplitMix64."""
    value = (value ^ (value >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
    value = (value ^ (value >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
    return value ^ (value >> np.uint64(31))


def dropout_into(y, x, key, first, rate):
    """y = x / (1 - rate), or 0 with probability `rate`, drawn from (key, first + i)."""
    xp = namespace(x)
    number = xp.arange(x.size, dtype=np.uint64) + np.uint64(first)
    random_bits = _mix(number * np.uint64(0x9E3779B97F4A7C15) + np.uint64(key)) >> np.uint64(32)
    kept = (random_bits >= np.uint64(round(rate * 2**32))).reshape(x.shape)
    y[...] = xp.where(kept, x * x.dtype.type(1 / (1 - rate)), 0)
    return y


def cross_entropy_backward_into(out, sums, labels, first, scale):
    """out = scale (softmax - onehot), in place of the exponentials in out."""
    out *= (scale / sums).astype(out.dtype)[:, None]
    one_hot = namespace(out).arange(first, first + out.shape[1]) == labels[:, None]
    out -= one_hot * out.dtype.type(scale)
    return out
