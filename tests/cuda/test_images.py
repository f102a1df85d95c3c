"""Kernels of images give what their operations and references give on numpy.

Shapes are odd, arrays begin anywhere, and grids have few and many blocks.
"""

from __future__ import annotations

import numpy as np
import pytest

from hpcai import ops
from hpcai.common.xp import DTYPES
from hpcai.ops.reference import images, layers
from tests.support import device as devices
from tests.support.kernels.launched import needs_compiler

pytestmark = [needs_compiler, pytest.mark.filterwarnings("ignore::RuntimeWarning")]
F32 = np.dtype(np.float32)
HALVES = pytest.mark.parametrize("dtype", [DTYPES["bf16"], DTYPES["f16"]], ids=str)
MARGIN = 16
MARK = 0xA5


def normal(*shape, seed=0):
    return np.random.default_rng([seed, *shape]).normal(size=shape).astype(np.float32)


def garbage(*shape, dtype=F32):
    return np.full(shape, 77, dtype)


def on_gpu(xp, operation, arguments, place):
    """Return the arguments after a call on the device.

    place: arrays "begin" or "end" at a guard page, or lie "unaligned", one element behind a
    multiple of 16 bytes.
    """
    moved = list(arguments)
    memories = {}
    with devices.guarded("begin" if place == "begin" else "end"):
        for i, x in enumerate(arguments):
            if isinstance(x, np.ndarray):
                margin = MARGIN + x.itemsize if place == "unaligned" else 0
                memory = np.full(x.nbytes + 2 * margin, MARK, np.uint8)
                inside = slice(margin, margin + x.nbytes)
                memory[inside] = x.reshape(-1).view(np.uint8)
                memories[i] = xp.asarray(memory), inside
                moved[i] = xp.ndarray(x.shape, x.dtype, memories[i][0].data + margin)
        operation(*moved)
    for i, (memory, inside) in memories.items():
        after = devices.off(memory)
        assert (np.delete(after, inside) == MARK).all(), f"a kernel wrote beside argument {i}"
        moved[i] = after[inside].view(arguments[i].dtype).reshape(arguments[i].shape)
    return moved


def check(xp, operation, *arguments, reference=None, tolerance=0.0):
    """Compare all arrays after a call on the device with those after a call on the CPU, and return
    the latter.

    The CPU computes with 16-bit arrays in f32. Their results may differ by one rounding more.
    """
    expected = [
        x.astype(F32 if x.itemsize == 2 else x.dtype) if isinstance(x, np.ndarray) else x
        for x in arguments
    ]
    (reference or operation)(*expected)
    for place in ("begin", "end", "unaligned"):
        for actual, wanted in zip(on_gpu(xp, operation, arguments, place), expected, strict=True):
            if not isinstance(actual, np.ndarray):
                continue
            if not tolerance:
                np.testing.assert_array_equal(
                    actual.astype(F32), wanted.astype(actual.dtype).astype(F32)
                )
                continue
            rounding = {"bfloat16": 2.0**-8, "float16": 2.0**-11}.get(actual.dtype.name, 0.0)
            largest = np.abs(wanted[np.isfinite(wanted)]).max(initial=1)
            np.testing.assert_allclose(
                actual.astype(F32), wanted, rtol=tolerance + rounding, atol=tolerance * largest
            )
    return expected


@pytest.mark.parametrize("dtype", [np.uint8, np.bool_, np.float32, np.float64])
def test_a_batch_has_the_bits_of_the_cpu(xp, dtype):
    for columns in (1, 7, 300):
        rows = np.random.default_rng(0).uniform(0, 256, (5, columns)).clip(128) - 128
        check(
            xp,
            ops.gather_into,
            garbage(4, columns),
            rows.astype(dtype),
            np.array([4, 0, 4, 2]),
            1 / 255,
            -0.3,
        )


def test_an_index_outside_the_rows_gives_nan(xp):
    out, *_ = on_gpu(
        xp, ops.gather_into, [garbage(3, 8), normal(2, 8), np.array([2, 1, -1]), 1.0, 0.0], "end"
    )
    assert np.isnan(out).all(1).tolist() == [True, False, True]


