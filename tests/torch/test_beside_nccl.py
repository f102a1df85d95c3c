"""Process groups, DDP, the hook and FSDP2 on PyTorch's simulated "cuda"."""

import json
from pathlib import Path

import pytest

from tests.support import command, torch_cuda

pytestmark = [command.needs_mpirun, pytest.mark.slow]

PROGRAMS = Path(__file__).with_name("programs")
COMMAND = "-m", "hpcai.torch"
KINDS = "ddp", "hook", "fsdp"
BACKENDS = "nccl", "none", "cpu:gloo,cuda:nccl", "gloo"


def launch(name, *arguments, ranks=2, by=COMMAND):
    variables = torch_cuda.environment(devices=2) | {"GLOO_SOCKET_IFNAME": "lo"}
    program = *by, PROGRAMS / name
    code, out, err = command.run(ranks, *arguments, program=program, limit=280, **variables)
    assert code == 0, err
    return out.splitlines(), err


def loops(folder, *words, **how):
    """Return each rank's findings, by the kind of model."""
    launch("gpu_loops.py", folder, *words, **how)
    return [json.loads((folder / f"{rank}.json").read_text()) for rank in range(2)]


def check_resume(found):
    steps, weights = found["whole"]
    assert steps == [0, 1, 2, 3]
    assert weights != "not finite"
    assert found["preempted"] == [[0, 1], 85]
    assert found["resumed"] == [[2, 3], weights]
    assert found["planted"] != weights


@pytest.mark.promise
def test_loops_resume_exactly_on_a_gpu_that_is_not_current(tmp_path):
    scenes = "own_calls", "whole", "preempted", "resumed", "planted"
    for of_rank in loops(tmp_path, *KINDS, *scenes):
        for kind in KINDS:
            check_resume(of_rank[kind])
            assert of_rank[kind]["other GPUs"] == {}


@pytest.mark.parametrize("choice", ["", "set_device", "device_id", "set_device device_id"])
def test_a_new_start_resumes_to_the_weights_of_pytorch_alone(tmp_path, choice):
    words = choice.split()
    torchrun = "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2"
    controls = loops(tmp_path, *words, "ddp", "fsdp", "control", "plain", ranks=1, by=torchrun)
    firsts = loops(tmp_path, *words, *KINDS, "plain", "whole", "preempted")
    seconds = loops(tmp_path, *words, *KINDS, "resumed", "planted")
    for control, first, second in zip(controls, firsts, seconds, strict=True):
        for kind in KINDS:
            check_resume(first[kind] | second[kind])
            assert first[kind]["plain"] == first[kind]["whole"][1]
            assert first[kind]["other GPUs"] == second[kind]["other GPUs"] == {}
        for kind in control:
            assert control[kind]["plain"] == first[kind]["whole"][1]


def test_cpu_groups_work_beside_a_bound_gpu(tmp_path):
    assert launch("gpu_groups.py", tmp_path, "nccl bound")[0] == ["nccl bound"]


def test_a_late_rank_is_named_and_the_job_goes_on(tmp_path):
    assert launch("gpu_groups.py", tmp_path, "late")[0] == ["late"]


def test_groups_work_beside_each_default_backend(tmp_path):
    scenes = [*BACKENDS, "none bound", "cpu:gloo,cuda:nccl bound"]
    finished, err = launch("gpu_groups.py", tmp_path, *scenes)
    assert finished == scenes
    assert err.count("the program keeps Gloo") == 1


def test_lightning_prepares_its_data(tmp_path):
    pytest.importorskip("lightning")
    assert "lightning" in launch("gpu_groups.py", tmp_path, "lightning")[0]
