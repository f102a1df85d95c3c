"""Training from loaders and from folders of files, and the command that makes such folders."""

import json
from unittest import mock

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import hpcai
from hpcai.comm import threads
from hpcai.data import transforms
from hpcai.data.__main__ import main
from hpcai.data.loading import fitting
from hpcai.errors import CheckpointError, DataError, UsageError
from hpcai.train.setup import data as setup
from tests.data.loading import files
from tests.support.data.training import assert_same, byte_tokenizer, fit

pytestmark = pytest.mark.usefixtures("clean_environment")


def arrays(count, seed):
    x = np.random.default_rng(seed).normal(size=(count, 4, 4)).astype(np.float32)
    return x, (x[:, 0, 0] > 0) + 2 * (x[:, 1, 1] > 0)


def write(path, x, y):
    pq.write_table(
        pa.table({"x": pa.FixedShapeTensorArray.from_numpy_ndarray(x), "label": y}),
        path,
        row_group_size=25,
    )


@pytest.fixture
def folder(tmp_path):
    (tmp_path / "set").mkdir()
    write(tmp_path / "set/train-0.parquet", *arrays(1003, 0))
    write(tmp_path / "set/test-0.parquet", *arrays(60, 1))
    return tmp_path / "set"


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"micro_batches": 2},
        {"augment": ("flip",)},
        {"strategy": "local:2"},
        {"class_weights": "balanced"},
    ],
)
def test_files_train_as_their_arrays_do(folder, tmp_path, options):
    expected = fit(2, (*arrays(1003, 0), *arrays(60, 1)), tmp_path / "a", **options)
    trained = fit(2, f"data-files:{folder}", tmp_path / "b", **options)
    assert_same(expected, trained)
    assert np.array_equal(trained.predict(arrays(60, 1)[0]), expected.predict(arrays(60, 1)[0]))


def test_a_streamed_run_resumes_in_its_order_on_other_ranks_and_memory(
    folder, tmp_path, monkeypatch
):
    files.divide_finely(monkeypatch)
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", "2")
    expected = fit(1, str(folder), tmp_path / "a", data_memory="70kB", epochs=None, steps=25)
    fit(1, str(folder), tmp_path / "b", data_memory="70kB", epochs=None, steps=5)
    fit(2, str(folder), tmp_path / "b", data_memory="70kB", epochs=None, steps=8, resume="auto")
    assert_same(expected, fit(3, str(folder), tmp_path / "b", epochs=None, steps=25, resume="auto"))
    write(folder / "train-1.parquet", *arrays(3, 0))
    with pytest.raises(CheckpointError, match=r"1,003 training samples \(now 1,006\)"):
        fit(1, str(folder), tmp_path / "b", epochs=None, steps=30, resume="auto")


def test_loaders_with_transforms_train_alike_on_any_ranks_and_skip_broken_images(tmp_path, capsys):
    pytest.importorskip("PIL")
    files.photos(tmp_path / "train", 21)
    files.photos(tmp_path / "test", 3, ("dog",))
    (tmp_path / "test/cat").mkdir()
    (tmp_path / "test/cat/0.png").write_bytes(files.png(files.picture(0)))
    # its header is intact
    (tmp_path / "train/cat/004.png").write_bytes(files.png(files.picture(4))[:60])

    def loaders(comm):
        steps = [transforms.center_crop(4), transforms.flip()]
        return [
            hpcai.data.loader(tmp_path / side, 6, comm, 3, transform=steps, skip_broken=True)
            for side in ("train", "test")
        ]

    trained = fit(3, loaders, tmp_path / "b", batch=6)
    assert "skipped 1 of 21 samples" in capsys.readouterr().err
    assert_same(fit(1, loaders, tmp_path / "a", batch=6), trained)
    assert (trained.history[0]["step"], trained.options.seed) == (4, 3)
    assert trained.predict(files.picture(0)[None, :, :4])[0] in ("cat", "dog")
    with pytest.raises(UsageError, match="batch=100, but the training loader has batch=6"):
        fit(1, loaders, tmp_path / "c")
    with pytest.raises(UsageError, match="data from loaders"):
        fit(2, loaders, tmp_path / "c", batch=6, private="noise_multiplier=1,delta=1e-5")
    with pytest.raises(UsageError, match=r"expected loaders as \(training, test\)"):
        fit(1, lambda comm: files.alone(tmp_path / "train"), tmp_path / "c")


