"""Each format gives the values that were written, and a damaged file is named."""

import gzip
import io
import json
import struct
import tarfile

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import hpcai
from hpcai.comm import threads
from hpcai.data.loading import media
from hpcai.data.loading.formats import format, json_lines, webdataset
from hpcai.errors import DataError, UsageError
from tests.data.loading import files


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch):
    for module in (format, json_lines, webdataset):
        monkeypatch.setattr(module, "BLOCK_BYTES", 300)


@pytest.fixture(params=["local", "url"])
def place(request, tmp_path):
    if request.param == "url":
        pytest.importorskip("fsspec")
    return f"file://{tmp_path}" if request.param == "url" else tmp_path


def write_ipc(path, table, new=pa.ipc.new_file, **options):
    with new(path, table.schema, options=pa.ipc.IpcWriteOptions(**options)) as writer:
        writer.write_table(table, max_chunksize=9)


def lines(table):
    return "".join(json.dumps(row, ensure_ascii=False) + "\n" for row in table.to_pylist()).encode()


def with_dictionary(table):
    return table.set_column(1, "text", table["text"].dictionary_encode())


WRITERS = {
    "a.parquet": lambda path, table: pq.write_table(table, path, row_group_size=9),
    "dictionary.parquet": lambda path, table: pq.write_table(
        with_dictionary(table), path, row_group_size=9
    ),
    "a.feather": lambda path, table: write_ipc(path, with_dictionary(table), compression="zstd"),
    "file.arrow": write_ipc,
    "stream.arrow": lambda path, table: write_ipc(path, table, pa.ipc.new_stream),
    "dictionary.arrow": lambda path, table: write_ipc(
        path, with_dictionary(table), pa.ipc.new_stream
    ),
    "a.jsonl": lambda path, table: path.write_bytes(lines(table)),
    "windows.jsonl": lambda path, table: path.write_bytes(
        b"\xef\xbb\xbf" + lines(table).replace(b"\n", b"\r\n\r\n").strip()
    ),
    "a.json.gz": lambda path, table: path.write_bytes(gzip.compress(lines(table))),
    "a.jsonl.zst": lambda path, table: path.write_bytes(
        pa.compress(lines(table), "zstd", asbytes=True)
    ),
}


@pytest.mark.parametrize("name", WRITERS)
def test_tables(tmp_path, place, name):
    WRITERS[name](tmp_path / f"0{name}", files.table(range(40)))
    WRITERS[name](tmp_path / f"1{name}", files.table(range(40, 41)))
    (tmp_path / "README.md").write_text("other files do not count")
    assert files.check(files.whole(place)) == [*range(41)]
    assert [*files.whole(place, columns=["list", "id"])] == ["list", "id"]
    shuffled = [
        i for batch in files.alone(place, 6, shuffle=15, cache=False) for i in files.check(batch)
    ]
    assert sorted(shuffled) == [*range(41)] != shuffled


@pytest.mark.parametrize("name", [name for name in WRITERS if name != "stream.arrow"])
def test_a_cut_file_is_named_and_can_be_skipped(tmp_path, name):
    WRITERS[name](tmp_path / f"0{name}", files.table(range(40)))
    WRITERS[name](broken := tmp_path / f"1{name}", files.table(range(40, 80)))
    broken.write_bytes(broken.read_bytes()[:-21])
    with pytest.raises(DataError, match=f"1{name} is broken: .*skip_broken"):
        files.whole(tmp_path)
    with pytest.warns(UserWarning, match=f"skipped .*1{name}"):
        assert files.check(files.whole(tmp_path, skip_broken=True))[:40] == [*range(40)]


def test_arrow_types(tmp_path):
    tensors = np.arange(12, dtype=np.float32).reshape(2, 2, 3)
    columns = {
        "tensor": pa.FixedShapeTensorArray.from_numpy_ndarray(tensors),
        "vector": pa.array([[1.0, 2.0], [3.0, 4.0]], pa.list_(pa.float32())),
        "nested": pa.array([[[1, 2], [3, 4]], [[5, 6], [7, 8]]], pa.list_(pa.list_(pa.uint8()))),
        "a.b": [1.5, None],
        "flag": [True, False],
        "when": pa.array([0, None], pa.timestamp("ms")),
        "record": [{"a": 1, "b": "x"}, None],
        "words": [["a", "b"], []],
        "bytes": [b"\xff", None],
        "nothing": [None, None],
        "gaps": [[1], None],
    }
    pq.write_table(pa.table(columns), tmp_path / "a.parquet")
    batch = files.whole(tmp_path)
    assert np.array_equal(batch["tensor"], tensors)
    assert (batch["vector"].dtype, batch["vector"].tolist()) == (np.float32, [[1, 2], [3, 4]])
    assert (batch["nested"].dtype, batch["nested"].shape) == (np.uint8, (2, 2, 2))
    assert np.isnan(batch["a.b"]).tolist() == np.isnat(batch["when"]).tolist() == [False, True]
    for name in ("flag", "record", "words", "bytes", "nothing"):
        assert batch[name].tolist() == columns[name]
    assert (batch["gaps"][0].tolist(), batch["gaps"][1]) == ([1], None)


