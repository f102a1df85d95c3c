"""The layers after units that go learn to do without them, from the units that are left: by least squares, without training.

A unit's output can be guessed from those of the others. So the next layer takes over, as far as it can, what the missing units
gave it: on training samples its outputs come as near to the former ones as a change of its weights brings them.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from hpcai.comm import threads
from hpcai.core.xp import Array
from hpcai.errors import NonFiniteError
from hpcai.inference.model import Restored
from hpcai.ops import blas
from hpcai.shrink.importance import watched
from hpcai.shrink.shrunken import Setting, Shrunken, amounts, restored, samples
from hpcai.shrink.units import Units

ROWS = 4096
"""How many rows of a layer's input are looked at in each part of the samples. Images have a row for each pixel."""

MOST = 8192
"""Layers with more inputs stay as they are: the covariance would take gigabytes."""

RIDGE = 0.01
"""What a change of weights costs, beside the mean variance of the inputs. It keeps weights that the samples say nothing about."""


class Moments:
    """The mean of the inputs of a layer, (n,), and their covariance, (n, n), from sums over the rows that it is shown."""

    def __init__(self) -> None:
        self.count, self.sums, self.products = 0, np.zeros(()), np.zeros(())

    def add(self, x: Array) -> None:
        """Look at rows of inputs."""
        if len(x) > ROWS:
            x = x[np.random.default_rng(0).permutation(len(x))[:ROWS]]
        self.count += len(x)
        self.sums = self.sums + x.sum(0, dtype=np.float64)
        self.products = self.products + (x.T @ x).astype(np.float64)

    def found(self) -> tuple[Array, Array]:
        """Return mean and covariance."""
        mean = self.sums / self.count
        return mean, self.products / self.count - np.outer(mean, mean)


def refitted(model: Shrunken, found: Sequence[Units], kept: Sequence[Array], setting: Setting) -> Shrunken:
    """Return the model whose layers of up to MOST inputs do without the units that are not `kept`. Collective.

    kept: for each of `found` the units that stay. Each rank refits other layers, on the same samples, so that the result does not
    depend on the number of ranks. Raises: UsageError, DataError, NonFiniteError. Source: He et al., arXiv:1707.06168.
    """
    comm, ready, arrays = setting.comm, restored(model, setting), dict(model.arrays)
    fitting = [i for i, one in enumerate(found) if len(arrays[one.read.name]) <= MOST]
    mine = fitting[comm.rank :: comm.size]

    def work() -> None:
        moments = _moments(ready, [found[i].reader for i in mine], setting._replace(comm=threads.alone()))
        for i in mine:
            weight, bias = found[i].read.name, f"{found[i].reader}.bias"
            left = _rows(found[i], kept[i], arrays[weight])
            arrays[weight], arrays[bias] = refit(arrays[weight], arrays[bias], left, *moments[found[i].reader].found())

    with blas.one_thread():
        comm.on_all(work)
    for number, i in enumerate(fitting):
        for name in (found[i].read.name, f"{found[i].reader}.bias"):
            arrays[name] = comm.broadcast(np.array(arrays[name]), number % comm.size)
    return model._replace(arrays=arrays)


def _moments(model: Restored, layers: Sequence[str], setting: Setting) -> dict[str, Moments]:
    """Return the moments of the inputs of these layers by name. Raises: UsageError, DataError."""
    found = {name: Moments() for name in layers}
    showing = watched(model, found, lambda name, x: found[name].add(x))
    for x, target in samples(model, setting, *amounts(model)) if layers else ():
        showing.predictor.forward([(x, target)])
    return found


def _rows(one: Units, kept: Array, weight: Array) -> Array:
    """Return which rows of the matrix that reads the units belong to those that are kept."""
    mask = np.zeros(weight.shape, bool)
    one.read.seen(mask, one.size)[:, kept] = True
    return np.flatnonzero(mask.reshape(-1, mask.shape[-1])[:, 0])


def refit(weight: Array, bias: Array, left: Array, mean: Array, covariance: Array) -> tuple[Array, Array]:
    """Return a layer's weight, (n, outputs), and bias, (outputs,), for which only the inputs `left` are needed.

    mean, covariance: of its inputs. Outputs change as little as possible, in the mean of squares, with RIDGE times that of the
    change of the weights. Weights that are 0 stay so. Raises: NonFiniteError.
    """
    if not np.isfinite(covariance).all():
        raise NonFiniteError("the model computes NaN or infinity on samples of --data, so units are not removed")
    before, after = weight.astype(np.float64), np.zeros(weight.shape)
    lost = np.setdiff1d(np.arange(len(weight)), left)
    wanted = covariance[:, lost] @ before[lost]
    inner = covariance + np.eye(len(mean)) * (RIDGE * covariance.trace() / len(mean) or 1)
    patterns, which = np.unique(before[left] != 0, axis=1, return_inverse=True)
    for i, pattern in enumerate(patterns.T):
        rows = left[pattern]
        at = np.ix_(rows, which == i)
        after[at] = before[at] + np.linalg.solve(inner[np.ix_(rows, rows)], wanted[at])
    return after.astype(weight.dtype), (bias + mean @ (before - after)).astype(bias.dtype)
