"""Each option and argument of predictions has its effect, on data of several parts, compared with
plain numpy.
"""

import csv
import json
import os

import numpy as np
import pytest

import hpcai
from hpcai.tools.predict import parts
from hpcai.tools.predict.cli import main
from hpcai.tools.predict.predictions import predictions
from tests.support.serve.trained import trained

KINDS = "xyz"
ROWS = 900
PARTS_OF = 1 << 12


@pytest.fixture(autouse=True)
def several_parts(monkeypatch):
    monkeypatch.setattr("hpcai.data.table.csv_text.BLOCK_BYTES", PARTS_OF)
    monkeypatch.setattr("hpcai.tools.inference.rows.PART_SIZE", 100)


def columns(rows, seed):
    """Numbers a and b, a category, a class of three and a quantity.

    The classes' order by name is not that by a.
    """
    rng = np.random.default_rng(seed)
    a = rng.normal(3, 2, rows).round(3)
    b = rng.normal(-400, 90, rows).round(1)
    kind = rng.integers(0, 3, rows)
    size = np.array(["small", "large", "medium"])[
        np.digitize(a + kind + rng.normal(0, 1, rows), (3, 5))
    ]
    return {
        "a": a,
        "b": b,
        "kind": np.array([*KINDS])[kind],
        "size": size,
        "price": (1000 + 50 * a - b + 9 * kind).round(2),
    }


def written(path, table):
    lines = zip(*(column.tolist() for column in table.values()), strict=True)
    path.write_text(
        "\n".join([",".join(table), *(",".join(map(str, line)) for line in lines)]) + "\n"
    )
    return str(path)


@pytest.fixture(scope="module")
def ready(tmp_path_factory):
    """Linear models of a class and of a quantity, and a table that neither has seen."""
    folder = tmp_path_factory.mktemp("ready")
    data = f"csv:{written(folder / 'train.csv', columns(ROWS, 0))}"
    common = {"categorical_columns": ("kind",), "hidden": (8,), "steps": 60, "lr": 0.05}
    runs = {}
    for label, other in (("size", "price"), ("price", "size")):
        (folder / label).mkdir()
        model = {"size": "softmax", "price": "mlp"}[label]
        options = (
            common
            if model == "mlp"
            else {name: common[name] for name in common if name != "hidden"}
        )
        runs[label], _ = trained(
            folder / label, model, data, label_column=label, ignore_columns=(other,), **options
        )
    new = columns(ROWS, 1)
    return runs, written(folder / "new.csv", new), new


def training_table(ready):
    """As `ready`, with the table that the models were trained on."""
    runs, new, _ = ready
    return runs, new.replace("new.csv", "train.csv"), columns(ROWS, 0)


def scores(path, table):
    """What a model says of a table, by plain numpy: numbers are standardized, and each category has
    a column of its own.
    """
    saved = hpcai.load(path)
    known = {column["name"]: column for column in saved.encoding["columns"]}
    x = [(table[name] - known[name]["mean"]) / known[name]["deviation"] for name in "ab"]
    y = np.stack([*x, *(table["kind"] == kind for kind in known["kind"]["values"])], 1)
    layers = [name.partition(".")[0] for name in saved.parameters if name.endswith("weight")]
    for layer in layers:
        y = y @ saved.parameters[f"{layer}.weight"] + saved.parameters[f"{layer}.bias"]
        y = np.maximum(y, 0) if layer != layers[-1] else y
    return y


NAMES = np.array(["large", "medium", "small"])


def probabilities(path, table):
    e = np.exp(scores(path, table))
    return e / e.sum(1, keepdims=True)


def prices(path, table):
    label = hpcai.load(path).encoding["label"]
    return scores(path, table)[:, 0] * label["deviation"] + label["mean"]


def read(path):
    """The columns of a file of predictions, as text or numbers."""
    if path.suffix == ".npz":
        return dict(np.load(path))
    with open(path, newline="") as file:
        rows = (
            [*csv.DictReader(file)]
            if path.suffix == ".csv"
            else [json.loads(line) for line in file]
        )
    return {name: np.array([row[name] for row in rows]) for name in rows[0]}


