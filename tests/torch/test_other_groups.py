"""Programs that keep a backend of PyTorch's own, as GPU programs keep NCCL."""

import json
from pathlib import Path

import pytest

from tests.support import command, device, torch_cuda

pytest.importorskip("torch")
pytestmark = [command.needs_mpirun, pytest.mark.slow]

PROGRAMS = Path(__file__).with_name("programs")

MAX_ERRORS = {"none": 1e-5, "auto": 0.06, "fp8": 0.06, "int8sum": 0.06, "dynamiq:6": 0.08}
MAX_ERRORS |= {"topk:0.2": 1.0, "powersgd:8": 1.0}


@device.only_standin
@pytest.mark.parametrize(
    "ranks, per_node, reach, codecs",
    [
        pytest.param(2, 1, "", ["none", "fp8", "dynamiq:6"], marks=pytest.mark.promise),
        (4, 2, "", list(MAX_ERRORS)),
        (4, 2, "0", ["none", "fp8"]),
        (3, 3, "", ["none", "fp8", "topk:0.2"]),
    ],
)
def test_ddp_on_the_simulated_gpu_compresses_through_its_own_group(ranks, per_node, reach, codecs):
    """The program fails if hpcai stages a message or makes a communicator of NCCL."""
    variables = {"HPCAI_RANKS_PER_NODE": str(per_node), "HPCAI_REACH": reach}
    variables |= torch_cuda.environment(devices=ranks)
    program = "-m", "tests.torch.programs.on_gpu"
    code, out, err = command.run(ranks, *codecs, program=program, limit=280, **variables)
    assert code == 0, err
    found = json.loads(out)
    for codec in codecs:
        assert max(found[codec]["errors"]) < MAX_ERRORS[codec], codec
        assert found[codec]["resumes"], codec
    if not reach:  # else the group also carries a node's sums
        assert 0 < found["fp8"]["sent"] <= 0.3 * found["none"]["sent"]
    assert found["without the wait for backward"] > 0.1
    assert found["without the wait for the means"] > 0.1
    assert found["calls for tensors"] < found["calls for cupy"] + 30
    assert found["means"] == [[[10 * step + (ranks - 1) / 2]] * 2 for step in range(6)]


def compression_on_gpus(ranks, per_node, *arguments):
    variables = torch_cuda.environment(devices=ranks) | {"HPCAI_RANKS_PER_NODE": str(per_node)}
    program = "-m", "tests.torch.programs.gpu_compression"
    code, out, err = command.run(ranks, *arguments, program=program, limit=280, **variables)
    assert code == 0, err
    return json.loads(out)


@device.only_standin
@pytest.mark.parametrize("ranks, per_node", [(4, 2), (4, 4), (4, 1), (5, 1)])
def test_the_hook_takes_few_kernels_and_python_calls_and_never_waits(ranks, per_node):
    calls = compression_on_gpus(ranks, per_node, "ddp")
    for cost in calls:  # each starts as many of its own buckets as it uploads tables
        buckets = max(1, cost.get("to device", 0))
        assert cost.get("kernel", 0) <= 12 * buckets, calls
        assert cost["python"] <= 40 * buckets, calls
        assert cost.keys() <= {"python", "kernel", "memset", "to device", "on device"}
    assert sum(cost.get("to device", 0) for cost in calls) == len(calls)


@device.only_standin
@pytest.mark.parametrize(
    "ranks, per_node, runs",
    [
        pytest.param(2, 1, ["plain", "fp8"], marks=pytest.mark.promise),
        (4, 2, ["plain", "fp8", "fp8/bfloat16", "auto"]),
        (3, 3, ["plain", "fp8"]),
    ],
)
def test_fsdp2_over_nccl_sends_a_quarter_and_learns_as_well(ranks, per_node, runs):
    found = compression_on_gpus(ranks, per_node, "fsdp", *runs)
    plain = found.pop("plain")
    assert plain["losses"][-1] < 0.2 * plain["losses"][0]
    for name, run in found.items():
        assert run["losses"] == pytest.approx(plain["losses"], rel=0.05), name
        assert name == "auto" or 0 < run["sent"] <= 0.27 * plain["sent"], name


def beside(tmp_path, scene, *options, **variables):
    program = "-m", "hpcai.torch", *options, PROGRAMS / "other_backend.py"
    variables["GLOO_SOCKET_IFNAME"] = "lo"
    code, _, err = command.run(2, scene, tmp_path / "run", program=program, **variables)
    assert code == 0, err
    return err


def test_compress_says_before_the_first_step_what_it_does(tmp_path):
    lines = beside(tmp_path, "compress", "--compress", "fp8").splitlines()
    expected = [
        "--compress and --symmetric had no effect so far",
        "step without a model",
        "DDP models compress gradients with fp8",
        "torch.float32: rounded",
        "gradients of torch.float64 are not compressed",
        "torch.float64: exact",
        "FSDP2 models compress gradients with fp8",
        "sharded",
    ]
    assert [part for line in lines for part in expected if part in line] == expected


@pytest.mark.promise
def test_a_stall_in_the_other_backend_gets_warnings_with_the_late_rank(tmp_path):
    _, in_run, in_plain_loop = beside(tmp_path, "stall").split("hpcai: warning: ")
    assert in_run.startswith("step 2 has lasted ")
    assert in_plain_loop.startswith("PyTorch has begun no collective for ")
    for report in (in_run, in_plain_loop):
        headline, late_rank, frame, *_ = report.splitlines()
        assert headline.endswith("with rank 1 behind the others")
        assert late_rank.startswith("rank 1: alive")
        assert frame.endswith("read_batch")
        assert "hpcai/torch/launcher/program.py" not in report
