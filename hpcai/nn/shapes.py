"""Shape inference: one sample of zeros passes through the layers.

Each lazy layer is built for the shape that reaches it. So layers need no rule for their output's
shape, and a user's own layers work too.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from typing import Any

import numpy as np

from hpcai.common.xp import Array, to_host
from hpcai.errors import UsageError
from hpcai.nn.layers import Cache, Layer
from hpcai.ops.shapes import describe_argument


def inferred(parts: Sequence[Layer], inputs: tuple[int, ...] | None) -> list[Layer]:
    """Return the layers with all sizes, for samples of shape `inputs`. Raises: UsageError."""
    is_shape = isinstance(inputs, (tuple, list)) and all(
        isinstance(n, (int, np.integer)) and n > 0 for n in inputs
    )
    if inputs is None or not is_shape:
        name = next(layer.name for layer in parts if layer.build)
        raise UsageError(
            f"expected the shape of a sample, from which layer {name!r} gets its sizes, got "
            f"{describe_argument(inputs)}; write nn.sequential(..., inputs=data.shape)"
        )
    x = np.zeros((1, *inputs), np.int64 if parts[0].kind == "embedding" else np.float32)
    stack = [*reversed(parts)]
    built = []
    caches = dict[str, Cache]()
    while stack:
        layer = stack.pop()
        if layer.build:
            stack += reversed(layer.build(x.shape))
        else:
            cache = caches.setdefault(layer.shares_cache_with or layer.name, {"moment": None})
            x = _output(layer, cache, x)
            built.append(layer)
    return built


def _output(layer: Layer, cache: Cache, x: Array) -> Array:
    """Return zeros in the shape of the layer's output."""
    problem = f"layer {layer.name!r} does not take samples of shape {x.shape[1:]}"
    try:
        with np.errstate(all="ignore"):
            y = forward_with_zeros(layer, cache, x)
    except (TypeError, ValueError, LookupError, MemoryError) as error:
        reason = " ".join(str(error).split())
        message = f"{problem}: {reason}"
        if layer.kind == "linear" and x.ndim > 2:
            message += "; put nn.flatten() or nn.global_avg_pool() before it"
        raise UsageError(message) from error
    if not y.size:
        raise UsageError(
            f"{problem}: its output would be empty, {y.shape[1:]}; pool less, or use larger images"
        )
    return np.zeros(y.shape, y.dtype)


def forward_with_zeros(layer: Layer, cache: Cache, x: Array) -> Array:
    """Run the layer with zeros as parameters.

    A user's layer that refuses numpy's arrays may be written for cupy's.
    """

    def run(xp: Any) -> Array:
        zeros = {
            key: xp.zeros(parameter.shape, np.float32)
            for key, parameter in layer.parameters.items()
        }
        return layer.forward(zeros, cache, xp.asarray(x))

    try:
        return run(np)
    except (TypeError, AttributeError):
        cupy = sys.modules.get("cupy")
        if layer.kind or cupy is None or not cupy.cuda.is_available():
            raise
    return to_host(run(cupy))
