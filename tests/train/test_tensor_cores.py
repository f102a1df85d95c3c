"""--dtype bf16, f16 and --tf32 on GPUs: the CPU's losses, the types that cuBLAS gets, and the
kernels of a step.
"""

import collections
from pathlib import Path

import numpy as np
import pytest

import hpcai
from hpcai import nn, ops
from hpcai.comm import threads
from hpcai.common.xp import DTYPES, namespace
from hpcai.train import loop
from hpcai.train.planning import field_defaults
from tests.support import device
from tests.support.train.device import GPT, MLP, run
from tests.support.train.loop import final

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("clean_environment")]

LLAMA = f"{GPT} --model llama"
GEMMA = (
    f"{LLAMA} --architecture "
    '{"norm_offset":1,"post_norms":true,"embedding_scale":4,"logit_cap":30,"head_norm":true}'
)
RUNS = {
    "mlp": (1, f"{MLP} --activation gelu --class-weights balanced"),
    "cnn": (1, "--model cnn --channels 2 --batch 16"),
    "gpt": (1, f"{GPT} --dropout 0.1 --tied"),
    "llama": (1, GEMMA),
    "ZeRO-1": (2, f"{MLP} --zero 1"),
    "ZeRO-3": (2, f"{MLP} --zero 3 --bucket-bytes 1000"),
    "tensor parallelism": (2, f"{GPT} --mesh tp=2 --recompute"),
    "a pipeline": (2, f"{GPT} --mesh pp=2 --tied --micro-batches 2 --pipeline-schedule zb-h1"),
}
TOLERANCES = {"bf16": (2e-4, 3e-3), "f16": (2e-5, 5e-4)}
"""Relative, of the loss and of the gradient's norm."""


@pytest.fixture(autouse=True)
def cupy():
    return device.library("cupy")


@pytest.mark.parametrize(
    ("name", "dtype"), [*((name, "bf16") for name in RUNS), ("mlp", "f16"), ("gpt", "f16")]
)
def test_losses_follow_those_of_the_cpu(tmp_path, name, dtype):
    ranks, flags = RUNS[name]
    on_cpu = np.array(run(tmp_path, flags, ranks, "cpu", "--dtype", dtype))
    on_gpu = np.array(run(tmp_path, flags, ranks, "cuda", "--dtype", dtype, "--device", "cuda"))
    for column, tolerance in enumerate(TOLERANCES[dtype]):
        np.testing.assert_allclose(on_gpu[:, column], on_cpu[:, column], rtol=tolerance)


@pytest.mark.parametrize("flags", [GPT, MLP])
def test_losses_in_bf16_still_follow_after_100_steps(tmp_path, flags):
    flags = f"{flags} --dtype bf16 --steps 100"
    on_cpu, on_gpu = (
        np.array(run(tmp_path, flags, 1, where, "--device", where)) for where in ("cpu", "cuda")
    )
    np.testing.assert_allclose(on_gpu[:, 0], on_cpu[:, 0], rtol=2e-3)
    np.testing.assert_allclose(on_gpu[:, 1], on_cpu[:, 1], rtol=3e-2)


def test_a_run_in_bf16_resumes_on_a_gpu_and_back_on_the_cpu(tmp_path):
    flags = f"{MLP} --dtype bf16 --optimizer momentum --resume auto"
    run(tmp_path, flags, 1, "whole", "--steps", "6")
    for steps, more in (("2", []), ("4", ["--device", "cuda", "--tf32"]), ("6", ["--tf32"])):
        run(tmp_path, flags, 1, "parts", "--steps", steps, *more)
    for key, array in final(tmp_path, "whole").items():
        assert final(tmp_path, "parts")[key].dtype == array.dtype
        np.testing.assert_allclose(
            final(tmp_path, "parts")[key], array, atol=2e-2 * np.abs(array).max()
        )


def test_own_layers_and_losses_get_f32_between_layers_of_16_bits(tmp_path):
    got = set()

    def note(*arrays):
        got.update(array.dtype for array in arrays if namespace(array) is not np)

    def forward(params, cache, x):
        note(x, params["gain"])
        cache["x"] = x
        return x * params["gain"]

    def backward(params, cache, dy):
        note(dy, params["gain"])
        return dy * params["gain"]

    def gradients(params, grads, cache, dy):
        note(dy, params["gain"], grads["gain"])
        ops.column_sums_into(grads["gain"], dy * cache["x"])

    def evaluate(dy, y, target, scale):
        note(dy, y)
        return ops.softmax_cross_entropy_into(dy, y, target, scale)

    gain = nn.Layer(
        "gain", {"gain": nn.Parameter((8,), 1.5, "constant")}, forward, backward, gradients
    )
    fork, *rest = nn.residual("block", nn.linear("inner", 8, 8), gain)
    wrapped_fork = fork._replace(
        forward=lambda params, cache, x: note(x) or fork.forward(params, cache, x)
    )
    parts = nn.linear("first", 4, 8), wrapped_fork, *rest, nn.linear("last", 8, 2)
    model = nn.sequential("own", *parts, loss=nn.Loss("own", evaluate))
    x = np.random.default_rng(0).random((40, 4), np.float32)

    def parameters(where):
        options = {
            "device": where,
            "dtype": "bf16",
            "optimizer": "sgd",
            "lr": 0.1,
            "steps": 3,
            "batch": 8,
        }
        (trained,) = threads.run(
            1,
            lambda comm: hpcai.fit(
                model, (x, x[:, 0] > 0.5), comm, run_dir=tmp_path / where, **options
            ),
        )
        return trained.parameters

    on_cpu = parameters("cpu")
    on_gpu = parameters("cuda")
    assert got == {DTYPES["f32"]}
    assert np.abs(on_gpu["gain.gain"] - 1.5).max() > 1e-3
    for key, array in on_cpu.items():
        np.testing.assert_allclose(on_gpu[key], array, atol=1e-3)


