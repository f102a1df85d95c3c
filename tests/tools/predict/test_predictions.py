"""Every row is predicted once, also after failures, and the metrics are those of training."""

import csv
import json
import os
from functools import partial

import numpy as np
import pytest

import hpcai
from hpcai.errors import CheckpointError, DataError, NonFiniteError, UsageError
from hpcai.tools.inference import columns
from hpcai.tools.inference.model import restore
from hpcai.tools.predict import confusion, parts
from hpcai.tools.predict.formats import OutputColumn
from hpcai.tools.predict.predictions import predictions
from hpcai.tools.serve.errors import HttpError
from hpcai.train.reporting import curve
from tests.support.data.frame import Frame
from tests.support.predict.predictions import PRICE, SIZE, sparse, table
from tests.support.serve.trained import GPT, points, text, trained
from tests.train import mine


def archive(folder):
    x = np.random.default_rng(0).integers(0, 255, (90, 6, 6, 1), np.uint8)
    y = np.arange(90) % 3 + 5
    np.savez(folder / "some.npz", x=x, y=y)
    return f"npz:{folder / 'some.npz'}"


CASES = {
    "softmax digits": ("softmax", lambda folder: "digits", {}),
    "mlp digits": ("mlp", lambda folder: "digits", {"hidden": (16,), "dtype": "bf16"}),
    "cnn npz": ("cnn", archive, {"channels": (4,), "class_weights": "balanced"}),
    "resnet digits": ("resnet", lambda folder: "digits", {"channels": (4, 8), "dropout": 0.1}),
    "mlp classes": ("mlp", table, SIZE),
    "mlp quantity": ("mlp", table, {"dtype": "f64", **PRICE}),
    "logistic": ("logistic", sparse, {}),
    "fm": ("fm", sparse, {"factors": 2}),
    "gpt": ("gpt", text, GPT),
}
FIGURES = ("test_mae", "test_rmse", "test_r2", "confusion", "classes")


@pytest.mark.parametrize("case", CASES)
def test_metrics_are_those_that_training_reported(tmp_path, case):
    model, data, options = CASES[case]
    data = data(tmp_path)
    path, run = trained(tmp_path, model, data, **options)
    meshes = (
        ["", "tp=2", "pp=2"]
        if model == "gpt"
        else ["", "pp=2"]
        if model in ("mlp", "cnn", "resnet")
        else [""]
    )
    for mesh in meshes:
        by_rank = hpcai.run_threads(
            2, lambda comm, mesh=mesh: predictions(path, data, comm, rows="test", mesh=mesh)
        )
        summary = by_rank[0].summary
        assert by_rank[1].summary == summary
        assert summary["test_loss"] == pytest.approx(run.summary["test_loss"], rel=1e-5)
        assert summary.get("test_accuracy") == run.summary["test_accuracy"]
        for name in FIGURES:
            if run.summary.get(name) is not None:
                assert summary[name] == (
                    pytest.approx(run.summary[name], rel=1e-5)
                    if "test" in name
                    else run.summary[name]
                ), name
        if model == "gpt":
            assert summary["bits_per_byte"] == pytest.approx(run.summary["bits_per_byte"], rel=1e-5)


def test_labels_are_those_of_the_data_whatever_lies_beside_them(tmp_path):
    path, _ = trained(tmp_path, "mlp", table(tmp_path), steps=100, **SIZE)
    (tmp_path / "new.csv").write_text('more;kind;b;a\n1;x;5e5;0.9\n2;"z";2e5;0.1\n\n3;w;2e5;0.1\n')
    predicted = predictions(path, str(tmp_path / "new.csv"), top=2)
    assert predicted.columns["prediction"].tolist()[:2] == ["big", "small"]
    assert predicted.unseen == {"kind": ["w"]}
    assert predicted.summary == {}
    assert predicted.rows == 3
    both = predicted.columns["probability_1"] + predicted.columns["probability_2"]
    assert np.allclose(both, 1)
    assert (predicted.columns["class_1"] == predicted.columns["prediction"]).all()


@pytest.fixture(scope="module")
def ready(tmp_path_factory):
    """A run on a table, and a table of some parts."""
    folder = tmp_path_factory.mktemp("ready")
    path, _ = trained(folder, "mlp", table(folder), steps=40, **SIZE)
    return path, table(folder, rows=3000, name="new.csv", seed=1)


