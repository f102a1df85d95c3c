"""One description of a transformer: from options, from a manifest, and to and from the config of
transformers.
"""

import dataclasses
import inspect
import json
import pickle
import random

import pytest

from hpcai.checkpoint.described import StoredModel
from hpcai.checkpoint.pretrained import gpt2 as gpt2_config
from hpcai.checkpoint.pretrained import llama as llama_config
from hpcai.checkpoint.pretrained import reader
from hpcai.checkpoint.pretrained.config import ModelConfig
from hpcai.errors import UsageError
from hpcai.nn import models
from hpcai.nn.gpt_model import Shape, gpt
from hpcai.nn.llama_model import LlamaShape, llama
from hpcai.nn.table import LANGUAGE, ModelSpec
from hpcai.nn.transformer import Architecture, Transformer, merged_architecture
from hpcai.train.options.options import Options

TOKENS = 11
ROPE = {"rope_type": "default", "rope_theta": 500.0}


def random_settings(family, seed):
    """Options of a model that the family's class of transformers can hold."""
    rng = random.Random(seed)
    settings = {
        "layers": rng.randint(1, 3),
        "width": rng.choice([8, 16]),
        "heads": rng.choice([2, 4]),
        "context": rng.choice([4, 6]),
        "tied": rng.random() < 0.5,
        "hidden_width": rng.choice([None, 5]),
    }
    if family == "gpt":
        return settings | {
            "gelu": rng.choice(["exact", "tanh"]),
            "dropout": rng.choice([0.0, 0.25]),
        }
    architecture = Architecture(
        positions=settings["context"],
        epsilon=rng.choice([1e-5, 1e-3]),
        rope=ROPE,
        biases=rng.choice([(), ("qkv", "out"), ("qkv", "out", "up", "down")]),
        gelu=rng.random() < 0.5,
    )
    sizes = {"kv_heads": rng.choice([None, 1, 2]), "head_width": rng.choice([None, 6])}
    return settings | sizes | {"architecture": architecture.to_json()}


def shapes_of(model):
    return {
        name: parameter.full_shape or parameter.shape
        for name, parameter in models.parameters(model).items()
    }


@pytest.mark.parametrize("family", LANGUAGE)
def test_options_manifest_and_config_give_the_same_description(family):
    for seed in range(30):
        settings = random_settings(family, seed)
        spec = ModelSpec.from_options(Options(model=family, **settings))
        model = spec.transformer(TOKENS)

        identity = json.loads(json.dumps({"model": family, "dtype": "f32", **spec.settings}))
        stored = StoredModel.parse(identity, {"classes": TOKENS})
        assert stored.spec == spec
        assert stored.transformer == model

        config = (gpt2_config if family == "gpt" else llama_config).config_of(model, [], "")
        translated = reader.translate(ModelConfig(json.loads(json.dumps(config)), ""))
        assert translated.transformer == model
        assert translated.shapes == shapes_of(stored.build())


@pytest.mark.parametrize(
    ("build", "shape"),
    [(gpt, Shape), (llama, LlamaShape)],
    ids=LANGUAGE,
)
def test_a_public_shape_is_the_model_of_the_same_options(build, shape):
    module = inspect.getmodule(build)
    family = build.__name__
    settings = random_settings(family, 0)
    model = ModelSpec.from_settings(family, settings).transformer(TOKENS)
    assert module.describe(shape(**settings, tokens=TOKENS)) == model
    assert shapes_of(build(model)) == shapes_of(build(shape(**settings, tokens=TOKENS)))


def test_sizes_are_filled_in():
    model = Transformer.from_settings("llama", {"layers": 3, "width": 24, "heads": 4, "context": 8})
    assert (
        model.kv_heads,
        model.head_width,
        model.hidden_width,
        model.max_positions,
        model.norm,
    ) == (4, 6, 96, 8, "rms")
    assert pickle.loads(pickle.dumps(model)) == model
    with pytest.raises(dataclasses.FrozenInstanceError):
        model.layers = 4
    with pytest.raises(UsageError, match="expected --kv-heads that divide --heads 4, got 3"):
        dataclasses.replace(model, kv_heads=3)


@pytest.mark.parametrize("family", LANGUAGE)
def test_another_context_keeps_the_parameters(family):
    identity = {"model": family, "dtype": "f32", **random_settings(family, 1)}
    stored = StoredModel.parse(identity, {"classes": TOKENS})
    shorter = stored.with_context(2)
    assert shorter.transformer == stored.transformer.with_context(2)
    assert (shorter.inputs.shape, shorter.transformer.max_positions) == ((2,), identity["context"])
    assert shapes_of(shorter.build()) == shapes_of(stored.build())


def test_every_setting_of_an_architecture_survives_its_text():
    changed = Architecture(
        9, 0.5, ROPE, 3, (1, 2), ROPE, ("up",), True, True, 1.0, True, 2.0, 3.0, 4.0, 5.0
    )
    assert changed.changed() == list(Architecture._fields)
    assert Architecture.from_json(changed.to_json()) == changed


def test_a_merge_that_changes_nothing_keeps_the_text():
    stored = '{"window":4,  "epsilon": 1e-3}'
    assert merged_architecture(stored, '{"window": 4}') == stored
    assert merged_architecture(stored, '{"window": 2}') == '{"epsilon": 0.001, "window": 2}'
