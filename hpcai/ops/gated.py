"""Operations of Llama-type models: gates and rotary positions. f32 runs in C++, with the bits of these loops.

With grouped-query attention a row of x is (kv_heads, group + 2, d): for each key-value head its queries, its key and its value.
"""

from __future__ import annotations

from hpcai.core.xp import Array
from hpcai.ops.jit import native_or_compiled
from hpcai.ops.reference.gated import GELU, SILU
from hpcai.ops.sequence import _exp
from hpcai.ops.signature import takes

_ANGLES = {"angles >= 1 and 2 * half <= d": "at least one row of angles, and at most an angle for two elements of a head"}
_GROUPS = {"members >= 3 and size == 3 * kv_heads * (members - 2) * d": "a query, a key and a value for each query head"}


@native_or_compiled
def _gate(y, x, a, b):
    n, one = y.shape[1], x.dtype.type(1)
    for i in range(y.shape[0]):
        out, gate, up = y[i], x[i, :n], x[i, n:]
        for j in range(n):
            g = gate[j]
            out[j] = g / (one + _exp(-g * (a + b * g * g))) * up[j]


@takes(y="T rows columns", x="T rows 2*columns", writes="y")
def gate_into(y: Array, x: Array, gelu: bool = False) -> Array:
    """y = SiLU(gate) * up, the two halves of x's columns; gelu: with GELU's approximation by tanh instead. Returns y.

    Source: Shazeer, arXiv:2002.05202.
    """
    _gate(y, x, *map(x.dtype.type, GELU if gelu else SILU))
    return y


@native_or_compiled
def _gate_backward(dx, dy, x, a, b):
    n, one, three = dy.shape[1], x.dtype.type(1), x.dtype.type(3)
    for i in range(dy.shape[0]):
        dgate, dup, gate, up, row = dx[i, :n], dx[i, n:], x[i, :n], x[i, n:], dy[i]
        for j in range(n):
            g = gate[j]
            sigmoid = one / (one + _exp(-g * (a + b * g * g)))
            dgate[j] = row[j] * up[j] * sigmoid * (one + g * (one - sigmoid) * (a + three * b * g * g))
            dup[j] = row[j] * g * sigmoid


@takes(dx="T rows 2*columns", dy="T rows columns", x="T rows 2*columns", writes="dx")
def gate_backward_into(dx: Array, dy: Array, x: Array, gelu: bool = False) -> Array:
    """dx = the gradient of gate_into's input. Returns dx."""
    _gate_backward(dx, dy, x, *map(x.dtype.type, GELU if gelu else SILU))
    return dx


@native_or_compiled
def _rotary(y, x, cos, sin, scale):
    rows, kv_heads, members, d = x.shape
    group, half, one = members - 2, cos.shape[1], x.dtype.type(1)
    for r in range(rows):
        c, s = cos[r % len(cos)], sin[r % len(cos)]
        for h in range(kv_heads):
            for g in range(group):
                for kind in range(3):
                    head = x[r, h, group + kind - 1 if kind else g]
                    at = ((kind * kv_heads + h) * group + g) * d
                    out, factor, turned = y[r, at : at + d], one if kind else scale, half if kind < 2 else 0
                    first, second, out_second = head[:half], head[half:], out[half:]
                    for j in range(turned):
                        out[j] = (first[j] * c[j] - second[j] * s[j]) * factor
                    for j in range(turned):
                        out_second[j] = (second[j] * c[j] + first[j] * s[j]) * factor
                    rest, out_rest = head[2 * turned :], out[2 * turned :]
                    for j in range(len(rest)):
                        out_rest[j] = rest[j] * factor


@takes(
    y="T rows size", x="T rows kv_heads members d", cos="T angles half", sin="T angles half", writes="y", where=_ANGLES | _GROUPS
)
def rotary_into(y: Array, x: Array, cos: Array, sin: Array, scale: float = 1.0) -> Array:
    """y = for each query head its rotated query times `scale`, its rotated key, and its value. Returns y.

    Elements i and i + half of a head in row r turn by angle [r modulo angles, i]. A row of y is (3, kv_heads, group, d), as
    attention_into takes it. Source: Su et al., arXiv:2104.09864; Ainslie et al., arXiv:2305.13245.
    """
    _rotary(y, x, cos, sin, x.dtype.type(scale))
    return y


@native_or_compiled
def _rotary_backward(dx, dy, cos, sin, scale):
    rows, kv_heads, members, d = dx.shape
    group, half, one = members - 2, cos.shape[1], dx.dtype.type(1)
    dx[:] = 0
    for r in range(rows):
        c, s = cos[r % len(cos)], sin[r % len(cos)]
        for h in range(kv_heads):
            for g in range(group):
                for kind in range(3):
                    out, at = dx[r, h, group + kind - 1 if kind else g], ((kind * kv_heads + h) * group + g) * d
                    head, factor, turned = dy[r, at : at + d], one if kind else scale, half if kind < 2 else 0
                    first, second, out_second = head[:half], head[half:], out[half:]
                    for j in range(turned):
                        out[j] += (first[j] * c[j] + second[j] * s[j]) * factor
                    for j in range(turned):
                        out_second[j] += (second[j] * c[j] - first[j] * s[j]) * factor
                    rest, out_rest = head[2 * turned :], out[2 * turned :]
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
