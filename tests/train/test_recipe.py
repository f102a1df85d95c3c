"""A published recipe can be typed: what it decays, what it holds out, and a longer context."""

import json
import re
import shutil
from pathlib import Path

import numpy as np
import pytest
import yaml

import hpcai
from hpcai.errors import CheckpointError, UsageError
from hpcai.tools.export.cli import main as export
from hpcai.tools.inference.model import restore
from hpcai.tools.shrink.cli import main as shrink
from hpcai.train import loop
from hpcai.train.options import parser
from tests.support import device, pages
from tests.support.train.llama_files import write_tokenizer

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("clean_environment", "corpus")]

TOKENS = 64
GPT = {"model": "gpt", "data": "text:text", "layers": 2, "width": 8, "heads": 2, "context": 8}
FILES = GPT | {"data": "token-files:corpus", "tokenizer": "tokenizer.json"}


@pytest.fixture
def corpus(tmp_path, monkeypatch):
    pytest.importorskip("tokenizers")
    monkeypatch.chdir(tmp_path)
    rng = np.random.default_rng(0)
    Path("text").write_bytes(bytes(rng.integers(97, 105, 1000, np.uint8)))
    Path("corpus").mkdir()
    np.save("corpus/tokens.npy", rng.integers(0, TOKENS, 8001, np.uint16))
    write_tokenizer("tokenizer.json", TOKENS)


def fit(ranks=1, **options):
    return hpcai.run_threads(ranks, lambda comm: hpcai.fit(comm=comm, **options))[0]


def write_pretrained(folder, model_type="llama", **fields):
    torch = pytest.importorskip("torch")
    transformers = pytest.importorskip("transformers")
    sizes = {"hidden_size": 32, "intermediate_size": 48, "num_hidden_layers": 2, "head_dim": 8}
    sizes |= {"num_attention_heads": 4, "num_key_value_heads": 2, "max_position_embeddings": 16}
    config = transformers.AutoConfig.for_model(
        model_type, vocab_size=TOKENS, initializer_range=0.2, pad_token_id=None, **sizes | fields
    )
    torch.manual_seed(0)
    model = transformers.AutoModelForCausalLM.from_config(config, attn_implementation="eager")
    model.save_pretrained(folder)
    write_tokenizer(f"{folder}/tokenizer.json", TOKENS)
    return model


@pytest.mark.parametrize("model_type", ["llama", "qwen2"])
def test_the_manual_s_recipe_equals_the_trainer_of_transformers(monkeypatch, model_type):
    reference = write_pretrained("Meta-Llama-3-8B", model_type)
    import torch
    import transformers

    section = (pages.DOCS / "training/parallelism.md").read_text().partition("## Llama-3-8B")[2]
    Path("llama.yaml").write_text(re.search(r"```yaml\n(.*?)```", section, re.DOTALL)[1])
    recipe = yaml.safe_load(Path("llama.yaml").read_text())
    monkeypatch.setenv("SCRATCH", str(Path.cwd()))
    # A rate of 3e-5 would change too little in 20 steps to tell one decay from another.
    smaller = "--context 16 --batch 8 --steps 20 --dtype f32 --lr 3e-3 --lr-final 3e-4"
    # Trainer's warm-up begins at the final rate, which is hpcai's first one with 9 such steps.
    flags = f"--config llama.yaml {smaller} --lr-warmup-steps 9 --lr-decay-steps 8".split()

    windows = [[], []]  # by rank and step
    train_step = loop.train_step

    def recording_step(replica, x, target, *more, **named):
        windows[replica.mesh.dp.rank].append(np.array([x, target], np.int64))
        return train_step(replica, x, target, *more, **named)

    monkeypatch.setattr(loop, "train_step", recording_step)
    hpcai.run_threads(2, lambda comm: loop.fit(parser.parse(flags), comm))
    assert not export(["runs/llama", "--to", "hf", "--output", "out"])

    rows = [
        {"input_ids": x, "shift_labels": target, "labels": target}
        for step in range(20)
        for rank in range(2)
        for x, target in zip(*torch.tensor(windows[rank][step]), strict=True)
    ]
    arguments = transformers.TrainingArguments(
        "reference",
        max_steps=20,
        per_device_train_batch_size=8,
        train_sampling_strategy="sequential",
        learning_rate=3e-3,
        adam_beta2=recipe["adam_beta2"],
        adam_epsilon=float(recipe["adam_epsilon"]),
        weight_decay=recipe["weight_decay"],
        max_grad_norm=recipe["clip_norm"],
        warmup_steps=9,
        lr_scheduler_type="warmup_stable_decay",
        lr_scheduler_kwargs={"num_decay_steps": 8, "min_lr_ratio": 0.1, "decay_type": "linear"},
        remove_unused_columns=False,
        save_strategy="no",
        use_cpu=True,
        report_to=[],
    )
    transformers.Trainer(reference, arguments, train_dataset=rows).train()
    actual = transformers.AutoModelForCausalLM.from_pretrained("out").state_dict()
    errors = [(actual[name] - one).abs().max() for name, one in reference.state_dict().items()]
    assert max(errors) < 1e-5


