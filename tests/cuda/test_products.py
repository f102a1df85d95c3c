"""Products on a GPU: values for every layout of the factors, and what cuBLAS is asked for."""

from __future__ import annotations

import itertools
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

from hpcai import ops
from hpcai.common.xp import DTYPES
from hpcai.ops.blas import USE_TF32
from hpcai.ops.gpu import cublas
from tests.support import device as devices
from tests.support.kernels.launched import needs_compiler

pytestmark = needs_compiler

LAYOUTS = {
    "contiguous": lambda x, move: move(x),
    "transposed": lambda x, move: move(np.ascontiguousarray(x.T)).T,
    "some columns": lambda x, move: move(np.hstack([x, x, x]))[:, x.shape[1] : 2 * x.shape[1]],
    "some columns, transposed": lambda x, move: (
        move(np.ascontiguousarray(np.vstack([x, x]).T))[:, len(x) :].T
    ),
}
"""Each returns the matrix x on the device, in a layout that cuBLAS reads in place."""

TYPES = [
    ("f32", "f32"),
    ("f64", "f64"),
    ("bf16", "bf16"),
    ("bf16", "f32"),
    ("f16", "f16"),
    ("f16", "f32"),
]
"""Of the factors, and of the result."""


@pytest.fixture
def xp():
    return devices.library("cupy")


def integers(dtype, *shape, seed=0):
    """Return values whose products have exact sums in f32, which 16 bits do not hold."""
    return np.random.default_rng([seed, *shape]).integers(-60, 61, shape).astype(DTYPES[dtype])


def exact(a, b):
    return a.astype(np.float64) @ b.astype(np.float64)


def kinds_of(recorded):
    return [
        call.name if call.kind == "gemm" else call.kind
        for call in recorded
        if call.kind != "allocation"
    ]


@pytest.mark.parametrize(("factors", "result"), TYPES)
@pytest.mark.parametrize(
    ("m", "k", "n"), [(5, 7, 3), (1, 4, 6), (6, 1, 2), (3, 5, 1), (3, 0, 2), (0, 3, 2)]
)
def test_a_product_with_its_bias_is_rounded_once(xp, factors, result, m, k, n):
    a = integers(factors, m, k)
    b = integers(factors, k, n, seed=1)
    bias = integers(result, n)
    for of_a, of_b in itertools.product(LAYOUTS.values(), repeat=2):
        for shift in (None, bias):
            out = xp.asarray(np.full((m, n), np.nan, DTYPES[result]))
            ops.matmul_into(out, of_a(a, xp.asarray), of_b(b, xp.asarray), devices.on(xp, shift))
            expected = exact(a, b) + (0 if shift is None else shift.astype(np.float64))
            np.testing.assert_array_equal(out.get(), expected.astype(DTYPES[result]))


def test_a_factor_without_contiguous_rows_or_columns_is_copied(xp):
    a = integers("f32", 6, 8)
    b = integers("f32", 4, 3)
    out = ops.matmul_into(
        xp.empty((3, 3), np.float32), xp.asarray(a)[::2, ::2], xp.asarray(b)[::-1]
    )
    np.testing.assert_array_equal(out.get(), exact(a[::2, ::2], b[::-1]))


def test_a_product_is_scaled_and_added_to_some_columns(xp):
    a = integers("bf16", 4, 5)
    b = integers("bf16", 5, 3)
    before = integers("f32", 4, 8)
    out = xp.asarray(before)
    cublas.gemm(out[:, 2:5], xp.asarray(a), xp.asarray(b), alpha=0.5, beta=2.0)
    before[:, 2:5] = 0.5 * exact(a, b) + 2 * before[:, 2:5]
    np.testing.assert_array_equal(out.get(), before)


def test_other_mixtures_of_dtypes_are_refused(xp):
    for out, a, b in [
        ("bf16", "f32", "f32"),
        ("f32", "bf16", "f16"),
        ("f32", "f32", "bf16"),
        ("f16", "bf16", "bf16"),
        ("f64", "f16", "f16"),
    ]:
        with pytest.raises(TypeError, match="matmul_into: expected"):
            ops.matmul_into(*(xp.empty((2, 2), DTYPES[name]) for name in (out, a, b)))


def test_the_host_refuses_16_bits_that_a_gpu_has_taken(xp):
    x = integers("bf16", 2, 2)
    ops.matmul_into(*(xp.asarray(x) for _ in range(3)))
    with pytest.raises(TypeError, match="float32 or float64, got bfloat16"):
        ops.matmul_into(x.copy(), x, x)


