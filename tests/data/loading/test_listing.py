"""Every file of a source has samples of one split, or is named."""

import gzip
import hashlib
import json
import lzma
import re
import shutil
import struct
import warnings

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import hpcai
from hpcai.comm import threads
from hpcai.comm.work_group import WorkGroup
from hpcai.data import sources
from hpcai.data.loading import index, listing
from hpcai.data.loading.formats import format
from hpcai.data.loading.storage import Storage
from hpcai.errors import DataError
from tests.data.loading import files


def write(root, *names):
    """Write a file of one sample for each name. Its id is the name's position."""
    for i, name in enumerate(names):
        path = root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        if path.suffix == ".png":
            pytest.importorskip("PIL")
            path.write_bytes(files.png(files.picture(i)))
        else:
            pq.write_table(pa.table({"id": [i]}), path)
    return root


def ids(source, **options):
    return files.whole(source, **options)["id"].tolist()


@pytest.mark.parametrize("odd", [".cache", "_temporary", "_own"])
@pytest.mark.parametrize("end", ["", "/a.parquet", "/*.parquet"])
def test_a_place_that_the_user_names_is_never_hidden(tmp_path, odd, end):
    write(tmp_path, f"x/{odd}/a.parquet", "y/a.parquet")
    for start in "x*":
        assert ids([f"{tmp_path}/{start}/{odd}{end}", f"{tmp_path}/y{end}"]) == [0, 1]


@pytest.mark.parametrize(
    "name",
    [
        "_backup/a.parquet",
        "_a.parquet",
        ".a.parquet",
        "_temporary/a.parquet",
        "a.parquet.bak",
        "b.csv",
    ],
)
def test_other_files_that_may_have_samples_are_named(tmp_path, name):
    with pytest.warns(UserWarning, match=f"skipped 1 file .*{name}"):
        assert ids(write(tmp_path, "a.parquet", name)) == [0]


def test_only_inspect_names_notes(tmp_path, capsys):
    assert ids(
        write(
            tmp_path,
            "a.parquet",
            "README.md",
            "_SUCCESS",
            ".a.parquet.crc",
            "._a.parquet",
            ".git/a",
        )
    ) == [0]
    assert files.command("inspect", tmp_path) == 0
    assert "skipped 5 files of notes" in capsys.readouterr().out


def test_parquet_with_other_endings_is_read(tmp_path):
    write(tmp_path, "000000_0", "a.parquet", "b.parquet.gzip")
    assert ids(tmp_path) == pq.read_table(tmp_path)["id"].to_pylist() == [0, 1, 2]
    assert ids(tmp_path / "000000_0") == [0]


def test_lines_with_other_endings_are_read_once_or_named(tmp_path):
    first = b'{"id": 0}\n'
    contents = {
        "a.jsonl": first,
        "a.jsonl.gz": gzip.compress(first),
        "b.json": b'{"id": 1}\n{"id": 2}\n',
    }
    for name, content in (
        contents | {"a.jsonl.xz": lzma.compress(first), "dataset_info.json": b"{}"}
    ).items():
        (tmp_path / name).write_bytes(content)
    with (
        pytest.warns(UserWarning, match="1 file .*a.jsonl.xz"),
        pytest.warns(UserWarning, match="copies .*a.jsonl.gz"),
    ):
        assert ids(tmp_path) == [0, 1, 2]


@pytest.mark.parametrize("link, target", [("latest", "v2"), ("latest.parquet", "v2/a.parquet")])
@pytest.mark.parametrize("pattern", ["", "**/*.parquet"])
def test_a_link_doubles_no_sample(tmp_path, link, target, pattern):
    (write(tmp_path, "v2/a.parquet") / link).symlink_to(target)
    with pytest.warns(UserWarning, match="links to other files .*latest"):
        assert ids(tmp_path / pattern) == [0]


def test_a_file_url_follows_links(tmp_path):
    pytest.importorskip("fsspec")
    write(tmp_path, "data/a.parquet", "b.parquet", "c/c.parquet")
    for name in ("b.parquet", "c"):
        (tmp_path / "data" / name).symlink_to(tmp_path / name)
    assert ids(f"file://{tmp_path}/data") == [0, 1, 2]


