"""Llama-type models, conversations and LoRA on GPUs: the results of the CPU, few kernels, and no
waits that grow with the model.
"""

import json
import tempfile
from collections import Counter
from functools import partial

import numpy as np
import pytest
from safetensors.numpy import load_file

from hpcai.checkpoint import weights
from hpcai.comm import threads
from hpcai.tools.export.cli import main as export
from hpcai.train import loop
from hpcai.train.builders import device as placement
from hpcai.train.optional.queued import QueuedSteps
from hpcai.train.options import parser
from hpcai.train.rehearsal import dry_run
from hpcai.train.setup import memory_check
from tests.support import device
from tests.support.nn.llama import EVERYTHING
from tests.support.train.loop import train
from tests.support.train.new_tokens import fit, write_base

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("clean_environment", "data")]


def architecture(**settings):
    return "--architecture " + json.dumps(settings, separators=(",", ":"))


TEXT = "--data text:t.txt"
CHAT = "--data chat:c.jsonl"
SMALL = "--layers 2 --width 16 --heads 4 --batch 2 --optimizer sgd --lr 0.5"
LLAMA = f"--model llama --kv-heads 2 --hidden-width 12 {SMALL}"
GPT = f"--model gpt {SMALL}"
VARIANT = f"{LLAMA} {architecture(**EVERYTHING, gelu=True, score_cap=0.5)}"
RUNS = {
    "all settings": (1, f"{VARIANT} {TEXT} --context 8"),
    "conversations": (1, f"{VARIANT} {CHAT} --context 32"),
    "conversations of a gpt": (1, f"{GPT} {CHAT} --context 32 --tied --recompute"),
    "conversations on a mesh": (
        4,
        f"{VARIANT} {CHAT} --context 32 --mesh tp=2,pp=2 --micro-batches 2",
    ),
    "conversations in bf16": (1, f"{VARIANT} {CHAT} --context 32 --dtype bf16"),
}


@pytest.fixture
def data(tmp_path, monkeypatch):
    device.library("cupy")
    monkeypatch.chdir(tmp_path)
    write_data(tmp_path)


def write_data(folder, times=1):
    (folder / "t.txt").write_text("to be or not to be " * 20 * times)
    pairs = (
        {"prompt": "a" * (1 + i % 3), "completion": "bc"[: 1 + i % 2]} for i in range(24 * times)
    )
    (folder / "c.jsonl").write_text("".join(json.dumps(pair) + "\n" for pair in pairs))


def trained(ranks, flags, folder):
    train(ranks, parser.parse(f"{flags} --steps 3 --run-dir {folder}".split()))
    return weights.read(folder).arrays


@pytest.mark.parametrize("name", RUNS)
def test_parameters_and_test_loss_are_those_of_the_cpu(tmp_path, name):
    ranks, flags = RUNS[name]
    here, there = (trained(ranks, f"{flags} --device {kind}", kind) for kind in ("cpu", "cuda"))
    tolerance = 2e-2 if "bf16" in flags else 2e-5
    for key, array in here.items():
        np.testing.assert_allclose(
            there[key], array, rtol=0, atol=tolerance * np.abs(array).max(), err_msg=key
        )
    expected, actual = (
        json.loads((tmp_path / kind / "summary.json").read_text())["test_loss"]
        for kind in ("cpu", "cuda")
    )
    assert actual == pytest.approx(expected, rel=tolerance)


KINDS = "kernel", "gemm", "wait", "to host", "to device"


class Counted(BaseException):
    """Ends a run whose kernels did not run."""


def calls_of_a_step(flags):
    """Return the number of calls of each kind in a run's second step, when caches are filled.

    No kernel runs.
    """
    step = loop._step
    made = []

    def counted(run):
        with device.calls(dry=True) as calls:
            step(run)
        made.append(Counter(call.kind for call in calls if call.kind in KINDS))
        if len(made) == 2:
            raise Counted

    with pytest.MonkeyPatch.context() as patched, pytest.raises(Counted):
        patched.setattr(loop, "_step", counted)
        for name in ("_check", "_report"):  # without kernels a step's numbers are garbage
            patched.setattr(QueuedSteps, name, lambda *_: None)
        patched.setattr(placement, "FREE_TO_DATA_RATIO", 2**60)  # a text's batches are uploaded too
        trained(1, f"{flags} --device cuda", tempfile.mkdtemp(dir="."))
    return made[1]


