"""Columns, classes and held-out rows meet by name, whatever the format, order and case of a table."""

import json

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import hpcai
from hpcai.data.options import DataOptions
from hpcai.data.table import apply, columns, formats, reader
from hpcai.data.validation import Validation
from hpcai.errors import DataError

pd = pytest.importorskip("pandas")

ROWS = 200
VALIDATION = Validation(0.15, 3)


@pytest.fixture
def frame():
    rng = np.random.default_rng(0)
    p = rng.normal(50, 9, ROWS).round(4)
    return pd.DataFrame(
        {
            "p": p,
            "city": rng.choice(["Lyon", "Graz", "Oslo"], ROWS),
            "day": rng.integers(9000, 19000, ROWS).astype("datetime64[D]").astype(str),
            "q": rng.integers(20, 60, ROWS),
            "site": rng.choice([*"abcdefghijkl"], ROWS),
            "y": np.array(["low", "mid", "high"])[np.digitize(p, (45, 55))],
        }
    )


def write_stream(frame, path):
    table = pa.Table.from_pandas(frame)
    with pa.ipc.new_stream(path, table.schema) as writer:
        writer.write_table(table, 64)


WRITERS = {
    ".csv": lambda frame, path: frame.to_csv(path, index=False),
    ".parquet": pd.DataFrame.to_parquet,
    ".feather": pd.DataFrame.to_feather,
    ".arrows": write_stream,
    ".jsonl": lambda frame, path: frame.to_json(path, orient="records", lines=True),
    ".xlsx": lambda frame, path: frame.to_excel(path, index=False),
}


def saved(frame, path):
    WRITERS[path.suffix](frame, path)
    return path


def read(source, **options):
    options = DataOptions(**options)
    if isinstance(source, (pd.DataFrame, tuple)):
        return reader.read_frames(
            "frame", source if isinstance(source, tuple) else (source,), options
        )
    if isinstance(source, dict):
        return reader.read_tables("folder", source, options)
    return reader.read_tables(f"csv:{source}", {"all": [source]}, options)


def side(dataset, name):
    if dataset.samples is None:
        return getattr(dataset, f"x_{name}"), getattr(dataset, f"y_{name}")
    samples = dataset.samples[name == "test"]
    return samples.take(np.arange(len(samples)))


def inputs(source, encoding, labeled=True, **options):
    chunks = [
        read()
        for read in apply.Table(
            source, json.loads(json.dumps(encoding)), labeled, **options
        ).parts()
    ]
    return np.concatenate([chunk.take(np.arange(chunk.rows))[0] for chunk in chunks])


def assert_same(actual, expected):
    assert actual.encoding == expected.encoding
    for name in ("train", "test"):
        np.testing.assert_equal(side(actual, name), side(expected, name))


def assert_finds(source, dataset, subset, labeled=True):
    assert sorted(inputs(source, dataset.encoding, labeled, subset=subset).tolist()) == sorted(
        side(dataset, subset)[0].tolist()
    )


def disguised(frame):
    return frame.iloc[:, ::-1].rename(columns=str.upper)


@pytest.mark.parametrize("hash_bits", [0, 12])
@pytest.mark.parametrize("suffix", WRITERS)
def test_format_order_and_case_change_nothing(frame, tmp_path, suffix, hash_bits):
    options = {"hash_bits": hash_bits, "validation": VALIDATION}
    first = read(frame, **options)
    assert_same(read(saved(frame, tmp_path / f"a{suffix}"), **options), first)
    for other in (disguised(frame), saved(disguised(frame), tmp_path / f"b{suffix}")):
        assert_same(read(other, like=first.encoding, **options), first)
        np.testing.assert_array_equal(inputs(other, first.encoding), inputs(frame, first.encoding))
        assert_finds(other, first, "train")


@pytest.mark.parametrize(
    "options",
    [
        {"ignore": ["p"], "categorical": ["q"], "group": "site"},
        {"columns": [("p", "ignore")], "time": "day", "weight": "q"},
    ],
)
def test_options_find_a_header_in_capitals_below_a_title(frame, tmp_path, options):
    path = tmp_path / "t.csv"
    path.write_text(
        "Report,of,the,year,in,full\n" + frame.rename(columns=str.upper).to_csv(index=False)
    )
    expected = read(frame, label="y", **options)
    np.testing.assert_equal(side(read(path, label="y", **options), "test"), side(expected, "test"))
    assert [*next(apply.Table(path, expected.encoding, keep=["city", "s*"]).parts())().kept] == [
        "CITY",
        "SITE",
    ]


