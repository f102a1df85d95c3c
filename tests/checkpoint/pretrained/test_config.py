"""The fields of config.json and generation_config.json."""

import json
from math import inf

import pytest

from hpcai.checkpoint.pretrained import config, gpt2
from hpcai.checkpoint.pretrained.config import ModelConfig
from hpcai.errors import CheckpointError


@pytest.mark.parametrize(
    "read, accepted, refused",
    [
        (ModelConfig.integer, [1, 2**31 - 1], [0, 2**31, True, 1.0]),
        (ModelConfig.number, [0, 0.5], [-0.5, inf, True]),
    ],
)
def test_numbers_have_a_type_and_a_range(read, accepted, refused):
    assert [read(ModelConfig({"n": value}, "file"), "n") for value in accepted] == accepted
    for value in refused:
        with pytest.raises(CheckpointError, match="file has n "):
            read(ModelConfig({"n": value}, "file"), "n")


@pytest.mark.parametrize(
    "fields, generation, expected",
    [
        ({}, None, [50256]),
        ({"eos_token_id": [-1, 0, 50257]}, None, [0]),
        ({"eos_token_id": 3}, {"eos_token_id": 4}, [4]),
        ({"eos_token_id": 3}, {}, []),
    ],
)
def test_the_tokens_that_end_a_text(tmp_path, fields, generation, expected):
    if generation is not None:
        (tmp_path / "generation_config.json").write_text(json.dumps(generation))
    assert config.eos_tokens(tmp_path, fields, gpt2.translate(ModelConfig({}, ""))) == expected


def test_only_settings_that_would_change_the_text_are_named(tmp_path):
    assert config.ignored_generation_settings(tmp_path) == []
    settings = {"min_length": 0, "no_repeat_ngram_size": 0, "suppress_tokens": []}
    settings |= {"repetition_penalty": 1, "encoder_repetition_penalty": 1, "num_beams": 2}
    (tmp_path / "generation_config.json").write_text(json.dumps(settings))
    assert config.ignored_generation_settings(tmp_path) == ["num_beams 2"]
