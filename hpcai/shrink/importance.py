"""Scores the importance of a model's units, from their weights or on training samples, and hooks
that observe layers' inputs.

Sums over samples are added batch by batch, in the same order on any number of ranks, so the same
units are removed everywhere.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from typing import Any

import numpy as np

from hpcai.core import arena
from hpcai.core.xp import Array
from hpcai.errors import NonFiniteError, UsageError
from hpcai.inference.model import Restored
from hpcai.nn import models
from hpcai.nn.layers import Layer, Multiply, multiplied
from hpcai.ops import blas
from hpcai.shrink.shrunken import ShrinkContext, Shrunken, restored, sample_counts, samples
from hpcai.shrink.units import UnitGroup


def importance(model: Shrunken, groups: Sequence[UnitGroup], setting: ShrinkContext) -> list[Array]:
    """Return the importance of each unit by --importance, as one array per group. Collective."""
    kind = setting.options["importance"]
    if kind == "magnitude":
        return [_magnitude(model, group) for group in groups]
    return _on_samples(model, groups, setting, _taylor if kind == "taylor" else _activation)


def _magnitude(model: Shrunken, group: UnitGroup) -> Array:
    """Return the sum of squares of each unit's weights. Source: Li et al., arXiv:1608.08710."""
    arrays = [
        (axis, model.arrays[axis.name].astype(np.float64))
        for axis in (*group.incoming, group.outgoing)
    ]
    return np.sum(
        [(axis.view(array, group.size) ** 2).sum((0, 2)) for axis, array in arrays], axis=0
    )


Measure = Callable[[Restored, Array, Array, Sequence[UnitGroup]], list[Array]]


def _on_samples(
    model: Shrunken, groups: Sequence[UnitGroup], setting: ShrinkContext, measure: Measure
) -> list[Array]:
    """Return the sums of `measure` over batches of samples. Collective. Raises: NonFiniteError."""
    network = restored(model, setting)
    with blas.one_thread():
        local = [
            measure(network, x, target, groups)
            for x, target in _labelled(samples(network, setting, *sample_counts(network)))
        ]
    all_parts = setting.comm.allgather_object(local)
    longest = max(map(len, all_parts))
    in_order = [batches[i] for i in range(longest) for batches in all_parts if i < len(batches)]
    sums = [np.sum([batch[k] for batch in in_order], axis=0) for k in range(len(groups))]
    if not all(np.isfinite(total).all() for total in sums):
        raise NonFiniteError(
            "the model computes NaN or infinity on samples of --data, so they do not tell what is "
            "important"
        )
    return sums


def _labelled(parts: Iterable[tuple[Array, Array | None]]) -> Iterator[tuple[Array, Array]]:
    """Yield the parts. Raises: UsageError if they have no labels."""
    for x, target in parts:
        if target is None:
            raise UsageError(
                "--importance is measured on samples with labels, which the data lack; take "
                "--importance magnitude"
            )
        yield x, target


def _taylor(network: Restored, x: Array, target: Array, groups: Sequence[UnitGroup]) -> list[Array]:
    """Return for each unit the square of the loss's first-order change if the unit's weights were
    0.

    Source: Molchanov et al., arXiv:1906.10771.
    """
    model = network.model
    caches = models.caches(network.model)
    grads = np.zeros(model.layout.size, network.dtype)
    y = models.forward(model, network.params, caches, x)
    dy = np.empty_like(y)
    model.loss.evaluate(dy, y, target, 1.0)
    models.backward(model, network.params, models.per_layer(model, grads), caches, dy)
    weights = {
        f"{layer.name}.{key}": w
        for layer, params in zip(model.layers, network.params, strict=True)
        for key, w in params.items()
    }
    slopes = arena.views(grads, model.layout)
    products = [
        [axis.view(weights[axis.name] * slopes[axis.name], group.size) for axis in group.incoming]
        for group in groups
    ]
    return [
        np.sum([part.sum((0, 2), dtype=np.float64) for part in unit_products], axis=0) ** 2
        for unit_products in products
    ]


def _activation(
    network: Restored, x: Array, target: Array, groups: Sequence[UnitGroup]
) -> list[Array]:
    """Return the variance over samples of each unit's contribution to the next layer; a bias can
    replace the constant part.

    Source: An et al., arXiv:2312.11983.
    """
    model = network.model
    caches = models.caches(network.model)
    scores = [np.zeros(group.size) for group in groups]
    readers = {group.reader: i for i, group in enumerate(groups)}
    for i, layer in enumerate(model.layers):
        if layer.name in readers:
            k = readers[layer.name]
            weight = network.params[i]["weight"].astype(np.float64)
            inputs = x.reshape(-1, x.shape[-1]).var(0, dtype=np.float64)
            rows = np.tile(inputs, len(weight) // len(inputs)) * (weight**2).sum(1)
            scores[k] = rows.reshape(
                -1, groups[k].size, groups[k].outgoing.after // weight.shape[1]
            ).sum((0, 2))
        x = models.forward(model, network.params, caches, x, slice(i, i + 1))
    return scores


InputHook = Callable[[str, Array], None]
"""hook(layer, x): called with the rows x that a layer's matrix is about to multiply."""


def with_input_hook(model: Restored, layers: Collection[str], hook: InputHook) -> Restored:
    """Return the model with a hook on the inputs of the named layers."""
    pairs = zip(model.model.layers, model.params, strict=True)
    params: list[Any] = [
        {**layer_params, layer.matrix: _hooked_multiply(layer, layer_params[layer.matrix], hook)}
        if layer.name in layers
        else layer_params
        for layer, layer_params in pairs
    ]
    return model._replace(params=params)


def _hooked_multiply(layer: Layer, weight: Array, hook: InputHook) -> Multiply:
    def multiply(x: Array, bias: Array | None) -> Array:
        hook(layer.name, x)
        return multiplied(
            x, weight, weight.shape[0 if layer.transposed else 1], layer.transposed, bias
        )

    return multiply
