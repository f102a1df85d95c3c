"""Each option of hpcai.shrink has its effect: what is left of a small mlp is what plain numpy says."""

import itertools

import numpy as np
import pytest

import hpcai
from hpcai.checkpoint import weights
from hpcai.tools.shrink.cli import main
from hpcai.tools.shrink.shrinking import smaller
from tests.support.registry.checkpoints import IDENTITY, INPUTS

SIZES = (6, 160, 12, 3)
"""The first matrix has small weights, so that all weights ranked together are not those of each
matrix.
"""


@pytest.fixture(scope="module")
def ready(tmp_path_factory):
    """A run's folder, its arrays, and data of 90 rows for training, some of which are far out: more
    than one part of 64.
    """
    folder = tmp_path_factory.mktemp("ready")
    rng = np.random.default_rng(0)
    arrays = {}
    for i, (rows, columns) in enumerate(itertools.pairwise(SIZES), 1):
        arrays[f"linear{i}.weight"] = (rng.standard_normal((rows, columns)) * i / 10).astype(
            np.float32
        )
        arrays[f"linear{i}.bias"] = (rng.standard_normal(columns) / 10).astype(np.float32)
    identity = IDENTITY | {"hidden": [160, 12], "validation": None}
    encoding = {"label": {"kind": "classes", "values": [0, 1, 2]}}
    inputs = INPUTS | {"shape": [6], "classes": 3}
    weights.write(weights.Weights(arrays, identity, inputs, encoding=encoding), folder / "run")
    x = rng.uniform(-1, 1, (120, 6)).astype(np.float32)
    y = rng.integers(0, 3, 120)
    x[40, 2] = 30.0
    np.savez(folder / "data.npz", x_train=x[:90], y_train=y[:90], x_test=x[90:], y_test=y[90:])
    return str(folder / "run"), arrays, f"npz:{folder / 'data.npz'}", (x, y)


def left(ready, folder, methods, data=False, **options):
    """The arrays of the smaller model."""
    shrunk = smaller(ready[0], folder / "small", methods, data=ready[2] if data else "", **options)
    return hpcai.load(shrunk.path).parameters


MATRICES = [f"linear{i}.weight" for i in (1, 2, 3)]