def sides(shape, kernel, pad, stride):
    return [(side + 2 * pad - kernel) // stride + 1 for side in shape[1:3]]


FIELDS = [
    ((2, 5, 7, 3), 3, 1, 1),
    ((3, 9, 6, 8), 3, 1, 2),
    ((1, 8, 11, 6), 2, 0, 3),  # some pixels are in no field
    ((2, 1, 2, 4), 5, 2, 1),
    ((2, 4, 3, 1), 1, 2, 2),  # some fields are all padding
    ((0, 4, 4, 4), 3, 1, 1),
]


def add_field_by_field(dx, cols, kernel, pad, stride):
    """Do col2im with the sums in the order of the output's pixels."""
    n, h, w, c = dx.shape
    pixels = sides(dx.shape, kernel, pad, stride)
    fields = cols.reshape(n, *pixels, kernel, kernel, c)
    padded = np.zeros((n, h + 2 * pad, w + 2 * pad, c), dx.dtype)
    for i, j in np.ndindex(*pixels):
        padded[:, i * stride :, j * stride :][:, :kernel, :kernel] += fields[:, i, j]
    dx[...] = padded[:, pad : pad + h, pad : pad + w]


@pytest.mark.parametrize(("shape", "kernel", "pad", "stride"), FIELDS)
def test_im2col_and_col2im_have_the_bits_of_the_cpu(xp, shape, kernel, pad, stride):
    x = normal(*shape)
    (h, w) = sides(shape, kernel, pad, stride)
    x.reshape(-1)[:1] = np.nan
    cols = normal(len(x) * h * w, kernel * kernel * shape[3])
    check(xp, ops.im2col_into, cols, x, kernel, pad, stride, reference=layers.im2col_into)
    check(xp, ops.col2im_into, x, cols, kernel, pad, stride, reference=add_field_by_field)
    check(
        xp,
        ops.col2im_into,
        x,
        cols,
        kernel,
        pad,
        stride,
        reference=layers.col2im_into,
        tolerance=1e-6,
    )


def check_convolution(xp, shape, outputs, kernel, pad, stride, groups, pool=1, dtype=F32):
    x = normal(*shape).astype(dtype)
    (h, w) = sides(shape, kernel, pad, stride)
    weight = normal(kernel * kernel * shape[3] // groups, outputs).astype(dtype)
    bias = normal(outputs).astype(dtype)
    dy = normal(len(x), h // pool, w // pool, outputs, seed=1).astype(dtype)
    winner = garbage(*dy.shape, dtype=np.uint8) if pool > 1 else None
    sizes = kernel, pad, stride, groups, pool
    arguments = garbage(*dy.shape, dtype=dtype), x, weight, bias, *sizes, winner, pool > 1
    y, *_, winner, relu = check(
        xp, ops.conv2d_into, *arguments, reference=images.conv2d_into, tolerance=1e-5
    )
    kept = winner, y if relu else None
    gradients = garbage(*weight.shape), garbage(outputs)
    check(
        xp,
        ops.conv2d_gradients_into,
        *gradients,
        dy,
        x,
        *sizes,
        *kept,
        reference=images.conv2d_gradients_into,
        tolerance=1e-5,
    )
    check(
        xp,
        ops.conv2d_backward_into,
        x,
        dy,
        weight,
        *sizes,
        *kept,
        reference=images.conv2d_backward_into,
        tolerance=1e-5,
    )


@pytest.mark.parametrize(
    "case",
    [
        ((2, 13, 11, 3), 5, 3, 1, 1, 1),
        ((1, 6, 7, 8), 36, 3, 0, 2, 2),
        ((2, 5, 4, 3), 6, 2, 1, 1, 3),
        ((2, 3, 3, 4), 8, 1, 0, 1, 1),
        ((2, 7, 5, 2), 4, 3, 1, 1, 1, 2),
        ((0, 4, 4, 2), 3, 3, 1, 1, 1),
    ],
    ids=["odd", "strided groups", "depthwise", "pointwise", "pooled and rectified", "no images"],
)
def test_convolutions(xp, case):
    check_convolution(xp, *case)


def check_pooling(xp, shape, size, dtype=F32):
    x = np.rint(normal(*shape)).astype(dtype)  # many ties, also of 0 and -0
    x.reshape(-1)[::7] = np.nan
    x.reshape(-1)[1::5] = -np.inf
    dy = normal(len(x), shape[1] // size, shape[2] // size, shape[3], seed=1).astype(dtype)
    _, winner, *_ = check(xp, ops.max_pool_into, dy, garbage(*dy.shape, dtype=np.uint8), x, size)
    check(
        xp, ops.max_pool_backward_into, x, dy, winner, size, reference=layers.max_pool_backward_into
    )
    for rows, columns in ((size, size), (2, 1), shape[1:3]):
        dy = normal(len(x), shape[1] // rows, shape[2] // columns, shape[3], seed=1).astype(dtype)
        check(
            xp, ops.avg_pool_into, dy, normal(*shape).astype(dtype), rows, columns, tolerance=1e-6
        )
        check(xp, ops.avg_pool_backward_into, x, dy, rows, columns)


@pytest.mark.parametrize(
    ("shape", "size"),
    [
        ((2, 4, 4, 8), 2),
        ((3, 7, 11, 5), 3),
        ((1, 17, 33, 36), 16),
        ((2, 3, 2, 1), 1),
        ((2, 2, 5, 4), 3),
        ((0, 6, 6, 4), 2),
    ],
)
def test_pooling_with_ties_and_nans(xp, shape, size):
    check_pooling(xp, shape, size)


def test_the_first_of_equal_values_wins_as_in_the_reference(xp):
    x = np.rint(normal(2, 6, 6, 4))
    out = garbage(2, 2, 2, 4)
    check(xp, ops.max_pool_into, out, out.astype(np.uint8), x, 3, reference=layers.max_pool_into)


def check_norm(xp, x, groups, tolerance=1e-5):
    n = len(x)
    c = x.shape[3]
    dy, weight, bias = (
        normal(*shape, seed=seed).astype(x.dtype)
        for seed, shape in enumerate((x.shape, (c,), (c,)), 1)
    )

    def checked(name, *arguments):
        return check(
            xp, getattr(ops, name), *arguments, reference=getattr(images, name), tolerance=tolerance
        )

    _, mean, inverse, *_ = checked(
        "group_norm_into", dy, garbage(n, c), garbage(n, c), x, weight, bias, groups
    )
    checked("group_norm_gradients_into", garbage(n, c), garbage(n, c), dy, x, mean, inverse)
    checked("group_norm_summed_gradients_into", garbage(c), garbage(c), dy, x, mean, inverse)
    checked("group_norm_backward_into", x, dy, x, mean, inverse, weight, groups)


@pytest.mark.parametrize(
    ("shape", "groups"),
    [
        ((3, 2, 3, 1), 1),
        ((2, 13, 11, 6), 2),
        ((1, 17, 16, 16), 4),
        ((2, 12, 11, 72), 3),  # groups reach into the next block's channels
        ((2, 3, 3, 70), 1),
        ((3, 2, 2, 40), 40),  # a block has more groups than warps
        ((0, 2, 2, 4), 2),
    ],
)
def test_group_norm(xp, shape, groups):
    check_norm(xp, normal(*shape) + normal(shape[3], seed=5), groups)


def test_group_norm_survives_a_large_mean_and_keeps_a_nan_in_its_group(xp):
    x = normal(2, 13, 11, 8) + np.float32(1000)
    x[1, 12, 10, 5] = np.nan
    check_norm(xp, x, 2, tolerance=1e-3)


def test_the_norm_of_an_image_has_the_same_bits_in_any_batch(xp):
    x = normal(3, 13, 11, 8)
    weight = normal(8)

    def normalized(x, place):
        moments = garbage(len(x), 8)
        return on_gpu(xp, ops.group_norm_into, [x, moments, moments, x, weight, weight, 2], place)[
            0
        ]

    np.testing.assert_array_equal(normalized(x[2:], "unaligned"), normalized(x, "end")[2:])


@HALVES
def test_16_bit_images_are_rounded_once(xp, dtype):
    check_convolution(xp, (2, 6, 5, 8), 4, 3, 1, 2, 1, dtype=dtype)
    check_convolution(xp, (1, 4, 5, 6), 4, 3, 1, 1, 2, dtype=dtype)
    check_pooling(xp, (2, 5, 7, 4), 2, dtype)
    check_norm(xp, normal(2, 13, 11, 8).astype(dtype), 2)
