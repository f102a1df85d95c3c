"""Predictions of any kind of data are the same however many rows a part has, on any number of
ranks.
"""

import numpy as np
import pytest

import hpcai

pytestmark = pytest.mark.usefixtures("clean_environment")

RNG = np.random.default_rng(0)
X = RNG.normal(size=(95, 4)).astype(np.float32)
Y = np.array([2, 10, 1])[RNG.integers(0, 3, 95)]
GPT = {"layers": 1, "width": 8, "heads": 2, "context": 8}


def svmlight(folder):
    rows = (
        f"{i % 2} " + " ".join(f"{k + 1}:{value:.3f}" for k, value in enumerate(x) if value > 0)
        for i, x in enumerate(X)
    )
    (folder / "data").write_text("\n".join(rows) + "\n")


KINDS = {
    "digits": ("softmax", {}, lambda folder: None),
    "npz": ("softmax", {}, lambda folder: np.savez(folder / "data.npz", x=X, y=Y)),
    "svmlight": ("logistic", {}, svmlight),
    "text": (
        "gpt",
        GPT,
        lambda folder: (folder / "data").write_bytes(bytes(RNG.integers(97, 123, 900, np.uint8))),
    ),
}


@pytest.mark.parametrize("kind", KINDS)
def test_parts_are_all_rows_once_each_in_order(tmp_path, monkeypatch, kind):
    model, options, write = KINDS[kind]
    write(tmp_path)
    data = (
        kind if kind == "digits" else f"{kind}:{tmp_path / 'data'}{'.npz' if kind == 'npz' else ''}"
    )
    run = hpcai.fit(model, data, steps=20, run_dir=str(tmp_path / "run"), **options)
    by_size = {}
    for part, ranks in ((1 << 13, 1), (16, 1), (16, 3)):
        monkeypatch.setattr(
            "hpcai.tools.inference.rows.PART_SIZE", part * (10 if kind == "digits" else 1)
        )
        for rows in ("all", "test"):
            by_rank = hpcai.run_threads(
                ranks,
                lambda comm, rows=rows: hpcai.predictions(
                    str(tmp_path / "run"), data, comm, rows=rows
                ),
            )
            by_size.setdefault(rows, []).append(by_rank[-1])
    for rows, (whole, *others) in by_size.items():
        for other in others:
            assert other.rows == whole.rows > 16, rows
            assert other.summary.get("confusion") == whole.summary.get("confusion")
            assert other.summary["test_loss"] == pytest.approx(whole.summary["test_loss"], rel=1e-5)
            assert other.columns.keys() == whole.columns.keys()
            assert all(
                np.array_equal(other.columns[name], values)
                for name, values in whole.columns.items()
                if values.dtype.kind != "f"
            )
    assert by_size["test"][0].summary["test_loss"] == pytest.approx(
        run.history[-1]["test_loss"], rel=1e-4
    )
    if kind == "npz":
        assert (by_size["all"][0].columns["prediction"] == run.predict(X)).all()
