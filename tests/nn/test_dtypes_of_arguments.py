"""Labels may be any integers, and samples and gradients any floats."""

import numpy as np
import pytest

from hpcai.data import dataset
from hpcai.nn import losses, models, sequence
from hpcai.optim import optimizers

INTEGERS = (np.int16, np.int32, np.uint8, np.uint32, list)


def as_integers(values, kind):
    return list(values) if kind is list else np.array(values, kind)


@pytest.mark.parametrize("kind", INTEGERS)
def test_labels_and_indices_are_any_integers(kind):
    y = np.linspace(-1, 1, 12, dtype=np.float32).reshape(3, 4)
    labels = as_integers([0, 1, 2], kind)
    for loss, total in (
        (losses.softmax_cross_entropy(), 4.4933),
        (losses.softmax_cross_entropy([1, 1, 2, 1]), 5.8092),
    ):
        assert loss.evaluate(np.empty_like(y), y, labels, 1.0)[0] == pytest.approx(total, abs=1e-4)
    table = dataset.Dataset("t", y, np.arange(3), y, np.arange(3), shape=(4,), classes=3)
    x, target = dataset.take(table, as_integers([2, 0], kind), np.empty((2, 4), np.float32))
    assert (x == y[[2, 0]]).all()
    assert target.tolist() == [2, 0]
    if kind is not list:
        tokens = np.array([[0, 3, 1]], kind)
        assert (
            losses.token_cross_entropy(tokens=4).evaluate(np.empty_like(y), y, tokens, 1.0)[1] == 1
        )
        embedding = sequence.embedding("e", 4, 2, 3)
        params = {"token": np.arange(8.0).reshape(4, 2), "position": np.zeros((3, 2))}
        assert embedding.forward(params, {}, tokens)[:, 0].tolist() == [0, 6, 2]


def test_a_label_that_is_no_class_is_refused_in_any_form():
    y = np.zeros((2, 3), np.float32)
    for labels in ([0, 3], [0, -1], np.array([0, 3], np.int32), [0.0, 1.0], [[0], [1, 2]]):
        with pytest.raises((TypeError, ValueError), match="softmax_cross_entropy_into: expected"):
            losses.softmax_cross_entropy().evaluate(np.empty_like(y), y, labels, 1.0)


@pytest.mark.parametrize("parameters", [np.float32, np.float64])
@pytest.mark.parametrize("samples", [np.float32, np.float64])
def test_samples_and_gradients_have_any_precision(samples, parameters):
    model = models.mlp((4,), 3, losses.softmax_cross_entropy(), (8,))
    flat = models.initialize(model, 0, parameters)
    params = models.per_layer(model, flat)
    caches = models.caches(model)
    grads = np.zeros_like(flat)
    y = models.forward(model, params, caches, np.ones((5, 4), samples))
    dx = models.backward(
        model, params, models.per_layer(model, grads), caches, np.ones_like(y), need_input_grad=True
    )
    np.testing.assert_allclose(dx[0], [0.322, 0.2001, 0.2043, -0.2352], atol=1e-4)
    for gradient in (grads.astype(samples), np.repeat(grads, 2)[::2]):
        expected = flat.copy()
        found = flat.copy()
        for there, given in ((expected, grads), (found, gradient)):
            adam = optimizers.adam()
            adam.update(there, given, adam.init(flat), 0, 0.1, 1.0)
        np.testing.assert_allclose(found, expected, rtol=1e-5, atol=1e-6)