def test_columns_of_numbers_and_a_label_of_floats_are_regression(tmp_path):
    for side, seed in (("train", 0), ("val", 1)):
        a, b = np.random.default_rng(seed).normal(size=(2, 300))
        pq.write_table(
            pa.table({"a": a, "b": b, "id": np.arange(300), "name": ["x"] * 300, "price": a - b}),
            tmp_path / f"{side}.parquet",
        )
    options = {"label_column": "price", "ignore_columns": ("id",), "lr": 0.05, "epochs": 30}
    trained = fit(2, f"data-files:{tmp_path}/*.parquet", tmp_path / "run", **options)
    assert trained.predict(np.array([[1.0, -1.0]])).item() == pytest.approx(2, abs=0.2)


@pytest.mark.parametrize(
    "options, message",
    [
        ({"decimal": ","}, "are for tables, but the column 'x' has arrays"),
        ({"label_column": "y"}, "expected a column 'y', got x, label"),
        ({"ignore_columns": ("x",)}, "got no numbers"),
        ({"ignore_columns": ("z",)}, "has no column 'z'"),
        ({"data_memory": "much"}, "memory: expected at least"),
    ],
)
def test_options_that_do_not_suit_files_are_refused(folder, tmp_path, options, message):
    with pytest.raises(UsageError, match=message):
        fit(2, str(folder), tmp_path / "run", **options)
    assert not (tmp_path / "run").exists()


def test_a_folder_without_training_files_is_refused(folder, tmp_path):
    (folder / "train-0.parquet").rename(folder / "val-0.parquet")
    with pytest.raises(
        DataError, match="expected files or a folder named train, got only test, validation"
    ):
        fit(2, str(folder), tmp_path / "run")


def test_arrays_in_shared_memory_train_alike(tmp_path, monkeypatch):
    expected = fit(3, arrays(200, 0), tmp_path / "a")
    monkeypatch.setattr(setup, "SHARED_BYTES", 1)
    assert_same(expected, fit(3, arrays(200, 0), tmp_path / "b"))


def test_own_functions_apply_to_test_samples_and_predictions_refuse_raw_bytes(folder, tmp_path):
    def loaders(comm):
        moved = [lambda sample, rng: sample | {"x": sample["x"] + 5}]
        return [
            hpcai.data.loader(folder, 100, comm, split=split, transform=moved)
            for split in ("train", "test")
        ]

    (x, y), (x_test, y_test) = arrays(1003, 0), arrays(60, 1)
    trained = fit(2, loaders, tmp_path / "b")
    assert_same(fit(1, (x + 5, y, x_test + 5, y_test), tmp_path / "a"), trained)
    with pytest.raises(DataError, match="those for training have fractions; give"):
        trained.predict(np.full((1, 4, 4), 200, np.uint8))


def test_bytes_are_scaled_as_in_arrays_and_test_samples_are_not_augmented(tmp_path):
    x = np.random.default_rng(0).integers(0, 256, (200, 4, 4), np.uint8)
    y = np.arange(200) % 2
    write(tmp_path / "a.parquet", x, y)

    def loaders(comm):
        return [
            hpcai.data.loader(tmp_path / "a.parquet", 100, comm, transform=steps)
            for steps in ((), transforms.flip(column="x"))
        ]

    assert_same(fit(1, (x, y, x, y), tmp_path / "a"), fit(2, loaders, tmp_path / "b"))


def tables(folder, train, test=None):
    folder.mkdir()
    for side, columns in (("train", train), ("test", train | (test or {}))):
        pq.write_table(pa.table(columns), folder / f"{side}.parquet")
    return str(folder)


