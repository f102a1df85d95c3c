"""The same samples train the same model, whichever way they are given, and with the same part held
out.
"""

import numpy as np
import pytest

import hpcai
from hpcai import data
from hpcai.data import dataset, sources, validation
from hpcai.data.language import text

pytestmark = pytest.mark.usefixtures("clean_environment")
RNG = np.random.default_rng(0)
X = RNG.normal(size=(150, 6)).astype(np.float32)
Y = RNG.integers(0, 3, 150)
TEST = slice(120, 150)


class Handed:
    """Hands out samples itself."""

    def __init__(self, part):
        self.x = X[part]
        self.y = Y[part]

    def __len__(self):
        return len(self.x)

    def take(self, index):
        return self.x[index], self.y[index]


def npz(folder, **arrays):
    np.savez(folder / "data.npz", **arrays)
    return f"npz:{folder / 'data.npz'}"


PARTS = {
    "arrays": lambda folder: (X[:120], Y[:120], X[TEST], Y[TEST]),
    "texts": lambda folder: (
        X[:120],
        np.array([*"abc"])[Y[:120]],
        X[TEST],
        np.array([*"abc"])[Y[TEST]],
    ),
    "a data set": lambda folder: data.from_arrays(X[:120], Y[:120], X[TEST], Y[TEST]),
    "a function": lambda folder: lambda: (X[:120], Y[:120], X[TEST], Y[TEST]),
    "a file": lambda folder: npz(
        folder, x_train=X[:120], y_train=Y[:120], x_test=X[TEST], y_test=Y[TEST]
    ),
    "objects": lambda folder: data.from_samples(Handed(slice(0, 120)), Handed(TEST), classes=3),
}
WHOLE = {"arrays": lambda folder: (X, Y), "a file": lambda folder: npz(folder, x=X, y=Y)}


def trained(folder, samples, **options):
    folder.mkdir()
    run = hpcai.fit(
        "softmax",
        samples(folder),
        epochs=2,
        batch=32,
        lr=0.05,
        run_dir=str(folder / "run"),
        **options,
    )
    names = ("test_loss", "test_accuracy", "validation_loss")
    return run.parameters, {name: run.history[-1].get(name) for name in names}, run.summary["steps"]


@pytest.mark.parametrize("ways", [PARTS, WHOLE], ids=["parts", "whole"])
def test_every_way_to_give_samples_trains_the_same(tmp_path, ways):
    results = {name: trained(tmp_path / name, samples) for name, samples in ways.items()}
    for name, (parameters, figures, steps) in results.items():
        assert steps == 8
        assert figures == results["arrays"][1], name
        assert all(
            np.array_equal(parameters[key], results["arrays"][0][key]) for key in parameters
        ), name
    held = {
        name: trained(tmp_path / f"{name} held", samples, validation=0.25)
        for name, samples in ways.items()
        if name != "objects"
    }
    for name, (parameters, figures, steps) in held.items():
        assert steps == 6  # 90 samples are left
        assert figures == held["arrays"][1], name
        assert figures["validation_loss"] is not None
        assert all(np.array_equal(parameters[key], held["arrays"][0][key]) for key in parameters), (
            name
        )
    assert not np.array_equal(
        held["arrays"][0]["linear1.bias"], results["arrays"][0]["linear1.bias"]
    )


def test_figures_are_of_the_rows_for_testing_and_for_validation(tmp_path):
    """The losses by plain numpy, of samples that are given apart."""
    theirs = (X[90:120], Y[90:120])
    samples = data.from_arrays(X[:90], Y[:90], X[TEST], Y[TEST], validation=theirs)
    run = hpcai.fit("softmax", samples, epochs=2, batch=32, lr=0.05, run_dir=str(tmp_path))
    for name, x, y in (("test", X[TEST], Y[TEST]), ("validation", *theirs)):
        scores = run.scores(x).astype(float)
        loss = np.log(np.exp(scores).sum(1)) - scores[np.arange(30), y]
        assert run.history[-1][f"{name}_loss"] == pytest.approx(loss.mean(), rel=1e-5)
        assert run.history[-1][f"{name}_accuracy"] == (scores.argmax(1) == y).mean()


@pytest.mark.parametrize("kind", ["arrays", "a table"])
def test_classes_are_in_the_order_of_their_numbers_not_of_their_digits(tmp_path, kind):
    """Weights in the order of the labels are those by label, and each class is predicted by its own
    name.
    """
    names = np.array([2, 10, 1, 33])
    y = names[np.arange(200) % 4]
    x = (np.eye(4)[np.arange(200) % 4] + 0.01 * RNG.normal(size=(200, 4))).round(4)
    samples = (x, y)
    more = {}
    if kind == "a table":
        lines = (",".join(map(str, [*row, label])) for row, label in zip(x, y, strict=True))
        (tmp_path / "t.csv").write_text("\n".join(["a,b,c,d,label", *lines]) + "\n")
        samples = f"csv:{tmp_path / 't.csv'}"
        more = {"label_column": "label", "task": "classification"}
    options = {"epochs": 20, "batch": 40, "lr": 0.1} | more
    runs = [
        hpcai.fit(
            "softmax", samples, class_weights=weights, run_dir=str(tmp_path / str(i)), **options
        )
        for i, weights in enumerate([(1.0, 2.0, 3.0, 4.0), {"10": 3, "33": 4, "1": 1, "2": 2}])
    ]
    assert all(
        np.array_equal(array, runs[1].parameters[name])
        for name, array in runs[0].parameters.items()
    )
    assert [entry["name"] for entry in runs[0].summary["classes"]] == ["1", "2", "10", "33"]
    assert (
        hpcai.predictions(str(tmp_path / "0"), x if kind == "arrays" else samples)
        .columns["prediction"]
        .astype(int)
        == y
    ).all()


