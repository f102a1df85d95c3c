"""The typed views of a manifest."""

import numpy as np
import pytest

import hpcai
from hpcai.checkpoint import finding, weights
from hpcai.checkpoint.described import ModelInputs, RunMetadata, StoredAdapters, StoredModel
from hpcai.errors import UsageError
from hpcai.nn import models
from hpcai.nn.gpt_model import Shape, describe, gpt
from hpcai.tools.export import pretrained
from hpcai.tools.inference import splitting
from hpcai.tools.inference.engine import Engine
from hpcai.tools.inference.model import restore

FIRST_GPT = {
    "model": "gpt",
    "dtype": "f32",
    "layers": 1,
    "width": 8,
    "heads": 2,
    "context": 4,
    "norm": "layer",
    "tied": False,
}


def test_optional_fields_get_their_defaults():
    stored = StoredModel.parse(FIRST_GPT, None)
    assert stored.transformer == describe(Shape(layers=1, width=8, heads=2, context=4))
    assert (stored.quantized, stored.group, stored.trained_quantized, stored.adapters) == (
        "",
        0,
        "",
        None,
    )
    record = RunMetadata.parse({"ranks": 3, "provenance": None})
    assert (record.mesh, record.parents, record.options, record.history) == (
        (3, 1, 1),
        (),
        None,
        (),
    )


def test_a_model_without_a_run_or_inputs():
    assert RunMetadata.parse({}) == (1, (1, 1, 1), (), (), (), {}, None, ())
    stored = StoredModel.parse(FIRST_GPT | {"model": "mlp"}, None)
    assert stored.inputs == ((), 0, 1, 0, 0, 0, None, 1, False, (), None, (), None)
    assert (stored.label, stored.is_language) == ("mlp", False)


def test_a_shorter_context_keeps_the_positions():
    stored = StoredModel.parse(FIRST_GPT, None).with_context(2)
    assert (stored.inputs.shape, stored.transformer.max_positions, stored.spec.seed) == ((2,), 4, 0)


def test_adapters():
    lora = {
        "base": "digest",
        "lora_rank": 2,
        "lora_alpha": 4.0,
        "lora_targets": [],
        "lora_tokens": [7],
    }
    assert StoredModel.parse(FIRST_GPT | lora, None).adapters == StoredAdapters(
        2, 4.0, (7,), "digest"
    )


@pytest.mark.slow
def test_a_run_describes_itself(tmp_path):
    x = np.random.default_rng(0).normal(size=(40, 3)).astype(np.float32)
    trained = hpcai.fit(
        "mlp",
        (x, x[:, 0]),
        hpcai.comm.threads.alone(),
        hidden=(5,),
        epochs=1,
        batch=8,
        run_dir=tmp_path,
    )
    reader = finding.newest(trained.checkpoint)
    stored = reader.described
    assert stored.spec.settings == {"hidden": (5,), "activation": "relu"}
    assert stored.inputs == ModelInputs(shape=(3,))
    assert stored.shapes == {slot.name: slot.shape for slot in stored.build().layout.slots}
    assert reader.record.mesh == (1, 1, 1)
    assert reader.record.options["batch"] == 8
    assert len(reader.record.history) == 1


def test_an_own_model_is_not_taken_for_the_builtin_one_of_its_name(tmp_path):
    model = gpt(Shape(layers=1, width=8, heads=2, context=4))
    arrays = {
        name: np.zeros(x.full_shape or x.shape, np.float32)
        for name, x in models.parameters(model).items()
    }
    identity = {"model": "gpt", "dtype": "f32", "hidden": [], "channels": [], "activation": "relu"}
    identity |= {"batch": 1, "optimizer": "adam", "reduction": "mean", "seed": 0}
    inputs = ModelInputs(shape=[4], classes=256, context=4, own_model=True)._asdict()
    del inputs["targets"], inputs["eos_token_ids"]
    path = weights.write(weights.Weights(arrays, identity, inputs), tmp_path)
    assert splitting.default_mesh(finding.newest(path).described, 2) == ""
    with pytest.raises(UsageError, match=r"has the model gpt \(your own\); text comes from"):
        Engine(restore(path, model=model))
    with pytest.raises(UsageError, match=r"expected a gpt or a llama, got gpt \(your own\)"):
        pretrained.write(weights.read(path), tmp_path)
