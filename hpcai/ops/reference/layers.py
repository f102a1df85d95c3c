"""References of the operations in native.py, products.py and fused.py, on arrays of any library.

Tests compare the fast implementations with these, bit for bit where the order of arithmetic is
fixed. On a GPU a reference runs where there is no kernel; scalar results are 0-d arrays there, so
that the host does not wait. The declarations of the fast implementations give shapes and dtypes.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from itertools import accumulate, pairwise

import numpy as np

from hpcai.common.xp import Array, namespace

FOLD_OPERATIONS = {"sum": 0, "max": 1, "min": 2, "prod": 3}
"""The operations of `fold_into`, with their codes in the C++ and CUDA kernels."""

ERF: dict[object, Callable[[Array], Array]] = {np: np.vectorize(math.erf, otypes=[np.float64])}
"""The error function of each array library. gpu/dispatch.py registers cupy's."""


def fold_into(acc, x, op):
    """acc = acc OP x; an x of 16 bits is widened first."""
    xp = namespace(acc)
    combine = {"sum": xp.add, "max": xp.maximum, "min": xp.minimum, "prod": xp.multiply}[op]
    with np.errstate(all="ignore"):
        return combine(acc, x.astype(acc.dtype, copy=False), out=acc)


def cast_into(out, x):
    """out = x, rounded to nearest even."""
    with np.errstate(all="ignore"):
        out[...] = x.astype(out.dtype)
    return out


def divide_into(x, divisor):
    """x = x / divisor; integers truncate towards zero."""
    if x.dtype.kind == "c":  # a complex division would turn an infinite part into NaN in both
        divide_into(x.real, divisor)
        divide_into(x.imag, divisor)
        return x
    if x.dtype.kind == "f":
        return namespace(x).divide(x, x.dtype.type(divisor), out=x)
    x -= namespace(x).fmod(x, divisor)  # so that the floor division truncates towards zero
    x //= divisor
    return x


def gather_into(out, rows, index, scale, shift):
    """out[i] = rows[index[i]] * scale + shift."""
    out[...] = rows[index].astype(out.dtype) * out.dtype.type(scale) + out.dtype.type(shift)
    return out


def relu_into(out, x):
    """out = max(x, 0)."""
    return namespace(x).maximum(x, 0, out=out)


def relu_backward_into(dx, dy, y):
    """dx = dy where y > 0, else 0."""
    dx[...] = namespace(y).where(y > 0, dy, 0)
    return dx


def _erf(x):
    return ERF[namespace(x)](x)


def gelu_into(out, x):
    """out = x * Phi(x), Phi the normal distribution function."""
    out[...] = x * 0.5 * (1 + _erf(x / np.sqrt(2.0)))
    return out


def gelu_backward_into(dx, dy, x):
    """dx = dy * (Phi(x) + x * phi(x))."""
    wide = x.astype(np.float64)
    density = namespace(x).exp(-0.5 * wide * wide) / np.sqrt(2 * np.pi)
    dx[...] = dy * (0.5 * (1 + _erf(wide / np.sqrt(2.0))) + wide * density)
    return dx


def softmax_cross_entropy_into(dlogits, logits, labels, scale):
    """dlogits = (softmax(logits) - onehot(labels)) * scale.

    Returns: the sum of the losses, and the number of correct rows.
    """
    loss, correct = _cross_entropy(dlogits, logits, labels, scale)
    return loss.sum(), correct


def weighted_softmax_cross_entropy_into(dlogits, logits, labels, weights, scale):
    """As softmax_cross_entropy_into, with each row weighted by weights[label]."""
    weight = weights[labels]
    loss, correct = _cross_entropy(dlogits, logits, labels, (weight * scale)[:, None])
    return (weight * loss).sum(), correct


