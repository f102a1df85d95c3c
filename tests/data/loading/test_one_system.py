"""Files of any size train and predict as data in memory do, whatever their format and however they
are named.
"""

import json

import numpy as np
import pyarrow as pa
import pyarrow.csv
import pyarrow.feather
import pyarrow.parquet as pq
import pytest

import hpcai
from hpcai.comm import threads
from hpcai.data import fingerprint, sources
from hpcai.data.dataset import hold_out
from hpcai.data.loading import fitting, held_out
from hpcai.data.loading.feed import Feed
from hpcai.errors import CheckpointError, DataError, UsageError
from hpcai.tools.predict.cli import main as predict_command
from tests.data.loading import files
from tests.support.data.training import assert_same, byte_tokenizer, fit

pytestmark = pytest.mark.usefixtures("clean_environment")

WRITERS = {
    "csv": pyarrow.csv.write_csv,
    "parquet": lambda table, path: pq.write_table(table, path, row_group_size=25),
    "feather": pyarrow.feather.write_feather,
    "jsonl": lambda table, path: path.write_text(
        "".join(json.dumps(row) + "\n" for row in table.to_pylist())
    ),
}


def table(rows, seed, task="classes", categories=False):
    rng = np.random.default_rng(seed)
    z = rng.normal(size=(rows, 2))
    # f32 would round the times to 128
    columns = {"time": 1.7e9 + 20 * z[:, 0], "mass": z[:, 1] / 1000}
    if categories:
        columns["color"] = rng.choice(["red", "green", "blue"], rows)
    columns["label"] = (
        np.where(z[:, 0] > 0, "bee", "ant") if task == "classes" else 900 + 40 * z[:, 0]
    )
    return pa.table(columns)


def write(folder, suffix="parquet", **tables):
    folder.mkdir()
    for name, rows in tables.items():
        WRITERS[suffix](rows, folder / f"{name}.{suffix}")
    return str(folder)


def predictions(trained, data, ranks=1, **options):
    return threads.run(
        ranks, lambda comm: hpcai.predictions(trained.checkpoint, data, comm, **options)
    )[-1]


@pytest.mark.parametrize("task", ["classes", "number"])
@pytest.mark.parametrize("categories", [False, True])
@pytest.mark.parametrize("suffix", ["parquet", "feather", "jsonl"])
def test_the_same_rows_in_any_format_give_the_same_model_and_predictions(
    tmp_path, suffix, categories, task
):
    train = table(230, 0, task, categories)
    test = table(40, 1, task, categories)
    reversed_test = test.select(test.column_names[::-1])
    options = {"lr": 0.02, "weight_decay": 0.0}
    expected = fit(
        1, write(tmp_path / "csv", "csv", train=train, test=test), tmp_path / "a", **options
    )
    trained = fit(
        2,
        write(tmp_path / "files", suffix, train=train, test=reversed_test),
        tmp_path / "b",
        **options,
    )
    assert (expected.options.data[:4], trained.options.data[:11]) == ("csv:", "data-files:")
    assert_same(expected, trained)
    answers = expected.predict(test).tolist()
    for model in (expected, trained):
        assert model.predict(reversed_test).tolist() == pytest.approx(answers)
        for data, rows in (
            ("csv/test.csv", "all"),
            (f"files/test.{suffix}", "all"),
            ("files", "test"),
        ):
            predicted = predictions(model, f"{tmp_path}/{data}", rows=rows)
            assert predicted.columns["prediction"].tolist() == pytest.approx(answers)
            assert predicted.summary["test_loss"] == pytest.approx(
                expected.summary["test_loss"], rel=1e-5
            )


def test_files_of_numbers_near_one_train_as_their_arrays_do(tmp_path):
    x = np.random.default_rng(0).normal(2, 1, size=(140, 2)).astype(np.float32)
    y = (x[:, 0] > 2).astype(np.int64)
    rows = pa.table({"a": x[:, 0], "b": x[:, 1], "label": y})
    folder = write(tmp_path / "files", train=rows[:100], test=rows[100:])
    trained = fit(2, folder, tmp_path / "a")
    assert_same(
        fit(1, hpcai.data.from_arrays(x[:100], y[:100], x[100:], y[100:]), tmp_path / "b"), trained
    )
    assert trained.predict(rows.select(["b", "a"])).tolist() == trained.predict(x).tolist()


