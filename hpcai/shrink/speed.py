"""What zeros gain: the sparse kernel against the dense one on this machine."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from time import perf_counter

import numpy as np

from hpcai import ops
from hpcai.core.xp import Array
from hpcai.inference.sparse import DENSITY, is_sparse, multiplying
from hpcai.ops import blas

DENSITIES = (1 / 2, 1 / 4, 1 / 8, 1 / 16)
TRIES, CALLS = 10, 20


def of_zeros(weights: Sequence[Array]) -> str:
    """Return a line about the speed of a model with these pruned weights.

    The largest one is measured with one row, as a server answers a request: as it is, and with other shares of zeros.
    """
    matrices = [np.ascontiguousarray(one.reshape(-1, one.shape[-1]), np.float32) for one in weights if one.ndim > 1]
    sparse = [one for one in matrices if is_sparse(one)]
    if not matrices:
        return "zeros only, no speed"
    largest = max(sparse or matrices, key=np.size)
    with blas.one_thread():
        pays = next((density for density in DENSITIES if _gain(_thinned(largest, density)) > 1), 0.0)
        gain = _gain(largest) if sparse else 0.0
    said = f"one row of {largest.shape[0]} x {largest.shape[1]} is faster here from {1 - pays:.0%} zeros on"
    if not sparse:
        return f"zeros only, no speed: the sparse kernel is used from {1 - DENSITY:.1%} zeros on ({said})"
    return f"{len(sparse)} of {len(matrices)} matrices use the sparse kernel, {gain:.1f} times as fast for one row ({said})"


def _thinned(weight: Array, density: float) -> Array:
    """Return a matrix of that shape with ones at random places."""
    return np.where(np.random.default_rng(0).random(weight.shape) < density, np.float32(1), np.float32(0))


def _gain(weight: Array) -> float:
    """Return how many times as fast the sparse kernel multiplies one row."""
    if min(weight.shape) < 8:
        return 0.0
    x, out, sparse = np.ones((1, len(weight)), np.float32), np.empty((1, weight.shape[1]), np.float32), multiplying(weight)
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
