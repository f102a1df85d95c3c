"""On the simulated "cuda" a resume equals the undisturbed run, and ranks keep to their GPUs.

programs/gpu_resumes has the trainings, for `hpcai.Run`, Lightning and transformers' Trainer.
"""

import importlib.util
import json
from pathlib import Path

import pytest

from tests.support import command, torch_cuda

pytestmark = [command.needs_mpirun, pytest.mark.slow]

ROOT = Path(__file__).parents[2]
PROGRAM = Path(__file__).with_name("programs") / "gpu_resumes/__main__.py"
LIBRARIES = {"run": "torch", "lightning": "lightning", "trainer": "accelerate"}
FIRST = "--starts whole preempted"
SECOND = "--starts resumed"
STEPS_BEFORE = 3


def launch(framework, folder, options, ranks=2, devices=2, **variables):
    if importlib.util.find_spec(LIBRARIES[framework]) is None:
        pytest.skip(f"not installed: {LIBRARIES[framework]}")
    variables |= torch_cuda.environment(devices) if devices else {"PYTHONPATH": str(ROOT)}
    program = ("-m", "hpcai.torch", str(PROGRAM), framework)
    code, _, err = command.run(
        ranks, folder, *options.split(), program=program, limit=600, **variables
    )
    assert code == 0, err[-6000:]
    return err


def read(case, start, rank):
    return json.loads((case / f"{start}-{rank}.json").read_text())


def differences(case, rank):
    """Return the names of the state in which the resumed run differs from the undisturbed one."""
    whole, resumed = read(case, "whole", rank), read(case, "resumed", rank)
    assert read(case, "preempted", rank)["exit_code"] == 85
    assert resumed["masks"] == whole["masks"][STEPS_BEFORE:] != whole["masks"][:STEPS_BEFORE], case
    return [name for name, value in whole["state"].items() if resumed["state"][name] != value]


def assert_touched(case, start, rank, gpus):
    stacks = read(case, start, rank)["touched"]
    assert set(map(int, stacks)) == set(gpus), "\n".join(stacks.values())


def check(folder, resumed_on=(0, 1)):
    for case in folder.iterdir():
        for rank in range(2):
            assert differences(case, rank) == ["average"] * (case.name == "missing_wait"), case
            assert_touched(case, "preempted", rank, [rank])
            assert_touched(case, "resumed", rank, [resumed_on[rank]])


@pytest.mark.parametrize("framework", LIBRARIES)
def test_resume_is_exact_and_a_missing_wait_shows(tmp_path, framework):
    more = "moved_late" if framework == "run" else ""
    launch(framework, tmp_path, f"--cases plain missing_wait {more}")
    check(tmp_path)


@pytest.mark.parametrize("options", ["--set-device", "--device-id", "--set-device --device-id"])
@pytest.mark.parametrize("framework", LIBRARIES)
def test_program_may_choose_its_gpu(tmp_path, framework, options):
    launch(framework, tmp_path, f"--cases plain missing_wait {options}")
    check(tmp_path)


def test_lightning_resumes_on_two_nodes_what_began_on_one(tmp_path):
    launch("lightning", tmp_path, f"--cases scaler {FIRST}")
    launch("lightning", tmp_path, f"--cases scaler {SECOND}", HPCAI_RANKS_PER_NODE="1")
    check(tmp_path, resumed_on=(0, 0))


def test_run_resumes_loaders_scalers_and_gradients(tmp_path):
    cases = "--cases moved_late scaler accumulation reseeded gpu_sampler pinned pinned_own"
    launch("run", tmp_path, f"{cases} {FIRST}")
    launch("run", tmp_path, f"{cases} {SECOND}")
    check(tmp_path)


def test_run_resumes_on_other_gpus(tmp_path):
    cases = "--cases moved_late reseeded accumulation two_gpus"
    launch("run", tmp_path, f"{cases} {FIRST} --gpus 0 2", devices=4)
    launch("run", tmp_path, f"{cases} {SECOND} --gpus 3 1", devices=4)
    assert not any(differences(case, rank) for case in tmp_path.iterdir() for rank in range(2))
    assert_touched(tmp_path / "two_gpus", "preempted", 1, [2, 3])


def test_run_gives_more_ranks_new_streams(tmp_path):
    launch("run", tmp_path, FIRST)
    launch("run", tmp_path, f"{SECOND} --gpus 0 1 2", ranks=3, devices=3)
    case = tmp_path / "plain"
    runs = [read(case, "whole", rank) for rank in range(2)]
    runs += [read(case, "resumed", rank) for rank in range(3)]
    first_rows = {str([mask[0] for mask in run["masks"][:STEPS_BEFORE]]) for run in runs}
    assert len(first_rows) == len(runs)
    for rank in range(3):
        assert_touched(case, "resumed", rank, [rank])


def test_run_resumes_without_a_gpu(tmp_path):
    launch("run", tmp_path, FIRST)
    launch("run", tmp_path, SECOND, devices=0)
    assert len(read(tmp_path / "plain", "resumed", 1)["masks"]) == 3


ON_DEFAULT_DEVICE = """
import numpy as np, torch, hpcai, hpcai.torch.data
from tests.support import torch_cuda
torch.distributed.init_process_group()
rank = torch.distributed.get_rank()
torch.set_default_device(f"cuda:{rank}")
received, _ = hpcai.torch.data.ranks().alltoallv(np.full(2, rank, np.uint8), [1, 1])
assert received.tolist() == [0, 1]
loader = torch.utils.data.DataLoader(range(4), 2, generator=torch.Generator(f"cuda:{rank}"))
with hpcai.Run(None) as run:
    assert [x.item() for x in run.batches(loader)] == [rank, 2 + rank]
assert torch_cuda.touched() == [rank], torch_cuda.first_touch(1 - rank)
torch.distributed.destroy_process_group()
"""


def test_loaders_work_beside_nccl_with_a_default_device(tmp_path):
    path = tmp_path / "program.py"
    path.write_text(ON_DEFAULT_DEVICE)
    code, _, err = command.run(2, path, program=("-m", "hpcai.torch"), **torch_cuda.environment())
    assert code == 0, err
