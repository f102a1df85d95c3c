"""Models that show what their matrices multiply, for methods that learn from it."""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Any

from hpcai.core.xp import Array
from hpcai.inference.model import Restored
from hpcai.nn.layers import Layer, Multiply, multiplied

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
