"""References of the operations of Llama-type models in gated.py and attention.py."""

from __future__ import annotations

from math import pi, sqrt

import numpy as np

from hpcai.common.packing import END
from hpcai.common.xp import namespace
from hpcai.ops.reference.rows import masked, positions_of

GELU = 2 * sqrt(2 / pi), 2 * sqrt(2 / pi) * 0.044715
"""(a, b) for which x sigmoid(a x + b x**3) is GELU's approximation by tanh."""

SILU = 1.0, 0.0
"""(a, b) for which x sigmoid(a x + b x**3) is SiLU."""


def _gate(x, gelu):
    """Return gate, up, the gate's sigmoid, and the derivative of the sigmoid's argument."""
    a, b = GELU if gelu else SILU
    half = x.shape[1] // 2
    gate = x[:, :half]
    up = x[:, half:]
    sigmoid = 0.5 + 0.5 * namespace(x).tanh(0.5 * gate * (a + b * gate * gate))
    return gate, up, sigmoid, a + 3 * b * gate * gate


def gate_into(y, x, gelu=False):
    """y = activation(gate) * up, the two halves of x's columns."""
    gate, up, sigmoid, _ = _gate(x, gelu)
    y[...] = gate * sigmoid * up
    return y


def gate_backward_into(dx, dy, x, gelu=False):
    """dx = the gradient of gate_into's input."""
    gate, up, sigmoid, slope = _gate(x, gelu)
    dx[:, : dy.shape[1]] = dy * up * sigmoid * (1 + gate * (1 - sigmoid) * slope)
    dx[:, dy.shape[1] :] = dy * gate * sigmoid
    return dx


def _rotate(x, cos, sin, spans=None):
    """Return x (rows, kv_heads, any, d) with elements i and i + half rotated by angle i."""
    half = cos.shape[1]
    positions = positions_of(x, len(cos), spans)
    y = x.copy()
    cos = cos[positions, None, None]
    sin = sin[positions, None, None]
    y[..., :half] = x[..., :half] * cos - x[..., half : 2 * half] * sin
    y[..., half : 2 * half] = x[..., half : 2 * half] * cos + x[..., :half] * sin
    return y


def rotary_into(y, x, cos, sin, scale=1.0):
    """y = for each query head its rotated query times `scale`, its rotated key, and its value."""
    rows = len(x)
    kv_heads = x.shape[1]
    group = x.shape[2] - 2
    d = x.shape[3]
    out = y.reshape(rows, 3, kv_heads, group, d)
    rotated = _rotate(x[:, :, :-1], cos, sin)
    out[:, 0] = rotated[:, :, :-1] * scale  # queries
    out[:, 1] = rotated[:, :, -1:]  # keys
    out[:, 2] = x[:, :, -1:]  # values
    return y


def rotary_backward_into(dx, dy, cos, sin, scale=1.0):
    """dx = the gradient of rotary_into's input."""
    dy = dy.reshape(len(dx), 3, dx.shape[1], dx.shape[2] - 2, dx.shape[3])
    dx[:, :, :-2] = _rotate(dy[:, 0] * scale, cos, -sin)
    dx[:, :, -2:-1] = _rotate(dy[:, 1].sum(2, keepdims=True), cos, -sin)
    dx[:, :, -1] = dy[:, 2].sum(2)
    return dx


def rotate_into(y, x, cos, sin, spans=None, scale=1.0, back=False):
    """y = x with rotated queries times `scale`, and rotated keys."""
    rotated = _rotate(x[:, :, :-1], cos, -sin if back else sin, spans)
    y[:, :, :-2] = rotated[:, :, :-1] * scale
    y[:, :, -2] = rotated[:, :, -1]
    y[:, :, -1] = x[:, :, -1]
    return y


def _head_weights(query, key, offset, members):
    """Return the factors of the queries and the key of a group, (members - 1, d)."""
    return namespace(key).stack([query] * (members - 2) + [key]) + offset


def head_norm_into(y, inverse, x, query, key, offset, epsilon):
    """y = x with RMSNorm of each query and key; inverse = 1 / each head's root mean square."""
    inverse[...] = 1 / namespace(x).sqrt((x * x).mean(3) + epsilon)
    weights = _head_weights(query, key, offset, x.shape[2])
    y[:, :, :-1] = (x * inverse[..., None])[:, :, :-1] * weights
    y[:, :, -1] = x[:, :, -1]
    return y


def head_norm_backward_into(dx, dy, x, inverse, query, key, offset):
    """dx = the gradient of head_norm_into's input."""
    factor = inverse[:, :, :-1, None]
    normalized = x[:, :, :-1] * factor
    dnormalized = dy[:, :, :-1] * _head_weights(query, key, offset, x.shape[2])
    dx[:, :, :-1] = (
        dnormalized - normalized * (dnormalized * normalized).mean(3, keepdims=True)
    ) * factor
    dx[:, :, -1] = dy[:, :, -1]
    return dx