def test_weights_find_their_columns_by_name_and_an_index_is_no_input(tmp_path):
    a, b = np.random.default_rng(0).normal(size=(2, 300))
    rest = {"label": a > 0, "__index_level_0__": np.arange(300), "note": [None] + [1] * 299}
    options = {"ignore_columns": ("note",), "epochs": 10, "lr": 0.05}
    first = fit(1, tables(tmp_path / "ab", {"a": a, "b": b} | rest), tmp_path / "first", **options)
    options |= {"epochs": 1, "lr": 1e-9, "weights": str(tmp_path / "first")}
    second = fit(
        1, tables(tmp_path / "ba", {"b": b, "a": a} | rest), tmp_path / "second", **options
    )
    assert second.summary["test_accuracy"] == first.summary["test_accuracy"] > 0.9
    renamed = fit(
        1, tables(tmp_path / "ac", {"a": a, "c": b} | rest), tmp_path / "third", **options
    )
    assert renamed.summary["test_accuracy"] > 0.9
    with pytest.raises(CheckpointError, match="the columns a, b, but this run has c, a, without b"):
        fit(1, tables(tmp_path / "ca", {"c": b, "a": a} | rest), tmp_path / "fourth", **options)


@pytest.mark.parametrize(
    "test, message",
    [
        ({"a": ["x", "y"]}, "test.parquet, sample 0: column 'a': expected numbers, got 'x'"),
        (
            {"a": [0.5, np.nan]},
            "test.parquet, sample 1: a has nan; expected finite numbers",
        ),
        ({"label": [-1, -1]}, "a split with none of them"),
    ],
)
def test_test_samples_that_do_not_fit_are_named(tmp_path, test, message):
    with pytest.raises(DataError, match=message):
        fit(1, tables(tmp_path / "set", {"a": [0.5, 1.0], "label": [0, 1]}, test), tmp_path / "run")


def command(ranks, *arguments):
    with mock.patch("signal.signal"):  # only the main thread may set handlers
        (code,) = set(threads.run(ranks, lambda comm: main([*map(str, arguments)], comm)))
    return code


def test_shard_keeps_every_sample_and_writes_the_same_files_on_any_ranks(tmp_path, capsys):
    source = files.parquet(tmp_path / "parts", [300, 11, 200])
    for ranks in (1, 3):
        assert (
            command(
                ranks, "shard", source, tmp_path / str(ranks), "--test", 0.2, "--megabytes", 0.005
            )
            == 0
        )
    assert {path.name: path.read_bytes() for path in (tmp_path / "1").iterdir()} == {
        path.name: path.read_bytes() for path in (tmp_path / "3").iterdir()
    }
    train, test = (
        files.check(files.whole(tmp_path / "3", split=split)) for split in ("train", "test")
    )
    assert sorted(train + test) == [*range(511)]
    assert 70 < len(test) < 135
    assert train != sorted(train)
    assert command(2, "shard", source, tmp_path / "3") == 2
    assert "expected a new or empty folder" in capsys.readouterr().err


@pytest.mark.smoke
def test_inspect_verify_and_shard_a_folder_of_images(tmp_path, capsys):
    pytest.importorskip("PIL")
    source = files.photos(tmp_path / "photos")
    assert (command(2, "inspect", source), command(2, "verify", source)) == (0, 0)
    printed = capsys.readouterr().out
    assert all(
        part in printed
        for part in ("12 samples", "label: int64, 2 classes", "cat, dog", "12 samples, all intact")
    )
    (source / "dog/003.png").write_bytes(b"text")
    assert command(2, "verify", source) == 1
    printed = capsys.readouterr()
    assert "dog/003.png: expected an image" in printed.out
    assert "cannot read 1 of 12 samples" in printed.err
    assert command(2, "shard", source, tmp_path / "shards", "--skip-broken", "--no-shuffle") == 0
    assert "skipped 1 of 12 samples" in capsys.readouterr().err
    assert files.alone(tmp_path / "shards").classes == ["cat", "dog"]
    assert np.array_equal(
        files.whole(tmp_path / "shards")["image"],
        [files.picture(i) for i in (0, 2, 4, 6, 8, 10, 1, 5, 7, 9, 11)],
    )


