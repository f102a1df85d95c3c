"""Wrappers of the layers that a user has written, so that a common slip cannot train wrongly."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import numpy as np

from hpcai.common.xp import Array, namespace, to_host
from hpcai.errors import UsageError
from hpcai.nn.layers import Cache, Layer, Params, mark_16_bits, takes_16_bits
from hpcai.nn.models import Model
from hpcai.nn.split import Split

TOLERANCE = 1e-3
"""Outputs that differ by less than this differ by rounding, as on other processors."""


def _is_own(function: Callable[..., Any] | None) -> bool:
    module = getattr(function, "__module__", None) or ""
    return function is not None and not module.startswith("hpcai.")


def with_fresh_gradients(model: Model) -> Model:
    """Return the model whose own layers may also add to `grads`, fill a part, or return a dict."""
    # A tied layer must find in `grads` what the other layer has written in this step.
    tied = {layer.shares_parameters_with for layer in model.layers}
    layers = [
        _with_fresh_gradients(layer, is_tied=layer.name in tied)
        if _is_own(layer.gradients)
        else layer
        for layer in model.layers
    ]
    return model._replace(layers=tuple(layers))


def _with_fresh_gradients(layer: Layer, is_tied: bool) -> Layer:
    own: Any = layer.gradients

    def gradients(params: Params, grads: Params, cache: Cache, dy: Array) -> None:
        views = list(grads.values())
        if not is_tied:
            for view in views:
                view[...] = 0
        returned = own(params, grads, cache, dy)
        if isinstance(returned, Mapping):
            grads.update(returned)
        # A function such as np.sum returns its `out=`.
        is_used = isinstance(returned, Mapping) or any(returned is view for view in views)
        if not (returned is None or is_used) or len(grads) != len(views):
            raise UsageError(
                f"layer {layer.name!r}: expected `gradients` to write only "
                f"grads[NAME][...] for {', '.join(layer.parameters)}, and to return nothing; got "
                f"the names {', '.join(grads)} and a result of type {type(returned).__name__}"
            )

    return layer._replace(gradients=mark_16_bits(gradients) if takes_16_bits(own) else gradients)


def compared_between_ranks(layer: Layer, split: Split) -> Layer:
    """Return an own layer whose first output in training must be equal on all ranks of a split.

    Each rank runs it on the same rows. If they draw other random numbers, the parts of the split
    layers get the gradients of different models.
    """
    if not _is_own(layer.forward):
        return layer
    is_compared = False

    def forward(params: Params, cache: Cache, x: Array) -> Array:
        nonlocal is_compared
        y = layer.forward(params, cache, x)
        if is_compared or cache.get("moment") is None:
            return y
        is_compared = True
        xp = namespace(y)
        largest = to_host(split.max_into(y.astype(np.float32, order="C")))
        is_equal = np.allclose(largest, to_host(y), TOLERANCE, TOLERANCE, equal_nan=True)
        if split.max_into(xp.full(1, not is_equal, np.float32))[0]:
            raise UsageError(
                f"--mesh tp={split.parts}: expected the same output of layer {layer.name!r} on "
                "each rank, got different ones; draw its random numbers from a generator with a "
                "fixed seed, which the model's function creates"
            )
        return y

    if takes_16_bits(layer.forward):
        mark_16_bits(forward)
    return layer._replace(forward=forward)
