"""Checkpoints become smaller ones: methods in order, files that are whole or absent, errors of one
line.
"""

import numpy as np
import pytest

import hpcai
from hpcai import run_threads
from hpcai.checkpoint import weights
from hpcai.errors import NonFiniteError, UsageError
from hpcai.tools.shrink.shrinking import smaller
from tests.support.serve.trained import points, trained


@pytest.fixture(scope="module")
def ready(tmp_path_factory):
    path, stored = trained(
        tmp_path_factory.mktemp("ready"), "mlp", points(), hidden=(16, 8), epochs=20
    )
    return path, stored


def test_the_result_is_a_checkpoint_as_any_other(tmp_path, ready):
    path, stored = ready
    done = smaller(path, tmp_path / "small", {"prune": 0.5})
    assert [stage.name for stage in done.stages] == ["", "prune 0.5"]
    arrays = hpcai.load(done.path).parameters
    assert {name: array.shape for name, array in arrays.items()} == {
        k: x.shape for k, x in stored.parameters.items()
    }
    matrices = [name for name in arrays if name.endswith("weight")]
    assert (
        sum((arrays[name] == 0).sum() for name in matrices)
        == sum(arrays[name].size for name in matrices) // 2
    )
    x = np.random.default_rng(0).standard_normal((5, 2))
    assert set(hpcai.predictions(done.path, x).columns["prediction"]) <= {"ash", "elm", "oak"}
    further = hpcai.fit(
        "mlp",
        points(),
        hidden=(16, 8),
        steps=1,
        weights=done.path,
        run_dir=str(tmp_path / "further"),
    )
    assert further.summary["steps"] == 1


def test_methods_are_applied_in_order_on_any_number_of_ranks(tmp_path, ready):
    steps = [("prune", 0.25), ("prune", 0.75)]
    alone = smaller(ready[0], tmp_path / "one", steps)
    together = run_threads(3, lambda comm: smaller(ready[0], tmp_path / "three", steps, comm=comm))
    assert together == [together[0]] * 3
    assert [stage.figures for stage in together[0].stages] == [
        stage.figures for stage in alone.stages
    ]
    first, second = (hpcai.load(done.path).parameters for done in (alone, together[0]))
    assert all((first[name] == second[name]).all() for name in first)


@pytest.mark.parametrize("left", [1, 2, 3])
def test_so_many_of_four_weights_of_an_output_are_left(tmp_path, ready, left):
    done = run_threads(
        2, lambda comm: smaller(ready[0], tmp_path / "small", {"prune": f"{left}:4"}, comm=comm)
    )[0]
    arrays = hpcai.load(done.path).parameters
    for name in ("linear2.weight", "linear3.weight"):
        before, after = (of[name].T.reshape(-1, 4) for of in (ready[1].parameters, arrays))
        assert ((after != 0).sum(1) == left).all()
        np.testing.assert_array_equal(
            np.sort(abs(after))[:, -left:], np.sort(abs(before))[:, -left:]
        )
    assert done.stages[1].name == f"prune {left}:4"


def test_zeros_take_a_bit_each_in_the_file(tmp_path):
    wide, _ = trained(tmp_path, "mlp", points(), hidden=(200, 200))
    sizes = [
        entry.stored
        for entry in smaller(wide, tmp_path / "small", [("prune", "2:4"), ("prune", 0.9)]).stages
    ]
    assert [round(size / sizes[0], 2) for size in sizes] == [1, 0.54, 0.14]
    file = sum(entry.stat().st_size for entry in (tmp_path / "small").rglob("*.safetensors"))
    assert sizes[2] <= file < sizes[2] + 4200


@pytest.mark.parametrize(
    ("methods", "options", "message"),
    [
        (
            {"prune": 1.5},
            {},
            "--prune: expected a number above 0 below 1, or a pattern N:M such as 2:4, got 1.5",
        ),
        ({"prune": "4:2"}, {}, "--prune: expected a number above 0 below 1"),
        ({"prune": "2:4"}, {"prune_arrays": "*.bias"}, "linear1.bias multiplies no inputs"),
        ({"prune": 0.5}, {"prune_arrays": "conv*"}, "no array of the model is called conv*"),
        ({"prun": 0.5}, {}, "is prune meant"),
        ({}, {}, "give --prune"),
        ({"prune": 0.5}, {"color": 1}, "--color is for no method"),
    ],
)
def test_a_wrong_call_is_refused_and_nothing_is_written(tmp_path, ready, methods, options, message):
    with pytest.raises(UsageError, match="(?s).*" + message.replace("*", r"\*")):
        smaller(ready[0], tmp_path / "bad", methods, **options)
    assert not [*tmp_path.iterdir()]


def test_a_model_with_nan_is_refused(tmp_path, ready):
    stored = weights.read(ready[0])
    stored.arrays["linear2.weight"][0, 0] = np.nan
    weights.write(stored, tmp_path / "broken")
    with pytest.raises(NonFiniteError, match=r"has NaN or infinity in linear2\.weight"):
        smaller(str(tmp_path / "broken"), tmp_path / "bad", {"prune": 0.5})
    assert [entry.name for entry in tmp_path.iterdir()] == ["broken"]


def test_buffers_and_frozen_parameters_stay(tmp_path, ready):
    path, _ = ready
    untrained = {"module.norm.running_mean": np.arange(3, dtype=np.float32)}
    source = weights.write(weights.read(path)._replace(untrained=untrained), tmp_path / "source")
    done = smaller(source, tmp_path / "small", {"prune": 0.5})
    np.testing.assert_equal(dict(weights.read(done.path).untrained), untrained)


def test_a_finished_model_stays_if_its_output_is_taken_meanwhile(tmp_path, ready):
    output = tmp_path / "small"

    def second_job(stage):
        """It has the same process id, as the jobs in two containers have."""
        if stage.name:
            smaller(ready[0], output, {"prune": 0.25})

    with pytest.raises(OSError, match="The finished result is in") as caught:
        smaller(ready[0], output, {"prune": 0.75}, on_stage=second_job)
    (kept,) = tmp_path.glob(".small-*")
    assert str(kept) in str(caught.value)
    kept.rename(tmp_path / "other")
    for name, zeros in (("small", 0.25), ("other", 0.75)):
        arrays = hpcai.load(str(tmp_path / name)).parameters
        matrices = np.concatenate([x.ravel() for key, x in arrays.items() if "weight" in key])
        assert (matrices == 0).mean() == pytest.approx(zeros, abs=0.02)