def test_shard_keeps_the_dtype_of_nested_lists(tmp_path):
    pq.write_table(
        pa.table({"a": pa.array([[[1, 2]], [[3, 4]]], pa.list_(pa.list_(pa.uint8())))}),
        tmp_path / "a.parquet",
    )
    assert command(1, "shard", tmp_path / "a.parquet", tmp_path / "out", "--no-shuffle") == 0
    nested = files.whole(tmp_path / "out")["a"]
    assert (nested.dtype, nested.tolist()) == (np.uint8, [[[1, 2]], [[3, 4]]])


def test_a_failed_shard_leaves_no_folder(tmp_path, capsys):
    # Parquet holds no empty struct, and JSON no bytes
    table = pa.table({"a": [{"empty": {}, "raw": b"x"}] * 2})
    with pa.ipc.new_file(tmp_path / "a.arrow", table.schema) as writer:
        writer.write_table(table)
    assert command(2, "shard", tmp_path / "a.arrow", tmp_path / "out") == 1
    assert "column 'a': expected values of one type" in capsys.readouterr().err
    assert [path.name for path in tmp_path.iterdir()] == ["a.arrow"]


def test_a_shard_that_parquet_refuses_leaves_no_folder(tmp_path, capsys, monkeypatch):
    (tmp_path / "a.jsonl").write_text('{"a": 1}\n')
    monkeypatch.setattr(
        pq, "write_table", mock.Mock(side_effect=pa.ArrowNotImplementedError("no such type"))
    )
    assert command(1, "shard", tmp_path / "a.jsonl", tmp_path / "out") == 1
    assert "expected columns that Parquet can hold: no such type" in capsys.readouterr().err
    assert [path.name for path in tmp_path.iterdir()] == ["a.jsonl"]


def test_texts_become_token_files_that_a_language_model_learns(tmp_path):
    tokenizers = pytest.importorskip("tokenizers")
    texts = [f"the number {i} is {'odd' if i % 2 else 'even'}" for i in range(400)]
    (tmp_path / "a.txt").write_text("\n".join(texts))
    arguments = (
        "--vocab-size",
        280,
        "--special-token",
        "<end>",
        "--output",
        tmp_path / "tokenizer.json",
    )
    assert command(2, "tokenizer", tmp_path / "a.txt", *arguments) == 0
    trainer = tokenizers.Tokenizer.from_file(str(tmp_path / "tokenizer.json"))
    (tmp_path / "a.jsonl").write_text("".join(json.dumps({"text": text}) + "\n" for text in texts))
    assert (
        command(
            2,
            "shard",
            tmp_path / "a.jsonl",
            tmp_path / "tokens",
            "--tokenizer",
            tmp_path / "tokenizer.json",
            "--test",
            0.2,
        )
        == 0
    )
    written = "".join(
        trainer.decode(np.load(path).tolist(), False)
        for path in (tmp_path / "tokens").glob("*.npy")
    )
    assert sorted(written.split("<end>")) == sorted(["", *texts])
    options = {
        "context": 8,
        "width": 16,
        "layers": 1,
        "heads": 2,
        "batch": 32,
        "epochs": 3,
        "lr": 0.01,
        "sample_bytes": 5,
    }
    runs = [
        threads.run(
            ranks,
            lambda comm: hpcai.fit(
                None,
                f"token-files:{tmp_path}/tokens",
                comm,
                dtype="f64",
                run_dir=str(tmp_path / str(comm.size)),
                **options,
            ),
        )[0]
        for ranks in (1, 2)
    ]
    assert_same(*runs)
    assert runs[0].summary["test_loss"] < 3.5
    assert (tmp_path / "2/tokenizer.json").exists()
    assert (
        command(
            1,
            "tokenizer",
            tmp_path / "a.txt",
            "--vocab-size",
            290,
            "--output",
            tmp_path / "other.json",
        )
        == 0
    )
    with pytest.raises(
        UsageError, match="expected the vocabulary of .*tokens/tokenizer.json, got another"
    ):
        fit(
            1,
            f"token-files:{tmp_path}/tokens",
            tmp_path / "3",
            None,
            hidden=None,
            tokenizer=str(tmp_path / "other.json"),
        )


def vectors(*rows, dtype=np.float32):
    return [np.array(row, dtype) for row in rows]


