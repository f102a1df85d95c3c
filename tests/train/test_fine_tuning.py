"""Fine-tuning: LoRA and packed conversations give the same model on any ranks, and what does not
work is refused by name.
"""

import json
import shutil

import numpy as np
import pytest

import hpcai
from hpcai.checkpoint import weights
from hpcai.data.language import chat
from hpcai.errors import CheckpointError, UsageError
from hpcai.parallel import mesh as meshes
from hpcai.tools.export.cli import main as export
from hpcai.tools.export.gpt2 import bytes_tokenizer
from hpcai.tools.inference import rows
from hpcai.tools.inference.model import restore
from hpcai.tools.registry import copying
from hpcai.train.planning.files import read_options
from tests.support.serve.trained import TEMPLATE

pytest.importorskip("jinja2")
pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("clean_environment")]

SHAPE = {"layers": 2, "width": 16, "heads": 2, "context": 64, "tied": True}
SHORT = {"steps": 4, "batch": 4, "lr": 0.01, "dtype": "f64"}


@pytest.fixture(scope="module", params=["gpt", "llama"])
def base(request, tmp_path_factory):
    """The options of a run on conversations from a small model."""
    folder = tmp_path_factory.mktemp("base")
    pairs = (
        {"prompt": "q" * (i % 5) + str(i), "completion": str(i * i) * (1 + i % 3)}
        for i in range(60)
    )
    (folder / "chat.jsonl").write_text("".join(json.dumps(pair) + "\n" for pair in pairs))
    options = SHAPE | {"model": request.param}
    hpcai.fit(data=f"text:{folder}/chat.jsonl", steps=3, batch=4, run_dir=folder / "run", **options)
    return options | {"data": f"chat:{folder}/chat.jsonl", "weights": str(folder / "run")}


def fit(folder, options, ranks=1):
    return hpcai.run_threads(ranks, lambda comm: hpcai.fit(comm=comm, run_dir=folder, **options))[0]


def arrays(run):
    return weights.read(str(run)).arrays


def assert_close(actual, expected, tolerance=1e-9):
    assert actual.keys() == expected.keys()
    for name, array in expected.items():
        np.testing.assert_allclose(actual[name], array, rtol=0, atol=tolerance, err_msg=name)


@pytest.fixture(scope="module", params=[None, 2], ids=["full", "lora"])
def alone(request, base, tmp_path_factory):
    """The options of a run, and its result on one rank."""
    options = base | SHORT | {"lora_rank": request.param, "dropout": 0.1}
    return options, fit(tmp_path_factory.mktemp("alone"), options)


@pytest.mark.parametrize(
    "ranks, more",
    [
        (3, {}),
        (1, {"micro_batches": 4, "recompute": True}),
        (2, {"zero": 1, "overlap": "always"}),
        (2, {"zero": 2}),
        (2, {"zero": 3}),
        (4, {"mesh": "dp=2,tp=2"}),
        (2, {"mesh": "pp=2", "pipeline_schedule": "zb-h1"}),
        (4, {"mesh": "tp=2,pp=2", "recompute": True}),
        (3, {"strategy": "ps", "clip_norm": 1.0}),
    ],
    ids=str,
)
def test_ranks_do_not_change_the_result(tmp_path, alone, ranks, more):
    options, expected = alone
    run = fit(tmp_path, options | more, ranks)
    assert_close(arrays(run.checkpoint), arrays(expected.checkpoint), 1e-8)
    for key in ("initial_test_loss", "test_loss", "epoch_losses", "test_accuracy"):
        assert run.summary[key] == pytest.approx(expected.summary[key], rel=1e-9)


def test_a_run_resumes_on_other_ranks(tmp_path, alone):
    options = alone[0] | {"lr_schedule": "constant", "resume": "auto"}
    fit(tmp_path / "parts", options | {"steps": 2, "mesh": "tp=2"}, 2)
    parts = fit(tmp_path / "parts", options | {"zero": 2}, 2)
    whole = fit(tmp_path / "whole", options)
    assert_close(arrays(parts.checkpoint), arrays(whole.checkpoint), 1e-8)
    assert parts.summary["initial_test_loss"] == pytest.approx(whole.summary["initial_test_loss"])


