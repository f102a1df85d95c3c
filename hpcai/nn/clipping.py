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
from hpcai.common.xp import Array
from hpcai.nn.layers import buffer

BLOCK_ELEMENTS = 1 << 17
"""Norms are computed for as many samples at a time as keep temporary arrays near this size."""

MIN_ROUNDING_ERRORS = 1000
"""A lower bound of squared norms from Gram matrices, in rounding errors of their terms.

The terms may cancel, and a norm that comes out too small would weaken the clipping.
"""


class OuterProducts(NamedTuple):
    """Sample i's gradient of an (m, n) matrix is left[i]^T right[i].

    Attributes:
        left: (samples, rows, m); or (samples, rows) integers, which stand for one-hot rows.
        right: (samples, rows, n).
    """

    left: Array
    right: Array


class Convolved(NamedTuple):
    """Sample i's gradient of a convolution's weight, given by input x[i] and gradient dy[i]."""

    x: Array
    dy: Array
    kernel: int
    pad: int
    stride: int
    groups: int = 1


PerSample = Array | Convolved | list[OuterProducts]
"""The per-sample gradients of one parameter.

An array (samples, ...) if they are no larger than activations; else factors, one term for each use
of the parameter.
"""


def squared_norms(gradients: PerSample) -> Array:
    """Return the squared norm of each sample's gradient, (samples,)."""
    if isinstance(gradients, Convolved):
        return _convolution_squared_norms(gradients)
    if not isinstance(gradients, list):
        return _sum_of_squares(gradients.reshape(len(gradients), -1))
    left, right = gradients[0]
    if len(gradients) == 1 and left.ndim == 3:  # one term, whose left factor is not one-hot
        _, rows, m = left.shape
        n = right.shape[2]
        if rows == 1:  # the norm of an outer product is the product of its factors' norms
            return _sum_of_squares(left[:, 0]).astype(np.float64) * _sum_of_squares(right[:, 0])
        if m * n <= rows * (m + n):  # the gradients of a few samples cost less than Gram matrices
            products = (
                left[block].swapaxes(1, 2) @ right[block] for block in _blocks(len(right), m * n)
            )
            return np.concatenate([squared_norms(product) for product in products])
    max_rows = max(term.right.shape[1] for term in gradients)
    norms = []
    for block in _blocks(len(right), max_rows**2):
        terms = [OuterProducts(term.left[block], term.right[block]) for term in gradients]
        norms.append(_gram_squared_norms(terms))
    return np.concatenate(norms)


def _convolution_squared_norms(gradients: Convolved) -> Array:
    """Return the squared norms of a convolution's per-sample gradients.

    Images of few pixels use Gram matrices; otherwise one image's gradient is computed at a time.
    """
    x, dy, kernel, pad, stride, groups = gradients
    pixels = dy.shape[1] * dy.shape[2]
    m = kernel**2 * x.shape[3] // groups
    n = dy.shape[3]
    squares = np.empty(len(x))
    if groups == 1 and 2 * pixels * (m + n) < m * n:  # Gram matrices cost less than the gradient
        for block in _blocks(len(x), pixels * m):
            patches = buffer((len(x[block]) * pixels, m), x)
            ops.im2col_into(patches, x[block], kernel, pad, stride)
            term = OuterProducts(patches.reshape(-1, pixels, m), dy[block].reshape(-1, pixels, n))
            squares[block] = squared_norms([term])
        return squares
    weight = buffer((m, n), x)
    bias = buffer((n,), x)
    for i in range(len(x)):
        ops.conv2d_gradients_into.trusted(
            weight, bias, dy[i : i + 1], x[i : i + 1], kernel, pad, stride, groups
        )
        squares[i] = np.vdot(weight, weight)
    return squares


def _sum_of_squares(x: Array) -> Array:
    """Return the sum of squares along the last dim."""
    return (x[..., None, :] @ x[..., None])[..., 0, 0]


def _blocks(samples: int, elements: int) -> Iterator[slice]:
    """Yield slices of the samples, each of which needs a temporary array of `elements`."""
    size = max(1, BLOCK_ELEMENTS // elements)
    return (slice(begin, begin + size) for begin in range(0, samples, size))


def _gram_squared_norms(terms: Sequence[OuterProducts]) -> Array:
    """Return the squared norms of the terms' sum, from the inner products of all pairs of rows."""
    squares, bound = np.zeros((2, len(terms[0].right)))  # bound: the norm if no rows cancel
    for i, term in enumerate(terms):
        for other in terms[i:]:
            products = _gram(term.right, other.right)
            products *= _gram(term.left, other.left)
            # A pair of different terms counts in both orders.
            squares += products.sum((1, 2)) * (1 if other is term else 2)
            if other is term:
                bound += np.sqrt(products.diagonal(0, 1, 2)).sum(1)
    return np.maximum(
        squares, MIN_ROUNDING_ERRORS * float(np.finfo(terms[0].right.dtype).eps) * bound**2
    )


def _gram(a: Array, b: Array) -> Array:
    """Return the inner products of the rows of two factors, (samples, rows of a, rows of b)."""
    a_is_one_hot = a.ndim != 3
    if a.ndim == b.ndim:
        if a_is_one_hot:
            return a[:, :, None] == b[:, None, :]
        return a @ b.swapaxes(1, 2)
    if a_is_one_hot:
        return _gram(b, a).swapaxes(1, 2)
    return np.take_along_axis(a, b[:, None, :], 2)


def factors(squares: Array, limit: float) -> Array:
    """Return the factors that clip gradients of these squared norms to the norm `limit`.

    The factor is 0 where a norm is not finite.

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
            if i == 0:
                _weighted_matmul_into(out, left[kept], right[kept], weights)
            else:
                out += _weighted_matmul_into(
                    buffer(out.shape, out), left[kept], right[kept], weights
                )


def _weighted(x: Array, weights: Array) -> Array:
    rows = x.reshape(len(x), -1)
    return np.multiply(rows, weights[:, None], out=buffer(rows.shape, x)).reshape(x.shape)


def _weighted_matmul_into(out: Array, left: Array, right: Array, weights: Array) -> Array:
    """Write the sum of the samples' outer products, each weighted, into `out`."""
    m, n = out.shape
    if left.ndim == 2:  # integers that stand for one-hot rows
        ops.embed_gradients_into(
            out, None, _weighted(right, weights).reshape(-1, n), left.reshape(-1)
        )
        return out
    # Weight the smaller factor.
    if m < n:
        left = _weighted(left, weights)
    else:
        right = _weighted(right, weights)
    return ops.matmul_into(out, left.reshape(-1, m).T, right.reshape(-1, n))
