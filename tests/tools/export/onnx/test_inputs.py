"""An exported file prepares raw inputs as training did."""

import numpy as np
import pytest

from hpcai.checkpoint import weights
from hpcai.tools.inference.model import restore
from hpcai.tools.inference.scores import scores
from hpcai.tools.predict.predictions import predictions
from hpcai.tools.shrink.shrinking import smaller
from tests.support.serve.trained import trained

pytest.importorskip("onnx")
from hpcai.tools.export.onnx import parity
from tests.support.export.file import close, exported, runners


def of_table(folder, text, **options):
    (folder / "t.csv").write_text(text)
    return trained(
        folder, "mlp", f"csv:{folder / 't.csv'}", label_column="y", hidden=(8,), **options
    )[0]


def test_features_that_training_standardized_are_standardized_in_the_file(tmp_path, monkeypatch):
    x = (np.random.default_rng(0).standard_normal((60, 3)) * [300, 1, 0] + [5000, 0, 7]).astype(
        np.float32
    )
    np.savez(tmp_path / "far.npz", x=x, y=np.arange(60) % 3)
    path, run = trained(tmp_path, "mlp", f"npz:{tmp_path / 'far.npz'}", hidden=(8,))
    assert "scales" in restore(path).encoding
    content = exported(path, tmp_path)
    x[0, 2] = 9  # constant in training
    for compute in runners(content):
        assert close(compute({"input": x})["logits"], run.scores(x))
    monkeypatch.setattr(parity, "find_spec", lambda name: None)  # without onnxruntime
    assert close(parity.runner(content)({"input": x})["logits"], run.scores(x))


def test_a_number_that_marks_a_missing_value_counts_as_missing(tmp_path):
    rows = "".join(f"{-200 if i % 9 == 0 else i / 10},{'pq'[i % 2]}\n" for i in range(60))
    path = of_table(tmp_path, f"a,y\n{rows}", impute="mean", missing_values=("-200",))
    mean = restore(path).encoding["columns"][0]["mean"]
    for compute in runners(exported(path, tmp_path)):
        marked, missing, average, other = compute({"a": np.array([-200, np.nan, mean, -199])})[
            "logits"
        ]
        assert close(marked, average)
        assert close(missing, average)
        assert not close(other, average)


def test_a_table_of_categories_alone_answers_as_here(tmp_path):
    rows = "".join(f"{'rgb'[i % 3]},{'pq'[i % 2]}\n" for i in range(60))
    path = of_table(tmp_path, f"color,y\n{rows}", categorical_columns=("color",))
    expected = predictions(path, f"csv:{tmp_path / 't.csv'}", top=1).columns["probability_1"][:3]
    for compute in runners(exported(path, tmp_path)):
        assert close(
            compute({"color": np.array([*"rgb"], object)})["probabilities"].max(1), expected
        )


def test_a_bias_that_is_too_large_for_int32_stays_a_float(tmp_path):
    path, _ = trained(tmp_path, "softmax", "digits")
    model = weights.read(path)
    arrays = {name: x + 1e6 if name.endswith(".bias") else x for name, x in model.arrays.items()}
    weights.write(model._replace(arrays=arrays), tmp_path / "biased")
    small = smaller(
        str(tmp_path / "biased"), tmp_path / "small", {"quantize": "int8"}, data="digits"
    ).path
    x = np.random.default_rng(0).integers(0, 17, (4, 8, 8), np.uint8)
    for compute in runners(exported(small, tmp_path)):
        assert close(compute({"input": x})["logits"], scores(restore(small), x))
