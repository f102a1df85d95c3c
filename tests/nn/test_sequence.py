"""Layers of sequence models, and the gpt made of them."""

import itertools

import numpy as np
import pytest

from hpcai.errors import UsageError
from hpcai.nn import losses, memory, models, sequence
from hpcai.nn.gpt_model import Shape, check, gpt
from hpcai.nn.layers import Parameter, matmul
from tests.support import device

TINY = Shape(layers=2, width=8, heads=2, context=6, tokens=11)
X = np.random.default_rng(0).integers(0, 11, (3, 6))
TARGET = np.random.default_rng(1).integers(0, 11, (3, 6))


def evaluate(model, flat, moment=None, x=X, target=TARGET):
    grads = np.full_like(flat, np.nan)
    params = models.per_layer(model, flat)
    views = models.per_layer(model, grads)
    caches = models.caches(model)
    y = models.forward(model, params, caches, x, moment=moment)
    dy = np.empty_like(y)
    loss, _ = model.loss.evaluate(dy, y, target, 1.0)
    models.backward(model, params, views, caches, dy)
    return loss, grads


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["layer", "rms"])
@pytest.mark.parametrize("moment", [None, sequence.BatchPosition(3, 5)])
def test_the_whole_gradient_equals_finite_differences(kind, moment):
    model = gpt(TINY._replace(norm=kind, dropout=0.3))
    flat = models.initialize(model, 0, np.float64) * 5
    loss, grads = evaluate(model, flat, moment)
    assert (loss != evaluate(model, flat, None)[0]) == (moment is not None)
    for slot in model.layout.slots:
        for i in {slot.start, (slot.start + slot.stop) // 2, slot.stop - 1}:
            moved = flat.copy()
            moved[i] += 1e-5
            high = evaluate(model, moved, moment)[0]
            moved[i] -= 2e-5
            assert grads[i] == pytest.approx(
                (high - evaluate(model, moved, moment)[0]) / 2e-5, rel=1e-6, abs=2e-6
            ), slot.name


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["layer", "rms"])
@pytest.mark.parametrize("dtype", [np.float32, np.float64])
def test_on_a_device_loss_and_gradient_are_the_same(kind, dtype):
    model = gpt(TINY._replace(norm=kind, dropout=0.3))
    moment = sequence.BatchPosition(3, 5)
    flat = models.initialize(model, 0, dtype) * 5
    loss, grads = evaluate(model, flat, moment)
    on_device = device.off(
        evaluate(model, *device.on(device.library("cupy"), [flat, moment, X, TARGET]))
    )
    tolerance = 1e-4 if dtype == np.float32 else 1e-11
    assert float(on_device[0]) == pytest.approx(float(loss), rel=tolerance)
    for slot in model.layout.slots:
        expected = grads[slot.start : slot.stop]
        np.testing.assert_allclose(
            on_device[1][slot.start : slot.stop],
            expected,
            atol=tolerance * np.abs(expected).max(),
            err_msg=slot.name,
        )


def test_residual_adds_its_input_and_its_gradient():
    inner = matmul("inner", Parameter((3, 3), 0.1), Parameter((3,), 0.1))
    model = models.sequential("r", *sequence.residual("r", inner), loss=losses.mean_squared_error())
    flat = models.initialize(model, 0, np.float64)
    params = models.per_layer(model, flat)
    caches = models.caches(model)
    x, dy = np.random.default_rng(0).normal(size=(2, 4, 3))
    y = models.forward(model, params, caches, x)
    np.testing.assert_allclose(y, x + x @ params[1]["weight"] + params[1]["bias"])
    dx = models.backward(
        model,
        params,
        models.per_layer(model, np.zeros_like(flat)),
        caches,
        dy,
        need_input_grad=True,
    )
    np.testing.assert_allclose(dx, dy + dy @ params[1]["weight"].T)


@pytest.mark.slow
def test_gradients_put_off_are_the_same():
    model = gpt(TINY)
    flat = models.initialize(model, 0, np.float64)
    _, expected = evaluate(model, flat)
    grads = np.full_like(flat, np.nan)
    params = models.per_layer(model, flat)
    views = models.per_layer(model, grads)
    caches = models.caches(model)
    y = models.forward(model, params, caches, X)
    dy = np.empty_like(y)
    model.loss.evaluate(dy, y, TARGET, 1.0)
    deferred = []
    models.backward(model, params, views, caches, dy, deferred=deferred)
    assert np.isnan(grads).all()
    models.gradients(model, params, views, caches, deferred)
    np.testing.assert_array_equal(grads, expected)


