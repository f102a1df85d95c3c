"""Without --mesh a language model runs on any number of ranks, and a --mesh that does not fit is
refused in its own terms.
"""

import itertools
import json

import numpy as np
import pytest
from safetensors.numpy import save_file

import hpcai
from hpcai.checkpoint.described import StoredModel
from hpcai.checkpoint.pretrained import reader
from hpcai.checkpoint.pretrained.config import ModelConfig
from hpcai.errors import UsageError
from hpcai.nn import table
from hpcai.nn.split import UNSPLIT
from hpcai.parallel import mesh as meshes
from hpcai.parallel import stages
from hpcai.tools.inference import splitting
from hpcai.tools.inference.model import restore

GPT2 = {"model": "gpt", "layers": 12, "width": 768, "heads": 12, "context": 1024}
SMOLLM2 = {"model": "llama", "layers": 30, "width": 576, "heads": 9, "kv_heads": 3, "context": 1024}


def described(identity, vocabulary=256):
    return StoredModel.parse(identity | {"dtype": "f32"}, {"classes": vocabulary})


def sizes(identity, ranks, vocabulary=256):
    return meshes.sizes(splitting.default_mesh(described(identity, vocabulary), ranks), ranks)


@pytest.mark.parametrize(
    "identity, tp, pp",
    [
        (GPT2, [1, 2, 3, 4, 1, 6, 1, 4], [1, 1, 1, 1, 5, 1, 7, 2]),
        (SMOLLM2, [1, 2, 3, 2, 1, 3, 1, 2], [1, 1, 1, 2, 5, 2, 7, 4]),
        (GPT2 | {"layers": 1, "heads": 1}, [1] * 8, [1, 2, 3, 4, 1, 3, 1, 4]),
        ({"model": "mlp"}, [1] * 8, [1] * 8),
    ],
)
def test_the_default_is_the_largest_tp_and_then_pp(identity, tp, pp):
    assert [sizes(identity, ranks)[1:] for ranks in range(1, 9)] == [*zip(tp, pp, strict=True)]


@pytest.mark.parametrize("model", table.LANGUAGE)
def test_every_default_mesh_can_be_built(model):
    for heads, hidden, vocabulary, ranks in itertools.product(
        (1, 4, 6), (None, 3, 10), (2, 256), range(1, 9)
    ):
        identity = {
            "model": model,
            "layers": 1,
            "width": 24,
            "heads": heads,
            "hidden_width": hidden,
            "context": 840,
        }
        _, tp, pp = sizes(identity, ranks, vocabulary)
        assert pp <= len(
            stages.groups(described(identity, vocabulary).build(UNSPLIT._replace(parts=tp)))
        )


def test_a_tp_that_does_not_fit_is_refused_with_those_that_do():
    with pytest.raises(
        UsageError, match="--mesh: expected tp=1 or 2 or 3 or 4 or 6 or 12, .* got tp=5"
    ):
        splitting.require_tp(described(GPT2).transformer, 5)
    with pytest.raises(UsageError, match="--mesh: expected at most tp=3, .* got tp=4"):
        splitting.require_tp(described(SMOLLM2).transformer, 4)


@pytest.mark.parametrize("kind", ["gpt2", "llama"])
def test_any_number_of_ranks_writes_the_same_text(tmp_path, kind):
    config = {
        "model_type": kind,
        "vocab_size": 256,
        "hidden_size": 24,
        "intermediate_size": 10,
        "num_hidden_layers": 2,
    }
    config |= {"num_attention_heads": 3, "max_position_embeddings": 16}
    rng = np.random.default_rng(0)
    pieces = reader.translate(ModelConfig(config, "")).pieces
    save_file(
        {piece.theirs: rng.standard_normal(piece.shape) for piece in pieces},
        tmp_path / "model.safetensors",
    )
    (tmp_path / "config.json").write_text(json.dumps(config))
    texts = set()
    for ranks in range(1, 9):
        texts.update(
            hpcai.run_threads(ranks, lambda comm: "".join(hpcai.complete(tmp_path, "hi", comm)))
        )
    assert len(texts) == 1
    assert texts != {""}


def test_a_run_whose_context_tp_does_not_divide_generates_but_keeps_its_windows(
    tmp_path, clean_environment
):
    (tmp_path / "text.txt").write_text("to be or not " * 50)
    shape = {"model": "gpt", "layers": 1, "width": 12, "heads": 3, "context": 8}
    run = hpcai.fit(
        data=f"text:{tmp_path}/text.txt", steps=1, batch=2, run_dir=tmp_path / "run", **shape
    ).checkpoint
    texts = hpcai.run_threads(3, lambda comm: "".join(hpcai.complete(run, "to", comm)))
    assert texts == ["".join(hpcai.complete(run, "to"))] * 3
    with pytest.raises(
        UsageError, match="--mesh: expected a tp that divides the model's context of 8, got tp=3"
    ):
        hpcai.run_threads(3, lambda comm: restore(run, meshes.mesh(comm, meshes.Sizes(tp=3))))
