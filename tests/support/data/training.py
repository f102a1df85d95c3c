"""What data/loading/test_training.py shares with other tests."""

import numpy as np
import pytest

import hpcai
from hpcai.comm import threads


def fit(ranks, data, run, model="mlp", **options):
    options = {
        "dtype": "f64",
        "hidden": (8,),
        "batch": 100,
        "epochs": 2,
        "run_dir": str(run),
    } | options
    return threads.run(
        ranks,
        lambda comm: hpcai.fit(model, data(comm) if callable(data) else data, comm, **options),
    )[-1]


def assert_same(first, second):
    for name, array in first.parameters.items():
        np.testing.assert_allclose(second.parameters[name], array, rtol=0, atol=1e-10)
    assert second.summary["test_loss"] == pytest.approx(first.summary["test_loss"], abs=1e-10)


def byte_tokenizer(folder):
    """Write a tokenizer.json of 256 tokens, none of them special, and return it."""
    tokenizers = pytest.importorskip("tokenizers")
    alphabet = sorted(tokenizers.pre_tokenizers.ByteLevel.alphabet())
    tokenizer = tokenizers.Tokenizer(
        tokenizers.models.BPE({letter: i for i, letter in enumerate(alphabet)}, [])
    )
    tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = tokenizers.decoders.ByteLevel()
    tokenizer.save(str(folder / "tokenizer.json"))
    return tokenizer