def _cross_entropy(dlogits, logits, labels, scale):
    """Return each row's loss and the number of correct rows.

    A label out of range gives NaN as loss and gradient.
    """
    xp = namespace(logits)
    wide = logits.astype(np.float64)
    classes = xp.arange(logits.shape[1])
    one_hot = classes == labels[:, None]
    max_logit = wide.max(1, keepdims=True)
    log_sum_exp = xp.log(xp.exp(wide - max_logit).sum(1, keepdims=True)) + max_logit
    one_or_nan = xp.where(one_hot.any(1, keepdims=True), 1.0, np.nan)
    dlogits[...] = (xp.exp(wide - log_sum_exp) - one_hot) * one_or_nan * scale
    label_logit = xp.where(one_hot, wide, 0).sum(1, keepdims=True)
    losses = (log_sum_exp - label_logit) * one_or_nan
    correct = (logits.argmax(1) == labels).sum()
    return losses[:, 0], correct


def mean_squared_error_into(dy, y, target, scale):
    """dy = 2 (y - target) / columns * scale. Returns (sum of the rows' mean squared errors, 0)."""
    difference = y.astype(np.float64) - target
    dy[...] = 2 * difference / y.shape[1] * scale
    return (difference * difference).mean(1).sum(), 0


def convolved_sides(x: Array, kernel: int, pad: int, stride: int) -> list[int]:
    """Return the height and width of the convolution of images x, (n, h, w, c)."""
    return [(side + 2 * pad - kernel) // stride + 1 for side in x.shape[1:3]]


def im2col_into(cols, x, kernel, pad, stride=1):
    """cols (pixels, kernel*kernel*c) = each output pixel's receptive field in x (n, h, w, c)."""
    n, _, _, c = x.shape
    out_h, out_w = convolved_sides(x, kernel, pad, stride)
    padded = namespace(x).pad(x, ((0, 0), (pad, pad), (pad, pad), (0, 0)))
    fields = cols.reshape(n, out_h, out_w, kernel, kernel, c)
    for i in range(kernel):
        for j in range(kernel):
            rows = slice(i, i + out_h * stride, stride)
            columns = slice(j, j + out_w * stride, stride)
            fields[:, :, :, i, j] = padded[:, rows, columns]
    return cols


def col2im_into(dx, cols, kernel, pad, stride=1):
    """The transpose of im2col_into: add each row of cols to its receptive field."""
    n, h, w, c = dx.shape
    out_h, out_w = convolved_sides(dx, kernel, pad, stride)
    padded = namespace(dx).zeros((n, h + 2 * pad, w + 2 * pad, c), dx.dtype)
    fields = cols.reshape(n, out_h, out_w, kernel, kernel, c)
    for i in range(kernel):
        for j in range(kernel):
            rows = slice(i, i + out_h * stride, stride)
            columns = slice(j, j + out_w * stride, stride)
            padded[:, rows, columns] += fields[:, :, :, i, j]
    dx[...] = padded[:, pad : pad + h, pad : pad + w]
    return dx


def max_pool_into(out, winner, x, size):
    """out = the maximum of each size x size tile of x; winner = its first index in the tile."""
    n, h, w, c = out.shape
    tiles = x[:, : h * size, : w * size].reshape(n, h, size, w, size, c).transpose(0, 1, 3, 5, 2, 4)
    tiles = tiles.reshape(n, h, w, c, size * size)
    winner[...] = tiles.argmax(-1)
    out[...] = tiles.max(-1)
    return out


def max_pool_backward_into(dx, dy, winner, size):
    """dx = dy at each tile's winner, 0 elsewhere."""
    n, h, w, c = dy.shape
    xp = namespace(dx)
    tiles = xp.where(winner[..., None] == xp.arange(size * size), dy[..., None], 0)
    dx[...] = 0
    tiles = tiles.reshape(n, h, w, c, size, size).transpose(0, 1, 4, 2, 5, 3)
    dx[:, : h * size, : w * size] = tiles.reshape(n, h * size, w * size, c)
    return dx


def orthonormalize_into(p, lengths):
    """Make the columns of each matrix in p orthonormal; the matrices are stacked vertically."""
    for start, stop in pairwise(starts(lengths, len(p))):
        wide = p[start:stop].astype(np.float64)
        xp = namespace(p)
        finite = xp.isfinite(wide).all()  # used without a branch, which would wait for a GPU
        wide = xp.where(finite, wide, 0)
        for _ in range(2):  # Cholesky QR; the second pass removes the errors of the first
            gram = wide.T @ wide
            # A tiny ridge keeps the factorization from failing if the matrix lacks full rank.
            gram += 1e-12 * xp.maximum(xp.trace(gram), 1e-300) * xp.eye(len(gram))
            wide = xp.linalg.solve(xp.linalg.cholesky(gram), wide.T).T
        p[start:stop] = xp.where(finite, wide, np.nan)
    return p


def starts(lengths, n):
    """Return the first row of each matrix in a stack of n rows, followed by n.

    Raises: ValueError if the lengths do not fit.
    """
    first_rows = [0, *accumulate(lengths)]
    if first_rows[-1] != n or min(lengths, default=0) < 0:
        raise ValueError(
            f"orthonormalize_into: expected lengths with the sum {n}, the rows of p, got "
            f"{list(lengths)}"
        )
    return first_rows


def matmul_into(out, a, b, bias=None, add=False):
    """out = a b + bias, bias added to every row; with `add`, out += a b + bias."""
    if add:
        out += namespace(out).matmul(a, b)
    else:
        namespace(out).matmul(a, b, out=out)
    return out if bias is None else add_bias_into(out, bias)


def add_into(out, a, b):
    """out = a + b."""
    return namespace(out).add(a, b, out=out)


def add_bias_into(y, bias):
    """y = y + bias, bias added to every row."""
    y += bias
    return y


def sum_of_squares(x: Array) -> Array:
    """Return the sum of x**2 in f64."""
    wide = x.astype(np.float64)
    return (wide * wide).sum()


def sgd_into(p, g, lr, scale, decay):
    """p = p - lr (scale g + decay p)."""
    p -= lr * (scale * g + decay * p)


def momentum_into(p, g, m, lr, mu, scale, decay):
    """m = mu m + d; p = p - lr m, where d = scale g + decay p."""
    m[...] = mu * m + (scale * g + decay * p)
    p -= lr * m


def nesterov_into(p, g, m, lr, mu, scale, decay):
    """m = mu m + d; p = p - lr (d + mu m), where d = scale g + decay p."""
    g = scale * g + decay * p
    m[...] = mu * m + g
    p -= lr * (g + mu * m)


def adam_into(p, g, m, v, lr, beta1, beta2, eps, fix1, fix2, scale, decay, decoupled):
    """Update p, m and v by Adam, or by AdamW if `decoupled`.

    fix1 and fix2 are the bias corrections 1 - beta**t of step t, counted from 1.
    """
    g = scale * g if decoupled else scale * g + decay * p
    m[...] = beta1 * m + (1 - beta1) * g
    v[...] = beta2 * v + (1 - beta2) * g * g
    direction = (m / fix1) / (namespace(v).sqrt(v / fix2) + eps)
    weight_decay = decay * p if decoupled else 0
    p -= lr * (direction + weight_decay)


def lamb_direction_into(u, p, g, m, v, beta1, beta2, eps, fix1, fix2, scale, decay):
    """u = LAMB's update direction for one array. Returns the sums of squares of p and of u."""
    g = scale * g
    m[...] = beta1 * m + (1 - beta1) * g
    v[...] = beta2 * v + (1 - beta2) * g * g
    u[...] = (m / fix1) / (namespace(v).sqrt(v / fix2) + eps) + decay * p
    return sum_of_squares(p), sum_of_squares(u)


def lamb_step_into(p, u, step):
    """p = p - step u."""
    p -= step * u