def test_a_folder_of_csv_files_predicts_its_test_rows(tmp_path):
    folder = write(tmp_path / "csv", "csv", train=table(90, 0), test=table(20, 1))
    trained = fit(1, folder, tmp_path / "run")
    assert (
        predictions(trained, folder, rows="test").columns["prediction"].tolist()
        == trained.predict(table(20, 1)).tolist()
    )
    assert predictions(trained, folder).rows == 110


@pytest.mark.parametrize("name", ["data-files:{}", "{}", "{}/*.parquet", "{}/rows.parquet"])
def test_files_without_splits_hold_out_the_rows_that_a_table_does(tmp_path, name):
    rows = table(200, 0)
    folder = write(tmp_path / "set", rows=rows)
    trained = fit(2, folder, tmp_path / "run", validation=0.25)
    predicted = predictions(trained, name.format(folder), 3, rows="test")
    assert predicted.columns["row"].tolist() == sorted(hold_out(200)[1] + 1)
    assert predicted.summary["test_loss"] == pytest.approx(trained.summary["test_loss"])
    pq.write_table(table(200, 1), tmp_path / "set/rows.parquet", row_group_size=25)
    with pytest.raises(DataError, match="training did not hold them out of these files"):
        predictions(trained, name.format(folder), rows="test")


@pytest.mark.parametrize("by_blocks", [False, True])
def test_each_sample_is_in_one_split(tmp_path, monkeypatch, by_blocks):
    monkeypatch.setattr(held_out, "MAX_SHUFFLED", 10 if by_blocks else 1000)
    write(tmp_path / "set", rows=pa.table({"id": np.arange(1000)}))
    whole = files.alone(tmp_path / "set").feed
    splits = held_out.divide({"all": whole.index}, held_out.Validation(0.25, 3))
    ids = [
        Feed(index, whole.ranks, 1 << 20, False).peek(np.arange(index.samples))["id"].tolist()
        for index in splits
    ]
    assert [len(split) for split in ids] == [600, 200, 200]
    assert sorted(ids[0] + ids[1] + ids[2]) == [*range(1000)]
    monkeypatch.setattr(held_out, "MIN_BLOCKS", 41)
    if by_blocks:
        with pytest.raises(DataError, match="got 40 blocks; hpcai data shard"):
            held_out.divide({"all": whole.index}, None)


def test_validation_works_for_loaders_and_is_refused_beside_validation_files(tmp_path):
    folder = write(tmp_path / "set", train=table(200, 0), test=table(30, 1))

    def loaders(comm):
        return [hpcai.data.loader(folder, 100, comm, split=split) for split in ("train", "test")]

    trained = fit(2, loaders, tmp_path / "a", validation=0.5)
    assert trained.history[0]["step"] == 1
    assert "validation_loss" in trained.history[0]
    assert_same(fit(1, folder, tmp_path / "b", validation=0.5), trained)
    pq.write_table(table(9, 2), tmp_path / "set/val.parquet")
    with pytest.raises(UsageError, match="gives the validation samples; leave --validation out"):
        fit(1, folder, tmp_path / "c", validation=0.5)


def test_all_splits_share_one_limit_on_memory(tmp_path, monkeypatch):
    rows = pa.table({"x": np.linspace(0, 1, 30_000), "label": np.arange(30_000) % 2})
    (tmp_path / "set").mkdir()
    for split in ("train", "test", "validation"):
        pq.write_table(rows, tmp_path / f"set/{split}.parquet", row_group_size=3000)
    cached = {}
    cache = Feed.cache

    def recorded(feed):
        if (store := cache(feed)) is not None:
            cached[feed.index.name] = feed.index.size
        return store

    monkeypatch.setattr(Feed, "cache", recorded)
    monkeypatch.setattr("hpcai.data.loading.feed.SLACK_BYTES", 50_000)
    fit(1, str(tmp_path / "set"), tmp_path / "run", data_memory="1400kB", epochs=None, steps=1)
    assert [*cached.values()] == [480_000, 480_000]