@pytest.fixture
def short_parts(monkeypatch):
    monkeypatch.setattr("hpcai.data.table.csv_text.BLOCK_BYTES", 1 << 13)


@pytest.mark.usefixtures("short_parts")
@pytest.mark.parametrize("ending", ["csv", "jsonl", "npz"])
def test_all_formats_have_every_row_once_on_any_number_of_ranks(tmp_path, ready, ending):
    path, data = ready
    expected = predictions(path, data, top=1).columns
    contents = set()
    for ranks in (1, 2, 3):
        file = tmp_path / f"{ranks}.{ending}"
        predicted = hpcai.run_threads(
            ranks, lambda comm, file=file: predictions(path, data, comm, output=file, top=1)
        )[0]
        assert predicted.rows == 3000
        contents.add(file.read_bytes())
    assert len(contents) == 1
    assert [entry.name for entry in tmp_path.iterdir() if entry.name.startswith(".")] == []
    if ending == "npz":
        arrays = np.load(file)
        assert all((arrays[name] == expected[name]).all() for name in expected)
        return
    lines = file.read_text().splitlines()
    rows = [*csv.DictReader(lines)] if ending == "csv" else [json.loads(line) for line in lines]
    assert [row["prediction"] for row in rows] == expected["prediction"].tolist()
    assert np.allclose(
        [float(row["probability_1"]) for row in rows], expected["probability_1"], atol=1e-5
    )


class Killed(BaseException):
    """As if the process were not there any more."""


@pytest.mark.usefixtures("short_parts")
def test_a_run_interrupted_at_any_point_continues(tmp_path, ready, monkeypatch):
    path, data = ready
    whole = tmp_path / "whole.csv"
    file = tmp_path / "some.csv"
    predictions(path, data, output=whole)
    calls = [0]
    rng = np.random.default_rng(0)
    for name in ("fsync", "replace", "rename"):
        original = getattr(parts.os, name)

        def strike(*arguments, original=original):
            calls[0] -= 1
            if calls[0] <= 0:  # the other ranks end too
                raise Killed
            return original(*arguments)

        monkeypatch.setattr(parts.os, name, strike)
    ended = 0
    while not file.exists():
        calls[0] = int(rng.integers(1, 9))
        try:
            hpcai.run_threads(
                int(rng.integers(1, 4)), lambda comm: predictions(path, data, comm, output=file)
            )
        except Killed:
            ended += 1
    assert ended > 3
    assert file.read_bytes() == whole.read_bytes()


def test_the_output_replaces_no_folder_pipe_or_link(tmp_path):
    os.mkfifo(tmp_path / "pipe.csv")
    (tmp_path / "folder.csv").mkdir()
    for name, message in {"pipe.csv": "not a regular file", "folder.csv": "a folder"}.items():
        with pytest.raises(UsageError, match=message):
            parts.FolderStore(tmp_path / name, "x")
    (tmp_path / "link.csv").symlink_to(tmp_path / "behind.csv")
    store = parts.FolderStore(tmp_path / "link.csv", "x")
    store.begin()
    store.join(0, [OutputColumn("prediction", np.zeros(0))])
    assert (tmp_path / "link.csv").is_symlink()
    assert (tmp_path / "behind.csv").read_text() == "prediction\n"


def test_a_part_is_claimed_once_in_each_run(tmp_path):
    for _ in range(2):  # the second as after a kill
        store = parts.FolderStore(tmp_path / "a.csv", "x")
        other = parts.FolderStore(tmp_path / "a.csv", "x")
        done, other.claims = store.begin()
        assert not done
        assert [
            (other.claim(number), store.claim(number), other.claim(number)) for number in range(3)
        ] == [(True, False, False)] * 3


def test_a_command_knows_that_another_has_written_the_file(tmp_path):
    (tmp_path / "a.csv").write_text("of an earlier command")
    store = parts.FolderStore(tmp_path / "a.csv", "x")
    other = parts.FolderStore(tmp_path / "a.csv", "x")
    store.begin()
    assert not other.finished_elsewhere
    store.join(0, [OutputColumn("prediction", np.zeros(0))])
    assert other.finished_elsewhere


def test_parts_of_other_options_are_not_reused(tmp_path, ready, monkeypatch):
    path, data = ready
    file = tmp_path / "some.csv"
    join = parts.FolderStore.join
    monkeypatch.setattr(parts.FolderStore, "join", lambda *arguments: (_ for _ in ()).throw(Killed))
    with pytest.raises(Killed):
        predictions(path, data, output=file, top=1)
    monkeypatch.setattr(parts.FolderStore, "join", join)
    predictions(path, data, output=file)
    assert file.read_text().startswith("prediction\n")


