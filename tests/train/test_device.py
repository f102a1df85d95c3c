"""Training on devices: the losses of the CPU, for every model, mesh and strategy; what is copied a
step; and what is refused.
"""

import subprocess
import sys
import threading

import numpy as np
import pytest

from hpcai.comm import threads
from hpcai.errors import UsageError
from hpcai.nn import external
from hpcai.train import loop
from hpcai.train.builders import device as placement
from hpcai.train.builders.user_objects import require_supported
from hpcai.train.loop import fit
from hpcai.train.settings import TrainingSettings
from tests.support import device
from tests.support.command import environment
from tests.support.train.device import GPT, MLP, STEPS, run
from tests.support.train.loop import final, options, train

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("clean_environment")]


RUNS = {
    "mlp": (1, MLP),
    "mlp on 2 ranks": (2, f"{MLP} --clip-norm 0.5 --optimizer momentum"),
    "cnn": (1, "--model cnn --channels 2 --batch 16"),
    "cnn on 2 ranks": (2, "--model cnn --channels 2 --batch 16 --optimizer lamb"),
    "resnet": (1, "--model resnet --channels 4,8 --dropout 0.1 --batch 16 --optimizer momentum"),
    "gpt": (1, f"{GPT} --dropout 0.1"),
    "gpt on 2 ranks": (2, f"{GPT} --tied --recompute"),
    "ZeRO-1 with copies of shards": (2, f"{MLP} --zero 1 --redundancy 1"),
    "ZeRO-2": (2, f"{MLP} --zero 2 --bucket-bytes 1000"),
    "ZeRO-3": (2, f"{MLP} --zero 3 --bucket-bytes 1000"),
    "bf16": (2, f"{MLP} --dtype bf16"),
    "tensor parallelism": (2, f"{GPT} --mesh tp=2"),
    "a pipeline": (2, f"{GPT} --mesh pp=2 --micro-batches 2 --norm rms"),
    "a mesh": (4, f"{GPT} --mesh tp=2,pp=2 --pipeline-schedule zb-h1 --micro-batches 2"),
    "muon": (2, f"{GPT} --optimizer muon --mesh tp=2"),
    "muon with shards": (2, f"{MLP},16 --optimizer muon --zero 2 --bucket-bytes 1000"),
    "shares by speed": (2, f"{MLP} --balance auto"),
    "int8": (2, f"{MLP} --compress int8 --compress-smallest 1"),
    "rounded to 8 bits": (2, f"{GPT} --quantize int8"),
    "powersgd": (2, f"{MLP} --compress powersgd:2 --compress-smallest 1"),
    "reproducible": (2, f"{MLP} --compress reproducible --batch 16"),
    "class weights and a sum": (
        1,
        f"{MLP} --class-weights balanced --loss-reduction sum --lr 1e-3 --optimizer sgd",
    ),
    "a sample of text": (1, f"{GPT} --sample-bytes 5 --norm rms"),
    "overlap": (2, f"{MLP} --overlap always --bucket-bytes 1000"),
}
if not device.REAL:  # there are 2 GPUs
    RUNS["NCCL"] = 2, f"{MLP} --allreduce-algorithm nccl"


@pytest.fixture(autouse=True)
def cupy():
    return device.library("cupy")


@pytest.mark.parametrize("name", RUNS)
def test_losses_are_those_of_the_cpu(tmp_path, name, monkeypatch, cupy):
    """On 2 GPUs of the stand-in, which 4 ranks share."""
    if not device.REAL:
        monkeypatch.setattr(cupy.cuda.machine, "devices", 2)
    ranks, flags = RUNS[name]
    here = run(tmp_path, flags.replace("nccl", "auto"), ranks, "cpu")
    on_gpu = run(tmp_path, flags, ranks, "cuda", "--device", "cuda")
    np.testing.assert_allclose(on_gpu, here, rtol=2e-3 if "bf16" in flags else 1e-4)
    for key, array in final(tmp_path, "cpu").items():
        assert final(tmp_path, "cuda")[key].dtype == array.dtype