def test_shards_with_other_types_are_widened_or_refused(tmp_path):
    pq.write_table(
        pa.table({"a": pa.array([1], pa.int8()), "b": [1], "c": [None], "d": [1]}),
        tmp_path / "0.parquet",
    )
    pq.write_table(pa.table({"a": [1000], "b": ["x"], "c": ["y"]}), tmp_path / "1.parquet")
    batch = files.whole(tmp_path, columns=["a", "c"])
    assert (batch["a"].tolist(), batch["c"].tolist()) == ([1, 1000], [None, "y"])
    with pytest.raises(
        DataError, match=r"column 'b': expected int64, as in .*0.parquet, got text in .*1.parquet"
    ):
        files.whole(tmp_path)
    with pytest.raises(DataError, match=r"1.parquet: expected a column 'd', as in .*0.parquet"):
        files.whole(tmp_path, columns=["d"])


def test_json_types_hold_for_all_lines(tmp_path):
    rows = [
        {
            "n": i,
            "gap": 2**62 + i,
            "huge": 2**70 + i,
            "day": "2020-01-02",
            "any": i,
            "tags": [],
            "meta": {"day": "2020-01-02"},
        }
        for i in range(30)
    ]
    rows.append({"n": 0.5, "day": "2020-01-03", "any": "x", "tags": ["a"], "late": True})
    (tmp_path / "a.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    batch = files.whole(tmp_path)
    for name in ("n", "gap", "day", "any", "tags", "meta", "late", "huge"):
        assert batch[name].tolist() == [row.get(name) for row in rows]
    assert files.whole(tmp_path, columns=["day", "n"])["day"][0] == "2020-01-02"


@pytest.mark.parametrize("line", [b'{"a": 1', b"[1]", b'{"a": "\xff"}', b"null"])
def test_a_wrong_line_is_named_and_costs_one_sample(tmp_path, line):
    (tmp_path / "a.jsonl").write_bytes(b'{"a": "x"}\n' * 99 + line + b"\n" + b'{"a": "x"}\n' * 100)
    with pytest.raises(DataError, match="a.jsonl is broken: line 100: expected a JSON object"):
        files.whole(tmp_path)
    with pytest.warns(UserWarning, match="skipped 1 of .*line 100"):
        assert files.whole(tmp_path, skip_broken=True)["a"].tolist() == ["x"] * 199


def npy(array):
    np.save(content := io.BytesIO(), array)
    return content.getvalue()


def members(count):
    for i in range(count):
        yield f"./{'long' * 30}/{i}.png", files.png(files.picture(i))
        yield f"./{'long' * 30}/{i}.cls", b"%d\n" % i
        yield f"./{'long' * 30}/{i}.depth.npy", npy(np.full(2, i))
        yield from [(f"./{'long' * 30}/{i}.JSON", b'{"a": 1}')] * (i % 2)


@pytest.mark.parametrize("name, mode", [("a-{0..1}.tar", "w"), ("a-{0..1}.tar.gz", "w:gz")])
@pytest.mark.filterwarnings("ignore:.*same content")
def test_webdataset(tmp_path, place, name, mode):
    pytest.importorskip("PIL")
    for number in "01":
        files.tar(tmp_path / name.replace("{0..1}", number), members(5), mode)
    batch = files.whole(f"{place}/{name}")
    assert batch["cls"].tolist() == batch["depth.npy"][:, 0].tolist() == [*range(5)] * 2
    assert np.array_equal(batch["png"], [files.picture(i) for i in batch["cls"]])
    assert batch["json"][:2].tolist() == [None, {"a": 1}]
    assert batch["__key__"][3].endswith("long/3")


@pytest.mark.parametrize(
    "damage",
    [lambda raw: raw[:3072], lambda raw: raw[:3600], lambda raw: raw[:2048] + b"x" + raw[2049:]],
)
def test_a_tar_that_is_cut_or_has_a_wrong_header_does_not_just_end(tmp_path, damage):
    files.tar(path := tmp_path / "a.tar", [(f"{i}.cls", b"1") for i in range(9)])
    path.write_bytes(damage(path.read_bytes()))
    with pytest.raises(DataError, match="a.tar is broken"):
        files.whole(tmp_path)


@pytest.mark.parametrize("compression", [None, "zstd"])
def test_mds(tmp_path, place, compression):
    encodings = {
        "id": ("int", 8),
        "name": ("str", None),
        "x": ("ndarray:int16:2", 4),
        "free": ("ndarray", None),
        "p": ("pkl", None),
    }
    samples = [
        [
            struct.pack("<q", i),
            f"é{i}".encode(),
            struct.pack("<2h", i, -i),
            bytes([8, 1 << 2, i % 3]) + bytes([i] * (i % 3)),
            b"raw",
        ]
        for i in range(40)
    ]
    files.mds(tmp_path, encodings, [samples[:33], samples[33:]], compression)
    batch = files.whole(place)
    assert batch["id"].tolist() == (-batch["x"][:, 1]).tolist() == [*range(40)]
    assert (batch["name"][39], batch["free"][5].tolist(), batch["p"][0]) == ("é39", [5, 5], b"raw")
    next(tmp_path.glob("shard.00001*")).unlink()
    with pytest.raises(
        DataError,
        match=r"shard.00001.mds.* is broken: expected [\d,]+ bytes, as index.json says, got none",
    ):
        files.whole(place)


def test_folders_of_images_have_the_same_classes_in_all_splits(tmp_path, place):
    pytest.importorskip("PIL")
    files.photos(tmp_path / "train", 6, ("10", "2", "9"))
    files.photos(tmp_path / "val", 2, ("9",))
    (tmp_path / "train/2/._001.png").write_bytes(b"of macOS")
    assert files.alone(place, split="validation").classes == ["2", "9", "10"]
    assert files.whole(place, split="val")["label"].tolist() == [1, 1]
    batch = files.whole(f"{place}/train")
    assert (batch["file"][0], batch["label"].tolist()) == ("10/000.png", [2, 2, 0, 0, 1, 1])
    assert np.array_equal(batch["image"][0], files.picture(0))
    with pytest.raises(DataError, match="has the splits train, validation; choose a split"):
        files.whole(place)


def test_image_modes(tmp_path):
    pytest.importorskip("PIL")
    deep = np.full((4, 5), 60_000, np.uint16)
    for name, pixels in {
        "0": files.picture(0, (4, 5)),
        "1": files.picture(1, (2, 2, 4)),
        "2": deep,
    }.items():
        (tmp_path / f"{name}.png").write_bytes(files.png(pixels))
    assert [image.shape for image in files.whole(tmp_path)["image"]] == [
        (4, 5, 3),
        (2, 2, 3),
        (4, 5),
    ]
    assert [image.shape for image in files.whole(tmp_path, image_mode=None)["image"]] == [
        (4, 5),
        (2, 2, 4),
        (4, 5),
    ]
    assert np.array_equal(files.whole(tmp_path, image_mode="L")["image"][2], deep)


def test_sounds(tmp_path):
    soundfile = pytest.importorskip("soundfile")
    waves = [np.linspace(-0.5, 0.5, 100), np.zeros((30, 2))]
    soundfile.write(tmp_path / "a.wav", waves[0], 8000)
    soundfile.write(tmp_path / "b.flac", waves[1], 16000)
    batch = files.whole(tmp_path)
    assert (batch["sample_rate"].tolist(), batch["sound"][1].shape) == ([8000, 16000], (30, 2))
    np.testing.assert_allclose(batch["sound"][0], waves[0], atol=1e-4)


def test_broken_images_are_counted_over_all_ranks(tmp_path):
    pytest.importorskip("PIL")
    files.photos(tmp_path)
    (tmp_path / "cat/002.png").write_bytes(b"<html>404</html>")
    (tmp_path / "dog/007.png").write_bytes(files.png(files.picture(7))[:60])
    with pytest.raises(
        DataError, match="cat/002.png is broken: expected an image .* got 16 other bytes"
    ):
        files.whole(tmp_path)

    def program(comm):
        loader = hpcai.data.loader(tmp_path, 4, comm, skip_broken=True)
        return sum(len(share["image"]) for _ in range(2) for share in loader), len(loader.broken)

    with pytest.warns(UserWarning, match="skipped 2 of 12 samples") as caught:
        counts, broken = zip(*threads.run(3, program), strict=True)
    assert (sum(counts), broken, len(caught)) == (20, (2, 2, 2), 1)


def test_a_run_that_met_a_broken_block_resumes_with_skip_broken(tmp_path):
    pq.write_table(
        pa.table({"id": np.arange(100)}),
        path := tmp_path / "a.parquet",
        10,
        write_page_checksum=True,
    )
    raw = bytearray(path.read_bytes())
    chunk = pq.read_metadata(path).row_group(7).column(0)
    raw[chunk.data_page_offset - 3] ^= 1
    path.write_bytes(raw)
    loader = files.alone(tmp_path, 4, seed=1, shuffle=20, cache=False)
    seen = []
    with pytest.raises(DataError, match="a.parquet, samples 70 to 79 is broken"):
        seen.extend(i for batch in loader for i in batch["id"])
    assert seen
    with pytest.warns(UserWarning, match="skipped 10 of 100 samples"):
        seen.extend(
            i
            for batch in files.alone(tmp_path, 4, skip_broken=True).from_state(loader.state())
            for i in batch["id"]
        )
    assert sorted(seen) == [*range(70), *range(80, 100)]


def test_npy_files_are_columns_and_shards(tmp_path, place):
    x = (np.arange(120).reshape(30, 2, 2) * 1j).astype(">c8")
    for number, part in enumerate((slice(0, 19), slice(19, 30))):
        np.save(tmp_path / f"train_field-{number}.npy", x[part])
        np.save(tmp_path / f"train_y-{number}.npy", np.arange(30)[part])
    np.save(tmp_path / "test_y.npy", np.arange(3))
    batch = files.whole(place, split="train")
    assert np.array_equal(batch["field"], x)
    assert batch["y"].tolist() == [*range(30)]


@pytest.mark.parametrize(
    "arrays, message",
    [
        ({"x": np.zeros(3), "y": np.zeros(4)}, "expected the columns of one set of samples"),
        ({"x": np.array([{}])}, "got Python objects"),
        ({"x": np.zeros((0, 2))}, "expected at least one sample"),
    ],
)
def test_arrays_that_are_no_samples_are_refused(tmp_path, arrays, message):
    for name, array in arrays.items():
        np.save(tmp_path / name, array)
    with pytest.raises(DataError, match=message):
        files.whole(tmp_path)


@pytest.mark.parametrize("form", ["npy", "plain", "llm.c"])
def test_token_windows_predict_each_token_once(tmp_path, place, form):
    tokens = np.arange(1003, dtype=np.uint16)
    header = struct.pack("<3i", 20240520, 1, len(tokens)).ljust(1024, b"\0") * (form == "llm.c")
    (tmp_path / ("a.npy" if form == "npy" else "a.bin")).write_bytes(
        npy(tokens) if form == "npy" else header + tokens.tobytes()
    )
    windows = files.whole(place, context=8, token_dtype="uint16" if form == "plain" else None)[
        "tokens"
    ]
    assert (windows[:, :-1].ravel().tolist(), windows[:, 1:].ravel().tolist()) == (
        [*range(1000)],
        [*range(1, 1001)],
    )
    if form == "plain":
        with pytest.raises(UsageError, match="expected token_dtype"):
            files.whole(place, context=8)
        with pytest.raises(UsageError, match="as in context=1024"):
            files.whole(place)


def test_sources_without_one_format_are_refused(tmp_path):
    with pytest.raises(DataError, match="no files found"):
        files.whole(tmp_path / "*.parquet")
    (tmp_path / "a.csv").write_text("a\n1\n")
    with pytest.raises(
        DataError, match="expected Parquet, .* got a.csv; for CSV tables give --data csv:PATH"
    ):
        files.whole(tmp_path)
    (tmp_path / "a.csv").unlink()
    files.parquet(tmp_path, [3])
    (tmp_path / "loop").symlink_to(tmp_path)
    with pytest.raises(DataError, match="got .*part-000.parquet twice"):
        files.whole([tmp_path, tmp_path / "*.parquet"])
    assert files.check(files.whole(tmp_path)) == [0, 1, 2]
    np.save(tmp_path / "x", np.zeros(3))
    with pytest.raises(
        DataError, match="expected files of one format, got 1 file of Parquet .* and 1 file of npy"
    ):
        files.whole(tmp_path)


@pytest.mark.parametrize(
    "train, test",
    [
        ("training_data/train", "training_data/test"),
        ("train_test_split/train-0", "train_test_split/test-0"),
        ("ab_test_train", "ab_test_test"),
        ("trainset", "testset"),
        ("split=train/part-0", "split=test/part-0"),
        ("contest/Train/0", "contest/Test/0"),
    ],
)
def test_splits_are_told_apart(tmp_path, train, test):
    for name, first in ((train, 0), (test, 5)):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        pq.write_table(files.table([first]), tmp_path / f"{name}.parquet")
    assert [files.check(files.whole(tmp_path, split=split)) for split in ("train", "test")] == [
        [0],
        [5],
    ]
    assert sorted(files.check(files.whole(tmp_path, split="all"))) == [0, 5]
    with pytest.raises(DataError, match="has the splits train, test"):
        files.whole(tmp_path)


def test_files_of_no_split_are_named_and_of_two_refused(tmp_path):
    for i, name in enumerate(("train", "test", "extra")):
        pq.write_table(files.table([i]), tmp_path / f"{name}.parquet")
    with pytest.warns(
        UserWarning, match="skipped 1 file whose names mark no split, as .*extra.parquet"
    ):
        files.whole(tmp_path, split="train")
    assert files.check(files.whole(tmp_path, split="other")) == [2]
    (tmp_path / "extra.parquet").rename(tmp_path / "train_test.parquet")
    with pytest.raises(DataError, match="expected a name that marks one split"):
        files.whole(tmp_path, split="train")


@pytest.mark.parametrize(
    "folders", [("pets/train", "pets/test"), ("seg_train", "seg_test"), ("train",)]
)
def test_classes_are_the_folders_below_the_split(tmp_path, folders):
    pytest.importorskip("PIL")
    for folder in folders:
        files.photos(tmp_path / folder, 4, ("test_tube", "train_station"))
    loader = files.alone(tmp_path, split="train")
    assert (loader.samples, loader.classes) == (4, ["test_tube", "train_station"])
    (tmp_path / folders[0] / "test_tube/9.avif").write_bytes(b"x")
    with pytest.warns(UserWarning, match="skipped 1 file that are not images"):
        assert files.alone(tmp_path / folders[0]).classes == ["test_tube", "train_station"]


def test_a_vehicle_named_train_is_a_class(tmp_path):
    pytest.importorskip("PIL")
    assert files.alone(files.photos(tmp_path, 4, ("bus", "train"))).classes == ["bus", "train"]


def test_a_folder_train_with_classes_is_a_split_beside_unlabeled_images(tmp_path):
    pytest.importorskip("PIL")
    files.photos(tmp_path / "train", 4, ("cat", "dog"))
    files.photos(tmp_path, 2, ("unlabeled",))
    with pytest.warns(UserWarning, match="skipped 2 files whose names mark no split"):
        loader = files.alone(tmp_path, split="train")
    assert (loader.samples, loader.classes) == (4, ["cat", "dog"])


def test_stale_files_of_other_programs_are_no_samples(tmp_path):
    for name in ("data-00000-of-00001.arrow", "cache-0123456789abcdef.arrow"):
        write_ipc(tmp_path / name, files.table([1]), pa.ipc.new_stream)
    (tmp_path / "notes.txt").symlink_to(tmp_path / "nowhere")
    assert files.check(files.whole(tmp_path)) == [1]
    (tmp_path / "_delta_log").mkdir()
    (tmp_path / "_delta_log/0.json").write_text("{}")
    with pytest.raises(DataError, match="Delta or Iceberg"):
        files.whole(tmp_path)


def test_files_that_would_be_misread_are_refused(tmp_path):
    files.tar(tmp_path / "a.tar", [(name, b"1") for name in ("0.txt", "1.txt", "0.json", "1.json")])
    with pytest.raises(DataError, match="tar --sort=name"):
        files.whole(tmp_path / "a.tar", skip_broken=True)
    (tmp_path / "a.bin").write_bytes(np.arange(500, dtype=np.int32).tobytes())
    with pytest.raises(DataError, match="every second one is 0"):
        files.whole(tmp_path / "a.bin", context=8, token_dtype="uint16")
    notes = {"huggingface": json.dumps({"info": {"features": {"a": {"_type": "Image"}}}})}
    cells = pa.array(
        [{"bytes": None, "path": "a.png"}],
        pa.struct([("bytes", pa.binary()), ("path", pa.string())]),
    )
    pq.write_table(pa.table({"a": cells}, metadata=notes), tmp_path / "a.parquet")
    with pytest.raises(DataError, match="expected each image in the file, got only its path"):
        files.whole(tmp_path / "a.parquet")


def test_a_column_that_one_shard_lacks_is_missing_there_or_refused(tmp_path):
    (tmp_path / "0.jsonl").write_text('{"a": 1, "b": 2}\n')
    (tmp_path / "1.jsonl").write_text('{"a": 3}\n')
    assert files.whole(tmp_path / "*.jsonl")["b"].tolist() == [2, None]
    files.tar(tmp_path / "0.tar", [("0.txt", b"x"), ("0.cls", b"1")])
    files.tar(tmp_path / "1.tar", [("1.json", b"2")])
    assert files.whole(tmp_path / "*.tar", ignore=["cls"])["txt"].tolist() == ["x", None]
    with pytest.raises(DataError, match="1.tar: expected a column 'cls'"):
        files.whole(tmp_path / "*.tar")


@pytest.mark.parametrize(
    "length, words", [(0, "expected an image .* got 0 other bytes"), (60, ".*truncated")]
)
def test_an_empty_image_and_one_with_cut_pixels_are_named(tmp_path, length, words):
    pytest.importorskip("PIL")
    files.photos(tmp_path, 2)
    (tmp_path / "dog/001.png").write_bytes(files.png(files.picture(1))[:length])
    with pytest.raises(DataError, match=f"dog/001.png is broken: {words}"):
        files.whole(tmp_path)
    with pytest.warns(UserWarning, match="skipped 1 of 2 samples"):
        assert np.array_equal(files.whole(tmp_path, skip_broken=True)["image"], [files.picture(0)])


def test_a_file_that_is_no_sound_is_named_and_can_be_skipped(tmp_path):
    soundfile = pytest.importorskip("soundfile")
    soundfile.write(tmp_path / "a.wav", np.full(10, 0.5), 8000)
    (tmp_path / "b.wav").write_bytes((tmp_path / "a.wav").read_bytes()[:30])
    with pytest.raises(DataError, match="b.wav is broken: expected a sound that soundfile reads"):
        files.whole(tmp_path)
    with pytest.warns(UserWarning, match="skipped 1 of 2 samples"):
        assert files.whole(tmp_path, skip_broken=True)["sound"].tolist() == [[0.5] * 10]


@pytest.mark.parametrize("kind", ["image", "sound"])
def test_a_sample_may_decode_to_the_most_values_and_no_more(tmp_path, monkeypatch, kind):
    library = pytest.importorskip("PIL" if kind == "image" else "soundfile")
    if kind == "image":
        (tmp_path / "a.png").write_bytes(files.png(files.picture(0, (4, 5, 3))))
    else:
        library.write(tmp_path / "a.wav", np.zeros((30, 2)), 8000)
    monkeypatch.setattr(media, "MAX_VALUES", 60)
    assert files.whole(tmp_path)[kind].size == 60
    monkeypatch.setattr(media, "MAX_VALUES", 59)
    with pytest.raises(
        DataError, match="is broken: expected at most 59 values in a sample, got 60"
    ):
        files.whole(tmp_path)


@pytest.mark.parametrize(
    "name, kind, package", [("a.png", "image", "Pillow"), ("a.wav", "sound", "soundfile")]
)
def test_a_missing_decoder_is_named_and_only_its_column_needs_it(
    tmp_path, monkeypatch, name, kind, package
):
    monkeypatch.setattr(media, "find_spec", lambda module: None)
    (tmp_path / name).write_bytes(b"never decoded")
    with pytest.raises(
        UsageError,
        match=f"the {kind}s of column '{kind}' need the package {package}: pip install {package}",
    ):
        files.alone(tmp_path)
    assert files.whole(tmp_path, columns=["file"])["file"].tolist() == [name]


def test_an_image_beside_the_folders_of_classes_has_no_label(tmp_path):
    pytest.importorskip("PIL")
    files.photos(tmp_path, 2)
    (tmp_path / "stray.png").write_bytes(files.png(files.picture(2)))
    with pytest.raises(DataError, match="stray.png: expected each file in the folder of its class"):
        files.whole(tmp_path)
    assert np.array_equal(
        files.whole(tmp_path, ignore=["label"])["image"], [files.picture(i) for i in range(3)]
    )


def test_an_image_named_test_marks_no_split(tmp_path):
    pytest.importorskip("PIL")
    for i in range(2):
        (tmp_path / f"test_{i}.png").write_bytes(files.png(files.picture(i)))
    assert files.alone(tmp_path).samples == 2
    with pytest.raises(DataError, match="expected files or a folder named test, got no splits"):
        files.alone(tmp_path, split="test")


def test_an_absent_split_is_answered_with_the_present_ones(tmp_path):
    for name in ("train", "test"):
        pq.write_table(files.table([1]), tmp_path / f"{name}.parquet")
    with pytest.raises(
        DataError, match="expected files or a folder named validation, got test, train"
    ):
        files.alone(tmp_path, split="validation")


@pytest.mark.parametrize("numbers", ["{3..2}", "{0..1000000}"])
def test_a_range_of_names_rises_and_has_at_most_a_million(tmp_path, numbers):
    with pytest.raises(UsageError, match="expected a range of 1 to 1,000,000 rising numbers"):
        files.alone(f"{tmp_path}/a-{numbers}.tar")


def test_nested_lists_are_arrays_only_if_they_are_rectangular(tmp_path):
    cubes = np.arange(12, dtype=np.int16).reshape(2, 2, 3)
    columns = {
        "fixed": pa.array(cubes.tolist(), pa.list_(pa.list_(pa.int16(), 3), 2)),
        "ragged": [[[1], [2, 3]], [[4], [5]]],
    }
    write_ipc(tmp_path / "a.arrow", pa.table(columns))
    batch = files.whole(tmp_path)
    np.testing.assert_array_equal(batch["fixed"], cubes, strict=True)
    assert batch["ragged"][0] == [[1], [2, 3]]
    assert batch["ragged"][1].tolist() == [[4], [5]]


def test_an_extension_type_gives_the_values_that_it_stores(tmp_path):
    ids = [bytes(range(16)), bytes(16)]
    write_ipc(tmp_path / "a.arrow", pa.table({"id": pa.array(ids, pa.binary(16)).cast(pa.uuid())}))
    assert files.whole(tmp_path)["id"].tolist() == ids


def test_a_shard_without_any_value_in_a_column_gives_nan_and_nat(tmp_path):
    pq.write_table(
        pa.table({"a": [1.5], "when": pa.array([7], pa.timestamp("ms"))}), tmp_path / "0.parquet"
    )
    pq.write_table(pa.table({"a": [None, None], "when": [None, None]}), tmp_path / "1.parquet")
    batch = files.whole(tmp_path)
    np.testing.assert_array_equal(batch["a"], [1.5, np.nan, np.nan])
    np.testing.assert_array_equal(batch["when"], np.array([7, "NaT", "NaT"], "datetime64[ms]"))


def test_shards_may_hold_other_objects_in_one_column(tmp_path):
    pq.write_table(pa.table({"a": [[[1, 2]]]}), tmp_path / "0.parquet")
    pq.write_table(pa.table({"a": [{"b": "x"}]}), tmp_path / "1.parquet")
    matrix, record = files.whole(tmp_path)["a"]
    assert (matrix.tolist(), record) == ([[1, 2]], {"b": "x"})


@pytest.mark.parametrize("other", [pa.bool_(), pa.timestamp("ms"), pa.uint64()])
def test_integers_are_not_merged_with_a_type_that_would_change_them(tmp_path, other):
    pq.write_table(pa.table({"a": [1]}), tmp_path / "0.parquet")
    pq.write_table(pa.table({"a": pa.array([1]).cast(other)}), tmp_path / "1.parquet")
    with pytest.raises(
        DataError, match=r"column 'a': expected int64, as in .*0.parquet, got .* in .*1.parquet"
    ):
        files.whole(tmp_path)


@pytest.mark.parametrize("name", ["a.parquet", "file.arrow"])
def test_two_columns_of_one_name_are_refused(tmp_path, name):
    WRITERS[name](tmp_path / name, pa.table([[1], [2], [3]], ["a", "b", "b"]))
    with pytest.raises(DataError, match="two columns have the name 'b'"):
        files.whole(tmp_path)


def test_a_source_without_columns_is_refused(tmp_path):
    (tmp_path / "a.jsonl").write_text("{}\n{}\n")
    with pytest.raises(DataError, match="expected at least one column, got none"):
        files.whole(tmp_path)


def test_a_json_line_may_be_longer_than_a_block_but_not_than_half_of_the_memory(tmp_path):
    texts = ["a", "b" * 40_000, "c"]
    (tmp_path / "a.jsonl").write_text("".join(json.dumps({"text": text}) + "\n" for text in texts))
    assert files.whole(tmp_path)["text"].tolist() == texts
    with pytest.raises(DataError, match="expected an object on each line, got a line of more than"):
        files.whole(tmp_path, memory=1 << 16)


def test_json_values_that_arrow_would_change_stay_as_written(tmp_path):
    columns = {
        "huge": [2**64 + 1, 1],
        "day": ["2020-01-02", "2020-01-03"],
        "days": [["2020-01-02"], ["2020-01-03"]],
    }
    for name, values in columns.items():
        (tmp_path / "a.jsonl").write_text(
            "".join(json.dumps({name: value}) + "\n" for value in values)
        )
        assert files.whole(tmp_path)[name].tolist() == values


def test_the_last_value_of_a_repeated_json_key_counts(tmp_path):
    (tmp_path / "a.jsonl").write_text('{"a": 1, "a": 2}\n{"a": 3}\n')
    assert files.whole(tmp_path)["a"].tolist() == [2, 3]


def test_a_compressed_file_is_read_in_parts(tmp_path):
    texts = [f"{i:01000d}" for i in range(40)]
    (tmp_path / "a.jsonl.gz").write_bytes(gzip.compress(lines(pa.table({"txt": texts}))))
    files.tar(
        tmp_path / "a.tgz", [(f"{i}.txt", text.encode()) for i, text in enumerate(texts)], "w:gz"
    )
    for name in ("a.jsonl.gz", "a.tgz"):
        assert files.whole(tmp_path / name, memory=1 << 16)["txt"].tolist() == texts


def test_a_file_whose_samples_change_after_the_scan_is_named(tmp_path):
    (tmp_path / "a.jsonl").write_text('{"a":1}\n{"a":2}\n')
    loader = files.alone(tmp_path, cache=False)
    (tmp_path / "a.jsonl").write_text('{"a":123456789}\n')
    with pytest.raises(DataError, match="a.jsonl.* at the start, got "):
        next(iter(loader))


def test_a_file_that_shrinks_after_the_scan_is_named(tmp_path, monkeypatch):
    monkeypatch.setattr("hpcai.data.loading.storage.FIRST_PAUSE_S", 0.001)
    (tmp_path / "a.jsonl").write_text('{"a":1}\n{"a":2}\n')
    loader = files.alone(tmp_path, cache=False)
    (tmp_path / "a.jsonl").write_text('{"a":1}\n')
    with pytest.raises(DataError, match="a.jsonl.*expected 16 bytes from byte 0 on, got 8"):
        next(iter(loader))


def test_mds_has_plain_pixels_and_arrays_of_a_stated_dtype(tmp_path):
    pytest.importorskip("PIL")
    grey = files.picture(0, (2, 3))
    image = struct.pack("<3I", 3, 2, 1) + b"L" + grey.tobytes()
    matrix = bytes([2 << 2 | 1]) + struct.pack("<2H", 1, 2) + struct.pack("<2f", 0.5, -1)
    files.mds(
        tmp_path, {"image": ("pil", None), "x": ("ndarray:float32", None)}, [[[image, matrix]]]
    )
    batch = files.whole(tmp_path)
    np.testing.assert_array_equal(batch["image"][0], np.stack([grey] * 3, -1), strict=True)
    np.testing.assert_array_equal(batch["x"][0], np.array([[0.5, -1]], np.float32), strict=True)
    np.testing.assert_array_equal(
        files.whole(tmp_path, image_mode=None)["image"][0], grey, strict=True
    )


@pytest.mark.parametrize(
    "change, words",
    [
        ({"raw_data": {}}, "index.json: expected the index of MDS shards"),
        ({"samples": 1000}, "expected fewer samples in 22 bytes, got 1,000"),
        ({"column_sizes": [4]}, "expected a sample of 8 bytes, got 4"),
    ],
)
def test_an_mds_index_that_does_not_describe_its_shard_is_refused(tmp_path, change, words):
    files.mds(tmp_path, {"id": ("int", 8)}, [[[bytes(8)]]])
    index = json.loads((tmp_path / "index.json").read_text())
    index["shards"][0] |= change
    (tmp_path / "index.json").write_text(json.dumps(index))
    with pytest.raises(DataError, match=words):
        files.whole(tmp_path)


def test_an_mds_shard_needs_its_index(tmp_path):
    files.mds(tmp_path, {"id": ("int", 8)}, [[[bytes(8)]]])
    with pytest.raises(
        DataError, match="expected index.json beside the MDS shards; name the whole folder"
    ):
        files.whole(tmp_path / "shard.00000.mds")


def test_an_npy_file_that_is_no_wanted_column_is_not_read(tmp_path):
    np.save(tmp_path / "x", np.arange(3))
    (tmp_path / "y.npy").write_bytes(npy(np.arange(3))[:-1])
    with pytest.raises(DataError, match=r"expected 152 bytes for the shape \(3,\), got 151"):
        files.whole(tmp_path)
    for options in ({"columns": ["x"]}, {"ignore": ["y"]}):
        batch = files.whole(tmp_path, **options)
        assert ([*batch], batch["x"].tolist()) == (["x"], [0, 1, 2])


@pytest.mark.parametrize(
    "name, content, words",
    [
        (
            "a.npy",
            npy(np.zeros(9)),
            r"expected one row of integers as tokens, got float64 of shape \(9,\)",
        ),
        ("a.npy", npy(np.zeros((9, 2), np.uint8)), r"got uint8 of shape \(9, 2\)"),
        ("a.bin", bytes(19), "expected 20 bytes for 10 tokens of uint16, got 19"),
        (
            "a.bin",
            struct.pack("<3i", 20240801, 1, 9).ljust(1056, b"\0"),
            "expected 1,060 bytes for 9 tokens of uint32, got 1,056",
        ),
    ],
    ids=["floats", "rows", "half a token", "cut"],
)
def test_files_that_are_no_row_of_tokens_are_refused(tmp_path, name, content, words):
    (tmp_path / name).write_bytes(content)
    with pytest.raises(DataError, match=words):
        files.whole(tmp_path, context=2, token_dtype="uint16")


def test_members_of_a_tar_that_are_no_samples_are_left_out(tmp_path):
    files.tar(tmp_path / "0.tar", [("README", b"x")])
    names = ("LICENSE", "0.txt", "._0.txt", "__MACOSX/0.txt", "1.txt")
    files.tar(tmp_path / "1.tar", [(name, name.encode()) for name in names])
    assert files.whole(tmp_path)["txt"].tolist() == ["0.txt", "1.txt"]


@pytest.mark.parametrize(
    "names, words",
    [
        (("0.txt", "0.TXT"), "expected each file once, got 0.TXT twice"),
        (("0.cls", "0.txt", "1.txt"), "expected a file 1.cls"),
    ],
)
def test_a_sample_of_a_tar_has_each_file_once_and_its_class(tmp_path, names, words):
    files.tar(tmp_path / "a.tar", [(name, b"1") for name in names])
    with pytest.raises(DataError, match=words):
        files.whole(tmp_path)


def test_a_link_in_a_tar_is_not_read_as_an_empty_file(tmp_path):
    files.tar(tmp_path / "a.tar", [("0.txt", b"x")])
    link = tarfile.TarInfo("1.txt")
    link.type = tarfile.LNKTYPE
    link.linkname = "0.txt"
    with tarfile.open(tmp_path / "a.tar", "a") as archive:
        archive.addfile(link)
    with pytest.raises(DataError, match="expected a plain file at 1.txt, got a link"):
        files.whole(tmp_path)


def test_a_sample_of_a_tar_may_lack_its_image(tmp_path):
    pytest.importorskip("PIL")
    files.tar(
        tmp_path / "a.tar",
        [("0.png", files.png(files.picture(0))), ("0.txt", b"a"), ("1.txt", b"b")],
    )
    first, second = files.whole(tmp_path)["png"]
    assert np.array_equal(first, files.picture(0))
    assert second is None


def test_an_mds_offset_beyond_the_file_is_damage(tmp_path):
    files.mds(tmp_path, {"id": ("int", 8)}, [[[bytes(8)]]])
    raw = bytearray((tmp_path / "shard.00000.mds").read_bytes())
    struct.pack_into("<I", raw, 8, 23)
    (tmp_path / "shard.00000.mds").write_bytes(raw)
    with pytest.raises(DataError, match="is broken: expected bytes 14 to 23, but the file has 22"):
        files.whole(tmp_path)


@pytest.mark.parametrize(
    ("name", "kind", "expected"),
    [("label", "ClassLabel", "label"), ("Target", "ClassLabel", "Target"), ("label", "Value", "")],
)
def test_the_classes_are_those_of_the_label(tmp_path, name, kind, expected):
    features = {
        "place": {"_type": "ClassLabel", "names": ["in"]},
        name: {"_type": kind, "names": [name]},
    }
    notes = {"huggingface": json.dumps({"info": {"features": features}})}
    pq.write_table(pa.table({"place": [0], name: [0]}, metadata=notes), tmp_path / "a.parquet")
    assert files.alone(tmp_path).classes == expected.split()