def test_an_ambiguous_name_is_refused(frame):
    with pytest.raises(DataError, match="Price or PRICE"):
        read(frame.rename(columns={"p": "Price", "q": "PRICE"}), label="price")
    with pytest.raises(DataError, match="--label-column"):
        read(frame.rename(columns={"p": "target"}))


@pytest.mark.parametrize("options", [{}, {"hash_bits": 10}, {"label": "city"}, {"group": "city"}])
@pytest.mark.parametrize("twins", [("LYON", "Lyon"), ("1", "1.0")])
def test_two_spellings_are_named(frame, options, twins):
    frame["city"] = [*twins, "Graz", "Oslo"] * (ROWS // 4)
    are_one_group = "group" in options and "1" in twins
    warnings = read(frame, categorical=["city"], **options).warnings
    assert any(" and ".join(map(repr, twins)) in warning for warning in warnings) != are_one_group


def test_a_spelling_that_the_model_lacks_is_named(frame):
    encoding = read(frame).encoding
    encoding["columns"][-2]["rare"] = True
    other = frame.replace({"Lyon": "LYON", "Graz": "Bern"})
    assert apply.frame_chunk("x", other, encoding).unseen == {"city": ["LYON"]}
    assert "no feature for LYON" in "".join(read(other, like=encoding).warnings)


@pytest.mark.parametrize("label", ["y", "q", "p,q", "code", "declared"])
@pytest.mark.parametrize("options", [{}, {"group": "site"}, {"time": "day"}, {"hash_bits": 10}])
def test_predictions_and_resumed_runs_find_the_rows_of_training(frame, monkeypatch, label, options):
    monkeypatch.setattr(formats, "BLOCK_ROWS", 64)
    frame["code"] = ["09", "03", "07", "01"] * (ROWS // 4)
    frame["declared"] = pd.Categorical(frame["city"], ["Oslo", "Graz", "Lyon"])
    gappy = label.split(",")[0]
    frame[gappy] = frame[gappy].where(np.arange(ROWS) % 10 != 3)
    options = options | {"label": label, "impute": "mean", "validation": VALIDATION}
    dataset = read(frame, **options)
    assert_finds(frame, dataset, "test", labeled=False)
    assert_finds(frame, dataset, "train", labeled=False)
    assert_same(read(frame, like=dataset.encoding, **options), dataset)
    with pytest.raises(DataError, match="which it lacks"):
        inputs(frame.drop(columns=gappy), dataset.encoding, subset="test")


@pytest.mark.parametrize("hash_bits", [0, 10])
@pytest.mark.parametrize("subset", ["train", "test"])
def test_a_changed_table_has_no_rows_of_training(frame, subset, hash_bits):
    encoding = read(frame, hash_bits=hash_bits).encoding
    for changed in (
        frame[1:],
        frame[::-1],
        pd.concat([frame, frame[:1]]),
        frame.assign(city="Graz"),
    ):
        with pytest.raises(DataError, match="as training read it"):
            inputs(changed, encoding, subset=subset)
    assert (
        len(inputs(frame.astype({"p": "f4"}).drop(columns="y"), encoding, subset=subset))
        == encoding["rows"][subset][0]
    )


def test_a_checkpoint_without_a_record_finds_its_test_rows(frame):
    dataset = read(frame, validation=VALIDATION)
    del dataset.encoding["rows"]
    assert_finds(frame, dataset, "test")


def test_given_test_rows_are_the_test_rows(frame):
    x = frame.drop(columns="y")
    dataset = read(
        (x[:150], frame.y[:150], disguised(x[150:]), frame.y[150:]), validation=VALIDATION
    )
    for subset, own, other in (
        ("train", frame[:150], frame[150:]),
        ("test", frame[150:], frame[:150]),
    ):
        assert_finds(frame, dataset, subset)
        assert_finds(own, dataset, subset)
        with pytest.raises(DataError, match="cannot find the rows"):
            inputs(other, dataset.encoding, subset=subset)


@pytest.mark.parametrize("head_rows", [30, 1000])
def test_files_are_joined_by_name(frame, tmp_path, monkeypatch, head_rows):
    monkeypatch.setattr(columns, "HEAD_ROWS", head_rows)
    a = saved(frame[:120], tmp_path / "a.csv")
    b = saved(disguised(frame[120:170]), tmp_path / "b.csv")
    c = saved(frame[170:].assign(more=1), tmp_path / "c.xlsx")
    assert_same(read({"all": [a, b, c]}), read(frame))
    files = {"validation": [c], "test": [b], "train": [a]}
    dataset = read(files, validation_if_small=VALIDATION)
    joined = np.concatenate([dataset.x_train, dataset.x_test, dataset.x_validation])
    np.testing.assert_array_equal(joined, inputs(frame, dataset.encoding))
    assert (len(dataset.x_test), len(dataset.x_validation)) == (50, 30)
    assert any("left out: more" in note for note in dataset.notes)
    assert_finds(files, dataset, "test")
    assert_finds(files, dataset, "train")
    saved(frame.drop(columns="q"), b)
    with pytest.raises(DataError, match=r"b\.csv has no column 'q'"):
        read(files)
    saved(frame.drop(columns="y"), b)
    dataset = read({"train": [a], "test": [b]})
    assert "b.csv" in dataset.warnings[0]
    assert_same(dataset, read(a))
    assert_finds({"train": [a], "test": [b]}, dataset, "test")


@pytest.mark.parametrize("label", ["y", "q"])
def test_absent_classes_keep_their_numbers(frame, label):
    first = read(frame, label=label, task="classification")
    fewer = frame[(frame.y != "high") & (frame.q > 22)].replace({"mid": "MID"})
    second = read(fewer, like=first.encoding)
    assert second.encoding["label"] == first.encoding["label"]
    _, expected = apply.frame_chunk("x", fewer, first.encoding).take(np.arange(len(fewer)))
    assert sorted([*second.y_train, *second.y_test]) == sorted(expected)


def test_labels_meet_by_name_and_another_label_keeps_the_features(frame):
    first = read(frame, label="p,q")
    assert_same(read(frame, label="q,p", like=first.encoding), first)
    assert (
        read(disguised(frame[:99]), label="p", like=first.encoding).encoding["columns"]
        == first.encoding["columns"]
    )
    swapped = formats.with_labels("x", frame, frame[["q", "p"]], ["p", "q"])
    assert swapped["p"].to_pylist() == frame.p.tolist()


@pytest.mark.parametrize("key", ["names", "input_columns"])
@pytest.mark.parametrize("mean", [0.0, 40.0])
def test_a_table_follows_a_model_of_named_numbers(frame, key, mean):
    like = {key: ["q", "p"], "label": {"kind": "classes", "values": ["mid", "low", "high"]}}
    if mean:
        like["scales"] = [{"mean": mean, "deviation": 1.0}] * 2
    x = frame.drop(columns="y")
    dataset = read((x, frame.y, x, frame.y), like=like)
    np.testing.assert_array_equal(dataset.x_test, (frame[["q", "p"]] - mean).to_numpy("f4"))
    assert np.take(like["label"]["values"], dataset.y_test).tolist() == frame.y.tolist()


def test_class_names_of_hugging_face_are_the_classes(frame, tmp_path):
    names = ["mid", "none yet", "low", "high"]
    numbered = frame.assign(y=frame.y.map(names.index))
    notes = {
        "huggingface": json.dumps(
            {"info": {"features": {"y": {"_type": "ClassLabel", "names": names}}}}
        )
    }
    path = tmp_path / "t.parquet"
    pq.write_table(pa.table(numbered).replace_schema_metadata(notes), path)
    dataset = read(path, validation=VALIDATION)
    assert dataset.encoding["label"]["values"] == names
    assert_same(read(frame, like=dataset.encoding, validation=VALIDATION), dataset)
    assert_finds(path, dataset, "train")
    older = read(numbered)
    assert_same(read(path, like=older.encoding), older)


def test_damage_that_the_format_reveals_is_refused(frame, tmp_path):
    path = tmp_path / "t.parquet"
    frame.to_parquet(path, compression=None, write_page_checksum=True)
    path.write_bytes(path.read_bytes().replace(frame.p[5].tobytes(), bytes(8)))
    with pytest.raises(DataError, match="CRC"):
        read(path)
    path = saved(frame, tmp_path / "t.arrows")
    path.write_bytes(path.read_bytes()[:-8])
    with pytest.raises(DataError, match="end marker"):
        read(path)


@pytest.mark.smoke
def test_runs_from_weights_and_their_test_rows(frame, tmp_path):
    frame.loc[3::10, "y"] = None
    plain = f"csv:{saved(frame, tmp_path / 'a.csv')}"
    other = f"csv:{saved(disguised(frame), tmp_path / 'b.csv')}"
    options = {"label_column": "y", "impute": "mean", "hidden": (8,), "steps": 5, "batch": 16}
    first = str(tmp_path / "first")
    hpcai.fit("mlp", plain, run_dir=first, **options)
    runs = [
        hpcai.fit("mlp", data, weights=first, run_dir=tmp_path / data[-5], **options)
        for data in (plain, other)
    ]
    assert runs[0].summary["test_loss"] == runs[1].summary["test_loss"]
    assert (
        len(hpcai.predictions(first, other, rows="test", labels=False).columns["prediction"]) == 36
    )
