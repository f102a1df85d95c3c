"""An agent's networks: hpcai models or PyTorch modules, with parameters in its flat buffer."""

from __future__ import annotations

import contextlib
import functools
import itertools
from collections.abc import Callable, Sequence
from math import prod, sqrt
from typing import Any, NamedTuple

import numpy as np

from hpcai.common import arena
from hpcai.common.text import one_line, short_repr
from hpcai.common.xp import Array
from hpcai.errors import UsageError
from hpcai.nn import layers, losses, models
from hpcai.nn.external_model import is_external, is_module
from hpcai.nn.layers import Layer, Parameter, Params

MAX_WIDTH = 1 << 14
LAST_POLICY_GAIN = 0.01
"""The factor of the initial parameters in the last layer of a policy's MLP (see `_mlp`)."""

Passes = tuple[Callable[[Array], Array], Callable[[Array], object]]
"""forward(x) -> y, and backward(dy), which writes the gradients of the last forward pass."""


class Network(NamedTuple):
    """A policy or value network, independent of the library that computes it.

    Attributes:
        layout: of its parameters in a flat array.
        initial: their initial values.
        kinds: of its layers, by which a checkpoint recognizes it.
        bind: bind(params, grads) returns the passes on these flat arrays. If grads is None, only
            forward may be called.
        one_thread: a context in which its library sums in a fixed order.
        store: store(params) copies trained values into the user's object.
    """

    layout: arena.Layout
    initial: Array
    kinds: list[str]
    bind: Callable[[Array, Array | None], Passes]
    one_thread: Callable[[], contextlib.AbstractContextManager[None]] = contextlib.nullcontext
    store: Callable[[Array], None] = lambda params: None


def network(role: str, source: Any, inputs: tuple[int, ...], outputs: int, seed: int) -> Network:
    """Return the network of hidden widths, layers, a model or a module. role: "policy" or "value".

    Raises: UsageError for other objects, and for a network that does not map `inputs` to `outputs`.
    """
    if isinstance(source, (list, tuple)) and not isinstance(source, (models.Model, Layer)):
        if all(type(part) is int and 0 < part <= MAX_WIDTH for part in source):
            source = _mlp(inputs, source, outputs, LAST_POLICY_GAIN if role == "policy" else 1.0)
        if all(isinstance(part, Layer) for part in source):
            source = models.sequential(
                role, *source, loss=losses.mean_squared_error(), inputs=inputs
            )
    if is_module(source):
        from hpcai.torch.fit import modules

        built = Network(*modules.on_flat_arrays(source))
    elif isinstance(source, models.Model) and not is_external(source):
        built = _from_model(source, seed)
    else:
        raise UsageError(
            f"{role}: expected hidden widths from 1 to {MAX_WIDTH:,} such as (64, 64), a list of "
            "hpcai.nn's layers, an nn.Model of such layers or a torch.nn.Module, got "
            f"{short_repr(source)}"
        )
    # Check the network by a trial forward pass on 2 observations.
    expected = (
        f"{role}: expected a network from {(2, *inputs)} to {(2, outputs)} for 2 observations"
    )
    try:
        forward, _ = built.bind(built.initial, np.zeros_like(built.initial))
        shape = forward(np.zeros((2, *inputs), np.float32)).shape
    except (TypeError, ValueError, RuntimeError) as error:
        raise UsageError(f"{expected}, got the error: {one_line(error)}") from None
    if not built.layout.size:
        raise UsageError(f"{expected}, got no parameters")
    if shape != (2, outputs):
        raise UsageError(f"{expected}, got outputs of shape {shape}")
    return built


def _mlp(
    inputs: tuple[int, ...], hidden: Sequence[int], outputs: int, last_gain: float
) -> list[Layer]:
    """Return an MLP with ReLU.

    A small last layer makes all actions about equally likely at first (arXiv:2006.05990).
    """
    widths = [prod(inputs), *hidden, outputs]
    mlp = []
    if len(inputs) != 1:
        mlp.append(layers.flatten(inputs))
    for number, (fan_in, fan_out) in enumerate(itertools.pairwise(widths), 1):
        is_last = number > len(hidden)
        gain = last_gain if is_last else 1.0
        weight = Parameter((fan_in, fan_out), gain / sqrt(fan_in), "normal")
        bias = Parameter((fan_out,), gain / sqrt(fan_in))
        mlp.append(layers.matmul(f"linear{number}", weight, bias))
        if not is_last:
            mlp.append(layers.relu(f"relu{number}"))
    return mlp


def _from_model(model: models.Model, seed: int) -> Network:
    """Wrap a model of `hpcai.nn` as an agent's network."""
    is_plain_mlp = all(
        layer.kind in ("linear", "relu") and not layer.transposed for layer in model.layers
    )

    def bind(flat: Array, flat_grads: Array | None) -> Passes:
        """Return forward and backward on these flat arrays; see `Network.bind`."""
        params = models.per_layer(model, flat)
        caches = models.caches(model)
        grads = [] if flat_grads is None else models.per_layer(model, flat_grads)
        if flat_grads is None and is_plain_mlp:
            return functools.partial(_mlp_forward, params), lambda dy: None
        forward = functools.partial(models.forward, model, params, caches)
        backward = functools.partial(models.backward, model, params, grads, caches)
        return forward, backward

    kinds = [
        layer.name if layer.kind in ("", "fork", "join") else layer.kind for layer in model.layers
    ]
    return Network(model.layout, models.initialize(model, seed), kinds, bind)


def _mlp_forward(params: Sequence[Params], x: Array) -> Array:
    """Apply linear layers and ReLUs, without checks and caches.

    These would take most of the time for the few rows of an environment step.
    """
    for arrays in params:
        is_linear = bool(arrays)  # a ReLU has no parameters
        x = np.dot(x, arrays["weight"]) + arrays["bias"] if is_linear else np.maximum(x, 0)
    return x