def test_scales_of_large_files_come_from_random_rows_and_silence_no_column(
    tmp_path, monkeypatch, capfd
):
    monkeypatch.setattr(fitting, "MAX_FITTED_ROWS", 300)
    monkeypatch.setattr(fitting, "MAX_FITTED_BLOCKS", 40)
    rare = np.arange(4000) == 2222
    rows = pa.table(
        {
            "sorted": np.arange(4000.0),
            "rare": rare * 1.0,
            "color": np.where(rare, "pink", np.resize(["red", "blue"], 4000)),
        }
    )
    rows = rows.append_column("label", pa.array(np.arange(4000) % 2))
    folder = write(tmp_path / "set", train=rows, test=rows[:10])
    trained = fit(1, folder, tmp_path / "a", epochs=1)
    of_sorted, of_rare, _ = trained.data.encoding["columns"]
    assert (of_sorted["mean"], of_sorted["deviation"]) == pytest.approx((2000, 1155), rel=0.2)
    assert (of_rare["mean"], of_rare["deviation"]) == (0, 1)
    printed = capfd.readouterr().err
    assert "those of 300 random training rows" in printed
    assert "pink" in printed
    assert (
        fit(2, folder, tmp_path / "b", epochs=1, data_memory="70kB").data.encoding
        == trained.data.encoding
    )
    assert (
        fit(1, folder, tmp_path / "a", epochs=2, resume="auto").data.encoding
        == trained.data.encoding
    )


def test_missing_numbers_are_imputed_on_request(tmp_path):
    rows = pa.table({"count": [None, 1, 5, 3] * 10, "label": [0, 1] * 20})
    folder = write(tmp_path / "set", train=rows, test=rows)
    with pytest.raises(DataError, match="--impute mean"):
        fit(1, folder, tmp_path / "run")
    trained = fit(1, folder, tmp_path / "run", impute="mean")
    missing, mean = trained.scores({"count": [None, 3]})
    np.testing.assert_array_equal(missing, mean)


def test_a_column_of_vectors_is_standardized_as_arrays_are(tmp_path):
    x = np.random.default_rng(0).normal(size=(200, 3)).astype(np.float32) * 50 + 1000
    y = x[:, 0].astype(np.float64)
    for split in ("train", "test"):
        np.save(tmp_path / f"x_{split}.npy", x)
        np.save(tmp_path / f"y_{split}.npy", y)
    trained = fit(2, f"{tmp_path}/*.npy", tmp_path / "b")
    expected = fit(1, (x, y, x, y), tmp_path / "a")
    assert_same(expected, trained)
    predicted = predictions(trained, f"{tmp_path}/*.npy", rows="test").columns["prediction"]
    np.testing.assert_allclose(predicted, expected.predict(x))


def test_y_is_not_silently_the_label_beside_target(tmp_path):
    rows = pa.table({"x": [0.1, 0.2] * 5, "y": [0.3, 0.5] * 5, "target": [0, 1] * 5})
    folder = write(tmp_path / "set", train=rows, test=rows)
    with pytest.raises(UsageError, match="got y, target; name the label with --label-column"):
        fit(1, folder, tmp_path / "run")
    trained = fit(1, folder, tmp_path / "run", label_column="TARGET")
    assert trained.data.encoding["input_columns"] == ["x", "y"]


NUMBERS = np.arange(40) % 2
LABELS = {
    "column": (NUMBERS[:, None], (), [0, 1]),
    "names": (np.array(["cat", "dog"])[NUMBERS], (), ["cat", "dog"]),
    "mapped": (
        10 + np.arange(40) % 4,
        lambda sample, rng: sample | {"y": int(sample["y"] > 11)},
        [0, 1],
    ),
    "made": (
        NUMBERS,
        lambda sample, rng: {"x": sample["x"], "label": "odd" if sample["y"] else "even"},
        ["even", "odd"],
    ),
}