@pytest.mark.parametrize("top", [0, 2, 9])
def test_top_names_the_most_probable_classes_in_order(ready, top):
    runs, new, table = ready
    p = probabilities(runs["size"], table)
    order = np.argsort(-p, 1)[:, :top]
    columns = predictions(runs["size"], new, top=top).columns
    assert (columns.pop("prediction") == NAMES[p.argmax(1)]).all()
    assert [*columns] == [
        f"{name}_{i + 1}" for i in range(min(top, 3)) for name in ("class", "probability")
    ]
    for i in range(order.shape[1]):
        assert (columns[f"class_{i + 1}"] == NAMES[order[:, i]]).all()
        assert np.allclose(
            columns[f"probability_{i + 1}"], np.take_along_axis(p, order, 1)[:, i], atol=1e-5
        )


def test_a_regression_target_is_in_the_unit_of_the_data(ready):
    runs, new, table = ready
    assert np.allclose(
        predictions(runs["price"], new).columns["prediction"],
        prices(runs["price"], table),
        rtol=1e-5,
    )


@pytest.mark.smoke
def test_rows_for_testing_have_the_numbers_that_they_have_in_the_table(ready, tmp_path):
    runs, new, table = training_table(ready)
    for label, expected in (
        ("size", probabilities(runs["size"], table).max(1)),
        ("price", prices(runs["price"], table)),
    ):
        columns = predictions(runs[label], new, top=int(label == "size"), rows="test").columns
        assert len(columns["row"]) == ROWS // 5
        assert (np.diff(columns["row"]) > 0).all()
        values = columns["probability_1" if label == "size" else "prediction"]
        assert np.allclose(values, expected[columns["row"] - 1], rtol=1e-4)
        for ending in ("csv", "jsonl", "npz"):
            assert (
                main(
                    [
                        runs[label],
                        "--data",
                        new,
                        "--rows",
                        "test",
                        "--output",
                        str(tmp_path / f"o.{ending}"),
                    ]
                )
                == 0
            )
            assert (read(tmp_path / f"o.{ending}")["row"].astype(int) == columns["row"]).all()


def judged(predicted, true):
    """Loss, accuracy and counts of some classes' probabilities."""
    codes = np.searchsorted(NAMES, true)
    confusion = [
        [int(((codes == i) & (predicted.argmax(1) == j)).sum()) for j in range(3)] for i in range(3)
    ]
    return (
        -np.log(predicted[np.arange(len(codes)), codes]).mean(),
        (predicted.argmax(1) == codes).mean(),
        confusion,
    )


@pytest.mark.parametrize("rows", ["all", "test"])
def test_metrics_of_classes_are_those_of_the_rows_asked_for(ready, tmp_path, capsys, rows):
    runs, new, table = ready if rows == "all" else training_table(ready)
    kept = (
        slice(None)
        if rows == "all"
        else predictions(runs["size"], new, rows="test").columns["row"] - 1
    )
    loss, accuracy, confusion = judged(
        probabilities(runs["size"], table)[kept], table["size"][kept]
    )
    assert (
        main(
            [
                runs["size"],
                "--data",
                new,
                "--rows",
                rows,
                "--summary",
                str(tmp_path / "made" / "s.json"),
            ]
        )
        == 0
    )
    summary = json.loads((tmp_path / "made" / "s.json").read_text())
    out = capsys.readouterr().out
    assert summary["test_loss"] == pytest.approx(loss, rel=1e-4)
    assert (summary["test_accuracy"], summary["confusion"]) == (accuracy, confusion)
    shown = [line.split() for line in out.splitlines()]
    for line in (
        ["loss", f"{loss:.4f}"],
        ["accuracy", f"{accuracy:.4f}"],
        ["true", "\\", "predicted", "0", "1", "2"],
    ):
        assert line in shown
    for i, name in enumerate(NAMES):  # rows of the matrix are the true classes
        assert [str(i), name, *map(str, confusion[i])] in shown
        support = sum(confusion[i])
        right = confusion[i][i]
        predicted = sum(row[i] for row in confusion)
        wrong = max((count, -j) for j, count in enumerate(confusion[i]) if j != i)
        figures = [
            f"{metric:.4f}"
            for metric in (right / predicted, right / support, 2 * right / (predicted + support))
        ]
        assert [name, *figures, str(support), NAMES[-wrong[1]], f"({wrong[0]})"] in shown