def head_norm_gradients_into(dquery, dkey, dy, x, inverse):
    """Write the gradients of the weights of queries and of keys."""
    terms = (dy * x * inverse[..., None]).sum((0, 1))
    dquery[...] = terms[:-2].sum(0)
    dkey[...] = terms[-2]


def scale_into(y, x, factor):
    """y = factor * x."""
    return namespace(x).multiply(x, factor, out=y)


def soft_cap_into(y, tanh, x, cap):
    """tanh = tanh(x / cap); y = cap * tanh."""
    xp = namespace(x)
    xp.tanh(xp.divide(x, cap, out=tanh), out=tanh)
    return xp.multiply(cap, tanh, out=y)


def soft_cap_backward_into(dx, dy, tanh):
    """dx = the gradient of soft_cap_into's input."""
    return namespace(dy).multiply(dy, 1 - tanh * tanh, out=dx)


def spans_into(spans, target):
    """spans = the positions at which the sequence of each row starts and stops. For numpy only."""
    context = target.shape[1]
    next_position = np.arange(1, context + 1)
    by_window = spans.reshape(len(target), context, 2)
    by_window[:, 0, 0] = 0
    is_end = target == END
    # A sequence starts after the last end before it, and stops after the next end.
    by_window[:, 1:, 0] = np.maximum.accumulate(np.where(is_end, next_position, 0), 1)[:, :-1]
    by_window[:, ::-1, 1] = np.minimum.accumulate(
        np.where(is_end, next_position, context)[:, ::-1], 1
    )
    return spans


def _by_sequence(x, context):
    """Return a view of (rows, kv_heads, any, d) as (sequences, kv_heads, any, context, d)."""
    return x.reshape(len(x) // context, context, *x.shape[1:]).transpose(0, 2, 3, 1, 4)


def _members(x, context):
    """Return views of the queries, keys and values of x, as `_by_sequence` gives them."""
    heads = _by_sequence(x, context)
    return heads[:, :, :-2], heads[:, :, -2:-1], heads[:, :, -1:]


def _inputs(x, context):
    """Return `_members`, with a key and a value for each query."""
    q, k, v = _members(x, context)
    return q, k.repeat(q.shape[2], 2), v.repeat(q.shape[2], 2)


def _outputs(y, x, context):
    """Return a view of attention's output in the shape of the queries of x."""
    return _by_sequence(y.reshape(len(x), x.shape[1], x.shape[2] - 2, x.shape[3]), context)


def _scores(q, k, spans, window, cap):
    """Return scores (sequences, kv_heads, group, queries, keys), and their derivative by q k^T."""
    derivative = 1 / sqrt(q.shape[4])
    scores = q @ k.swapaxes(3, 4) * derivative
    if cap:
        tanh = namespace(q).tanh(scores / cap)
        scores = cap * tanh
        derivative = (1 - tanh * tanh) * derivative
    by_head = scores.reshape(len(q), -1, *scores.shape[3:])
    return masked(by_head, spans, window).reshape(scores.shape), derivative


def gqa_into(y, norms, x, spans=None, window=0, cap=0.0):
    """y = causal grouped-query attention; norms = the log-sum-exp of each query's scores."""
    if not x.size:
        return y
    xp = namespace(x)
    context = norms.shape[2]
    q, k, v = _inputs(x, context)
    scores, _ = _scores(q, k, spans, window, cap)
    max_score = scores.max(4, keepdims=True)
    norm = max_score + xp.log(xp.exp(scores - max_score).sum(4, keepdims=True))
    norms[...] = norm.reshape(norms.shape)
    _outputs(y, x, context)[...] = xp.exp(scores - norm) @ v
    return y


def gqa_backward_into(dx, dy, y, norms, x, spans=None, window=0, cap=0.0):
    """dx = the gradient of x, from dy = the gradient of y and the arguments of gqa_into."""
    if not x.size:
        return dx
    context = norms.shape[2]
    q, k, v = _inputs(x, context)
    dq, dk, dv = _members(dx, context)
    scores, derivative = _scores(q, k, spans, window, cap)
    p = namespace(x).exp(scores - norms.reshape(*q.shape[:4], 1))
    dout = _outputs(dy, x, context)
    delta = (dout * _outputs(y, x, context)).sum(4, keepdims=True)
    dscores = p * (dout @ v.swapaxes(3, 4) - delta) * derivative
    dq[...] = dscores @ k
    dk[...] = (dscores.swapaxes(3, 4) @ q).sum(2, keepdims=True)
    dv[...] = (p.swapaxes(3, 4) @ dout).sum(2, keepdims=True)
    return dx
