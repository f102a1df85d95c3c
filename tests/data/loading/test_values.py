"""A sample has the value that its library reads, whatever its batch and the ranks.

A broken sample costs one sample.
"""

import datetime
import decimal
import io
import json
import pickle
import struct

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import hpcai
from hpcai.comm import threads
from hpcai.data import transforms
from hpcai.data.loading import survey
from hpcai.data.loading.formats import format, json_lines, npy
from hpcai.errors import DataError
from tests.data.loading import files
from tests.support.data import laws

ID = 2**62 + 1
DAY = datetime.datetime(2020, 1, 2, 3, 4, 5)

ARROW = {
    "id": [ID, None, 3],
    "hash": pa.array([2**64 - 1, 1, None], pa.uint64()),
    "flag": [True, False, None],
    "float": pa.array([0.5, None, 1], pa.float32()),
    "category": pa.array([ID, None, ID]).dictionary_encode(),
    "ids": [[ID, None], [], [245, 2]],
    "flags": [[None], [True], None],
    "pixels": pa.array([[245] * 20, [None, 1], []], pa.list_(pa.uint8())),
    "floats": [[0.5, None], None, [1.0]],
    "pair": pa.array([[ID, None], [1, 2], [3, 4]], pa.list_(pa.int64(), 2)),
    "hashes": pa.array([[[2**64 - 1, 1]], [[None]], [[1], []]], pa.list_(pa.list_(pa.uint64()))),
    "record": [{"a": ID, "b": [b"x"]}, {"a": None, "b": []}, None],
    "map": pa.array([[("a", 1)], [], None], pa.map_(pa.string(), pa.int8())),
    "decimal": [decimal.Decimal("1.10"), None, decimal.Decimal("100.25")],
    "moment": [DAY, None, DAY],
    "moments": [[DAY, None], None, []],
    "day": [DAY.date(), None, DAY.date()],
    "days": [[DAY.date()], [None], None],
    "time": [DAY.time(), None, DAY.time()],
    "duration": [DAY - DAY, None, DAY - DAY],
    "words": [["a\0", "bc"], [], [None]],
    "bytes": [b"a\0", b"", None],
    "empty": [[], [], []],
    "nothing": [None, None, None],
}

JSON = {
    "year": [None, 2000, ID],
    "flag": [True, None, False],
    "hash": [2**63 + 1, 1, -1],
    "id_or_float": [ID, 0.5, 1],
    "flag_or_float": [0.5, True, 1.5],
    "large_float": [1e300, 1, 0.1],
    "ids": [[None, ID], [], [None]],
    "hashes": [[2**64 + 1], [1], []],
    "ids_and_floats": [[ID], [0.5], [ID, 0.5]],
    "flags_and_floats": [[0.5, True], [False], []],
    "matrix": [[[ID]], [[0.5]], [[]]],
    "spans": [[[0, 3, "PER"]], [[4, 9, "ORG"]], []],
    "sentences": [[["a", "b"], ["c"]], [["2020-01-02"]], [[None, "d"]]],
    "record": [{"a": 1}, {"b": "\ud83d"}, {}],
    "any": [[1, 2], "x", {"a": [None, 1]}],
}


def write_table(path, table, **options):
    path.parent.mkdir(exist_ok=True)
    if path.suffix == ".parquet":
        pq.write_table(table, path, **options)
        return
    with pa.ipc.new_file(path, table.schema) as writer:
        writer.write_table(table)


def write_lines(path, rows):
    path.parent.mkdir(exist_ok=True)
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))


def saved(array):
    np.save(content := io.BytesIO(), array)
    return content.getvalue()


