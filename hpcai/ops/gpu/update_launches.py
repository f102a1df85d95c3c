"""Launches the kernels of optimizers.cu: updates, sums of squares, and the decision of a step.

See launches.py. In the passes `scale` may be a `DeviceScale`, which the checks of operations
refuse: call `.trusted`.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np

from hpcai.common.integers import ceil_div
from hpcai.common.xp import Array, namespace
from hpcai.ops.gpu.launches import NULL, SHORT_NAMES, THREADS, _pieces, kernel, launch
from hpcai.ops.gpu.memory import DeviceScale, Scale

FILE = "optimizers.cu"

SQUARES_OF_PART = 16384
"""The elements in one partial sum of squares."""


def _scalar_arguments(p: Array, scale: Scale, *rates: float) -> list[Any]:
    """Return a kernel's arguments from SCALE on, in the dtype of the parameters."""
    scalar_type = p.dtype.type
    if isinstance(scale, DeviceScale):
        return [scalar_type(0), scale.value, *map(scalar_type, rates)]
    return [scalar_type(scale), NULL, *map(scalar_type, rates)]


def _update(
    name: str, p: Array, g: Array, state: Sequence[Array], scale: Scale, *rates: float
) -> None:
    """Launch an optimizer's kernel on parameters p, gradient g and the arrays of its state.

    `scale` multiplies the gradient. `rates` are the kernel's other scalars, in its order.
    """
    rounded = scale.rounded if isinstance(scale, DeviceScale) and g.itemsize == 2 else NULL
    assert rounded is not None, "a pass that reads 16-bit gradients writes 16-bit parameters"
    arguments = p, g, rounded, *state, p.size, *_scalar_arguments(p, scale, *rates)
    launch(p, FILE, f"{name}_{SHORT_NAMES[g.dtype]}", _pieces(p), *arguments)


@kernel
def sgd_into(p: Array, g: Array, lr: float, scale: Scale, decay: float) -> None:
    _update("sgd", p, g, [], scale, lr, decay)


@kernel
def momentum_into(
    p: Array, g: Array, m: Array, lr: float, mu: float, scale: Scale, decay: float
) -> None:
    _update("momentum", p, g, [m], scale, lr, mu, decay)


@kernel
def nesterov_into(
    p: Array, g: Array, m: Array, lr: float, mu: float, scale: Scale, decay: float
) -> None:
    _update("nesterov", p, g, [m], scale, lr, mu, decay)


@kernel
def adam_into(
    p: Array, g: Array, m: Array, v: Array, lr: float, beta1: float, beta2: float, *more: Any
) -> None:
    eps, fix1, fix2, scale, decay, decoupled = more
    coupled_decay = 0.0 if decoupled else decay
    decoupled_decay = decay if decoupled else 0.0
    rates = lr, beta1, beta2, 1 - beta1, 1 - beta2, eps, fix1, fix2, coupled_decay, decoupled_decay
    _update("adam", p, g, [m, v], scale, *rates)


@kernel
def lamb_direction_into(
    u: Array, p: Array, g: Array, m: Array, v: Array, beta1: float, beta2: float, *more: Any
) -> tuple[Array, Array]:
    eps, fix1, fix2, scale, decay = more
    numbers = _scalar_arguments(
        p, scale, beta1, beta2, 1 - beta1, 1 - beta2, eps, fix1, fix2, decay
    )
    name = f"lamb_direction_{SHORT_NAMES[p.dtype]}"
    launch(p, FILE, name, _pieces(p), u, p, g, m, v, p.size, *numbers)
    return sum_of_squares(p), sum_of_squares(u)


@kernel
def lamb_step_into(p: Array, u: Array, step: Scale) -> None:
    name = f"lamb_step_{SHORT_NAMES[p.dtype]}"
    launch(p, FILE, name, _pieces(p), p, u, p.size, *_scalar_arguments(p, step))


@kernel
def sum_of_squares(x: Array) -> Array:
    """Launch the operation's kernels. The sum stays on the device."""
    return sum_squares_into(namespace(x).empty((), np.float64), [x])


def sum_squares_into(total: Array, arrays: Sequence[Array]) -> Array:
    """Set `total`, one f64, to the sum of the squares in these flat arrays of floats.

    Returns total.
    """
    parts = namespace(total).empty(sum(map(_part_count, arrays)), np.float64)
    start = 0
    for x in arrays:
        count = _part_count(x)
        name = f"sum_of_squares_{SHORT_NAMES[x.dtype]}"
        launch(x, FILE, name, THREADS * count, parts[start:], x, x.size)
        start += count
    launch(total, FILE, "total", 1, total, parts, parts.size)
    return total


def narrow_and_sum_squares_into(total: Array, out: Array, x: Array) -> None:
    """Round f32 x into 16-bit `out`, and in the same pass sum the squares of `out` into `total`."""
    parts = namespace(total).empty(_part_count(x), np.float64)
    name = f"narrow_and_square_{SHORT_NAMES[out.dtype]}"
    launch(x, FILE, name, THREADS * parts.size, parts, out, x, x.size)
    launch(total, FILE, "total", 1, total, parts, parts.size)


def _part_count(x: Array) -> int:
    return ceil_div(x.size, SQUARES_OF_PART)


def decide_into(
    decision: Array,
    sums: Array,
    targets: int,
    *,
    by_weight: bool,
    is_mean: bool,
    loss_scale: float,
    limit: float,
) -> None:
    """Compute a step's loss, gradient norm and gradient scale on the device.

    Args:
        decision: (3,) f64, receives the loss, the gradient's norm, and the value of the update's
            `DeviceScale`.
        sums: (3,) f64, over all ranks: of the loss, of the targets' weights, and of the gradient's
            squares.
        targets: the number of targets in the global batch.
        by_weight: whether targets have weights.
        is_mean: whether the gradient is that of the mean loss, not of the sum.
        loss_scale: the factor by which the gradient was multiplied.
        limit: the norm to which the gradient is clipped; 0 for none.
    """
    flags = np.bool_(by_weight), np.bool_(is_mean)
    arguments = decision, sums, float(targets), *flags, float(loss_scale), float(limit)
    launch(sums, FILE, "decide", 1, *arguments, block=32)
