"""Reference implementations of the verbs of sequence.py, on arrays of any library; see reference.py."""

from __future__ import annotations

import numpy as np

from hpcai.core.xp import namespace

MOST_HITS = 1 << 26
"""Elements of the matrix that says which rows use an entry of a table; it is made for so many entries at a time."""


def embed_into(y, tokens, table, first=0, positions=None):
    """y[i] = table[tokens[i] - first] (0 for a token that is not in the table) + positions[i modulo context]."""
    xp, row = namespace(y), tokens - first
    inside = (row >= 0) & (row < len(table))
    y[...] = xp.where(inside[:, None], table[xp.where(inside, row, 0)], 0)
    if positions is not None:
        y += positions[xp.arange(len(y)) % len(positions)]
    return y


def embed_gradients_into(dtable, dpositions, dy, tokens, first=0):
    """The gradients of table and positions: for each of their rows, the sum of the rows of dy that used it."""
    _sums_into(dtable, dy, tokens - first)
    if dpositions is not None:
        _sums_into(dpositions, dy, namespace(dy).arange(len(dy)) % len(dpositions))


def _sums_into(out, dy, index):
    """out[i] = the sum of the rows of dy whose index is i. A product adds in a fixed order, which atomic additions do not."""
    xp, step = namespace(out), max(1, MOST_HITS // max(1, len(dy)))
    for start in range(0, len(out), step):
        some = out[start : start + step]
        hits = xp.arange(start, start + len(some))[:, None] == index
        some[...] = xp.matmul(hits.astype(dy.dtype), dy)


def _mix(value):
    value = (value ^ (value >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
    value = (value ^ (value >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
    return value ^ (value >> np.uint64(31))


def dropout_into(y, x, key, first, rate):
    """y = x / (1 - rate), or 0 with probability `rate`; (key, first + i) alone decide for element i."""
    xp = namespace(x)
    number = xp.arange(x.size, dtype=np.uint64) + np.uint64(first)
    drawn = _mix(number * np.uint64(0x9E3779B97F4A7C15) + np.uint64(key)) >> np.uint64(32)
    kept = (drawn >= np.uint64(round(rate * 2**32))).reshape(x.shape)
    y[...] = xp.where(kept, x * x.dtype.type(1 / (1 - rate)), 0)
    return y


def cross_entropy_backward_into(out, sums, labels, first, scale):
    """out = scale (softmax - onehot), in place of the exponentials in out."""
    out *= (scale / sums).astype(out.dtype)[:, None]
    out -= (namespace(out).arange(first, first + out.shape[1]) == labels[:, None]) * out.dtype.type(scale)
    return out