@pytest.mark.parametrize(
    ("options", "groups"),
    [
        ({}, [MATRICES]),
        ({"prune_ranking": "layer"}, [[name] for name in MATRICES]),
        ({"prune_arrays": ("*2.weight",)}, [["linear2.weight"]]),
        (
            {"prune_arrays": ("linear1.weight", "linear3.weight")},
            [["linear1.weight", "linear3.weight"]],
        ),
    ],
    ids=str,
)
def test_the_smallest_weights_are_0_among_those_that_the_options_name(
    tmp_path, ready, options, groups
):
    after = left(ready, tmp_path, {"prune": 0.25}, **options)
    before = ready[1]
    for group in groups:
        sizes = np.sort(np.concatenate([abs(before[name]).ravel() for name in group]))
        bound = sizes[len(sizes) // 4 - 1]
        for name in group:
            assert np.array_equal(
                after[name], np.where(abs(before[name]) <= bound, 0, before[name])
            )
    for name in before.keys() - {array for group in groups for array in group}:
        assert np.array_equal(after[name], before[name])


def kept(scores, fraction):
    """The units that stay, in their order."""
    return np.sort(np.argsort(-scores, kind="stable")[: round((1 - fraction) * len(scores))])


def magnitudes(arrays, i):
    """The sum of squares of all weights of each unit after matrix i: those that make it, and those
    that read it.
    """
    incoming = arrays[f"linear{i}.weight"]
    read = arrays[f"linear{i + 1}.weight"]
    return (
        (incoming.astype(float) ** 2).sum(0)
        + arrays[f"linear{i}.bias"] ** 2.0
        + (read.astype(float) ** 2).sum(1)
    )


def without(arrays, first, second):
    """The arrays with only these units of the hidden layers."""
    masked = dict(arrays)
    for i, units in ((1, first), (2, second)):
        masked[f"linear{i}.weight"], masked[f"linear{i}.bias"] = (
            masked[f"linear{i}.weight"][:, units],
            masked[f"linear{i}.bias"][units],
        )
        masked[f"linear{i + 1}.weight"] = masked[f"linear{i + 1}.weight"][units]
    return masked


@pytest.mark.parametrize(
    ("fraction", "options", "sizes"),
    [
        (0.25, {}, (120, 9)),
        (0.25, {"multiple_of": 7}, (126, 7)),  # 120 and 9 are none; 14 are more than there are
        (0.5, {"structured_layers": ("linear2",)}, (160, 6)),
        (0.5, {"structured_layers": ("*1",)}, (80, 12)),
    ],
    ids=str,
)
def test_the_least_units_go_from_the_layers_that_the_options_name(
    tmp_path, ready, fraction, options, sizes
):
    after = left(ready, tmp_path, {"structured": fraction}, **options)
    before = ready[1]
    units = [np.sort(np.argsort(-magnitudes(before, i))[:size]) for i, size in enumerate(sizes, 1)]
    expected = without(before, *units)
    assert {name: array.shape for name, array in after.items()} == {
        name: array.shape for name, array in expected.items()
    }
    assert all(np.array_equal(after[name], expected[name]) for name in expected)


def passed(arrays, x):
    """What each layer takes and gives, with ReLU between."""
    taken = [x.astype(float)]
    for i in (1, 2, 3):
        y = taken[-1] @ arrays[f"linear{i}.weight"] + arrays[f"linear{i}.bias"]
        taken.append(np.maximum(y, 0) if i < 3 else y)
    return taken


def taylor(arrays, x, y):
    """(weight times gradient of the loss, summed over what makes a unit) squared."""
    taken = passed(arrays, x)
    e = np.exp(taken[3] - taken[3].max(1, keepdims=True))
    dy = e / e.sum(1, keepdims=True) - np.eye(3)[y]
    scores = []
    for i in (3, 2, 1):
        if i < 3:
            dy = dy * (taken[i] > 0)
            weight = arrays[f"linear{i}.weight"]
            bias = arrays[f"linear{i}.bias"]
            scores.append(((weight * (taken[i - 1].T @ dy)).sum(0) + bias * dy.sum(0)) ** 2)
        dy = dy @ arrays[f"linear{i}.weight"].T
    return scores[::-1]


def activation(arrays, x, y):
    """The variance of a unit's output, times the squares of the weights that read it."""
    taken = passed(arrays, x)
    return [
        taken[i].var(0) * (arrays[f"linear{i + 1}.weight"].astype(float) ** 2).sum(1)
        for i in (1, 2)
    ]


@pytest.mark.parametrize("measure", [taylor, activation])
def test_importance_is_measured_on_all_parts_of_the_samples(tmp_path, ready, measure):
    (x, y), before = ready[3], ready[1]
    parts = [measure(before, x[begin:end], y[begin:end]) for begin, end in ((0, 64), (64, 90))]
    scores = [sum(part[i] for part in parts) for i in (0, 1)]
    after = left(ready, tmp_path, {"structured": 0.25}, data=True, importance=measure.__name__)
    first, second = (kept(score, 0.25) for score in scores)
    # matrices after them are refitted
    assert np.array_equal(after["linear1.weight"], before["linear1.weight"][:, first])
    assert np.array_equal(after["linear2.bias"].shape, second.shape)
    other = [kept(magnitudes(before, i), 0.25) for i in (1, 2)]
    assert not np.array_equal(first, other[0])


@pytest.mark.parametrize(
    ("form", "options", "group"),
    [("int8", {}, 160), ("int4", {}, 64), ("int4", {"group": 32}, 32)],
    ids=str,
)
def test_weights_are_rounded_to_levels_of_their_group(tmp_path, ready, form, options, group):
    after = left(ready, tmp_path, {"quantize": form}, data=form == "int8", **options)
    before = ready[1]["linear2.weight"]
    most = {"int8": 255, "int4": 15}[form]
    for begin in range(0, 160, group):
        some = after["linear2.weight"][begin : begin + group]
        were = before[begin : begin + group]
        assert max(len(np.unique(column)) for column in some.T) <= most
        for column, was in zip(some.T, were.T, strict=True):
            scale = np.diff(np.unique(column)).min()
            assert np.allclose(column / scale, np.rint(column / scale), atol=1e-3)
            assert abs(column - was).max() <= abs(was).max() * 0.6  # the largest may be cut off
    if form == "int4" and group == 32:
        assert max(len(np.unique(column)) for column in after["linear2.weight"][:64].T) > 15


def test_the_range_of_activations_follows_the_calibration_option(tmp_path, ready):
    """Of 540 numbers one is 30, the others lie within 1: the whole range, or what the mean of
    squares prefers.
    """
    x = ready[3][0][:90]
    scales = {}
    for way in ("min-max", "percentile", "mse"):
        done = smaller(
            ready[0], tmp_path / way, {"quantize": "int8"}, data=ready[2], calibration=way
        )
        scales[way], zero = weights.read(done.path).arrays["linear1.weight.inputs"]
        assert zero == pytest.approx(-x.min() / scales[way], abs=1)
        assert f"inputs by {way}" in done.stages[1].said[0]
    assert scales["min-max"] == pytest.approx((x.max() - x.min()) / 255, rel=0.01)
    assert scales["mse"] <= scales["min-max"]


def test_teaching_is_training_with_the_same_options(tmp_path, ready):
    run, _, data, _ = ready
    options = {"temperature": 3.0, "teacher_weight": 0.25}
    after = left(
        ready, tmp_path, [("prune", 0.5), ("teacher", run)], data=True, finetune=3, **options
    )
    first = smaller(run, tmp_path / "pruned", {"prune": 0.5})
    training = {
        "hidden": (160, 12),
        "batch": 8,
        "epochs": 3,
        "lr_schedule": "cosine",
        "prune": "keep",
    }
    again = hpcai.fit(
        "mlp",
        data,
        weights=first.path,
        teacher=run,
        run_dir=str(tmp_path / "again"),
        **training,
        **options,
    ).parameters
    assert all(np.array_equal(after[name], again[name]) for name in again)
    assert not np.array_equal(after["linear3.bias"], ready[1]["linear3.bias"])


@pytest.mark.smoke
def test_the_command_prints_the_figures_of_the_test_rows_before_and_after(tmp_path, ready, capsys):
    run, arrays, data, (x, y) = ready
    chosen = [
        "--structured",
        "0.5",
        "--structured-layers",
        "linear2",
        "--prune",
        "0.5",
        "--prune-ranking",
        "layer",
    ]
    assert main([run, "--output", str(tmp_path / "small"), "--data", data, *chosen]) == 0
    out = capsys.readouterr().out
    for name, path in (("checkpoint", run), ("prune 0.5", str(tmp_path / "small"))):
        parameters = hpcai.load(path).parameters
        scores = passed(parameters, x[90:])[3]
        loss = (np.log(np.exp(scores).sum(1)) - scores[np.arange(30), y[90:]]).mean()
        right = (scores.argmax(1) == y[90:]).mean()
        lines = out[out.index(f"  {name} ") :].splitlines()
        assert f"{sum(array.size for array in parameters.values()):,} parameters" in lines[0]
        assert lines[1].strip() == f"accuracy {right:.4f}, loss {loss:.4f}"
    places = [
        out.index(f"  {name} ") for name in ("checkpoint", "structured 0.5", "prune 0.5", "written")
    ]
    assert places == sorted(places)
    assert (
        arrays["linear2.weight"].shape[1]
        == 2 * hpcai.load(str(tmp_path / "small")).parameters["linear2.weight"].shape[1]
    )