def test_regression_metrics_are_in_the_targets_unit(ready, tmp_path, capsys):
    runs, new, table = ready
    off = prices(runs["price"], table) - table["price"]
    spread = table["price"] - table["price"].mean()
    expected = {
        "mae": abs(off).mean(),
        "rmse": (off**2).mean() ** 0.5,
        "r2": 1 - (off**2).sum() / (spread**2).sum(),
    }
    assert main([runs["price"], "--data", new, "--summary", str(tmp_path / "s.json")]) == 0
    summary = json.loads((tmp_path / "s.json").read_text())
    shown = [line.split() for line in capsys.readouterr().out.splitlines()]
    for name, value in expected.items():
        assert summary[f"test_{name}"] == pytest.approx(value, rel=1e-3), name
        assert [name.upper(), f"{summary[f'test_{name}']:.4g}"] in shown
    assert any(line[:2] == ["rows", f"{ROWS}"] for line in shown)


@pytest.mark.parametrize("ending", ["csv", "jsonl", "npz"])
def test_a_file_has_the_same_as_memory(ready, tmp_path, capsys, ending):
    runs, new, _ = ready
    for label in runs:
        file = tmp_path / f"{label}.{ending}"
        columns = predictions(runs[label], new, top=2).columns
        assert main([runs[label], "--data", new, "--top", "2", "--output", str(file)]) == 0
        assert f"written        {file}" in capsys.readouterr().out
        cells = read(file)
        assert [*cells] == [*columns]
        for name, values in columns.items():
            if values.dtype.kind == "U" or ending == "npz":
                assert (cells[name] == values).all()
            else:  # texts have nine digits of a quantity, six of a probability
                digits = 9 if label == "price" else 6
                assert [float(cell) for cell in cells[name]] == [
                    float(f"{number:.{digits}g}") for number in values.tolist()
                ]


def test_unread_labels_give_no_metrics_and_may_be_invalid(ready, tmp_path, capsys):
    runs, new, table = ready
    wrong = written(tmp_path / "wrong.csv", table | {"size": np.repeat("huge", ROWS)})
    predicted = predictions(runs["size"], wrong, labels=False)
    assert (predicted.summary, predicted.rows) == ({}, ROWS)
    assert (
        predicted.columns["prediction"] == predictions(runs["size"], new).columns["prediction"]
    ).all()
    assert (
        main([runs["size"], "--data", wrong, "--no-labels", "--output", str(tmp_path / "o.csv")])
        == 0
    )
    assert "not judged" in capsys.readouterr().out
    assert (read(tmp_path / "o.csv")["prediction"] == predicted.columns["prediction"]).all()


def test_the_folder_of_data_is_where_a_name_is_looked_for(ready, tmp_path, monkeypatch):
    runs, new, _ = ready
    monkeypatch.chdir(tmp_path)
    folder, name = os.path.split(new)
    assert (
        main([runs["size"], "--data", f"csv:{name}", "--data-dir", folder, "--output", "o.csv"])
        == 0
    )
    assert (
        read(tmp_path / "o.csv")["prediction"]
        == predictions(runs["size"], new).columns["prediction"]
    ).all()


@pytest.mark.smoke
def test_the_picture_has_a_row_for_each_class_and_a_column_for_what_was_predicted(
    ready, tmp_path, monkeypatch
):
    figures = pytest.importorskip("matplotlib.figure")

    runs, new, table = ready
    drawn = []
    monkeypatch.setattr(figures.Figure, "savefig", lambda figure, *_, **__: drawn.append(figure))
    assert main([runs["size"], "--data", new, "--plot", str(tmp_path / "p.png")]) == 0
    confusion = np.array(judged(probabilities(runs["size"], table), table["size"])[2])
    axes = drawn[0].axes[0]
    assert np.allclose(axes.images[0].get_array(), confusion / confusion.sum(1, keepdims=True))
    assert (
        [artist.get_text() for artist in axes.get_yticklabels()]
        == [artist.get_text() for artist in axes.get_xticklabels()]
        == [*NAMES]
    )
    assert {tuple(map(int, artist.get_position())): artist.get_text() for artist in axes.texts} == {
        (j, i): str(count) for (i, j), count in np.ndenumerate(confusion) if count
    }


