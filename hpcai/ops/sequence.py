"""Numba loops of sequence models: norms, embeddings, dropout, vocabulary-parallel cross-entropy.

A row is a token. As in fused.py there is no fast-math: sums are in f64, in a fixed order. An
exponential in f32 is a polynomial (Cephes' expf, relative error 1e-7), because loops that call the
C library for each element are not vectorized. An exponential in f64 calls the library.
"""

from __future__ import annotations

import math

import numpy as np

from hpcai.common.xp import Array
from hpcai.ops.jit import by_dtype, compiled, inlined, native_or_compiled
from hpcai.ops.reference import rows as reference
from hpcai.ops.signature import U64, takes

F = np.float32


@inlined
def _exp_f32(x):
    """Return e**x in f32, by Cephes' polynomial. x is clipped to where e**x is a normal f32."""
    # e**x = 2**n e**r, with n = round(x / ln 2) and r = x - n ln 2. Subtracting ln 2 in two parts
    # keeps r exact. NaN gives a huge number or NaN.
    x = min(max(x, F(-87.0)), F(88.0))
    n = np.floor(x * F(1.44269504) + F(0.5))
    r = x - n * F(0.693359375) + n * F(2.12194440e-4)
    p = F(1.9875691500e-4)
    p = p * r + F(1.3981999507e-3)
    p = p * r + F(8.3334519073e-3)
    p = p * r + F(4.1665795894e-2)
    p = p * r + F(1.6666665459e-1)
    p = p * r + F(5.0000001201e-1)
    p = p * r * r + r + F(1.0)
    # p is e**r. 2**n is built from its bits: the exponent, with bias 127, above 23 of mantissa.
    return p * np.int32((np.int32(n) + np.int32(127)) << np.int32(23)).view(np.float32)


_exp = by_dtype(_exp_f32, math.exp)
"""e**x in the dtype of x. For compiled code only."""


# GELU in f32 (fused.py has f64). Phi(x) is Abramowitz & Stegun's formula 26.2.17, absolute error
# 7.5e-8: one exponential serves both Phi and its derivative phi.


@inlined
def _normal_f32(x):
    """(Phi(x), phi(x)) of the standard normal distribution."""
    density = _exp_f32(F(-0.5) * x * x)
    t = F(1.0) / (F(1.0) + F(0.2316419) * abs(x))
    p = F(-0.7265760135) + t * F(0.5307027145)
    p = F(0.7107068705) + t * p
    p = F(-0.142248368) + t * p
    p = F(0.127414796) + t * p
    p = t * p
    tail = p * density
    cdf = tail if x < F(0.0) else F(1.0) - tail
    return cdf, density * F(0.3989422804)


@native_or_compiled
def gelu_f32(out, x):
    """out = x Phi(x). (n,) f32."""
    for i in range(x.size):
        cdf, _ = _normal_f32(x[i])
        out[i] = x[i] * cdf


@native_or_compiled
def gelu_backward_f32(dx, dy, x):
    """dx = dy (Phi(x) + x phi(x)). (n,) f32."""
    for i in range(x.size):
        cdf, density = _normal_f32(x[i])
        dx[i] = dy[i] * (cdf + x[i] * density)


# Norms: y = (x - mean) / sqrt(variance + EPSILON) * weight + bias of each row; RMS norms have no
# mean and no bias.


@inlined
def _sum_of_lanes(lanes):
    """Add eight partial sums in a fixed order."""
    left = (lanes[0] + lanes[4]) + (lanes[1] + lanes[5])
    right = (lanes[2] + lanes[6]) + (lanes[3] + lanes[7])
    return left + right


@compiled
def layer_norm(y, means, inverse, x, weight, bias, centered, epsilon):
    """y = LayerNorm of each row of x; RMSNorm, which does not read `bias`, unless `centered`.

    `means` and `inverse` receive each row's mean and 1 / std. Sums use 8 lanes, in a fixed order.
    """
    width = x.shape[1]
    tail_start = width - width % 8
    for i in range(x.shape[0]):
        mean = 0.0
        if centered:
            lanes = np.zeros(8)
            for j in range(0, tail_start, 8):
                for k in range(8):
                    lanes[k] += x[i, j + k]
            for j in range(tail_start, width):
                lanes[0] += x[i, j]
            mean = _sum_of_lanes(lanes) / width
        squares = np.zeros(8)
        for j in range(0, tail_start, 8):
            for k in range(8):
                squares[k] += (x[i, j + k] - mean) * (x[i, j + k] - mean)
        for j in range(tail_start, width):
            squares[0] += (x[i, j] - mean) * (x[i, j] - mean)
        scale = 1.0 / math.sqrt(_sum_of_lanes(squares) / width + epsilon)
        row_mean = x.dtype.type(mean)
        inv_std = x.dtype.type(scale)
        means[i] = row_mean
        inverse[i] = inv_std
        if centered:
            for j in range(width):
                y[i, j] = (x[i, j] - row_mean) * inv_std * weight[j] + bias[j]
        else:
            for j in range(width):
                y[i, j] = x[i, j] * inv_std * weight[j]