DECAYED = {
    **{name: {"optimizer": name} for name in ("sgd", "momentum", "adam", "lamb", "muon")},
    "zero-1": {"zero": 1, "bucket_bytes": 1024},
    "zero-3": {"zero": 3},
    "mesh": {"mesh": "tp=2,pp=2", "tied": True},
    "bf16": {"dtype": "bf16", "zero": 2},
    "gpu": {"device": "cuda", "dtype": "bf16", "layers": 1},
    "local": {"strategy": "local:2"},
    "diloco": {"strategy": "diloco:1"},
    "gossip": {"strategy": "gossip:ring"},
    "servers": {"strategy": "ps:sync", "servers": 2},
}


@pytest.mark.parametrize("name", DECAYED)
def test_a_step_decays_all_arrays_but_the_spared(name, capsys):
    job = GPT | {"optimizer": "adamw", "batch": 8, "steps": 1, "lr": 0.1} | DECAYED[name]
    ranks = 1 if name == "gpu" else 4
    if name == "gpu":
        device.library("cupy")
    undecayed = fit(ranks, **job, weight_decay=0.0).parameters
    decayed = fit(ranks, **job, weight_decay=0.5).parameters
    assert "weight decay 0.5 applies to all" in capsys.readouterr().err
    actual = fit(ranks, **job, weight_decay=0.5, no_decay="norms,biases,block1/*up*").parameters
    assert "--no-decay spares" in capsys.readouterr().err
    spared = [name for name in actual if re.search(r"norm|bias|block1/.*up", name)]
    assert any((decayed[name] != undecayed[name]).any() for name in spared if "norm" in name)
    for name, array in actual.items():
        expected = undecayed if name in spared else decayed
        np.testing.assert_allclose(array, expected[name], rtol=1e-6, atol=1e-8, err_msg=name)


def test_a_pattern_that_spares_nothing_is_refused():
    with pytest.raises(UsageError, match=r"--no-decay: expected norms, .* got norm$"):
        fit(**GPT, steps=1, weight_decay=0.1, no_decay="norm")


@pytest.mark.parametrize(
    "options, steps, said",
    [
        (FILES, 80, "200 of 1,000 samples (20%) are held out for testing"),
        (FILES | {"eval_samples": 8}, 80, "only 8 of them are ever evaluated"),
        (FILES | {"test_fraction": 0.01}, 99, "10 of 1,000 samples (1%) are held out"),
        (GPT | {"test_fraction": 0.5}, 7, "the last 50% is held out"),
    ],
)
def test_a_run_says_what_it_holds_out(capsys, options, steps, said):
    assert fit(2, **options, batch=10, epochs=1).summary["steps"] == steps
    assert said in capsys.readouterr().err


def test_a_fraction_beside_test_files_is_refused():
    np.save("corpus/test.npy", np.zeros(100, np.uint16))
    Path("corpus/tokens.npy").rename("corpus/train.npy")
    with pytest.raises(UsageError, match="leave --test-fraction out"):
        fit(**FILES, steps=1, test_fraction=0.1)


LLAMA_3 = {
    "rope_type": "llama3",
    "rope_theta": 5000.0,
    "factor": 2.0,
    "low_freq_factor": 1.0,
    "high_freq_factor": 4.0,
    "original_max_position_embeddings": 8,
}
WINDOWS = {"sliding_window": 8, "layer_types": ["sliding_attention", "full_attention"]}
PHI_3 = {"original_max_position_embeddings": 16, "eos_token_id": 0, "bos_token_id": 0}
LONGER = {
    "positions": ("llama", {}, {}),
    "theta": ("llama", {}, {"rope_theta": 5e5}),
    "scaled": ("llama", {"rope_parameters": LLAMA_3}, {"factor": 8.0}),
    "yarn": ("qwen3", {}, {"rope_type": "yarn", "factor": 4.0}),
    "linear": ("mistral", {}, {"rope_type": "linear", "factor": 4.0}),
    "phi3, yarn": ("phi3", PHI_3, {"rope_type": "yarn", "factor": 4.0}),
    "phi3, linear": ("phi3", PHI_3, {"rope_type": "linear", "factor": 4.0}),
    "windows": ("gemma3_text", WINDOWS, {"rope_theta": 2e6}),
    "adapters": ("qwen2", {}, {"rope_theta": 5e5}),
}
"""The model's type, the fields of its config, and the run's rotary settings."""


