"""A removed, doubled, cut or rewritten file is noticed in each format."""

import os
import statistics
import struct
from collections import Counter

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import hpcai
from hpcai.comm import threads
from hpcai.data.loading import changes
from hpcai.data.loading.storage import Storage
from hpcai.errors import DataError
from tests.data.loading import files
from tests.support.data import accounting


def frame(ids):
    return pytest.importorskip("pandas").DataFrame({"id": ids})


WRITERS = {
    "parquet": lambda path, ids: pq.write_table(pa.table({"id": ids}), path),
    "feather": lambda path, ids: frame(ids).to_feather(path),
    "jsonl": lambda path, ids: frame(ids).to_json(path, orient="records", lines=True),
    "jsonl.gz": lambda path, ids: frame(ids).to_json(path, orient="records", lines=True),
    "npy": np.save,
    "bmp": lambda path, ids: (
        pytest.importorskip("PIL.Image").fromarray(np.array([ids] * 9, np.uint8)).save(path)
    ),
    "wav": lambda path, ids: pytest.importorskip("soundfile").write(
        path, np.array(ids * 99, np.int16), 8000
    ),
}


@pytest.mark.parametrize("check", accounting.CHECKS)
@pytest.mark.parametrize(
    "suffix, options", [*((suffix, {}) for suffix in WRITERS), ("npy", {"context": 2}), ("mds", {})]
)
def test_a_changed_file_is_noticed(tmp_path, capsys, suffix, options, check):
    def write(folder, shards):
        if suffix == "mds":
            files.mds(
                folder,
                {"id": ("int", 8)},
                [[[struct.pack("<q", i)] for i in ids] for ids in shards],
            )
            return folder / "shard.00001.mds"
        for number, ids in enumerate(shards):
            WRITERS[suffix](folder / f"x-{number}.{suffix}", ids)
        return folder / f"x-1.{suffix}"

    check(write, tmp_path, capsys, **options)


def test_the_digest_is_fixed_on_any_ranks_and_reads_a_bounded_part(tmp_path, monkeypatch):
    for number in range(3):
        np.arange(number, 1 << 20, dtype="<u4").tofile(tmp_path / f"{number}.bin")
    lengths = []
    read = Storage.read

    def counting(self, file, start, stop):
        lengths.append(stop - start)
        return read(self, file, start, stop)

    monkeypatch.setattr(Storage, "read", counting)
    options = {"context": 8, "token_dtype": "uint32"}
    stored = "be235bb2d40b1a5b"  # states hold such digests
    assert files.alone(tmp_path, **options).feed.index.digest == stored
    assert sum(lengths) < 1.01 * changes.SOURCE_BYTES
    assert (
        threads.run(
            2, lambda comm: hpcai.data.loader(tmp_path, 4, comm, **options).feed.index.digest
        )
        == [stored] * 2
    )


def test_a_state_is_refused_if_only_the_size_of_a_file_differs(tmp_path, monkeypatch):
    monkeypatch.setattr(changes, "SOURCE_BYTES", 0)  # so equally many bytes of both are read
    options = {"context": 8, "token_dtype": "uint32"}
    np.zeros(100_004, "<u4").tofile(tmp_path / "a.bin")
    state = files.alone(tmp_path, **options).state()
    np.zeros(100_005, "<u4").tofile(tmp_path / "a.bin")  # as many windows as before
    with pytest.raises(DataError, match="the files changed after"):
        files.alone(tmp_path, **options).from_state(state)


@pytest.mark.parametrize("shards, each", [(2, 4 << 20), (600, 16 << 10)])
def test_the_digest_reads_8_mb_in_all_or_16_kb_of_each_shard(tmp_path, monkeypatch, shards, each):
    for number in range(shards):
        np.full(each // 2, number, "<u4").tofile(tmp_path / f"{number}.bin")
    lengths = Counter()
    read = Storage.read

    def counting(self, file, start, stop):
        lengths[file.path] += stop - start
        return read(self, file, start, stop)

    monkeypatch.setattr(Storage, "read", counting)
    files.alone(tmp_path, context=8, token_dtype="uint32")
    beyond = statistics.median_low(lengths.values()) - each
    assert 0 <= beyond < 5000  # the reader also looks at each file's first tokens


def test_a_change_that_the_checksum_misses_is_named_while_streaming(tmp_path, monkeypatch):
    monkeypatch.setattr(changes, "SOURCE_BYTES", 0)
    np.save(path := tmp_path / "x.npy", np.arange(9000))
    os.utime(path, (1, 1))
    loader = files.alone(path, cache=False)
    np.save(path, np.maximum(np.arange(9000), 1))
    with pytest.warns(UserWarning, match="x.npy was modified while in use"):
        list(loader)


@pytest.mark.parametrize("scheme", ["", "file://"])
def test_a_larger_file_in_the_place_of_a_streamed_one_is_refused(tmp_path, scheme):
    pytest.importorskip("fsspec")
    np.save(tmp_path / "x.npy", np.arange(50))
    loader = files.alone(f"{scheme}{tmp_path}", cache=False)
    np.save(tmp_path / "x.npy", np.ones(200, np.float32))
    with pytest.raises(DataError, match="x.npy was written again"):
        list(loader)
    with pytest.raises(DataError, match="x.npy was written again"):
        next(loader.feed.index.read(0))