@pytest.fixture
def copied(monkeypatch, cupy):
    """For each step of each rank, what was copied between host and device: (way, bytes)."""
    steps = []
    step = loop._step

    def counted(run):
        with device.copies() as transfers:
            step(run)
        steps.append(
            [
                (transfer.way, transfer.nbytes)
                for transfer in transfers
                if transfer.thread == threading.get_ident()
            ]
        )

    monkeypatch.setattr(loop, "_step", counted)
    return steps


NUMBERS = [("to host", 24)]
"""The loss, the norm of the gradient and the scale of the update."""


@device.only_standin
@pytest.mark.parametrize(
    "flags", [MLP, "--model cnn --channels 2 --batch 16", f"{GPT} --dropout 0.1 --optimizer sgd"]
)
def test_a_step_on_one_rank_copies_the_loss_and_the_norm(tmp_path, flags, copied):
    run(tmp_path, flags, 1, "run", "--device", "cuda")
    assert len(copied) == STEPS
    # before the first the epoch's order is copied
    assert all(step == NUMBERS for step in copied[1:]), copied


@device.only_standin
@pytest.mark.parametrize("reach", ["1", "0"])
def test_gradients_leave_the_device_only_where_ranks_do_not_reach_each_other_s(
    tmp_path, monkeypatch, copied, reach
):
    monkeypatch.setenv("HPCAI_REACH", reach)
    # so that one thread makes all copies
    run(tmp_path, MLP, 2, "run", "--device", "cuda", "--overlap", "never")
    nbytes = 4 * final(tmp_path)["params"].size
    for step in copied[2:]:
        if reach == "1":
            assert step == NUMBERS
        else:
            assert sum(size for way, size in step if way == "to host") == pytest.approx(
                nbytes, abs=64
            )


@pytest.mark.promise
def test_a_run_resumes_on_the_device_and_back_on_the_cpu(tmp_path):
    for name, steps in (("whole", [6]), ("parts", [2, 4, 6])):
        for device_name, last in zip(["cpu", "cuda", "cpu"], steps, strict=False):
            more = ["--steps", str(last), "--resume", "auto", "--device", device_name]
            run(tmp_path, f"{MLP} --compress int8 --compress-smallest 1 --zero 1", 2, name, *more)
    for key, array in final(tmp_path, "whole").items():
        np.testing.assert_allclose(
            final(tmp_path, "parts")[key], array, atol=1e-4 * max(1, np.abs(array).max())
        )


@device.only_standin
def test_auto_takes_gpus_only_where_every_rank_has_one(tmp_path, monkeypatch):
    gpu = placement.device.gpu
    here = run(tmp_path, "--model softmax", 2, "cpu")

    def of_the_first_rank(rank):
        if rank:
            raise UsageError("there is none; take another node")
        return gpu(rank)

    for finder, name in ((gpu, "all"), (of_the_first_rank, "one")):
        monkeypatch.setattr(placement.device, "gpu", finder)
        with device.copies() as transfers:
            np.testing.assert_allclose(
                run(tmp_path, "--model softmax", 2, name, "--device", "auto"), here, rtol=1e-4
            )
        assert bool(transfers) == (name == "all")
    with pytest.raises(UsageError, match="^--device cuda on rank 1: there is none"):
        threads.run(2, lambda comm: fit(options(tmp_path, "--device", "cuda"), comm))


@device.only_standin
def test_data_that_do_not_fit_on_the_device_come_in_batches(tmp_path, monkeypatch, copied):
    monkeypatch.setattr(placement, "FREE_TO_DATA_RATIO", 10**9)
    losses = run(tmp_path, "--model softmax", 1, "run", "--device", "cuda")
    np.testing.assert_allclose(losses, run(tmp_path, "--model softmax", 1, "cpu"), rtol=1e-5)
    assert [way for way, _ in copied[1]] == ["to host"] + ["to device"] * 2


