"""Products with packed weights and attention over pages: right, and with the same bits whatever is
computed beside a row.
"""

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
SIZES = [(1, 1, 1), (3, 5, 7), (9, 17, 49), (16, 40, 64), (33, 400, 70), (5, 1100, 100)]
"""Rows, products in a sum, columns: below, at and beyond the edges of tiles, panels and slices."""


def normal(*shape, seed=0):
    return np.random.default_rng(seed).normal(size=shape).astype(np.float32)


def packed(implementation, weight):
    k, n = weight.shape
    return implementation.pack_into(np.full(k * operations.padded(n), np.nan, np.float32), weight)


@pytest.mark.parametrize("implementation", IMPLEMENTATIONS)
@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("transposed", [False, True])
def test_packed_product(implementation, size, transposed):
    m, k, n = size
    x = normal(m, k)
    bias = normal(n, seed=1)
    weight = normal(n, k, seed=2).T if transposed else normal(k, n, seed=2)
    right = packed(implementation, weight)
    out = np.full((m + 1, n), 7, np.float32)
    implementation.packed_matmul_into(out[:m], x, right, bias)
    np.testing.assert_allclose(
        out[:m], x.astype(np.float64) @ weight + bias, rtol=0, atol=2e-6 * (k + 1)
    )
    assert (out[m] == 7).all()
    implementation.packed_matmul_into(out[:m], x, right)
    np.testing.assert_allclose(out[:m], x.astype(np.float64) @ weight, rtol=0, atol=2e-6 * (k + 1))


@pytest.mark.parametrize("implementation", IMPLEMENTATIONS)
def test_a_row_of_a_product_has_the_same_bits_among_any_others(implementation):
    x = normal(700, 500)
    right = packed(implementation, normal(500, 60, seed=1))
    whole = implementation.packed_matmul_into(np.empty((700, 60), np.float32), x, right)
    for rows in (slice(0, 1), slice(3, 9), slice(5, 21), slice(100, 600)):
        part = implementation.packed_matmul_into(np.empty_like(whole[rows]), x[rows], right)
        np.testing.assert_array_equal(part, whole[rows])


class Cache:
    """Pages of two sequences, which lie anywhere, among pages with NaN."""

    def __init__(self, heads, width, longest=6):
        self.keys = np.full((40, heads, width, 16), np.nan, np.float32)
        self.values = np.full((40, heads, 16, operations.padded(width)), np.nan, np.float32)
        self.tables = (
            np.random.default_rng(3)
            .permutation(40)[: 2 * longest]
            .reshape(2, longest)
            .astype(np.int32)
        )

    def attend(self, implementation, x, slots, positions):
        y = np.full((len(x), x.shape[1] // 3), np.nan, np.float32)
        at = np.asarray(slots, np.int64), np.asarray(positions, np.int64)
        return implementation.paged_attention_into(y, self.keys, self.values, x, *at, self.tables)


@pytest.mark.parametrize("implementation", IMPLEMENTATIONS)
@pytest.mark.parametrize("heads, width", [(1, 1), (2, 16), (3, 20), (2, 64), (1, 100)])
def test_paged_attention_is_that_of_training(implementation, heads, width):
    length = 90
    x = normal(length, 3 * heads * width)
    y = Cache(heads, width).attend(implementation, x, np.zeros(length), np.arange(length))
    for h in range(heads):
        q, k, v = (x[:, (i * heads + h) * width :][:, :width].astype(np.float64) for i in range(3))
        scores = np.where(np.tri(length, dtype=bool), q @ k.T / np.sqrt(width), -np.inf)
        p = np.exp(scores - scores.max(1, keepdims=True))
        expected = p / p.sum(1, keepdims=True) @ v
        np.testing.assert_allclose(y[:, h * width : (h + 1) * width], expected, rtol=0, atol=4e-6)


@pytest.mark.parametrize("implementation", IMPLEMENTATIONS)
def test_attention_has_the_same_bits_in_any_pieces_and_beside_any_sequence(implementation):
    x = normal(90, 3 * 2 * 20)
    other = normal(90, 3 * 2 * 20, seed=1)
    whole = Cache(2, 20).attend(implementation, x, np.zeros(90), np.arange(90))
    cache = Cache(2, 20)
    parts = []
    cache.tables = cache.tables[:, ::-1].copy()
    for start, stop in ((0, 1), (1, 2), (2, 35), (35, 40), (40, 90)):
        here = np.arange(start, stop)
        rows = np.stack([x[here], other[here]], 1).reshape(-1, x.shape[1])
        slots = np.tile([1, 0], len(here))
        parts.append(cache.attend(implementation, rows, slots, here.repeat(2))[::2])
    np.testing.assert_array_equal(np.concatenate(parts), whole)


def test_positions_outside_the_cache_are_refused():
    cache = Cache(1, 4)
    x = normal(1, 12)
    for slots, positions, words in (
        ([2], [0], "every slots from 0 to below 2"),
        ([0], [96], "every positions from 0 to below 96"),
    ):
        with pytest.raises(ValueError, match=words):
            cache.attend(operations, x, slots, positions)
    cache.tables[0, 0] = 40
    with pytest.raises(ValueError, match="every tables from 0 to below 40"):
        cache.attend(operations, x, [0], [0])