@pytest.mark.parametrize(
    "train, test, words",
    [
        (
            {"a": vectors([1], [1, 2])},
            {},
            r"column 'a': expected samples of one shape, got \(1,\), \(2,\)",
        ),
        (
            {},
            {"a": vectors([1], [2])},
            r"test.parquet, sample 0: .*like the first, float32 of shape \(2,\), got .*\(1,\)",
        ),
        (
            {},
            {"a": vectors([1, 2], [3, 4], dtype=np.uint8)},
            r"like the first, float32 of shape \(2,\), got uint8",
        ),
        (
            {"label": [[0, 1], [1, 0]]},
            {},
            r"column 'label': expected one class for each sample, got int64 of shape \(2,\)",
        ),
        (
            {"label": ["x", None]},
            {},
            "expected a class for each sample in column 'label', got a missing one",
        ),
        (
            {},
            {"label": ["x", "y"]},
            "expected classes of one kind for training and testing, got names and numbers",
        ),
    ],
)
def test_samples_and_labels_of_another_form_are_refused(tmp_path, train, test, words):
    columns = {"a": vectors([1, 2], [3, 4]), "label": [0, 1]} | train
    with pytest.raises(DataError, match=words):
        fit(1, tables(tmp_path / "set", columns, test), tmp_path / "run")


@pytest.mark.parametrize("absent", ["a", "label"])
def test_a_column_that_the_test_files_lack_is_named(tmp_path, absent):
    columns = {"a": [0.5, 1.0], "b": [1.0, 0.0], "label": [0.5, 1.5]}
    source = tables(tmp_path / "set", columns)
    pq.write_table(pa.table(columns).drop_columns(absent), tmp_path / "set/test.parquet")
    with pytest.raises(DataError, match=f"test.parquet, sample 0: .* has no column '{absent}'"):
        fit(1, source, tmp_path / "run")


def test_texts_are_no_targets_of_regression_and_bytes_no_classes(tmp_path):
    with pytest.raises(DataError, match="column 'label': expected numbers to predict, got 'x'"):
        fit(
            1,
            tables(tmp_path / "texts", {"a": [0.5, 1.0], "label": ["x", "y"]}),
            tmp_path / "run",
            task="regression",
        )
    with pytest.raises(
        UsageError, match="expected classes as numbers or texts in a column 'label'"
    ):
        fit(
            1,
            tables(tmp_path / "bytes", {"a": [0.5, 1.0], "label": [b"x", b"y"]}),
            tmp_path / "run",
        )


def test_complex_inputs_do_not_lose_their_imaginary_part(tmp_path):
    for side in ("train", "test"):
        np.save(tmp_path / f"{side}_x", np.full((2, 2), 1j))
        np.save(tmp_path / f"{side}_y", np.arange(2))
    with pytest.raises(DataError, match="column 'x': expected real numbers, got complex128"):
        fit(1, str(tmp_path), tmp_path / "run")


def test_a_label_beyond_the_stated_classes_is_named(tmp_path):
    notes = {
        "huggingface": json.dumps(
            {"info": {"features": {"label": {"_type": "ClassLabel", "names": ["no", "yes"]}}}}
        )
    }
    for side, labels in (("train", [0, 1]), ("test", [-1, 1])):
        pq.write_table(
            pa.table({"a": [0.5, 1.0], "label": labels}, metadata=notes),
            tmp_path / f"{side}.parquet",
        )
    with pytest.raises(
        DataError,
        match="test.parquet, sample 0: column 'label': expected one of the classes no, yes, got -1",
    ):
        fit(1, str(tmp_path), tmp_path / "run")


def test_classes_from_files_have_a_limit(tmp_path, monkeypatch):
    source = tables(tmp_path / "set", {"a": [0.5, 1.0, 2.0], "label": [5, 6, 7]})
    monkeypatch.setattr(fitting, "MAX_CLASSES", 3)
    assert fit(1, source, tmp_path / "run").data.classes == 3
    monkeypatch.setattr(fitting, "MAX_CLASSES", 2)
    with pytest.raises(
        DataError, match="got more than 2 classes; for numbers give --task regression"
    ):
        fit(1, source, tmp_path / "other")


