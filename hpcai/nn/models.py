"""Models: a sequence of layers and a loss, with parameters in one flat buffer."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator, Sequence
from math import prod
from typing import Any, Literal, NamedTuple, Protocol

import numpy as np

from hpcai import ops
from hpcai.common import arena, progress
from hpcai.common.xp import Array, namespace
from hpcai.errors import UsageError
from hpcai.nn import fusion, layers, losses
from hpcai.nn.layers import Cache, Layer, Parameter, Params
from hpcai.nn.losses import Loss
from hpcai.nn.sequence import BatchPosition, seeded
from hpcai.ops import random

ALL = slice(None)

PRECISIONS = (np.dtype(np.float32), np.dtype(np.float64))
"""The dtypes in which layers compute."""

MAX_COLOR_CHANNELS = 4
"""An image is probably channels-first if only its first dim, not its last, is at most this long."""


class GradientViews(Protocol):
    """Where a backward pass writes: each layer's gradients by name, as `per_layer` returns them."""

    def __getitem__(self, i: int, /) -> Params:
        """Return the arrays for layer i's gradients."""


class Model(NamedTuple):
    """Layers applied in order, a loss, and the layout of the parameters in a flat buffer.

    numbers: for each parameter in the layout's order, its index in the full model; this decides
    initial values.
    """

    name: str
    layers: tuple[Layer, ...]
    loss: Loss
    layout: arena.Layout
    numbers: tuple[int, ...]


def sequential(
    name: str, *parts: Layer, loss: Loss, inputs: tuple[int, ...] | None = None
) -> Model:
    """Return a model of layers.

    Its parameters are called layer.parameter. Layers without parameters may share a name.

    inputs: the shape of a sample, `data.shape`. Layers that were given no input size then get it
    from the layer before.

    Raises: UsageError for a part that is not a layer, for two layers of the same name if one has
        parameters, and if a layer does not accept the inferred shape.
    """
    for layer in parts:
        if not isinstance(layer, Layer):
            raise UsageError(
                f"a part of the model is {type(layer).__name__}; expected a layer, such as "
                "nn.linear(name, 2, 8)"
            )
    if any(layer.build for layer in parts):
        from hpcai.nn import shapes

        parts = seeded(shapes.inferred(parts, inputs), 0)
    parts = _with_unique_names(parts)
    slots = {slot: p.shape for slot, p in _owned_parameters(parts).items()}
    return Model(name, parts, loss, arena.layout(slots), tuple(range(len(slots))))


def _with_unique_names(parts: Sequence[Layer]) -> tuple[Layer, ...]:
    """Return the layers, with a number appended to each repeated name."""
    by_name = dict[str, Layer]()
    for layer in parts:
        if layer.name in by_name and layer.kind == "fork":
            raise UsageError(
                f"two residual blocks are called {layer.name.removesuffix('/fork')!r}; give them "
                "different names"
            )
        if layer.name in by_name and (layer.parameters or by_name[layer.name].parameters):
            raise UsageError(
                f"two layers are called {layer.name!r}; give them different names: checkpoints "
                "store parameters by name"
            )
        number = 2
        name = layer.name
        while name in by_name:
            name = f"{layer.name}-{number}"
            number += 1
        by_name[name] = layer if name == layer.name else layer._replace(name=name)
    return tuple(by_name.values())


def _owned_parameters(parts: Sequence[Layer]) -> dict[str, Parameter]:
    """Return the parameters that the layers own, by their names in the layout."""
    return {
        layer.slot_name(key): p
        for layer in parts
        if layer.shares_parameters_with is None
        for key, p in layer.parameters.items()
    }


