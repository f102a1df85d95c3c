"""Fuses a convolution with the max pooling and the ReLU that follow it, forward and backward.

The model keeps its layers, and their caches get the same arrays with the same bits as in separate
passes. So a pipeline may cut a model anywhere, and a separate backward pass may follow a fused
forward pass.
"""

from __future__ import annotations

from collections.abc import Sequence
from types import FunctionType

import numpy as np

from hpcai import ops
from hpcai.common.xp import Array, namespace
from hpcai.nn.layers import FUSABLE, Cache, Layer, Params, buffer, contiguous, dims
from hpcai.ops import images
from hpcai.ops.reference.layers import convolved_sides

MIN_POOL_SIZE = 2
MAX_POOL_SIZE = 16
"""The sides of the pooling tiles that are fused. A position within a tile must fit a uint8."""


def fused(
    layers: tuple[Layer, ...], caches: Sequence[Cache], indices: range, like: Array
) -> tuple[Layer, ...]:
    """Return the layers for one pass over `indices` with arrays like `like`.

    A fused convolution does the work of the layers after it, which become the identity.
    """
    convolutions = [i for i in indices if layers[i].kind == "conv2d"]
    if not convolutions or indices.step != 1:
        return layers
    if namespace(like) is not np or not images.has_kernel(like):
        return layers
    result = list(layers)
    for i in convolutions:
        after: dict[str, tuple[Layer, Cache]] = {}
        stop = i + 1
        for kind in ("max_pool", "relu"):
            if stop in indices and layers[stop].kind == kind and _is_fusable(layers[stop]):
                after[kind] = (layers[stop], caches[stop])
                stop += 1
        if after and _is_fusable(layers[i]):
            result[i:stop] = _fuse(layers[i], after)
    return tuple(result)


def _is_fusable(layer: Layer) -> bool:
    """Return whether a layer still has its built-in functions, and a fusable pool size."""
    functions: list[object] = [layer.forward, layer.backward]
    if layer.parameters:
        functions.append(layer.gradients)
    size = layer.settings.get("size", MIN_POOL_SIZE)  # only a pooling layer has a size
    is_unchanged = all(
        isinstance(function, FunctionType) and function in FUSABLE for function in functions
    )
    return is_unchanged and isinstance(size, int) and MIN_POOL_SIZE <= size <= MAX_POOL_SIZE


def _fuse(convolution: Layer, after: dict[str, tuple[Layer, Cache]]) -> list[Layer]:
    """Return the replacements of a convolution and the layers after it.

    after: these layers and their caches, by kind.
    """
    kernel, pad, stride, groups = (
        convolution.settings.get(key, 1) for key in ("kernel", "pad", "stride", "groups")
    )
    size = 1  # the side of the pooling tiles
    if "max_pool" in after:
        pool_layer, _ = after["max_pool"]
        size = pool_layer.settings["size"]
    sizes = kernel, pad, stride, groups, size
    saved: Cache = {}  # for backward, which empties the caches of the later layers first

    @dims(4)
    def forward(params: Params, cache: Cache, x: Array) -> Array:
        """Convolve, pool and rectify in one call, and fill the caches of all these layers."""
        h, w = convolved_sides(x, kernel, pad, stride)
        # The kernel takes no weight that is a function, and no image smaller than a tile.
        if callable(params["weight"]) or min(h, w) < size:
            for layer, layer_cache in ((convolution, cache), *after.values()):
                x = layer.forward(params, layer_cache, x)
            return x
        outputs = convolution.parameters["bias"].shape[0]
        cache["x"] = x
        y = buffer((len(x), h // size, w // size, outputs), x)
        winner = None
        if "max_pool" in after:
            winner = buffer(y.shape, x, np.uint8)
            _, pool_cache = after["max_pool"]
            pool_cache.update(input=(len(x), h, w, outputs), winner=winner)
        if "relu" in after:
            _, relu_cache = after["relu"]
            relu_cache["y"] = y
        return ops.conv2d_into(
            y, x, contiguous(params["weight"]), params["bias"], *sizes, winner, "relu" in after
        )

    def save_cache(params: Params, cache: Cache, dy: Array) -> Array:
        """Keep a fused layer's cache for the convolution's backward, and pass dy on."""
        saved.update(cache)
        return dy

    @dims(4)
    def gradients(params: Params, grads: Params, cache: Cache, dy: Array) -> None:
        into = grads["weight"], grads["bias"]
        ops.conv2d_gradients_into(
            *into, contiguous(dy), cache["x"], *sizes, saved.get("winner"), saved.get("y")
        )

    @dims(4)
    def backward(params: Params, cache: Cache, dy: Array) -> Array:
        dx = buffer(cache["x"].shape, dy)
        weight = contiguous(params["weight"])
        return ops.conv2d_backward_into(
            dx, contiguous(dy), weight, *sizes, saved.get("winner"), saved.get("y")
        )

    identities = (
        layer._replace(forward=lambda params, cache, x: x, backward=save_cache)
        for layer, _ in after.values()
    )
    return [
        convolution._replace(forward=forward, backward=backward, gradients=gradients),
        *identities,
    ]
