"""Elementwise and row-wise operations as loops for Numba.

Each makes one pass over memory. Most have a C++ version for f32.

Scalars are passed in the array's own dtype, so that f32 arithmetic stays f32; sums are in f64.
There is no fast-math: every machine and every number of ranks computes the same bits from the same
input.
"""

from __future__ import annotations

import math

import numpy as np

from hpcai.common.xp import Array
from hpcai.ops import images, native
from hpcai.ops.jit import compiled, native_or_compiled
from hpcai.ops.reference import layers
from hpcai.ops.sequence import gelu_backward_f32, gelu_f32
from hpcai.ops.signature import takes

SQRT_HALF = 0.7071067811865476
INVERSE_SQRT_2_PI = 0.3989422804014327

# Data: rows of bytes or floats become a batch.


@native_or_compiled
def _gather(out, rows, index, scale, shift):
    for i in range(out.shape[0]):
        row = rows[index[i]]
        for j in range(out.shape[1]):
            out[i, j] = row[j] * scale + shift


@takes(out="T b k", rows="u8|bool|f32|f64 n k", index="i64 b <n", writes="out")
def gather_into(out: Array, rows: Array, index: Array, scale: float, shift: float) -> Array:
    """out[i] = rows[index[i]] * scale + shift. Returns out."""
    if rows.dtype == bool:
        rows = rows.view(np.uint8)
    _gather(out, rows, index, out.dtype.type(scale), out.dtype.type(shift))
    return out


# Layers.


@native_or_compiled
def _relu_backward(dx, dy, y):
    zero = y.dtype.type(0)
    for i in range(y.size):
        dx[i] = dy[i] if y[i] > zero else zero


@takes(dx="S *", dy="S *", y="S *", writes="dx", same="dx dy")
def relu_backward_into(dx: Array, dy: Array, y: Array) -> Array:
    """dx = dy where the output y > 0, else 0. dx may be dy. Returns dx."""
    _relu_backward(dx.reshape(-1), dy.reshape(-1), y.reshape(-1))
    return dx


@compiled
def _gelu(out, x):
    for i in range(x.size):
        v = np.float64(x[i])
        out[i] = v * 0.5 * (1.0 + math.erf(v * SQRT_HALF))


@takes(out="S *", x="S *", writes="out", same="out x")
def gelu_into(out: Array, x: Array) -> Array:
    """out = x Phi(x) (Hendrycks & Gimpel, arXiv:1606.08415), not its tanh approximation.

    out may be x. Returns out.
    """
    loop = gelu_f32 if x.dtype == np.float32 else _gelu
    loop(out.reshape(-1), x.reshape(-1))
    return out


@compiled
def _gelu_backward(dx, dy, x):
    for i in range(x.size):
        v = np.float64(x[i])
        cdf = 0.5 * (1.0 + math.erf(v * SQRT_HALF))
        derivative = cdf + v * math.exp(-0.5 * v * v) * INVERSE_SQRT_2_PI
        dx[i] = dy[i] * derivative


@takes(dx="S *", dy="S *", x="S *", writes="dx", same="dx dy")
def gelu_backward_into(dx: Array, dy: Array, x: Array) -> Array:
    """dx = dy (Phi(x) + x phi(x)), where x is gelu's input. dx may be dy. Returns dx."""
    loop = gelu_backward_f32 if x.dtype == np.float32 else _gelu_backward
    loop(dx.reshape(-1), dy.reshape(-1), x.reshape(-1))
    return dx


@native_or_compiled
def _softmax_cross_entropy(dlogits, logits, labels, scale):
    """Write scale * (softmax - one-hot) to dlogits; return (sum of losses, correct rows)."""
    loss_sum = 0.0
    correct = 0
    for i in range(logits.shape[0]):
        argmax = 0
        for j in range(logits.shape[1]):
            if logits[i, j] > logits[i, argmax]:
                argmax = j
        max_logit = np.float64(logits[i, argmax])
        sum_exp = 0.0
        for j in range(logits.shape[1]):
            sum_exp += math.exp(logits[i, j] - max_logit)
        log_sum_exp = math.log(sum_exp)
        label = labels[i]
        loss_sum += log_sum_exp - (logits[i, label] - max_logit)
        correct += argmax == label
        for j in range(logits.shape[1]):
            probability = math.exp(logits[i, j] - max_logit - log_sum_exp)
            one_hot = 1.0 if j == label else 0.0
            dlogits[i, j] = (probability - one_hot) * scale
    return loss_sum, correct


