"""Quantized checkpoints: smaller files that predict nearly as before, in integers, on any number of
ranks.
"""

import numpy as np
import pytest

import hpcai
from hpcai import run_threads
from hpcai.checkpoint import weights
from hpcai.errors import CheckpointError, DataError, NonFiniteError, UsageError
from hpcai.tools.inference import scores
from hpcai.tools.inference.engine import Engine, GenerationRequest
from hpcai.tools.inference.model import restore
from hpcai.tools.shrink.shrinking import smaller
from tests.support.serve.trained import GPT, on_mesh, text, trained

MODELS = {"mlp": {"hidden": (64, 32)}, "cnn": {"channels": (8, 16)}, "softmax": {}}


@pytest.fixture(scope="module", params=MODELS)
def digits(request, tmp_path_factory):
    return trained(
        tmp_path_factory.mktemp(request.param),
        request.param,
        "digits",
        epochs=3,
        **{"steps": None} | MODELS[request.param],
    )[0]


@pytest.fixture(scope="module")
def letters(tmp_path_factory):
    folder = tmp_path_factory.mktemp("gpt")
    data = text(folder)
    return trained(folder, "gpt", data, **GPT, hidden_width=96)[0], data


@pytest.mark.parametrize("calibration", ["min-max", "percentile", "mse"])
def test_a_model_of_8_bits_predicts_nearly_as_before(tmp_path, digits, calibration):
    done = smaller(
        digits, tmp_path / "small", {"quantize": "int8"}, data="digits", calibration=calibration
    )
    before, after = (stage.figures["test_accuracy"] for stage in done.stages)
    assert before > 0.5
    assert abs(before - after) < 0.02
    assert weights.read(done.path).identity["quantized"] == "int8"


def test_ranks_that_share_the_samples_find_the_same_levels(tmp_path, digits):
    alone = weights.read(
        smaller(digits, tmp_path / "one", {"quantize": "int8"}, data="digits").path
    ).arrays
    done = run_threads(
        3,
        lambda comm: smaller(
            digits, tmp_path / "three", {"quantize": "int8"}, data="digits", comm=comm
        ),
    )
    together = weights.read(done[0].path).arrays
    assert {name: x.tobytes() for name, x in alone.items()} == {
        name: x.tobytes() for name, x in together.items()
    }


@pytest.mark.parametrize(("form", "least"), [("int8", 0.5), ("int4", 0.3)])
def test_a_gpt_predicts_and_continues_texts(tmp_path, letters, form, least):
    path, data = letters
    done = smaller(path, tmp_path / "small", {"quantize": form}, data=data)
    before, after = (stage.figures["test_loss"] for stage in done.stages)
    assert abs(before - after) < 0.01 * before
    assert done.stages[1].stored < least * done.stages[0].stored


@pytest.mark.parametrize("form", ["int8", "int4"])
def test_the_engine_continues_a_text_with_the_scores_of_the_layers(tmp_path, letters, form):
    """Engine and layers multiply by the same functions; a context of 8 tokens is computed in one
    pass, and one by one.
    """
    path, data = letters
    restored = restore(smaller(path, tmp_path / "small", {"quantize": form}, data=data).path)
    x = np.random.default_rng(0).integers(97, 123, (1, 8))
    expected = scores.scores(restored, x).astype(np.float64)
    expected -= np.log(np.exp(expected).sum(1, keepdims=True))
    engine = Engine(restored, slots=1)
    for length in range(1, 9):
        engine.submit(length, GenerationRequest(tuple(x[0, :length].tolist()), 1))
        (output,) = engine.step()
        # a tie may round to the level beside
        assert output.logprob == pytest.approx(expected[length - 1].max(), abs=2e-3)


@pytest.mark.parametrize("name", ["int8", "int4:32"])
@pytest.mark.parametrize("model", ["mlp", "cnn", "gpt"])
def test_the_small_model_is_the_one_that_was_trained(tmp_path, letters, model, name):
    """Its scales need no samples, and its loss is that which the run reported for rounded numbers."""
    data, how = (
        (letters[1], GPT | {"tied": True})
        if model == "gpt"
        else ("digits", {"steps": 20} | MODELS[model])
    )
    path, run = trained(tmp_path, model, data, quantize=name, **how)
    form = name[:4]
    small = smaller(path, tmp_path / "small", {"quantize": form}).path
    actual = hpcai.predictions(small, data, rows="test").summary["test_loss"]
    assert actual == pytest.approx(run.summary["test_loss"], rel=1e-4)
    assert actual != pytest.approx(
        hpcai.predictions(path, data, rows="test").summary["test_loss"], rel=1e-6
    )
    if form == "int4":
        assert weights.read(small).identity["group"] == 32
    other = {"group": 64} if form == "int4" else {"calibration": "mse"}
    anew = smaller(path, tmp_path / "anew", {"quantize": form}, data=data, **other)
    assert "as trained" not in anew.stages[-1].said[0]