LACKING = {
    "there is no NVIDIA driver on this node": {"driverGetVersion": 0},
    "cupy is built for CUDA 13, but this node's driver is for CUDA 12; for CUDA 12, install hpcai "
    "with the extra cuda12 in a new environment": {"driverGetVersion": 12080},
    "no GPU can be used (cudaErrorNoDevice: no CUDA-capable device is detected); is "
    "$CUDA_VISIBLE_DEVICES right?": {},
}


@device.only_standin
@pytest.mark.parametrize("words", LACKING)
def test_missing_gpu_support_is_reported_before_anything_is_written(
    tmp_path, monkeypatch, cupy, words
):
    for name, value in LACKING[words].items():
        monkeypatch.setattr(cupy.cuda.runtime, name, lambda value=value: value)
    monkeypatch.setattr(cupy.cuda.machine, "devices", 0)
    with pytest.raises(UsageError) as caught:
        threads.run(2, lambda comm: fit(options(tmp_path, "--device", "cuda"), comm))
    assert str(caught.value) == f"--device cuda: {words}; to train on the CPU, use --device cpu"
    assert not list(tmp_path.iterdir())
    assert run(tmp_path, "--model softmax", 1, "auto", "--device", "auto") == run(
        tmp_path, "--model softmax", 1, "cpu"
    )


@device.only_standin
def test_a_cupy_without_cuda_s_compiler_is_named(monkeypatch, cupy):
    """As cupy-cuda13x is, installed without [ctk] on a machine that has a driver alone."""

    def add(x, y):
        raise RuntimeError('Failure finding "libnvrtc.so.13"')

    monkeypatch.setattr(cupy, "add", add)
    with pytest.raises(
        UsageError,
        match=r"^cupy cannot compile \(Failure finding .*; pip install 'cupy-cuda13x\[ctk\]' brings",
    ):
        placement.device.gpu(0)


@device.only_standin
def test_a_v100_needs_cupy_for_cuda_12(monkeypatch, cupy):
    device.pretend_capability(monkeypatch, "75")
    assert placement.device.gpu(0) is cupy
    device.pretend_capability(monkeypatch, "70")
    with pytest.raises(
        UsageError, match=r"7\.5 or later for CUDA 13, got 7\.0; .* cuda12 in a new environment"
    ):
        placement.device.gpu(0)
    monkeypatch.setattr(cupy.cuda.runtime, "runtimeGetVersion", lambda: 12090)
    assert placement.device.gpu(0) is cupy


@device.only_standin
def test_a_full_gpu_is_a_usage_error(monkeypatch, cupy):
    monkeypatch.setenv("STANDIN_FAULTS", "malloc")
    with (
        cupy.cuda.using_allocator(cupy.cuda.MemoryPool().malloc),
        pytest.raises(UsageError, match="expected free memory"),
    ):
        placement.device.gpu(0)


@pytest.mark.parametrize("option", ["--dtype", "--compress"])
def test_only_bf16_needs_numpy_2_1_2(tmp_path, monkeypatch, cupy, option):
    def library(*words):
        return threads.run(
            1, lambda comm: placement.library(TrainingSettings.of(options(tmp_path, *words)), comm)
        )[0]

    monkeypatch.setattr(np, "__version__", "2.1.1")
    with pytest.raises(
        UsageError,
        match=r"expected numpy 2\.1\.2 or later for bf16 on GPUs, got 2\.1\.1; pip install",
    ):
        library("--device", "cuda", option, "bf16")
    assert library("--device", "auto", option, "bf16") is np
    assert library("--device", "cuda") is cupy


MACHINES = {
    "has a driver of another CUDA": (
        {"STANDIN_DRIVER": "12080"},
        "--device cuda: cupy is built for CUDA 13, but this node's driver",
    ),
    "has no GPU": (
        {"STANDIN_DEVICES": "0"},
        "--device cuda: no GPU can be used (cudaErrorNoDevice: ",
    ),
    "has little memory": (
        {"STANDIN_MEMORY": "20000000"},
        "out of memory after 0 steps (Out of memory allocating ",
    ),
}