def test_links_and_backups_are_no_classes(tmp_path):
    write(tmp_path, "v2/_silence_/0.png", "v2/cat/0.png", "v2/_backup/cat/0.png")
    (tmp_path / "latest").symlink_to("v2")
    with (
        pytest.warns(UserWarning, match="are links"),
        pytest.warns(UserWarning, match="begins with _"),
    ):
        loader = files.alone(tmp_path)
    assert (loader.samples, loader.classes) == (2, ["_silence_", "cat"])


def test_all_splits_come_from_one_listing(tmp_path, monkeypatch):
    (write(tmp_path, "test/a.parquet", "extra.parquet") / "val").symlink_to("test")
    calls = []
    find = Storage.find
    monkeypatch.setattr(
        Storage, "find", lambda self, place: calls.append(place) or find(self, place)
    )
    arguments = [str(tmp_path)], format.ReadOptions(1 << 20), Storage()
    for indexes in threads.run(3, lambda comm: index.build_splits(*arguments, WorkGroup(comm))):
        assert [*indexes] == ["test", "validation"]
        unmarked, copies = indexes["test"].left_out
        assert "extra.parquet" in unmarked
        assert "same content" in copies
    assert len(calls) == 1


@pytest.mark.parametrize(
    "layout",
    [
        *(
            "digits{Split}{0}.parquet",
            "{split}Rows{0}.parquet",
            "x{split}{0}.parquet",
            "use={split}/{0}.parquet",
        ),
        *("{split}/is_test={0}/a.parquet", "{split}/dataset=dev/{0}.parquet"),
        *(
            "{1}/{split}/0.png",
            "{1}/{split}_{0}.png",
            "pets{Split}/{1}/0.png",
            "{split}/images/{1}/0.png",
        ),
        *(
            "{split}/{split}/{1}/0.png",
            "seg_{split}/seg_{split}/{1}/0.png",
            "{split}/{1}/images/0.png",
        ),
    ],
)
def test_splits_and_classes_are_found(tmp_path, layout):
    kinds = ["cat", "dog"]
    write(
        tmp_path,
        *(
            layout.format(i, kinds[i], split=split, Split=split.title())
            for split in ("train", "test")
            for i in (0, 1)
        ),
    )
    with pytest.raises(DataError, match="has the splits train, test"):
        files.alone(tmp_path)
    if layout.endswith(".png"):
        assert files.alone(tmp_path, split="train").classes == kinds
        assert np.array_equal(
            files.whole(tmp_path, split="test")["image"], [files.picture(2), files.picture(3)]
        )
    else:
        assert [ids(tmp_path, split=split) for split in ("train", "test")] == [[0, 1], [2, 3]]


def test_words_within_other_words_mark_no_split(tmp_path):
    assert ids(write(tmp_path, "constraint.parquet", "latest.parquet", "values.parquet")) == [
        0,
        1,
        2,
    ]


def test_a_folder_of_unlabeled_images_is_no_class(tmp_path):
    write(
        tmp_path,
        "train/cat/images/0.png",
        "train/owl/images/0.png",
        "val/images/0.png",
        "test/owl/images/0.png",
    )
    assert [files.alone(tmp_path, split=split).classes for split in ("train", "test", "val")] == [
        ["cat", "owl"]
    ] * 2 + [[]]


@pytest.mark.parametrize(
    "folders, split, words",
    [
        ("2023/cat 2023/dog 2024/cat 2024/dog", None, "cat, dog recur"),
        ("train/some test/some", "train", "only one"),
        ("train/cat train/dog test/cats test/dogs", "test", "none of them"),
    ],
)
def test_doubtful_classes_are_named(tmp_path, folders, split, words):
    with pytest.warns(UserWarning, match=words):
        files.alone(
            write(tmp_path, *(f"{folder}/0.png" for folder in folders.split())), split=split
        )


