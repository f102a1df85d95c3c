"""Products with weights of 16, 8 and 4 bits, and cached grouped-query attention: kernels,
references and plain formulas agree.
"""

import numpy as np
import pytest

from hpcai.common.xp import bfloat16
from hpcai.ops import generation, native
from hpcai.ops.reference import gated
from hpcai.ops.reference import generation as reference

F32 = np.float32
needs_kernels = pytest.mark.skipif(not native.is_native(), reason="native kernels are not built")
implementations = pytest.mark.parametrize(
    "implementation",
    [
        pytest.param(generation, id="kernels", marks=needs_kernels),
        pytest.param(reference, id="reference"),
    ],
)
all_bits = pytest.mark.parametrize("bits", [4, 8, 16])
sizes = pytest.mark.parametrize(
    "size", [(1, 1, 1), (3, 33, 7), (4, 64, 32), (7, 200, 49), (131, 96, 70)]
)
"""Rows, inputs and columns: below, at and beyond the edges of groups, blocks, tiles, panels and
rows that are kept together.
"""


def normal(*shape):
    return np.random.default_rng(shape).normal(size=shape).astype(F32)


def pack(implementation, weight, bits):
    return implementation.pack_lowbit_into(
        np.full(generation.packed_lowbit(*weight.shape, bits), 99, np.uint8), weight, bits
    )


def product(implementation, x, weight, bits, bias=None):
    out = np.full((len(x) + 1, weight.shape[1]), 7, F32)
    implementation.lowbit_matmul_into(out[:-1], x, pack(implementation, weight, bits), bits, bias)
    assert (out[-1] == 7).all()
    return out[:-1]


@implementations
@pytest.mark.parametrize(("bits", "error"), [(4, 0.09), (8, 0.009), (16, 0.003)])
def test_the_error_of_a_product_is_that_of_its_bits(implementation, bits, error):
    x = normal(9, 300)
    weight = normal(300, 50) * np.logspace(-6, 6, 50, dtype=F32)
    exact = x @ weight
    relative = (product(implementation, x, weight, bits) - exact) / np.linalg.norm(weight, axis=0)
    assert error / 2 < np.sqrt((relative**2).mean()) < error


@needs_kernels
@all_bits
@sizes
def test_kernels_agree_with_the_references(size, bits):
    m, k, n = size
    x = normal(m, k)
    weight = normal(n, k).T
    bias = normal(n)
    weight[:32, 0] = 0
    for ours, theirs in zip(
        *(reference.unpacked(pack(i, weight, bits), bits) for i in (generation, reference)),
        strict=True,
    ):
        np.testing.assert_array_equal(ours, theirs)
    np.testing.assert_allclose(
        product(generation, x, weight, bits, bias),
        product(reference, x, weight, bits, bias),
        atol=3e-5,
    )


@implementations
@all_bits
def test_a_row_has_the_same_bits_in_any_batch(implementation, bits):
    x = normal(135, 100)
    weight = normal(100, 40)
    together = product(implementation, x, weight, bits)
    for rows in (slice(0, 1), slice(5, 7), slice(1, 4), slice(126, 135)):
        np.testing.assert_array_equal(
            product(implementation, x[rows], weight, bits), together[rows]
        )


@implementations
@all_bits
def test_the_largest_levels_do_not_saturate(implementation, bits):
    weight = np.tile(F32([127, -127]) if bits == 8 else F32([7, -7]), (64, 1))
    weight[::32] *= -1
    x = np.repeat(F32([[1], [-1]]), 64, 1)
    np.testing.assert_allclose(product(implementation, x, weight, bits), x @ weight, rtol=1e-6)


@implementations
@all_bits
@pytest.mark.parametrize("bad", [np.nan, np.inf])
def test_numbers_that_are_not_finite_spoil_only_their_row_or_column(implementation, bits, bad):
    x = normal(3, 70)
    weight = normal(70, 4)
    x[1, 40] = weight[3, 2] = bad
    expected = np.ones((3, 4), bool)
    expected[1] = expected[:, 2] = False
    np.testing.assert_array_equal(np.isfinite(product(implementation, x, weight, bits)), expected)


def attend(implementation, x, dtype, window, cap, normed, half, cuts=()):
    """Return the outputs of one sequence, whose rows come in parts."""
    length, heads, members, width = x.shape
    keys, values = (
        np.full((8, heads, *page), np.nan, dtype)
        for page in ((width, 16), (16, -(-width // 16) * 16))
    )
    y = np.empty((length, heads * (members - 2) * width), F32)
    turns = normal(length, half)
    angles = np.stack([np.cos(turns), np.sin(turns)], 1)
    norms = normal(2, width) if normed else None
    tables = np.int32([[0] * 8, [3, 7, 1, 0, 6, 2, 5, 4]])
    for rows in np.split(np.arange(length), cuts):
        part = slice(rows[0], rows[-1] + 1)
        implementation.grouped_attention_into(
            y[part],
            keys,
            values,
            x[part],
            np.ones_like(rows),
            rows,
            tables,
            angles[part],
            norms,
            0.2,
            window,
            cap,
            1e-6,
        )
    return y


@pytest.mark.slow
@needs_kernels
@pytest.mark.parametrize("dtype", [F32, bfloat16])
@pytest.mark.parametrize(
    ("group", "width", "half", "window", "cap", "normed"),
    [
        (1, 8, 4, 0, 0.0, False),
        (3, 64, 32, 0, 0.0, False),
        (6, 84, 10, 21, 0.0, True),
        (4, 16, 8, 1, 2.0, False),
        (2, 6, 3, 0, 0.01, True),
    ],
)
def test_attention_agrees_with_the_reference_however_a_sequence_is_cut(
    dtype, group, width, half, window, cap, normed
):
    case = normal(115, 2, group + 2, width), dtype, window, cap, normed, half
    whole = attend(generation, *case)
    np.testing.assert_allclose(whole, attend(reference, *case), atol=1e-5 if dtype is F32 else 5e-3)
    np.testing.assert_array_equal(whole, attend(generation, *case, cuts=(1, 2, 17, 114)))


@pytest.mark.parametrize("gelu", [False, True])
def test_the_bound_gate_agrees_with_the_reference(gelu):
    x = normal(3, 74) * F32([[1], [10], [1e4]])
    y = np.empty((3, 37), F32)
    generation.bind_gate(y, x, gelu)()
    np.testing.assert_allclose(
        y, gated.gate_into(np.empty(y.shape), x.astype(np.float64), gelu), rtol=1e-5, atol=1e-6
    )