@takes(
    dlogits="S b classes",
    logits="S b classes",
    labels="i64 b <classes",
    writes="dlogits",
    where={"classes": "at least one class"},
)
def softmax_cross_entropy_into(
    dlogits: Array, logits: Array, labels: Array, scale: float
) -> tuple[float, int]:
    """Compute softmax, cross-entropy loss and dlogits = scale * gradient, row by row.

    Returns: (sum of the b losses in f64, number of rows whose largest logit is the label's).
    """
    return _softmax_cross_entropy(dlogits, logits, labels, float(scale))


@native_or_compiled
def _weighted_softmax_cross_entropy(dlogits, logits, labels, weights, scale):
    """As `_softmax_cross_entropy`, with each row's loss and gradient times weights[label]."""
    loss_sum = 0.0
    correct = 0
    for i in range(logits.shape[0]):
        row = slice(i, i + 1)
        weight = weights[labels[i]]
        loss, is_correct = _softmax_cross_entropy(
            dlogits[row], logits[row], labels[row], scale * weight
        )
        loss_sum += weight * loss
        correct += is_correct
    return loss_sum, correct


@takes(
    dlogits="S b classes",
    logits="S b classes",
    labels="i64 b <classes",
    weights="f64 classes",
    writes="dlogits",
    where={"classes": "at least one class"},
)
def weighted_softmax_cross_entropy_into(
    dlogits: Array, logits: Array, labels: Array, weights: Array, scale: float
) -> tuple[float, int]:
    """As softmax_cross_entropy_into, with each row weighted by weights[label]."""
    return _weighted_softmax_cross_entropy(dlogits, logits, labels, weights, float(scale))


@native_or_compiled
def _im2col(cols, x, kernel, pad, stride):
    """Copy each output pixel's receptive field in x, (n, h, w, c), to its row of cols."""
    n, h, w, c = x.shape
    out_h = (h + 2 * pad - kernel) // stride + 1
    out_w = (w + 2 * pad - kernel) // stride + 1
    zero = x.dtype.type(0)
    for row in range(n * out_h * out_w):
        image, pixel = divmod(row, out_h * out_w)
        top = pixel // out_w * stride - pad
        left = pixel % out_w * stride - pad
        column = 0
        for i in range(top, top + kernel):
            for j in range(left, left + kernel):
                if 0 <= i < h and 0 <= j < w:
                    for k in range(c):
                        cols[row, column + k] = x[image, i, j, k]
                else:
                    for k in range(c):
                        cols[row, column + k] = zero
                column += c


_FIELDS = "n*((h+2*pad-kernel)//stride+1)*((w+2*pad-kernel)//stride+1) kernel*kernel*c"


@takes(cols=f"S {_FIELDS}", x="S n h w c", writes="cols", where=images.FIT)
def im2col_into(cols: Array, x: Array, kernel: int, pad: int, stride: int = 1) -> Array:
    """cols = the receptive field of each output pixel as a row. Returns cols."""
    _im2col(cols, x, kernel, pad, stride)
    return cols


@takes(dx="S n h w c", cols=f"T {_FIELDS}", writes="dx", where=images.FIT)
def col2im_into(dx: Array, cols: Array, kernel: int, pad: int, stride: int = 1) -> Array:
    """The transpose of im2col_into: add each row of cols to its receptive field. Returns dx.

    Only convolutions on GPUs use it, so on CPUs it runs as its reference.
    """
    return layers.col2im_into(dx, cols, kernel, pad, stride)