@pytest.mark.parametrize("kind", LABELS)
def test_ordinary_labels_are_classes(tmp_path, kind):
    labels, transform, classes = LABELS[kind]
    for split in ("train", "test"):
        np.save(tmp_path / f"x_{split}.npy", np.random.default_rng(0).normal(size=(40, 3)))
        np.save(tmp_path / f"y_{split}.npy", labels)

    def loaders(comm):  # the last batch leaves a rank without a sample
        return [
            hpcai.data.loader(f"{tmp_path}/*.npy", 13, comm, split=split, transform=transform)
            for split in ("train", "test")
        ]

    trained = fit(2, loaders, tmp_path / "a", batch=13)
    assert trained.data.encoding["label"]["values"] == classes
    assert_same(fit(1, loaders, tmp_path / "b", batch=13), trained)


def test_a_transform_may_cut_a_series_into_inputs_and_target(tmp_path):
    series = np.random.default_rng(0).normal(size=(41, 5))
    np.save(tmp_path / "series.npy", series)

    def loaders(comm):
        cut = [lambda sample, rng: {"x": sample["series"][:-1], "y": sample["series"][-1]}]
        return [hpcai.data.loader(tmp_path / "series.npy", 10, comm, transform=cut)] * 2

    trained = fit(2, loaders, tmp_path / "a", batch=10)
    assert trained.summary["test_rmse"] == pytest.approx(
        np.mean((trained.predict(series[:, :-1]) - series[:, -1]) ** 2) ** 0.5
    )


def test_weights_meet_the_stated_classes_of_files_by_name(tmp_path):
    def folder(name, classes):
        rows = table(200, 0)
        notes = {
            "huggingface": json.dumps(
                {"info": {"features": {"label": {"_type": "ClassLabel", "names": classes}}}}
            )
        }
        numbers = pa.array([classes.index(label) for label in rows["label"].to_pylist()])
        rows = rows.set_column(2, "label", numbers).replace_schema_metadata(notes)
        return write(tmp_path / name, train=rows, test=rows)

    first = fit(1, folder("sorted", ["ant", "bee"]), tmp_path / "a", epochs=10, lr=0.05)
    other = folder("reversed", ["bee", "ant"])
    second = fit(1, other, tmp_path / "b", weights=first.checkpoint, lr=1e-12)
    predicted = predictions(first, other)
    assert (
        second.summary["test_accuracy"]
        == predicted.summary["test_accuracy"]
        == first.summary["test_accuracy"]
        > 0.9
    )


def test_a_file_that_is_rewritten_with_the_same_size_does_not_resume(tmp_path):
    def save(seed):
        for split in ("train", "test"):
            np.save(tmp_path / f"x_{split}.npy", np.random.default_rng(seed).normal(size=(40, 3)))
            np.save(tmp_path / f"y_{split}.npy", NUMBERS)

    save(0)
    fit(1, f"{tmp_path}/*.npy", tmp_path / "run")
    save(1)
    with pytest.raises(CheckpointError, match="other contents of files"):
        fit(1, f"{tmp_path}/*.npy", tmp_path / "run", epochs=3, resume="auto")


def test_only_a_checkpoint_without_checksums_of_files_passes_without_them():
    now = {"classes": 2, fingerprint.FILE_CHECKSUMS: "a"}
    assert not fingerprint.describe_change({"classes": 2}, now)
    assert fingerprint.describe_change(now, {"classes": 2}) == "other contents of files"


def test_predictions_of_images_keep_the_names_of_their_files_on_any_ranks(tmp_path, monkeypatch):
    pytest.importorskip("PIL")
    monkeypatch.setattr("hpcai.tools.inference.rows.PART_SIZE", 5)
    photos = str(files.photos(tmp_path / "photos"))
    trained = fit(1, photos, tmp_path / "run", batch=4)
    for ranks in (1, 3):
        predictions(trained, photos, ranks, output=tmp_path / f"{ranks}.csv", keep_columns="file")
    assert (tmp_path / "1.csv").read_bytes() == (tmp_path / "3.csv").read_bytes()
    written = pyarrow.csv.read_csv(tmp_path / "3.csv").to_pydict()
    samples = files.whole(photos)
    assert written == {
        "file": samples["file"].tolist(),
        "prediction": trained.predict(samples["image"]).tolist(),
    }
    with pytest.raises(UsageError, match="expected numbers or texts, got image in 'image'"):
        predictions(trained, photos, keep_columns="*")


