"""Fine-tuning agrees with transformers: the Trainer has the same losses, and peft computes the same
scores with the adapters.
"""

import json

import numpy as np
import pytest

import hpcai
from bench.training import fine_tuning
from hpcai.tools.export import gpt2
from hpcai.tools.export.cli import main as export
from hpcai.tools.inference.model import restore

transformers = pytest.importorskip("transformers")
peft = pytest.importorskip("peft")
torch = pytest.importorskip("torch")

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("clean_environment")]

SIZES = {
    "vocab_size": 256,
    "hidden_size": 32,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "max_position_embeddings": 256,
}
SIZES |= {"bos_token_id": 0, "eos_token_id": 0, "pad_token_id": None, "initializer_range": 0.1}
GROUPED = {"num_key_value_heads": 2, "intermediate_size": 48}
MODELS = {
    "gpt2": {},
    "llama": GROUPED,
    "qwen3": GROUPED | {"head_dim": 12},
    "phi3": GROUPED,
    "mistral": GROUPED | {"sliding_window": 70},
}


@pytest.fixture(scope="module", params=MODELS)
def folder(request, tmp_path_factory):
    """A folder with a small model of transformers, and conversations."""
    folder = tmp_path_factory.mktemp(request.param)
    torch.manual_seed(0)
    config = transformers.AutoConfig.for_model(request.param, **SIZES, **MODELS[request.param])
    transformers.AutoModelForCausalLM.from_config(config).save_pretrained(folder / "model")
    (folder / "model" / "tokenizer.json").write_bytes(gpt2.bytes_tokenizer())
    (folder / "orders.jsonl").write_text(
        "".join(json.dumps(order) + "\n" for order in fine_tuning.orders(60))
    )
    return folder


@pytest.mark.parametrize("flags", ["", "--lora-rank 4"])
def test_the_trainer_has_the_same_losses(folder, tmp_path, flags):
    arguments = f"--data chat:{folder}/orders.jsonl --context 200 --batch 2 --steps 8 --lr 3e-3 {flags}".split()
    ((ours, theirs, _),) = hpcai.run_threads(
        1, lambda comm: fine_tuning.compare(comm, str(folder / "model"), arguments, tmp_path)
    )
    np.testing.assert_allclose(
        [step.loss for step in ours], [step.loss for step in theirs], atol=1e-4
    )
    assert ours[-1].loss < ours[0].loss - 0.2


@pytest.mark.parametrize("targets", [None, "qkv,block2/*/up"])
def test_peft_loads_the_adapters(folder, tmp_path, targets):
    options = {
        "weights": folder / "model",
        "lora_rank": 2,
        "lora_alpha": 3,
        "lora_targets": targets,
        "context": 100,
    }
    hpcai.fit(
        data=f"chat:{folder}/orders.jsonl", steps=3, lr=0.02, run_dir=tmp_path / "run", **options
    )
    for form in ("peft", "hf", "checkpoint"):
        assert export([str(tmp_path / "run"), "--to", form, "--output", str(tmp_path / form)]) == 0
    x = np.random.default_rng(0).integers(0, 256, (1, 100))

    def scores(model):
        return model.eval()(torch.from_numpy(x)).logits[0].detach().numpy()

    (expected,) = restore(str(tmp_path / "run")).predictor.scores(x)
    np.testing.assert_allclose(
        scores(peft.AutoPeftModelForCausalLM.from_pretrained(tmp_path / "peft")),
        expected,
        atol=1e-4,
    )
    np.testing.assert_allclose(
        scores(transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "hf")),
        expected,
        atol=1e-4,
    )
    np.testing.assert_array_equal(
        next(restore(str(tmp_path / "checkpoint")).predictor.scores(x)), expected
    )
    assert (
        abs(
            scores(transformers.AutoModelForCausalLM.from_pretrained(folder / "model")) - expected
        ).max()
        > 0.1
    )
    assert "Assistant:" in transformers.AutoTokenizer.from_pretrained(tmp_path / "hf").chat_template


def test_adapters_for_another_architecture_are_refused(folder, tmp_path, capsys):
    other = (
        {"gelu": "exact"}
        if folder.name.startswith("gpt2")
        else {"architecture": '{"epsilon": 0.1}'}
    )
    options = {"weights": folder / "model", "lora_rank": 2, "context": 100, **other}
    hpcai.fit(data=f"chat:{folder}/orders.jsonl", steps=1, run_dir=tmp_path / "run", **options)
    assert export([str(tmp_path / "run"), "--to", "peft", "--output", str(tmp_path / "peft")]) == 2
    assert f"another --{next(iter(other))} than its base model" in capsys.readouterr().err
    assert not (tmp_path / "peft").exists()