@device.only_standin
@pytest.mark.parametrize("machine", MACHINES)
def test_a_machine_on_which_a_run_is_not_possible_is_one_line_and_exit_code_2(tmp_path, machine):
    more, words = MACHINES[machine]
    flags = ["--run-dir", tmp_path, "--device", "cuda", "--hidden", "4096", "--batch", "1400"]
    command = [sys.executable, "-m", "hpcai.train", *flags]
    done = subprocess.run(
        command, env=environment(PYTHONPATH=device.STANDIN, **more), capture_output=True, text=True
    )
    assert done.returncode == 2, done.stderr
    lines = done.stderr.splitlines()
    if machine == "has little memory":
        assert "warning: the job may run out of memory" in lines.pop(0)
    assert len(lines) == 1, done.stderr
    assert lines[0].startswith(f"hpcai.train: error: {words}")


@device.only_standin
def test_a_cupy_that_cannot_be_imported_is_one_line_and_training_on_the_cpu_works(
    tmp_path, monkeypatch
):
    broken = tmp_path / "broken"
    out = tmp_path / "run"
    broken.mkdir()
    (broken / "cupy.py").write_text("raise ImportError('libcudart.so.13: no such file')")
    command = [
        sys.executable,
        "-m",
        "hpcai.train",
        "--model",
        "softmax",
        "--run-dir",
        out,
        "--device",
        "cuda",
    ]
    done = subprocess.run(
        command, env=environment(PYTHONPATH=str(broken)), capture_output=True, text=True
    )
    assert (done.returncode, done.stdout) == (2, "")
    assert done.stderr == (
        "hpcai.train: error: --device cuda: cupy cannot be imported (libcudart.so.13: no such "
        "file); pip install 'cupy-cuda13x[ctk]', or 'cupy-cuda12x[ctk]' if the driver or PyTorch "
        "is for CUDA 12; to train on the CPU, use --device cpu\n"
    )
    assert not out.exists()

    monkeypatch.syspath_prepend(broken)
    for name in ("cupy", "hpcai.ops.gpu.dispatch"):
        monkeypatch.delitem(sys.modules, name, raising=False)
    assert run(tmp_path, "--model softmax", 1, "auto", "--device", "auto") == run(
        tmp_path, "--model softmax", 1, "cpu"
    )
    assert "hpcai.ops.gpu.dispatch" not in sys.modules


def test_auto_times_the_codecs_on_the_gpu(tmp_path, cupy, monkeypatch, capsys):
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", "1")
    monkeypatch.setattr("hpcai.reduce.advice.TIMED_ELEMENTS", (1000, 1000))
    run(tmp_path, "--model softmax --compress auto", 2, "cuda", "--device", "cuda")
    assert "(the fastest in a trial)" in capsys.readouterr().err


def test_options_that_need_the_cpu_are_refused_by_name(tmp_path):
    own = external({"w": np.zeros((3, 1))}, lambda p, x, target: (0.0, {"w": p["w"]}))
    with pytest.raises(
        UsageError, match="--device cuda is for layers of hpcai; model external has its own device"
    ):
        require_supported(own, False, "f32", "cuda")


@pytest.mark.parametrize("zero", "01")
def test_gpus_on_nodes_time_and_count_bf16(tmp_path, cupy, monkeypatch, zero):
    monkeypatch.setenv("HPCAI_RANKS_PER_NODE", "2")
    monkeypatch.setattr("hpcai.reduce.advice.TIMED_ELEMENTS", (1000, 1000))
    monkeypatch.setattr("hpcai.reduce.advice.REPEATS", 1)
    monkeypatch.setattr("hpcai.reduce.advice.best", lambda predictions: predictions[-1])
    flags = f"--hidden 2048 --dtype bf16 --zero {zero} --compress auto --device cuda --steps 1"
    report = train(4, options(tmp_path, *flags.split()))["compression"]
    assert report["plain_bytes"] == pytest.approx(2 * report["elements"], rel=0.02)
