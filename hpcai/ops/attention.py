"""Causal self-attention: a C++ kernel for f32; for f64 numpy, with the full attention matrix.

The arrays:
    x: (rows, 3 * width), the queries, keys and values of each row, heads side by side.
    y: (rows, width).
    norms: (sequences, heads, context), the log-sum-exp of each query's scores, from which backward
        recomputes the probabilities.
    spans: see `spans_into`.

Spans, and grouped-query attention with its window and cap, have kernels on GPUs only. On CPUs they
run as references, and layers take faster ways (nn/packed.py, nn/grouped.py).
"""

from __future__ import annotations

from math import sqrt

from hpcai.common.xp import Array
from hpcai.ops import native
from hpcai.ops.native import has_f32_kernel
from hpcai.ops.reference import gated, rows
from hpcai.ops.signature import takes

_FIT = {
    "rows == sequences * context": "as many rows as sequences times context",
    "min(heads, context) >= 1 and width >= heads and width % heads == 0": (
        "heads and context from 1, a width divisible by heads"
    ),
}
_GROUPS_FIT = {
    "rows == sequences * context": "as many rows as sequences times context",
    "min(kv_heads, members - 2, d, context) >= 1": "heads, a head's width and context from 1",
    "heads == kv_heads * (members - 2) and size == heads * d": (
        "a norm and an output for each query head"
    ),
    "min(window, cap) >= 0": "a window and a cap from 0",
}


@takes(
    spans="i32 windows*context 2",
    target="i64 windows context",
    writes="spans",
    where={"context": "a context from 1"},
)
def spans_into(spans: Array, target: Array) -> Array:
    """spans = where each row's sequence starts and stops in its packed window. Returns spans.

    See common/packing.py for packed windows.
    """
    return gated.spans_into(spans, target)


@takes(count="f64 1", target="i64 *", writes="count")
def count_targets_into(count: Array, target: Array) -> Array:
    """count = the number of targets of packed windows that the loss counts. Returns count."""
    count[0] = (target >= 0).sum()
    return count


@takes(
    y="S rows width",
    norms="T sequences heads context",
    x="S rows 3*width",
    spans="i32 rows 2",
    writes="y norms",
    where=_FIT,
)
def attention_into(
    y: Array, norms: Array, x: Array, heads: int, spans: Array | None = None
) -> Array:
    """y = causal softmax(q k^T / sqrt(width / heads)) v for each head. Returns y.

    A row of x holds a token's q, k and v. For backward, `norms` receives the log-sum-exp of each
    query's scores. With `spans`, a query sees only the keys of its own sequence.
    """
    context = norms.shape[2]
    head_dim = x.shape[1] // (3 * heads)
    if spans is None and has_f32_kernel(x):
        addresses = map(native.address, (y, norms, x))
        native.kernels().attention(
            *addresses, 0, len(norms) * heads, context, heads, head_dim, 1 / sqrt(head_dim)
        )
        return y
    return rows.attention_into(y, norms, x, heads, spans)


@takes(
    dx="S rows 3*width",
    dy="S rows width",
    y="S rows width",
    norms="T sequences heads context",
    x="S rows 3*width",
    spans="i32 rows 2",
    writes="dx",
    where=_FIT,
)
def attention_backward_into(
    dx: Array, dy: Array, y: Array, norms: Array, x: Array, heads: int, spans: Array | None = None
) -> Array:
    """dx = the gradient of x, from dy = the gradient of y and the arrays of attention_into.

    Returns dx.
    """
    context = norms.shape[2]
    head_dim = x.shape[1] // (3 * heads)
    if spans is None and has_f32_kernel(x):
        arrays = map(native.address, (dx, dy, y, norms, x))
        native.kernels().attention_backward(
            *arrays, 0, len(norms) * heads, context, heads, head_dim, 1 / sqrt(head_dim)
        )
        return dx
    return rows.attention_backward_into(dx, dy, y, norms, x, heads, spans)


@takes(
    y="S rows size",
    norms="T sequences heads context",
    x="S rows kv_heads members d",
    spans="i32 rows 2",
    writes="y norms",
    where=_GROUPS_FIT,
)
def gqa_into(
    y: Array, norms: Array, x: Array, spans: Array | None = None, window: int = 0, cap: float = 0.0
) -> Array:
    """y = causal grouped-query attention. Returns y.

    Args:
        x: for each key-value head its queries, its key and its value.
        window: a query sees this many keys, its own included; 0 for all.
        cap: scores become cap * tanh(score / cap); 0 for no cap.
    """
    return gated.gqa_into(y, norms, x, spans, window, cap)


@takes(
    dx="S rows kv_heads members d",
    dy="S rows size",
    y="S rows size",
    norms="T sequences heads context",
    x="S rows kv_heads members d",
    spans="i32 rows 2",
    writes="dx",
    where=_GROUPS_FIT,
)
def gqa_backward_into(
    dx: Array,
    dy: Array,
    y: Array,
    norms: Array,
    x: Array,
    spans: Array | None = None,
    window: int = 0,
    cap: float = 0.0,
) -> Array:
    """dx = the gradient of x, from dy = the gradient of y and the arguments of gqa_into.

    Returns dx.
    """
    return gated.gqa_backward_into(dx, dy, y, norms, x, spans, window, cap)