def test_the_commonest_label_is_that_of_all_parts(monkeypatch):
    """In each part another label is as common or commoner."""
    y = np.array([0, 0, 0, 2, 2, 1, 1, 1, 2, 2])
    x = np.zeros((10, 1))
    loaded = data.from_arrays(x, y, x, np.array([2, 2, 2, 0, 1, 1, 1, 1, 1, 1]))
    monkeypatch.setattr("hpcai.data.dataset._COUNT_STEP", 5)
    assert dataset.constant_score(loaded) == 0.3


@pytest.mark.parametrize("model", ["mlp", "gpt"])
def test_all_samples_are_predicted_whatever_fits_at_a_time(tmp_path, monkeypatch, model):
    samples = (X, Y)
    x = RNG.normal(size=(23, 6)).astype(np.float32)
    options = {"hidden": (5,)}
    if model == "gpt":
        (tmp_path / "t").write_bytes(bytes(RNG.integers(97, 123, 900, np.uint8)))
        samples = f"text:{tmp_path / 't'}"
        x = RNG.integers(97, 123, (23, 8))
        options = {"layers": 1, "width": 8, "heads": 2, "context": 8}
    run = hpcai.fit(model, samples, steps=5, run_dir=str(tmp_path / "run"), **options)
    each = np.concatenate([run.scores(sample[None]) for sample in x])
    for most in (7, 23, 100):
        monkeypatch.setattr("hpcai.parallel.predictor.BATCH_SIZE", most)
        assert np.allclose(run.scores(x), each, atol=1e-5)
        if model == "mlp":
            assert (run.predict(x) == each.argmax(1)).all()


TABLE = {"label": "size", "ignore": ("skip",), "categorical": ("kind",)}


@pytest.mark.parametrize("impute", [None, "mean"])
@pytest.mark.parametrize("held", [None, 0.25])
def test_a_table_with_all_options_is_measured_on_its_training_rows(tmp_path, impute, held):
    """Its numbers have the mean 0 and the deviation 1 there, and there alone; `c` is twice `a` in
    all rows.
    """
    rng = np.random.default_rng(3)
    a = rng.normal(5, 3, 100).round(3)
    kind = rng.integers(0, 3, 100)
    size = rng.integers(0, 2, 100)
    gone = (rng.random(100) < 0.2) & (impute is not None)
    cells = zip(np.where(gone, "", a.astype(str)), kind, size, 2 * a, range(100), strict=True)
    rows = (f"{first},{'zxy'[k]},{'ML'[s]},{twice:.3f},{i}" for first, k, s, twice, i in cells)
    (tmp_path / "t.csv").write_text("\n".join(["a,kind,size,c,skip", *rows]) + "\n")
    loaded = sources.load(
        f"csv:{tmp_path / 't.csv'}",
        None,
        **TABLE,
        impute=impute,
        validation=held and validation.Validation(held, 0),
    )
    parts = {"train": loaded.x_train, "test": loaded.x_test} | (
        {"validation": loaded.x_validation} if held else {}
    )
    assert {name: len(x) for name, x in parts.items()} == (
        {"train": 60, "test": 20, "validation": 20} if held else {"train": 80, "test": 20}
    )
    columns = {column["name"]: column for column in loaded.encoding["columns"]}
    assert [*columns] == ["a", "c", "kind"]
    assert columns["kind"]["values"] == [*"xyz"]
    numbers = loaded.x_train[:, :2]
    assert np.allclose(numbers.mean(0), 0, atol=1e-5)
    assert np.allclose(numbers.std(0), 1, atol=1e-5)
    others = np.concatenate([x for name, x in parts.items() if name != "train"])
    assert not np.allclose(others[:, :2].mean(0), 0, atol=1e-3)
    if impute:
        assert (np.concatenate([numbers[:, 0], others[:, 0]]) == 0).sum() == gone.sum()
    else:
        assert np.allclose(numbers[:, 0], numbers[:, 1], atol=1e-4)
        assert np.allclose(others[:, 0], others[:, 1], atol=1e-4)
    assert loaded.class_names == ["L", "M"]


def test_bytes_a_token_are_those_of_the_text_for_testing(tmp_path):
    """There each token has two bytes, and before it one."""
    pairs = text.BYTES._replace(encode=lambda text: [97] * len(text.replace("bb", "b")))
    (tmp_path / "t").write_bytes(b"a" * 900 + b"b" * 100)
    loaded = text.load(tmp_path / "t", 8, pairs)
    assert (len(loaded.x_train), len(loaded.x_test), loaded.bytes_a_token) == (900, 50, 2.0)