@pytest.mark.parametrize("wrong", [-1, 256])
def test_a_token_beyond_the_vocabulary_is_refused(tmp_path, wrong):
    byte_tokenizer(tmp_path)
    for side in ("train", "test"):
        np.save(tmp_path / side, np.array([0, 255, wrong, 1, 2]))
    with pytest.raises(
        DataError, match=f"expected tokens from 0 to below the tokenizer's 256, got {wrong}"
    ):
        fit(1, f"token-files:{tmp_path}", tmp_path / "run", None, hidden=None, context=2)


def test_inspect_tells_when_a_source_is_streamed(tmp_path, capsys):
    pq.write_table(pa.table({"a": np.arange(20_000)}), tmp_path / "a.parquet", row_group_size=500)
    assert command(1, "inspect", tmp_path, "--memory", "70kB") == 0
    assert (
        f"streamed; {files.alone(tmp_path, memory='70kB').window:,} samples of "
        in capsys.readouterr().out
    )


def test_verify_reads_the_files_of_no_split_and_names_those_of_no_format(tmp_path, capsys):
    pytest.importorskip("PIL")
    for name in ("train", "test", "unlabeled"):
        files.photos(tmp_path / name, 2)
    (tmp_path / "train/cat/9.avif").write_bytes(b"x")
    assert command(1, "verify", tmp_path) == 0
    printed = capsys.readouterr()
    assert "6 samples, all intact" in printed.out
    assert "9.avif" in printed.err
    assert "mark no split" not in printed.err


def test_shard_keeps_the_shape_and_the_order_of_arrays(tmp_path):
    x = np.arange(24, dtype=np.float32).reshape(4, 2, 3)
    np.save(tmp_path / "x", x)
    assert command(1, "shard", tmp_path / "x.npy", tmp_path / "out", "--no-shuffle") == 0
    assert pq.read_table(tmp_path / "out")["x"].to_pylist() == x.tolist()
    np.testing.assert_array_equal(files.whole(tmp_path / "out")["x"], x, strict=True)


@pytest.mark.parametrize(
    "options, code, words",
    [
        (
            "--test 0.5",
            2,
            "--test: expected a source without splits, got train, test; give --split train",
        ),
        (
            "--test 0.5 --split train",
            1,
            "--test 0.5: expected samples for training and for testing, got only",
        ),
        ("--end-token 1", 2, "--end-token is for --tokenizer"),
        (
            "--tokenizer tokenizer.json",
            2,
            "--tokenizer: expected one column of text, got a, text; name it with --columns",
        ),
    ],
)
def test_options_of_shard_that_do_not_suit_the_source_leave_no_folder(
    tmp_path, capsys, options, code, words
):
    row = {"a": 1, "text": "x"}
    for side in ("train", "test"):
        (tmp_path / f"{side}.jsonl").write_text(json.dumps(row))
    assert command(1, "shard", tmp_path, tmp_path / "out", *options.split()) == code
    assert words in capsys.readouterr().err
    assert sorted(path.name for path in tmp_path.iterdir()) == ["test.jsonl", "train.jsonl"]


def test_the_end_token_is_the_given_one_and_within_the_vocabulary(tmp_path, capsys):
    tokenizer = byte_tokenizer(tmp_path)
    (tmp_path / "a.jsonl").write_text('{"text": "ab"}\n{"text": "c"}\n')
    shard = (
        "shard",
        tmp_path / "a.jsonl",
        tmp_path / "out",
        "--no-shuffle",
        "--tokenizer",
        tmp_path / "tokenizer.json",
    )
    assert command(1, *shard) == 2
    assert "has 0; give a token's number with --end-token" in capsys.readouterr().err
    assert command(1, *shard, "--end-token", 256) == 2
    assert "expected a token below the tokenizer's 256, got 256" in capsys.readouterr().err
    assert command(1, *shard, "--end-token", 255) == 0
    assert np.load(tmp_path / "out/train-00000.npy").tolist() == [
        *tokenizer.encode("ab").ids,
        255,
        *tokenizer.encode("c").ids,
        255,
    ]