BAD = {
    "no column": (
        "a,kind\n1,x\n",
        DataError,
        "has no column 'b', which the model was trained on; its columns are a, kind",
    ),
    "text": (
        "a,b,kind\n1,2,x\n1,two,x\n",
        DataError,
        "line 3, column 'b': expected a number, as in training, got 'two'",
    ),
    "empty": (
        "a,b,kind\n,2,x\n",
        DataError,
        "line 2, column 'a': expected a number, got a missing value; fill it",
    ),
    "far": ("a,b,kind\n1e300,2,x\n", DataError, "column 'a': 1e+300 is beyond any scale"),
    "ragged": ("a,b,kind\n1,2\n", DataError, "line 2: 2 cells where the header has 3"),
    "other label": (
        "a,b,kind,size\n1,2,x,huge\n",
        DataError,
        "column 'size': 'huge' is none of the model's classes (big, small); correct it, or leave "
        "labels unread (--no-labels",
    ),
    "label to be filled in": (
        "a,b,kind,size\n1,2,x,\n",
        DataError,
        "line 2, column 'size': a row has no label; leave it out, or leave labels unread "
        "(--no-labels, in Python labels=False)",
    ),
    "twice": ("a,b,b,kind\n1,2,3,x\n", DataError, "has two columns 'b'"),
}


@pytest.mark.parametrize("case", BAD)
def test_a_table_that_does_not_fit_is_refused_by_its_column(tmp_path, ready, case):
    content, error, words = BAD[case]
    (tmp_path / "bad.csv").write_text(content)
    (tmp_path / "o.csv").write_text("of an earlier command")
    with pytest.raises(error) as raised:
        hpcai.run_threads(
            2,
            lambda comm: predictions(
                ready[0], f"csv:{tmp_path / 'bad.csv'}", comm, output=tmp_path / "o.csv"
            ),
        )
    assert words in str(raised.value)
    assert "-columns" not in str(raised.value)
    assert sorted(entry.name for entry in tmp_path.iterdir()) == ["bad.csv", "o.csv"]
    assert (tmp_path / "o.csv").read_text() == "of an earlier command"


def test_invalid_data_and_options_are_refused(tmp_path, ready):
    path, data = ready
    for wrong, error, words in [
        ({"checkpoint": str(tmp_path)}, CheckpointError, "holds no checkpoint"),
        ({"data": "digits"}, UsageError, "was trained on csv, and cannot take digits"),
        ({"data": "csv:absent"}, DataError, "there is no file absent"),
        (
            {"output": tmp_path / "o.txt"},
            UsageError,
            "expected a file that ends in .csv, .tsv, .jsonl, .*npz",
        ),
        (
            {"output": tmp_path / "made" / "o.csv", "data": f"csv:{tmp_path}/absent"},
            DataError,
            "there is no file",
        ),
        ({"output": data.partition(":")[2]}, UsageError, "is the file of --data"),
        ({"mesh": "tp=2"}, UsageError, "needs a multiple of 2 ranks"),
    ]:
        with pytest.raises(error, match=words):
            predictions(**({"checkpoint": path, "data": data} | wrong))


def test_names_of_several_lines_are_cells_of_csv(tmp_path):
    x = np.eye(4)
    names = ["a\nb", "a\r", 'a"', "a,"]
    path, run = trained(tmp_path, "softmax", (np.repeat(x, 5, 0), np.repeat(names, 5)))
    np.savez(tmp_path / "x.npz", x=x)
    predictions(path, f"npz:{tmp_path / 'x.npz'}", output=tmp_path / "o.csv")
    with open(tmp_path / "o.csv", newline="") as file:
        assert [row[0] for row in csv.reader(file)] == ["prediction", *run.predict(x)]
    np.savez(tmp_path / "x.npz", x=x[:0])
    assert predictions(path, f"npz:{tmp_path / 'x.npz'}").rows == 0


