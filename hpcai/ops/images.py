"""Operations on images, (n, h, w, channels).

Average pooling is numpy; the others are C++ for f32, and references for f64.

The kernels of a convolution read receptive fields in place, or use Winograd's F(2x2, 3x3). The
references copy the fields into a matrix (im2col), and so do GPUs (gpu/image_launches.py).
"""

from __future__ import annotations

from hpcai.common.xp import Array
from hpcai.ops import native
from hpcai.ops.native import address, address_or_null
from hpcai.ops.reference import images
from hpcai.ops.reference.rows import EPSILON
from hpcai.ops.signature import takes

FIT = {
    "kernel >= 1": "a kernel of at least 1",
    "pad >= 0": "a pad of at least 0",
    "stride >= 1": "a stride of at least 1",
    "min(h, w) + 2 * pad >= kernel": "padded images at least as large as the kernel",
}
"""The conditions of a convolution."""

_CONVOLUTION = FIT | {
    "min(c, k) >= 1": "at least one channel",
    "groups >= 1": "at least one group",
    "c % groups == k % groups == 0": (
        "a number of groups that divides the input and the output channels"
    ),
    "1 <= pool <= 16": "tiles of 1 to 16 pixels a side",
}
_PIXELS = "n ((h+2*pad-kernel)//stride+1)//pool ((w+2*pad-kernel)//stride+1)//pool k"
_OUTPUT = f"S {_PIXELS}"
_WINNER = f"u8 {_PIXELS}"
_WEIGHT = "S kernel*kernel*c//groups k"


@takes(
    y=_OUTPUT,
    x="S n h w c",
    weight=_WEIGHT,
    bias="S k",
    winner=_WINNER,
    writes="y winner",
    where=_CONVOLUTION,
)
def conv2d_into(
    y: Array,
    x: Array,
    weight: Array,
    bias: Array,
    kernel: int,
    pad: int,
    stride: int,
    groups: int = 1,
    pool: int = 1,
    winner: Array | None = None,
    relu: bool = False,
) -> Array:
    """y = the cross-correlation of zero-padded x with weight, plus bias. Returns y.

    Args:
        groups: each group of output channels reads only its own group of input channels.
        pool: if above 1, max_pool_into of this size follows in the same pass, and writes `winner`.
        relu: apply ReLU last.
    """
    images.require_winner(pool, winner)
    settings = kernel, pad, stride, groups, pool
    if not has_kernel(x):
        return images.conv2d_into(y, x, weight, bias, *settings, winner, relu)
    addresses = map(address_or_null, (y, winner, x, weight, bias))
    shape = native.kernels().ConvolutionShape(*x.shape, len(bias), kernel, pad, stride, groups)
    native.kernels().conv2d(*addresses, shape, pool, bool(relu))
    return y


@takes(
    dweight="T kernel*kernel*c//groups k",
    dbias="T k",
    dy=_OUTPUT,
    x="S n h w c",
    winner=_WINNER,
    rectified=_OUTPUT,
    writes="dweight dbias",
    where=_CONVOLUTION,
)
def conv2d_gradients_into(
    dweight: Array,
    dbias: Array,
    dy: Array,
    x: Array,
    kernel: int,
    pad: int,
    stride: int,
    groups: int = 1,
    pool: int = 1,
    winner: Array | None = None,
    rectified: Array | None = None,
) -> None:
    """Write the gradients of conv2d_into's weight and bias, summed over images.

    rectified: y, if ReLU was applied.
    """
    images.require_winner(pool, winner)
    settings = kernel, pad, stride, groups, pool
    if not has_kernel(x):
        images.conv2d_gradients_into(dweight, dbias, dy, x, *settings, winner, rectified)
        return
    addresses = map(address_or_null, (dweight, dbias, dy, winner, rectified, x))
    shape = native.kernels().ConvolutionShape(*x.shape, len(dbias), kernel, pad, stride, groups)
    native.kernels().conv2d_gradients(*addresses, shape, pool)


@takes(
    dx="S n h w c",
    dy=_OUTPUT,
    weight=_WEIGHT,
    winner=_WINNER,
    rectified=_OUTPUT,
    writes="dx",
    where=_CONVOLUTION,
)
def conv2d_backward_into(
    dx: Array,
    dy: Array,
    weight: Array,
    kernel: int,
    pad: int,
    stride: int,
    groups: int = 1,
    pool: int = 1,
    winner: Array | None = None,
    rectified: Array | None = None,
) -> Array:
    """dx = the gradient of conv2d_into's input. rectified: y, if ReLU was applied. Returns dx."""
    images.require_winner(pool, winner)
    settings = kernel, pad, stride, groups, pool
    if not has_kernel(dx):
        return images.conv2d_backward_into(dx, dy, weight, *settings, winner, rectified)
    addresses = map(address_or_null, (dx, dy, winner, rectified, weight))
    outputs = weight.shape[1]
    shape = native.kernels().ConvolutionShape(*dx.shape, outputs, kernel, pad, stride, groups)
    native.kernels().conv2d_backward(*addresses, shape, pool)
    return dx