def test_sizes_beyond_32_bits_are_refused(xp):
    x = xp.asarray(integers("f32", 1, 1))
    with pytest.raises(ValueError, match=r"below 2\*\*31"):
        cublas.gemm(
            xp.empty((1, 1), np.float32),
            *(xp.ndarray(shape, np.float32, x.data) for shape in [(1, 2**31), (2**31, 1)]),
        )


@devices.only_standin
@pytest.mark.parametrize(
    ("factors", "result", "expected"),
    [
        ("bf16", "bf16", "a=14 b=14 c=14 compute=68"),
        ("bf16", "f32", "a=14 b=14 c=0 compute=68"),
        ("f16", "f16", "a=2 b=2 c=2 compute=68"),
        ("f32", "f32", "a=0 b=0 c=0 compute=68"),
        ("f64", "f64", "a=1 b=1 c=1 compute=70"),
    ],
)
def test_a_product_is_one_call_of_cublas_without_copies(xp, factors, result, expected):
    out = xp.empty((5, 3), DTYPES[result])
    for layout in LAYOUTS.values():
        a = layout(integers(factors, 5, 4), xp.asarray)
        b = layout(integers(factors, 4, 3), xp.asarray)
        with devices.calls() as calls:
            ops.matmul_into(out, a, b)
        assert kinds_of(calls) == [expected]


def product_with_calls(xp, dtype):
    """Return a product with a bias, its exact value, and the calls of cuBLAS."""
    a = integers(dtype, 5, 7)
    b = integers(dtype, 3, 7, seed=1)
    bias = integers(dtype, 3)
    with devices.calls() as calls:
        out = ops.matmul_into(
            xp.empty((5, 3), DTYPES[dtype]), xp.asarray(a), xp.asarray(b).T, xp.asarray(bias)
        )
    return (
        out.get(),
        exact(a, b.T) + bias.astype(np.float64),
        [call.name for call in calls if call.kind == "gemm"],
    )


@devices.only_standin
@pytest.mark.parametrize("dtype", ["bf16", "f32"])
def test_a_gpu_before_ampere_multiplies_in_f32_in_place_of_bf16_and_tf32(xp, monkeypatch, dtype):
    devices.pretend_capability(monkeypatch, "75")
    # whose handle is new
    with ThreadPoolExecutor(1, initializer=USE_TF32.set, initargs=[True]) as thread:
        actual, expected, products = thread.submit(product_with_calls, xp, dtype).result()
    np.testing.assert_array_equal(actual, expected.astype(DTYPES[dtype]))
    assert products == ["a=0 b=0 c=0 compute=68"]


@devices.only_standin
def test_the_variable_of_cupy_chooses_tf32_too(xp, monkeypatch):
    undecided = 0  # cupy then reads the variable again
    try:
        with monkeypatch.context() as patch:
            patch.setenv("CUPY_TF32", "1")
            xp._core.set_compute_type(np.float32, undecided)
            assert product_with_calls(xp, "f32")[2] == ["a=0 b=0 c=0 compute=77"]
    finally:
        xp._core.set_compute_type(np.float32, undecided)


@devices.only_standin
@pytest.mark.parametrize(("m", "k", "n"), [(35, 32, 40), (32, 35, 40), (32, 40, 35), (33, 35, 37)])
@pytest.mark.parametrize("factors", ["bf16", "f32"])
def test_a_large_product_gives_cublas_aligned_rows(xp, monkeypatch, factors, m, k, n):
    monkeypatch.setattr(cublas, "MIN_ALIGNED_WORK", 32**3)
    a = integers(factors, m, k)
    b = integers(factors, k, n, seed=1)
    before = integers("f32", m, n)
    gemm = xp.cuda.cublas.gemmEx
    work = []

    def aligned_gemm(*arguments):
        _, b_op, a_op, n, m, k, _, b, _, ldb, a, _, lda, _, out, _, ldc, *_ = arguments
        size = np.dtype(DTYPES[factors]).itemsize
        assert not (a | b | out | lda * size | ldb * size | ldc * 4) % 16
        sides = n, m if a_op else k, k if b_op else n
        work.append((m * n * k, not any(side * size % 16 for side in sides)))
        gemm(*arguments)

    monkeypatch.setattr(xp.cuda.cublas, "gemmEx", aligned_gemm)
    token = USE_TF32.set(True)
    for of_a, of_b in itertools.product(LAYOUTS.values(), repeat=2):
        for adds in (False, True):
            work.clear()
            out = xp.asarray(before if adds else np.full_like(before, np.nan))
            ops.matmul_into(out, of_a(a, xp.asarray), of_b(b, xp.asarray), None, adds)
            np.testing.assert_array_equal(out.get(), exact(a, b) + adds * before)
            assert sum(count for count, _ in work) == m * k * n
            assert max(work)[1]
    USE_TF32.reset(token)
