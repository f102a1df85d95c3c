"""Kernels of attention and of Llama-type models give what their operations give on numpy, in each
type of storage.
"""

from __future__ import annotations

import numpy as np
import pytest

from hpcai import ops
from hpcai.common.packing import END, packing_of
from hpcai.common.xp import DTYPES
from tests.support import device as devices
from tests.support.kernels.launched import assert_same, needs_compiler, on_device

pytestmark = needs_compiler
HALVES = pytest.mark.parametrize(
    ("dtype", "loose"), [(DTYPES["bf16"], 2**-7), (DTYPES["f16"], 2**-10)], ids=["bf16", "f16"]
)


def normal(*shape, seed=0):
    return np.random.default_rng([seed, *shape]).normal(size=shape).astype(np.float32)


def targets(windows, context, length):
    """Return targets whose sequences have about this length."""
    return np.where(np.random.default_rng(context).random((windows, context)) < 1 / length, END, 7)


def spans_of(windows, context, length):
    return (
        ops.spans_into(
            np.empty((windows * context, 2), np.int32), targets(windows, context, length)
        )
        if length
        else None
    )


@pytest.mark.parametrize(
    ("context", "length"), [(1, 2), (31, 1), (32, 5), (33, 1000), (300, 70), (130, 9)]
)
def test_spans_are_those_of_the_packing(xp, context, length):
    target = targets(3, context, length)
    expected = [
        (rows.start % context, (rows.stop - 1) % context + 1)
        for rows in packing_of(target).sequences
        for _ in range(rows.start, rows.stop)
    ]
    np.testing.assert_array_equal(spans_of(3, context, length), expected)
    assert_same(xp, ops.spans_into, [np.zeros((target.size, 2), np.int32), target], [0], exact=True)
    assert_same(xp, ops.count_targets_into, [np.zeros(1), target], [0], exact=True)


@pytest.mark.parametrize(("context", "length", "width"), [(1, 2, 1), (9, 3, 5), (40, 15, 132)])
def test_embedded_positions_begin_anew_in_each_sequence(xp, context, length, width):
    spans = spans_of(3, context, length)
    tokens = np.arange(3 * context) % 7
    y = normal(3 * context, width)
    table = normal(5, width, seed=1)
    positions = normal(context, width, seed=2)
    assert_same(xp, ops.embed_into, [y, tokens, table, 1, positions, spans], [0], exact=True)
    assert_same(xp, ops.embed_gradients_into, [table, positions, y, tokens, 1, spans], [0, 1])


@pytest.mark.parametrize("library", ["numpy", "cupy"])
def test_rows_with_negative_labels_do_not_count(library):
    def evaluated(xp, logits, labels):
        dy = xp.empty_like(logits)
        (sums, picked) = xp.empty((2, len(logits)))
        ops.exponentials_into(
            dy,
            sums,
            picked,
            logits,
            ops.row_max_into(xp.empty(len(logits), np.float32), logits),
            labels,
        )
        ops.cross_entropy_backward_into(dy, sums, labels, 0, 0.5)
        return devices.off((dy, *ops.cross_entropy_totals(sums, picked)))

    xp, logits, labels = devices.library(library), normal(6, 5), np.array([3, -1, 0, END, 4, 0])
    labels[0] = logits[0].argmax()
    dy, *totals = evaluated(xp, xp.asarray(logits), xp.asarray(labels))
    expected_dy, *expected = evaluated(np, logits[labels >= 0], labels[labels >= 0])
    np.testing.assert_allclose(totals, expected, rtol=1e-6)
    np.testing.assert_allclose(dy[labels >= 0], expected_dy, atol=1e-6)
    assert not dy[labels < 0].any()


@pytest.mark.parametrize(
    ("context", "heads", "width", "length"),
    [
        (1, 1, 1, 0),
        (5, 2, 3, 2),
        (33, 1, 16, 0),
        (40, 2, 24, 9),
        (70, 1, 64, 0),
        (9, 1, 100, 0),
        (3, 1, 260, 2),
    ],
)
def test_attention(xp, context, heads, width, length):
    rows = 2 * context
    spans = spans_of(2, context, length)
    x = normal(rows, 3 * heads * width)
    dy = normal(rows, heads * width, seed=1)
    y = np.zeros_like(dy)
    norms = np.zeros((2, heads, context), np.float32)
    assert_same(xp, ops.attention_into, [y, norms, x, heads, spans], [0, 1])
    ops.attention_into(y, norms, x, heads, spans)
    assert_same(xp, ops.attention_backward_into, [x * 0, dy, y, norms, x, heads, spans], [0])


@pytest.mark.parametrize(
    ("windows", "context", "kv_heads", "group", "width", "length", "window", "cap"),
    [
        (2, 7, 2, 3, 5, 0, 0, 0.0),
        (1, 101, 1, 2, 8, 0, 35, 0.0),
        (2, 75, 1, 1, 12, 30, 0, 0.0),
        (1, 41, 2, 1, 36, 15, 6, 0.7),
        (1, 19, 1, 2, 128, 0, 1, 50.0),
        (1, 18, 1, 1, 256, 0, 2**40, 0.0),
        (1, 5, 1, 2, 130, 3, 2, 2.0),
        (1, 3, 1, 2, 258, 2, 2, 2.0),
        (0, 4, 1, 2, 8, 2, 2, 2.0),
    ],
)
def test_grouped_attention(xp, windows, context, kv_heads, group, width, length, window, cap):
    rows = windows * context
    heads = kv_heads * group
    x = normal(rows, kv_heads, group + 2, width)
    dy = normal(rows, heads * width, seed=1)
    y = np.zeros_like(dy)
    norms = np.zeros((windows, heads, context), np.float32)
    settings = spans_of(windows, context, length), window, cap
    assert_same(xp, ops.gqa_into, [y, norms, x, *settings], [0, 1])
    ops.gqa_into(y, norms, x, *settings)
    assert_same(xp, ops.gqa_backward_into, [x * 0, dy, y, norms, x, *settings], [0])


