"""Layers after units that go: least squares as scikit-learn solves them, and outputs that come
nearer to those of the whole model.
"""

import numpy as np
import pytest

from hpcai.checkpoint import weights
from hpcai.data import sources
from hpcai.errors import NonFiniteError
from hpcai.tools.inference.model import restore
from hpcai.tools.inference.scores import scores
from hpcai.tools.shrink import refit
from hpcai.tools.shrink.shrinking import smaller
from tests.support.serve.trained import trained

LEFT = np.array([0, 2, 3, 6, 7])


def layer(seed=0):
    """Inputs that say something of each other, a matrix with some zeros, a bias, and the inputs'
    moments.
    """
    rng = np.random.default_rng(seed)
    x = rng.standard_normal((300, 9)) @ rng.standard_normal((9, 9)) + 2
    weight = rng.standard_normal((9, 4)) * (rng.random((9, 4)) < 0.8)
    moments = refit.InputMoments()
    for part in np.split(x, 3):
        moments.add(part)
    return x, weight, rng.standard_normal(4), moments


def test_refitting_is_ridge_regression_on_the_remaining_units():
    linear_model = pytest.importorskip("sklearn.linear_model")
    x, weight, bias, moments = layer()
    actual, constant = refit.refit(weight, bias, LEFT, *moments.mean_and_covariance())
    lost = np.setdiff1d(np.arange(9), LEFT)
    assert (actual[lost] == 0).all()
    assert (weight[LEFT] == 0).any()
    for i in range(4):  # weights that are 0 stay so, others in each column
        rows = LEFT[weight[LEFT, i] != 0]
        ridge = linear_model.Ridge(refit.RIDGE * x.var(0).mean() * len(x)).fit(
            x[:, rows], x[:, lost] @ weight[lost, i]
        )
        expected = np.zeros(9)
        expected[rows] = weight[rows, i] + ridge.coef_
        np.testing.assert_allclose(actual[:, i], expected, atol=1e-9)
        np.testing.assert_allclose(constant[i], bias[i] + ridge.intercept_, atol=1e-9)


def test_inputs_that_never_change_are_replaced_by_the_bias():
    x, weight, bias, _ = layer()
    x[:, np.setdiff1d(np.arange(9), LEFT)] = 3
    moments = refit.InputMoments()
    moments.add(x)
    actual, constant = refit.refit(weight, bias, LEFT, *moments.mean_and_covariance())
    np.testing.assert_allclose(x @ actual + constant, x @ weight + bias, atol=1e-9)


@pytest.mark.parametrize(
    ("kind", "sizes"), [("mlp", {"hidden": (32,)}), ("cnn", {"channels": (4,), "hidden_width": 32})]
)
def test_outputs_come_nearer_to_those_of_the_whole_model(tmp_path, kind, sizes):
    path, _ = trained(tmp_path, kind, "digits", steps=30, **sizes)
    x = sources.load("digits").x_train.reshape(-1, 8, 8)[:512]
    expected = scores(restore(path), x)
    errors = []
    for data in ("", "digits"):
        small = smaller(
            path,
            tmp_path / f"small{data}",
            {"structured": 0.5},
            data=data,
            structured_layers="linear1" if kind == "cnn" else "",
        )
        errors.append(((scores(restore(small.path), x) - expected) ** 2).mean())
    assert errors[1] < 0.5 * errors[0]


def test_layers_with_too_many_inputs_stay_as_they_are(tmp_path, monkeypatch):
    path, _ = trained(tmp_path, "mlp", "digits", steps=5, hidden=(32, 16))
    monkeypatch.setattr(refit, "MAX_INPUTS", 16)
    actual = [
        weights.read(smaller(path, tmp_path / f"small{data}", {"structured": 0.5}, data=data).path)
        for data in ("", "digits")
    ]
    same = {
        name: (array == actual[1].arrays[name]).all()
        for name, array in actual[0].arrays.items()
        if name.endswith("weight")
    }
    assert same == {"linear1.weight": True, "linear2.weight": True, "linear3.weight": False}


def test_a_model_that_overflows_is_refused():
    _, weight, bias, _ = layer()
    with pytest.raises(NonFiniteError, match="units are not removed"):
        refit.refit(weight, bias, LEFT, np.zeros(9), np.full((9, 9), np.inf))
