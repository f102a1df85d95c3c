"""A run keeps the character encoding of its tables, whether it was named or guessed."""

import shutil
from pathlib import Path

import pytest

import hpcai
from hpcai.comm import threads
from hpcai.data.table import csv_text
from hpcai.errors import DataError
from hpcai.submit import checks
from hpcai.tools.predict.predictions import predictions
from hpcai.tools.shrink.shrinking import smaller
from hpcai.train.options import parser
from tests.released import runs

pytestmark = pytest.mark.usefixtures("clean_environment")

HEADER, *ROWS = runs.TOWNS
TABLE = "".join(runs.TOWNS)


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def stored(tmp_path):
    """A run whose checkpoint does not name an encoding. It refuses any other samples than TABLE."""
    shutil.copytree(runs.HERE / "fd56414e/towns", tmp_path / "run")


def fit(data, steps, **options):
    """Train or resume the run, and return the encoding that it has used."""
    options |= {"hidden": (4,), "batch": 16, "run_dir": "run", "resume": "auto"}
    trained = hpcai.fit("mlp", data, threads.alone(), steps=steps, **options)
    return trained.data.encoding.get("text_encoding")


def held_out_rows(data):
    return predictions("run", data, threads.alone(), rows="test").rows


@pytest.mark.parametrize("encoding", ["utf-8", "cp1252", "utf-16", "utf-32"])
def test_a_guessed_encoding_is_found_again_and_recorded(stored, encoding):
    Path("t.csv").write_text(TABLE, encoding)
    recorded = None if encoding == "utf-8" else encoding
    assert held_out_rows("t.csv") == 12
    assert fit("t.csv", steps=3) == recorded
    assert fit("t.csv", steps=4) == recorded


def test_a_guess_for_each_file_is_kept(stored):
    Path("tables").mkdir()
    for i, encoding in enumerate(["utf-8-sig", "cp1252", "utf-16"]):
        Path(f"tables/{i}.csv").write_text("".join([HEADER, *ROWS[20 * i :][:20]]), encoding)
    assert fit("csv:tables", steps=3) == "guessed"
    assert fit("csv:tables", steps=4) == "guessed"
    assert held_out_rows("csv:tables") == 12


def test_a_guess_for_each_block_is_kept(stored, monkeypatch):
    utf8 = "".join([HEADER, *ROWS[:40]]).encode()
    Path("t.csv").write_bytes(utf8 + "".join(ROWS[40:]).encode("cp1252"))
    monkeypatch.setattr(csv_text, "_TOP_BYTES", len(utf8))
    monkeypatch.setattr(csv_text, "BLOCK_BYTES", len(utf8))
    monkeypatch.setattr(csv_text, "BLOCK_DIVISOR", 1)
    assert fit("t.csv", steps=3) == "guessed"


def test_new_rows_are_not_guessed_at(stored):
    Path("t.csv").write_text(TABLE, "cp1252")
    with pytest.raises(DataError, match="--encoding cp1252"):
        predictions("run", "t.csv", threads.alone())
    assert predictions("run", "t.csv", threads.alone(), encoding="cp1252").rows == 60


def test_a_stored_run_is_submitted_again_without_an_encoding(stored):
    Path("t.csv").write_text(TABLE, "cp1252")
    options = parser.parse(["--data", "csv:t.csv", "--run-dir", "run"])
    assert checks.data(options).encoding["text_encoding"] == "cp1252"


def test_a_resumed_run_is_reproduced_in_its_encoding(stored):
    Path("t.csv").write_text(TABLE, "cp1252")
    fit("t.csv", steps=3)
    registry = hpcai.registry.Registry("models")
    hpcai.registry.register(registry, "towns", "run")
    reproduced = hpcai.registry.reproduce(registry, "towns", threads.alone())
    assert not [difference for difference in reproduced.differences if "data" in difference]


def test_a_named_encoding_is_kept_until_another_is_named():
    Path("t.csv").write_text(TABLE, "cp850")
    with pytest.raises(DataError, match="--encoding"):
        fit("t.csv", steps=1)
    fit("t.csv", steps=1, encoding="cp850")
    assert fit("t.csv", steps=2) == "cp850"
    assert held_out_rows("t.csv") == 12
    Path("t.csv").write_text(TABLE, "utf-8")
    assert fit("t.csv", steps=3, encoding="utf-8") == "utf-8"


@pytest.mark.parametrize("named", [None, "cp850"])
def test_shrinking_reads_the_table_as_training_did_or_as_it_is_told(stored, named):
    Path("t.csv").write_text(TABLE, named or "cp1252")
    methods = {"structured": 0.5, "teacher": "run"}
    small = smaller(
        "run", "small", methods, data="t.csv", encoding=named, finetune=1, comm=threads.alone()
    )
    assert ["test_loss" in stage.figures for stage in small.stages] == [True] * 3
