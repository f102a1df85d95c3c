"""Low-rank adaptation (LoRA): a frozen model in which some matrices become W + scale * left right.

The adapted model has the factors as its only parameters, so frozen parameters have no gradients and
no optimizer state, and ranks never send them. The factors follow the stored matrix: `left` has its
rows and `right` its columns, whether it is W or W^T.
Source: Hu et al., arXiv:2106.09685.
"""

from __future__ import annotations

from collections.abc import Sequence
from fnmatch import fnmatchcase
from math import prod, sqrt
from typing import Any, NamedTuple

from hpcai import ops
from hpcai.common.text import name_list
from hpcai.common.xp import Array
from hpcai.errors import UsageError
from hpcai.nn import models, token_rows
from hpcai.nn.layers import Cache, Layer, Parameter, Params, apply_linear, buffer
from hpcai.nn.models import Model
from hpcai.nn.split import UNSPLIT, Split

LEFT = "lora_left"
RIGHT = "lora_right"
"""The names of the factors among a layer's parameters."""


class Adapters(NamedTuple):
    """The settings of LoRA.

    Attributes:
        rank: of the trained term.
        alpha: the term's scale is alpha / rank.
        targets: patterns for the names of layers, in full or after the last "/". Empty: all linear
            layers except a language model's head.
        tokens: the tokens whose rows of the embedding and the head are trained too.
        convolutions: whether these count as linear layers, as in an fcn, which has no others.
    """

    rank: int
    alpha: float
    targets: tuple[str, ...] = ()
    tokens: tuple[int, ...] = ()
    convolutions: bool = False

    @property
    def scale(self) -> float:
        """The factor of the trained term."""
        return self.alpha / self.rank

    def adapts(self, layer: Layer) -> bool:
        """Return whether this layer gets an adapter."""
        patterns = self.targets or ("*",)
        return self.is_linear(layer) and any(_matches(layer, pattern) for pattern in patterns)

    def is_linear(self, layer: Layer) -> bool:
        """Return whether a layer could get an adapter."""
        has_matrix = layer.matrix == "weight" and layer.shares_parameters_with is None
        return has_matrix and (self.convolutions or layer.kind != "conv2d")


def _matches(layer: Layer, pattern: str) -> bool:
    return fnmatchcase(layer.name, pattern) or fnmatchcase(layer.name.rpartition("/")[2], pattern)


def check(model: Model, adapters: Adapters) -> None:
    """Raise UsageError if a target matches no layer, or the rank exceeds that of every matrix."""
    linear = [layer for layer in model.layers if adapters.is_linear(layer)]
    if not linear:
        raise UsageError(
            f"--lora-rank is for linear layers, and model {model.name} has none; leave it out"
        )
    names = list(dict.fromkeys(layer.name.rpartition("/")[2] for layer in linear))
    for pattern in adapters.targets:
        if not any(_matches(layer, pattern) for layer in linear):
            raise UsageError(
                f"--lora-targets: expected some of {name_list(names)}, or a pattern such as "
                f"{linear[0].name[:-1]}*, got {pattern}"
            )
    weights = [layer.parameters["weight"] for layer in linear if adapters.adapts(layer)]
    shapes = [weight.full_shape or weight.shape for weight in weights]
    max_rank = max(min(prod(shape[:-1]), shape[-1]) for shape in shapes)
    if adapters.rank > max_rank:
        raise UsageError(
            f"--lora-rank: expected at most {max_rank}, the largest rank of the matrices, got "
            f"{adapters.rank}"
        )


def adapted(
    model: Model, adapters: Adapters, frozen: Sequence[Params] | None = None, split: Split = UNSPLIT
) -> Model:
    """Return the model whose only parameters are those of its adapters.

    frozen: the values of each layer's parameters; without them the result only describes the
    adapters.
    """
    values = frozen or [{} for _ in model.layers]
    layers = [
        _adapt_layer(layer, params, adapters, split)
        for layer, params in zip(model.layers, values, strict=True)
    ]
    return models.sequential(model.name, *layers, loss=model.loss)


