"""Kernels of layers and optimizers give what their operations give on numpy: the same bits where
the order of operations is fixed.

They run as in training, through the operations on a device's arrays, with odd shapes, arrays that
begin anywhere, and few and many blocks.
"""

from __future__ import annotations

import numpy as np
import pytest

from hpcai import ops
from hpcai.ops.gpu import launches
from tests.support.kernels.launched import assert_same, needs_compiler, on_device
from tests.support.kernels.layers import normal

pytestmark = [needs_compiler, pytest.mark.filterwarnings("ignore::RuntimeWarning")]
SHAPES = ((1, 1), (3, 5), (7, 128), (300, 12), (2, 1030), (5, 260))


@pytest.mark.parametrize("n", [0, 1, 16384, 40001])
def test_sums_of_squares_do_not_depend_on_blocks_or_alignment(xp, n, monkeypatch):
    for dtype in (np.float32, np.float64):
        x = normal(n).astype(dtype)
        assert_same(xp, ops.sum_of_squares, [x], [], loose=1e-13)
        one = float(ops.sum_of_squares(on_device(xp, x, 0)))
        monkeypatch.setattr(launches, "_resident_blocks", lambda *_: 2)
        assert float(ops.sum_of_squares(on_device(xp, x, 3))) == one


@pytest.mark.parametrize("shape", SHAPES)
def test_cross_entropy(xp, shape):
    rows, columns = shape
    x = normal(*shape) * np.float32(3)
    x[:, columns // 2] = x[:, 0]  # of equal logits the first is the largest
    labels = np.random.default_rng(1).integers(0, columns, rows)
    labels[::3] = x[::3].argmax(1)
    weights = np.linspace(0.5, 2, columns)
    sums = np.linspace(1, 2, rows)
    assert_same(xp, ops.softmax_cross_entropy_into, [x + 1, x, labels, 0.5], [0])
    assert_same(xp, ops.weighted_softmax_cross_entropy_into, [x + 1, x, labels, weights, 0.5], [0])
    top = x.max(1)
    assert_same(
        xp, ops.exponentials_into, [x + 1, sums, sums + 1, x, top, labels + 2, 3], [0, 1, 2]
    )
    assert_same(xp, ops.cross_entropy_backward_into, [x, sums, labels + 2, 3, 0.5], [0], exact=True)


@pytest.mark.parametrize("shape", SHAPES)
def test_embeddings_and_dropout_have_the_same_bits(xp, shape):
    rows, columns = shape
    rng = np.random.default_rng(2)
    table = normal(9, columns)
    positions = normal(4, columns, seed=1)
    tokens = rng.integers(0, 14, rows)
    y = normal(rows, columns, seed=2)
    for places in (positions, None):
        assert_same(xp, ops.embed_into, [y, tokens, table, 3, places], [0], exact=True)
        written = [0] if places is None else [0, 1]
        assert_same(
            xp, ops.embed_gradients_into, [table, places, y, tokens, 3], written, exact=True
        )
    assert_same(xp, ops.dropout_into, [y * 0, y, 2**63 + 5, 2**40 + 3, 0.3], [0], exact=True)
