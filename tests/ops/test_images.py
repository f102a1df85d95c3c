"""The kernels of images agree with their references on random shapes (test_native.py repeats this
for older processors).
"""

import numpy as np
import pytest

from hpcai import ops
from hpcai.ops import blas
from hpcai.ops.reference import images, layers

CHANNELS = (1, 2, 3, 5, 8, 16, 17, 32, 48, 65, 80)


def agree(name, outputs, inputs, *scalars, reference=images, tolerance=1e-5):
    """Call an operation in f32 and its reference in f64. Return the operation's outputs."""
    actual = [np.full(shape, np.nan, np.float32) for shape in outputs]
    expected = [np.full(shape, np.nan) for shape in outputs]
    getattr(ops, name)(*actual, *inputs, *scalars)
    getattr(reference, name)(*expected, *(x.astype(np.float64) for x in inputs), *scalars)
    for a, e in zip(actual, expected, strict=True):
        assert np.isfinite(e).all()
        np.testing.assert_allclose(
            a,
            e,
            atol=tolerance * max(1, np.abs(e).max(initial=0)),
            err_msg=f"{name} {outputs} {scalars}",
        )
    return actual


def draw(rng, *shape):
    return rng.standard_normal(shape, np.float32)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_convolutions_agree(seed):
    rng = np.random.default_rng(seed)
    for _ in range(25):
        kernel, pad, stride = (int(rng.integers(*bounds)) for bounds in ((1, 6), (0, 5), (1, 5)))
        n, (h, w), (c, k) = (
            rng.integers(0, 6),
            rng.integers(max(1, kernel - 2 * pad), 12, 2),
            rng.choice(CHANNELS, 2),
        )
        if rng.random() < 0.1:
            n, h, w, c = 2, 23, 21, min(c, 8)  # more pixels than one tile of steps
        out = (n, (h + 2 * pad - kernel) // stride + 1, (w + 2 * pad - kernel) // stride + 1, k)
        x = draw(rng, n, h, w, c)
        weight = draw(rng, kernel * kernel * c, k)
        bias = draw(rng, k)
        dy = draw(rng, *out)
        agree("conv2d_into", [out], [x, weight, bias], kernel, pad, stride)
        agree("conv2d_gradients_into", [weight.shape, bias.shape], [dy, x], kernel, pad, stride)
        agree("conv2d_backward_into", [x.shape], [dy, weight], kernel, pad, stride)
        agree(
            "im2col_into",
            [(np.prod(out[:3]), len(weight))],
            [x],
            kernel,
            pad,
            stride,
            reference=layers,
        )
        agree(
            "col2im_into",
            [x.shape],
            [draw(rng, np.prod(out[:3]), len(weight))],
            kernel,
            pad,
            stride,
            reference=layers,
        )


def convolution_agrees(rng, shape, outputs, kernel, pad, stride, groups=1):
    out = (shape[0], *((side + 2 * pad - kernel) // stride + 1 for side in shape[1:3]), outputs)
    x = draw(rng, *shape)
    bias = draw(rng, outputs)
    dy = draw(rng, *out)
    sizes = (kernel, pad, stride, groups)
    weight = draw(rng, kernel * kernel * shape[3] // groups, outputs)
    agree("conv2d_into", [out], [x, weight, bias], *sizes)
    agree("conv2d_gradients_into", [weight.shape, bias.shape], [dy, x], *sizes)
    agree("conv2d_backward_into", [x.shape], [dy, weight], *sizes)


@pytest.mark.parametrize("pad", [0, 1, 2, 3])
def test_winograds_convolutions_agree(pad):
    """Even and odd sides, several images in a block of tiles, and several blocks in an image."""
    rng = np.random.default_rng(pad)
    for *shape, outputs in [
        (31, 4, 4, 16, 32),
        (7, 7, 9, 48, 80),
        (2, 19, 22, 32, 16),
        (5, 14, 3, 16, 16),
        (1, 6, 7, 256, 16),
    ]:
        convolution_agrees(rng, shape, outputs, 3, pad, 1)


def test_winograd_is_about_as_exact_as_a_direct_convolution():
    """Inputs after ReLU have a mean, which the transforms must cancel.

    A 65th output channel forces the direct kernel.
    """
    rng = np.random.default_rng(0)
    x = np.abs(draw(rng, 8, 14, 14, 64))
    weight = draw(rng, 9 * 64, 65)
    dy = draw(rng, 8, 14, 14, 65)

    def results(module, k, dtype):
        xs, w, slopes = (
            np.ascontiguousarray(array, dtype) for array in (x, weight[:, :k], dy[..., :k])
        )
        y = np.empty_like(slopes)
        dweight = np.empty_like(w)
        bias = np.zeros(k, dtype)
        module.conv2d_into(y, xs, w, bias, 3, 1, 1)
        module.conv2d_gradients_into(dweight, bias, slopes, xs, 3, 1, 1)
        return y[..., :64], dweight[:, :64]

    for winograd, direct, exact in zip(
        results(ops, 64, "f4"), results(ops, 65, "f4"), results(images, 64, "f8"), strict=True
    ):
        assert np.linalg.norm(winograd - exact) < 1.5 * np.linalg.norm(direct - exact)


def test_a_non_finite_pixel_reaches_only_the_outputs_that_read_it():
    x = np.ones((1, 8, 8, 16), np.float32)
    weight = np.ones((9 * 16, 16), np.float32)
    x[0, 2, 5, 3], x[0, 7, 0, 0] = np.nan, np.inf
    expected = np.ones(x.shape, bool)
    expected[0, 1:4, 4:7] = expected[0, 6:, :2] = False
    np.testing.assert_array_equal(
        np.isfinite(ops.conv2d_into(np.empty_like(x), x, weight, weight[0], 3, 1, 1)), expected
    )


@pytest.mark.slow
@pytest.mark.parametrize(("inputs", "outputs"), [(1, 1), (1, 3), (2, 1), (5, 7), (16, 16), (3, 70)])
def test_grouped_convolutions_agree(inputs, outputs):
    rng = np.random.default_rng([inputs, outputs])
    for groups in (2, 3, 16, 37) if inputs * outputs < 4 else (2, 3):
        for side, kernel, pad, stride in [
            (7, 3, 1, 1),
            (8, 3, 1, 2),
            (5, 1, 0, 2),
            (6, 4, 3, 3),
            (21, 2, 1, 1),
        ]:
            convolution_agrees(
                rng,
                (3, side, side + 1, groups * inputs),
                groups * outputs,
                kernel,
                pad,
                stride,
                groups,
            )


@pytest.mark.parametrize("relu", [False, True])
@pytest.mark.parametrize("pool", [1, 2, 3])
@pytest.mark.parametrize(
    ("c", "k", "stride", "groups"), [(1, 32, 1, 1), (16, 48, 1, 1), (3, 21, 2, 1), (18, 18, 1, 18)]
)
def test_pooling_and_relu_in_the_convolutions_pass_give_the_bits_of_separate_passes(
    c, k, stride, groups, pool, relu
):
    rng = np.random.default_rng(pool)
    sizes = (3, 1, stride, groups)
    x = draw(rng, 11, 7, 10, c)
    weight = draw(rng, 9 * c // groups, k)
    bias = draw(rng, k)
    z = ops.conv2d_into(
        np.empty((11, 6 // stride + 1, 9 // stride + 1, k), np.float32), x, weight, bias, *sizes
    )
    dy = draw(rng, 11, z.shape[1] // pool, z.shape[2] // pool, k)
    y = np.empty_like(dy)
    winner = np.empty(dy.shape, np.uint8)
    ops.max_pool_into(y, winner, z, pool)
    y, dz = (np.maximum(y, 0), np.where(y > 0, dy, 0)) if relu else (y, dy)
    dz = ops.max_pool_backward_into(z, dz, winner, pool)
    dweight = np.empty_like(weight)
    dbias = np.empty_like(bias)
    ops.conv2d_gradients_into(dweight, dbias, dz, x, *sizes)
    expected = y, dweight, dbias, ops.conv2d_backward_into(np.empty_like(x), dz, weight, *sizes)
    for module, tolerance in (ops, 0), (images, 1e-3):
        actual = [np.full_like(array, np.nan) for array in expected]
        own_winner = np.empty_like(winner) if pool > 1 else None
        module.conv2d_into(actual[0], x, weight, bias, *sizes, pool, own_winner, relu)
        module.conv2d_gradients_into(
            *actual[1:3], dy, x, *sizes, pool, own_winner, y if relu else None
        )
        module.conv2d_backward_into(
            actual[3], dy, weight, *sizes, pool, own_winner, y if relu else None
        )
        for a, e in zip(actual, expected, strict=True):
            np.testing.assert_allclose(a, e, rtol=0, atol=tolerance)


def test_convolutions_without_the_kernel_keep_their_groups_pooling_and_relu():
    """No kernel takes f64. The expected values come from the reference's separate passes."""
    rng = np.random.default_rng(0)
    sizes = 3, 1, 2, 2
    x, weight, bias, dy = (
        rng.standard_normal(shape) for shape in [(3, 7, 11, 4), (18, 6), (6,), (3, 2, 3, 6)]
    )
    z = images.conv2d_into(np.empty((3, 4, 6, 6)), x, weight, bias, *sizes)
    pooled = np.empty_like(dy)
    winner = np.empty(dy.shape, np.uint8)
    ops.max_pool_into(pooled, winner, z, 2)
    assert (pooled < 0).any()
    dz = ops.max_pool_backward_into(np.empty_like(z), np.where(pooled > 0, dy, 0), winner, 2)
    expected = [np.maximum(pooled, 0), *map(np.empty_like, (weight, bias, x))]
    images.conv2d_gradients_into(*expected[1:3], dz, x, *sizes)
    images.conv2d_backward_into(expected[3], dz, weight, *sizes)

    y, dweight, dbias, dx = (np.full_like(array, np.nan) for array in expected)
    own_winner = np.empty_like(winner)
    ops.conv2d_into(y, x, weight, bias, *sizes, 2, own_winner, True)
    ops.conv2d_gradients_into(dweight, dbias, dy, x, *sizes, 2, own_winner, y)
    ops.conv2d_backward_into(dx, dy, weight, *sizes, 2, own_winner, y)
    for a, e in zip((y, dweight, dbias, dx), expected, strict=True):
        np.testing.assert_allclose(a, e, atol=1e-12)


def test_a_convolution_refuses_wrong_groups_and_pools():
    x, y, weight, bias = (
        np.ones(shape, np.float32) for shape in [(1, 4, 4, 6), (1, 2, 2, 4), (3, 4), (4,)]
    )
    with pytest.raises(ValueError, match="expected an array as winner"):
        ops.conv2d_into(y, x, weight, bias, 1, 0, 1, 2, 2)
    for groups, pool, message in [
        (0, 2, "one group"),
        (3, 2, "divides"),
        (2, 0, "tiles of 1 to 16"),
    ]:
        with pytest.raises(ValueError, match=message):
            ops.conv2d_into(
                y,
                x,
                weight[: 6 // groups] if groups else weight,
                bias,
                1,
                0,
                1,
                groups,
                pool,
                y.astype(np.uint8),
            )


@pytest.mark.parametrize("offset", [0, 100])
def test_group_norms_agree(offset):
    rng = np.random.default_rng(offset)
    for c in CHANNELS:
        groups = int(rng.choice([g for g in range(1, c + 1) if c % g == 0]))
        n, h, w = rng.integers(0, 4), *rng.integers(2, 14, 2)
        x = draw(rng, n, h, w, c) + offset
        weight = draw(rng, c)
        bias = draw(rng, c)
        dy = draw(rng, n, h, w, c)
        _, mean, inverse = agree(
            "group_norm_into", [x.shape, (n, c), (n, c)], [x, weight, bias], groups, tolerance=1e-4
        )
        agree("group_norm_gradients_into", [(n, c), (n, c)], [dy, x, mean, inverse])
        agree("group_norm_backward_into", [x.shape], [dy, x, mean, inverse, weight], groups)


@pytest.mark.parametrize("size", [1, 2, 3])
def test_max_pools_agree_on_ties_and_nan(size):
    rng = np.random.default_rng(size)
    for c in CHANNELS:
        x = rng.integers(-2, 2, (2, 7, 6, c)).astype(np.float32)
        x[1, 1, 2, -1] = x[0, 0, 0, 0] = np.nan
        dy = draw(rng, 2, 7 // size, 6 // size, c)
        results = []
        for module in (ops, layers):
            y = np.empty_like(dy)
            winner = np.empty(dy.shape, np.uint8)
            module.max_pool_into(y, winner, x, size)
            results.append(
                (
                    y,
                    winner,
                    module.max_pool_backward_into(np.full_like(x, np.nan), dy, winner, size),
                )
            )
        for actual, expected in zip(*results, strict=True):
            np.testing.assert_array_equal(actual, expected)


def test_relu_agrees_and_keeps_nan():
    x = np.resize(np.array([-1, np.nan, 2, -np.inf, 0, np.inf, 1e-42], np.float32), 39)
    np.testing.assert_array_equal(ops.relu_into(np.empty_like(x), x), np.maximum(x, 0))


@pytest.mark.skipif(not ops.is_native(), reason="BLAS's sums depend on the number of rows")
@pytest.mark.parametrize(
    ("side", "outputs", "stride"), [(3, 20, 2), (5, 32, 1)], ids=["direct", "winograd"]
)
def test_a_convolved_image_does_not_depend_on_its_batch(monkeypatch, side, outputs, stride):
    monkeypatch.setattr(blas, "threads", 1)
    rng = np.random.default_rng(0)
    x = draw(rng, 30, 5, 5, 48)
    weight = draw(rng, 9 * 48, outputs)
    bias = draw(rng, outputs)
    whole = ops.conv2d_into(
        np.empty((30, side, side, outputs), np.float32), x, weight, bias, 3, 1, stride
    )
    np.testing.assert_array_equal(
        ops.conv2d_into(np.empty_like(whole[:1]), x[17:18], weight, bias, 3, 1, stride),
        whole[17:18],
    )