UPLOADS_OF_PACKING = Counter({"to device": 2})
"""The spans of a batch's sequences and the number of its targets."""


@device.only_standin
@pytest.mark.parametrize("dtype", ["f32", "bf16"])
def test_the_default_llama_takes_at_most_200_kernels_and_windows_and_conversations_add_none(
    tmp_path, dtype
):
    write_data(tmp_path, 40)
    default = f"--model llama --batch 8 --dtype {dtype}"
    plain = calls_of_a_step(f"{default} {TEXT}")
    assert plain["kernel"] + plain["gemm"] <= 200
    assert calls_of_a_step(f"{default} {TEXT} {architecture(window=50, score_cap=30)}") == plain
    assert calls_of_a_step(f"{default} {CHAT}") == plain + UPLOADS_OF_PACKING


@device.only_standin
@pytest.mark.parametrize("model", [GPT, VARIANT], ids=["gpt", "llama"])
def test_conversations_add_no_kernel_or_wait_for_a_layer_or_a_micro_batch(model):
    flags = f"{model} --context 32 --recompute --micro-batches 2"
    assert (
        calls_of_a_step(f"{flags} {CHAT}")
        == calls_of_a_step(f"{flags} {TEXT}") + UPLOADS_OF_PACKING
    )


@device.only_standin
def test_lora_takes_no_more_waits_and_copies_than_full_training(tmp_path):
    options = write_base(tmp_path)
    flags = f"--weights {options['weights']} --data {options['data']} --context 32 --batch 2"
    full = calls_of_a_step(flags)
    adapted = calls_of_a_step(f"{flags} --lora-rank 2")
    for kind in ("wait", "to host", "to device"):
        assert adapted[kind] == full[kind], kind


def assert_same_run(actual, expected):
    assert actual.parameters.keys() == expected.parameters.keys()
    for name, array in expected.parameters.items():
        np.testing.assert_allclose(actual.parameters[name], array, rtol=0, atol=2e-6, err_msg=name)


LORA = {"steps": 3, "batch": 2, "optimizer": "sgd", "lr": 0.3, "lr_schedule": "constant"}


@pytest.mark.parametrize(
    ("kind", "tied", "ranks", "mesh"), [("llama", False, 2, "dp=2"), ("gpt2", True, 2, "tp=2")]
)
def test_lora_with_token_rows_gives_the_results_of_the_cpu(tmp_path, kind, tied, ranks, mesh):
    options = write_base(tmp_path, kind, tied) | LORA
    here = fit(tmp_path / "cpu", options)
    assert_same_run(fit(tmp_path / "cuda", options | {"device": "cuda", "mesh": mesh}, ranks), here)
    base = weights.read(options["weights"]).arrays
    for name in ("embedding.token", "block1/attention/qkv.weight"):
        assert np.abs(here.parameters[name] - base[name]).max() > 1e-4, name


def test_lora_resumes_between_cpu_and_gpu_and_exports_its_adapters(tmp_path):
    options = write_base(tmp_path) | LORA
    whole = fit(tmp_path / "whole", options)
    for steps, kind in enumerate(["cuda", "cpu", "cuda"], 1):
        parts = fit(
            tmp_path / "parts", options | {"steps": steps, "device": kind, "resume": "auto"}
        )
    assert_same_run(parts, whole)
    for name in ("whole", "parts"):
        export([name, "--to", "peft", "--output", f"{name}-peft"])
    expected, actual = (
        load_file(f"{name}-peft/adapter_model.safetensors") for name in ("whole", "parts")
    )
    for name, array in expected.items():
        np.testing.assert_allclose(actual[name], array, rtol=0, atol=2e-6, err_msg=name)


def test_each_gpu_needs_memory_for_the_whole_base_model(tmp_path, monkeypatch):
    needs = {}
    predict = memory_check.predict

    def recorded(plan, *more):
        needs[plan.device] = need = predict(plan, *more)
        return need

    monkeypatch.setattr(memory_check, "predict", recorded)
    flags = [f"--{name.replace('_', '-')}={value}" for name, value in write_base(tmp_path).items()]
    for kind in ("cpu", "cuda"):
        options = parser.parse([*flags, "--batch", "2", "--dry-run", "--device", kind])
        threads.run(2, partial(dry_run.run, options))
    assert needs["cuda"].by_use["frozen parameters"] == 2 * needs["cpu"].by_use["frozen parameters"]
