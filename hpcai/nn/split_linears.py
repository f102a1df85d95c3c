"""Tensor parallelism for any model: ranks split its linear layers, and all run the other layers.

Of two linear layers with only ReLU or GELU between them, the first is column-parallel and the
second row-parallel, which takes one all-reduce in each direction. Any other linear layer is
column-parallel, and the ranks join its output. Source: Shoeybi et al., arXiv:1909.08053.
"""

from __future__ import annotations

from hpcai.common.xp import Array, namespace
from hpcai.errors import UsageError
from hpcai.nn import layers, models
from hpcai.nn.layers import Cache, Layer, Parameter, Params
from hpcai.nn.models import ALL, Model
from hpcai.nn.own_layers import compared_between_ranks
from hpcai.nn.split import Split


def with_split_linears(model: Model, split: Split) -> Model:
    """Return this rank's part of a model. Raises: UsageError if no layer can be split."""
    if split.parts == 1:
        return model
    parts = list(model.layers)
    tied = {name for one in parts for name in (one.shares_parameters_with, one.shares_cache_with)}
    linears = [i for i, layer in enumerate(parts) if _is_plain(layer) and layer.name not in tied]
    while linears:
        i = linears.pop(0)
        if parts[i].parameters["weight"].shape[1] < split.parts:
            continue
        is_paired = bool(linears) and all(
            _is_built_in(layer, "relu", "gelu") and layer.name not in tied
            for layer in parts[i + 1 : linears[0]]
        )
        parts[i] = _column_parallel(parts[i], split)
        if is_paired:
            second = linears.pop(0)
            parts[second] = _row_parallel(parts[second], split)
        else:
            parts[i] = _with_whole_output(parts[i], split)
    if all(part is layer for part, layer in zip(parts, model.layers, strict=True)):
        raise UsageError(
            f"--mesh tp={split.parts} expected an nn.linear with {split.parts} or more outputs to "
            f"split, and model {model.name} has none; take dp or pp, or --zero 3 to save memory"
        )
    parts = [compared_between_ranks(layer, split) for layer in parts]
    return models.sequential(model.name, *parts, loss=model.loss)._replace(numbers=model.numbers)


def _is_built_in(layer: Layer, *kinds: str) -> bool:
    """Return whether a layer is of one of these kinds, and no function of it was replaced."""
    functions = layers.functions_of(layer)
    is_unchanged = all(getattr(one, "__module__", "") == layers.__name__ for one in functions)
    return layer.kind in kinds and is_unchanged and layers.has_16_bit_support(layer)


def _is_plain(layer: Layer) -> bool:
    """Return whether a layer computes x W + b, with parameters of its own that hpcai draws."""
    return (
        _is_built_in(layer, "linear")
        and layer.gradients is not None
        and layer.matrix == "weight"
        and not (layer.transposed or layer.shares_parameters_with or layer.shares_cache_with)
        and all(p.initial != "given" and not p.full_shape for p in layer.parameters.values())
    )


def _share(parameter: Parameter, axis: int, split: Split) -> Parameter:
    """Return this rank's part of a parameter along an axis."""
    shape = list(parameter.shape)
    share = split.share(shape[axis])
    shape[axis] = share.stop - share.start
    part = (*[ALL] * axis, share)
    return parameter._replace(shape=tuple(shape), full_shape=parameter.shape, part=part)


def _column_parallel(layer: Layer, split: Split) -> Layer:
    """Return the layer that takes all inputs, and computes this rank's share of the outputs."""
    bias = layer.parameters.get("bias")
    weight = _share(layer.parameters["weight"], 1, split)
    local = layers.matmul(layer.name, weight, bias and _share(bias, 0, split))

    def backward(params: Params, cache: Cache, dy: Array) -> Array:
        return split.sum_into(local.backward(params, cache, dy))

    return layers.supports_16_bits(local._replace(backward=backward, kind="column_parallel"))


def _row_parallel(layer: Layer, split: Split) -> Layer:
    """Return the layer that takes this rank's share of the inputs, and computes all outputs."""
    weight = _share(layer.parameters["weight"], 0, split)
    local = layers.matmul(layer.name, weight, layer.parameters.get("bias"), split.place == 0)

    def forward(params: Params, cache: Cache, x: Array) -> Array:
        return split.sum_into(local.forward(params, cache, x))

    return layers.supports_16_bits(local._replace(forward=forward, kind="row_parallel"))


def _with_whole_output(layer: Layer, split: Split) -> Layer:
    """Return a column-parallel layer whose output has the columns of all ranks."""
    weight = layer.parameters["weight"]
    _, outputs = weight.full_shape or weight.shape

    def forward(params: Params, cache: Cache, x: Array) -> Array:
        share = layer.forward(params, cache, x)
        y = namespace(x).zeros((len(x), outputs), share.dtype)
        y[weight.part] = share
        return split.sum_into(y)

    def backward(params: Params, cache: Cache, dy: Array) -> Array:
        return layer.backward(params, cache, dy[weight.part].copy())

    def gradients(params: Params, grads: Params, cache: Cache, dy: Array) -> None:
        assert layer.gradients is not None
        layer.gradients(params, grads, cache, dy[weight.part].copy())

    whole = layer._replace(forward=forward, backward=backward, gradients=gradients, kind="joined")
    return layers.supports_16_bits(whole)
