"""--follow, GPUs of a rank and uneven nodes, against the model of Slurm 22.05 to 25.11."""

import shutil
import subprocess

import pytest

from hpcai.comm.launch.launcher import launch
from hpcai.submit import allocation, launchers, logs, slurm
from tests.support.submit.batch_script import FINISHES, OPEN_MPI, script_run
from tests.support.submit.fake_slurm import (
    VERSIONS,
    Allocation,
    Controller,
    compressed,
    passing_states,
)
from tests.support.submit.submit import run

pytestmark = pytest.mark.usefixtures("clean_environment")

RUNS = "RUNNING"
DONE = "COMPLETED"
MISSED = [{"0": RUNS, "1": RUNS}, {"1": DONE}]
HISTORIES = {  # tasks, answers of scontrol, answer of sacct, exit code, message
    "a failed task is forgotten": (
        2,
        [{"0": "FAILED 3:0", "1": RUNS}, {"1": RUNS}, {"1": DONE}],
        None,
        3,
        "task 7_0: FAILED",
    ),
    "a completed task is forgotten": (
        2,
        [{"0": DONE, "1": RUNS}, {"1": DONE}],
        None,
        0,
        "job 7: COMPLETED\n",
    ),
    "a killed task is forgotten": (
        2,
        [{"0": "FAILED 0:9", "1": RUNS}, {"1": "FAILED 2:0"}],
        None,
        137,
        "exit code 2",
    ),
    "an end is missed": (2, MISSED, None, 1, "no result from Slurm for 1 task"),
    "sacct knows a failure": (2, MISSED, {"0": "TIMEOUT", "1": RUNS}, 124, "task 7_0: TIMEOUT"),
    "sacct knows a success": (2, MISSED, {"0": DONE, "1": RUNS}, 0, "job 7: COMPLETED\n"),
    "sacct lags": (2, MISSED, {"0": RUNS}, 1, "no result"),
    "tasks are never listed": (
        3,
        [{"0": DONE}],
        {"1-2%2": "CANCELLED"},
        143,
        "task 7_2: CANCELLED",
    ),
    "a task limit": (
        3,
        [{"0": DONE, "1-2%2": "PENDING"}, {"1": DONE, "2%2": "PENDING"}, {"2": DONE}],
        None,
        0,
        "COMPLETED\n",
    ),
    "pending tasks are canceled": (
        4,
        [{"0": DONE, "1-3%2": "CANCELLED"}],
        None,
        143,
        "CANCELLED, COMPLETED\n",
    ),
    "a failed task is requeued": (
        2,
        [{"0": "FAILED 1:0", "1": RUNS}, {"0": RUNS, "1": DONE}, {"0": DONE}],
        None,
        0,
        DONE,
    ),
    "the controller restarts": (1, [{"": RUNS}, *[None] * 50, {"": DONE}], None, 0, DONE),
    "the controller stays down": (
        1,
        [{"": RUNS}, *[None] * slurm.UNREACHABLE_AFTER],
        None,
        1,
        "no result",
    ),
    "the job is forgotten": (1, [{}] * slurm.GONE_AFTER, {"": "FAILED 4:0"}, 4, "FAILED"),
    "preempted for good": (1, [{"": "PREEMPTED"}] * 2, None, 1, "PREEMPTED"),
}


@pytest.fixture
def controller(monkeypatch):
    def install(*arguments):
        monkeypatch.setattr(subprocess, "run", Controller(*arguments))
        monkeypatch.setattr(logs, "POLL_S", 0.0)
        monkeypatch.setattr(shutil, "which", lambda name: name)
        return subprocess.run

    return install


@pytest.mark.parametrize("case", HISTORIES)
def test_follow_returns_the_worst_result_of_all_tasks(controller, capsys, tmp_path, case):
    tasks, history, accounting, code, message = HISTORIES[case]
    fake = controller(history, accounting)
    assert slurm.follow("7", [tmp_path / str(i) for i in range(tasks)]) == code
    assert message in capsys.readouterr().err
    assert fake.queries == len(history)


