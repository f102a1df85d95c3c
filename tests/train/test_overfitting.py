"""The line on overfitting, which noise in a test loss must not cause."""

import math

import numpy as np
import pytest

import hpcai
from hpcai.comm import threads
from hpcai.train.reporting.overfitting import is_overfitting

pytestmark = pytest.mark.usefixtures("clean_environment")


@pytest.mark.slow
def test_the_example_of_the_readme_does_not_overfit_and_predicts_booleans(tmp_path, capsys):
    x = np.random.default_rng(0).uniform(-1, 1, (2000, 2))
    y = np.hypot(*x.T) < 0.7
    trained = hpcai.fit(
        "mlp", (x, y), threads.alone(), hidden=(32,), epochs=20, lr=0.01, run_dir=str(tmp_path)
    )
    assert "overfitting" not in trained.summary
    assert "overfitting  " not in capsys.readouterr().out
    predicted = trained.predict([[0.1, 0.1], [0.9, 0.9]])
    assert (predicted.dtype, predicted.tolist()) == (bool, [True, False])


@pytest.mark.slow
def test_a_model_that_memorizes_noisy_labels_overfits(tmp_path):
    random = np.random.default_rng(1)
    x = random.normal(size=(400, 20))
    y = x[:, 0] + random.normal(size=400) > 0
    trained = hpcai.fit(
        "mlp", (x, y), threads.alone(), hidden=(128,), epochs=30, lr=0.01, run_dir=str(tmp_path)
    )
    assert "was better" in trained.summary["overfitting"]


def test_noise_is_seldom_called_overfitting_and_hides_no_real_rise():
    noise = np.exp(0.05 * np.random.default_rng(0).normal(size=(200, 30)))
    rising = np.concatenate([np.linspace(2, 1, 10), np.linspace(1, 2, 20)])
    assert sum(map(is_overfitting, noise.tolist())) <= 10
    assert all(map(is_overfitting, (noise * rising).tolist()))


def test_one_bad_epoch_of_many_is_no_overfitting():
    falling = np.linspace(1, 0.5, 19).tolist()
    assert not is_overfitting([*falling, 0.7])
    assert is_overfitting([*falling[1:], 0.6, 0.7])


def test_losses_without_a_ratio_are_no_overfitting():
    for losses in ([], [0.0, 1.0], [-2.0, -1.0], [math.nan, 1.0], [1.0, 2.0, math.nan]):
        assert not is_overfitting(losses)