class Killed(BaseException):
    """As if the process were not there any more."""


def killed(monkeypatch, path, data, file, **options):
    """Predict until some parts are there, and end."""
    write = parts.FolderStore.write
    left = [3]

    def strike(self, part):
        left[0] -= 1
        if left[0] < 0:
            raise Killed
        write(self, part)

    with monkeypatch.context() as patched:
        patched.setattr(parts.FolderStore, "write", strike)
        with pytest.raises(Killed):
            predictions(path, data, output=file, **options)


@pytest.mark.parametrize("label", ["size", "price"])
def test_metrics_count_the_parts_of_an_earlier_start_too(ready, tmp_path, monkeypatch, label):
    runs, _, table = ready
    new = written(
        tmp_path / "new.csv", table | {"kind": np.where(np.arange(ROWS) < 9, "w", table["kind"])}
    )
    killed(monkeypatch, runs[label], new, tmp_path / "o.csv")
    predicted = predictions(runs[label], new, output=tmp_path / "o.csv")
    whole = predictions(runs[label], new)
    assert predicted[1:] == whole[1:]
    assert (predicted.unseen, predicted.rows) == ({"kind": ["w"]}, ROWS)


CHANGES = {
    "top": {"top": 1},
    "rows": {"rows": "test"},
    "labels": {"labels": False},
    "model": {},
    "data": {},
}


@pytest.mark.parametrize("change", CHANGES)
def test_a_restart_with_other_inputs_predicts_everything_again(
    ready, tmp_path, monkeypatch, change
):
    runs, _, table = training_table(ready) if change == "rows" else ready
    new = tmp_path / "new.csv"
    written(new, table)
    killed(monkeypatch, runs["size"], str(new), tmp_path / "o.csv")
    if change == "data":  # the rows in another order, which takes as many bytes
        before = os.stat(new)
        written(new, {name: column[::-1] for name, column in table.items()})
        os.utime(new, ns=(before.st_atime_ns, before.st_mtime_ns + 10**9))
        assert os.stat(new).st_size == before.st_size
    path = runs["price" if change == "model" else "size"]
    predicted, fresh = (
        predictions(path, str(new), output=tmp_path / name, **CHANGES[change])
        for name in ("o.csv", "fresh.csv")
    )
    assert predicted == fresh
    assert (tmp_path / "o.csv").read_bytes() == (tmp_path / "fresh.csv").read_bytes()


def test_unseen_categories_are_collected_from_all_parts(ready, tmp_path):
    runs, _, table = ready
    kind = table["kind"].astype("U5")
    kind[[3, ROWS // 2, ROWS - 1]] = "late", "oak", "elm"
    new = written(tmp_path / "new.csv", table | {"kind": kind})
    assert predictions(runs["size"], new).unseen == {"kind": ["elm", "late", "oak"]}
    assert predictions(runs["size"], new, output=tmp_path / "o.csv").unseen == {
        "kind": ["elm", "late", "oak"]
    }


def test_class_weights_count_in_the_loss_and_not_in_the_accuracy(tmp_path):
    x = np.random.default_rng(0).normal(size=(300, 3))
    y = (x[:, 0] + x[:, 1] > 0.5).astype(int)
    run = hpcai.fit(
        "softmax", (x, y), steps=30, lr=0.1, class_weights=[1.0, 4.0], run_dir=str(tmp_path / "run")
    )
    predicted = hpcai.predictions(str(tmp_path / "run"), (x, y))
    assert predicted.summary["test_accuracy"] == pytest.approx(
        (predicted.columns["prediction"] == y).mean()
    )
    scores = run.scores(x).astype(float)
    losses = np.log(np.exp(scores).sum(1)) - scores[np.arange(len(y)), y]
    assert predicted.summary["test_loss"] == pytest.approx(
        np.average(losses, weights=np.array([1.0, 4.0])[y]), rel=1e-5
    )