def parts(model: Model, spans: Sequence[slice]) -> Model:
    """Return the layers in these spans as a separate model.

    A layer that shares the parameters of a layer outside gets its own parameters, with the same
    initial values.
    """
    number_by_name = dict(zip(_owned_parameters(model.layers), model.numbers, strict=True))
    selected = [layer for span in spans for layer in model.layers[span]]
    names = {layer.name for layer in selected}
    kept = []
    numbers = []
    for layer in selected:
        if layer.shares_parameters_with not in names:
            numbers += [number_by_name[layer.slot_name(key)] for key in layer.parameters]
            layer = layer._replace(shares_parameters_with=None)
        kept.append(layer)
    return sequential(model.name, *kept, loss=model.loss)._replace(numbers=tuple(numbers))


def tied_copy_name(model: Model, full_model: Model) -> str | None:
    """Return the name of the tied parameter that `model`, a part of `full_model`, copies."""
    tied = {layer.name for layer in full_model.layers if layer.shares_parameters_with}
    for layer in model.layers:
        if layer.name in tied and not layer.shares_parameters_with:
            for key in layer.parameters:
                return f"{layer.name}.{key}"
    return None


def softmax(inputs: tuple[int, ...], outputs: int, loss: Loss) -> Model:
    """Return multinomial logistic regression: one linear layer."""
    return sequential(
        "softmax",
        layers.flatten(inputs),
        layers.linear("linear1", prod(inputs), outputs),
        loss=loss,
    )


def mlp(
    inputs: tuple[int, ...],
    outputs: int,
    loss: Loss,
    hidden: Sequence[int],
    activation: str = "relu",
) -> Model:
    """Return a multilayer perceptron.

    Args:
        hidden: the widths of the hidden layers.
        activation: after each hidden layer, "relu" or "gelu".
    """
    widths = [prod(inputs), *hidden]
    parts = [layers.flatten(inputs)]
    for i, (fan_in, fan_out) in enumerate(itertools.pairwise(widths), start=1):
        parts += [layers.linear(f"linear{i}", fan_in, fan_out), _activation(activation, i)]
    parts.append(layers.linear(f"linear{len(widths)}", widths[-1], outputs))
    return sequential("mlp", *parts, loss=loss)


def cnn(
    inputs: tuple[int, ...],
    outputs: int,
    loss: Loss,
    channels: Sequence[int] = (32, 64),
    width: int = 128,
    image_channels: Literal["last", "first"] | None = None,
) -> Model:
    """Return a CNN: stages of 3x3 convolution, 2x2 max pooling and ReLU, then one hidden layer.

    Args:
        inputs: (height, width) or (height, width, channels); with image_channels="first",
            (channels, height, width).
        channels: the output channels of each stage.
        width: the units of the hidden layer.
    Raises: UsageError below 2**len(channels) pixels of height or width; if image_channels is None,
        also if channels seem to come first.
    """
    image_layer, (h, w, c) = as_images("cnn", inputs, image_channels, 2 ** len(channels))
    parts = [image_layer]
    for i, stage_channels in enumerate(channels, start=1):
        parts += [
            layers.conv2d(f"conv{i}", c, stage_channels),
            layers.max_pool(f"pool{i}"),
            layers.relu(f"relu{i}"),
        ]
        h = h // 2
        w = w // 2
        c = stage_channels
    parts += [
        layers.flatten((h, w, c)),
        layers.linear("linear1", h * w * c, width),
        layers.relu("relu"),
        layers.linear("linear2", width, outputs),
    ]
    return sequential("cnn", *parts, loss=loss)