@pytest.fixture
def steps(monkeypatch):
    """For each step of a run on one rank, its calls."""
    recorded = []
    step = loop._step

    def counted(run):
        with device.calls() as calls:
            step(run)
        recorded.append(calls)

    monkeypatch.setattr(loop, "_step", counted)
    return recorded


def counts(calls, kind):
    return collections.Counter(call.name for call in calls if call.kind == kind)


BF16 = "a=14 b=14 c=14 compute=68"
BF16_TO_F32 = "a=14 b=14 c=0 compute=68"
F16 = "a=2 b=2 c=2 compute=68"
F16_TO_F32 = "a=2 b=2 c=0 compute=68"
F32 = "a=0 b=0 c=0 compute=68"
TF32 = "a=0 b=0 c=0 compute=77"


@device.only_standin
@pytest.mark.parametrize(
    ("flags", "products"),
    [
        (f"{GPT} --dtype bf16", {BF16: 10, BF16_TO_F32: 5}),
        (f"{LLAMA} --dtype bf16", {BF16: 10, BF16_TO_F32: 5}),
        (f"{MLP} --dtype f16", {F16: 3, F16_TO_F32: 2}),
        (f"{MLP} --tf32", {TF32: 5}),
        (MLP, {F32: 5}),
    ],
)
def test_the_types_that_cublas_gets_in_a_step(tmp_path, steps, flags, products):
    run(tmp_path, flags, 1, "run", "--device", "cuda")
    assert counts(steps[1], "gemm") == products


@device.only_standin
def test_tf32_does_not_reach_the_program_that_calls_fit(tmp_path, cupy):
    x = cupy.asarray(np.ones((2, 2), np.float32))
    products = []

    def multiply(event):
        with device.calls() as calls:
            ops.matmul_into(cupy.empty_like(x), x, x)
            cupy.matmul(x, x)
        products.extend(call.name for call in calls if call.kind == "gemm")

    options = {
        "device": "cuda",
        "tf32": True,
        "steps": 1,
        "run_dir": tmp_path,
        "after_step": multiply,
    }
    threads.run(1, lambda comm: hpcai.fit("softmax", "digits", comm, **options))
    assert products == [F32, F32]


@device.only_standin
def test_a_gpt_has_no_more_kernels_in_bf16_than_in_f32(tmp_path, steps):
    kernels = {}
    for dtype in ("f32", "bf16"):
        run(
            tmp_path,
            f"{GPT} --layers 2 --dropout 0.1",
            1,
            dtype,
            "--device",
            "cuda",
            "--dtype",
            dtype,
        )
        kernels[dtype] = counts(steps[-2], "kernel")
    assert kernels["bf16"].total() <= kernels["f32"].total()


@device.only_standin
@pytest.mark.parametrize(
    ("ranks", "flags"),
    [
        (1, f"{GPT} --tied"),
        (2, f"{LLAMA} --mesh tp=2"),
        (1, f"{LLAMA} --data chat:c.jsonl --context 32"),
    ],
)
def test_an_odd_vocabulary_gives_cublas_aligned_rows_and_the_cpus_losses(
    tmp_path, monkeypatch, cupy, ranks, flags
):
    tokenizers = pytest.importorskip("tokenizers")
    monkeypatch.chdir(tmp_path)
    words = {word: number for number, word in enumerate([*"abcdefghijklmnopqrst", "<|endoftext|>"])}
    tokenizer = tokenizers.Tokenizer(tokenizers.models.WordLevel(words, "a"))
    tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.Split("", "isolated")
    tokenizer.add_special_tokens(["<|endoftext|>"])
    tokenizer.save("tokenizer.json")
    Path("c.jsonl").write_text('{"prompt": "abt", "completion": "st"}\n' * 300)
    flags += " --tokenizer tokenizer.json --dtype bf16"
    leading = []
    gemm = cupy.cuda.cublas.gemmEx
    monkeypatch.setattr(
        cupy.cuda.cublas, "gemmEx", lambda *a: leading.extend((a[9], a[12], a[16])) or gemm(*a)
    )
    on_gpu = run(tmp_path, flags, ranks, "gpu", "--device", "cuda")
    np.testing.assert_allclose(on_gpu, run(tmp_path, flags, ranks, "cpu"), rtol=5e-3)
    assert leading
    assert [length for length in leading if length % 8] == []


@device.only_standin
def test_an_fcn_takes_a_gpus_micro_batches_and_no_f64(tmp_path, monkeypatch, steps):
    monkeypatch.setattr(field_defaults, "CELLS_PER_RANK", 2 * 64)
    x = np.random.default_rng(0).normal(size=(20, 8, 8)).astype("f4")

    def fit(name, **options):
        options |= {"batch": 8, "steps": 3, "channels": (4,), "run_dir": tmp_path / name}
        return threads.run(1, lambda comm: hpcai.fit("fcn", (x, 2 * x), comm, **options))[0]

    on_gpu = fit("gpu", device="cuda")
    kernels = counts(steps[1], "kernel")
    assert kernels["squared_errors_f32"] == 1
    in_f64 = {name.partition("__")[0] for name in kernels if "float64" in name}
    assert in_f64 <= {"cupy_add"}  # of the step's sums
    on_cpu = fit("cpu")
    assert (on_gpu.options.micro_batches, on_cpu.options.micro_batches) == (1, 4)
    assert on_gpu.summary["test_loss"] == pytest.approx(on_cpu.summary["test_loss"], 1e-4)