@compiled
def layer_norm_backward(dx, dy, x, means, inverse, weight, centered):
    """dx = the gradient of `layer_norm`'s input, from its saved `means` and `inverse` (1 / std).

    Sums use 8 lanes, in a fixed order. `centered` is False for RMSNorm.
    """
    width = dy.shape[1]
    tail_start = width - width % 8
    for i in range(dy.shape[0]):
        sums = np.zeros(8)
        dots = np.zeros(8)
        row_mean = means[i]
        inv_std = inverse[i]
        for j in range(0, tail_start, 8):
            for k in range(8):
                g = dy[i, j + k] * weight[j + k]
                sums[k] += g
                dots[k] += g * (x[i, j + k] - row_mean)
        for j in range(tail_start, width):
            g = dy[i, j] * weight[j]
            sums[0] += g
            dots[0] += g * (x[i, j] - row_mean)
        shift = dx.dtype.type(_sum_of_lanes(sums) / width if centered else 0.0)
        projection = dx.dtype.type(_sum_of_lanes(dots) * inv_std / width)
        for j in range(width):
            dx[i, j] = (
                dy[i, j] * weight[j] - shift - (x[i, j] - row_mean) * inv_std * projection
            ) * inv_std


@compiled
def layer_norm_gradients(dweight, dbias, dy, x, means, inverse, centered):
    """Write the gradients of `layer_norm`'s weight and, if `centered`, bias, summed over rows."""
    dweight[:] = 0
    dbias[:] = 0
    for i in range(dy.shape[0]):
        row_mean = means[i]
        inv_std = inverse[i]
        for j in range(dy.shape[1]):
            dweight[j] += dy[i, j] * ((x[i, j] - row_mean) * inv_std)
        if centered:
            for j in range(dy.shape[1]):
                dbias[j] += dy[i, j]


# Embeddings.


@native_or_compiled
def _embed(y, tokens, table, first_token, positions, first_position):
    """y[i] = table[tokens[i] - first_token] + positions[(first_position + i) % len(positions)].

    A token outside of the table counts as zeros. `positions` without columns adds nothing.
    """
    for i in range(tokens.size):
        row = tokens[i] - first_token
        position = (first_position + i) % positions.shape[0]
        if 0 <= row < table.shape[0]:
            for j in range(y.shape[1]):
                y[i, j] = table[row, j]
        else:
            for j in range(y.shape[1]):
                y[i, j] = 0
        if positions.shape[1]:
            for j in range(y.shape[1]):
                y[i, j] += positions[position, j]


@takes(
    y="S rows width",
    tokens="i64 rows",
    table="S n width",
    positions="S context width",
    spans="i32 rows 2",
    writes="y",
    where={"first >= 0": "a first token of at least 0", "context": "at least one position"},
)
def embed_into(
    y: Array,
    tokens: Array,
    table: Array,
    first: int = 0,
    positions: Array | None = None,
    spans: Array | None = None,
) -> Array:
    """y[i] = table[tokens[i] - first] + positions[i % context]. Returns y.

    A token that is not in the table has the embedding 0. With `spans` (see attention.py), positions
    restart in each sequence.
    """
    if spans is not None:
        return reference.embed_into(y, tokens, table, first, positions, spans)
    if positions is None:
        positions = np.empty((1, 0), y.dtype)  # the loop needs an array; no columns means none
    _embed(y, tokens, table, first, positions, 0)
    return y


@native_or_compiled
def _embed_backward(dtable, dpositions, dy, tokens, first_token):
    """Set each row of dtable and dpositions to the sum of the rows of dy that used it.

    Row 0 of dtable belongs to `first_token`. `dpositions` without columns is skipped.
    """
    dtable[:] = 0
    dpositions[:] = 0
    for i in range(tokens.size):
        row = tokens[i] - first_token
        position = i % dpositions.shape[0]
        if 0 <= row < dtable.shape[0]:
            for j in range(dy.shape[1]):
                dtable[row, j] += dy[i, j]
        if dpositions.shape[1]:
            for j in range(dy.shape[1]):
                dpositions[position, j] += dy[i, j]