@pytest.mark.parametrize("rows", [1, 3])
@pytest.mark.parametrize(
    "suffix, options", [("parquet", {}), ("parquet", {"write_statistics": False}), ("arrow", {})]
)
def test_arrow_values(tmp_path, suffix, options, rows):
    table = pa.table(ARROW)
    for i in range(3 // rows):
        write_table(tmp_path / f"in/{i}.{suffix}", table.slice(i, rows), **options)
    laws.check(tmp_path / "in", table.to_pydict(), tmp_path)
    assert all(
        batch["id"].dtype == batch["flag"].dtype == object
        for batch in files.alone(tmp_path / "in", 1)
    )


def test_permuted_and_missing_tensors(tmp_path):
    storage = pa.FixedSizeListArray.from_arrays(pa.array(range(48)), 24)
    tensors = pa.ExtensionArray.from_storage(
        pa.fixed_shape_tensor(pa.int64(), (2, 3, 4), permutation=(0, 2, 1)), storage
    )
    columns = {
        "tensor": tensors,
        "floats": pa.array([None, [1, 2]], pa.list_(pa.float32(), 2)),
        "ids": pa.array([None, [ID, 2]], pa.list_(pa.int64(), 2)),
    }
    write_table(tmp_path / "a.arrow", pa.table(columns))
    expected = {
        "tensor": tensors.to_numpy_ndarray(),
        "floats": [[np.nan] * 2, [1, 2]],
        "ids": [None, [ID, 2]],
    }
    laws.check(tmp_path / "a.arrow", expected, tmp_path)


def test_parts_of_a_frame(tmp_path):
    pd = pytest.importorskip("pandas")
    frame = pd.DataFrame(
        {
            "n": pd.array([1, None, ID, 4], "Int64"),
            "tags": [[], [1], [2, 3], []],
            "flag": [None, *[True] * 3],
        }
    )
    (tmp_path / "in").mkdir()
    frame.iloc[:1].to_parquet(tmp_path / "in/0.parquet")
    frame.iloc[[1, 3, 2]].to_parquet(tmp_path / "in/1.parquet")
    laws.check(
        tmp_path / "in",
        {"n": [1, None, 4, ID], "tags": [[], [1], [], [2, 3]], "flag": [*frame["flag"]]},
        tmp_path,
    )


def test_ids_are_not_rounded_to_the_floats_of_another_file(tmp_path):
    for i, value in enumerate((ID, 0.5)):
        write_table(tmp_path / f"{i}.parquet", pa.table({"a": [value]}))
    with pytest.raises(DataError, match="0.parquet.*expected values that fit into the float64"):
        files.whole(tmp_path, skip_broken=True)


@pytest.mark.parametrize("rows", [1, 3])
@pytest.mark.parametrize("name", JSON)
def test_json_values(tmp_path, name, rows):
    for i in range(3 // rows):
        write_lines(tmp_path / f"in/{i}.jsonl", [{name: cell} for cell in JSON[name][i : i + rows]])
    laws.check(tmp_path / "in", {name: JSON[name]}, tmp_path)


@pytest.mark.smoke
def test_shards_have_arrow_types_where_these_are_exact(tmp_path):
    rows = [
        {"meta": {"a": i}, "words": ["x"] * i, "year": i or None, "matrix": [[i]]} for i in range(3)
    ]
    write_lines(tmp_path / "a.jsonl", rows)
    laws.check(tmp_path / "a.jsonl", {}, tmp_path)
    assert pq.read_table(tmp_path / "1000000").to_pylist() == rows


def test_shards_hold_empty_objects(tmp_path):
    write_lines(tmp_path / "a.jsonl", [{"id": i, "empty": {}} for i in range(3)])
    laws.check(tmp_path / "a.jsonl", {"empty": [{}, {}, {}]}, tmp_path)


def test_joined_json_files(tmp_path):
    (tmp_path / "a.jsonl").write_text('{"a": ["x"]} {"a": ["y"]}\n')
    assert files.whole(tmp_path)["a"].tolist() == [["x"], ["y"]]


def test_numpy_values(tmp_path):
    numbers = np.arange(6).reshape(3, 2)
    arrays = {"none": numbers[:, :0]}
    for i, dtype in enumerate(
        ("?", ">u2", "f2", "c8", "U3", "S3", "M8[h]", "M8[D]", "m8[s]", "i2,f4")
    ):
        arrays |= {f"rows{i}": numbers.astype(dtype), f"single{i}": numbers[:, 0].astype(dtype)}
    (tmp_path / "in").mkdir()
    for name, array in arrays.items():
        np.save(tmp_path / "in" / name, array)
    laws.check(tmp_path / "in", arrays, tmp_path)


@pytest.mark.parametrize("gap", [0, 1000])
def test_fortran_order(tmp_path, monkeypatch, gap):
    monkeypatch.setattr(format, "BLOCK_BYTES", 200)
    monkeypatch.setattr(npy, "BLOCK_BYTES", 400)
    monkeypatch.setattr(npy, "_MAX_GAP_BYTES", gap)
    array = np.asfortranarray(np.arange(66).reshape(11, 2, 3))
    np.save(tmp_path / "x", array)
    np.testing.assert_array_equal(files.whole(tmp_path)["x"], array, strict=True)


def test_a_second_array_or_archive_in_a_file_is_noticed(tmp_path):
    np.save(tmp_path / "x", np.arange(3))
    files.tar(tmp_path / "a.tar", [("0.txt", b"x")])
    for path in tmp_path.iterdir():
        path.write_bytes(path.read_bytes() + path.read_bytes())
        with pytest.raises(DataError, match="is broken"):
            files.whole(path)


@pytest.mark.parametrize("name, mode", [("a.tar", "w"), ("a.tgz", "w:gz")])
def test_tar_values(tmp_path, name, mode):
    columns = {
        "class": ["747", "cat", "380"],
        "id": ["a1", "007", "b2"],
        "npy": [np.ones(2, dtype) for dtype in ("u1", ">u2", "f4")],
        "json": [1, [2], {"a": None}],
    }
    encoders = {"npy": saved, "json": lambda cell: json.dumps(cell).encode()}
    members = [
        (f"{i}.{key}", encoders.get(key, str.encode)(cells[i]))
        for i in range(3)
        for key, cells in columns.items()
    ]
    files.tar(tmp_path / name, members, mode)
    laws.check(tmp_path / name, columns, tmp_path)


def check_only_sample_7_is_lost(source):
    with pytest.raises(DataError, match="sample 7 is broken"):
        files.whole(source)
    expected = [i for i in range(20) if i != 7]
    for ranks, cache in ((1, False), (3, True)):
        with pytest.warns(UserWarning, match="skipped 1 of 20 samples.*sample 7"):
            assert laws.samples(source, 4, ranks, skip_broken=True, cache=cache)["id"] == expected
    feed = survey.drop_broken(files.alone(source, skip_broken=True).feed, [])
    assert feed.peek(np.arange(feed.index.samples))["id"].tolist() == expected


def test_half_an_emoji_costs_one_sample_if_its_column_is_read(tmp_path):
    write_lines(
        tmp_path / "a.jsonl", [{"id": i, "text": "\ud83d" if i == 7 else "x"} for i in range(20)]
    )
    check_only_sample_7_is_lost(tmp_path)
    assert len(files.whole(tmp_path, columns=["id"])["id"]) == 20


def test_many_broken_lines_cost_only_themselves(tmp_path, monkeypatch):
    monkeypatch.setattr(json_lines, "MAX_SKIPPED", 2)
    write_lines(tmp_path / "a.jsonl", [{"id": i} if i % 3 else None for i in range(12)])
    with pytest.warns(UserWarning, match="skipped 4 of"):
        assert len(files.whole(tmp_path, skip_broken=True)["id"]) == 8


@pytest.mark.parametrize(
    "name, contents",
    [
        ("txt", [b"\xe9"]),
        ("txt", [b"a", b"b"]),
        ("json", [b"{"]),
        ("npy", [b""]),
        ("cls", [b"x"]),
        ("cls", [b"9" * 30]),
        ("cls", []),
    ],
)
def test_a_broken_member_costs_one_sample(tmp_path, name, contents):
    intact = [saved(np.ones(2)) if name == "npy" else b"1"]
    members = []
    for i in range(20):
        members += [
            (f"{i}.id", b"%d" % i),
            *((f"{i}.{name}", content) for content in (contents if i == 7 else intact)),
        ]
    files.tar(tmp_path / "a.tar", members)
    check_only_sample_7_is_lost(tmp_path)


@pytest.mark.parametrize(
    "encoding, size", [("str", None), ("json", None), ("str_int", None), ("uint8", 1)]
)
def test_a_broken_mds_cell_costs_one_sample(tmp_path, encoding, size):
    samples = [[struct.pack("<q", i), b"\xe9\xe9" if i == 7 else b"1"] for i in range(20)]
    files.mds(tmp_path, {"id": ("int", 8), "a": (encoding, size)}, [samples])
    check_only_sample_7_is_lost(tmp_path)


@pytest.mark.parametrize("suffix", ["parquet", "arrow"])
@pytest.mark.parametrize("form", ["plain", "dictionary", "list", "struct", "map"])
def test_a_text_that_is_no_utf8_costs_one_sample(tmp_path, suffix, form):
    texts = pa.array([b"\xe9" if i == 7 else b"x" for i in range(20)]).view(pa.string())
    forms = {
        "plain": texts,
        "dictionary": texts.dictionary_encode(),
        "list": pa.ListArray.from_arrays(range(21), texts),
        "struct": pa.StructArray.from_arrays([texts], ["a"]),
        "map": pa.MapArray.from_arrays(range(21), texts, texts),
    }
    write_table(tmp_path / f"a.{suffix}", pa.table({"id": range(20), "a": forms[form]}))
    check_only_sample_7_is_lost(tmp_path)


def cut(sample, rng):
    return {"x": sample["series"][:-1].astype(np.float32), "y": int(sample["series"][-1])}


@pytest.mark.parametrize("workers", [0, 2])
@pytest.mark.parametrize("batch", [1, 3])
@pytest.mark.parametrize("transform", [(), cut])
def test_an_empty_share_has_the_form_of_a_full_one(tmp_path, transform, batch, workers):
    write_lines(tmp_path / "a.jsonl", [{"series": [i, 2, 3]} for i in range(4)])
    by_rank = threads.run(
        3,
        lambda comm: [
            *hpcai.data.loader(tmp_path, batch, comm, transform=transform, workers=workers)
        ],
    )
    expected = (
        {"x": (np.float32, (2,)), "y": (np.int64, ())}
        if transform
        else {"series": (np.int64, (3,))}
    )
    for share in (share for shares in by_rank for share in shares):
        assert {name: (cells.dtype, cells.shape[1:]) for name, cells in share.items()} == expected


@pytest.mark.parametrize("name", [name for name in JSON if "flag" not in name])
def test_a_new_column_has_the_values_that_the_function_returned(name):
    batch = transforms.apply(
        [lambda sample, rng: {"a": JSON[name][sample["i"]]}], {"i": np.arange(3)}, np.arange(3)
    )
    assert laws.plain(batch["a"]) == laws.plain(JSON[name])


@pytest.mark.parametrize(
    "step",
    [
        transforms.crop(3),
        transforms.center_crop(3),
        transforms.flip(),
        transforms.erase(2),
        transforms.rotate(20),
        transforms.normalize(),
        transforms.fixed_length(3, column="image"),
        transforms.shift(1, column="image"),
        transforms.mask(1, column="image"),
    ],
    ids=lambda step: step.name.partition("(")[0],
)
def test_a_transform_keeps_samples_of_other_dtypes_apart(step):
    images = [
        files.picture(i, (4, 4)).astype(dtype) for i, dtype in enumerate(("u1", "u2", ">u2", "f4"))
    ]
    together = transforms.apply([step], {"image": transforms.stack(images)}, np.arange(4))["image"]
    for i, image in enumerate(images):
        alone = transforms.apply(
            [pickle.loads(pickle.dumps(step))], {"image": image[None].astype(image.dtype.type)}, [i]
        )
        np.testing.assert_array_equal(together[i], alone["image"][0], strict=True)


def test_a_second_sound_is_resampled_from_its_own_rate():
    batch = {
        "b": np.zeros((1, 100)),
        "sample_rate": np.array([4000]),
        "b_sample_rate": np.array([16000]),
    }
    result = transforms.apply([transforms.resample(8000, "b")], batch, [0])
    assert (result["b"].shape, result["sample_rate"][0], result["b_sample_rate"][0]) == (
        (1, 50),
        4000,
        8000,
    )
