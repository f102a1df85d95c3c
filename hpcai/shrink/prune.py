"""Magnitude pruning of a trained model, and a measurement of what the zeros gain in speed on this
machine.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from time import perf_counter

import numpy as np

from hpcai import ops
from hpcai.core.text import counted
from hpcai.core.xp import Array
from hpcai.inference.model import MAX_DENSITY, sparse_multiply, uses_sparse_kernel
from hpcai.nn import pruning
from hpcai.ops import blas
from hpcai.shrink.shrunken import ShrinkContext, Shrunken, restored

DENSITIES = (1 / 2, 1 / 4, 1 / 8, 1 / 16)
"""The densities at which the sparse kernel is timed against the dense kernel."""

TRIES, CALLS = 10, 20
"""A time is the best of TRIES measurements of CALLS calls each."""


def pruned(model: Shrunken, amount: float | str, setting: ShrinkContext) -> Shrunken:
    """Return the model with a fraction of its weights set to 0, or with a pattern such as 2:4.

    Collective.

    Source: Han et al., arXiv:1506.02626; Mishra et al., arXiv:2104.08378.
    """
    names = pruning.prunable(
        {name: array.shape for name, array in model.arrays.items()}, setting.options["prune_arrays"]
    )
    arrays = model.arrays | {name: model.arrays[name].copy() for name in names}
    fraction, group = pruning.fraction_and_group(amount)
    if group:
        keep = round((1 - fraction) * group)
        for name, inputs_last in pruning.inputs_last_by_name(
            restored(model, setting).model, names
        ).items():
            arrays[name][pruning.n_m_mask(np.abs(arrays[name]), keep, group, inputs_last)] = 0
    else:
        _prune_smallest(
            [arrays[name] for name in names], fraction, setting.options["prune_ranking"] == "global"
        )
    zeros, weights = (
        sum(count(arrays[name]) for name in names)
        for count in (lambda x: int((x == 0).sum()), np.size)
    )
    speed = setting.comm.on_root(lambda: describe_speed([arrays[name] for name in names]))
    return model._replace(
        arrays=arrays, notes=(f"{zeros:,} of {counted(weights, 'weight')} are 0", speed)
    )


def _prune_smallest(arrays: list[Array], fraction: float, together: bool) -> None:
    """Set that fraction of the weights to 0.

    together: rank all weights together, not each array separately.
    """
    groups = [arrays] if together else [[array] for array in arrays]
    bounds = pruning.bounds(
        [[array.reshape(-1) for array in group] for group in groups],
        fraction,
        arrays[0].dtype,
        np.abs,
    )
    for group, bound in zip(groups, bounds, strict=True):
        for array in group:
            array[np.abs(array) <= bound] = 0


def describe_speed(weights: Sequence[Array]) -> str:
    """Return a line about the speed of a model with these pruned weights.

    The largest matrix is timed on one row, as a server answers a request: with its own zeros, and
    at each of DENSITIES.
    """
    matrices = [
        np.ascontiguousarray(matrix.reshape(-1, matrix.shape[-1]), np.float32)
        for matrix in weights
        if matrix.ndim > 1
    ]
    sparse = [matrix for matrix in matrices if uses_sparse_kernel(matrix)]
    if not matrices:
        return "zeros only, no speed"
    largest = max(sparse or matrices, key=np.size)
    with blas.one_thread():
        break_even = next(
            (density for density in DENSITIES if _speedup(_random_mask(largest, density)) > 1), 0.0
        )
        gain = _speedup(largest) if sparse else 0.0
    measured = (
        f"one row of {largest.shape[0]} x {largest.shape[1]} is faster here from "
        f"{1 - break_even:.0%} zeros on"
    )
    if not sparse:
        return (
            f"zeros only, no speed: the sparse kernel is used from {1 - MAX_DENSITY:.1%} zeros on "
            f"({measured})"
        )
    return (
        f"{len(sparse)} of {len(matrices)} matrices use the sparse kernel, {gain:.1f} times as "
        f"fast for one row ({measured})"
    )


def _random_mask(weight: Array, density: float) -> Array:
    """Return a matrix of that shape with this density of ones at random positions."""
    return np.where(
        np.random.default_rng(0).random(weight.shape) < density, np.float32(1), np.float32(0)
    )


def _speedup(weight: Array) -> float:
    """Return how many times as fast the sparse kernel multiplies one row."""
    if min(weight.shape) < 8:
        return 0.0
    x = np.ones((1, len(weight)), np.float32)
    out = np.empty((1, weight.shape[1]), np.float32)
    sparse = sparse_multiply(weight)
    best = [np.inf, np.inf]
    for _ in range(TRIES):
        for i, run in enumerate((lambda: ops.matmul_into(out, x, weight), lambda: sparse(x, None))):
            best[i] = min(best[i], _seconds(run))
    return best[0] / best[1]


def _seconds(run: Callable[[], object]) -> float:
    began = perf_counter()
    for _ in range(CALLS):
        run()
    return perf_counter() - began
