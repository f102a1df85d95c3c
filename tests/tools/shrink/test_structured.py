"""Removing units gives a smaller dense model with the function of the masked one, of which it is a
checkpoint like any other.
"""

import itertools

import numpy as np
import pytest

from hpcai import fit, run_threads
from hpcai.checkpoint import weights
from hpcai.errors import UsageError
from hpcai.tools.inference.engine import Engine, GenerationRequest
from hpcai.tools.inference.model import restore
from hpcai.tools.inference.scores import scores
from hpcai.tools.shrink.shrinking import smaller
from tests.support.serve.trained import GPT, on_mesh, points, text, trained

RNG = np.random.default_rng(0)


def images():
    x = RNG.integers(0, 255, (40, 8, 8), np.uint8)
    return x, np.arange(40) % 4, x[:8], np.arange(8) % 4


MODELS = {
    "mlp": ("mlp", points, {"hidden": (8, 6)}, (2,)),
    "cnn": ("cnn", images, {"channels": (6, 4), "batch": 16}, (8, 8)),
    "gpt": ("gpt", None, GPT | {"dropout": 0.1}, 8),
    "rms": ("gpt", None, GPT | {"norm": "rms", "tied": True, "gelu": "tanh"}, 8),
}


@pytest.fixture(scope="module", params=MODELS)
def model(request, tmp_path_factory):
    """Its name, the path of its checkpoint, the name of its data, and some samples."""
    folder = tmp_path_factory.mktemp(request.param)
    kind, data, options, shape = MODELS[request.param]
    source = text(folder) if data is None else data()
    path, _ = trained(folder, kind, source, **options)
    x = RNG.integers(0, 256, (5, shape)) if data is None else RNG.standard_normal((5, *shape))
    return request.param, path, x


def units_gone(before, after, name):
    """The columns of a matrix that the smaller one has not, by the biases that belong to them."""
    return ~np.isin(before.arrays[name].reshape(-1), after.arrays[name].reshape(-1))


def with_zeros(before, after):
    """The whole model's arrays, where the matrices that read units have zeros for those that are
    gone.
    """
    arrays = {name: array.copy() for name, array in before.arrays.items()}
    if before.identity["model"] == "gpt":
        for i in range(1, before.identity["layers"] + 1):
            heads = (
                units_gone(before, after, f"block{i}/attention/qkv.bias")
                .reshape(3, before.identity["heads"], -1)[2]
                .all(1)
            )
            arrays[f"block{i}/attention/out.weight"].reshape(len(heads), -1)[heads] = 0
            arrays[f"block{i}/hidden/down.weight"][
                units_gone(before, after, f"block{i}/hidden/up.bias")
            ] = 0
        return arrays
    names = [name.removesuffix(".weight") for name in arrays if name.endswith(".weight")]
    for name, reader in itertools.pairwise(names):
        gone = units_gone(before, after, f"{name}.bias")
        arrays[f"{reader}.weight"].reshape(-1, len(gone), arrays[f"{reader}.weight"].shape[1])[
            :, gone
        ] = 0
    return arrays


def noisy(path, folder):
    """The same model with biases that all differ, so that they tell units apart."""
    stored = weights.read(path)
    for name, array in stored.arrays.items():
        if name.endswith("bias"):
            array += 0.1 * RNG.standard_normal(array.shape).astype(np.float32)
    weights.write(stored, folder)
    return str(folder)


def test_the_shrunken_model_equals_the_masked_model(tmp_path, model):
    _, path, x = model
    path = noisy(path, tmp_path / "noisy")
    small = smaller(path, tmp_path / "small", {"structured": 0.5}).path
    before = weights.read(path)
    after = weights.read(small)
    zeros = with_zeros(before, after)
    halves = [
        key for key, array in before.arrays.items() if after.arrays[key].size <= array.size // 2
    ]
    assert len(halves) >= 4
    weights.write(before._replace(arrays=zeros), tmp_path / "masked")
    expected, actual = (scores(restore(str(folder)), x) for folder in (tmp_path / "masked", small))
    assert not np.allclose(scores(restore(path), x), expected, atol=1e-4)
    np.testing.assert_allclose(actual, expected, rtol=0, atol=1e-6)


def test_it_is_a_checkpoint_as_any_other(tmp_path, model):
    """Trained further by the options that are printed; a gpt generates what its scores say, and
    ranks can share it.
    """
    name, path, x = model
    done = smaller(path, tmp_path / "small", {"structured": 0.5})
    words = done.stages[-1].said[0].partition(": ")[2].split()
    options = {
        flag.removeprefix("--").replace("-", "_"): value
        for flag, value in zip(words[::2], words[1::2], strict=True)
    }
    kind, data, source, _ = MODELS[name]
    assert options.pop("model", "mlp") == kind
    rest = {
        "data": text(tmp_path) if data is None else data(),
        "run_dir": tmp_path / "more",
        "weights": done.path,
    }
    assert fit(kind, **source | options | rest | {"steps": 4}).summary["steps"] == 4
    if kind != "gpt":
        return
    small = restore(done.path)
    actual = on_mesh("tp=2", lambda mesh: scores(restore(done.path, mesh), x))
    np.testing.assert_allclose(actual[0], scores(small, x), rtol=0, atol=1e-5)
    engine = Engine(small, slots=1)
    engine.submit(0, GenerationRequest((97, 98, 99), 1))
    (output,) = engine.step()
    assert output.token == scores(small, np.array([[97, 98, 99, 0, 0, 0, 0, 0]]))[2].argmax()