def test_predictions_name_an_unknown_label_and_unseen_categories(tmp_path):
    rows = table(60, 0, categories=True)
    trained = fit(1, write(tmp_path / "set", train=rows, test=rows), tmp_path / "run")
    odd = pa.table(
        {"time": [1.7e9] * 2, "mass": [0.0] * 2, "color": ["red", "pink"], "label": ["ant", "elk"]}
    )
    new = write(tmp_path / "new", rows=odd)
    with pytest.raises(
        DataError, match="rows.parquet, sample 1: column 'label': .* got 'elk'; .*--no-labels"
    ):
        predictions(trained, new)
    assert predictions(trained, new, labels=False).unseen == {"color": ["pink"]}
    with pytest.raises(DataError, match="no column 'mass'"):
        predictions(trained, write(tmp_path / "less", rows=odd.drop_columns("mass")))


def test_the_predict_command_reads_token_files(tmp_path):
    folder = tmp_path / "tokens"
    folder.mkdir()
    byte_tokenizer(folder)
    np.save(folder / "all", np.random.default_rng(0).integers(30, 90, size=900, dtype=np.uint16))
    shape = {"context": 8, "width": 8, "layers": 1, "heads": 1}
    trained = fit(1, str(folder), tmp_path / "run", None, hidden=None, epochs=1, **shape)
    arguments = [
        trained.checkpoint,
        "--data",
        str(folder),
        "--rows",
        "test",
        "--summary",
        str(tmp_path / "summary.json"),
    ]
    assert predict_command(arguments, threads.alone()) == 0
    assert json.loads((tmp_path / "summary.json").read_text())["test_loss"] == pytest.approx(
        trained.summary["test_loss"]
    )
    content = json.loads((folder / "tokenizer.json").read_text())
    content["model"]["vocab"] |= {"!": 1, '"': 0}
    (folder / "tokenizer.json").write_text(json.dumps(content))
    with pytest.raises(UsageError, match="expected the vocabulary of"):
        predictions(trained, str(folder))


def test_files_are_not_predicted_without_the_transforms_of_training(tmp_path):
    folder = write(tmp_path / "set", rows=table(40, 0))
    doubled = [lambda sample, rng: sample | {"mass": 2 * sample["mass"]}]
    trained = fit(
        1,
        lambda comm: [hpcai.data.loader(folder, 100, comm, transform=doubled)] * 2,
        tmp_path / "run",
    )
    with pytest.raises(UsageError, match="expected samples after the transforms of training"):
        predictions(trained, folder)
    (batch,) = hpcai.data.loader(folder, 100, threads.alone(), transform=doubled)
    assert predictions(trained, batch).rows == 40


@pytest.mark.parametrize(
    "names, kind",
    [
        (["train.csv", "test.csv.gz", "README.md", "info.json"], "csv"),
        (["a/train.xlsx"], "csv"),
        (["labels.csv", "train/cat/1.png"], "data-files"),
        (["rows.csv", "rows.parquet"], "data-files"),
        (["train.json"], "data-files"),
        (["tokenizer.json", "train.bin"], "token-files"),
        (["x.npy"], "data-files"),
    ],
)
def test_a_folder_needs_no_prefix(tmp_path, monkeypatch, names, kind):
    monkeypatch.chdir(tmp_path)
    for name in names:
        (tmp_path / "set" / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "set" / name).touch()
    assert sources.with_kind("set") == f"{kind}:set"


