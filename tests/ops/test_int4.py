"""Products with weights of 4 bits: whole sums within a group, and the same bits from all kernels."""

import numpy as np
import pytest

from hpcai.ops import native
from hpcai.ops import packed as operations
from hpcai.ops.reference import packed as reference

IMPLEMENTATIONS = [
    pytest.param(
        operations,
        id="kernels",
        marks=pytest.mark.skipif(not native.is_native(), reason="native kernels are not built"),
    ),
    pytest.param(reference, id="reference"),
]
SIZES = [
    (1, 1, 1, 8),
    (3, 5, 7, 32),
    (1, 784, 100, 64),
    (5, 128, 16, 32),
    (9, 400, 17, 128),
    (70, 200, 33, 64),
]
"""Rows, inputs, columns, group: below, at and beyond the edges of steps, groups, panels and rows
that are kept together.
"""


def case(size):
    m, k, n, group = size
    rng = np.random.default_rng(k)
    levels = rng.integers(-8, 8, (k, n), np.int8)
    x = rng.normal(size=(m, k)).astype(np.float32)
    return (
        x,
        levels,
        rng.uniform(0.5, 2, (-(-k // group), n)).astype(np.float32),
        group,
        rng.normal(size=n).astype(np.float32),
    )


def product(implementation, x, levels, scales, group, bias=None):
    packed = np.full(operations.packed_int4(*levels.shape, group), 99, np.uint8)
    implementation.pack_int4_into(packed, levels, scales, group)
    out = np.full((len(x) + 1, levels.shape[1]), 7, np.float32)
    implementation.int4_matmul_into(out[:-1], x, packed, group, bias)
    assert (out[-1] == 7).all()
    return out[:-1]


@pytest.mark.parametrize("implementation", IMPLEMENTATIONS)
@pytest.mark.parametrize("size", SIZES)
def test_the_product_equals_the_dequantised_product(implementation, size):
    x, levels, scales, group, bias = case(size)
    weight = levels * np.repeat(scales, group, 0)[: len(levels)].astype(np.float64)
    off = np.abs(product(implementation, x, levels, scales, group, bias) - (x @ weight + bias))
    # half of a level of each input
    assert (off <= np.abs(x).max() / 2**16 * np.abs(weight).sum(0) * 1.01 + 1e-6).all()


@pytest.mark.skipif(not native.is_native(), reason="native kernels are not built")
@pytest.mark.parametrize("size", SIZES)
def test_kernels_give_the_bits_of_the_reference(size):
    x, *rest = case(size)
    x[0, 0], x[-1] = 1e30, np.float32(1e-42)
    np.testing.assert_array_equal(product(operations, x, *rest), product(reference, x, *rest))


@pytest.mark.parametrize("size", SIZES)
def test_the_text_for_avx_512_gives_the_same_bits(emulated, size):
    x, levels, scales, group, bias = case(size)
    packed = np.empty(operations.packed_int4(*levels.shape, group), np.uint8)
    out = np.empty((len(x), len(bias)), np.float32)
    reference.pack_int4_into(packed, levels, scales, group)
    emulated("int4_product", out, x, packed, bias, len(x), *levels.shape[::-1], group)
    np.testing.assert_array_equal(out, product(reference, x, levels, scales, group, bias))


@pytest.mark.parametrize("implementation", IMPLEMENTATIONS)
def test_the_largest_sums_are_exact(implementation):
    group = 4096
    for level, x in ((-8, 1.0), (7, -1.0), (7, 1.0)):
        actual = product(
            implementation,
            np.full((5, group), x, np.float32),
            np.full((group, 3), level, np.int8),
            np.ones((1, 3), np.float32),
            group,
        )
        np.testing.assert_allclose(actual, level * x * group, rtol=1e-6)


@pytest.mark.parametrize("implementation", IMPLEMENTATIONS)
def test_non_finite_inputs_give_nan(implementation):
    for bad in (np.nan, np.inf, -np.inf):
        x = np.ones((2, 64), np.float32)
        x[0, 40] = bad
        actual = product(
            implementation, x, np.ones((64, 3), np.int8), np.ones((2, 3), np.float32), 32
        )
        assert np.isnan(actual[0]).all()
        np.testing.assert_allclose(actual[1], 64, rtol=1e-6)


def test_other_groups_are_refused():
    x = np.zeros((1, 64), np.float32)
    out = np.zeros((1, 1), np.float32)
    for group in (0, 12, 8192):
        with pytest.raises(ValueError, match="groups of 8 to 4096 inputs"):
            operations.int4_matmul_into(out, x, np.zeros((1, 1, 64), np.uint8), group)
    with pytest.raises(ValueError, match="packed of shape"):
        operations.int4_matmul_into(out, x, np.zeros((1, 1, 64), np.uint8), 32)
