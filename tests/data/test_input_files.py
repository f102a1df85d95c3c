"""Commands that rewrite data leave their source as it is."""

from pathlib import Path

import pytest

from hpcai.comm import threads
from hpcai.data import __main__ as command
from hpcai.data import input_files
from hpcai.errors import UsageError


def shard(source, folder):
    command._shard(command.ShardOptions(source=source, folder=folder), threads.alone())


def test_shards_stay_out_of_their_source_and_a_private_folder_stays_private(tmp_path, monkeypatch):
    pytest.importorskip("pyarrow")
    monkeypatch.chdir(tmp_path)
    Path("rows.jsonl").write_text("".join(f'{{"x": {i}}}\n' for i in range(9)))
    Path("shards").mkdir(0o700)
    shard("rows.jsonl", "shards")
    assert Path("shards").stat().st_mode & 0o777 == 0o700
    with pytest.raises(UsageError, match="among the files of the data"):
        shard("shards", "shards/shuffled")


def test_the_file_that_xarray_has_opened_is_an_input(tmp_path):
    xarray = pytest.importorskip("xarray")
    data = xarray.Dataset()
    data.encoding["source"] = str(tmp_path / "era5.nc")
    with pytest.raises(UsageError, match="is the file of --data"):
        input_files.require_outside([("--output", tmp_path / "era5.nc")], data, None)