def numbered_like(part: Model, full_model: Model) -> Model:
    """Return a part of an adapted model, with its parameters numbered as in the full model."""
    numbers = dict(zip(models.parameters(full_model), full_model.numbers, strict=True))
    for layer in full_model.layers:
        for key in layer.parameters:  # the last stage of a pipeline has its own copy of tied rows
            numbers[f"{layer.name}.{key}"] = numbers[layer.slot_name(key)]
    return part._replace(numbers=tuple(numbers[name] for name in models.parameters(part)))


def _adapt_layer(layer: Layer, frozen: Params, adapters: Adapters, split: Split) -> Layer:
    """Return the layer frozen, with an adapter or with trained token rows if it gets any."""
    if adapters.adapts(layer) and layer.kind == "conv2d":
        return _with_adapted_kernel(layer, frozen, adapters)
    if adapters.adapts(layer):
        return _with_adapter(layer, frozen, adapters, split)
    if adapters.tokens and token_rows.has_token_rows(layer):
        return token_rows.with_trained_rows(layer, frozen, adapters.tokens, split)
    return _freeze(layer, frozen)


def _freeze(layer: Layer, frozen: Params) -> Layer:
    """Return a layer without parameters that computes as `layer` does with the values `frozen`."""
    if not layer.parameters:
        return layer
    return layer._replace(
        parameters={},
        forward=lambda params, cache, x: layer.forward(frozen, cache, x),
        backward=lambda params, cache, dy: layer.backward(frozen, cache, dy),
        gradients=None,
        shares_parameters_with=None,
        matrix="",
    )


def _splits_columns(layer: Layer) -> bool:
    """Return whether ranks split a layer's matrix between columns; else between rows, if at all."""
    weight = layer.parameters["weight"]
    return len(weight.part) == len(weight.full_shape or weight.shape)


def _factors(layer: Layer, rank: int) -> dict[str, Parameter]:
    """Describe a layer's factors. As in PEFT, A begins uniform in +-1/sqrt(inputs), and B as 0."""
    weight = layer.parameters["weight"]
    *rows, columns = weight.full_shape or weight.shape
    if _splits_columns(layer):
        left = Parameter((*rows, rank), 1 / sqrt(prod(rows)))
        right = Parameter((rank, weight.shape[1]), 0.0, "constant", (rank, columns), weight.part)
        return {LEFT: left, RIGHT: right}
    full_shape = weight.full_shape and (*rows, rank)
    left = Parameter((weight.shape[0], rank), 0.0, "constant", full_shape, weight.part)
    right = Parameter((rank, columns), 0.0, "constant")
    if layer.transposed:
        return {LEFT: left, RIGHT: right._replace(scale=1 / sqrt(columns), initial="uniform")}
    return {LEFT: left._replace(scale=1 / sqrt(prod(rows)), initial="uniform"), RIGHT: right}


