"""Columns of a table stay beside its predictions, in each format and in the table's own notation."""

import errno
import json
import os
from pathlib import Path

import numpy as np
import pytest

from hpcai.comm import threads
from hpcai.errors import DataError, UsageError
from hpcai.tools.predict import confusion
from hpcai.tools.predict.cli import main
from hpcai.tools.predict.predictions import predictions
from tests.support.predict.predictions import table
from tests.support.registry.checkpoints import checkpoint
from tests.support.serve.trained import points, trained

NEW = 'id,prediction,a,kind\n007,old,0.25,x\n008,"a,b",1.5,y\n'


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    folder = tmp_path_factory.mktemp("model")
    rows = "".join(f"{i % 7 / 7},{'xy'[i % 2]},{['Łódź', 'Łuków'][i % 2]}\n" for i in range(40))
    (folder / "towns.csv").write_text(f"a,kind,town\n{rows}", "utf-8")
    return trained(
        folder,
        "softmax",
        f"csv:{folder / 'towns.csv'}",
        label_column="town",
        categorical_columns=("kind",),
    )[0]


@pytest.fixture
def command(model, tmp_path, monkeypatch, capsys):
    """Predicts new.csv in tmp_path, and returns what is written to stderr."""
    monkeypatch.chdir(tmp_path)
    Path("new.csv").write_text(NEW)

    def run(*words, code=0):
        actual = main([model, "--data", "new.csv", *words], threads.alone())
        err = capsys.readouterr().err
        assert actual == code, err
        return err

    return run


def test_kept_columns_come_first_stay_texts_and_keep_their_names(model, command):
    parquet = pytest.importorskip("pyarrow.parquet")
    feather = pytest.importorskip("pyarrow.feather")
    labels = predictions(model, "new.csv").columns["prediction"].tolist()
    kept = predictions(model, "new.csv", keep_columns="id,prediction").columns
    names = [*kept]
    assert (names[:2], len(names)) == (["id", "prediction"], 3)
    expected = [
        dict(zip(names, row, strict=True))
        for row in (("007", "old", labels[0]), ("008", "a,b", labels[1]))
    ]
    assert [kept[name].tolist() for name in names] == [["007", "008"], ["old", "a,b"], labels]
    for ending in ("csv", "jsonl", "parquet", "feather"):
        command("--keep-columns", "id,prediction", "--output", f"out.{ending}")
    assert (
        Path("out.csv").read_text("utf-8")
        == f'{",".join(names)}\n007,old,{labels[0]}\n008,"a,b",{labels[1]}\n'
    )
    assert [*map(json.loads, Path("out.jsonl").read_text("utf-8").splitlines())] == expected
    assert parquet.read_table("out.parquet").to_pylist() == expected
    assert feather.read_table("out.feather").to_pylist() == expected


def test_a_csv_with_kept_columns_has_the_notation_of_the_data(model, command):
    expected = predictions(model, "new.csv", top=1).columns
    Path("new.csv").write_text("a;kind\n0,25;x\n1,5;y\n", "utf-16")
    assert "--encoding" in command(code=1)
    command("--encoding", "utf-16", "--keep-columns", "a", "--top", "1", "--output", "kept.csv")
    header, *rows = (line.split(";") for line in Path("kept.csv").read_text("utf-16").splitlines())
    assert header == ["a", "prediction", "class_1", "probability_1"]
    assert [row[:2] for row in rows] == [
        ["0,25", expected["prediction"][0]],
        ["1,5", expected["prediction"][1]],
    ]
    assert [row[3] for row in rows] == [
        f"{p:.6g}".replace(".", ",") for p in expected["probability_1"]
    ]
    command("--encoding", "utf-16", "--top", "1", "--output", "plain.csv")
    assert Path("plain.csv").read_text("utf-8").startswith("prediction,class_1,probability_1\n")


def test_a_class_that_the_encoding_of_the_data_lacks_is_refused(command):
    Path("new.csv").write_text("name,a,kind\nZoë,0.5,x\n", "cp1252")
    assert "which has no 'Ł'; write FILE.xlsx or FILE.jsonl" in command(
        "--encoding", "cp1252", "--keep-columns", "name", "--output", "o.csv", code=2
    )
    assert not Path("o.csv").exists()


def test_an_unseen_category_gives_a_warning(command):
    assert command() == ""
    Path("new.csv").write_text("a,kind\n0.5,z\n")
    assert "warning: column 'kind' has values that training did not see" in command()


def test_options_that_contradict_each_other_are_refused(command):
    for words, message in (
        ("--summary new.csv", "--summary new.csv is the file of --data"),
        ("--output o.csv --summary ./o.csv", "is the file of --summary"),
        ("--keep-columns id", "give that file too"),
        ("--keep-columns id --output o.npz", "needs a table as --output"),
        ("--no-labels", "leaves nothing to judge"),
        ("--no-labels --output o.csv --summary s.json", "leaves nothing to judge"),
    ):
        assert message in command(*words.split(), code=2)
    assert [path.name for path in Path().iterdir()] == ["new.csv"]
    assert Path("new.csv").read_text() == NEW


def test_a_picture_needs_matplotlib_and_labels(command, monkeypatch):
    with pytest.raises(UsageError, match="draws the confusion matrix .* and there is none"):
        confusion.plot({}, Path("p.png"))
    monkeypatch.setattr("hpcai.common.plots.find_spec", lambda name: None)
    assert "pip install matplotlib" in command("--plot", "p.png", code=2)


def test_several_targets_have_a_column_each_in_their_own_units(tmp_path):
    data = table(tmp_path, rows=60)
    path, _ = trained(
        tmp_path,
        "mlp",
        data,
        label_column="price,b",
        ignore_columns=("id", "kind", "size"),
        hidden=(4,),
    )
    columns = predictions(path, data).columns
    assert [*columns] == ["prediction_price", "prediction_b"]
    assert 950 < columns["prediction_price"].mean() < 1100
    assert np.abs(columns["prediction_b"]).mean() > 1e4


def test_arrays_take_no_options_of_tables(tmp_path):
    path, _ = trained(tmp_path, "softmax", points())
    x = np.ones((3, 2), np.float32)
    for option in ({"keep_columns": "a"}, {"decimal": ","}, {"encoding": "utf-8"}):
        with pytest.raises(UsageError, match="is for a model of a table"):
            predictions(path, x, **option)
    with pytest.raises(UsageError, match="decimal: expected '.' or ',', got ';'"):
        predictions(path, x, decimal=";")


def test_bytes_are_refused_by_a_model_that_does_not_know_the_size_of_its_numbers(tmp_path):
    path = checkpoint(tmp_path)
    assert predictions(path, np.ones((2, 3), np.float32)).rows == 2
    with pytest.raises(DataError, match="x is uint8, but the model was trained on other numbers"):
        predictions(path, np.ones((2, 3), np.uint8))


def test_a_full_disk_leaves_no_output(command, monkeypatch):
    def full(descriptor):
        raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as disk:
        disk.setattr(os, "fsync", full)
        assert "No space left on device" in command("--output", "o.csv", code=1)
    assert not Path("o.csv").exists()
    command("--output", "o.csv")
    assert Path("o.csv").read_text("utf-8").count("\n") == 3