@pytest.mark.parametrize(
    "more",
    [{"strategy": name} for name in ("local:2", "diloco:2", "gossip:ring", "ps:async", "ps:ssp:1")]
    + [
        {"compress": name, "compress_smallest": 1}
        for name in ("int8", "topk:0.25", "powersgd:1", "reproducible", "auto")
    ]
    + [
        {"balance": "auto"},
        {"optimizer": "lamb"},
        {"guard": True, "guard_every": 2},
        {"robust": "median"},
    ],
    ids=str,
)
def test_adapters_learn_with_strategies_and_compression(tmp_path, base, more):
    summary = fit(
        tmp_path, base | {"lora_rank": 2, "steps": 6, "batch": 6, "lr": 0.02} | more, 3
    ).summary
    assert summary["test_loss"] < summary["initial_test_loss"] - 0.005


def test_only_the_targets_change_and_by_a_low_rank(tmp_path, base):
    run = fit(
        tmp_path,
        base | SHORT | {"lora_rank": 2, "lora_targets": "qkv,block2/*/down", "weight_decay": 0.1},
    )
    before = arrays(base["weights"])
    after = run.parameters
    changes = {
        name: after[name] - array
        for name, array in before.items()
        if not np.array_equal(after[name], array)
    }
    assert sorted(changes) == [
        "block1/attention/qkv.weight",
        "block2/attention/qkv.weight",
        "block2/hidden/down.weight",
    ]
    assert {
        np.linalg.matrix_rank(change.reshape(-1, 16), 1e-10) for change in changes.values()
    } == {2}
    memory = run.summary["memory"]
    assert (
        memory["gradients"]
        == memory["optimizer"] / 2
        == 8 * run.summary["parameters"]
        == 8 * 2 * (2 * 64 + 80)
    )


@pytest.mark.parametrize(
    "more", [{}, {"strategy": "local:2"}, {"mesh": "tp=2"}, {"lora_rank": 1}], ids=str
)
def test_the_merged_model_is_the_trained_one(tmp_path, alone, more):
    options, first = alone
    second = fit(
        tmp_path, options | {"weights": first.checkpoint, "lora_rank": None, "steps": 1} | more, 2
    )
    assert second.summary["initial_test_loss"] == pytest.approx(
        first.summary["test_loss"], rel=1e-12
    )


def test_a_restored_model_is_merged_on_any_mesh(alone):
    x = np.arange(64)[None]

    def scores(comm):
        return restore(
            alone[1].checkpoint, meshes.mesh(comm, meshes.Sizes(tp=comm.size))
        ).predictor.scores_at(x, 9, 256)

    np.testing.assert_allclose(
        hpcai.run_threads(2, scores)[0], hpcai.run_threads(1, scores)[0], atol=1e-12
    )
    assert (
        abs(
            restore(alone[0]["weights"]).predictor.scores_at(x, 9, 256)
            - hpcai.run_threads(1, scores)[0]
        ).max()
        > 1e-3
    )


def test_the_loss_is_the_mean_over_the_answers_of_conversations_taken_alone(tmp_path, base):
    path = tmp_path / "same.jsonl"
    path.write_text('{"prompt": "q", "completion": "abc"}\n' * 40)
    text = b"User:\nq\nAssistant:\nabc\n"
    predictor = restore(base["weights"]).predictor
    (scores,) = predictor.scores(np.frombuffer(text.ljust(64), np.uint8).astype(np.int64)[None])
    losses = [
        np.log(np.exp(scores[i - 1]).sum()) - scores[i - 1, text[i]]
        for i in range(len(text) - 4, len(text))
    ]
    run = fit(tmp_path / "run", base | {"data": f"chat:{path}", "steps": 1})
    assert [run.summary["initial_test_loss"], *run.summary["epoch_losses"]] == pytest.approx(
        [np.mean(losses)] * 2, rel=1e-5
    )


def test_defaults_are_safe_and_told(tmp_path, base, capsys):
    run = fit(tmp_path / "a", base | {"steps": 20})
    told = (
        "--lr 5e-05 --lr-schedule cosine --lr-warmup-steps 2 --clip-norm 1 --batch 1 "
        "--micro-batches 1"
    )
    errors = capsys.readouterr().err
    assert f"for fine-tuning the defaults are {told} (pass" in errors
    assert f"before the first step   test loss {run.summary['initial_test_loss']:.4f}" in errors
    assert "warning" not in errors
    assert (run.options.lr, run.options.batch) == (5e-5, 1)
    assert fit(tmp_path / "b", base | {"steps": 1, "auto_options": ""}).options.lr == 1e-3


