"""A table keeps its rows, and keeps its codes apart, in training and in predictions."""

import numpy as np
import pytest

import hpcai
from hpcai.data import sources
from hpcai.data.table import apply, featurize

ROWS = 60


def write(path, header, rows):
    path.write_text("\n".join([header, *rows]) + "\n")
    return f"csv:{path}"


def features(path, encoding):
    (chunk,) = (read() for read in apply.Table(path, encoding).parts())
    return chunk.take(np.arange(chunk.rows))[0] >> 32


def hashed(tmp_path, codes, **options):
    """Return the encoding of a column of codes, after checking that each has one feature of its
    own, also in predictions.
    """
    rows = [f"{codes[i % len(codes)]},{i % 2}" for i in range(ROWS * len(codes))]
    dataset = sources.load(
        write(tmp_path / "t.csv", "c,y", rows),
        label="y",
        categorical=("c",),
        hash_bits=24,
        **options,
    )
    trained = dataset.samples[0].take(np.arange(dataset.train_samples))[0] >> 32
    predicted = features(tmp_path / "t.csv", dataset.encoding)[: len(codes), 0]
    assert sorted(predicted) == np.unique(trained).tolist()
    return dataset.encoding


@pytest.mark.parametrize("limit", [0, 1000])
@pytest.mark.parametrize(
    "codes",
    [
        ("007", "7", "07"),
        ("1.1", "1.10"),
        ("+1", "1"),
        ("1.0", "1"),
        ("TRUE", "1", "wahr"),
        ('"1,5"', "1.5"),
        ("-0", "0"),
    ],
)
def test_hashed_codes_stay_apart(tmp_path, monkeypatch, codes, limit):
    monkeypatch.setattr(featurize, "MAX_VERBATIM", limit)
    hashed(tmp_path, codes)


def test_a_hashed_name_of_a_missing_value_stays_if_the_user_says_so(tmp_path):
    hashed(tmp_path, ("NA", "", "None", "EU"), missing=())


def test_a_hashed_code_without_a_twin_outlasts_a_spreadsheet(tmp_path):
    encoding = hashed(tmp_path, ("007", "7", "012"))
    write(tmp_path / "new.csv", "c,d", ["012,0", "12,0", "12.0,0"])
    assert np.unique(features(tmp_path / "new.csv", encoding)).size == 1


@pytest.mark.parametrize("name", ["Somme", "Total", "Sum"])
def test_a_last_row_that_is_named_like_a_total_is_a_row(tmp_path, name):
    rows = [
        f"{name if i == ROWS - 1 else f'n{i}'},{i * 7 % 11},{i * 5 % 13},{i % 2}"
        for i in range(ROWS)
    ]
    data = write(tmp_path / "t.csv", "name,a,b,y", rows)
    options = {
        "label_column": "y",
        "ignore_columns": ("name",),
        "run_dir": tmp_path / "run",
        "resume": "auto",
    }
    dataset = sources.load(data, label="y", ignore=("name",))
    assert len(dataset.x_train) + len(dataset.x_test) == ROWS
    hpcai.fit("softmax", data, steps=1, **options)
    trained = hpcai.fit("softmax", data, steps=2, **options)
    assert len(hpcai.predictions(tmp_path / "run", data).columns["prediction"]) == ROWS
    tested = hpcai.predictions(tmp_path / "run", data, rows="test").summary
    assert tested["test_loss"] == pytest.approx(trained.summary["test_loss"], rel=1e-5)


@pytest.mark.parametrize(
    ("last", "is_row"),
    [
        ("Total,4,9,x", True),
        ("Total,4,9,x\nMax,1,1,x", True),
        ("Total,36,9,x", False),  # a sum
        ("Total,18,9,x", False),  # that of rows and subtotals
        ("Total,4.5,9,x", False),  # means
        ("Total,4,9,", False),
    ],
)
def test_a_total_needs_more_than_its_name(tmp_path, last, is_row):
    rows = [f"n{i},{i},{2 * i},x" for i in range(1, 9)]
    write(tmp_path / "t.csv", "name,a,b,c", [*rows, last])
    column = {"name": "a", "kind": "number", "mean": 0, "deviation": 1, "exponent": 0}
    encoding = {
        "columns": [column],
        "label": {"name": "y", "kind": "classes", "values": [0, 1]},
        "missing": [],
    }
    (chunk,) = (read() for read in apply.Table(tmp_path / "t.csv", encoding).parts())
    assert chunk.rows == len(rows) + (len(last.splitlines()) if is_row else 0)


def test_a_model_of_categories_predicts_rows_with_empty_cells(tmp_path):
    rows = [f"{'uv'[i % 2]},{'pq'[i % 3 % 2]},{'st'[i % 5 % 2]},{i % 2}" for i in range(ROWS)]
    encoding = sources.load(write(tmp_path / "t.csv", "a,b,c,y", rows), label="y").encoding
    write(tmp_path / "new.csv", "a,b,c", [*["u,p,s"] * 6, ",,", "a,b,c", "v,,"])
    (chunk,) = (read() for read in apply.Table(tmp_path / "new.csv", encoding).parts())
    assert chunk.rows == 8  # all but the repeated header
