"""Scores of samples as a client has them are those of the trainer, and labels are the data's."""

import numpy as np
import pytest

from hpcai.errors import UsageError
from hpcai.tools.inference.model import restore
from hpcai.tools.inference.scores import class_names, predictions, scores
from tests.support.serve import trained


def table(folder):
    rng = np.random.default_rng(2)
    lines = [
        f"{a:.3f},{b * 1e6:.1f},{'xyz'[i % 3]},{'high' if a > b else 'low'}"
        for i, (a, b) in enumerate(rng.random((60, 2)))
    ]
    (folder / "table.csv").write_text("\n".join(["a,b,kind,size", *lines]))
    return f"csv:{folder / 'table.csv'}"


def test_rows_of_arrays(tmp_path):
    path, run = trained.trained(tmp_path, "mlp", trained.points(), hidden=(4,))
    x = np.random.default_rng(0).standard_normal((1500, 2))
    restored = restore(path)
    assert np.allclose(scores(restored, x), run.scores(x), atol=1e-6)
    assert (predictions(restored, scores(restored, x)) == run.predict(x)).all()
    assert class_names(restored) == ["ash", "elm", "oak"]
    assert scores(restored, x[:0]).shape == (0, 3)


def test_columns_of_a_table_are_scaled_here(tmp_path):
    path, _ = trained.trained(
        tmp_path,
        "softmax",
        table(tmp_path),
        label_column="size",
        categorical_columns=("kind",),
        steps=1,
    )
    restored = restore(path)
    names = restored.encoding["columns"]
    scale = restored.encoding["columns"][:2]
    assert [column["name"] for column in names] == ["a", "b", "kind"]
    raw = np.array([[0.5, 2e5, 0, 1, 0]])
    seen = np.array(
        [[*((raw[0, i] - scale[i]["mean"]) / scale[i]["deviation"] for i in range(2)), 0, 1, 0]]
    )
    expected = seen @ restored.params[1]["weight"] + restored.params[1]["bias"]
    assert np.allclose(scores(restored, raw), expected, atol=1e-5)


def test_regression_targets_come_in_their_unit(tmp_path):
    rng = np.random.default_rng(0)
    x = rng.standard_normal((80, 3))
    path, run = trained.trained(tmp_path, "softmax", (x, 1e4 + 100 * x[:, 0]), epochs=3, steps=None)
    restored = restore(path)
    assert class_names(restored) is None
    assert np.allclose(predictions(restored, scores(restored, x)), run.predict(x), atol=1e-3)


def test_all_stages_of_a_pipeline_get_the_scores(tmp_path):
    path, run = trained.trained(tmp_path, "mlp", "digits", hidden=(8, 8))
    x = np.random.default_rng(0).integers(0, 16, (5, 8, 8))
    for y in trained.on_mesh("pp=3", lambda mesh: scores(restore(path, mesh), x)):
        assert np.allclose(y, run.scores(x), atol=1e-5)


@pytest.mark.parametrize("x", [np.zeros((2, 3)), np.array([[0, np.nan]]), np.array([["a", "b"]])])
def test_other_samples_are_refused(tmp_path, x):
    path, _ = trained.trained(tmp_path, "softmax", trained.points())
    with pytest.raises(UsageError, match="samples have"):
        scores(restore(path), x)