@pytest.mark.parametrize("splits", [["test"], ["test", "validation"], ["other", "test"]])
def test_shard_writes_no_held_out_samples_as_train(tmp_path, splits):
    source = write(tmp_path / "in", *(f"{split}.parquet" for split in splits))
    assert files.command("shard", source, tmp_path / "out") == 0
    assert sorted(path.name.partition("-")[0] for path in (tmp_path / "out").iterdir()) == splits


def test_partitions_are_columns_as_in_pyarrow(tmp_path):
    dataset = pytest.importorskip("pyarrow.dataset")
    for first, split in ((0, "train"), (8, "test")):
        table = pa.table(
            {
                "id": range(first, first + 8),
                "vehicle": ["a/b é", None, "car", "train"] * 2,
                "year": [7] * 5 + [-1] * 3,
            }
        )
        pq.write_to_dataset(table, tmp_path / split, ["vehicle", "year"])
    expected = dataset.dataset(tmp_path / "train", partitioning="hive").to_table().to_pydict()
    for source in (tmp_path, tmp_path / "train"):
        assert {
            name: cells.tolist() for name, cells in files.whole(source, split="train").items()
        } == expected
    assert (
        files.whole(tmp_path, split="train", columns=["year"])["year"].tolist() == expected["year"]
    )
    assert sorted(ids(tmp_path, split="all", ignore=["year"])) == [*range(16)]


@pytest.mark.parametrize(
    "url", ["zip://*.parquet::file://{}", "zip://::{}", "zip::file://{}", "tar://::file://{}"]
)
def test_files_in_archives(tmp_path, url):
    pytest.importorskip("fsspec")
    source = files.parquet(tmp_path / "data", [5, 30, 8], 4)
    files.tar(tmp_path / "a.tar", [(path.name, path.read_bytes()) for path in source.iterdir()])
    shutil.make_archive(tmp_path / "a", "zip", source)
    url = url.format(tmp_path / f"a.{url[:3]}")
    shares = threads.run(
        2,
        lambda comm: [
            files.check(share) for share in hpcai.data.loader(url, 50, comm, shuffle=False)
        ],
    )
    assert files.merged(shares) == [[*range(43)]]
    assert files.alone(url).state() == files.alone(source).state()


@pytest.mark.parametrize("first", [0, 1])
def test_a_series_with_a_total_is_complete_and_of_one_run(tmp_path, first):
    names = [f"a-{first + number:05d}-of-00003.parquet" for number in range(3)]
    assert ids(write(tmp_path, *names)) == [0, 1, 2]
    assert ids(tmp_path / f"a-0000{first}-*") == ids(tmp_path / names[0]) == [0]
    (tmp_path / names[1]).unlink()
    assert files.command("verify", tmp_path) == 1
    with pytest.warns(UserWarning, match=names[1]):
        assert ids(tmp_path, skip_broken=True) == [0, 2]
    for source in tmp_path, tmp_path / "*", tmp_path / "a-*.parquet":
        with pytest.raises(DataError, match=f"{names[1]} is broken"):
            ids(source)
    assert ids(tmp_path / f"a-0000[{first}{first + 2}]-*") == [0, 2]
    assert ids([tmp_path / names[0], tmp_path / names[2]]) == [0, 2]
    assert ids(tmp_path / f"a-{{0000{first}..0000{first}}}-of-00003.parquet") == [0]
    with pytest.raises(DataError, match="expected the shards of one series"):
        ids(write(tmp_path, *names, "a-00007-of-00009.parquet"))


@pytest.mark.parametrize("absent", [0, 2, 3])
@pytest.mark.parametrize(
    "name",
    [
        "train-{0:05}-of-00004.parquet",
        "train-{0:05}-of-00004-{0:016x}.parquet",
        "part_{1}_of_4.parquet",
        "part{1}of4.parquet",
        "Part {1} OF 4.parquet",
        "part-{0}-of-4-id{1}x.parquet",
        "rank{0}-{0}-of-4.parquet",
        "disk{0}/part-{0}-of-4.parquet",
        "part-{0}-of-4/a.parquet",
    ],
)
def test_a_missing_shard_is_refused_under_any_name_with_a_total(tmp_path, name, absent):
    names = [name.format(number, number + 1) for number in range(4)]
    assert ids(write(tmp_path, *names)) == [0, 1, 2, 3]
    (tmp_path / names[absent]).unlink()
    with pytest.raises(DataError, match="expected this file"):
        ids(tmp_path)


