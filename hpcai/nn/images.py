"""Group normalization and average pooling of images, (batch, height, width, channels).

Convolutions are in layers.py.
"""

from __future__ import annotations

from hpcai import ops
from hpcai.common.xp import Array, accumulation_dtype
from hpcai.errors import UsageError
from hpcai.nn.layers import (
    Cache,
    Layer,
    Parameter,
    Params,
    buffer,
    dims,
    image_channels,
    lazy,
    require_sizes,
    supports_16_bits,
)

MAX_GROUPS = 8
MIN_GROUP_CHANNELS = 4
"""By default a norm has as many groups as these limits allow."""


def group_norm(name: str, channels: int | None = None, groups: int | None = None) -> Layer:
    """Normalize each group of channels of each image; then scale and shift each channel.

    An image's result does not depend on the batch, and so not on the ranks either.

    Args:
        channels: None infers them.
        groups: a divisor of the channels. None: the largest up to 8 that leaves 4 channels in a
            group, else 1.
    Source: Wu & He, arXiv:1803.08494.
    """
    if channels is None:
        return lazy(name, lambda shape: (group_norm(name, image_channels(name, shape), groups),))
    require_sizes(name, channels=channels)
    if groups is None:
        max_groups = min(MAX_GROUPS, channels // MIN_GROUP_CHANNELS)
        divisors = [n for n in range(1, max_groups + 1) if channels % n == 0]
        groups = max(divisors, default=1)
    require_sizes(name, groups=groups)
    if channels % groups:
        raise UsageError(
            f"layer {name!r}: expected a number of groups that divides {channels} channels, got "
            f"{groups}"
        )

    @dims(4)
    def forward(params: Params, cache: Cache, x: Array) -> Array:
        """Normalize x; the cache keeps x, and the mean and 1 / std for each image and channel."""
        mean = buffer((len(x), channels), x, accumulation_dtype(x.dtype))
        inverse_std = buffer(mean.shape, mean)
        cache["x"] = x
        cache["mean"] = mean
        cache["inverse"] = inverse_std
        return ops.group_norm_into(
            buffer(x.shape, x), mean, inverse_std, x, params["weight"], params["bias"], groups
        )

    @dims(4)
    def gradients(params: Params, grads: Params, cache: Cache, dy: Array) -> None:
        ops.group_norm_summed_gradients_into(
            grads["weight"], grads["bias"], dy, cache["x"], cache["mean"], cache["inverse"]
        )

    @dims(4)
    def backward(params: Params, cache: Cache, dy: Array) -> Array:
        dx = buffer(dy.shape, dy)
        return ops.group_norm_backward_into(
            dx, dy, cache["x"], cache["mean"], cache["inverse"], params["weight"], groups
        )

    shapes = {
        "weight": Parameter((channels,), 1.0, "constant"),
        "bias": Parameter((channels,), 0.0, "constant"),
    }
    return supports_16_bits(
        Layer(
            name,
            shapes,
            forward,
            backward,
            gradients,
            kind="group_norm",
            settings={"groups": groups},
        )
    )


def avg_pool(name: str = "avg_pool", size: int = 2) -> Layer:
    """Mean over size x size tiles: (b, h, w, c) to (b, h // size, w // size, c).

    Leftover rows and columns are dropped.
    """
    require_sizes(name, size=size)

    @dims(4)
    def forward(params: Params, cache: Cache, x: Array) -> Array:
        b, h, w, c = x.shape
        cache["input"] = x.shape
        return ops.avg_pool_into(buffer((b, h // size, w // size, c), x), x, size, size)

    @dims(4)
    def backward(params: Params, cache: Cache, dy: Array) -> Array:
        return ops.avg_pool_backward_into(buffer(cache["input"], dy), dy, size, size)

    return supports_16_bits(
        Layer(name, {}, forward, backward, kind="avg_pool", settings={"size": size})
    )


def global_avg_pool(name: str = "global_avg_pool") -> Layer:
    """Mean over all pixels: (b, h, w, c) to (b, c)."""

    @dims(4)
    def forward(params: Params, cache: Cache, x: Array) -> Array:
        b, h, w, c = x.shape
        cache["input"] = x.shape
        return ops.avg_pool_into(buffer((b, 1, 1, c), x), x, h, w).reshape(b, c)

    @dims(2)
    def backward(params: Params, cache: Cache, dy: Array) -> Array:
        _, h, w, _ = cache["input"]
        return ops.avg_pool_backward_into(buffer(cache["input"], dy), dy[:, None, None], h, w)

    return supports_16_bits(Layer(name, {}, forward, backward, kind="global_avg_pool"))
