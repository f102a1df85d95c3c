"""Runs on a folder that lacks a shard."""

import numpy as np
import pytest

import hpcai
from hpcai.comm import threads
from hpcai.data.loading.listing import Listing
from hpcai.errors import DataError

pd = pytest.importorskip("pandas")


@pytest.fixture(autouse=True)
def shards(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "shards").mkdir()
    for number in 0, 1, 3:
        rows = np.random.default_rng(number).normal(size=(10, 2))
        pd.DataFrame(rows, columns=["a", "label"]).to_parquet(f"shards/part-0000{number}.parquet")


def fit(data, **options):
    options = {"hidden": (2,), "epochs": 1, "lr_schedule": "constant", "run_dir": "run"} | options
    return hpcai.fit("mlp", data, threads.alone(), **options)


def held_out_rows():
    return hpcai.predictions("run", "shards", threads.alone(), rows="test").rows


def test_the_test_rows_are_found_after_skipping(tmp_path):
    (tmp_path / "shards/part-00004.parquet").write_text("cut")
    fit("shards", skip_broken=True)
    assert held_out_rows() == 6


@pytest.mark.promise
@pytest.mark.parametrize("data", ["shards", "csv:shards"])
def test_a_stored_run_with_a_gap_resumes(monkeypatch, data):
    with monkeypatch.context() as patch:
        patch.setattr(Listing, "_follow_numbers", lambda self: None)
        fit(data)
    assert len(fit(data, resume="auto", epochs=2).history) == 2
    assert data != "shards" or held_out_rows() == 6
    with pytest.raises(DataError, match="part-00002.parquet.* expected this file"):
        fit(data, run_dir="new", weights="run")