def test_a_spreadsheet_runs_no_class_and_programs_find_the_others_unchanged(tmp_path):
    run = [
        '=HYPERLINK("http://a.example";"b")',
        "=cmd|' /c calc'!A0",
        "\t+SUM(1)",
        "-[b.xls]c!$A$1",
        "='file:///a'#$b.A1",
        *("=1+1", "=A1", " =x", "+1+1", "-A1", "@$B$2", "-(2)*3"),
    ]
    others = [
        "+",
        "-",
        "=",
        "@home",
        "-5 to 0",
        "- other (which?)",
        "-great!",
        "+1 (555) 3",
        "a=SUM(1)",
        "'",
        *("-1.5", "-1e-5", "-5%"),
        "\tx",
    ]
    names = np.array(run + others)
    x = np.eye(len(names))
    path, trained_run = trained(
        tmp_path, "softmax", (np.repeat(x, 5, 0), np.repeat(names, 5)), steps=60, lr=0.1
    )
    assert (trained_run.predict(x) == names).all()
    np.savez(tmp_path / "x.npz", x=x)
    for ending in "csv", "jsonl":
        predictions(path, f"npz:{tmp_path / 'x.npz'}", output=tmp_path / f"o.{ending}")
    with open(tmp_path / "o.csv", newline="") as file:
        assert [row[0] for row in csv.reader(file)][1:] == [*(f"'{name}" for name in run), *others]
    assert [
        json.loads(line)["prediction"] for line in (tmp_path / "o.jsonl").read_text().splitlines()
    ] == [*names]


def test_names_of_classes_are_no_formulas_in_the_picture(tmp_path):
    matplotlib = pytest.importorskip("matplotlib")
    from matplotlib import text

    names = [r"$\frac$", "$ 0 - $ 10", r"a\$b$", "x_1"]
    drawn = []
    classes = [
        {"name": name, "precision": 1.0, "recall": 1.0, "f1": 1.0, "support": 1} for name in names
    ]
    preprocess = text.Text._preprocess_math
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(
            text.Text,
            "_preprocess_math",
            lambda self, s: drawn.append(parsed := preprocess(self, s)) or parsed,
        )
        confusion.plot(
            {"classes": classes, "confusion": np.eye(4, dtype=int).tolist()}, tmp_path / "a.png"
        )
        curve.plot(tmp_path / "none.jsonl", [], tmp_path / "b.png", r"$\frac$.csv", target="$ a $")
        curve.range_test(
            [0.1, 1.0], [1.0, 2.0], [1.0, 2.0], 0.1, tmp_path / "c.png", r"my$\frac$, batch 1"
        )
    assert matplotlib.get_backend().lower() == "agg"
    for name in [*names, r"$\frac$.csv", r"my$\frac$, batch 1"]:
        assert (name, False) in drawn


def test_arrays_in_three_lines(tmp_path):
    x = np.random.default_rng(0).standard_normal((30, 2))
    path, run = trained(tmp_path, "softmax", points())
    predicted = hpcai.predictions(path, x)
    assert (predicted.columns["prediction"] == run.predict(x)).all()
    judged = hpcai.predictions(path, (x, np.repeat(["ash", "oak"], 15)))
    assert (
        judged.summary["test_accuracy"]
        == (predicted.columns["prediction"] == np.repeat(["ash", "oak"], 15)).mean()
    )
    with pytest.raises(
        DataError, match=r"x is float64 of shape \(30, 3\); the model takes numbers, \(n, 2\)"
    ):
        hpcai.predictions(path, np.zeros((30, 3)))
    with pytest.raises(DataError, match="'fir' is none of the model's classes"):
        hpcai.predictions(path, (x, np.repeat(["ash", "fir"], 15)))


def test_a_model_of_ones_own_is_given_as_fit_took_it(tmp_path):
    x, _ = mine.points()
    for model, objects in (
        (mine.model, [mine.model(hpcai.data.from_arrays(*mine.points()))]),
        (mine.Program, [mine.Program()]),
    ):
        path, run = trained(tmp_path, model, mine.points())
        for form in (model, *objects):
            predicted = hpcai.predictions(path, mine.points(), model=form)
            assert (predicted.columns["prediction"] == run.predict(x)).all()
            assert predicted.summary["test_accuracy"] > 0
        with pytest.raises(UsageError, match="model gave int; expected an hpcai.nn.Model"):
            hpcai.predictions(path, x, model=mine.wrong)
        with pytest.raises(
            CheckpointError, match="a model that is not hpcai's own; give that model too"
        ):
            hpcai.predictions(path, x)