def test_a_run_on_text_from_a_checkpoint_keeps_its_defaults(tmp_path, base):
    options = fit(
        tmp_path, base | {"data": base["data"].replace("chat:", "text:", 1), "steps": 1}
    ).options
    assert (options.lr, options.batch, options.lr_schedule, options.clip_norm) == (
        1e-3,
        128,
        "constant",
        0,
    )


@pytest.mark.parametrize(
    "steps, words", [(2, "the test loss"), (10, "the loss of the last 10 steps")]
)
def test_a_rising_loss_gets_one_warning(tmp_path, base, capsys, steps, words):
    fit(tmp_path, base | {"steps": steps, "batch": 1, "lr": 3.0})
    (warning,) = (line for line in capsys.readouterr().err.splitlines() if "warning" in line)
    assert warning.startswith(f"hpcai: warning: {words} is")
    assert warning.endswith("try --lr 0.3")


@pytest.mark.parametrize(
    "flags",
    [
        "--dtype bf16",
        "--optimizer muon",
        "--prune 0.5",
        "--quantize int4",
        "--model a:b",
        "--private epsilon=1,delta=1e-5",
    ],
)
def test_what_does_not_work_with_lora_is_refused_by_name(flags):
    with pytest.raises(UsageError, match=f"(?=.*--lora-rank 4).*{flags.split()[0]}"):
        read_options(["--data", "digits", "--weights", "w", "--lora-rank", "4", *flags.split()])


@pytest.mark.parametrize(
    "ranks, more, words",
    [
        (1, {"lora_targets": "q_proj"}, "expected some of .*qkv.*got q_proj"),
        (1, {"lora_rank": 17}, "expected at most 16"),
        (1, {"weights": None}, "--lora-rank 2 needs --weights"),
        (1, {"lora_rank": None, "lora_alpha": 3}, "--lora-alpha 3 needs --lora-rank"),
        (2, {"lora_targets": "block1/*/qkv", "mesh": "pp=2"}, "leaves a rank without any layer"),
    ],
)
def test_adapters_that_do_not_fit_are_refused(tmp_path, base, ranks, more, words):
    with pytest.raises(UsageError, match=words):
        fit(tmp_path, base | {"lora_rank": 2} | more, ranks)


def test_adapters_need_their_own_base_model(tmp_path, base):
    shutil.copytree(base["weights"], tmp_path / "base")
    options = base | SHORT | {"weights": str(tmp_path / "base"), "lora_rank": 2}
    with pytest.raises(UsageError, match="lies in the run's own folder"):
        fit(tmp_path / "base", options)
    run = fit(tmp_path / "run", options)
    for more, words in [
        ({"lora_rank": None}, "--lora-rank 2, but this run has no --lora-rank"),
        ({"lora_alpha": 1}, "--lora-alpha 4.0, but"),
        ({"weights": fit(tmp_path / "other", base | SHORT).checkpoint}, "other --weights"),
    ]:
        with pytest.raises(CheckpointError, match=words):
            fit(tmp_path / "run", options | {"resume": "auto"} | more)
    shutil.rmtree(tmp_path / "base")
    with pytest.raises(CheckpointError, match="has only LoRA adapters .* is not there"):
        restore(run.checkpoint)
    shutil.copytree(tmp_path / "other", tmp_path / "base")
    with pytest.raises(CheckpointError, match="has changed since"):
        restore(run.checkpoint)


@pytest.mark.parametrize(
    "more",
    [{"strategy": "diloco:2"}, {"strategy": "gossip:ring"}, {"compress": "topk:0.1"}],
    ids=str,
)
def test_the_first_evaluation_changes_no_bit(tmp_path, base, monkeypatch, more):
    options = (
        base
        | more
        | {
            "data": base["data"].replace("chat:", "text:", 1),
            "steps": 3,
            "batch": 3,
            "dropout": 0.1,
        }
    )
    evaluated = fit(tmp_path / "a", options, 3)
    monkeypatch.setattr("hpcai.train.start.before_first_step", lambda run: None)
    assert_close(evaluated.parameters, fit(tmp_path / "b", options, 3).parameters, 0)