def as_images(
    model: str,
    inputs: tuple[int, ...],
    image_channels: Literal["last", "first"] | None,
    min_side: int,
) -> tuple[Layer, tuple[int, int, int]]:
    """Return the layer that reads samples as images, and their height, width and channels.

    Raises: UsageError if a side has fewer than `min_side` pixels; if image_channels is None, also
        if channels seem to come first.
    """
    if len(inputs) == 2:
        shape = (*inputs, 1)
    elif len(inputs) == 3:
        shape = inputs
    else:
        shape = (0, 0, 0)  # not an image: refused below as too small
    channels_first = image_channels == "first" and len(inputs) == 3
    if image_channels is None and shape[0] <= MAX_COLOR_CHANNELS < shape[2]:
        raise UsageError(
            f"model {model}: rows of shape {inputs} look like (channels, height, width); use "
            f"--image-channels first, or --image-channels last if images are {shape[0]} pixels "
            "high"
        )
    h, w, c = (*shape[1:], shape[0]) if channels_first else shape
    if min(h, w) < min_side:
        raise UsageError(
            f"model {model} needs images of at least {min_side} pixels a side, but rows of this "
            f"data have shape {inputs}; use --model mlp"
        )
    if channels_first:
        return layers.channels_last("image", (c, h, w)), (h, w, c)
    return layers.reshape("image", (h, w, c)), (h, w, c)


def with_seed(model: Model, seed: int) -> Model:
    """Return the model whose `dropout(rate)` layers draw their masks from this seed."""
    return model._replace(layers=seeded(model.layers, seed))


def _activation(kind: str, i: int) -> Layer:
    return layers.gelu(f"gelu{i}") if kind == "gelu" else layers.relu(f"relu{i}")


def initialize(model: Model, seed: int, dtype: Any = np.float32) -> Array:
    """Return the initial parameters, (layout.size,), which are equal on all ranks.

    They depend only on the seed and each parameter's number. A parameter is drawn in full, so that
    its values do not depend on how ranks split it.
    """
    flat = np.zeros(model.layout.size, dtype)
    views = arena.views(flat, model.layout)
    specs = _owned_parameters(model.layers)
    for view, parameter, number in zip(views.values(), specs.values(), model.numbers, strict=True):
        shape = parameter.full_shape or parameter.shape
        rng = random.generator(seed, number)
        for values in initial_values(parameter, rng, max(1, prod(shape))):
            view[...] = values.reshape(shape)[parameter.part].reshape(parameter.shape)
    return flat


