"""Norms and weighted sums of per-sample gradients, from their factors.

No matrix is kept for each sample.

A sample's gradient of a matrix is left^T right, where the factors are the layer's input and the
gradient of its output. Backward has both anyway. Norm and sum come from the same factors, so the
norm that is clipped is the norm of the gradient that is added.
Source: Li et al., arXiv:2110.05679 (norms from Gram matrices); Bu et al., arXiv:2210.00038 (one
    backward pass).
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np

from hpcai import ops
from hpcai.core.xp import Array
from hpcai.nn.layers import buffer

BLOCK_ELEMENTS = 1 << 17
"""Norms are computed for as many samples at a time as keep temporary arrays near this size."""

ROUNDING = 1000
"""A squared norm from Gram matrices counts as at least this many rounding errors of its terms,
which may cancel each other.
"""


class OuterProducts(NamedTuple):
    """Sample i's gradient of an (m, n) matrix is left[i]^T right[i].

    left: (samples, rows, m); or (samples, rows) integers, which stand for one-hot rows. right:
    (samples, rows, n).
    """

    left: Array
    right: Array


class Convolved(NamedTuple):
    """Sample i's gradient of a convolution's weight, from its image x[i] and its output's gradient
    dy[i].
    """

    x: Array
    dy: Array
    kernel: int
    pad: int
    stride: int
    groups: int = 1


PerSample = Array | Convolved | list[OuterProducts]
"""The gradients of one parameter: (samples, ...) if they are no larger than activations, else a
term for each of its uses.
"""


def squared_norms(gradients: PerSample) -> Array:
    """Return the squared norm of each sample's gradient, (samples,)."""
    if isinstance(gradients, Convolved):
        return _of_convolution(gradients)
    if not isinstance(gradients, list):
        return _squares(gradients.reshape(len(gradients), -1))
    left, right = gradients[0]
    if len(gradients) == 1 and left.ndim == 3:
        (_, rows, m), n = left.shape, right.shape[2]
        if rows == 1:
            return _squares(left[:, 0]).astype(np.float64) * _squares(right[:, 0])
        if m * n <= rows * (m + n):  # the gradients of a few samples cost less than Gram matrices
            products = (
                left[block].swapaxes(1, 2) @ right[block] for block in _blocks(len(right), m * n)
            )
            return np.concatenate([squared_norms(product) for product in products])
    blocks = _blocks(len(right), max(term.right.shape[1] for term in gradients) ** 2)
    return np.concatenate(
        [_from_grams([OuterProducts(a[block], b[block]) for a, b in gradients]) for block in blocks]
    )


def _of_convolution(gradients: Convolved) -> Array:
    """Return the squared norms from one image's gradient at a time, or from Gram matrices if an
    image has few pixels.
    """
    x, dy, *settings = gradients
    pixels = dy.shape[1] * dy.shape[2]
    m = gradients.kernel**2 * x.shape[3] // gradients.groups
    n = dy.shape[3]
    squares = np.empty(len(x))
    if gradients.groups == 1 and 2 * pixels * (m + n) < m * n:
        for block in _blocks(len(x), pixels * m):
            fields = ops.im2col_into(
                buffer((len(x[block]) * pixels, m), x), x[block], *settings[:3]
            )
            squares[block] = squared_norms(
                [OuterProducts(fields.reshape(-1, pixels, m), dy[block].reshape(-1, pixels, n))]
            )
        return squares
    weight = buffer((m, n), x)
    bias = buffer((n,), x)
    for i in range(len(x)):
        ops.conv2d_gradients_into.trusted(weight, bias, dy[i : i + 1], x[i : i + 1], *settings)
        squares[i] = np.vdot(weight, weight)
    return squares


def _squares(x: Array) -> Array:
    """Return the sum of squares along the last dim."""
    return (x[..., None, :] @ x[..., None])[..., 0, 0]


def _blocks(samples: int, elements: int) -> Iterator[slice]:
    """Yield slices of the samples. elements: of the temporary array of one sample."""
    size = max(1, BLOCK_ELEMENTS // elements)
    return (slice(begin, begin + size) for begin in range(0, samples, size))


def _from_grams(terms: Sequence[OuterProducts]) -> Array:
    """Return the squared norms of the terms' sum, from the inner products of all pairs of rows."""
    squares, bound = np.zeros((2, len(terms[0].right)))
    for i, first in enumerate(terms):
        for second in terms[i:]:
            products = _gram(first.right, second.right)
            products *= _gram(first.left, second.left)
            squares += products.sum((1, 2)) * (1 if second is first else 2)
            if second is first:
                bound += np.sqrt(products.diagonal(0, 1, 2)).sum(1)
    return np.maximum(squares, ROUNDING * float(np.finfo(terms[0].right.dtype).eps) * bound**2)


def _gram(a: Array, b: Array) -> Array:
    """Return the inner products of the rows of two factors, (samples, rows of a, rows of b)."""
    if a.ndim == b.ndim:
        return a @ b.swapaxes(1, 2) if a.ndim == 3 else a[:, :, None] == b[:, None, :]
    return np.take_along_axis(a, b[:, None, :], 2) if a.ndim == 3 else _gram(b, a).swapaxes(1, 2)


def factors(squares: Array, limit: float) -> Array:
    """Return the factors that shorten gradients of these squared norms to at most `limit`; 0 where
    a norm is not finite.

    >>> factors(np.array([0.0, 1.0, 16.0, np.inf, np.nan]), 2.0)
    array([1. , 1. , 0.5, 0. , 0. ])
    """
    return np.where(np.isfinite(squares), limit / np.maximum(np.sqrt(squares), limit), 0.0)


def sum_into(out: Array, gradients: PerSample, weights: Array) -> None:
    """out = the sum of weights[i] * sample i's gradient.

    A sample of the weight 0 adds nothing, even if it has NaN.
    """
    kept = slice(None) if weights.all() else weights != 0
    weights = weights[kept].astype(out.dtype)
    if not len(weights):
        out[...] = 0
    elif isinstance(gradients, Convolved):
        x, dy, *settings = gradients
        ops.conv2d_gradients_into(
            out, buffer(dy.shape[3:], dy), _weighted(dy[kept], weights), x[kept], *settings
        )
    elif not isinstance(gradients, list):
        np.matmul(weights, gradients[kept].reshape(len(weights), -1), out=out.reshape(-1))
    else:
        for i, (left, right) in enumerate(gradients):
            term = _product_into(
                buffer(out.shape, out) if i else out, left[kept], right[kept], weights
            )
            if i:
                out += term


def _weighted(x: Array, weights: Array) -> Array:
    rows = x.reshape(len(x), -1)
    return np.multiply(rows, weights[:, None], out=buffer(rows.shape, x)).reshape(x.shape)


def _product_into(out: Array, left: Array, right: Array, weights: Array) -> Array:
    m, n = out.shape
    if left.ndim == 2:
        ops.embed_gradients_into(
            out, None, _weighted(right, weights).reshape(-1, n), left.reshape(-1)
        )
        return out
    left, right = (_weighted(left, weights), right) if m < n else (left, _weighted(right, weights))
    return ops.matmul_into(out, left.reshape(-1, m).T, right.reshape(-1, n))
