"""PEFT loads the trained rows of new tokens, and computes the same gradients for them."""

import numpy as np
import pytest
from safetensors.numpy import load_file, save_file

import hpcai
from bench.training import fine_tuning
from hpcai.tools.export.cli import main as export
from hpcai.tools.inference.model import restore
from tests.support.train.new_tokens import STOP, TURN, write_base

transformers = pytest.importorskip("transformers")
peft = pytest.importorskip("peft")
torch = pytest.importorskip("torch")

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("clean_environment")]


@pytest.mark.parametrize("tied", [False, True])
@pytest.mark.parametrize("kind", ["gpt2", "llama"])
def test_peft_and_transformers_give_the_same_logits(tmp_path, kind, tied):
    hpcai.fit(run_dir=tmp_path / "run", steps=3, lr=0.02, **write_base(tmp_path, kind, tied))
    for form in ("peft", "hf"):
        assert export([str(tmp_path / "run"), "--to", form, "--output", str(tmp_path / form)]) == 0
    x = np.array([[TURN, 5, 6, STOP] * 8])
    (expected,) = restore(str(tmp_path / "run")).predictor.scores(x)

    def logits(model):
        return model.eval()(torch.from_numpy(x)).logits[0].detach().numpy()

    adapted = peft.AutoPeftModelForCausalLM.from_pretrained(tmp_path / "peft")
    np.testing.assert_allclose(logits(adapted), expected, atol=1e-4)
    np.testing.assert_allclose(logits(adapted.merge_and_unload()), expected, atol=1e-4)
    np.testing.assert_allclose(
        logits(transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "hf")),
        expected,
        atol=1e-4,
    )


@pytest.mark.parametrize("kind, tied", [("gpt2", False), ("llama", True)])
def test_the_trainer_has_the_same_losses(tmp_path, kind, tied):
    options = write_base(tmp_path, kind, tied)
    arguments = (
        f"--data {options['data']} --lora-rank 2 --context 32 --batch 2 --steps 6 --lr 0.02".split()
    )
    ((ours, theirs, replica),) = hpcai.run_threads(
        1,
        lambda comm: fine_tuning.compare(comm, options["weights"], arguments, tmp_path / "adapter"),
    )
    assert replica.base.identity["lora_tokens"] == [TURN, STOP]
    np.testing.assert_allclose(
        [step.loss for step in ours], [step.loss for step in theirs], atol=1e-4
    )


def test_a_head_that_peft_would_tie_wrongly_is_refused(tmp_path, capsys):
    options = write_base(tmp_path, tied=True)
    tensors = load_file(tmp_path / "model" / "model.safetensors")
    tensors["lm_head.weight"] = 2 * tensors["model.embed_tokens.weight"]
    save_file(tensors, tmp_path / "model" / "model.safetensors")
    hpcai.fit(run_dir=tmp_path / "run", steps=1, **options)
    assert export([str(tmp_path / "run"), "--to", "peft", "--output", str(tmp_path / "peft")]) == 2
    assert "ties a head that differs from the embedding" in capsys.readouterr().err
    assert not (tmp_path / "peft").exists()