def test_blocks_go_as_a_whole(tmp_path, model):
    name, path, x = model
    if MODELS[name][0] != "gpt":
        with pytest.raises(UsageError, match="--remove blocks is for gpts"):
            smaller(path, tmp_path / "small", {"structured": 0.5}, remove="blocks")
        return
    done = smaller(path, tmp_path / "small", {"structured": 0.5}, remove="blocks")
    gone = done.stages[-1].said[-1].removeprefix("gone: ")
    stored = weights.read(path)
    for array in ("attention/out", "hidden/down"):
        stored.arrays[f"{gone}/{array}.weight"][...] = stored.arrays[f"{gone}/{array}.bias"][
            ...
        ] = 0
    weights.write(stored, tmp_path / "masked")
    expected = scores(restore(str(tmp_path / "masked")), x)
    np.testing.assert_allclose(scores(restore(done.path), x), expected, rtol=0, atol=1e-6)


@pytest.mark.parametrize("importance", ["taylor", "activation"])
def test_any_number_of_ranks_removes_the_same_units(tmp_path, importance):
    path, _ = trained(tmp_path, "mlp", "digits", hidden=(32, 16), steps=20)
    options = {"data": "digits", "importance": importance}
    alone = smaller(path, tmp_path / "one", {"structured": 0.5}, **options)
    (together, *_) = run_threads(
        3, lambda comm: smaller(path, tmp_path / "three", {"structured": 0.5}, comm=comm, **options)
    )
    single, three = (weights.read(done.path).arrays for done in (alone, together))
    assert all((single[name] == three[name]).all() for name in single)


@pytest.mark.smoke
def test_the_units_without_effect_go_first(tmp_path):
    """Half of the units are read by nobody; whatever tells importance, the function stays."""
    path, _ = trained(tmp_path, "mlp", "digits", hidden=(32, 16), steps=20)
    stored = weights.read(path)
    idle = RNG.permutation(32)[:16]
    for name, part in (
        ("linear1.weight", np.s_[:, idle]),
        ("linear1.bias", idle),
        ("linear2.weight", idle),
    ):
        stored.arrays[name][part] = 0
    weights.write(stored, tmp_path / "idle")
    x = RNG.standard_normal((5, 8, 8))
    expected = scores(restore(str(tmp_path / "idle")), x)
    for importance in ("magnitude", "taylor", "activation"):
        options = {"data": "digits", "importance": importance, "structured_layers": "linear1"}
        done = smaller(
            str(tmp_path / "idle"), tmp_path / importance, {"structured": 0.5}, **options
        )
        np.testing.assert_allclose(scores(restore(done.path), x), expected, rtol=0, atol=1e-6)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"importance": "taylor"}, "give --data"),
        ({"importance": "weight"}, "--importance: expected one of magnitude, taylor, activation"),
        (
            {"structured_layers": "linear9"},
            "no layer with units is called linear9; there are linear1, linear2",
        ),
        (
            {"multiple_of": 5},
            "linear2 has 4 units, so no multiple of 5 can be left; take 4 or a divisor of it",
        ),
        (
            {"multiple_of": 8, "structured_layers": "linear1"},
            "would remove nothing; take a larger fraction, or a smaller",
        ),
    ],
)
def test_invalid_options_are_refused(tmp_path, options, message):
    path, _ = trained(tmp_path, "mlp", points(), hidden=(8, 4))
    with pytest.raises(UsageError, match=message):
        smaller(path, tmp_path / "small", {"structured": 0.5}, **options)
    assert not (tmp_path / "small").exists()


def test_heads_that_gpt2_does_not_have_are_not_exported(tmp_path):
    from hpcai.tools.export import gpt2

    path, _ = trained(tmp_path, "gpt", text(tmp_path), **GPT)
    heads = smaller(
        path, tmp_path / "heads", {"structured": 0.5}, structured_layers="*/attention"
    ).path
    with pytest.raises(UsageError, match="2 heads of width 4"):
        gpt2.tensors(weights.read(heads))
    hidden = smaller(
        path, tmp_path / "hidden", {"structured": 0.5}, structured_layers="*/hidden"
    ).path
    assert gpt2.tensors(weights.read(hidden))["transformer.h.0.mlp.c_fc.weight"].shape == (16, 32)
    with pytest.raises(UsageError, match="all blocks of a gpt have equally many units"):
        smaller(path, tmp_path / "one", {"structured": 0.5}, structured_layers="block1/*")


def test_blocks_that_stay_keep_their_order_whatever_their_importance(tmp_path):
    path, _ = trained(tmp_path, "gpt", text(tmp_path), **GPT | {"layers": 3})
    model = weights.read(path)
    # the first block is the least important, the last one the most
    for name, array in model.arrays.items():
        if name.startswith("block") and name.endswith(".weight"):
            array *= {"1": 0.01, "2": 1, "3": 3}[name[5]]
    weights.write(model, tmp_path / "uneven")
    small = weights.read(
        smaller(
            str(tmp_path / "uneven"), tmp_path / "small", {"structured": 0.34}, remove="blocks"
        ).path
    )
    for now, before in (1, 2), (2, 3):
        name = "/attention/qkv.weight"
        np.testing.assert_array_equal(
            small.arrays[f"block{now}{name}"], model.arrays[f"block{before}{name}"]
        )


@pytest.mark.parametrize("model", ["resnet", "llama"])
def test_a_resnet_or_llama_is_refused(tmp_path, model):
    data, options = (text(tmp_path), GPT) if model == "llama" else (images(), {"batch": 16})
    path, _ = trained(tmp_path, model, data, **options)
    with pytest.raises(UsageError, match=f"has model {model}, which has no units to remove"):
        smaller(path, tmp_path / "small", {"structured": 0.5})