@pytest.mark.parametrize("packed", [False, True])
def test_attention_skips_the_tiles_that_no_query_of_a_block_sees(packed):
    """A tile that is read spreads its NaN, since 0 times NaN is NaN."""
    xp = devices.library("cupy")
    context = 128
    x = normal(context, 1, 3, 4)
    x[:50, :, -1] = np.nan
    target = np.where(np.arange(context) == 59, END, 7)[None]
    settings = (
        (xp.asarray(ops.spans_into(np.empty((context, 2), np.int32), target)), 0)
        if packed
        else (None, 5)
    )
    y = ops.gqa_into(
        xp.empty((context, 4), np.float32),
        xp.empty((1, 1, context), np.float32),
        xp.asarray(x),
        *settings,
    )
    assert np.isfinite(devices.off(y)[64:]).all()


@pytest.mark.parametrize("shape", [(1, 1), (3, 5), (7, 128), (2, 1030)])
def test_gates_scales_and_caps(xp, shape):
    x = 4 * normal(shape[0], 2 * shape[1])
    dy = normal(*shape, seed=1)
    x[0, 0] = -200
    for gelu in (False, True):
        assert_same(xp, ops.gate_into, [dy, x, gelu], [0])
        assert_same(xp, ops.gate_backward_into, [x * 0, dy, x, gelu], [0])
    assert_same(xp, ops.scale_into, [x * 0, x, 0.3], [0], exact=True)
    assert_same(xp, ops.soft_cap_into, [x * 0, x * 0, x, 3.0], [0, 1])
    assert_same(xp, ops.soft_cap_backward_into, [x * 0, x, np.tanh(x)], [0], exact=True)


@pytest.mark.parametrize(
    ("kv_heads", "members", "width", "half"),
    [(1, 3, 2, 1), (2, 5, 41, 19), (3, 4, 16, 4), (5, 3, 256, 128)],
)
def test_rotations_have_the_same_bits(xp, kv_heads, members, width, half):
    x = normal(10, kv_heads, members, width)
    cos = normal(5, half)
    sin = normal(5, half, seed=1)
    for spans, back in [(None, False), (spans_of(2, 5, 2), True)]:
        assert_same(xp, ops.rotate_into, [x * 0, x, cos, sin, spans, 0.7, back], [0], exact=True)
    in_place = xp.asarray(x)
    ops.rotate_into(in_place, in_place, xp.asarray(cos), xp.asarray(sin))
    np.testing.assert_array_equal(devices.off(in_place), ops.rotate_into(x * 0, x, cos, sin))


def assert_rounded(operation, arguments, written, dtype, loose):
    """Compare an operation on a device's 16-bit arrays with the one in f32.

    Arrays of `dtype` are widened for the host.
    """
    xp = devices.library("cupy")
    for offset in (0, 1):
        there = [on_device(xp, x, offset) for x in arguments]
        here = [
            x.astype(np.float32 if x.dtype == dtype else x.dtype)
            if isinstance(x, np.ndarray)
            else x
            for x in arguments
        ]
        operation(*there)
        operation(*here)
        for at in written:
            tolerance = loose if arguments[at].dtype == dtype else 1e-5
            np.testing.assert_allclose(
                devices.off(there[at]).astype(np.float32), here[at], rtol=tolerance, atol=1e-5
            )


@HALVES
@pytest.mark.parametrize("width", [6, 8])
def test_attention_rounds_16_bit_results_once(dtype, loose, width):
    x = normal(10, 1, 3, width).astype(dtype)
    dy = normal(10, width, seed=1).astype(dtype)
    norms = normal(2, 1, 5)
    flat = x.reshape(10, -1)
    assert_rounded(ops.attention_into, [dy, norms, flat, 1], [0, 1], dtype, loose)
    assert_rounded(
        ops.gqa_backward_into,
        [x, dy, dy, norms + 3, x, spans_of(2, 5, 3), 3, 2.0],
        [0],
        dtype,
        loose,
    )


@HALVES
def test_other_kernels_round_16_bit_results_once(dtype, loose):
    x, dy = (normal(6, 2, 4, 8, seed=seed).astype(dtype) for seed in range(2))
    weight = normal(8).astype(dtype)
    inverse = normal(6, 2, 4)
    angles = normal(3, 4)
    wide = x.reshape(6, 64)
    narrow = dy.reshape(12, 32)[:6]
    for operation, arguments, written in [
        (ops.gate_into, [narrow, wide], [0]),
        (ops.gate_backward_into, [wide, narrow, wide], [0]),
        (ops.rotate_into, [dy, x, angles, angles, None, 0.7], [0]),
        (ops.head_norm_into, [dy, inverse, x, weight, weight, 1.0, 1e-5], [0, 1]),
        (ops.head_norm_backward_into, [x, dy, x, inverse, weight, weight, 1.0], [0]),
        (ops.head_norm_gradients_into, [normal(8), normal(8), dy, x, inverse], [0, 1]),
        (ops.scale_into, [dy, x, 0.3], [0]),
        (ops.soft_cap_into, [dy, dy, x, 2.0], [0, 1]),
        (ops.soft_cap_backward_into, [dy, dy, x], [0]),
    ]:
        assert_rounded(operation, arguments, written, dtype, loose)
