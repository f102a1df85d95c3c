"""Programs with their own checkpoints finish after three time limits of a real Slurm.

Slurm itself announces each limit. The programs sleep between their steps in the first three
allocations, so that they need these on any machine. The jobs run side by side, for ten minutes.
"""

from __future__ import annotations

import json
import os
import re
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support import command
from tests.support.submit import solver
from tests.support.submit.queued import QueuedProgram
from tests.support.submit.slurm_cluster import Cluster, refused
from tests.zoo.install import ENVIRONMENTS
from tests.zoo.launch import OFFLINE, ONE_THREAD, Launches

ZOO = os.environ.get("ZOO")

pytestmark = pytest.mark.skipif(ZOO is None, reason="make zoo runs it")

LIMITS = 3
ALLOCATION = ["--time=3:00", "--signal-seconds=30", "--ranks-per-node=2"]

SLOW_STEPS = f"""
import os, sys, time

if "torch" in sys.orig_argv[:4] and int(os.environ.get("SLURM_RESTART_COUNT", 0)) < {LIMITS}:
    from torch.optim.optimizer import register_optimizer_step_pre_hook

    register_optimizer_step_pre_hook(lambda *_: time.sleep(5))
"""


def configure_speechbrain(folder):
    path = folder / "train.yaml"
    path.write_text(path.read_text().replace("limit: 3", "limit: 60"))
    return ["--checkpoints=out/CKPT*"]


def configure_deepmd(folder):
    config = json.loads((folder / "input.json").read_text())
    config["training"] |= {"numb_steps": 120, "disp_freq": 1}
    (folder / "input.json").write_text(json.dumps(config))
    return ["--checkpoints=model.ckpt*.pt", "--restart-args=--restart {checkpoint}"]


PACKAGES = {"speechbrain": configure_speechbrain, "deepmd": configure_deepmd}
NAMES = [name for name in ("solver", *PACKAGES) if not ZOO or name in ZOO.split()]

EXPECTED = {
    "solver": (r"2 ranks begin at step (\d+)", solver.RESULT),
    "speechbrain": (r"Going into epoch (\d+)", "Going into epoch 60"),
    "deepmd": (r"(?i)batch +(\d+):", "model.ckpt-120"),
}
"""How a log tells the program's position, and its end."""


def run_job(slurm, name, folder):
    variables = command.environment() | OFFLINE | ONE_THREAD
    if name == "solver":
        python, words = sys.executable, solver.build(folder, LIMITS)
    else:
        package = Launches(name, folder).package
        (folder / "sitecustomize.py").write_text(SLOW_STEPS)
        python = ENVIRONMENTS / name / "bin/python"
        variables |= {"PYTHONPATH": str(folder), "PATH": f"{python.parent}:{os.environ['PATH']}"}
        folder /= "input"
        program = ["hpcai", "torch", *package.options, *package.command.split()]
        words = [*PACKAGES[name](folder), "--", *program]
    job = QueuedProgram(slurm, python, [*ALLOCATION, *words], folder, variables)
    for limit in range(1, LIMITS + 1):
        # SpeechBrain cannot be told which checkpoint to take.
        job.restart(limit, truncates=limit == 2 and name != "speechbrain")
    return job.completes()


@pytest.fixture(scope="module")
def jobs(tmp_path_factory):
    if why := refused():
        pytest.skip(why)
    slurm = Cluster(dead_s=60)
    try:
        with ThreadPoolExecutor() as pool:
            folders = {name: tmp_path_factory.mktemp(name) for name in NAMES}
            yield {name: pool.submit(run_job, slurm, name, folders[name]) for name in NAMES}
    finally:
        slurm.close()


@pytest.mark.parametrize("name", NAMES)
def test_a_program_finishes_after_three_time_limits(jobs, name):
    log = jobs[name].result()
    position, end = EXPECTED[name]
    allocations = log.split("the newest checkpoint is")
    starts = [int(re.search(position, text)[1]) for text in allocations]
    print(f"the allocations began at {starts}")
    assert len(starts) == LIMITS + 1
    assert starts == sorted(set(starts))
    assert end in allocations[-1]
    assert log.count("trying the one before") == (name != "speechbrain")
    assert "MPI_Init" not in log
    assert "handles SIGUSR1" not in log