def initial_values(parameter: Parameter, rng: np.random.Generator, window: int) -> Iterator[Array]:
    """Yield the initial values of the full parameter, flat, in windows of so many elements."""
    shape = parameter.full_shape or parameter.shape
    whole = None
    if parameter.initial == "given":
        whole = _broadcast_flat(parameter.values, shape)
    elif parameter.initial.startswith("isotropic"):
        side = int(parameter.initial.split()[1])
        near, far = np.sort(np.abs(np.indices((side, side)) - side // 2), 0)
        kernel = rng.uniform(-parameter.scale, parameter.scale, shape)
        whole = kernel.reshape(side, side, -1)[near, far].reshape(-1)
    scales = _broadcast_flat(parameter.scale, shape) if np.ndim(parameter.scale) else None
    for start in range(0, prod(shape), window):
        count = min(window, prod(shape) - start)
        scale = parameter.scale if scales is None else scales[start : start + count]
        if whole is not None:
            yield whole[start : start + count]
        elif parameter.initial == "constant":
            yield np.full(count, scale)
        elif parameter.initial == "normal":
            yield scale * rng.standard_normal(count)
        else:
            yield rng.uniform(-scale, scale, count)


def _broadcast_flat(values: Any, shape: tuple[int, ...]) -> Array:
    """Return the elements of an array of this shape to which `values` were assigned."""
    values = np.asarray(values)
    if values.shape == shape:  # no copy of a large array
        return values.reshape(-1)
    array = np.empty(shape, values.dtype)
    array[...] = values
    return array.reshape(-1)


def parameters(model: Model) -> dict[str, Parameter]:
    """Return the description of each array of the layout, by name."""
    return _owned_parameters(model.layers)


def pieces(
    model: Model, full_model: Model
) -> list[tuple[str, tuple[int, ...], list[tuple[int, int]], int]]:
    """Locate each array of `model`, a part of `full_model`, in the full model.

    Returns: for each array the full array's name and shape, the piece's (start, stop) in each dim,
        and its offset in the flat buffer.
    """
    by_number = dict(zip(full_model.numbers, parameters(full_model), strict=True))
    boxes = []
    specs = parameters(model).values()
    for parameter, number, slot in zip(specs, model.numbers, model.layout.slots, strict=True):
        shape = parameter.full_shape or parameter.shape
        uncut_dims = len(shape) - len(parameter.part)
        cuts = parameter.part + (ALL,) * uncut_dims
        box = [cut.indices(n)[:2] for cut, n in zip(cuts, shape, strict=True)]  # without the step
        boxes.append((by_number[number], shape, box, slot.start))
    return boxes


def per_layer(model: Model, flat: Array) -> list[Params]:
    """Return for each layer the views of its parameters (or gradients) in `flat`, by name."""
    views = arena.views(flat, model.layout)
    return [
        {key: views[layer.slot_name(key)] for key in layer.parameters} for layer in model.layers
    ]


def starts(model: Model) -> list[int]:
    """Return the offset of each layer's parameters in the flat buffer.

    A layer that owns no parameters gets the end of the buffer.
    """
    offsets = {slot.name: slot.start for slot in model.layout.slots}
    first_names = (f"{layer.name}.{next(iter(layer.parameters), '')}" for layer in model.layers)
    return [offsets.get(name, model.layout.size) for name in first_names]


def caches(model: Model) -> list[Cache]:
    """Return an empty cache for each layer; layers that share a cache get the same one."""
    by_owner: dict[str, Cache] = {}
    return [
        by_owner.setdefault(layer.shares_cache_with or layer.name, {}) for layer in model.layers
    ]


def forward(
    model: Model,
    params: Sequence[Params],
    caches: list[Cache],
    x: Array,
    span: slice = ALL,
    moment: BatchPosition | None = None,
    target: Array | None = None,
    spans: Array | None = None,
    for_backward: bool = True,
) -> Array:
    """Return the predictions (b, outputs) for a batch x (b, ...).

    Args:
        caches: get the arrays that backward needs.
        x: samples of f64 or f32 are converted to the precision of the parameters.
        span: run only these layers; x is then their input, and the result their output.
        moment: in training, the position of the batch; None in evaluation.
        target: the batch's targets, which packed windows need.
        spans: (b, context, 2), the result of `ops.spans_into` for targets on a GPU. Passing it
            saves a kernel launch.
        for_backward: False empties each cache after its last layer, to save memory.
    """
    packing = _packing(target, spans) if model.loss.is_packed and target is not None else {}
    indices = range(*span.indices(len(model.layers)))
    if indices.start == 0:
        x = _cast_like_parameters(x, params)
    fused = fusion.fused(model.layers, caches, indices, x)
    last_user = {} if for_backward else {id(caches[i]): i for i in indices}
    for i in indices:
        caches[i]["moment"] = moment
        caches[i].update(packing)
        x = fused[i].forward(params[i], caches[i], x)
        progress.note_layer()
        if last_user.get(id(caches[i])) == i:
            caches[i].clear()
    return x


def _packing(target: Array, spans: Array | None) -> Cache:
    """Return the cache entries that describe packed windows to the layers; see packed.py."""
    from hpcai.common.packing import packing_of

    if namespace(target) is np:
        return {"packing": packing_of(target)}
    if spans is None:
        spans = ops.spans_into(layers.buffer((target.size, 2), target, np.int32), target)
    return {"spans": spans.reshape(target.size, 2)}


def _cast_like_parameters(x: Array, params: Sequence[Params]) -> Array:
    """Return samples in the parameters' precision, and make images contiguous."""
    if x.dtype not in PRECISIONS or namespace(x) is not np:
        return x
    dtypes = (getattr(array, "dtype", None) for arrays in params for array in arrays.values())
    dtype = next(dtypes, None)
    if dtype not in PRECISIONS:
        dtype = x.dtype
    if dtype != x.dtype or x.ndim > 2:
        return np.ascontiguousarray(x, dtype)
    return x


def backward(
    model: Model,
    params: Sequence[Params],
    grads: GradientViews,
    caches: list[Cache],
    dy: Array,
    filled: Callable[[int], None] = lambda layer: None,
    span: slice = ALL,
    *,
    need_input_grad: bool = False,
    deferred: list[tuple[int, Array]] | None = None,
) -> Array:
    """Write the gradients of the parameters into `grads`, from the last layer to the first.

    Args:
        filled: is called with a layer's index when its gradients are written.
        span: run only these layers.
        need_input_grad: also compute and return the gradient of the input.
        deferred: compute no gradients of parameters, but append each layer's index and dy to this
            list, for `gradients`. Without `deferred`, the caches are emptied along the way.
    Returns: with `need_input_grad`, the gradient of the input.
    """
    indices = range(*span.indices(len(model.layers)))
    lowest_layer = indices.start
    if not need_input_grad:  # layers before the first one with parameters need no backward
        lowest_layer = next((i for i in indices if model.layers[i].parameters), lowest_layer)
    if deferred is None:
        model = model._replace(layers=fusion.fused(model.layers, caches, indices, dy))
    for i in reversed(indices[lowest_layer - indices.start :]):
        layer = model.layers[i]
        if layer.gradients is not None:
            if deferred is None:
                needed = params[i] if layers.gradients_need_params(layer) else {}
                layers.write_gradients(layer, needed, grads[i], caches[i], dy)
                filled(i)
            else:
                deferred.append((i, dy))
        if need_input_grad or (i > lowest_layer and not _reads_input(model, i, lowest_layer)):
            dy = layer.backward(params[i], caches[i], dy)
        progress.note_layer()
        if deferred is None and layer.shares_cache_with is None:
            caches[i].clear()
    return dy


def _reads_input(model: Model, i: int, lowest_layer: int) -> bool:
    """Return whether layer i begins a residual branch whose shortcut has the first parameters."""
    before = model.layers[i - 1]
    begins_branch = before.kind == "switch" and model.layers[i].kind != "join"
    return begins_branch and any(
        layer.name == before.shares_cache_with for layer in model.layers[:lowest_layer]
    )


def gradients(
    model: Model,
    params: Sequence[Params],
    grads: GradientViews,
    caches: list[Cache],
    deferred: Sequence[tuple[int, Array]] = (),
    filled: Callable[[int], None] = lambda layer: None,
) -> None:
    """Compute the gradients that a backward pass deferred.

    Args:
        deferred: the pairs of a layer's index and its dy that `backward` collected.
        filled: is called with a layer's index when its gradients are written.
    """
    for i, dy in deferred:
        layers.write_gradients(model.layers[i], params[i], grads[i], caches[i], dy)
        filled(i)


def first_non_finite(
    model: Model, params: Sequence[Params], caches: list[Cache], x: Array
) -> str | None:
    """Name the source of the first NaN or infinity in a forward pass over `x`.

    Returns: the input data, or a layer's parameters or output; None if all values are finite.
    """
    with np.errstate(all="ignore"):
        if not np.isfinite(x).all():
            return "the input data"
        for layer, layer_params, cache in zip(model.layers, params, caches, strict=True):
            non_finite = [
                key
                for key, value in layer_params.items()
                if not np.isfinite(layers.to_f32(value)).all()
            ]
            if non_finite:
                return f"layer {layer.name} (its {' and '.join(non_finite)})"
            x = layer.forward(layer_params, cache, x)
            if not np.isfinite(layers.to_f32(x)).all():
                return f"layer {layer.name} (its output)"
        return None


def default_loss(classes: int) -> Loss:
    """Return softmax cross-entropy if `classes` > 0, mean squared error if 0 (regression)."""
    return losses.softmax_cross_entropy() if classes else losses.mean_squared_error()
