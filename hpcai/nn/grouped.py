"""The layers that a llama adds to a gpt: grouped-query attention, gates, scaling and soft caps.

Before attention a row is (kv_heads, group + 2, d): for each key-value head its `group` queries, its
key and its value. So ranks split attention between any two key-value heads. A GPU's kernels work on
that layout. On a CPU each query head gets copies of its key and value, for the kernel that a gpt
uses.
"""

from __future__ import annotations

import functools
from collections.abc import Iterator
from math import sqrt
from typing import Any, NamedTuple

import numpy as np

from hpcai import ops
from hpcai.common.xp import Array, accumulation_dtype, constant, namespace
from hpcai.nn.layers import Cache, Layer, Parameter, Params, buffer, dims, supports_16_bits
from hpcai.nn.rotary import Rotary
from hpcai.nn.split import Split

QUERIES_AT_ONCE = 256
"""On a CPU, attention with a window or a cap holds the logits of this many queries in memory."""

NORMED = {"query": slice(None, -2), "key": slice(-2, -1)}
"""The parameters of `head_norm`, each with the heads of a group that it normalizes."""


class Heads(NamedTuple):
    """One rank's attention in one block.

    Attributes:
        group: the query heads for each key-value head.
        width: of a head.
        scale: multiplies the logits, in addition to 1 / sqrt(width).
        window: a query sees this many keys, its own included; 0: all.
        cap: logits become cap * tanh(logit / cap); 0: no cap.
    """

    kv_heads: int
    group: int
    width: int
    rotary: Rotary
    scale: float = 1.0
    window: int = 0
    cap: float = 0.0

    def grouped(self, x: Array) -> Array:
        """Return a view of x as (rows, kv_heads, group + 2, width)."""
        return x.reshape(len(x), self.kv_heads, self.group + 2, self.width)


