"""The listing of folders that `datasets` and `webdataset` wrote."""

import os
import shutil

import pytest

from hpcai.errors import DataError
from tests.data.loading import files
from tests.support.data import accounting

datasets = pytest.importorskip("datasets")
webdataset = pytest.importorskip("webdataset")


def numbers(*bounds):
    return datasets.Dataset.from_dict({"id": list(range(*bounds))})


def saved(folder, shards):
    datasets.Dataset.from_dict({"id": [i for ids in shards for i in ids]}).save_to_disk(
        folder, num_shards=3
    )
    return folder / "data-00001-of-00003.arrow"


def packed(folder, shards):
    for number, ids in enumerate(shards):
        with open(folder / f"{number:06d}.tar", "wb") as file, webdataset.TarWriter(file) as writer:
            for i in ids:
                writer.write({"__key__": str(i), "cls": i})
    return folder / "000001.tar"


@pytest.mark.parametrize("check", accounting.CHECKS)
@pytest.mark.parametrize("write", [saved, packed])
def test_a_changed_file_is_noticed(tmp_path, capsys, write, check):
    check(write, tmp_path, capsys)


def test_a_set_that_was_saved_again_has_only_its_new_samples(tmp_path):
    numbers(40).save_to_disk(tmp_path, num_shards=3)
    numbers(5, 20).save_to_disk(tmp_path, num_shards=2)
    with pytest.warns(UserWarning, match="skipped 3 files that state.json does not list"):
        assert files.whole(tmp_path)["id"].tolist() == list(datasets.load_from_disk(tmp_path)["id"])
    with pytest.raises(DataError, match="expected the shards of one series"):
        files.whole(tmp_path / "*.arrow")


def test_the_saved_splits_count(tmp_path):
    datasets.DatasetDict(train=numbers(9), validation=numbers(3)).save_to_disk(tmp_path)
    datasets.DatasetDict(train=numbers(2), test=numbers(2, 4)).save_to_disk(tmp_path)
    with pytest.warns(UserWarning, match="dataset_dict.json does not list.*validation"):
        assert files.whole(tmp_path, split="all")["id"].tolist() == [2, 3, 0, 1]
    shutil.rmtree(tmp_path / "test")
    shutil.rmtree(tmp_path / "validation")
    with pytest.raises(DataError, match="test/state.json is broken"):
        files.whole(tmp_path, split="all")


def test_a_saved_stream_that_ends_after_a_batch_is_cut(tmp_path):
    path = saved(tmp_path, accounting.IDS)
    os.truncate(path, path.stat().st_size - 8)
    with pytest.raises(DataError, match="the file is cut"):
        files.whole(tmp_path)


def test_counts_hold_in_the_cache_but_not_after_a_filter(tmp_path):
    source = files.parquet(tmp_path / "in", [9]) / "part-000.parquet"
    data = datasets.Dataset.from_parquet(str(source), cache_dir=str(tmp_path / "cache"))
    data.filter(lambda row: row["id"] < 4).save_to_disk(tmp_path / "saved")
    assert [files.alone(tmp_path / name).samples for name in ("cache", "saved")] == [9, 4]
    next(tmp_path.glob("saved/*.arrow")).replace(data.cache_files[0]["filename"])
    with pytest.raises(DataError, match="expected 9 samples, as .*dataset_info.json says, got 4"):
        files.whole(tmp_path / "cache")
