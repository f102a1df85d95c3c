"""A gpt goes to transformers and back, and says the same there; what GPT-2 cannot be is refused by
name.
"""

import json
import os

import numpy as np
import pytest

from hpcai.checkpoint import weights
from hpcai.data.language import text as tokens
from hpcai.data.language.stored_tokenizer import load_tokenizer as of_model
from hpcai.errors import CheckpointError, UsageError
from hpcai.tools.export import gpt2
from hpcai.tools.export.cli import main
from hpcai.tools.inference.engine import Engine, GenerationRequest
from hpcai.tools.inference.model import restore
from hpcai.tools.inference.scores import scores
from tests.support.serve.trained import GPT, text, trained

torch = pytest.importorskip("torch")
transformers = pytest.importorskip("transformers")


def theirs(folder, x):
    """The scores of transformers for whole windows, (rows, tokens)."""
    model = transformers.AutoModelForCausalLM.from_pretrained(folder).eval()
    with torch.no_grad():
        return model(torch.from_numpy(x)).logits.reshape(-1, model.config.vocab_size).numpy()


@pytest.mark.parametrize("tied, gelu", [(False, "exact"), (True, "tanh")])
def test_out_and_back(tmp_path, tied, gelu):
    path, _ = trained(tmp_path, "gpt", text(tmp_path), **GPT, tied=tied, gelu=gelu)
    folder = tmp_path / "folder"
    back = tmp_path / "back"
    assert main([path, "--to", "hf-gpt2", "--output", str(folder)]) == 0
    # safetensors' own would be for one user alone
    assert len({path.stat().st_mode for path in folder.iterdir()}) == 1
    x = np.random.default_rng(0).integers(0, 256, (7, GPT["context"]))
    expected = scores(restore(path), x)
    actual = theirs(folder, x)
    assert np.abs(actual - expected).max() < 1e-4
    assert (actual.argmax(1) == expected.argmax(1)).all()
    words = transformers.AutoTokenizer.from_pretrained(folder)
    assert tuple(words("Zürich, \n5 €")["input_ids"]) == tokens.BYTES.encode("Zürich, \n5 €")
    assert words.decode(tokens.BYTES.encode("für")) == "für"
    assert main(["--from", "hf-gpt2", str(folder), "--output", str(back)]) == 0
    assert np.array_equal(scores(restore(str(back)), x), expected)
    assert of_model(str(back), 256) is tokens.BYTES


@pytest.mark.parametrize("activation, tied", [("gelu", False), ("gelu_new", True)])
def test_a_folder_of_transformers_gives_its_logits_here(tmp_path, capsys, activation, tied):
    torch.manual_seed(0)
    shape = {"vocab_size": 300, "n_positions": 12, "n_embd": 32, "n_layer": 3, "n_head": 4}
    config = transformers.GPT2Config(
        **shape,
        activation_function=activation,
        tie_word_embeddings=tied,
        bos_token_id=0,
        eos_token_id=0,
    )
    model = transformers.GPT2LMHeadModel(config)
    model.save_pretrained(tmp_path / "folder")
    assert (
        main(["--from", "hf-gpt2", str(tmp_path / "folder"), "--output", str(tmp_path / "run")])
        == 2
    )
    assert "has 300 tokens but no tokenizer.json" in capsys.readouterr().err
    assert not (tmp_path / "run").exists()
    (tmp_path / "folder" / "tokenizer.json").write_text("{}")
    assert (
        main(["--from", "hf-gpt2", str(tmp_path / "folder"), "--output", str(tmp_path / "run")])
        == 0
    )
    assert (tmp_path / "run" / "tokenizer.json").read_text() == "{}"
    x = np.random.default_rng(0).integers(0, 300, (5, 12))
    assert (
        np.abs(scores(restore(str(tmp_path / "run")), x) - theirs(tmp_path / "folder", x)).max()
        < 1e-5
    )


def test_texts_end_where_those_of_transformers_do(tmp_path):
    torch.manual_seed(1)
    shape = {
        "vocab_size": 256,
        "n_positions": 24,
        "n_embd": 32,
        "n_layer": 2,
        "n_head": 4,
        "initializer_range": 0.3,
    }
    model = transformers.GPT2LMHeadModel(
        transformers.GPT2Config(**shape, bos_token_id=0, eos_token_id=None)
    ).eval()
    prompts = np.random.default_rng(0).integers(1, 256, (6, 4))  # 0 would count as padding

    def theirs(prompt):
        generated = model.generate(
            torch.tensor([prompt.tolist()]), max_new_tokens=20, do_sample=False, pad_token_id=0
        )
        return generated[0, len(prompt) :].tolist()

    model.generation_config.eos_token_id = [theirs(prompts[0])[5], theirs(prompts[1])[9]]
    model.save_pretrained(tmp_path / "folder")
    assert (
        main(["--from", "hf-gpt2", str(tmp_path / "folder"), "--output", str(tmp_path / "run")])
        == 0
    )
    engine = Engine(restore(str(tmp_path / "run")))
    actual = {i: [] for i in range(len(prompts))}
    for i, prompt in enumerate(prompts):
        engine.submit(i, GenerationRequest(tuple(prompt.tolist()), 20))
    while engine.busy:
        for output in engine.step():
            actual[output.id].append(output.token)
    assert [*actual.values()] == [theirs(prompt) for prompt in prompts]
    assert min(map(len, actual.values())) < 10


