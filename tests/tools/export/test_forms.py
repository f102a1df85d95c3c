"""Which model goes into which form, and what goes with it: names of tensors, the privacy ledger,
warnings.
"""

import json
import sys
from pathlib import Path

import numpy as np
import pytest

import hpcai
from hpcai.checkpoint import finding, privacy, weights
from hpcai.tools.export.cli import main, state_dict
from hpcai.tools.export.gpt2 import bytes_tokenizer
from hpcai.tools.inference.model import restore
from tests.support.serve.trained import GPT, points, text, trained

safetensors = pytest.importorskip("safetensors.numpy")


@pytest.fixture
def command(tmp_path, monkeypatch, capsys):
    """Runs the command in tmp_path, and returns what is written to stderr."""
    monkeypatch.chdir(tmp_path)

    def run(source, words, code=0):
        capsys.readouterr()
        actual = main([source, *words.split()])
        err = capsys.readouterr().err
        assert actual == code, err
        return err

    return run


@pytest.mark.parametrize("tied", [True, False])
@pytest.mark.parametrize(
    ("model", "embedding"),
    [("gpt", "transformer.wte.weight"), ("llama", "model.embed_tokens.weight")],
)
def test_a_state_dict_has_the_tensors_of_the_folder_and_always_a_head(
    command, tmp_path, model, embedding, tied
):
    path, _ = trained(tmp_path, model, text(tmp_path), **GPT, tied=tied)
    command(path, "--to hf --output folder")
    expected = safetensors.load_file("folder/model.safetensors")
    if tied:
        expected["lm_head.weight"] = expected[embedding]
    actual = state_dict(weights.read(path))
    assert actual.keys() == expected.keys()
    assert all(np.array_equal(actual[name], expected[name]) for name in expected)
    assert np.array_equal(actual["lm_head.weight"], actual[embedding]) == tied


def test_a_state_dict_of_ones_own_model_is_not_transposed(tmp_path):
    path, run = trained(tmp_path, "mlp", points(), hidden=(4,))
    model = weights.read(path)
    actual = state_dict(model._replace(inputs=model.inputs | {"own_model": True}))
    assert all(np.array_equal(actual[name], array) for name, array in run.parameters.items())


def test_private_steps_go_into_a_folder_and_come_back(command, tmp_path):
    path, _ = trained(
        tmp_path,
        "gpt",
        text(tmp_path),
        **GPT,
        private="noise_multiplier=1,delta=1e-5",
        test_fraction=0.1,
    )
    spent = privacy.spent(finding.newest(path))
    assert [start["steps"] for start in spent] == [3]
    assert command(path, "--to hf --output folder") == ""
    command("folder", "--from hf --output back")
    assert privacy.spent(finding.newest("back")) == spent
    assert "drops the privacy ledger of 3 private steps" in command(
        path, "--to safetensors --output one.safetensors"
    )


def test_settings_of_generation_that_are_not_applied_are_named(command, tmp_path, capsys):
    path, _ = trained(tmp_path, "gpt", text(tmp_path), **GPT)
    command(path, "--to hf --output folder")
    Path("folder/generation_config.json").write_text(json.dumps({"forced_bos_token_id": 5}))
    warning = "generation_config.json has forced_bos_token_id 5, which hpcai does not apply"
    assert warning in command("folder", "--from hf --output back")
    restore("folder", quantize="")  # as for an engine
    assert warning in capsys.readouterr().err
    restore("folder")  # nothing is generated
    assert capsys.readouterr().err == ""


def test_a_form_that_cannot_hold_the_model_is_refused(command, tmp_path):
    llama, _ = trained(tmp_path / "llama", "llama", text(tmp_path), **GPT)
    mlp, _ = trained(tmp_path / "mlp", "mlp", points(), hidden=(4,))
    assert "which is not a GPT-2; take --to hf" in command(llama, "--to hf-gpt2 --output out", 2)
    assert "expected a gpt or a llama, got mlp" in command(mlp, "--to hf --output out", 2)
    pytest.importorskip("onnx")
    assert "which --to onnx does not write; take --to hf" in command(
        llama, "--to onnx --output out", 2
    )
    assert not [*tmp_path.glob("*out*")]


def test_a_missing_package_is_named(command, tmp_path, monkeypatch):
    path, _ = trained(tmp_path, "softmax", points())
    monkeypatch.setitem(sys.modules, "torch", None)
    assert "needs the package torch: pip install torch" in command(
        path, "--to torch-state-dict --output out", 2
    )


def test_adapters_of_a_model_of_rows_do_not_go_to_peft(command, tmp_path):
    base, _ = trained(tmp_path / "base", "mlp", points(), hidden=(4,))
    path, _ = trained(tmp_path, "mlp", points(), hidden=(4,), weights=base, lora_rank=1)
    assert "expected a language model, got --model mlp" in command(
        path, "--to peft --output out", 2
    )


def test_an_exported_chat_model_ends_an_answer_where_its_template_does(command):
    tokenizers = pytest.importorskip("tokenizers")
    pytest.importorskip("jinja2")
    tokenizer = tokenizers.Tokenizer.from_buffer(bytes_tokenizer())
    tokenizer.add_special_tokens(["<|end|>"])
    Path("chatml").mkdir()
    tokenizer.save("chatml/tokenizer.json")
    Path("chatml/chat_template.jinja").write_text(
        "{% for m in messages %}{{ m.role }}:{{ m.content }}<|end|>{% endfor %}"
        "{% if add_generation_prompt %}assistant:{% endif %}"
    )
    turns = [[("user", f"q{i}"), ("assistant", f"a{i}")] for i in range(20)]
    chats = [[{"role": role, "content": words} for role, words in chat] for chat in turns]
    Path("chats.jsonl").write_text("".join(json.dumps({"messages": c}) + "\n" for c in chats))
    shape = {"layers": 1, "width": 8, "heads": 2, "context": 32, "batch": 2, "steps": 1}
    hpcai.fit("gpt", "chat:chats.jsonl", tokenizer="chatml", run_dir="run", **shape)
    command("run", "--to hf --output folder")
    settings = json.loads(Path("folder/generation_config.json").read_text())
    assert settings["eos_token_id"] == [tokenizer.token_to_id("<|end|>")]
