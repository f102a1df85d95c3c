"""Launches of the CUDA kernels of images.cu; see launches.py.

Arrays are f32, bf16 or f16: dispatch.py gives f64 to the references.

A convolution that cuDNN does not take copies its receptive fields into a matrix (im2col), and
cuBLAS multiplies it.
"""

from __future__ import annotations

from math import gcd, isqrt
from typing import Any, NamedTuple

import numpy as np

from hpcai.common.integers import ceil_div
from hpcai.common.xp import Array, namespace
from hpcai.ops.gpu import cublas, cudnn
from hpcai.ops.gpu.launches import NULL, THREADS, launch, launch_rows, typed
from hpcai.ops.gpu.layer_launches import f32_kernel, relu_backward_into, relu_into
from hpcai.ops.gpu.memory import address
from hpcai.ops.reference.images import require_winner, unpooled_like
from hpcai.ops.reference.rows import EPSILON

PIECE = 4
"""The channels that a thread takes."""

SLAB_CHANNELS = 32
"""The channels that a block takes in sums over pixels."""

MIN_PART_PIXELS = 128
"""The minimum number of pixels that a block sums."""

MAX_BIAS_PARTS = 1024
"""Partial sums of a bias's gradient: enough to occupy a GPU, few enough for one block to add."""

MAX_THREAD_PIXELS = 16
"""A mean over an image of up to this many pixels is the work of one thread."""


def _launch_pieces(name: str, out: Array, *arguments: Any) -> None:
    """Launch a kernel that has a thread for each piece of `out`, its first argument."""
    if out.size:
        channels = out.shape[-1]
        threads = out.size // channels * ceil_div(channels, PIECE)
        launch(out, "images.cu", typed(name, out), threads, out, *arguments)


@f32_kernel
def gather_into(out: Array, rows: Array, index: Array, scale: float, shift: float) -> Array:
    name = "gather_u8" if rows.itemsize == 1 else typed("gather", rows)
    threads = len(out) * ceil_div(out.shape[1], PIECE)
    arguments = out, rows, index, len(out), *rows.shape, np.float32(scale), np.float32(shift)
    launch(out, "images.cu", name, threads, *arguments)
    return out


# Convolutions.