@pytest.mark.parametrize(
    ("form", "tied"),
    [("int8", False), ("int4:32", False), ("int4:64", False), ("int8", True), ("int4:32", True)],
)
def test_ranks_that_divide_a_quantised_model_compute_the_same(tmp_path, letters, form, tied):
    """Ranks of tp=2 have 48 of the 96 inputs of a product, and those of tp=4 have 24: some have
    parts of several scales.
    """
    path, data = letters
    if tied:  # then the first stage and the last one have the embedding
        path = trained(tmp_path, "gpt", data, **GPT, hidden_width=96, tied=True, quantize=form)[0]
    options = {"group": form[5:]} if form != "int8" else {}
    done = smaller(path, tmp_path / "small", {"quantize": form[:4]}, data=data, **options)
    x = np.random.default_rng(0).integers(97, 123, (3, 8))

    def computed(mesh):
        restored = restore(done.path, mesh)
        actual = scores.scores(restored, x)
        engine = Engine(restored, slots=1)
        engine.submit(0, GenerationRequest(tuple(x[0].tolist()), 1))
        outputs = []
        while engine.busy:
            outputs += engine.step()
        return actual, outputs[0].logprob

    ((expected, logprob),) = on_mesh("dp=1", computed)
    for axes in ("tp=2", "pp=2", "tp=4", "tp=2,pp=2"):
        for actual, other in on_mesh(axes, computed):
            np.testing.assert_allclose(actual, expected, rtol=0, atol=2e-3, err_msg=axes)
            assert other == pytest.approx(logprob, abs=2e-3)


def test_load_gives_the_weights_that_the_levels_stand_for(tmp_path, digits):
    done = smaller(digits, tmp_path / "small", {"quantize": "int4"})
    before = hpcai.load(digits).parameters
    after = hpcai.load(done.path).parameters
    assert before.keys() == after.keys()
    for name, x in before.items():
        # 7 levels, of which the last may be cut off
        assert np.abs(x - after[name]).max() <= np.abs(x).max() / 6


def test_a_quantised_model_is_neither_trained_nor_shrunk(tmp_path, digits):
    done = smaller(digits, tmp_path / "small", {"quantize": "int4"})
    with pytest.raises(
        CheckpointError,
        match=rf"a model of int4, which cannot be made smaller; give {digits}/checkpoints/step-\d+$",
    ):
        smaller(done.path, tmp_path / "again", {"prune": 0.5})
    for option in ("weights", "resume"):
        with pytest.raises(
            CheckpointError, match="has a model of int4, which cannot be trained further"
        ):
            hpcai.fit(
                "softmax",
                "digits",
                steps=1,
                **{option: done.path, "run_dir": str(tmp_path / option)},
            )


@pytest.mark.parametrize("method", [{"quantize": "int8"}, {"structured": 0.5}])
def test_samples_that_teach_nothing_are_refused_in_words(tmp_path, method):
    """Warnings of numpy fail the test."""
    x = np.random.default_rng(0).normal(size=(40, 6)).astype(np.float32)
    y = np.arange(40) % 3
    path, _ = trained(tmp_path, "mlp", (x, y), hidden=(8,))
    for rows in (0, 1):
        np.savez(tmp_path / "few.npz", x=x[:rows], y=y[:rows])
        with pytest.raises(DataError, match="has no training rows"):
            smaller(path, tmp_path / "small", method, data=f"npz:{tmp_path}/few.npz")
    np.savez(tmp_path / "huge.npz", x=x * np.float32(1e30), y=y)
    if "structured" in method:
        with pytest.raises(NonFiniteError, match="samples of --data"):
            smaller(path, tmp_path / "small", method, data=f"npz:{tmp_path}/huge.npz")


def test_wrong_calls_are_refused_and_write_nothing(tmp_path, letters):
    path, _ = letters
    for methods, message in (
        ({"quantize": "int8"}, "give --data"),
        ({"quantize": "int5"}, "--quantize: expected one of int8, int4"),
        ({"quantize": "int4", "prune": 0.5}, "--quantize comes last"),
    ):
        with pytest.raises(UsageError, match=message):
            smaller(path, tmp_path / "bad", methods)
    stored = weights.read(path)
    stored.arrays["head.token"][0, 0] = np.inf
    weights.write(stored, tmp_path / "broken")
    with pytest.raises(NonFiniteError, match=r"NaN or infinity in head\.token"):
        smaller(str(tmp_path / "broken"), tmp_path / "bad", {"quantize": "int4"})
    assert [entry.name for entry in tmp_path.iterdir()] == ["broken"]