@pytest.mark.parametrize("name", LONGER)
def test_a_longer_context_trains_resumes_and_exports(name):
    model_type, fields, rope = LONGER[name]
    original = write_pretrained("model", model_type, **fields)
    import torch
    import transformers

    job = {"weights": "model", "data": "token-files:corpus", "context": 64, "batch": 2}
    if name == "adapters":
        job["lora_rank"] = 2
    with pytest.raises(UsageError, match='add --architecture \'{"positions": 64}'):
        fit(**job)
    job["architecture"] = json.dumps({"positions": 64} | ({"rope": rope} if rope else {}))
    for steps in (1, 2):
        fit(**job, steps=steps, run_dir="run", resume="auto")
    assert not export(["run", "--to", "hf", "--output", "out"])

    exported = transformers.AutoModelForCausalLM.from_pretrained("out", attn_implementation="eager")
    assert exported.config.model_type == ("llama" if model_type == "phi3" else model_type)
    assert exported.config.max_position_embeddings == 64
    old, new = (one.config.rope_parameters for one in (original, exported))
    assert new.get("sliding_attention") == old.get("sliding_attention")
    if model_type == "phi3":
        del old["partial_rotary_factor"]
        old.pop("original_max_position_embeddings", None)
    assert new.get("full_attention", new).items() >= (old.get("full_attention", old) | rope).items()
    tokens = np.arange(64)[None]
    expected = exported(torch.tensor(tokens)).logits[0].detach()
    (actual,) = restore("run").predictor.scores(tokens)
    np.testing.assert_allclose(actual, expected, atol=1e-4)


def test_a_run_warns_at_its_start_if_it_cannot_be_exported(capsys):
    write_pretrained("model", "phi3", partial_rotary_factor=0.5, **PHI_3)
    architecture = {"positions": 64, "rope": {"rope_type": "yarn", "factor": 4.0}}
    fit(
        weights="model",
        data="token-files:corpus",
        architecture=architecture,
        batch=2,
        steps=1,
        run_dir="run",
    )
    assert capsys.readouterr().err.count("--to hf` will refuse this run's model") == 1
    assert export(["run", "--to", "hf", "--output", "out"])
    assert "--to safetensors" in capsys.readouterr().err


def test_a_corpus_s_copy_of_the_tokenizer_does_not_hide_the_model_s_settings():
    write_pretrained("model")
    Path("model/tokenizer_config.json").write_text('{"eos_token": "w1", "chat_template": "{{1}}"}')
    shutil.copy("model/tokenizer.json", "corpus")
    fit(weights="model", data="token-files:corpus", steps=1, run_dir="run")
    assert not export(["run", "--to", "hf", "--output", "out"])
    import transformers

    tokenizer = transformers.AutoTokenizer.from_pretrained("out")
    assert (tokenizer.eos_token, tokenizer.chat_template) == ("w1", "{{1}}")


def test_a_resume_with_another_context_is_refused_by_that_name():
    fit(**FILES, steps=1, run_dir="run")
    with pytest.raises(CheckpointError, match="--context 8"):
        fit(**FILES | {"context": 16}, steps=2, run_dir="run", resume="auto")


def test_a_file_may_give_the_architecture_as_a_mapping():
    architecture = "{positions: 64, head_norm: true, rope: {rope_type: linear, factor: 4e0}}"
    Path("run.yaml").write_text(f"data: text:text\nmodel: llama\narchitecture: {architecture}")
    expected = {"positions": 64, "head_norm": True, "rope": {"rope_type": "linear", "factor": 4}}
    assert json.loads(parser.parse(["--config", "run.yaml"]).architecture) == expected


@pytest.mark.parametrize(
    "rope, message",
    [
        ({"theta": 5e5}, "got theta"),
        ({"factor": 4}, "of the rope_type default, .* got factor"),
        ({"rope_type": "dynamic", "factor": 2}, "lacks the angles"),
    ],
)
def test_a_longer_context_refuses_rotary_settings_that_would_do_nothing(rope, message):
    write_pretrained("model")
    architecture = {"positions": 64, "rope": rope}
    with pytest.raises(UsageError, match=message):
        fit(weights="model", data="token-files:corpus", context=64, architecture=architecture)


def test_a_norm_that_its_name_hides_is_reported(capsys):
    torch = pytest.importorskip("torch")
    module = torch.nn.Sequential(
        torch.nn.Flatten(), torch.nn.LayerNorm(64), torch.nn.Linear(64, 10)
    )
    fit(model=module, data="digits", steps=1, weight_decay=0.1, no_decay="norms,biases")
    assert "add them if they are norms: module.1.weight" in capsys.readouterr().err


def test_distillation_holds_out_the_same_rows(capsys):
    rows = [json.dumps({"x": i / 7, "y": "ab"[i % 2]}) for i in range(200)]
    Path("rows.jsonl").write_text("\n".join(rows))
    table = {"data": "data-files:rows.jsonl", "label_column": "y", "hidden": (4,)}
    fit(**table, steps=1, test_fraction=0.5, run_dir="run")
    capsys.readouterr()
    flags = "run --data data-files:rows.jsonl --prune 0.3 --teacher run --finetune 1 --output small"
    assert not shrink(flags.split())
    assert "100 of 200 samples (50%) are held out" in capsys.readouterr().err
