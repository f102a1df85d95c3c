"""A language model for packed windows (common/packing.py): each sequence is computed as if alone.

Positions begin anew in each sequence, and attention stays within it. A forward pass without
targets, as in generation, takes each window as one sequence.

On a CPU the caches hold a "packing": layers run for each sequence, and only the rows that the loss
counts get logits. On a GPU the host must not wait for the targets, so no shape may depend on them.
There the caches hold "spans", which the kernels of the plain layers read; all rows get logits, and
the loss skips those without a target.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np

from hpcai import ops
from hpcai.common.xp import Array, namespace
from hpcai.nn import grouped, sequence
from hpcai.nn.layers import (
    Cache,
    Layer,
    Params,
    buffer,
    has_16_bit_support,
    mark_16_bits,
    supports_16_bits,
    takes_16_bits,
)
from hpcai.nn.losses import Loss
from hpcai.nn.models import Model
from hpcai.nn.split import UNSPLIT, Split

ATTENTIONS: dict[str, Callable[..., Layer]] = {
    "attention": sequence.attention,
    "grouped_attention": grouped.attention,
}
"""The attention layers by kind: (name, heads, length) -> the layer for sequences of that length."""


def packed(model: Model, split: Split = UNSPLIT) -> Model:
    """Return a language model for packed windows, with the same parameters."""

    def convert(layer: Layer) -> Layer:
        if layer.kind in ATTENTIONS:
            return _per_sequence_attention(layer)
        if layer.kind == "embedding" and "position" in layer.parameters:
            return _per_sequence_positions(layer, split)
        if layer.matrix == "token":
            return _masked_head(layer)
        return layer

    layers = []
    for layer in model.layers:
        converted = convert(layer)
        if has_16_bit_support(layer):
            supports_16_bits(converted)
        layers.append(converted)
    return model._replace(layers=tuple(layers), loss=_masked_loss(model.loss))


def _masked_loss(loss: Loss) -> Loss:
    """Return the loss whose mean is over the targets that are not negative."""

    def evaluate(dy: Array, y: Array, target: Array, scale: float) -> tuple[float, int]:
        counted = target[target >= 0].reshape(-1, 1) if namespace(target) is np else target
        return loss.evaluate(dy, y, counted, scale)

    def weigh(target: Array) -> Any:
        if namespace(target) is np:
            return (target >= 0).sum()
        return ops.count_targets_into(buffer((1,), target, np.float64), target)[0]

    if takes_16_bits(loss.evaluate):
        mark_16_bits(evaluate)
    return loss._replace(evaluate=evaluate, weigh=weigh, is_packed=True)


def _per_sequence_attention(layer: Layer) -> Layer:
    """Return the attention layer that runs once for each sequence, each with its own cache."""

    def concatenate(parts: list[Array]) -> Array:
        rows = buffer((sum(map(len, parts)), parts[0].shape[1]), parts[0])
        return np.concatenate(parts, out=rows)

    def forward(params: Params, cache: Cache, x: Array) -> Array:
        """Attend within each sequence; cache["each"] keeps its rows, its layer and its cache."""
        if "packing" not in cache or not len(x):
            return layer.forward(params, cache, x)
        make_attention = ATTENTIONS[layer.kind]
        heads = layer.settings["heads"]
        cache["each"] = [
            (rows, make_attention(layer.name, heads, rows.stop - rows.start), {})
            for rows in cache["packing"].sequences
        ]
        return concatenate(
            [
                attention.forward(params, sequence_cache, x[rows])
                for rows, attention, sequence_cache in cache["each"]
            ]
        )

    def backward(params: Params, cache: Cache, dy: Array) -> Array:
        """Run the backward of each sequence's own attention layer, and join the gradients."""
        if "each" not in cache:
            return layer.backward(params, cache, dy)
        return concatenate(
            [
                attention.backward(params, sequence_cache, dy[rows])
                for rows, attention, sequence_cache in cache["each"]
            ]
        )

    return layer._replace(forward=forward, backward=backward)


def _per_sequence_positions(layer: Layer, split: Split) -> Layer:
    """Return the embedding whose positions start from 0 in each sequence."""

    def forward(params: Params, cache: Cache, x: Array) -> Array:
        """Embed the tokens without positions, then add each sequence's positions from 0."""
        if "packing" not in cache:
            return layer.forward(params, cache, x)
        position = params["position"]
        no_positions = np.zeros_like(position[: x.shape[1]])
        y = layer.forward(params | {"position": no_positions}, cache, x)
        if split.place == 0:  # the next layer sums the outputs of the ranks
            for rows in cache["packing"].sequences:
                y[rows] += position[: rows.stop - rows.start]
        return y

    def gradients(params: Params, grads: Params, cache: Cache, dy: Array) -> None:
        """Write the embedding's gradients, and redo that of the positions for each sequence."""
        assert layer.gradients is not None
        layer.gradients(params, grads, cache, dy)
        if "packing" in cache:
            grads["position"][...] = 0
            for rows in cache["packing"].sequences:
                grads["position"][: rows.stop - rows.start] += dy[rows]

    return layer._replace(forward=forward, gradients=gradients)


def _masked_head(head: Layer) -> Layer:
    """Return the head that computes logits only for the rows that have a target."""

    def forward(params: Params, cache: Cache, x: Array) -> Array:
        cache["shape"] = x.shape
        if "packing" in cache:
            x = x[cache["packing"].counted]
        return head.forward(params, cache, x)

    def backward(params: Params, cache: Cache, dy: Array) -> Array:
        if "packing" not in cache:
            return head.backward(params, cache, dy)
        dx = buffer(cache["shape"], dy)
        dx[...] = 0
        dx[cache["packing"].counted] = head.backward(params, cache, dy)
        return dx

    return head._replace(forward=forward, backward=backward)