def attention(name: str, heads: Heads, context: int) -> Layer:
    """Causal self-attention with rotary positions.

    x: (rows, kv_heads * (group + 2) * d); y: (rows, kv_heads * group * d).
    """
    query_heads = heads.kv_heads * heads.group
    has_window = 0 < heads.window < context
    use_kernel = not heads.cap and not has_window

    @functools.cache
    def angles(dtype: np.dtype, xp: Any) -> list[Array]:
        """Return the cosines and the sines of all positions, as arrays of the library `xp`."""
        return [constant(table, xp) for table in heads.rotary.at(np.arange(context), dtype)]

    def forward_on_gpu(cache: Cache, x: Array) -> Array:
        """Rotate queries and keys, and return the attention's output, without copying heads."""
        dtype = accumulation_dtype(x.dtype)
        spans = cache.get("spans")
        qkv = heads.grouped(buffer(x.shape, x))
        ops.rotate_into(qkv, heads.grouped(x), *angles(dtype, namespace(x)), spans, heads.scale)
        y = buffer((len(x), query_heads * heads.width), x)
        logsumexp = buffer((len(x) // context, query_heads, context), x, dtype)
        cache["qkv"] = qkv
        cache["y"] = y
        cache["norms"] = logsumexp
        return ops.gqa_into(y, logsumexp, qkv, spans, heads.window, heads.cap)

    def backward_on_gpu(cache: Cache, dy: Array) -> Array:
        """Return the gradient of x: through the attention, and then through the rotation."""
        qkv = cache["qkv"]
        logsumexp = cache["norms"]
        spans = cache.get("spans")
        dx = buffer((len(dy), (query_heads + 2 * heads.kv_heads) * heads.width), dy)
        dqkv = ops.gqa_backward_into(
            heads.grouped(dx), dy, cache["y"], logsumexp, qkv, spans, heads.window, heads.cap
        )
        # The last argument rotates back.
        ops.rotate_into(
            dqkv, dqkv, *angles(logsumexp.dtype, namespace(dy)), spans, heads.scale, True
        )
        return dx

    @dims(2)
    def forward(params: Params, cache: Cache, x: Array) -> Array:
        """Rotate queries and keys and attend; on a CPU each query head gets its own k and v."""
        if namespace(x) is not np:
            return forward_on_gpu(cache, x)
        y = buffer((len(x), query_heads * heads.width), x)
        qkv = buffer((len(x), 3 * query_heads * heads.width), x)
        cache["qkv"] = ops.rotary_into(qkv, heads.grouped(x), *angles(x.dtype, np), heads.scale)
        if not use_kernel:
            return _attend(y, qkv, heads, context)
        cache["y"] = y
        cache["norms"] = buffer((len(x) // context, query_heads, context), x)
        return ops.attention_into(y, cache["norms"], qkv, query_heads)

    @dims(2)
    def backward(params: Params, cache: Cache, dy: Array) -> Array:
        """Return the gradient of x: through the attention, and then through the rotation."""
        if namespace(dy) is not np:
            return backward_on_gpu(cache, dy)
        dqkv = buffer(cache["qkv"].shape, dy)
        dx = buffer((len(dy), (query_heads + 2 * heads.kv_heads) * heads.width), dy)
        if use_kernel:
            ops.attention_backward_into(
                dqkv, dy, cache["y"], cache["norms"], cache["qkv"], query_heads
            )
        else:
            _attend_backward(dqkv, dy, cache["qkv"], heads, context)
        ops.rotary_backward_into(heads.grouped(dx), dqkv, *angles(dy.dtype, np), heads.scale)
        return dx

    return supports_16_bits(
        Layer(name, {}, forward, backward, kind="grouped_attention", settings={"heads": heads})
    )


def _by_head(x: Array, heads: Heads, context: int) -> Array:
    """Return a view of rows as (sequences, 1 or 3, heads, context, d)."""
    query_heads = heads.kv_heads * heads.group
    kinds = x.shape[1] // (query_heads * heads.width)  # reshape cannot infer it for an empty batch
    return x.reshape(len(x) // context, context, kinds, query_heads, heads.width).transpose(
        0, 2, 3, 1, 4
    )


def _probabilities(q: Array, k: Array, heads: Heads) -> Iterator[tuple[slice, slice, Array, Any]]:
    """Yield the attention probabilities of one sequence, QUERIES_AT_ONCE queries at a time.

    Yields: the queries, the keys that they see, the probabilities, and the derivative of the logits
        with respect to q k^T.
    """
    context = q.shape[1]
    window = heads.window or q.shape[1]
    for first_query in range(0, context, QUERIES_AT_ONCE):
        queries = slice(first_query, min(first_query + QUERIES_AT_ONCE, context))
        keys = slice(max(0, first_query + 1 - window), queries.stop)
        slope = 1 / sqrt(heads.width)
        logits = q[:, queries] @ k[:, keys].transpose(0, 2, 1) * slope
        if heads.cap:
            tanh = np.tanh(logits / heads.cap)
            logits = heads.cap * tanh
            slope = (1 - tanh * tanh) * slope
        distance = np.arange(context)[queries, None] - np.arange(context)[keys]
        logits[:, (distance < 0) | (distance >= window)] = -np.inf
        p = np.exp(logits - logits.max(2, keepdims=True))
        yield queries, keys, p / p.sum(2, keepdims=True), slope


def _attend(y: Array, qkv: Array, heads: Heads, context: int) -> Array:
    """Write causal attention with a window or a cap into y, by numpy, and return y."""
    outputs = _by_head(y, heads, context)
    inputs = _by_head(qkv, heads, context)
    for (out,), (q, k, v) in zip(outputs, inputs, strict=True):
        for queries, keys, p, _ in _probabilities(q, k, heads):
            out[:, queries] = p @ v[:, keys]
    return y


def _attend_backward(dqkv: Array, dy: Array, qkv: Array, heads: Heads, context: int) -> None:
    """Write into dqkv the gradient of `_attend`'s qkv. The probabilities are computed again."""
    dqkv[...] = 0
    sequences = (_by_head(x, heads, context) for x in (dqkv, dy, qkv))
    for (dq, dk, dv), (dout,), (q, k, v) in zip(*sequences, strict=True):
        for queries, keys, p, slope in _probabilities(q, k, heads):
            dp = dout[:, queries] @ v[:, keys].transpose(0, 2, 1)
            dlogits = p * (dp - (p * dp).sum(2, keepdims=True)) * slope
            dq[:, queries] = dlogits @ k[:, keys]
            dk[:, keys] += dlogits.transpose(0, 2, 1) @ q[:, queries]
            dv[:, keys] += p.transpose(0, 2, 1) @ dout[:, queries]


def head_norm(name: str, heads: Heads, epsilon: float, offset: float, split: Split) -> Layer:
    """RMSNorm of each query and each key, scaled by offset + weight. Values are unchanged.

    Source: Henry et al., arXiv:2010.04245.
    """

    def get_rows(x: Array, key: str) -> Array:
        """Return the queries or the keys of x (key: "query" or "key") as rows, one a head."""
        return np.ascontiguousarray(heads.grouped(x)[:, :, NORMED[key]]).reshape(-1, heads.width)

    def set_rows(y: Array, key: str, rows: Array) -> None:
        target = heads.grouped(y)[:, :, NORMED[key]]
        target[...] = rows.reshape(target.shape)

    @dims(2)
    def forward(params: Params, cache: Cache, x: Array) -> Array:
        """Return x with normalized queries and keys; the cache keeps their 1 / RMS."""
        if namespace(x) is not np:
            y = buffer(x.shape, x)
            inverse_rms = buffer(heads.grouped(x).shape[:3], x, accumulation_dtype(x.dtype))
            cache["x"] = heads.grouped(x)
            cache["inverse"] = inverse_rms
            ops.head_norm_into(
                heads.grouped(y),
                inverse_rms,
                cache["x"],
                params["query"],
                params["key"],
                offset,
                epsilon,
            )
            return y
        y = x.copy()
        for key in NORMED:
            rows = get_rows(x, key)
            mean = buffer((len(rows),), x)
            inverse_rms = buffer((len(rows),), x)
            cache[key] = rows, mean, inverse_rms
            weight = params[key] + offset
            set_rows(
                y,
                key,
                ops.layer_norm_into(
                    buffer(rows.shape, x), mean, inverse_rms, rows, weight, None, epsilon
                ),
            )
        return y

    @dims(2)
    def gradients(params: Params, grads: Params, cache: Cache, dy: Array) -> None:
        """Write the gradients of both weights, summed over the ranks that split the heads."""
        if namespace(dy) is not np:
            ops.head_norm_gradients_into(
                grads["query"], grads["key"], heads.grouped(dy), cache["x"], cache["inverse"]
            )
        else:
            for key in NORMED:
                ops.layer_norm_gradients_into(grads[key], None, get_rows(dy, key), *cache[key])
        for key in NORMED:
            split.sum_into(grads[key])

    @dims(2)
    def backward(params: Params, cache: Cache, dy: Array) -> Array:
        """Return the gradient of x; that of the values passes unchanged."""
        if namespace(dy) is not np:
            dx = buffer(dy.shape, dy)
            weights = (params["query"], params["key"])
            ops.head_norm_backward_into(
                heads.grouped(dx), heads.grouped(dy), cache["x"], cache["inverse"], *weights, offset
            )
            return dx
        dx = dy.copy()
        for key in NORMED:
            rows = get_rows(dy, key)
            weight = params[key] + offset
            set_rows(
                dx,
                key,
                ops.layer_norm_backward_into(
                    buffer(rows.shape, dy), rows, *cache[key], weight, False
                ),
            )
        return dx

    parameters = dict.fromkeys(NORMED, Parameter((heads.width,), 1 - offset, "constant"))
    return supports_16_bits(
        Layer(name, parameters, forward, backward, gradients, settings={"heads": heads})
    )


def gate(name: str, gelu: bool) -> Layer:
    """y = SiLU(gate) * up, or with GELU's approximation by tanh.

    x: (rows, 2 * units), gate then up; y: (rows, units).
    """

    @dims(2)
    def forward(params: Params, cache: Cache, x: Array) -> Array:
        cache["x"] = x
        return ops.gate_into(buffer((len(x), x.shape[1] // 2), x), x, gelu)

    @dims(2)
    def backward(params: Params, cache: Cache, dy: Array) -> Array:
        return ops.gate_backward_into(buffer(cache["x"].shape, dy), dy, cache["x"], gelu)

    return supports_16_bits(
        Layer(name, {}, forward, backward, kind="gate", settings={"gelu": gelu})
    )


def scaled(name: str, factor: float) -> Layer:
    """y = factor * x."""

    def multiply(params: Params, cache: Cache, x: Array) -> Array:
        return ops.scale_into(buffer(x.shape, x), x, factor)

    return supports_16_bits(Layer(name, {}, multiply, multiply))


def capped(name: str, cap: float) -> Layer:
    """y = cap * tanh(x / cap). Source: Gemma Team, arXiv:2408.00118."""

    def forward(params: Params, cache: Cache, x: Array) -> Array:
        cache["tanh"] = buffer(x.shape, x)
        return ops.soft_cap_into(buffer(x.shape, x), cache["tanh"], x, cap)

    def backward(params: Params, cache: Cache, dy: Array) -> Array:
        return ops.soft_cap_backward_into(buffer(dy.shape, dy), dy, cache["tanh"])

    return supports_16_bits(Layer(name, {}, forward, backward))
