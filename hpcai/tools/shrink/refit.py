"""Refits the layer after removed units by least squares, without training.

A unit's output can be predicted from the outputs of the other units. So the next layer can largely
make up for the removed units: its new weights bring its outputs on training samples as close as
possible to the former outputs.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from hpcai.checkpoint.weights import Weights
from hpcai.comm import WorkGroup, threads
from hpcai.common.xp import Array
from hpcai.errors import NonFiniteError
from hpcai.ops import blas
from hpcai.tools.inference.model import Restored
from hpcai.tools.shrink.importance import with_input_hook
from hpcai.tools.shrink.shrunken import ShrinkContext, restore_model, sample_counts, samples
from hpcai.tools.shrink.units import UnitGroup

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


def refit_layers(
    model: Weights, groups: Sequence[UnitGroup], kept: Sequence[Array], ctx: ShrinkContext
) -> Weights:
    """Return the model with its layers refitted to read only the `kept` units. Collective.

    Layers with more than MAX_INPUTS inputs stay. The ranks divide the layers and all use the same
    samples, so the result does not depend on the number of ranks.

    kept: the indices of the remaining units of each group.
    Raises: UsageError, DataError, NonFiniteError.
    Source: He et al., arXiv:1707.06168.
    """
    comm = ctx.comm
    network = restore_model(model, ctx)
    arrays = dict(model.arrays)
    refittable = [
        (group, kept_units)
        for group, kept_units in zip(groups, kept, strict=True)
        if len(arrays[group.outgoing.name]) <= MAX_INPUTS
    ]
    local = refittable[comm.rank :: comm.size]

    def refit_local_layers() -> None:
        """Refit this rank's share of the layers, and replace their weight and bias in `arrays`."""
        layers = [group.reader for group, _ in local]
        moments = _input_moments(network, layers, ctx._replace(comm=threads.alone()))
        for group, kept_units in local:
            weight_name = group.outgoing.name
            bias_name = f"{group.reader}.bias"
            remaining = _kept_rows(group, kept_units, arrays[weight_name])
            mean, covariance = moments[group.reader].mean_and_covariance()
            arrays[weight_name], arrays[bias_name] = refit(
                arrays[weight_name], arrays[bias_name], remaining, mean, covariance
            )

    with blas.one_thread():
        WorkGroup(comm).on_all(refit_local_layers, "refitting the layers")
    for i, (group, _) in enumerate(refittable):
        owner = i % comm.size
        for name in (group.outgoing.name, f"{group.reader}.bias"):
            arrays[name] = comm.broadcast(np.array(arrays[name]), owner)
    return model._replace(arrays=arrays)


def _input_moments(
    model: Restored, layers: Sequence[str], ctx: ShrinkContext
) -> dict[str, InputMoments]:
    """Return the moments of the inputs of these layers by name. Raises: UsageError, DataError."""
    if not layers:
        return {}
    moments = {name: InputMoments() for name in layers}
    hooked = with_input_hook(model, moments, lambda name, x: moments[name].add(x))
    for x, target in samples(model, ctx, *sample_counts(model)):
        hooked.predictor.forward([(x, target)])  # the hook fills `moments`
    return moments


def _kept_rows(group: UnitGroup, kept: Array, weight: Array) -> Array:
    """Return the indices of the rows that read the kept units, in the next layer's matrix."""
    mask = np.zeros(weight.shape, bool)
    group.outgoing.view(mask, group.size)[:, kept] = True
    return np.flatnonzero(mask.reshape(-1, mask.shape[-1])[:, 0])


def refit(
    weight: Array, bias: Array, remaining: Array, mean: Array, covariance: Array
) -> tuple[Array, Array]:
    """Return a layer's weight and bias, refitted to use only the `remaining` inputs.

    The fit minimizes the mean squared change of the outputs, plus RIDGE times the squared change of
    the weights. Weights that are 0 stay 0.

    Args:
        weight: (inputs, outputs).
        bias: (outputs,).
        remaining: indices of inputs.
        mean: of the layer's inputs.
        covariance: of the layer's inputs.
    Raises: NonFiniteError.
    """
    if not np.isfinite(covariance).all():
        raise NonFiniteError(
            "the model computes NaN or infinity on samples of --data, so units are not removed"
        )
    old_weight = weight.astype(np.float64)
    new_weight = np.zeros(weight.shape)
    removed = np.setdiff1d(np.arange(len(weight)), remaining)

    # The normal equations: gram @ change = the inputs' covariance with the lost part of the output.
    lost = covariance[:, removed] @ old_weight[removed]
    ridge = RIDGE * covariance.trace() / len(mean) or 1
    gram = covariance + np.eye(len(mean)) * ridge

    # Outputs whose weights have the same pattern of zeros share one system.
    patterns, pattern_of_output = np.unique(old_weight[remaining] != 0, axis=1, return_inverse=True)
    for i, pattern in enumerate(patterns.T):
        rows = remaining[pattern]
        block = np.ix_(rows, pattern_of_output == i)
        new_weight[block] = old_weight[block] + np.linalg.solve(
            gram[np.ix_(rows, rows)], lost[block]
        )

    new_bias = bias + mean @ (old_weight - new_weight)  # keeps the mean of the outputs
    return new_weight.astype(weight.dtype), new_bias.astype(bias.dtype)