def test_a_run_keeps_the_template_of_its_tokenizer_and_of_weights_in_its_own_folder(tmp_path, base):
    pytest.importorskip("tokenizers")
    (tmp_path / "tokenizer.json").write_bytes(bytes_tokenizer())
    (tmp_path / "tokenizer_config.json").write_text(
        json.dumps({"chat_template": TEMPLATE, "eos_token": "$"})
    )
    first = fit(tmp_path / "a" / "run", base | SHORT | {"tokenizer": str(tmp_path)})
    second = fit(tmp_path / "a" / "run", base | SHORT | {"weights": str(tmp_path / "a" / "run")})
    assert chat.find(second.checkpoint).render([{"role": "user", "content": "q"}], True) == "u:q$a:"
    stored = json.loads((tmp_path / "a" / "run" / "tokenizer.json").read_bytes())
    assert [token["content"] for token in stored["added_tokens"]] == ["$"]
    assert stored | {"added_tokens": []} == json.loads(bytes_tokenizer())
    assert second.summary["initial_test_loss"] == pytest.approx(first.summary["test_loss"])

    other = {"chat_template": TEMPLATE.replace(":", "="), "eos_token": "$"}
    (tmp_path / "tokenizer_config.json").write_text(json.dumps(other))
    both = {"weights": str(tmp_path / "a" / "run"), "tokenizer": str(tmp_path)}
    third = fit(tmp_path / "b", base | SHORT | both)
    assert chat.find(third.checkpoint).render([{"role": "user", "content": "q"}], True) == "u=q$a="


def test_a_run_leaves_the_folder_of_a_pretrained_model_alone(tmp_path, base):
    assert export([base["weights"], "--to", "hf", "--output", str(tmp_path / "model")]) == 0
    pytest.importorskip("tokenizers")
    with pytest.raises(UsageError, match="is the folder of --weights"):
        fit(tmp_path / "model", base | SHORT | {"weights": str(tmp_path / "model")})
    assert (tmp_path / "model" / "tokenizer.json").is_file()


def test_commands_take_a_lora_run_or_say_why_not(tmp_path, base, capsys):
    run = fit(tmp_path / "run", base | {"lora_rank": 2, "steps": 1}).checkpoint
    assert (
        chat.find(run).render([{"role": "user", "content": "q"}], True) == "User:\nq\nAssistant:\n"
    )
    for form in ("peft", "checkpoint"):
        assert export([run, "--to", form, "--output", str(tmp_path / form)]) == 0
    assert_close(arrays(tmp_path / "checkpoint"), arrays(run), 0)
    assert (
        export([str(tmp_path / "checkpoint"), "--to", "peft", "--output", str(tmp_path / "none")])
        == 2
    )
    assert "which has no adapters" in capsys.readouterr().err
    with pytest.raises(CheckpointError, match="a version must hold its whole model"):
        copying.copy("name", run, tmp_path / "version", {}, "")
    with pytest.raises(UsageError, match="only training reads conversations"):
        rows.open_data(base["data"], restore(run), rows.RowSelection())


def test_a_resumed_run_whose_weights_are_gone_takes_its_shape_from_its_checkpoint(tmp_path):
    text = tmp_path / "text"
    text.write_text("to be or not " * 50)
    shape = {"layers": 1, "width": 8, "heads": 1, "context": 4}
    hpcai.fit("gpt", f"text:{text}", steps=1, batch=4, run_dir=tmp_path / "base", **shape)
    hpcai.fit(
        data=f"text:{text}", weights=tmp_path / "base", steps=1, batch=4, run_dir=tmp_path / "run"
    )
    shutil.rmtree(tmp_path / "base")
    flags = (
        f"--data text:{text} --weights {tmp_path / 'base'} --run-dir {tmp_path / 'run'} --resume "
        "auto"
    )
    chosen = read_options([*flags.split(), "--epochs", "3"])
    assert {name: getattr(chosen, name) for name in shape} == shape
    assert (chosen.weights, chosen.epochs) == (None, 3)
