"""Scores the importance of a model's units, from their weights or on training samples.

Sums over samples are added batch by batch, in the same order on any number of ranks, so the same
units are removed everywhere.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from typing import Any

import numpy as np

from hpcai.checkpoint.weights import Weights
from hpcai.common import arena
from hpcai.common.xp import Array
from hpcai.errors import NonFiniteError, UsageError
from hpcai.nn import models
from hpcai.nn.layers import Layer, Multiply, apply_linear
from hpcai.ops import blas
from hpcai.tools.inference.model import Restored
from hpcai.tools.shrink.shrunken import ShrinkContext, restore_model, sample_counts, samples
from hpcai.tools.shrink.units import UnitGroup


def importance(model: Weights, groups: Sequence[UnitGroup], ctx: ShrinkContext) -> list[Array]:
    """Return the importance of each unit by --importance, as one array per group. Collective."""
    kind = ctx.options["importance"]
    if kind == "magnitude":
        return [_magnitude(model, group) for group in groups]
    return _on_samples(model, groups, ctx, _taylor if kind == "taylor" else _activation)


def _magnitude(model: Weights, group: UnitGroup) -> Array:
    """Return the sum of squares of each unit's weights. Source: Li et al., arXiv:1608.08710."""
    squares = []
    for axis in (*group.incoming, group.outgoing):
        by_unit = axis.view(model.arrays[axis.name].astype(np.float64), group.size)
        squares.append((by_unit**2).sum((0, 2)))
    return np.sum(squares, axis=0)


Measure = Callable[[Restored, Array, Array, Sequence[UnitGroup]], list[Array]]
"""measure(network, x, target, groups) returns the scores of each group's units on one batch."""


def _on_samples(
    model: Weights, groups: Sequence[UnitGroup], ctx: ShrinkContext, measure: Measure
) -> list[Array]:
    """Return the sums of `measure` over batches of samples. Collective. Raises: NonFiniteError."""
    network = restore_model(model, ctx)
    local_batches = []
    with blas.one_thread():
        for x, target in samples(network, ctx, *sample_counts(network)):
            if target is None:
                raise UsageError(
                    "--importance is measured on samples with labels, which the data lack; take "
                    "--importance magnitude"
                )
            local_batches.append(measure(network, x, target, groups))

    # Ranks took the batches in turn, so interleaving restores their order.
    by_rank = ctx.comm.allgather_object(local_batches)
    in_order = []
    for batch_index in range(max(map(len, by_rank))):
        in_order += [batches[batch_index] for batches in by_rank if batch_index < len(batches)]
    sums = [np.sum([batch[k] for batch in in_order], axis=0) for k in range(len(groups))]
    if not all(np.isfinite(total).all() for total in sums):
        raise NonFiniteError(
            "the model computes NaN or infinity on samples of --data, so they do not tell what is "
            "important"
        )
    return sums


def _taylor(network: Restored, x: Array, target: Array, groups: Sequence[UnitGroup]) -> list[Array]:
    """Return for each unit the squared first-order change of the loss if its weights were 0.

    Source: Molchanov et al., arXiv:1906.10771.
    """
    model = network.model
    caches = models.caches(network.model)
    grads = np.zeros(model.layout.size, network.dtype)
    y = models.forward(model, network.params, caches, x)
    dy = np.empty_like(y)
    loss_scale = 1.0
    model.loss.evaluate(dy, y, target, loss_scale)  # writes the loss's gradient into dy
    models.backward(model, network.params, models.per_layer(model, grads), caches, dy)

    weights = {
        f"{layer.name}.{key}": weight
        for layer, params in zip(model.layers, network.params, strict=True)
        for key, weight in params.items()
    }
    gradients = arena.views(grads, model.layout)
    scores = []
    for group in groups:
        changes = []
        for axis in group.incoming:
            # The units lie along dim 1 of three.
            by_unit = axis.view(weights[axis.name] * gradients[axis.name], group.size)
            changes.append(by_unit.sum((0, 2), dtype=np.float64))
        scores.append(np.sum(changes, axis=0) ** 2)
    return scores


def _activation(
    network: Restored, x: Array, target: Array, groups: Sequence[UnitGroup]
) -> list[Array]:
    """Return the variance over samples of each unit's contribution to the next layer.

    The constant part does not count, since a bias can replace it.

    Source: An et al., arXiv:2312.11983.
    """
    model = network.model
    caches = models.caches(network.model)
    scores = [np.zeros(group.size) for group in groups]
    group_of_reader = {group.reader: k for k, group in enumerate(groups)}
    for i, layer in enumerate(model.layers):
        if layer.name in group_of_reader:
            k = group_of_reader[layer.name]
            weight = network.params[i]["weight"].astype(np.float64)
            variances = x.reshape(-1, x.shape[-1]).var(0, dtype=np.float64)
            # A convolution has a row for each channel at each position of its kernel.
            row_variances = np.tile(variances, len(weight) // len(variances))
            row_scores = row_variances * (weight**2).sum(1)
            rows_per_unit = groups[k].outgoing.after // weight.shape[1]
            scores[k] = row_scores.reshape(-1, groups[k].size, rows_per_unit).sum((0, 2))
        x = models.forward(model, network.params, caches, x, slice(i, i + 1))
    return scores


InputHook = Callable[[str, Array], None]
"""hook(layer, x): called with the rows x that a layer's matrix is about to multiply."""


def with_input_hook(model: Restored, layers: Collection[str], hook: InputHook) -> Restored:
    """Return the model with a hook on the inputs of the named layers."""
    params: list[Any] = []
    for layer, layer_params in zip(model.model.layers, model.params, strict=True):
        if layer.name in layers:
            multiply = _hooked_multiply(layer, layer_params[layer.matrix], hook)
            params.append({**layer_params, layer.matrix: multiply})
        else:
            params.append(layer_params)
    return model._replace(params=params)


def _hooked_multiply(layer: Layer, weight: Array, hook: InputHook) -> Multiply:
    """Return a function that passes its input to `hook`, and then applies the linear layer."""

    def multiply(x: Array, bias: Array | None) -> Array:
        hook(layer.name, x)
        outputs = weight.shape[0 if layer.transposed else 1]
        return apply_linear(x, weight, outputs, layer.transposed, bias)

    return multiply
