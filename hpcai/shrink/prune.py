"""Weights of a trained model become 0: the smallest, by their magnitude."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from time import perf_counter

import numpy as np

from hpcai import ops
from hpcai.core.text import counted
from hpcai.core.xp import Array
from hpcai.inference.sparse import DENSITY, is_sparse, multiplying
from hpcai.nn import pruning
from hpcai.ops import blas
from hpcai.shrink.shrunken import Setting, Shrunken, restored


def pruned(model: Shrunken, wanted: float | str, setting: Setting) -> Shrunken:
    """Return the model with a fraction of its weights set to 0, or with a pattern such as 2:4. Collective.

    Source: Han et al., arXiv:1506.02626; Mishra et al., arXiv:2104.08378.
    """
    names = pruning.prunable({name: array.shape for name, array in model.arrays.items()}, setting.options["prune_arrays"])
    arrays = model.arrays | {name: model.arrays[name].copy() for name in names}
    fraction, among = pruning.fraction_and_group(wanted)
    if among:
        left = round((1 - fraction) * among)
        for name, inputs_last in pruning.with_inputs(restored(model, setting).model, names).items():
            arrays[name][pruning.beyond(np.abs(arrays[name]), left, among, inputs_last)] = 0
    else:
        _prune_smallest([arrays[name] for name in names], fraction, setting.options["prune_ranking"] == "global")
    zeros, weights = (sum(of(arrays[name]) for name in names) for of in (lambda x: int((x == 0).sum()), np.size))
    gained = setting.comm.on_root(lambda: of_zeros([arrays[name] for name in names]))
    return model._replace(arrays=arrays, said=(f"{zeros:,} of {counted(weights, 'weight')} are 0", gained))


def _prune_smallest(arrays: list[Array], fraction: float, together: bool) -> None:
    """Set that fraction of the weights to 0. together: whether all are ranked together, or those of each array."""
    groups = [arrays] if together else [[one] for one in arrays]
    bounds = pruning.bounds([[one.reshape(-1) for one in group] for group in groups], fraction, arrays[0].dtype, np.abs)
    for group, bound in zip(groups, bounds, strict=True):
        for one in group:
            one[np.abs(one) <= bound] = 0


# What zeros gain: the sparse kernel against the dense one on this machine.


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
