"""Products of 8 bits: whole sums that no instruction set cuts off, and ONNX's rounding."""

import numpy as np
import pytest

from hpcai.ops import native
from hpcai.ops import packed as levels
from hpcai.ops.reference import packed as packed_reference

IMPLEMENTATIONS = [
    pytest.param(
        levels,
        id="kernels",
        marks=pytest.mark.skipif(not native.is_native(), reason="native kernels are not built"),
    ),
    pytest.param(packed_reference, id="reference"),
]
SIZES = [
    (1, 1, 1),
    (3, 5, 7),
    (1, 784, 100),
    (4, 17, 64),
    (9, 400, 16),
    (66, 31, 129),
    (70, 1100, 33),
]
"""Rows, products in a sum, columns: below, at and beyond the edges of tiles, panels and rows that
are kept together.
"""


def product(implementation, x, weight, *rest):
    k, n = weight.shape
    packed = implementation.pack_int8_into(np.full(levels.packed_int8(k, n), 99, np.uint8), weight)
    out = np.full((len(x) + 1, n), 7, np.float32)
    implementation.int8_matmul_into(out[:-1], x, packed, *rest)
    assert (out[-1] == 7).all()
    return out[:-1]


@pytest.mark.parametrize("implementation", IMPLEMENTATIONS)
@pytest.mark.parametrize("transposed", [False, True])
@pytest.mark.parametrize("size", SIZES)
def test_the_product_equals_the_product_of_rounded_values(implementation, size, transposed):
    m, k, n = size
    rng = np.random.default_rng(k)
    weight = rng.integers(-127, 128, (n, k) if transposed else (k, n), np.int8)
    x, scales, bias = (rng.normal(size=shape).astype(np.float32) for shape in ((m, k), n, n))
    actual = product(
        implementation, x, weight.T if transposed else weight, scales, 0.0123, 101, bias
    )
    rounded = np.clip(np.rint(x / np.float32(0.0123)) + 101, 0, 255) - 101
    sums = rounded.astype(np.int64) @ (weight.T if transposed else weight)
    np.testing.assert_array_equal(
        actual, sums.astype(np.float32) * (np.float32(0.0123) * scales) + bias
    )


@pytest.mark.parametrize("implementation", IMPLEMENTATIONS)
@pytest.mark.parametrize("zero", [0, 128, 255])
@pytest.mark.parametrize("weight", [-128, -127, 127])
def test_the_largest_sums_are_exact(implementation, zero, weight):
    """Sums of 16 bits, which instructions before VNNI have, would be cut off at 32767; here one is
    near 2**31.
    """
    k = levels.MAX_INT8_TERMS
    for x, level in ((1e9, 255), (-1e9, 0), (np.inf, 255), (np.nan, 0)):
        actual = product(
            implementation,
            np.full((5, k), x, np.float32),
            np.full((k, 3), weight, np.int8),
            np.ones(3, np.float32),
            1.0,
            zero,
        )
        assert (actual == np.float32((level - zero) * weight * k)).all()


@pytest.mark.parametrize("implementation", IMPLEMENTATIONS)
def test_ties_are_rounded_to_even_as_onnx_does(implementation):
    x = np.arange(-6, 7, dtype=np.float32)[:, None] / 2
    actual = product(implementation, x, np.ones((1, 1), np.int8), np.ones(1, np.float32), 1.0, 2)
    assert actual[:, 0].tolist() == [-2, -2, -2, -2, -1, 0, 0, 0, 1, 2, 2, 2, 3]


@pytest.mark.slow
@pytest.mark.parametrize("implementation", IMPLEMENTATIONS)
def test_quantize_linear_of_onnx_gives_the_same_levels(implementation):
    reference = pytest.importorskip("onnx.reference")
    helper = pytest.importorskip("onnx.helper")
    node = helper.make_node("QuantizeLinear", ["x", "scale", "zero"], ["y"])
    kinds = (
        helper.make_tensor_value_info(name, kind, None)
        for name, kind in (("x", 1), ("scale", 1), ("zero", 2))
    )
    graph = helper.make_graph(
        [node], "levels", list(kinds), [helper.make_tensor_value_info("y", 2, None)]
    )
    x = np.random.default_rng(0).normal(size=(300, 1)).astype(np.float32)
    x[:50, 0] = (np.arange(50) - 25 + 0.5) * np.float32(0.03)
    passed = {"x": x, "scale": np.float32(0.03), "zero": np.uint8(77)}
    expected = reference.ReferenceEvaluator(helper.make_model(graph)).run(None, passed)[0]
    actual = product(implementation, x, np.ones((1, 1), np.int8), np.ones(1, np.float32), 0.03, 77)
    np.testing.assert_array_equal(np.rint(actual / np.float32(0.03)) + 77, expected)


def test_sums_that_could_overflow_are_refused():
    x = np.zeros((1, levels.MAX_INT8_TERMS + 1), np.float32)
    out = np.zeros((1, 1), np.float32)
    packed = np.zeros(levels.packed_int8(x.shape[1], 1), np.uint8)
    with pytest.raises(ValueError, match="at most 65536 products"):
        levels.int8_matmul_into(out, x, packed, np.ones(1, np.float32), 1.0, 0)
    for scale, zero in ((0.0, 0), (np.nan, 0), (1.0, 256), (1.0, -1)):
        with pytest.raises(ValueError, match="a scale above 0, and a zero from 0 to 255"):
            levels.int8_matmul_into(
                out,
                x[:, :1],
                packed[: levels.packed_int8(1, 1)],
                np.ones(1, np.float32),
                scale,
                zero,
            )


@pytest.mark.parametrize("size", SIZES)
def test_the_text_for_vnni_gives_the_same_bits(emulated, size):
    m, k, n = size
    rng = np.random.default_rng(k)
    weight = rng.integers(-127, 128, (k, n), np.int8)
    x, scales, bias = (rng.normal(size=shape).astype(np.float32) for shape in ((m, k), n, n))
    packed = np.full(levels.packed_int8(k, n), 99, np.uint8)
    out = np.empty((m, n), np.float32)
    emulated("pack", packed, weight, n, 1, n, k)
    emulated("product", out, x, packed, scales, bias, m, n, k, 0.0123, 101.0)
    np.testing.assert_array_equal(
        out, product(packed_reference, x, weight, scales, 0.0123, 101, bias)
    )
