"""Exact top-k with deterministic ties, and places by index."""

from __future__ import annotations

import numpy as np
import pytest

from hpcai import ops
from tests.cuda.emulator import CUDA, compiled
from tests.support.kernels.launched import assert_same, needs_compiler, placed
from tests.support.ops.blocks import values

pytestmark = [needs_compiler, pytest.mark.filterwarnings("ignore::RuntimeWarning")]


@pytest.fixture(scope="module")
def kernels():
    return compiled([CUDA / "select.cu"])


def chosen(kernels, x, memory, k, grid, seed):
    """Indices and values of the k largest."""
    n = x.size
    search = np.zeros(3 * 2048 + 6, np.uint32)
    tiles = np.empty(-(-n // 4096), np.uint64)
    index = placed(np.full(k, 2**32 - 1, np.uint32))
    value = placed(np.zeros(k, np.float32))
    where = x if memory is None else memory
    for level in range(3):
        arguments = [search, x, 0 if memory is None else memory, n, k, np.int32(level)]
        kernels.launch("find_largest", grid, 256, arguments, seed=seed)
    kernels.launch("count_chosen", grid, 256, [search, where, tiles, n], seed=seed)
    kernels.launch("write_chosen", grid, 256, [search, where, tiles, n, index, value], seed=seed)
    return index, value


def top_indices(x, k):
    magnitude = np.where(np.isnan(x), np.inf, np.abs(x))
    return np.sort(np.lexsort((np.arange(x.size), -magnitude))[:k])


@pytest.mark.parametrize(
    "kind", ["normal", "magnitudes", "constant", "zeros", "tiny", "ties", "not finite"]
)
def test_the_k_largest(kernels, kind):
    for seed, (n, k) in enumerate(
        [(1, 1), (5, 3), (4096, 41), (9001, 1), (9001, 90), (9001, 5000), (9001, 9001)]
    ):
        x = values(kind, n)
        offset = seed % 4
        # fewer and more blocks than tiles
        index, value = chosen(kernels, placed(x, offset), None, k, 1 + seed % 4, seed)
        np.testing.assert_array_equal(index, top_indices(x, k))
        np.testing.assert_array_equal(value, x[index])


def test_with_a_residual(kernels):
    for offsets in ((0, 0), (1, 0), (0, 1)):
        x = placed(values("normal", 9001), offsets[0])
        memory = placed(values("ties", 9001, 1), offsets[1])
        total = memory + x
        index, value = chosen(kernels, x, memory, 77, 2, 0)
        np.testing.assert_array_equal(index, top_indices(total, 77))
        np.testing.assert_array_equal(value, total[index])
        np.testing.assert_array_equal(memory, total)


def test_scatter_and_gather_by_index(kernels):
    out = np.arange(100, dtype=np.float32)
    index = np.array([3, 99, 50, 100, 2**32 - 1], np.uint32)
    kernels.launch(
        "scatter_add", 2, 32, [out, 99, index, np.ones(5, np.float32), 5, np.float32(0.5)]
    )
    assert np.flatnonzero(out != np.arange(100)).tolist() == [3, 50]
    assert out[[3, 50]].tolist() == [3.5, 50.5]
    kernels.launch("scatter_zero", 2, 32, [out, 100, index, 5])
    assert np.flatnonzero(out == 0).tolist() == [0, 3, 50, 99]


@pytest.mark.parametrize("width", [1, 7, 64])
def test_rows_by_number(xp, width):
    x = values("normal", 300)
    index = np.array([0, 2, -(-300 // width) - 1], np.uint32)
    rows = values("normal", 3 * width, 1).reshape(3, width)
    assert_same(xp, ops.gather_rows_into, [rows, x, index], [0], exact=True)
    assert_same(xp, ops.scatter_add_rows_into, [x, rows, index, 0.3], [0], exact=True)
    assert_same(xp, ops.scatter_zero_rows_into, [x, index, width], [0], exact=True)
