"""The command reports each stage in the model's own metric, and refuses methods that the model or
the data do not allow.
"""

import math

import numpy as np
import pytest

from hpcai.errors import UsageError
from hpcai.tools.predict.predictions import predictions
from hpcai.tools.shrink import methods, refit
from hpcai.tools.shrink.cli import main
from hpcai.tools.shrink.shrinking import smaller
from tests.support.predict.predictions import PRICE, sparse, table
from tests.support.serve.trained import GPT, points, text, trained


def test_a_language_model_is_reported_in_bits_a_byte(tmp_path, capsys):
    data = text(tmp_path)
    path, _ = trained(tmp_path, "gpt", data, **GPT)
    assert main([path, "--prune", "0.5", "--data", data, "--output", str(tmp_path / "small")]) == 0
    out = capsys.readouterr().out
    for model in (path, str(tmp_path / "small")):
        loss = predictions(model, data, rows="test").summary["test_loss"]
        assert f"{loss / math.log(2):.4f} bits a byte" in out


def test_a_regression_is_reported_by_its_errors(tmp_path, capsys):
    data = table(tmp_path, rows=60)
    path, _ = trained(tmp_path, "mlp", data, **PRICE)
    assert main([path, "--prune", "0.5", "--data", data, "--output", str(tmp_path / "small")]) == 0
    out = capsys.readouterr().out
    for model in (path, str(tmp_path / "small")):
        assert f"MAE {predictions(model, data, rows='test').summary['test_mae']:.4g}," in out


def test_a_model_without_hidden_units_has_none_to_remove(tmp_path):
    for model, data, options, message in (
        ("logistic", sparse(tmp_path), {}, "has model logistic, which has no units to remove"),
        ("mlp", points(), {"hidden": ()}, "has no hidden layer"),
    ):
        path, _ = trained(tmp_path / model, model, data, **options)
        with pytest.raises(UsageError, match=message):
            smaller(path, tmp_path / "small", {"structured": 0.5})
    assert not (tmp_path / "small").exists()


def test_a_group_has_one_of_three_sizes():
    assert [methods.read("group", methods.group, size) for size in ("32", 64, "128")] == [
        32,
        64,
        128,
    ]
    for size in (16, 48, 256):
        with pytest.raises(UsageError, match="--group: expected 32, 64 or 128"):
            methods.read("group", methods.group, size)


def test_moments_take_a_bounded_sample_from_all_over_a_batch():
    for rows in (refit.MAX_ROWS, refit.MAX_ROWS + 1, 4 * refit.MAX_ROWS):
        moments = refit.InputMoments()
        moments.add(np.linspace(0, 1, rows)[:, None])
        mean, covariance = moments.mean_and_covariance()
        assert moments.count == refit.MAX_ROWS
        assert (mean.item(), covariance.item()) == pytest.approx((1 / 2, 1 / 12), rel=0.05)
