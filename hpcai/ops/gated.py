"""Operations of Llama-type models: gates, rotary positions, norms of heads, caps.

On CPUs the loops below run in C++ for f32.

With grouped-query attention a row of x is (kv_heads, group + 2, d): for each key-value head its
queries, its key and its value.
"""

from __future__ import annotations

from hpcai.common.xp import Array
from hpcai.ops.jit import native_or_compiled
from hpcai.ops.reference import gated as reference
from hpcai.ops.reference.gated import GELU, SILU
from hpcai.ops.sequence import _exp
from hpcai.ops.signature import takes

_ANGLES = {
    "angles >= 1 and 2 * half <= d": (
        "at least one row of angles, and at most an angle for two elements of a head"
    )
}
_GROUPS = {
    "members >= 3 and size == 3 * kv_heads * (members - 2) * d": (
        "a query, a key and a value for each query head"
    )
}
_MEMBERS = {"members >= 3 and d >= 1": "queries, a key and a value for each key-value head"}
_HEADS = "S rows kv_heads members d"


@native_or_compiled
def _gate(y, x, a, b):
    """y = g * sigmoid(a g + b g**3) * up, where g and up are the halves of x's columns.

    The coefficients a and b make the activation SiLU or GELU's tanh approximation.
    """
    n = y.shape[1]
    one = x.dtype.type(1)
    for i in range(y.shape[0]):
        out = y[i]
        gate = x[i, :n]
        up = x[i, n:]
        for j in range(n):
            g = gate[j]
            out[j] = g / (one + _exp(-g * (a + b * g * g))) * up[j]


@takes(y="S rows columns", x="S rows 2*columns", writes="y")
def gate_into(y: Array, x: Array, gelu: bool = False) -> Array:
    """y = SiLU(gate) * up, where gate and up are the two halves of x's columns. Returns y.

    With `gelu`, the activation is GELU's tanh approximation instead.

    Source: Shazeer, arXiv:2002.05202.
    """
    _gate(y, x, *map(x.dtype.type, GELU if gelu else SILU))
    return y


@native_or_compiled
def _gate_backward(dx, dy, x, a, b):
    """dx = the gradient of `_gate`'s input x, from dy; a and b are as there."""
    n = dy.shape[1]
    one = x.dtype.type(1)
    three = x.dtype.type(3)
    for i in range(dy.shape[0]):
        dgate = dx[i, :n]
        dup = dx[i, n:]
        gate = x[i, :n]
        up = x[i, n:]
        row = dy[i]
        for j in range(n):
            g = gate[j]
            sigmoid = one / (one + _exp(-g * (a + b * g * g)))
            derivative_factor = one + g * (one - sigmoid) * (a + three * b * g * g)
            dgate[j] = row[j] * up[j] * sigmoid * derivative_factor
            dup[j] = row[j] * g * sigmoid


@takes(dx="S rows 2*columns", dy="S rows columns", x="S rows 2*columns", writes="dx")
def gate_backward_into(dx: Array, dy: Array, x: Array, gelu: bool = False) -> Array:
    """dx = the gradient of gate_into's input. Returns dx."""
    _gate_backward(dx, dy, x, *map(x.dtype.type, GELU if gelu else SILU))
    return dx


@native_or_compiled
def _rotary(y, x, cos, sin, scale):
    """Apply rotary position embeddings, and repeat each key and value for its group's queries.

    A row of x is (kv_heads, group + 2, d): a group's queries, then its key and its value. A row of
    y is (3, kv_heads, group, d). Queries are also multiplied by `scale`; values are only copied.
    """
    rows, kv_heads, members, d = x.shape
    group = members - 2
    half = cos.shape[1]
    one = x.dtype.type(1)
    for r in range(rows):
        row_cos = cos[r % len(cos)]
        row_sin = sin[r % len(cos)]
        for h in range(kv_heads):
            for g in range(group):
                for kind in range(3):  # query, key, value
                    member = g if kind == 0 else group + kind - 1
                    head = x[r, h, member]
                    offset = ((kind * kv_heads + h) * group + g) * d
                    out = y[r, offset : offset + d]
                    factor = scale if kind == 0 else one
                    rotated_pairs = half if kind < 2 else 0
                    first_half = head[:half]
                    second_half = head[half:]
                    out_second = out[half:]
                    for j in range(rotated_pairs):
                        out[j] = (first_half[j] * row_cos[j] - second_half[j] * row_sin[j]) * factor
                    for j in range(rotated_pairs):
                        out_second[j] = (
                            second_half[j] * row_cos[j] + first_half[j] * row_sin[j]
                        ) * factor
                    rest = head[2 * rotated_pairs :]
                    out_rest = out[2 * rotated_pairs :]
                    for j in range(len(rest)):
                        out_rest[j] = rest[j] * factor


@takes(
    y="T rows size",
    x="T rows kv_heads members d",
    cos="T angles half",
    sin="T angles half",
    writes="y",
    where=_ANGLES | _GROUPS,
)
def rotary_into(y: Array, x: Array, cos: Array, sin: Array, scale: float = 1.0) -> Array:
    """y = for each query head its rotated query times `scale`, its rotated key, and its value.

    Returns y.

    Elements i and i + half of a head in row r turn by angle [r modulo angles, i]. A row of y is (3,
    kv_heads, group, d), as attention_into takes it.
    Source: Su et al., arXiv:2104.09864; Ainslie et al., arXiv:2305.13245.
    """
    _rotary(y, x, cos, sin, x.dtype.type(scale))
    return y


