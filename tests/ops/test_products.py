"""Products by the kernel against numpy's in f64, for every way that factors can lie in memory."""

import pickle
from types import SimpleNamespace

import numpy as np
import pytest

from hpcai.ops import blas, native, products

needs_kernels = pytest.mark.skipif(not native.is_native(), reason="native kernels are not built")

SIZES = [
    (1, 1, 1),
    (3, 0, 5),
    (0, 4, 3),
    (7, 9, 10),
    (8, 16, 48),
    (9, 17, 49),
    (24, 40, 64),
    (33, 400, 70),
    (130, 1100, 100),
    (400, 390, 50),
    (9, 8, 4100),
    (101, 770, 333),
]
"""m, k, n: below, at and beyond the edges of tiles, panels and blocks."""


@pytest.fixture
def by_kernel(monkeypatch):
    monkeypatch.setattr(products, "HAS_KERNEL", True)
    monkeypatch.setattr(products, "ROWS", 0)
    monkeypatch.setattr(products, "COLUMNS", 0)
    monkeypatch.setattr(products, "MAX_RIGHT", np.inf)
    monkeypatch.setattr(blas, "threads", 1)


def factor(rows, columns, lies, seed):
    """A matrix that lies by rows, by columns, or in every third row and second column of a larger
    one.
    """
    x = np.random.default_rng(seed).normal(size=(rows, columns)).astype(np.float32)
    if lies == "apart":
        larger = np.full((rows * 3, columns * 2), np.nan, np.float32)
        larger[::3, ::2] = x
        return larger[::3, ::2]
    return x if lies == "rows" else x.T.copy().T


@pytest.mark.slow
@needs_kernels
@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("left", ["rows", "columns", "apart"])
@pytest.mark.parametrize("right", ["rows", "columns", "apart"])
def test_product(by_kernel, size, left, right):
    m, k, n = size
    a = factor(m, k, left, 0)
    b = factor(k, n, right, 1)
    bias = np.arange(n, dtype=np.float32) % 7
    reference_value = a.astype(np.float64) @ b
    out = np.full((m + 1, n), 7, np.float32)  # the last row is not the product's
    products.matmul_into(out[:m], a, b, None)
    np.testing.assert_allclose(out[:m], reference_value, rtol=0, atol=1e-6 * (k + 1))
    products.matmul_into(out[:m], a, b, bias)
    np.testing.assert_allclose(out[:m], reference_value + bias, rtol=0, atol=1e-6 * (k + 1) + 1e-4)
    assert (out[m] == 7).all()


@needs_kernels
def test_an_element_of_a_product_has_the_same_bits_wherever_it_is_computed(by_kernel):
    """In a product of fewer rows, fewer columns, and of factors that lie otherwise."""
    a = factor(700, 500, "rows", 0)
    b = factor(500, 60, "rows", 1)
    bias = factor(1, 60, "rows", 2)[0]
    whole = np.empty((700, 60), np.float32)
    part = np.empty((35, 21), np.float32)
    products.matmul_into(whole, a, b, bias)
    for left in (a[:35], a[:35].T.copy().T, np.repeat(a[:35], 2, 1)[:, ::2], a[34::-1]):
        for right in (b[:, :21], b[:, :21].T.copy().T):
            products.matmul_into(part, left, right, bias[:21].copy())
            np.testing.assert_array_equal(
                part[:: -1 if left.strides[0] < 0 else 1], whole[:35, :21]
            )


@needs_kernels
def test_non_finite_values_stay_in_their_row_and_column(by_kernel):
    a = np.ones((13, 20), np.float32)
    b = np.ones((20, 37), np.float32)
    a[5, 3], a[9, 0], a[11, 7], b[19, 36] = np.nan, np.inf, -np.inf, np.inf
    out = products.matmul_into(np.empty((13, 37), np.float32), a, b, None)
    reference_value = np.full((13, 37), 20.0)
    reference_value[:, 36], reference_value[9], reference_value[11], reference_value[5] = (
        np.inf,
        np.inf,
        -np.inf,
        np.nan,
    )
    reference_value[11, 36] = np.nan
    np.testing.assert_array_equal(out, reference_value)


@needs_kernels
def test_one_matrix_may_be_both_factors_and_one_row_be_all_of_them(by_kernel):
    x = factor(40, 40, "rows", 0)
    row = factor(1, 40, "rows", 1)
    close = {"rtol": 0, "atol": 1e-4}
    np.testing.assert_allclose(
        products.matmul_into(np.empty_like(x), x, x.T), x.astype(np.float64) @ x.T, **close
    )
    same = np.broadcast_to(row, (40, 40))
    np.testing.assert_allclose(
        products.matmul_into(np.empty_like(x), same, same.T),
        same.astype(np.float64) @ same.T,
        **close,
    )


def test_one_thread_takes_the_kernel_where_it_is_faster_for_every_object_that_says_f32(monkeypatch):
    """A dtype that came by pickle, as arrays from other ranks have it, is another object than
    numpy's own.
    """
    taken = []
    kernels = SimpleNamespace(product=lambda out, a, b, bias, add: taken.append(1))
    monkeypatch.setattr(native, "_native", kernels)
    monkeypatch.setattr(products, "MAX_RIGHT", 100)
    own = np.dtype(np.float32)
    sent = pickle.loads(pickle.dumps(np.dtype(np.float32)))
    for has_kernel, threads, dtype, shape, expected in [
        (True, 1, own, (8, 32), 1),
        (True, 1, sent, (8, 32), 1),
        (True, 1, own, (7, 32), 0),
        (True, 1, own, (8, 31), 0),
        (True, 1, own, (8, 50), 1),
        (True, 1, own, (8, 51), 0),
        (True, 1, np.float64, (8, 32), 0),
        (True, 2, own, (8, 32), 0),
        (True, 3, own, (8, 51), 1),  # as many threads as BLAS
        (True, 3, own, (7, 32), 0),
        (True, None, own, (8, 32), 0),
        (False, 1, own, (8, 32), 0),
    ]:
        taken.clear()
        monkeypatch.setattr(products, "HAS_KERNEL", has_kernel)
        monkeypatch.setattr(blas, "threads", threads)
        monkeypatch.setattr(
            products.threads, "team", products.threads.Team(3 if threads == 3 else 1)
        )
        m, n = shape
        products.matmul_into(np.ones((m, n), dtype), np.ones((m, 2), dtype), np.ones((2, n), dtype))
        assert len(taken) == expected