def test_a_year_is_no_total(tmp_path):
    assert ids(write(tmp_path, "week_1_of_2023.parquet", "week_1_of_2024.parquet")) == [0, 1]


@pytest.mark.parametrize("name", ["run{}_OF12/forces.parquet", "Re{}00_of2312.parquet"])
def test_a_version_is_no_total(tmp_path, name):
    assert ids(write(tmp_path, name.format(1), name.format(2))) == [0, 1]


@pytest.mark.parametrize(
    "name, advised",
    [
        ("train-{:05}-of-00004.parquet", [0, 1]),
        ("part-{:05}.parquet", [0, 1, 2]),
        ("train/{:03}.snappy.parquet", [0, 1, 2]),
        ("data_{:02}.parquet", [0, 1, 2]),
    ],
)
def test_the_advice_for_a_missing_shard_works(tmp_path, name, advised):
    names = [name.format(number) for number in (0, 1, 3)]
    with pytest.raises(DataError, match=f"{name.format(2)} is broken") as refusal:
        ids(write(tmp_path, *names))
    (example,) = re.findall("such as '(.*)'", str(refusal.value))
    with warnings.catch_warnings(action="ignore"):
        assert ids(example) == advised
        assert ids([tmp_path / name for name in names]) == [0, 1, 2]
    pattern = f"{tmp_path}/{name.format(3).replace('3', '[013]')}"
    assert sources.with_kind(pattern) == f"data-files:{pattern}"


@pytest.mark.parametrize(
    "name, numbers",
    [
        ("2024-01-{:02}", (1, 2, 4)),
        ("2024/01/{:02}", (1, 2, 4)),
        ("sst_2024_{:03}", (1, 2, 4)),
        ("step_{:04}", (0, 1, 3)),
        ("u_{:04}", (0, 2, 4)),
        ("a{}", (0, 1, 3)),
    ],
)
def test_dates_and_steps_may_have_gaps(tmp_path, name, numbers):
    with pytest.warns(UserWarning, match="did not find"):
        assert ids(write(tmp_path, *(f"{name.format(n)}.parquet" for n in numbers))) == [0, 1, 2]


def test_spark_may_skip_empty_partitions(tmp_path):
    (write(tmp_path, "part-00000.parquet", "part-00002.parquet") / "_SUCCESS").touch()
    with pytest.warns(UserWarning, match="did not find"):
        assert ids(tmp_path) == [0, 1]


def test_only_a_dangling_link_that_may_hold_samples_is_refused(tmp_path):
    (write(tmp_path, "north/a.parquet") / "latest").symlink_to("deleted")
    with pytest.warns(UserWarning, match="skipped 1 file .*latest"):
        assert ids(tmp_path) == [0]
    (tmp_path / "south").symlink_to("unmounted")
    with pytest.raises(DataError, match="south is a link"):
        ids(tmp_path)


def test_a_missing_shard_of_another_split_is_no_error(tmp_path):
    write(tmp_path, "train-0-of-2.parquet", "train-1-of-2.parquet", "test-0-of-2.parquet")
    assert ids(tmp_path, split="train") == [0, 1]
    with pytest.raises(DataError, match="test-1-of-2"):
        ids(tmp_path, split="test")


def test_a_missing_shard_of_tables_is_refused(tmp_path):
    with pytest.raises(DataError, match="a-1-of-2.csv: expected this file"):
        listing.files_by_split(str(write(tmp_path, "a-0-of-2.csv")), (".csv",))


@pytest.mark.parametrize("name", ["2024", "b.jsonl", "b.jsonl.xz", "b.jsonl.incomplete"])
def test_samples_that_are_not_available_are_refused(tmp_path, name):
    (tmp_path / "a.jsonl").write_text('{"id": 0}\n')
    if name.count(".") < 2:
        (tmp_path / name).symlink_to("unmounted")
    else:
        (tmp_path / name).touch()
    with pytest.raises(DataError, match=name):
        ids(tmp_path)
    assert ids(tmp_path / "a*") == [0]