@native_or_compiled
def _rotary_backward(dx, dy, cos, sin, scale):
    """dx = the gradient of `_rotary`'s input: rotate dy back, and sum a group's keys and values.

    A row of dy is (3, kv_heads, group, d). A row of dx is (kv_heads, group + 2, d): a group's
    queries, then its key and its value.
    """
    rows, kv_heads, members, d = dx.shape
    group = members - 2
    half = cos.shape[1]
    one = dx.dtype.type(1)
    dx[:] = 0
    for r in range(rows):
        row_cos = cos[r % len(cos)]
        row_sin = sin[r % len(cos)]
        for h in range(kv_heads):
            for g in range(group):
                for kind in range(3):  # query, key, value
                    member = g if kind == 0 else group + kind - 1
                    out = dx[r, h, member]
                    offset = ((kind * kv_heads + h) * group + g) * d
                    head = dy[r, offset : offset + d]
                    factor = scale if kind == 0 else one
                    rotated_pairs = half if kind < 2 else 0
                    first_half = head[:half]
                    second_half = head[half:]
                    out_second = out[half:]
                    for j in range(rotated_pairs):
                        out[j] += (
                            first_half[j] * row_cos[j] + second_half[j] * row_sin[j]
                        ) * factor
                    for j in range(rotated_pairs):
                        out_second[j] += (
                            second_half[j] * row_cos[j] - first_half[j] * row_sin[j]
                        ) * factor
                    rest = head[2 * rotated_pairs :]
                    out_rest = out[2 * rotated_pairs :]
                    for j in range(len(rest)):
                        out_rest[j] += rest[j] * factor


@takes(
    dx="T rows kv_heads members d",
    dy="T rows size",
    cos="T angles half",
    sin="T angles half",
    writes="dx",
    where=_ANGLES | _GROUPS,
)
def rotary_backward_into(dx: Array, dy: Array, cos: Array, sin: Array, scale: float = 1.0) -> Array:
    """dx = the gradient of rotary_into's input. Returns dx."""
    _rotary_backward(dx, dy, cos, sin, dx.dtype.type(scale))
    return dx


# On GPUs heads stay grouped from the first product to attention. On CPUs these operations run as
# references.


@takes(
    y=_HEADS,
    x=_HEADS,
    cos="T angles half",
    sin="T angles half",
    spans="i32 rows 2",
    writes="y",
    same="y x",
    where=_ANGLES | _MEMBERS,
)
def rotate_into(
    y: Array,
    x: Array,
    cos: Array,
    sin: Array,
    spans: Array | None = None,
    scale: float = 1.0,
    back: bool = False,
) -> Array:
    """y = x with its queries and keys rotated as in rotary_into, and its queries times `scale`.

    y may be x. Returns y.

    Args:
        spans: see attention.py; positions restart in each sequence.
        back: rotate the other way, which turns the gradient of y into that of x.
    """
    return reference.rotate_into(y, x, cos, sin, spans, scale, back)


@takes(
    y=_HEADS,
    inverse="T rows kv_heads members",
    x=_HEADS,
    query="S d",
    key="S d",
    writes="y inverse",
    where=_MEMBERS,
)
def head_norm_into(
    y: Array, inverse: Array, x: Array, query: Array, key: Array, offset: float, epsilon: float
) -> Array:
    """y = x with RMSNorm applied to each query head and key head. Returns y.

    The norm's weights are offset + query and offset + key. For backward, `inverse` receives 1 / the
    root mean square of each head.
    """
    return reference.head_norm_into(y, inverse, x, query, key, offset, epsilon)


@takes(
    dx=_HEADS,
    dy=_HEADS,
    x=_HEADS,
    inverse="T rows kv_heads members",
    query="S d",
    key="S d",
    writes="dx",
    where=_MEMBERS,
)
def head_norm_backward_into(
    dx: Array, dy: Array, x: Array, inverse: Array, query: Array, key: Array, offset: float
) -> Array:
    """dx = the gradient of head_norm_into's input. Returns dx."""
    return reference.head_norm_backward_into(dx, dy, x, inverse, query, key, offset)


@takes(
    dquery="T d",
    dkey="T d",
    dy=_HEADS,
    x=_HEADS,
    inverse="T rows kv_heads members",
    writes="dquery dkey",
    where=_MEMBERS,
)
def head_norm_gradients_into(
    dquery: Array, dkey: Array, dy: Array, x: Array, inverse: Array
) -> None:
    """Write the gradients of head_norm_into's query and key, summed over rows and heads."""
    reference.head_norm_gradients_into(dquery, dkey, dy, x, inverse)


@takes(y="S *", x="S *", writes="y", same="y x")
def scale_into(y: Array, x: Array, factor: float) -> Array:
    """y = factor * x. y may be x. Returns y."""
    return reference.scale_into(y, x, factor)


@takes(y="S *", tanh="S *", x="S *", writes="y tanh", where={"cap > 0": "a cap above 0"})
def soft_cap_into(y: Array, tanh: Array, x: Array, cap: float) -> Array:
    """y = cap * tanh(x / cap); for backward, tanh = y / cap. Returns y."""
    return reference.soft_cap_into(y, tanh, x, cap)


@takes(dx="S *", dy="S *", tanh="S *", writes="dx")
def soft_cap_backward_into(dx: Array, dy: Array, tanh: Array) -> Array:
    """dx = the gradient of soft_cap_into's input. Returns dx."""
    return reference.soft_cap_backward_into(dx, dy, tanh)
