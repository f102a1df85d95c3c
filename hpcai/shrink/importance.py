"""How important the units of a model are: by their weights alone, or on samples from which training learned.

Sums over samples are made part by part, in the same order on any number of ranks, so that the same units go everywhere.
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
from hpcai.shrink.shrunken import Setting, Shrunken, amounts, restored, samples
from hpcai.shrink.units import Units


def importance(model: Shrunken, found: Sequence[Units], setting: Setting) -> list[Array]:
    """Return the importance of each unit, an array for each of `found`, as --importance says. Collective."""
    kind = setting.options["importance"]
    if kind == "magnitude":
        return [_magnitude(model, one) for one in found]
    return _on_samples(model, found, setting, _taylor if kind == "taylor" else _activation)


def _magnitude(model: Shrunken, one: Units) -> Array:
    """Return the sum of squares of all weights that a unit has. Source: Li et al., arXiv:1608.08710."""
    places = [(place, model.arrays[place.name].astype(np.float64)) for place in (*one.made, one.read)]
    return np.sum([(place.seen(array, one.size) ** 2).sum((0, 2)) for place, array in places], axis=0)


Measure = Callable[[Restored, Array, Array, Sequence[Units]], list[Array]]


def _on_samples(model: Shrunken, found: Sequence[Units], setting: Setting, measure: Measure) -> list[Array]:
    """Return the sums of what `measure` finds on parts of the samples. Collective. Raises: NonFiniteError."""
    ready = restored(model, setting)
    with blas.one_thread():
        mine = [measure(ready, x, target, found) for x, target in _labelled(samples(ready, setting, *amounts(ready)))]
    all_parts = setting.comm.allgather_object(mine)
    longest = max(map(len, all_parts))
    in_order = [some[i] for i in range(longest) for some in all_parts if i < len(some)]
    sums = [np.sum([part[k] for part in in_order], axis=0) for k in range(len(found))]
    if not all(np.isfinite(one).all() for one in sums):
        raise NonFiniteError("the model computes NaN or infinity on samples of --data, so they do not tell what is important")
    return sums


def _labelled(parts: Iterable[tuple[Array, Array | None]]) -> Iterator[tuple[Array, Array]]:
    """Yield the parts. Raises: UsageError if they have no labels."""
    for x, target in parts:
        if target is None:
            raise UsageError("--importance is measured on samples with labels, which the data lack; take --importance magnitude")
        yield x, target


def _taylor(ready: Restored, x: Array, target: Array, found: Sequence[Units]) -> list[Array]:
    """Return the squares of the change of the loss, to first order, if a unit's weights were 0.

    Source: Molchanov et al., arXiv:1906.10771.
    """
    model, caches = ready.model, models.caches(ready.model)
    grads = np.zeros(model.layout.size, ready.dtype)
    y = models.forward(model, ready.params, caches, x)
    dy = np.empty_like(y)
    model.loss.evaluate(dy, y, target, 1.0)
    models.backward(model, ready.params, models.per_layer(model, grads), caches, dy)
    weights = {f"{layer.name}.{key}": w for layer, own in zip(model.layers, ready.params, strict=True) for key, w in own.items()}
    slopes = arena.views(grads, model.layout)
    products = [[place.seen(weights[place.name] * slopes[place.name], one.size) for place in one.made] for one in found]
    return [np.sum([part.sum((0, 2), dtype=np.float64) for part in some], axis=0) ** 2 for some in products]


def _activation(ready: Restored, x: Array, target: Array, found: Sequence[Units]) -> list[Array]:
    """Return how much what a unit adds to the next layer varies over the samples: what is constant, a bias can learn.

    Source: An et al., arXiv:2312.11983.
    """
    model, caches, scores = ready.model, models.caches(ready.model), [np.zeros(one.size) for one in found]
    readers = {one.reader: i for i, one in enumerate(found)}
    for i, layer in enumerate(model.layers):
        if layer.name in readers:
            k = readers[layer.name]
            weight = ready.params[i]["weight"].astype(np.float64)
            inputs = x.reshape(-1, x.shape[-1]).var(0, dtype=np.float64)
            rows = np.tile(inputs, len(weight) // len(inputs)) * (weight**2).sum(1)
            scores[k] = rows.reshape(-1, found[k].size, found[k].read.after // weight.shape[1]).sum((0, 2))
        x = models.forward(model, ready.params, caches, x, slice(i, i + 1))
    return scores


# Models that show what their matrices multiply, for methods that learn from it.


Seen = Callable[[str, Array], None]
"""seen(layer, x): called with the rows x that the matrix of a layer is about to multiply."""


def watched(model: Restored, layers: Collection[str], seen: Seen) -> Restored:
    """Return the model, which calls `seen` for the layers of these names whenever it computes."""
    pairs = zip(model.model.layers, model.params, strict=True)
    params: list[Any] = [
        {**own, layer.matrix: _watched(layer, own[layer.matrix], seen)} if layer.name in layers else own for layer, own in pairs
    ]
    return model._replace(params=params)


def _watched(layer: Layer, weight: Array, seen: Seen) -> Multiply:
    def multiply(x: Array, bias: Array | None) -> Array:
        seen(layer.name, x)
        return multiplied(x, weight, weight.shape[0 if layer.transposed else 1], layer.transposed, bias)

    return multiply