def _with_adapter(layer: Layer, frozen: Params, adapters: Adapters, split: Split) -> Layer:
    """Return a linear layer that computes x W + scale * x A B.

    A is (inputs, rank) and B is (rank, outputs). If the layer applies an activation, its backward
    must leave the gradient of the pre-activation in the cache, as "dz".
    """
    weight = layer.parameters["weight"]
    splits_columns = _splits_columns(layer)
    splits_rows = weight.full_shape is not None and not splits_columns

    def a_and_b(factors: Params) -> tuple[Array, Array]:
        if layer.transposed:
            return factors[RIGHT].T, factors[LEFT].T
        return factors[LEFT], factors[RIGHT]

    def forward(params: Params, cache: Cache, x: Array) -> Array:
        """Run the frozen layer, with x W + scale * x A B in place of its product x W."""
        a, b = a_and_b(params)
        cache.pop("lora dh", None)  # else `shared_gradients` would return stale values

        def multiply(x: Array, bias: Array | None) -> Array:
            y = apply_linear(x, frozen["weight"], b.shape[1], layer.transposed, bias)
            cache["lora x"] = x
            cache["lora h"] = _matmul(x, a, adapters.scale)
            return ops.fold_into(y, _matmul(cache["lora h"], b), "sum")

        adapted_params: dict[str, Any] = {**frozen, "weight": multiply}
        return layer.forward(adapted_params, cache, x)

    def shared_gradients(params: Params, cache: Cache, dy: Array) -> tuple[Array, Array]:
        """Return dz, the gradient of the pre-activation, and dh, the gradient of x A.

        The first call computes them, and the frozen term's gradient of x.
        """
        if "lora dh" not in cache:
            cache["lora dx"] = layer.backward(frozen, cache, dy)
            _, b = a_and_b(params)
            # Ranks that join their outputs get the gradient of all columns.
            cache["lora dz"] = dy[weight.part] if layer.kind == "joined" else cache.get("dz", dy)
            cache["lora dh"] = _matmul(cache["lora dz"], b.T, adapters.scale)
            if splits_columns:
                split.sum_into(cache["lora dh"])
        return cache["lora dz"], cache["lora dh"]

    def gradients(params: Params, grads: Params, cache: Cache, dy: Array) -> None:
        """Write the gradients of both factors. h is scale * x A, and dh the gradient of x A."""
        dz, dh = shared_gradients(params, cache, dy)
        x = cache["lora x"]
        h = cache["lora h"]
        if layer.transposed:
            ops.matmul_into(grads[LEFT], dz.T, h)
            ops.matmul_into(grads[RIGHT], dh.T, x)
        else:
            ops.matmul_into(grads[LEFT], x.T, dh)
            ops.matmul_into(grads[RIGHT], h.T, dz)
        if splits_rows:  # each rank has the terms of its rows of the matrix
            split.sum_into(grads[RIGHT])

    def backward(params: Params, cache: Cache, dy: Array) -> Array:
        _, dh = shared_gradients(params, cache, dy)
        a, _ = a_and_b(params)
        return ops.fold_into(cache.pop("lora dx"), _matmul(dh, a.T), "sum")

    factors = _factors(layer, adapters.rank)
    return layer._replace(
        parameters=factors,
        forward=forward,
        backward=backward,
        gradients=gradients,
        matrix="",
        kind="",
    )


def _with_adapted_kernel(layer: Layer, frozen: Params, adapters: Adapters) -> Layer:
    """Return a convolution with the kernel W + scale * A B, which is small beside the images."""

    def merged(params: Params) -> Params:
        weight = _matmul(params[LEFT], params[RIGHT], adapters.scale)
        return {**frozen, "weight": ops.fold_into(weight, frozen["weight"], "sum")}

    def gradients(params: Params, grads: Params, cache: Cache, dy: Array) -> None:
        assert layer.gradients is not None
        full = {key: buffer(array.shape, array) for key, array in frozen.items()}
        layer.gradients(merged(params), full, cache, dy)
        dw = ops.scale_into(full["weight"], full["weight"], adapters.scale)
        ops.matmul_into(grads[LEFT], dw, params[RIGHT].T)
        ops.matmul_into(grads[RIGHT], params[LEFT].T, dw)

    return layer._replace(
        parameters=_factors(layer, adapters.rank),
        forward=lambda params, cache, x: layer.forward(merged(params), cache, x),
        backward=lambda params, cache, dy: layer.backward(merged(params), cache, dy),
        gradients=gradients,
        matrix="",
        kind="",
    )


def _matmul(x: Array, matrix: Array, scale: float = 1.0) -> Array:
    y = ops.matmul_into(buffer((len(x), matrix.shape[1]), x), x, matrix)
    return y if scale == 1 else ops.scale_into(y, y, scale)