_IMAGES = "S n h w c"
_GROUPS = {
    "groups >= 1": "at least one group",
    "c % groups == 0": "a number of groups that divides the channels",
    "min(h, w, c) >= 1": "at least one pixel and one channel",
}


@takes(
    y=_IMAGES,
    mean="T n c",
    inverse="T n c",
    x=_IMAGES,
    weight="S c",
    bias="S c",
    writes="y mean inverse",
    where=_GROUPS,
)
def group_norm_into(
    y: Array, mean: Array, inverse: Array, x: Array, weight: Array, bias: Array, groups: int
) -> Array:
    """y = GroupNorm (Wu & He, arXiv:1803.08494) of each image. Returns y.

    For backward, mean = the mean of each channel's group, and inverse = the factor of x - mean.
    """
    if not has_kernel(x):
        return images.group_norm_into(y, mean, inverse, x, weight, bias, groups)
    native.kernels().group_norm(
        *map(address, (y, mean, inverse, x, weight, bias)), *_sizes(x), groups, EPSILON
    )
    return y


@takes(
    dweight="T n c",
    dbias="T n c",
    dy=_IMAGES,
    x=_IMAGES,
    mean="T n c",
    inverse="T n c",
    writes="dweight dbias",
)
def group_norm_gradients_into(
    dweight: Array, dbias: Array, dy: Array, x: Array, mean: Array, inverse: Array
) -> None:
    """Write each image's gradients of group_norm_into's weight and bias."""
    if not has_kernel(x):
        images.group_norm_gradients_into(dweight, dbias, dy, x, mean, inverse)
        return
    native.kernels().group_norm_gradients(
        *map(address, (dweight, dbias, dy, x, mean, inverse)), *_sizes(x)
    )


@takes(
    dx=_IMAGES,
    dy=_IMAGES,
    x=_IMAGES,
    mean="T n c",
    inverse="T n c",
    weight="S c",
    writes="dx",
    where=_GROUPS,
)
def group_norm_backward_into(
    dx: Array, dy: Array, x: Array, mean: Array, inverse: Array, weight: Array, groups: int
) -> Array:
    """dx = the gradient of group_norm_into's input. Returns dx."""
    if not has_kernel(x):
        return images.group_norm_backward_into(dx, dy, x, mean, inverse, weight, groups)
    native.kernels().group_norm_backward(
        *map(address, (dx, dy, x, mean, inverse, weight)), *_sizes(x), groups
    )
    return dx


_TILES = "S n h//rows w//columns c"
_TILE = {"min(rows, columns) >= 1": "tiles of at least one pixel"}


@takes(out=_TILES, x=_IMAGES, writes="out", where=_TILE)
def avg_pool_into(out: Array, x: Array, rows: int, columns: int) -> Array:
    """out = the mean of each tile of rows x columns pixels. Returns out."""
    _tiles(x, rows, columns).sum((2, 4), out=out)
    out /= rows * columns
    return out


@takes(dx=_IMAGES, dy=_TILES, writes="dx", where=_TILE)
def avg_pool_backward_into(dx: Array, dy: Array, rows: int, columns: int) -> Array:
    """dx = dy / (rows * columns) at each pixel of a tile, 0 outside all tiles. Returns dx."""
    if dx.shape[1] % rows or dx.shape[2] % columns:
        dx[...] = 0
    _tiles(dx, rows, columns)[...] = (dy / (rows * columns))[:, :, None, :, None]
    return dx


def _tiles(x: Array, rows: int, columns: int) -> Array:
    """Return a view of the full tiles, (n, tiles down, rows, tiles across, columns, c)."""
    n = len(x)
    down = x.shape[1] // rows
    across = x.shape[2] // columns
    cropped = x[:, : down * rows, : across * columns]
    return cropped.reshape(n, down, rows, across, columns, x.shape[3])


def _sizes(x: Array) -> tuple[int, int, int]:
    """Return the numbers of images, pixels and channels."""
    return len(x), x.shape[1] * x.shape[2], x.shape[3]


def has_kernel(x: Array) -> bool:
    """Return whether the C++ kernels take images like x, on the CPU."""
    return native.has_f32_kernel(x) and x.size > 0
