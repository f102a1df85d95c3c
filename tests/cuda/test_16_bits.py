"""The kernels of layers on f16 and bf16 arrays give the results of the CPU's f32 operations,
rounded once.
"""

from __future__ import annotations

import ml_dtypes
import numpy as np
import pytest

from hpcai import ops
from hpcai.common.xp import DTYPES
from hpcai.ops.gpu import layer_launches
from tests.support import device as devices
from tests.support.kernels.launched import assert_same, needs_compiler
from tests.support.kernels.layers import normal

pytestmark = [needs_compiler, pytest.mark.filterwarnings("ignore::RuntimeWarning")]
shapes = pytest.mark.parametrize("shape", [(1, 1), (3, 5), (7, 128), (300, 12), (2, 1030)])
halves = pytest.mark.parametrize("half", [DTYPES["bf16"], DTYPES["f16"]], ids=str)


def placed(xp, x, offset):
    """Return a copy on the device that begins `offset` elements behind a multiple of 16 bytes."""
    if not isinstance(x, np.ndarray):
        return x
    return xp.asarray(np.concatenate([np.zeros(offset, x.dtype), x.reshape(-1)]))[offset:].reshape(
        x.shape
    )


def assert_rounded(xp, operation, arguments, written):
    """Compare an operation on the device with the CPU's on f32 copies.

    written: the places of its outputs.
    """
    here = [
        x.astype(np.float32 if x.itemsize == 2 else x.dtype) if isinstance(x, np.ndarray) else x
        for x in arguments
    ]
    expected = operation(*here)
    for offset in (0, 1):
        there = [placed(xp, x, offset) for x in arguments]
        actual = operation(*there)
        results = [(there[at], here[at]) for at in written]
        if isinstance(expected, tuple):
            results += zip(actual, expected, strict=True)
        for a, b in results:
            rounding = float(ml_dtypes.finfo(a.dtype).eps) / 2 if a.itemsize == 2 else 0
            largest = max(1.0, np.abs(b).max())
            np.testing.assert_allclose(
                devices.off(a).astype(np.float64), b, rtol=rounding + 1e-5, atol=1e-5 * largest
            )


@halves
@shapes
def test_rows(xp, shape, half):
    rows, columns = shape
    x, dy = (normal(*shape, seed=seed).astype(half) for seed in range(2))
    weight, bias = (normal(columns, seed=seed).astype(half) for seed in (2, 3))
    mean = normal(rows, seed=4)
    inverse = abs(normal(rows, seed=5))
    sums = normal(columns)
    assert_rounded(xp, ops.add_into, [x, x, dy], [0])
    assert_rounded(xp, ops.relu_into, [dy, x], [0])
    assert_rounded(xp, ops.relu_backward_into, [x, dy, x], [0])
    assert_rounded(xp, ops.gelu_into, [dy, x], [0])
    assert_rounded(xp, ops.gelu_backward_into, [x, dy, x], [0])
    assert_rounded(xp, ops.bias_gelu_into, [x, dy, bias, False], [0, 1])
    assert_rounded(xp, ops.multiply_and_sum_into, [x, dy, sums], [0, 2])
    assert_rounded(xp, ops.column_sums_into, [sums, x], [0])
    assert_rounded(xp, ops.dropout_into, [dy, x, 2**63 + 5, 2**40 + 3, 0.3], [0])
    for shift, offset in ((bias, 0.0), (None, 1.0)):
        centered = shift is not None
        assert_rounded(
            xp, ops.layer_norm_into, [dy, mean, inverse, x, weight, shift, 1e-5, offset], [0, 1, 2]
        )
        middle = mean * centered
        assert_rounded(
            xp,
            ops.layer_norm_backward_into,
            [x, dy, x, middle, inverse, weight, centered, offset],
            [0],
        )
        into = [sums, sums if centered else None]
        assert_rounded(
            xp, ops.layer_norm_gradients_into, [*into, dy, x, middle, inverse], range(1 + centered)
        )


@halves
@shapes
def test_embeddings_and_cross_entropy(xp, shape, half):
    rows, columns = shape
    rng = np.random.default_rng(2)
    x = normal(*shape).astype(half)
    table = normal(9, columns)
    positions = normal(4, columns)
    tokens = rng.integers(0, 14, rows)
    labels = rng.integers(0, columns, rows)
    assert_rounded(
        xp, ops.embed_into, [x, tokens, table.astype(half), 3, positions.astype(half)], [0]
    )
    assert_rounded(xp, ops.embed_gradients_into, [table, positions, x, tokens, 3], [0, 1])
    sums = np.linspace(1, 2, rows)
    top = x.astype(np.float32).max(1)
    assert_rounded(xp, ops.softmax_cross_entropy_into, [x, x, labels, 0.5], [0])
    assert_rounded(xp, ops.row_max_into, [top + 1, x], [0])
    assert_rounded(xp, ops.exponentials_into, [x, sums, sums, x, top, labels + 2, 3], [0, 1, 2])
    assert_rounded(xp, ops.cross_entropy_backward_into, [x, sums, labels + 2, 3, 0.5], [0])
    assert_rounded(xp, ops.cross_entropy_totals, [sums, -1.0 * (labels % 3)], [])


def test_more_rows_than_parts_hold_and_more_tokens_than_are_counted(xp, monkeypatch):
    monkeypatch.setattr(layer_launches, "MAX_PARTS", 2)
    monkeypatch.setattr(layer_launches, "MAX_COUNTED_TOKENS", 100)
    dy = normal(301, 5)
    tokens = np.random.default_rng(0).integers(0, 9, 301)
    assert_same(xp, ops.column_sums_into, [normal(5), dy], [0])
    assert_same(xp, ops.embed_gradients_into, [normal(9, 5), None, dy, tokens, 0], [0], exact=True)


def test_sums_of_columns_on_two_streams_have_the_bits_of_one_stream(xp):
    x = xp.asarray(normal(700, 130))
    expected = ops.column_sums_into(xp.empty(130, np.float32), x).get()
    streams = [xp.cuda.Stream(non_blocking=True) for _ in range(2)]
    results = []
    for stream in streams * 2:
        with stream:
            results.append(ops.column_sums_into(xp.empty(130, np.float32), x))
    for stream in streams:
        stream.synchronize()
    for sums in results:
        np.testing.assert_array_equal(sums.get(), expected)