@compiled
def _max_pool(out, winner, x, size):
    """Write the maximum of each size x size tile to out, and its index in the tile to winner."""
    n, h, w, c = out.shape
    for image in range(n):
        for i in range(h):
            for j in range(w):
                for k in range(c):
                    out[image, i, j, k] = x[image, i * size, j * size, k]
                    winner[image, i, j, k] = 0
                for tile_index in range(1, size * size):
                    for k in range(c):
                        value = x[
                            image, i * size + tile_index // size, j * size + tile_index % size, k
                        ]
                        if value > out[image, i, j, k] or value != value:  # NaN wins
                            out[image, i, j, k] = value
                            winner[image, i, j, k] = tile_index


_TILES = "n h//size w//size c"
_TILE = {"1 <= size <= 16": "tiles of 1 to 16 pixels a side"}


@takes(out=f"S {_TILES}", winner=f"u8 {_TILES}", x="S n h w c", writes="out winner", where=_TILE)
def max_pool_into(out: Array, winner: Array, x: Array, size: int) -> Array:
    """out = maximum over size x size tiles; winner = the maximum's index in the flattened tile.

    Returns out.
    """
    if native.has_f32_kernel(x):
        native.kernels().max_pool(*map(native.address, (out, winner, x)), *x.shape, size)
    else:
        _max_pool(out, winner, x, size)
    return out


@compiled
def _max_pool_backward(dx, dy, winner, size):
    """Write dy to the pixel of each tile that `winner` names, and 0 to the rest of dx."""
    dx[:] = dx.dtype.type(0)
    n, h, w, c = dy.shape
    for image in range(n):
        for i in range(h):
            for j in range(w):
                for k in range(c):
                    tile_index = winner[image, i, j, k]
                    row = i * size + tile_index // size
                    column = j * size + tile_index % size
                    dx[image, row, column, k] = dy[image, i, j, k]


@takes(dx="S n h w c", dy=f"S {_TILES}", winner=f"u8 {_TILES} <size*size", writes="dx", where=_TILE)
def max_pool_backward_into(dx: Array, dy: Array, winner: Array, size: int) -> Array:
    """dx = dy at each tile's winner, 0 elsewhere. Returns dx."""
    if native.has_f32_kernel(dx):
        native.kernels().max_pool_backward(*map(native.address, (dx, dy, winner)), *dx.shape, size)
    else:
        _max_pool_backward(dx, dy, winner, size)
    return dx


# Optimizers: parameters p, gradient g and state are flat; each operation reads and writes every
# element once.


@compiled
def _sum_of_squares(x):
    """Return the sum of x**2 in f64."""
    # Eight partial sums, so that additions do not wait for each other. The order of additions is
    # fixed.
    partial = np.zeros(8)
    tail_start = x.size - x.size % 8
    for i in range(0, tail_start, 8):
        for j in range(8):
            partial[j] += np.float64(x[i + j]) * np.float64(x[i + j])
    for i in range(tail_start, x.size):
        partial[0] += np.float64(x[i]) * np.float64(x[i])
    return partial.sum()


@takes(x="T n")
def sum_of_squares(x: Array) -> float:
    """Return the sum of x**2 in f64.

    It is NaN or infinite exactly if an element of x is, or is beyond 1e154.
    """
    if native.has_f32_kernel(x):
        return native.kernels().sum_of_squares(native.address(x), x.size)
    return float(_sum_of_squares(x))


@native_or_compiled
def _sgd(p, g, lr, scale, decay):
    for i in range(p.size):
        p[i] -= lr * (scale * g[i] + decay * p[i])


@takes(p="T n", g="T n", writes="p")
def sgd_into(p: Array, g: Array, lr: float, scale: float, decay: float) -> None:
    """p -= lr (scale g + decay p)."""
    _sgd(p, g, *_scalars(p, lr, scale, decay))


@native_or_compiled
def _momentum(p, g, m, lr, mu, scale, decay):
    for i in range(p.size):
        m[i] = mu * m[i] + (scale * g[i] + decay * p[i])
        p[i] -= lr * m[i]


@takes(p="T n", g="T n", m="T n", writes="p m")
def momentum_into(
    p: Array, g: Array, m: Array, lr: float, mu: float, scale: float, decay: float
) -> None:
    """m = mu m + d; p -= lr m, where d = scale g + decay p."""
    _momentum(p, g, m, *_scalars(p, lr, mu, scale, decay))