def test_a_tied_model_has_one_matrix_and_parts_of_it_agree():
    tied = gpt(TINY._replace(tied=True))
    untied = gpt(TINY)
    names = [slot.name for slot in tied.layout.slots]
    assert "head.token" not in names
    assert [slot.name for slot in untied.layout.slots] == [*names, "head.token"]
    last = models.parts(tied, [slice(len(tied.layers) - 3, len(tied.layers))])
    assert models.tied_copy_name(last, tied) == "head.token"
    both = [
        models.per_layer(model, models.initialize(model, 3))[i]["token"]
        for model, i in ((tied, 0), (last, 2))
    ]
    np.testing.assert_array_equal(*both)


def test_a_later_byte_changes_no_earlier_score():
    model = gpt(TINY)
    params = models.per_layer(model, models.initialize(model, 0, np.float64) * 5)
    other = X.copy()
    other[:, 4] = (other[:, 4] + 1) % 11
    a, b = (
        models.forward(model, params, models.caches(model), x).reshape(3, 6, 11) for x in (X, other)
    )
    np.testing.assert_array_equal(a[:, :4], b[:, :4])
    assert (a[:, 4:] != b[:, 4:]).any()


@pytest.mark.parametrize(
    "change, parts, words",
    [
        ({"heads": 3}, 1, "--width 8 is not divisible by --heads 3; near divisors are 1, 2, 4"),
        ({"heads": 2}, 4, "--heads 2 is not divisible by tp=4"),
        ({"heads": 4, "context": 6}, 4, "--context 6 is not divisible by tp=4"),
        ({"tokens": 1}, 2, "expected at most tp=1, the size of the vocabulary"),
        ({"positions": 1}, 1, "expected a --context of at most 1"),
        ({"layers": 0}, 1, "--layers must be at least 1"),
        ({"dropout": 1.0}, 1, "--dropout must be from 0 to below 1"),
    ],
)
def test_invalid_input_is_refused_in_one_line(change, parts, words):
    with pytest.raises(UsageError) as caught:
        check(TINY._replace(**change), parts)
    assert words in str(caught.value)
    assert "\n" not in str(caught.value)


def test_memory_is_reused_only_when_unreferenced():
    first = memory.empty((100, 100), np.float32)
    kept = first[3:, ::2].T
    place = first.ctypes.data
    del first
    assert memory.empty((100, 100), np.float32).ctypes.data != place
    del kept
    assert place in {
        array.ctypes.data for array in [memory.empty((100, 100), np.float32) for _ in range(3)]
    }


@pytest.mark.parametrize("has_huge_pages", [True, False])
def test_blocks_of_several_slabs_are_aligned_and_apart(monkeypatch, has_huge_pages):
    monkeypatch.setattr(memory, "_pool", memory._SlabPool())
    if not has_huge_pages:
        monkeypatch.setattr(memory.mmap, "MADV_HUGEPAGE", -1)  # the system refuses this advice
    arrays = [memory.empty((size,), np.uint8) for size in [3 << 20, 1 << 18, 300_001] * 12]
    for i, array in enumerate(arrays):
        array[0] = array[-1] = i
    starts = sorted((array.ctypes.data, len(array)) for array in arrays)
    assert all(
        start % 64 == 0 and start + size <= after
        for (start, size), (after, _) in itertools.pairwise(starts)
    )
    assert [(array[0], array[-1]) for array in arrays] == [(i, i) for i in range(len(arrays))]


@pytest.mark.parametrize("shape", [(0, 5), (1, 1), (3, 0), (4096, 3), (7, 11, 200)])
@pytest.mark.parametrize("dtype", [np.float32, np.float64, np.uint8])
def test_memory_has_the_requested_shape_and_dtype(shape, dtype):
    array = memory.empty(shape, dtype)
    array[...] = 1
    assert (array.shape, array.dtype, array.flags.c_contiguous, array.flags.writeable) == (
        shape,
        dtype,
        True,
        True,
    )


def test_dropout_of_a_part_of_a_batch_is_that_part_of_the_whole():
    """Five samples of six rows of four: from sample 2 on, and the second half of the rows on
    another tensor-parallel rank.
    """
    x = np.random.default_rng(0).normal(size=(30, 4))

    def dropped(rows, first, split=sequence.UNSPLIT, step=3):
        cache = {"moment": sequence.BatchPosition(step, first)}
        return sequence.dropout("drop", 0.5, 1, 2, 6, 4, split).forward({}, cache, rows)

    whole = dropped(x, 10)
    assert 30 < np.count_nonzero(whole) < 90
    np.testing.assert_array_equal(dropped(x[12:], 12), whole[12:])
    np.testing.assert_array_equal(
        dropped(x[15:], 10, sequence.UNSPLIT._replace(place=1, parts=2)), whole[15:]
    )
    assert (dropped(x, 11) != whole).any()
    assert (dropped(x, 10, step=4) != whole).any()
