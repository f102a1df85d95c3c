"""A checkpoint gives the trainer's model again: whole or on a mesh, whoever wrote it."""

import json

import numpy as np
import pytest

from hpcai.checkpoint import finding
from hpcai.errors import CheckpointError, UsageError
from hpcai.nn import layers, losses, models
from hpcai.tools.inference.model import restore
from hpcai.tools.inference.scores import scores
from tests.support.serve import trained


def outputs(restored, x):
    return models.forward(restored.model, restored.params, models.caches(restored.model), x)


@pytest.mark.parametrize(
    "model, more",
    [
        ("softmax", {}),
        ("mlp", {"hidden": (8,), "activation": "gelu"}),
        ("cnn", {"channels": (4,)}),
        ("mlp", {"dtype": "f64"}),
    ],
)
def test_the_model_is_the_trainers(tmp_path, model, more):
    path, run = trained.trained(tmp_path, model, "digits", **more)
    restored = restore(path)
    x = (
        np.random.default_rng(0)
        .standard_normal((5, 8, 8))
        .astype(restored.params[1].get("weight", np.zeros(0, "f4")).dtype)
    )
    raw = (x - restored.encoding["shift"]) / restored.encoding["scale"]
    assert np.allclose(outputs(restored, x), run.scores(raw), atol=1e-5)
    assert restored.digest == run.digest
    assert (
        restored.encoding["scale"],
        restored.encoding["shift"],
        restored.encoding["classes"],
    ) == (1 / 8, -1.0, 10)


@pytest.mark.parametrize("tied", [False, True])
@pytest.mark.parametrize("mesh", ["tp=2", "pp=2", "tp=2,pp=2", "dp=2,tp=4"])
def test_any_mesh_computes_the_same(tmp_path, mesh, tied):
    path, _ = trained.trained(tmp_path, "gpt", trained.text(tmp_path), **trained.GPT, tied=tied)
    x = np.random.default_rng(0).integers(0, 256, (4, 8))
    whole = outputs(restore(path), x)

    def program(mesh):
        restored = restore(path, mesh)
        return scores(restored, x)

    for y in trained.on_mesh(mesh, program):
        assert np.allclose(y, whole, atol=1e-5)


def test_16_bits_are_those_that_training_evaluated(tmp_path):
    path, _ = trained.trained(tmp_path, "softmax", "digits", dtype="bf16")
    weight = restore(path).params[1]["weight"]
    assert weight.any()
    assert not (weight.view(np.uint32) & 0xFFFF).any()


def test_a_model_of_ones_own_must_be_given(tmp_path):
    own_model = models.sequential(
        "mlp", layers.linear("only", 2, 3), loss=losses.softmax_cross_entropy()
    )
    path, _ = trained.trained(tmp_path, own_model, trained.points())
    with pytest.raises(CheckpointError, match="not hpcai's own; give that model"):
        restore(path)
    assert restore(path, model=own_model).params[0]["weight"].shape == (2, 3)
    other = models.sequential(
        "mlp", layers.linear("only", 2, 4), loss=losses.softmax_cross_entropy()
    )
    with pytest.raises(CheckpointError, match=r"has no parameter only\.weight as model mlp has it"):
        restore(path, model=other)


def test_a_path_without_a_checkpoint_is_refused_by_name(tmp_path):
    path, _ = trained.trained(tmp_path, "softmax", "digits")
    with pytest.raises(CheckpointError, match="nothing does not exist"):
        restore(str(tmp_path / "nothing"))
    with pytest.raises(CheckpointError, match="holds no checkpoint"):
        restore(str(tmp_path))
    for manifest in (tmp_path / "run").rglob("manifest.json"):
        content = manifest.read_bytes()
        manifest.write_bytes(content[:-9])
        with pytest.raises(CheckpointError, match=r"is corrupt: manifest\.json is damaged"):
            restore(path)
        manifest.write_bytes(content)
    shard = next((tmp_path / "run").rglob("shard-*"))
    reader = finding.newest(str(shard.parent))
    content = bytearray(shard.read_bytes())
    content[reader.runs(reader.shards[0], "params", 0)[0].at] ^= 1
    shard.write_bytes(content)
    with pytest.raises(CheckpointError, match="differs from its checksum"):
        restore(path)


def test_a_mesh_that_does_not_fit_raises_on_all_ranks(tmp_path):
    path, _ = trained.trained(tmp_path, "gpt", trained.text(tmp_path), **trained.GPT)
    with pytest.raises(UsageError, match="expected tp=1 or 2 or 4, .* got tp=3"):
        trained.on_mesh("tp=3", lambda mesh: restore(path, mesh))


def test_only_a_gpt_is_split_by_tensors(tmp_path):
    """Of other models each rank would have all outputs, which are no parts to be put together."""
    path, _ = trained.trained(tmp_path, "mlp", "digits", hidden=(8,))
    with pytest.raises(UsageError, match="has the model mlp; take dp=N or pp=N"):
        trained.on_mesh("tp=2", lambda mesh: restore(path, mesh))


def test_class_weights_stay_in_the_loss(tmp_path):
    path, run = trained.trained(tmp_path, "softmax", trained.points(), class_weights="balanced")
    assert json.dumps(restore(path).encoding["label"]["values"]) == '["ash", "elm", "oak"]'
    assert np.array_equal(restore(path).model.loss.weights, run.model.loss.weights)