def test_columns_of_frames_are_found_by_their_names(tmp_path):
    x = np.random.default_rng(0).standard_normal((40, 2))
    names = np.array(["ash", "oak"])[(x[:, 0] > 0).astype(int)]
    path, run = trained(
        tmp_path, "mlp", (Frame(a=x[:, 0], b=x[:, 1]), names), steps=60, lr=0.02, hidden=(8,)
    )
    for frame in Frame(a=x[:, 0], b=x[:, 1]), Frame(more=names, b=x[:, 1], a=x[:, 0]):
        assert (run.predict(frame) == run.predict(x)).all()
        predicted = hpcai.predictions(path, (frame, names))
        assert (predicted.columns["prediction"] == run.predict(x)).all()
        assert predicted.summary["test_accuracy"] > 0.9
    for call in run.predict, partial(hpcai.predictions, path):
        with pytest.raises(
            DataError,
            match="x has no column 'b', which the model was trained on; its columns are a, c",
        ):
            call(Frame(a=x[:, 0], c=x[:, 1]))
        with pytest.raises(DataError, match="x has masked values"):
            call(np.ma.masked_array(x, x > 1))


@pytest.mark.parametrize("model", ["mlp", "logistic"])
def test_a_model_of_a_table_reads_frames_as_it_reads_files(tmp_path, model):
    options = (
        SIZE
        if model == "mlp"
        else {key: SIZE[key] for key in SIZE if key != "hidden"} | {"hash_bits": 10}
    )
    path, run = trained(tmp_path, model, table(tmp_path), steps=100, **options)
    with open(tmp_path / "table.csv") as file:
        rows = [*csv.DictReader(file)]
    columns = {name: np.array([row[name] for row in rows]) for name in ("size", "kind", "b", "a")}
    frame = Frame(**columns | {name: columns[name].astype(float) for name in "ab"})
    expected = hpcai.predictions(path, f"csv:{tmp_path / 'table.csv'}")
    predicted = hpcai.predictions(path, frame)
    assert predicted.summary == expected.summary
    assert (predicted.columns["prediction"] == expected.columns["prediction"]).all()
    assert (run.predict(frame) == expected.columns["prediction"]).all()
    assert hpcai.predictions(path, (frame, columns["size"])).summary == expected.summary
    with pytest.raises(DataError, match="has no column 'a', which the model was trained on"):
        run.predict(frame[["kind", "b"]])
    frame.found["a"][7] = np.nan
    with pytest.raises(
        DataError, match="row 8, column 'a': expected a number, got a missing value"
    ):
        hpcai.predictions(path, frame)
    if model == "mlp":
        for call in run.predict, partial(hpcai.predictions, path):
            call(np.zeros((3, 5), np.float32))
            with pytest.raises(DataError, match="expected the table's columns by name"):
                call(np.zeros((3, 5)))


def test_bytes_are_told_from_parts_of_them(tmp_path):
    data = archive(tmp_path)
    path, run = trained(tmp_path, "cnn", data, channels=(4,))
    x = np.load(tmp_path / "some.npz")["x"]
    read = columns.input_reader(restore(path).encoding)[0]
    for same in x, x.astype(np.float32), x.astype(int):
        assert (hpcai.predictions(path, same).columns["prediction"] == run.predict(x)).all()
        assert (run.predict(same) == run.predict(x)).all()
        assert (read({"input": same}) == x).all()
    for call in run.predict, partial(hpcai.predictions, path), lambda x: read({"input": x}):
        with pytest.raises(
            (DataError, HttpError),
            match="numbers from 0 to 1, but those for training are integers from 0 to 255",
        ):
            call(x / x.max())


def test_scores_that_are_not_finite_raise(tmp_path, monkeypatch):
    path, _ = trained(tmp_path, "softmax", points())
    monkeypatch.setattr("hpcai.parallel.predictor.gather_columns", lambda tp, y: y * np.nan)
    with pytest.raises(NonFiniteError, match="has scores that are not finite"):
        hpcai.predictions(path, np.zeros((3, 2)))


@pytest.mark.parametrize(
    "replicas, fewest, most", [(1, 1, 1), (16, 16, 16), (17, 8, 9), (100, 14, 15)]
)
def test_a_few_replicas_compete_for_each_part(tmp_path, replicas, fewest, most):
    stores = [
        parts.FolderStore(tmp_path / "a.csv", "x", None, replica, replicas)
        for replica in range(replicas)
    ]
    competitors = [sum(store.may_claim(number) for store in stores) for number in range(40)]
    assert (min(competitors), max(competitors)) == (fewest, most)