@takes(
    dtable="T n width",
    dpositions="T context width",
    dy="S rows width",
    tokens="i64 rows",
    spans="i32 rows 2",
    writes="dtable dpositions",
    where={"first >= 0": "a first token of at least 0", "context": "at least one position"},
)
def embed_gradients_into(
    dtable: Array,
    dpositions: Array | None,
    dy: Array,
    tokens: Array,
    first: int = 0,
    spans: Array | None = None,
) -> None:
    """Write the gradients of embed_into's table and, unless None, of its positions.

    The gradient of a row is the sum of the rows of dy that used it.
    """
    if spans is not None:
        reference.embed_gradients_into(dtable, dpositions, dy, tokens, first, spans)
        return
    if dpositions is None:
        dpositions = np.empty((1, 0), dy.dtype)  # the loop needs an array; no columns means none
    _embed_backward(dtable, dpositions, dy, tokens, first)


# Dropout: only a key and the element's number decide whether an element is zeroed, so the result
# does not depend on the rank.


@inlined
def _mix(value):
    # The finalizer of SplitMix64 (Steele, Lea & Flood, OOPSLA 2014).
    value = (value ^ (value >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
    value = (value ^ (value >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
    return value ^ (value >> np.uint64(31))


@native_or_compiled
def _dropout(y, x, key, first, limit, scale):
    """y = x * scale, or 0 where 32 random bits from (key, first + i) are below `limit`."""
    zero = x.dtype.type(0)
    for i in range(x.size):
        number = np.uint64(first) + np.uint64(i)
        random_bits = _mix(key + number * np.uint64(0x9E3779B97F4A7C15)) >> np.uint64(32)
        y[i] = x[i] * scale if random_bits >= limit else zero


@takes(
    y="S *", x="S *", writes="y", same="y x", where={"0 <= rate < 1": "a rate from 0 to below 1"}
)
def dropout_into(y: Array, x: Array, key: U64, first: U64, rate: float) -> Array:
    """y = x / (1 - rate), or 0 with probability `rate`; only (key, first + i) decide for element i.

    Returns y.

    y may be x.
    Source: Srivastava et al., JMLR 15, 2014.
    """
    limit = np.uint64(round(rate * 2**32))
    scale = x.dtype.type(1 / (1 - rate))
    _dropout(y.reshape(-1), x.reshape(-1), np.uint64(key), np.uint64(first), limit, scale)
    return y


# Cross-entropy where each rank has some columns of the logits: between the calls, ranks combine
# `top`, `sums` and `picked`.


@compiled
def exponentials(out, sums, picked, logits, top, labels, first_class):
    """out = e**(logits - top), sums = its row sums, picked = the label's logit - top.

    `top` is each row's maximum. Column 0 is the class `first_class`; a label outside of the columns
    gives picked = 0. Sums use 8 lanes, in a fixed order.
    """
    columns = logits.shape[1]
    tail_start = columns - columns % 8
    for i in range(logits.shape[0]):
        label = labels[i] - first_class
        if 0 <= label < columns:
            picked[i] = np.float64(logits[i, label]) - np.float64(top[i])
        else:
            picked[i] = 0.0
        for j in range(columns):
            out[i, j] = _exp(logits[i, j] - top[i])
        total = np.zeros(8)
        for j in range(0, tail_start, 8):
            for k in range(8):
                total[k] += out[i, j + k]
        for j in range(tail_start, columns):
            total[0] += out[i, j]
        sums[i] = _sum_of_lanes(total)


@native_or_compiled
def _cross_entropy_backward(out, sums, labels, first, scale):
    for i in range(out.shape[0]):
        row_factor = out.dtype.type(scale / sums[i])
        for j in range(out.shape[1]):
            out[i, j] *= row_factor
        label = labels[i] - first
        if 0 <= label < out.shape[1]:
            out[i, label] -= scale


@takes(
    out="S rows columns",
    sums="f64 rows",
    labels="i64 rows",
    writes="out",
    strided="out",
    where={"first >= 0": "a first class of at least 0"},
)
def cross_entropy_backward_into(
    out: Array, sums: Array, labels: Array, first: int, scale: float
) -> Array:
    """out = scale (softmax - onehot), in place of the exponentials in out. Returns out."""
    _cross_entropy_backward(out, sums, labels, first, out.dtype.type(scale))
    return out