@pytest.mark.parametrize("kind", ["zone", "time of day"])
def test_times_mean_the_same_in_a_folder_and_in_its_file(tmp_path, kind):
    hours = np.arange(120) % 24
    # from midnight there
    times = pa.array(1_704_096_000 + 3600 * hours, pa.timestamp("s", "-08:00"))
    if kind == "time of day":
        times = pa.array(3_600_000_000 * (hours // 6 * 6), pa.time64("us"))
    rows = pa.table({"when": times, "label": np.where(hours < 12, "am", "pm")})
    folder = write(tmp_path / "set", rows=rows)
    trained = fit(1, folder, tmp_path / "a", epochs=10, lr=0.05)
    expected = trained.predict(rows).tolist()
    assert np.mean(np.array(expected) == rows["label"].to_numpy()) > 0.8
    for data in (folder, f"{folder}/rows.parquet"):
        predicted = predictions(trained, data)
        assert (predicted.columns["prediction"].tolist(), predicted.unseen) == (expected, {})


def test_a_label_that_is_declared_missing_is_refused(tmp_path):
    complete = pa.table({"x": np.linspace(0, 1, 40), "label": np.linspace(1, 2, 40)})
    marked = complete.set_column(1, "label", pa.array(np.resize([1.5, -200.0], 40)))
    folder = write(tmp_path / "marked", rows=marked)
    with pytest.raises(DataError, match="got -200.0, which --missing-values declares missing"):
        fit(1, folder, tmp_path / "a", missing_values="-200")
    trained = fit(
        1, write(tmp_path / "complete", rows=complete), tmp_path / "b", missing_values="-200"
    )
    with pytest.raises(DataError, match="which --missing-values declares missing"):
        predictions(trained, folder)


def test_a_class_that_looks_missing_gets_a_warning(tmp_path, capfd):
    rows = pa.table({"x": np.linspace(0, 1, 30), "label": ["ant", "bee", "N/A"] * 10})
    fit(1, write(tmp_path / "set", rows=rows), tmp_path / "run")
    assert "has 'N/A' as a class" in capfd.readouterr().err


def test_the_positions_of_class_folders_are_no_regression_target(tmp_path):
    pytest.importorskip("PIL")
    from PIL import Image

    for age in ("20", "40"):
        (tmp_path / "photos" / age).mkdir(parents=True)
        for number in range(5):
            Image.new("RGB", (4, 4), (int(age), number, 0)).save(
                tmp_path / f"photos/{age}/{number}.png"
            )
    with pytest.raises(UsageError, match="expected numbers to predict, got the classes 20, 40"):
        fit(1, str(tmp_path / "photos"), tmp_path / "run", batch=4, task="regression")


@pytest.mark.parametrize("data", ["set", "set/*.parquet"])
@pytest.mark.parametrize("name", ["rows.parquet", "new.parquet"])
def test_predictions_are_not_written_among_their_samples(tmp_path, data, name):
    rows = table(40, 0)
    trained = fit(1, write(tmp_path / "set", rows=rows), tmp_path / "run")
    with pytest.raises(UsageError, match="would be among the files of the data|is the file of"):
        predictions(trained, f"{tmp_path}/{data}", output=tmp_path / "set" / name)
    assert pq.read_table(tmp_path / "set") == rows


@pytest.mark.smoke
def test_a_model_of_vectors_predicts_one_of_its_files(tmp_path):
    rows = pa.table({"vector": [[number % 4 / 4, 1.0] for number in range(40)], "label": NUMBERS})
    folder = write(tmp_path / "set", rows=rows)
    trained = fit(1, folder, tmp_path / "a")
    expected = predictions(trained, folder).columns["prediction"].tolist()
    assert predictions(trained, f"{folder}/rows.parquet").columns["prediction"].tolist() == expected
    with pytest.raises(DataError, match="expected single values, as in training, got arrays"):
        predictions(fit(1, f"{folder}/rows.parquet", tmp_path / "b"), folder)


def test_the_files_of_a_run_below_the_data_are_no_samples(tmp_path):
    folder = write(tmp_path / "set", "jsonl", rows=table(40, 0))
    trained = fit(1, folder, tmp_path / "set/runs/first")
    assert predictions(trained, folder, labels=False).rows == 40


def test_decimal_labels_are_numbers_to_predict(tmp_path):
    def priced(rows, seed):
        rows = table(rows, seed, "number")
        return rows.set_column(2, "label", pa.array(rows["label"].to_numpy().round()))

    splits = {"train": priced(230, 0), "test": priced(40, 1)}
    decimals = {
        name: rows.set_column(2, "label", rows["label"].cast(pa.decimal128(9, 2)))
        for name, rows in splits.items()
    }
    trained = fit(2, write(tmp_path / "decimals", **decimals), tmp_path / "a")
    assert_same(fit(1, write(tmp_path / "floats", **splits), tmp_path / "b"), trained)
    predicted = predictions(trained, str(tmp_path / "decimals"), rows="test")
    assert predicted.summary["test_loss"] == pytest.approx(trained.summary["test_loss"], rel=1e-5)


@pytest.mark.parametrize("dtype", [np.int64, np.float32])
def test_a_model_of_bytes_scales_the_same_numbers_in_another_dtype(tmp_path, dtype):
    y = np.arange(200) % 2
    x = np.random.default_rng(0).integers(100, size=(200, 4, 4)) + 150 * y[:, None, None]
    for name, stored in (("bytes", np.uint8), ("other", dtype)):
        (tmp_path / name).mkdir()
        np.save(tmp_path / name / "x.npy", x.astype(stored))
        np.save(tmp_path / name / "y.npy", y)
    first = fit(1, str(tmp_path / "bytes"), tmp_path / "a")
    second = fit(1, str(tmp_path / "other"), tmp_path / "b", weights=str(tmp_path / "a"), lr=1e-12)
    assert second.summary["test_loss"] == pytest.approx(first.summary["test_loss"], rel=1e-5)


def test_kept_classes_have_their_names(tmp_path):
    photos = files.photos(tmp_path / "photos")
    trained = fit(1, str(photos), tmp_path / "run")
    predictions(trained, str(photos), output=tmp_path / "out.csv", keep_columns=("file", "label"))
    rows = pyarrow.csv.read_csv(tmp_path / "out.csv").to_pylist()
    assert {row["label"] for row in rows} == {"cat", "dog"}
    assert all(row["label"] == row["file"].split("/")[-2] for row in rows)


@pytest.mark.parametrize("test_labels", [None, -1])
def test_test_files_without_labels_are_refused_with_a_way_out(tmp_path, test_labels):
    train = pa.table({"x": np.linspace(-1, 1, 200), "label": np.arange(200) // 100})
    test = (
        train.select(["x"])
        if test_labels is None
        else train.set_column(1, "label", pa.array([test_labels] * 200))
    )
    folder = write(tmp_path / "set", train=train, test=test)
    with pytest.raises(DataError, match=r"--data 'FOLDER/train\*'"):
        fit(1, folder, tmp_path / "a")
    assert fit(1, f"{folder}/train*", tmp_path / "b").summary["test_loss"] > 0


@pytest.mark.parametrize("step", [1, 50])
def test_a_model_of_byte_columns_predicts_their_table(tmp_path, step):
    k = np.arange(300) % 4
    rows = pa.table(
        {"a": (step * k).astype("u1"), "c": k.astype("u1"), "label": np.where(k > 1, "high", "low")}
    )
    folder = write(tmp_path / "set", rows=rows)
    trained = fit(1, folder, tmp_path / "run", lr=0.05)
    expected = predictions(trained, folder)
    predicted = predictions(
        trained, (rows.select(["c", "a"]).to_pandas(), rows["label"].to_pylist())
    )
    assert predicted.columns["prediction"].tolist() == expected.columns["prediction"].tolist()
    assert predicted.summary["test_loss"] == pytest.approx(expected.summary["test_loss"], rel=1e-5)


def test_a_decimal_label_that_is_declared_missing_is_refused(tmp_path):
    prices = pa.array(np.resize([1.5, 2.25, -200.0], 150)).cast(pa.decimal128(9, 2))
    folder = write(tmp_path / "set", rows=pa.table({"x": np.linspace(-1, 1, 150), "label": prices}))
    with pytest.raises(DataError, match=r"got -200\.0, which --missing-values declares missing"):
        fit(1, folder, tmp_path / "run", missing_values="-200")
