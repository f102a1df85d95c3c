"""Magnitude pruning of a trained model, and a measurement of its speedup on this machine."""

from __future__ import annotations

from collections.abc import Sequence
from timeit import timeit

import numpy as np

from hpcai import ops
from hpcai.checkpoint.weights import Weights
from hpcai.common.text import counted
from hpcai.common.xp import Array
from hpcai.nn import pruning
from hpcai.ops import blas
from hpcai.tools.inference.model import MAX_DENSITY, sparse_multiply, uses_sparse_kernel
from hpcai.tools.shrink.shrunken import ShrinkContext, Shrunken, restore_model

DENSITIES = (1 / 2, 1 / 4, 1 / 8, 1 / 16)
"""The densities at which the sparse kernel is timed against the dense kernel."""

# A time is the best of TRIES measurements of CALLS calls each.
TRIES = 10
CALLS = 20


def prune(model: Weights, amount: float | str, ctx: ShrinkContext) -> Shrunken:
    """Return the model with a fraction of its weights set to 0, or with a pattern such as 2:4.

    Collective.

    Source: Han et al., arXiv:1506.02626; Mishra et al., arXiv:2104.08378.
    """
    shapes = {name: array.shape for name, array in model.arrays.items()}
    names = pruning.prunable(shapes, ctx.options["prune_arrays"])
    arrays = model.arrays | {name: model.arrays[name].copy() for name in names}
    matrices = [arrays[name] for name in names]

    fraction, group_size = pruning.fraction_and_group(amount)
    if group_size:  # an N:M pattern
        keep = round((1 - fraction) * group_size)
        layouts = pruning.inputs_last_by_name(restore_model(model, ctx).model, names)
        for name, inputs_last in layouts.items():
            mask = pruning.n_m_mask(np.abs(arrays[name]), keep, group_size, inputs_last)
            arrays[name][mask] = 0
    else:
        _prune_smallest(matrices, fraction, globally=ctx.options["prune_ranking"] == "global")

    zero_count = sum(int((matrix == 0).sum()) for matrix in matrices)
    weight_count = sum(matrix.size for matrix in matrices)
    sparsity = f"{zero_count:,} of {counted(weight_count, 'weight')} are 0"
    speed = ctx.comm.on_root(lambda: describe_speed(matrices))
    return Shrunken(model._replace(arrays=arrays), (sparsity, speed))


def _prune_smallest(arrays: list[Array], fraction: float, globally: bool) -> None:
    """Set that fraction of the weights to 0, ranking all arrays together or each by itself."""
    groups = [arrays] if globally else [[array] for array in arrays]
    flat_groups = [[array.reshape(-1) for array in group] for group in groups]
    thresholds = pruning.bounds(flat_groups, fraction, arrays[0].dtype, np.abs)
    for group, threshold in zip(groups, thresholds, strict=True):
        for array in group:
            array[np.abs(array) <= threshold] = 0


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
        break_even = _break_even_density(largest)
        speedup = _speedup(largest) if sparse else 0.0
    break_even_text = (
        f"one row of {largest.shape[0]} x {largest.shape[1]} is faster here from "
        f"{1 - break_even:.0%} zeros on"
    )
    if not sparse:
        return (
            f"zeros only, no speed: the sparse kernel is used from {1 - MAX_DENSITY:.1%} zeros on "
            f"({break_even_text})"
        )
    return (
        f"{len(sparse)} of {len(matrices)} matrices use the sparse kernel, {speedup:.1f} times as "
        f"fast for one row ({break_even_text})"
    )


def _break_even_density(weight: Array) -> float:
    """Return the highest of DENSITIES at which the sparse kernel is faster for this shape, or 0."""
    for density in DENSITIES:
        is_kept = np.random.default_rng(0).random(weight.shape) < density
        if _speedup(np.asarray(is_kept, np.float32)) > 1:
            return density
    return 0.0


def _speedup(weight: Array) -> float:
    """Return how many times as fast the sparse kernel multiplies one row."""
    if min(weight.shape) < 8:
        return 0.0
    x = np.ones((1, len(weight)), np.float32)
    out = np.empty((1, weight.shape[1]), np.float32)
    sparse = sparse_multiply(weight)
    dense_s = np.inf
    sparse_s = np.inf
    for _ in range(TRIES):
        dense_s = min(dense_s, timeit(lambda: ops.matmul_into(out, x, weight), number=CALLS))
        sparse_s = min(sparse_s, timeit(lambda: sparse(x, None), number=CALLS))
    return dense_s / sparse_s
