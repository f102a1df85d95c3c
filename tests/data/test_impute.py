"""Tables with missing cells: what takes their place in training takes it in predictions too."""

import numpy as np
import pytest

from hpcai.data import sources
from hpcai.data.dataset import hold_out
from hpcai.data.encoding.preprocessing import fit_scale
from hpcai.data.table.apply import Table
from hpcai.data.validation import Validation
from hpcai.errors import DataError
from hpcai.ops.reference.sparse import unpacked

ROWS = 60
GONE = ["", "NA", " nan ", "N/A", "?", "NULL"]
"""How tables say that a number is missing."""


@pytest.fixture
def numbers():
    """Two columns, with gaps; the second begins with one."""
    x = np.random.default_rng(0).normal([5, -1e3], [2, 50], (ROWS, 2)).round(3)
    x[::7, 0] = x[::5, 1] = np.nan
    return x


def written(path, numbers, label, city=lambda i: ["Bern", "Zug", ""][i % 3]):
    cells = [
        [GONE[i % len(GONE)] if np.isnan(number) else str(number) for number in row]
        for i, row in enumerate(numbers.tolist())
    ]
    path.write_text(
        "a,b,city,y\n"
        + "".join(f"{a},{b},{city(i)},{label(i)}\n" for i, (a, b) in enumerate(cells))
    )
    return f"csv:{path}"


def load(spec, **more):
    return sources.load(spec, label="y", categorical=["city"], impute="mean", **more)


LABELS = {
    "numbers": (lambda i: "" if i % 10 == 0 else i + 0.5, 0),
    "names": (lambda i: "" if i % 10 == 0 else ["no", "yes"][i % 2], 2),
    "whole": (lambda i: "NA" if i % 10 == 0 else i % 3, 3),
    "beyond f64": (lambda i: "" if i % 10 == 0 else 2**60 + i % 2, 2),
}


@pytest.mark.parametrize("kind", LABELS)
def test_rows_without_a_label_are_left_out_and_gaps_are_filled(tmp_path, numbers, kind):
    label, classes = LABELS[kind]
    data = load(written(tmp_path / "t.csv", numbers, label), validation=Validation(0.25, 1))
    train, test = (rows[rows % 10 != 0] for rows in hold_out(ROWS))
    assert (len(data.x_train) + len(data.x_validation), len(data.x_test)) == (len(train), len(test))
    assert data.classes == classes
    assert np.isfinite(data.x_train).all()
    assert data.encoding["columns"][2]["values"] == ["", "Bern", "Zug"]
    assert ["b", "number", "20.0%", "missing,"] in [note.split()[:4] for note in data.notes]
    assert "rows without a label are left out: 6" in data.notes


def test_imputation_agrees_with_scikit_learn(tmp_path, numbers):
    impute = pytest.importorskip("sklearn.impute")
    preprocessing = pytest.importorskip("sklearn.preprocessing")
    data = load(written(tmp_path / "t.csv", numbers, lambda i: i % 2))
    filled = impute.SimpleImputer()
    scaled = preprocessing.StandardScaler()
    for side, rows in zip((data.x_train, data.x_test), hold_out(ROWS), strict=True):
        fit = side is data.x_train
        x = (filled.fit_transform if fit else filled.transform)(numbers[rows])
        expected = (scaled.fit_transform if fit else scaled.transform)(x)
        np.testing.assert_allclose(side[:, :2], expected, rtol=1e-5, atol=1e-6)


def test_rows_to_be_predicted_are_filled_as_in_training(tmp_path, numbers):
    data = load(written(tmp_path / "t.csv", numbers, lambda i: i % 2))
    (read,) = Table(tmp_path / "t.csv", data.encoding).parts()
    x, y = read().take(np.arange(ROWS))
    for rows, expected, labels in zip(
        hold_out(ROWS), (data.x_train, data.x_test), (data.y_train, data.y_test), strict=True
    ):
        np.testing.assert_array_equal(x[rows], expected)
        np.testing.assert_array_equal(y[rows], labels)
    for label in (lambda i: i % 2 or "", lambda i: i % 2 or "NA"):
        written(tmp_path / "gaps.csv", numbers, label)
        with pytest.raises(
            DataError, match="column 'y': a row has no label; leave it out, or leave labels unread"
        ):
            next(Table(tmp_path / "gaps.csv", data.encoding).parts())()
        assert (
            next(Table(tmp_path / "gaps.csv", data.encoding, labeled=False).parts())().rows == ROWS
        )


def test_a_missing_number_is_0_when_hashed(tmp_path, numbers):
    data = load(written(tmp_path / "t.csv", numbers, lambda i: ["no", "yes"][i % 2]), hash_bits=20)
    for side, rows in zip(data.samples, hold_out(ROWS), strict=True):
        _, values = unpacked(side.take(np.arange(len(side)))[0])
        assert ((values == 0).any(1) == np.isnan(numbers[rows]).any(1)).all()


def test_a_column_without_any_number_is_left_out_or_constant(tmp_path, numbers):
    numbers[:, 0] = np.nan
    data = load(written(tmp_path / "t.csv", numbers, lambda i: i % 2))
    assert [column["name"] for column in data.encoding["columns"]] == ["b", "city"]
    data = load(f"csv:{tmp_path / 't.csv'}", columns=[("a", "number")])
    assert not data.x_train[:, 0].any()
    assert not data.x_test[:, 0].any()
    assert any("left at 0: column a" in warning for warning in data.warnings)


def test_cells_that_cannot_be_imputed_are_refused(tmp_path, numbers):
    with pytest.raises(DataError, match="0 of 60 rows have a label, too few"):
        load(written(tmp_path / "t.csv", numbers, lambda i: ""))
    with pytest.raises(
        DataError,
        match=(
            "line 2, column 'a': expected a number, got a missing value, as in b; .* --impute mean$"
        ),
    ):
        sources.load(
            written(tmp_path / "t.csv", numbers, lambda i: i % 2), label="y", categorical=["city"]
        )
    with pytest.raises(DataError, match="line 2, column 'a': expected a number, got 'inf'"):
        load(
            written(
                tmp_path / "t.csv", np.where(np.isnan(numbers), np.inf, numbers), lambda i: i % 2
            )
        )


@pytest.mark.parametrize("size", [1.0, 1e-320, 1e300])
def test_a_scale_ignores_missing_numbers(size):
    x = np.random.default_rng(0).normal(1, 1, (50, 3)) * size
    x[:20, 0] = np.nan
    scale = fit_scale(x)
    present = ~np.isnan(x[:, 0])
    mean = np.ldexp(scale.mean, scale.exponent)
    assert mean[0] == pytest.approx(np.mean(x[present, 0] / size) * size, rel=1e-3)
    z = scale.apply(x)
    assert not z[:20, 0].any()
    assert (z**2).mean(0) == pytest.approx([1, 1, 1], rel=1e-2)


@pytest.mark.parametrize("impute", [None, "mean"])
def test_a_class_may_be_called_none_also_where_rows_are_sorted(tmp_path, monkeypatch, impute):
    monkeypatch.setattr("hpcai.data.table.csv_text.BLOCK_BYTES", 100)
    (tmp_path / "t.csv").write_text(
        "a,y\n" + "".join(f"{i},{'none' if i < ROWS / 2 else 'mild'}\n" for i in range(ROWS))
    )
    data = sources.load(f"csv:{tmp_path / 't.csv'}", label="y", impute=impute)
    assert data.class_names == ["mild", "none"]
    assert len(data.x_train) + len(data.x_test) == ROWS