@native_or_compiled
def _nesterov(p, g, m, lr, mu, scale, decay):
    for i in range(p.size):
        gradient = scale * g[i] + decay * p[i]
        m[i] = mu * m[i] + gradient
        p[i] -= lr * (gradient + mu * m[i])


@takes(p="T n", g="T n", m="T n", writes="p m")
def nesterov_into(
    p: Array, g: Array, m: Array, lr: float, mu: float, scale: float, decay: float
) -> None:
    """m = mu m + d; p -= lr (d + mu m), where d = scale g + decay p."""
    _nesterov(p, g, m, *_scalars(p, lr, mu, scale, decay))


@native_or_compiled
def _adam(
    p,
    g,
    m,
    v,
    lr,
    beta1,
    beta2,
    one_minus_beta1,
    one_minus_beta2,
    eps,
    correction1,
    correction2,
    scale,
    coupled_decay,
    decoupled_decay,
):
    for i in range(p.size):
        gradient = scale * g[i] + coupled_decay * p[i]
        m[i] = beta1 * m[i] + one_minus_beta1 * gradient
        v[i] = beta2 * v[i] + one_minus_beta2 * gradient * gradient
        p[i] -= lr * (
            (m[i] / correction1) / (np.sqrt(v[i] / correction2) + eps) + decoupled_decay * p[i]
        )


@takes(p="T n", g="T n", m="T n", v="T n", writes="p m v")
def adam_into(
    p: Array,
    g: Array,
    m: Array,
    v: Array,
    lr: float,
    beta1: float,
    beta2: float,
    eps: float,
    fix1: float,
    fix2: float,
    scale: float,
    decay: float,
    decoupled: bool,
) -> None:
    """Update p, m and v by Adam, or by AdamW if `decoupled`.

    fix1 and fix2 are the bias corrections 1 - beta**t of step t, counted from 1.
    """
    coupled_decay = 0.0 if decoupled else decay
    decoupled_decay = decay if decoupled else 0.0
    rates = lr, beta1, beta2, 1 - beta1, 1 - beta2, eps, fix1, fix2
    _adam(p, g, m, v, *_scalars(p, *rates, scale, coupled_decay, decoupled_decay))


@native_or_compiled
def _lamb_direction(
    u,
    p,
    g,
    m,
    v,
    beta1,
    beta2,
    one_minus_beta1,
    one_minus_beta2,
    eps,
    correction1,
    correction2,
    scale,
    decay,
):
    for i in range(p.size):
        gradient = scale * g[i]
        m[i] = beta1 * m[i] + one_minus_beta1 * gradient
        v[i] = beta2 * v[i] + one_minus_beta2 * gradient * gradient
        u[i] = (m[i] / correction1) / (np.sqrt(v[i] / correction2) + eps) + decay * p[i]


@takes(u="T n", p="T n", g="T n", m="T n", v="T n", writes="u m v")
def lamb_direction_into(
    u: Array,
    p: Array,
    g: Array,
    m: Array,
    v: Array,
    beta1: float,
    beta2: float,
    eps: float,
    fix1: float,
    fix2: float,
    scale: float,
    decay: float,
) -> tuple[float, float]:
    """u = LAMB's update direction for one array. Returns the sums of squares of p and of u."""
    scalars = _scalars(p, beta1, beta2, 1 - beta1, 1 - beta2, eps, fix1, fix2, scale, decay)
    _lamb_direction(u, p, g, m, v, *scalars)
    return sum_of_squares(p), sum_of_squares(u)


@native_or_compiled
def _lamb_step(p, u, step):
    for i in range(p.size):
        p[i] -= step * u[i]


@takes(p="T n", u="T n", writes="p")
def lamb_step_into(p: Array, u: Array, step: float) -> None:
    """p -= step u."""
    _lamb_step(p, u, *_scalars(p, step))


def _scalars(array, *values):
    """Yield the values in the array's dtype, so that f32 arithmetic stays f32."""
    return (array.dtype.type(value) for value in values)