def test_splits_may_divide_a_series(tmp_path):
    for end in ("", "-of-3"):
        source = write(
            tmp_path / f"a{end}",
            f"train/0{end}.parquet",
            f"test/1{end}.parquet",
            f"train/2{end}.parquet",
        )
        assert ids(source, split="train") == [0, 2]


def test_the_metadata_of_parquet_is_believed(tmp_path):
    table = pa.table({"id": [5, 6], "part": ["a", "b"]})
    footers = []
    pq.write_to_dataset(
        table, tmp_path, ["part"], basename_template="{i}.parquet", metadata_collector=footers
    )
    pq.write_metadata(table.select(["id"]).schema, tmp_path / "_metadata", footers)
    with pytest.raises(DataError, match="that _metadata lists, got .*part=c"):
        ids(write(tmp_path, "part=c/0.parquet"))
    assert ids(tmp_path / "**/*.parquet") == [5, 6, 0]
    shutil.rmtree(tmp_path / "part=c")
    pq.write_table(table.select(["id"]), tmp_path / "part=b/0.parquet")
    with pytest.warns(UserWarning, match="expected 1 sample, as .*_metadata says, got 2"):
        ids(tmp_path)
    shutil.rmtree(tmp_path / "part=b")
    with pytest.raises(DataError, match="part=b/0.parquet is broken"):
        ids(tmp_path)
    (tmp_path / "_metadata").write_bytes(b"")
    with pytest.warns(UserWarning, match="_metadata: expected the index"):
        assert ids(tmp_path) == [5]


def hashed_mds(folder, numbers):
    """Write one shard, and return its entry for a merged index."""
    folder.mkdir()
    files.mds(folder, {"id": ("int", 8)}, [[[struct.pack("<q", i)] for i in numbers]])
    (entry,) = json.loads((folder / "index.json").read_text())["shards"]
    entry["raw_data"]["hashes"] = {
        "sha1": hashlib.sha1((folder / "shard.00000.mds").read_bytes()).hexdigest()
    }
    (folder / "index.json").write_text(json.dumps({"shards": [entry]}))
    entry["raw_data"]["basename"] = f"{folder.name}/shard.00000.mds"
    return entry


@pytest.mark.parametrize("block_bytes", [30, 1000])
def test_verify_checks_the_hashes_of_mds(tmp_path, monkeypatch, capsys, block_bytes):
    monkeypatch.setattr(format, "BLOCK_BYTES", block_bytes)
    hashed_mds(tmp_path / "a", range(9))
    assert files.command("verify", tmp_path) == 0
    shard = tmp_path / "a/shard.00000.mds"
    shard.write_bytes(shard.read_bytes()[:-1] + b"x")
    assert files.command("verify", tmp_path) == 1
    assert "expected the sha1" in "".join(capsys.readouterr())


def test_a_merged_index_of_mds_is_believed(tmp_path):
    entries = [hashed_mds(tmp_path / name, [i]) for i, name in enumerate("abc")]
    (tmp_path / "index.json").write_text(json.dumps({"shards": entries[:2]}))
    (tmp_path / "a/index.json").unlink()
    with pytest.warns(UserWarning, match="index.json does not list.*c/shard"):
        assert ids(tmp_path) == [0, 1]
    shutil.rmtree(tmp_path / "b")
    assert files.command("verify", tmp_path) == 1


def test_tables_are_listed_by_the_same_rules(tmp_path):
    write(tmp_path, "train.csv", "train.csv.gz", "test.csv", "README.txt")
    paths, (warning,) = listing.files_by_split(str(tmp_path), (".csv", ".csv.gz", ".txt"))
    assert paths == {split: [f"{tmp_path}/{split}.csv"] for split in ("train", "test")}
    assert "train.csv.gz" in warning
    assert listing.files_by_split(str(tmp_path), (".xlsx",))[0] == {}