@pytest.mark.skipif(
    "HPCAI_PRETRAINED" not in os.environ, reason="downloads 350 MB; HPCAI_PRETRAINED=1 does it"
)
def test_a_published_gpt2_continues_texts_as_in_transformers(tmp_path):
    folder = tmp_path / "folder"
    prompts = ("The meaning of life is", "def fibonacci(n):", "Zürich is a city in")
    try:
        for kind in (transformers.AutoModelForCausalLM, transformers.AutoTokenizer):
            kind.from_pretrained("distilbert/distilgpt2").save_pretrained(folder)
    except OSError as error:
        pytest.skip(f"huggingface.co does not give it: {error}")
    assert main(["--from", "hf-gpt2", str(folder), "--output", str(tmp_path / "run")]) == 0
    model = transformers.AutoModelForCausalLM.from_pretrained(folder)
    engine = Engine(restore(str(tmp_path / "run")))
    words = of_model(str(tmp_path / "run"), 50257)
    for prompt in prompts:
        engine.submit(prompt, GenerationRequest(words.encode(prompt), 40))
        actual = []
        while engine.busy:
            actual += [output.token for output in engine.step()]
        input_ids = torch.tensor([words.encode(prompt)])
        expected = model.generate(input_ids, max_new_tokens=40, do_sample=False, pad_token_id=0)[
            0, input_ids.shape[1] :
        ]
        assert actual == expected.tolist()


def test_a_model_that_is_not_gpt2_is_refused_by_name(tmp_path):
    path, _ = trained(tmp_path, "gpt", text(tmp_path), **GPT, norm="rms")
    with pytest.raises(UsageError, match="--norm rms, which GPT-2 does not know"):
        gpt2.tensors(weights.read(path))
    path, _ = trained(tmp_path, "softmax", "digits")
    with pytest.raises(UsageError, match="has model softmax; GPT-2 is for --model gpt"):
        gpt2.tensors(weights.read(path))


@pytest.mark.parametrize(
    "change, words",
    [
        ({"model_type": "falcon"}, "model_type 'falcon'"),
        ({"activation_function": "relu"}, "activation_function 'relu'"),
        ({"layer_norm_epsilon": 1e-6}, "layer_norm_epsilon 1e-06"),
        ({"scale_attn_by_inverse_layer_idx": True}, "scale_attn_by_inverse_layer_idx True"),
        ({"n_layer": 3}, "has 2 blocks where config.json says n_layer 3"),
        ({"n_layer": 1}, "has 2 blocks where config.json says n_layer 1"),
        ({"n_layer": 3_000_000}, "at most 1000 layers"),
        ({"n_layer": 2.0}, "has n_layer 2.0; expected an integer"),
        ({"n_head": None}, "has n_head None"),
        ({"n_embd": "16"}, "has n_embd '16'"),
        ({"activation_function": ["gelu"]}, r"activation_function \['gelu'\]"),
        ({"resid_pdrop": 7}, "resid_pdrop 7"),
        ({"n_positions": 9}, r"wpe.weight has shape \(8, 16\)"),
    ],
)
def test_other_models_are_refused_with_the_difference(tmp_path, change, words):
    path, _ = trained(tmp_path, "gpt", text(tmp_path), **GPT)
    folder = tmp_path / "folder"
    folder.mkdir()
    gpt2.write(weights.read(path), folder, None)
    config = json.loads((folder / "config.json").read_text())
    (folder / "config.json").write_text(json.dumps(config | change))
    with pytest.raises(CheckpointError, match=words):
        gpt2.read(folder)


def test_folders_that_are_none_are_refused(tmp_path):
    with pytest.raises(CheckpointError, match=r"has no config\.json"):
        gpt2.read(tmp_path)
    (tmp_path / "config.json").write_text("{}")
    with pytest.raises(CheckpointError, match="has no safetensors file"):
        gpt2.read(tmp_path)
    (tmp_path / "model.safetensors").write_bytes(b"nothing")
    with pytest.raises(CheckpointError, match="is damaged"):
        gpt2.read(tmp_path)
