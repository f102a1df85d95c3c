"""After units are removed, refit the next layer by least squares on the remaining units, without
training.

A unit's output can be predicted from the outputs of the other units. So the next layer can largely
make up for the removed units: its new weights bring its outputs on training samples as close as
possible to the former outputs.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from hpcai.comm import threads
from hpcai.core.xp import Array
from hpcai.errors import NonFiniteError
from hpcai.inference.model import Restored
from hpcai.ops import blas
from hpcai.shrink.importance import with_input_hook
from hpcai.shrink.shrunken import ShrinkContext, Shrunken, restored, sample_counts, samples
from hpcai.shrink.units import UnitGroup

MAX_ROWS = 4096
"""The largest number of input rows of a layer that are used from each batch.

Images have a row for each pixel.
"""

MAX_INPUTS = 8192
"""Layers with more inputs are not refitted: their covariance would take gigabytes."""

RIDGE = 0.01
"""The penalty on changing weights, relative to the inputs' mean variance.

It preserves weights that the samples do not determine.
"""


class InputMoments:
    """Accumulates the mean, (n,), and the covariance, (n, n), of a layer's inputs."""

    def __init__(self) -> None:
        self.count = 0
        self.sums = np.zeros(())
        self.products = np.zeros(())

    def add(self, x: Array) -> None:
        """Add rows of inputs."""
        if len(x) > MAX_ROWS:
            x = x[np.random.default_rng(0).permutation(len(x))[:MAX_ROWS]]
        self.count += len(x)
        self.sums = self.sums + x.sum(0, dtype=np.float64)
        self.products = self.products + (x.T @ x).astype(np.float64)

    def mean_and_covariance(self) -> tuple[Array, Array]:
        """Return mean and covariance."""
        mean = self.sums / self.count
        return mean, self.products / self.count - np.outer(mean, mean)


def refitted(
    model: Shrunken, groups: Sequence[UnitGroup], kept: Sequence[Array], setting: ShrinkContext
) -> Shrunken:
    """Return the model with its layers of up to MAX_INPUTS inputs refitted to read only the `kept`
    units.

    Collective.

    kept: the indices of the remaining units of each group. The ranks divide the layers and all use
    the same samples, so the result does not depend on the number of ranks.
    Raises: UsageError, DataError, NonFiniteError.
    Source: He et al., arXiv:1707.06168.
    """
    comm = setting.comm
    network = restored(model, setting)
    arrays = dict(model.arrays)
    fitting = [
        i for i, group in enumerate(groups) if len(arrays[group.outgoing.name]) <= MAX_INPUTS
    ]
    local = fitting[comm.rank :: comm.size]

    def work() -> None:
        moments = _moments(
            network, [groups[i].reader for i in local], setting._replace(comm=threads.alone())
        )
        for i in local:
            weight = groups[i].outgoing.name
            bias = f"{groups[i].reader}.bias"
            remaining = _rows(groups[i], kept[i], arrays[weight])
            statistics = moments[groups[i].reader].mean_and_covariance()
            arrays[weight], arrays[bias] = refit(
                arrays[weight], arrays[bias], remaining, *statistics
            )

    with blas.one_thread():
        comm.on_all(work)
    for number, i in enumerate(fitting):
        for name in (groups[i].outgoing.name, f"{groups[i].reader}.bias"):
            arrays[name] = comm.broadcast(np.array(arrays[name]), number % comm.size)
    return model._replace(arrays=arrays)


def _moments(
    model: Restored, layers: Sequence[str], setting: ShrinkContext
) -> dict[str, InputMoments]:
    """Return the moments of the inputs of these layers by name. Raises: UsageError, DataError."""
    moments = {name: InputMoments() for name in layers}
    hooked = with_input_hook(model, moments, lambda name, x: moments[name].add(x))
    for x, target in samples(model, setting, *sample_counts(model)) if layers else ():
        hooked.predictor.forward([(x, target)])
    return moments


def _rows(group: UnitGroup, kept: Array, weight: Array) -> Array:
    """Return the indices of the rows that read the kept units, in the next layer's matrix."""
    mask = np.zeros(weight.shape, bool)
    group.outgoing.view(mask, group.size)[:, kept] = True
    return np.flatnonzero(mask.reshape(-1, mask.shape[-1])[:, 0])


def refit(
    weight: Array, bias: Array, remaining: Array, mean: Array, covariance: Array
) -> tuple[Array, Array]:
    """Return a layer's weight, (n, outputs), and bias, (outputs,), refitted to use only the
    `remaining` inputs.

    mean, covariance: of the layer's inputs. The fit minimises the mean squared change of the
    outputs, plus RIDGE times the squared change of the weights. Weights that are 0 stay 0.
    Raises: NonFiniteError.
    """
    if not np.isfinite(covariance).all():
        raise NonFiniteError(
            "the model computes NaN or infinity on samples of --data, so units are not removed"
        )
    before = weight.astype(np.float64)
    after = np.zeros(weight.shape)
    removed = np.setdiff1d(np.arange(len(weight)), remaining)
    target = covariance[:, removed] @ before[removed]
    inner = covariance + np.eye(len(mean)) * (RIDGE * covariance.trace() / len(mean) or 1)
    patterns, pattern_of = np.unique(before[remaining] != 0, axis=1, return_inverse=True)
    for i, pattern in enumerate(patterns.T):
        rows = remaining[pattern]
        block = np.ix_(rows, pattern_of == i)
        after[block] = before[block] + np.linalg.solve(inner[np.ix_(rows, rows)], target[block])
    return after.astype(weight.dtype), (bias + mean @ (before - after)).astype(bias.dtype)