@pytest.mark.parametrize("version", VERSIONS)
def test_follow_waits_through_every_state_that_is_not_final(controller, tmp_path, version):
    controller(
        [
            {"0": "FAILED 3:0", "1": RUNS},
            *({"1": state} for state in passing_states(version)),
            {"1": "FAILED 5:0"},
        ]
    )
    assert slurm.follow("7", [tmp_path / "0", tmp_path / "1"]) == 5


@pytest.mark.smoke
def test_follow_asks_the_cluster_that_took_the_job(controller, capsys, tmp_path):
    controller(MISSED, {"0": DONE}, "far")
    assert (
        run(
            capsys,
            "--follow",
            "--sweep=a=1,2",
            "--sbatch=--clusters=far",
            "--log-dir",
            tmp_path,
            "--",
            "true",
        )[0]
        == 0
    )


def recorded(path):
    return dict(entry.split("=", 1) for entry in path.read_text().split("\0") if entry)


@pytest.mark.parametrize("tasks, gpus", [((2, 2), "1"), ((3, 3, 2), "a100:2")])
@pytest.mark.parametrize(
    "launcher, library", [("srun-pmi2", "MPICH"), ("mpirun", "MPICH"), ("mpirun", "Open MPI")]
)
@pytest.mark.parametrize("version", VERSIONS)
def test_ranks_see_all_of_the_jobs_gpus_on_their_node(version, launcher, library, tasks, gpus):
    job = Allocation(version, tasks, gpus)
    seen = allocation.Processors(64, 64, 64, 64)
    granted = allocation.of_slurm(job.variables(), seen)
    planned = launchers.plan(launcher, launchers.JobFacts(library, granted, seen, job.variables()))
    variables = {
        name: value
        for name, value in (job.variables() | planned.variables).items()
        if value is not None
    }
    assert job.visible(planned.command, variables, library) == job.gpus
    assert variables.get("SRUN_CPUS_PER_TASK") == (None if launcher == "mpirun" else "2")


def test_daemons_and_the_probe_of_nodes_do_not_ask_for_the_whole_jobs_gpus(monkeypatch, tmp_path):
    job = {
        "SLURM_GPUS": "4",
        "SLURM_GPUS_ON_NODE": "3",
        "SLURM_NTASKS": "4",
        "SLURM_NTASKS_PER_GPU": "1",
    }
    ping = "[[ -z $SLURM_GPUS && $* == *--gres=none* ]]"
    code, _, requeued = script_run(
        monkeypatch, tmp_path, "env -0 > variables; exit 3", ping=ping, **OPEN_MPI, **job
    )
    variables = recorded(tmp_path / "variables")
    assert (code, requeued, variables["SLURM_GPUS"], variables.get("SLURM_NTASKS_PER_GPU")) == (
        3,
        "",
        "1",
        None,
    )


@pytest.mark.parametrize(
    "name", ["SLURM_GPUS_PER_TASK", "SLURM_GPUS", "SLURM_GPUS_ON_NODE", "SLURM_NTASKS"]
)
def test_bash_does_not_evaluate_counts_of_gpus(monkeypatch, tmp_path, name):
    job = Allocation("24.11" if name == "SLURM_GPUS" else "22.05", (2, 1), "1").variables() | {
        name: "a[$(touch canary)]"
    }
    assert script_run(monkeypatch, tmp_path, FINISHES, **OPEN_MPI, **job)[0] == 0
    assert not (tmp_path / "canary").exists()


@pytest.mark.parametrize("tasks", [(4, 4, 3), (4, 1), (1, 12, 12, 2, 2), (2, 2), (5,)])
def test_each_node_knows_its_own_number_of_ranks(tasks):
    """The notation is the same in all versions."""
    step = {"SLURM_STEP_NUM_TASKS": str(sum(tasks)), "SLURM_STEP_TASKS_PER_NODE": compressed(tasks)}
    for node, count in enumerate(tasks):
        rank = str(sum(tasks[:node]))
        for pmi in ({}, {"PMI_RANK": rank, "PMI_SIZE": str(sum(tasks))}):
            assert (
                launch(step | pmi | {"SLURM_PROCID": rank, "SLURM_NODEID": str(node)}).local_size
                == count
            )