@f32_kernel
def im2col_into(
    cols: Array, x: Array, kernel: int, pad: int, stride: int, groups: int = 1
) -> Array:
    """Launch the operation's kernel, with the widest loads that the channels allow.

    The groups' matrices follow one another.
    """
    group_bytes = x.shape[3] // groups * x.itemsize
    load_bytes = gcd(16, group_bytes, address(x), address(cols))
    sizes = map(int, (groups, group_bytes // load_bytes, kernel, pad, stride))
    launch(
        x,
        "images.cu",
        f"im2col_{load_bytes}",
        cols.nbytes // load_bytes,
        cols,
        x,
        *x.shape[:3],
        *sizes,
    )
    return cols


@f32_kernel
def col2im_into(
    dx: Array, cols: Array, kernel: int, pad: int, stride: int, groups: int = 1
) -> Array:
    sizes = map(int, (groups, dx.shape[3] // groups, kernel, pad, stride))
    by_group = dx.reshape(*dx.shape[:3], groups, dx.shape[3] // groups)
    _launch_pieces("col2im", by_group, cols, *dx.shape[:3], *sizes)
    return dx


@f32_kernel
def conv2d_into(
    y: Array,
    x: Array,
    weight: Array,
    bias: Array,
    kernel: int,
    pad: int,
    stride: int,
    groups: int,
    pool: int,
    winner: Array | None,
    relu: bool,
) -> Array:
    """y = the convolution of x plus bias. Returns y.

    Max pooling follows if `pool` is above 1, and writes `winner`; then ReLU, if `relu`.
    """
    require_winner(pool, winner)
    unpooled = y if winner is None else unpooled_like(x, y, kernel, pad, stride)
    by_cudnn = cudnn.takes(cudnn.CONVOLUTIONS, x)
    if not (by_cudnn and cudnn.conv2d_into(unpooled, x, weight, bias, kernel, pad, stride)):
        outputs = _rows(unpooled)
        # Fill each row with the bias; the matmuls add to it (beta=1).
        name = typed("repeat_row", unpooled)
        launch_rows(unpooled, "rows.cu", name, *outputs.shape, outputs, bias, *outputs.shape)
        fields = _fields(x, len(outputs), kernel, pad, stride, groups)
        for group in range(groups):
            group_outputs = _columns(outputs, group, groups)
            cublas.gemm(group_outputs, fields[group], _columns(weight, group, groups), beta=1.0)
    if winner is not None:
        max_pool_into(y, winner, unpooled, pool)
    return relu_into(y, y) if relu else y


@f32_kernel
def conv2d_gradients_into(
    dweight: Array,
    dbias: Array,
    dy: Array,
    x: Array,
    kernel: int,
    pad: int,
    stride: int,
    groups: int,
    pool: int,
    winner: Array | None,
    rectified: Array | None,
) -> None:
    """Write the gradients of conv2d_into's weight and bias, summed over images.

    `winner` is from the max pooling, if any. `rectified` is the output y, if ReLU was applied.
    """
    dy = _before_pooling(dy, x, kernel, pad, stride, pool, winner, rectified)
    dz = _rows(dy)
    by_cudnn = cudnn.takes(cudnn.CONVOLUTIONS, x)
    if not (by_cudnn and cudnn.conv2d_gradient_into(dweight, dy, x, kernel, pad, stride)):
        fields = _fields(x, len(dz), kernel, pad, stride, groups)
        for group in range(groups):
            group_dweight = _columns(dweight, group, groups)
            cublas.gemm(group_dweight, fields[group].T, _columns(dz, group, groups))
    pixels, channels = dz.shape
    part_pixels = max(MIN_PART_PIXELS, ceil_div(pixels, MAX_BIAS_PARTS))
    slabs = _ImageParts(images=1, pixels=pixels, channels=channels, part_pixels=part_pixels)
    _add_parts(_pixel_sums(slabs, dz), dbias)


@f32_kernel
def conv2d_backward_into(
    dx: Array,
    dy: Array,
    weight: Array,
    kernel: int,
    pad: int,
    stride: int,
    groups: int,
    pool: int,
    winner: Array | None,
    rectified: Array | None,
) -> Array:
    """dx = the gradient of conv2d_into's input. Returns dx.

    `winner` is from the max pooling, if any. `rectified` is the output y, if ReLU was applied.
    """
    dy = _before_pooling(dy, dx, kernel, pad, stride, pool, winner, rectified)
    by_cudnn = cudnn.takes(cudnn.CONVOLUTIONS, dx)
    if by_cudnn and cudnn.conv2d_backward_into(dx, dy, weight, kernel, pad, stride):
        return dx
    dz = _rows(dy)
    if _is_pointwise(kernel, pad, stride, groups):
        cublas.gemm(_rows(dx), dz, weight.T)
        return dx
    # In f32, so that 16-bit sums are rounded only once.
    fields = namespace(dx).empty((groups, len(dz), len(weight)), np.float32)
    for group in range(groups):
        group_weight = _columns(weight, group, groups)
        cublas.gemm(fields[group], _columns(dz, group, groups), group_weight.T)
    return col2im_into(dx, fields, kernel, pad, stride, groups)


def _is_pointwise(kernel: int, pad: int, stride: int, groups: int) -> bool:
    """Return whether the images are their own matrix of receptive fields."""
    return (kernel, pad, stride, groups) == (1, 0, 1, 1)


def _fields(x: Array, pixels: int, kernel: int, pad: int, stride: int, groups: int) -> Array:
    """Return the receptive fields of the output's pixels, (groups, pixels, inputs of a field)."""
    shape = groups, pixels, kernel * kernel * x.shape[3] // groups
    if _is_pointwise(kernel, pad, stride, groups):
        return x.reshape(shape)
    return im2col_into(namespace(x).empty(shape, x.dtype), x, kernel, pad, stride, groups)


def _rows(images: Array) -> Array:
    return images.reshape(images.size // images.shape[3], images.shape[3])


def _columns(matrix: Array, group: int, groups: int) -> Array:
    width = matrix.shape[1] // groups
    return matrix if groups == 1 else matrix[:, group * width : (group + 1) * width]


def _before_pooling(
    dy: Array,
    x: Array,
    kernel: int,
    pad: int,
    stride: int,
    pool: int,
    winner: Array | None,
    rectified: Array | None,
) -> Array:
    """Return the gradient of the convolution's output before pooling and ReLU."""
    require_winner(pool, winner)
    if rectified is not None:
        dy = relu_backward_into(namespace(dy).empty_like(dy), dy, rectified)
    if winner is None:
        return dy
    return max_pool_backward_into(unpooled_like(x, dy, kernel, pad, stride), dy, winner, pool)


# Pooling.


@f32_kernel
def max_pool_into(out: Array, winner: Array, x: Array, size: int) -> Array:
    _launch_pieces("max_pool", out, winner, x, *x.shape, int(size))
    return out


@f32_kernel
def max_pool_backward_into(dx: Array, dy: Array, winner: Array, size: int) -> Array:
    _launch_pieces("max_pool_backward", dx, dy, winner, *dx.shape, int(size))
    return dx


@f32_kernel
def avg_pool_into(out: Array, x: Array, rows: int, columns: int) -> Array:
    if (rows, columns) == x.shape[1:3] and rows * columns > MAX_THREAD_PIXELS:
        _add_parts(_pixel_sums(_slabs_of(x), x), out, divisor=rows * columns)
    else:
        _launch_pieces("avg_pool", out, x, *x.shape, int(rows), int(columns))
    return out


@f32_kernel
def avg_pool_backward_into(dx: Array, dy: Array, rows: int, columns: int) -> Array:
    _launch_pieces("avg_pool_backward", dx, dy, *dx.shape, int(rows), int(columns))
    return dx


# Sums over pixels.


class _ImageParts(NamedTuple):
    """How images are divided among blocks; the fields are arguments of the kernels."""

    images: int
    pixels: int
    channels: int
    part_pixels: int

    @property
    def parts(self) -> int:
        return ceil_div(self.pixels, self.part_pixels)

    @property
    def threads(self) -> int:
        return THREADS * self.images * self.parts * ceil_div(self.channels, SLAB_CHANNELS)

    def partial_sums(self, like: Array, sums: int) -> Array:
        """Return uninitialized f32, (sums, images, parts, channels)."""
        return namespace(like).empty((sums, self.images, self.parts, self.channels), np.float32)


def _slabs_of(x: Array) -> _ImageParts:
    """Divide images into parts, regardless of the batch size, on which no result may depend.

    Each block of a norm reads the partial sums of all parts of its image. With this size they are
    an eighth of its own pixels.
    """
    images, height, width, channels = x.shape
    pixels = height * width
    return _ImageParts(images, pixels, channels, max(MIN_PART_PIXELS, 4 * isqrt(pixels)))


def _pixel_sums(slabs: _ImageParts, x: Array) -> Array:
    """Return each channel's sum over the pixels of each part, (1, images, parts, channels) f32."""
    parts = slabs.partial_sums(x, 1)
    launch(x, "images.cu", typed("pixel_sums", x), slabs.threads, parts, x, *slabs)
    return parts


def _add_parts(parts: Array, *outs: Array, divisor: int = 1) -> None:
    """Add up partial sums, divide them, and write them to one or two outputs.

    An output has a row for each image, or one row for all.
    """
    if not parts.size:
        for out in outs:
            out.fill(0)
        return
    first_out = outs[0]
    second_out = outs[1] if len(outs) == 2 else NULL
    channels = parts.shape[3]
    rows = first_out.size // channels
    parts_per_row = parts.shape[1] * parts.shape[2] // rows
    threads = THREADS * len(outs) * rows * ceil_div(channels, SLAB_CHANNELS)
    arguments = first_out, second_out, parts, rows, parts_per_row, channels, np.float32(divisor)
    launch(parts, "images.cu", typed("add_parts", first_out), threads, *arguments)


# Group normalization.


@f32_kernel
def group_norm_into(
    y: Array, mean: Array, inverse: Array, x: Array, weight: Array, bias: Array, groups: int
) -> Array:
    """y = GroupNorm of x, in two kernels: partial moments, then the normalization. Returns y."""
    slabs = _slabs_of(x)
    parts = slabs.partial_sums(x, 2)
    launch(x, "images.cu", typed("group_moments", x), slabs.threads, parts, x, *slabs)
    arguments = y, mean, inverse, x, weight, bias, parts, *slabs, int(groups), np.float32(EPSILON)
    launch(x, "images.cu", typed("group_norm", x), slabs.threads, *arguments)
    return y


@f32_kernel
def group_norm_gradients_into(
    dweight: Array, dbias: Array, dy: Array, x: Array, mean: Array, inverse: Array
) -> None:
    _add_parts(_partial_gradients(_slabs_of(x), dy, x, mean, inverse), dweight, dbias)


@f32_kernel
def group_norm_summed_gradients_into(*arrays: Array) -> None:
    group_norm_gradients_into(*arrays)


@f32_kernel
def group_norm_backward_into(
    dx: Array, dy: Array, x: Array, mean: Array, inverse: Array, weight: Array, groups: int
) -> Array:
    slabs = _slabs_of(x)
    parts = _partial_gradients(slabs, dy, x, mean, inverse)
    arguments = dx, dy, x, mean, inverse, weight, parts, *slabs, int(groups)
    launch(x, "images.cu", typed("group_norm_backward", x), slabs.threads, *arguments)
    return dx


def _partial_gradients(
    slabs: _ImageParts, dy: Array, x: Array, mean: Array, inverse: Array
) -> Array:
    """Return each part's gradients of weight and bias."""
    parts = slabs.partial_sums(x, 2)
    launch(
        x, "images.cu", typed("group_slopes", x), slabs.threads, parts, dy, x, mean, inverse, *slabs
    )
    return parts
