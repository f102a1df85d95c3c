"""The batch script that python -m hpcai.submit writes, run with programs that pretend to be Slurm,
launchers and Python.
"""

import re
import signal

import pytest

from hpcai.submit import script
from tests.support.command import pretend
from tests.support.submit.batch_script import FINISHES, OPEN_MPI, PYTHON_PATH, script_run

pytestmark = pytest.mark.usefixtures("clean_environment")


CRAY = {
    "library": "MPI VERSION    : CRAY MPICH version 8.1.28.29 (ANL base 3.4a2)",
    "plugins": "none cray_shasta pmi2 pmix",
    "default_plugin": "cray_shasta",
}

ELASTIC = OPEN_MPI | {"SLURM_NNODES": "1", "HPCAI_ELASTIC": "shrink"}
LOST = "ranks or a node may have been lost; requeued"
ENDS = {
    "a checkpoint": ("exit 85", {}, 0, "requeue 41\n", "requeued, it goes on"),
    "a task of an array": (
        "exit 85",
        {"SLURM_ARRAY_JOB_ID": "41", "SLURM_ARRAY_TASK_ID": "2"},
        0,
        "requeue 41_2\n",
        "requeued",
    ),
    "submitted by a task of an array": (
        "exit 85",
        {"SLURM_ARRAY_JOB_ID": "30", "SLURM_ARRAY_TASK_ID": "2"},
        0,
        "requeue 41\n",
        "requeued",
    ),
    "cancelled": ("exit 85", {"state": "COMPLETING"}, 85, "", "Slurm is ending the job"),
    "being signaled": ("exit 85", {"state": "SIGNALING"}, 0, "requeue 41\n", "requeued"),
    "too often": ("exit 85", {"SLURM_RESTART_COUNT": "3"}, 85, "", "restarted 3 times"),
    "not too often": ("exit 85", {"SLURM_RESTART_COUNT": "2"}, 0, "requeue 41\n", "restarts: 2"),
    "an error": ("exit 3", {}, 3, "", "exit code 3"),
    "finished": ("exit 0", {}, 0, "", "exit code 0"),
    "finished under mpirun": (FINISHES, OPEN_MPI | {"ping": "exit 1"}, 0, "", "exit code 0"),
    "unfinished under mpirun": ("exit 0", OPEN_MPI, 0, "requeue 41\n", LOST),
    "a lost node": (
        "exit 0",
        OPEN_MPI | {"ping": "exit 1"},
        0,
        "requeue 41\n",
        "a node was lost; requeued",
    ),
    "a lost node, too often": (
        "exit 0",
        OPEN_MPI | {"SLURM_RESTART_COUNT": "3"},
        85,
        "",
        "restarted 3 times",
    ),
    "a probe that fails once": (
        "exit 3",
        OPEN_MPI | {"ping": "[[ $(wc -l < {pings}) == 2 ]]"},
        3,
        "",
        "exit code 3",
    ),
    "mpirun on one node": ("exit 0", OPEN_MPI | {"SLURM_NNODES": "1"}, 0, "", "exit code 0"),
    "all ranks lost under ulfm": ("exit 0", ELASTIC, 0, "requeue 41\n", LOST),
    "finished under ulfm": (FINISHES, ELASTIC, 0, "", "exit code 0"),
    "mpirun killed under ulfm": ("exit 137", ELASTIC, 0, "requeue 41\n", LOST),
    "mpirun crashed under ulfm": ("exit 134", ELASTIC, 0, "requeue 41\n", LOST),
    "mpirun killed under ulfm at the end": (f"{FINISHES}; exit 137", ELASTIC, 0, "", "code 0"),
    "mpirun killed": ("exit 137", OPEN_MPI, 137, "", "exit code 137"),
    "without Slurm": (
        "exit 85",
        {"SLURM_JOB_ID": "", "fails": 99},
        85,
        "",
        "not requeued outside Slurm",
    ),
    "squeue fails": ("exit 85", {"fails": 3}, 0, "requeue 41\n", "requeued, it goes on"),
    "squeue never answers": ("exit 85", {"fails": 99}, 0, "requeue 41\n", "requeued, it goes on"),
    "squeue never answers after TERM": (
        "kill -TERM $PPID; exit 85",
        {"fails": 99},
        85,
        "",
        "may have been cancelled",
    ),
    "squeue fails, then says that the job ends": (
        "exit 85",
        {"fails": 3, "state": "COMPLETING"},
        85,
        "",
        "is ending the job",
    ),
    "ended while scontrol waits": (
        "exit 85",
        {"requeues": "; kill -TERM 0"},
        0,
        "requeue 41\n",
        "requeued, it goes on",
    ),
    "killed": ("kill -KILL $$", {}, 137, "", "exit code 137"),
}


@pytest.mark.parametrize("case", ENDS)
def test_how_training_ends_decides_whether_the_job_is_requeued(monkeypatch, tmp_path, case):
    does, more, code, requeued, words = ENDS[case]
    if "ping" in more:
        more = more | {"ping": more["ping"].replace("{pings}", str(tmp_path / "bin" / "pings"))}
    outcome = script_run(monkeypatch, tmp_path, does, **more)
    assert (outcome[0], outcome[2]) == (code, requeued), outcome[1]
    assert words in outcome[1]


@pytest.mark.parametrize("strike", [signal.SIGUSR1, signal.SIGUSR2, signal.SIGXCPU, signal.SIGTERM])
@pytest.mark.parametrize(
    "does, words",
    [
        (
            "trap 'echo got USR1; exit 85' USR1; touch {ready}; while :; do sleep 0.1; done",
            "a checkpoint is written; requeued",
        ),
        ("touch {ready}; exec sleep 1000", "after a signal; requeued"),
    ],
)
def test_signals_reach_training_as_usr1(monkeypatch, tmp_path, strike, does, words):
    code, out, requeued = script_run(
        monkeypatch, tmp_path, does.format(ready=tmp_path / "bin" / "ready"), strike=strike
    )
    assert (code, requeued) == (0, "requeue 41\n"), out
    assert words in out
    assert ("got USR1" in out) == ("got USR1" in does)
    assert f"{strike.name} arrived at the batch script" in out


def test_the_signal_passes_a_launcher_that_is_a_script(monkeypatch, tmp_path):
    (tmp_path / "launcher.py").write_text(
        "import signal; signal.signal(signal.SIGUSR1, lambda *_: exit(85))\n"
        "open('bin/ready', 'w'); signal.pause()"
    )
    wrapper = f"set -o pipefail; trap : EXIT; {PYTHON_PATH} launcher.py | cat"
    code, out, requeued = script_run(monkeypatch, tmp_path, wrapper, strike=signal.SIGUSR1)
    assert (code, requeued) == (0, "requeue 41\n"), out
    assert "a checkpoint is written" in out


@pytest.mark.parametrize(
    "scheduler, outer",
    [
        ("slurm", "SLURM_JOB_ID SLURM_ARRAY_JOB_ID SLURM_MEM_PER_CPU SRUN_CPUS_PER_TASK PMI_FD"),
        ("slurm", "SLURM_JOB_ID SLURM_RESTART_COUNT SLURM_TRES_PER_TASK PMIX_NAMESPACE"),
        ("slurm", "OMPI_COMM_WORLD_RANK"),
        ("pbs", "PBS_JOBID PBS_ARRAY_INDEX PALS_RANKID HPCAI_RESTARTS CUDA_VISIBLE_DEVICES TMPDIR"),
    ],
)
def test_a_job_inherits_settings_but_no_outer_job(monkeypatch, tmp_path, scheduler, outer):
    settings = {"SLURM_CONF", "SBATCH_QOS", "PBS_SERVER", "PMIX_MCA_psec", "PMI_NO_FORK"}
    command = f"#!/bin/bash\ncompgen -e > {tmp_path}/names; echo 8"
    pretend(monkeypatch, tmp_path / "bin", sbatch=command, qsub=command)
    for name in (*settings, *outer.split()):
        monkeypatch.setenv(name, "7")
    script.SCHEDULERS[scheduler].enqueue(tmp_path / "script")
    assert {*settings, *outer.split()} & {*(tmp_path / "names").read_text().split()} == settings


@pytest.mark.parametrize("probe", [":", "exit 1"])
@pytest.mark.parametrize("when", ["site", "probe"])
def test_a_signal_before_the_launch_requeues_the_job(monkeypatch, tmp_path, when, probe):
    """While site.sh loads modules or Python looks for its MPI, which the signal may have ended."""
    slow = f"touch {tmp_path}/bin/ready; until [ -e {tmp_path}/bin/struck ]; do sleep 0.05; done"
    (tmp_path / "slurm").mkdir()
    (tmp_path / "slurm" / "site.sh").write_text(slow if when == "site" else "")
    probe = probe if when == "site" else f"{slow}; {probe}"
    code, out, requeued = script_run(
        monkeypatch, tmp_path, "exit 0", strike=signal.SIGUSR1, probe=probe
    )
    assert (code, requeued) == (0, "requeue 41\n"), out
    assert "before training had begun; requeued" in out
    assert not (tmp_path / "bin" / "launched").exists()


HELD_UP = """
read() { # its time runs out before it has begun, as when a busy node holds the script up
    if [[ $2 == -t ]]; then
        echo >> pauses
        set -- "$1" -t 0.000001 "${@:4}"
    fi
    builtin read "$@"
}
trap 'mapfile -t lines < /proc/$$/status; printf "%s\\n" "${lines[@]}" > status' EXIT
"""


@pytest.mark.promise
def test_a_script_that_is_held_up_in_a_pause_keeps_its_signals(monkeypatch, tmp_path):
    """There bash 5.2 blocks signals at random, such as a preemption's or that of a child's end."""
    (tmp_path / "site.sh").write_text(HELD_UP)
    launcher = "touch pauses; until (($(wc -l < pauses) > 200)); do sleep 0.05; done; exit 85"
    code, out, requeued = script_run(monkeypatch, tmp_path, launcher, HPCAI_SITE="site.sh")
    assert (code, requeued) == (0, "requeue 41\n"), out
    assert re.search(r"SigBlk:\s+0+\n", (tmp_path / "status").read_text())


@pytest.mark.parametrize(
    "variables, words",
    [
        (
            {},
            "srun --mpi=pmi2 --kill-on-bad-exit=1 --cpu-bind=cores python -m hpcai.train --lr 1",
        ),
        ({"library": "Open MPI v5"}, "srun --mpi=pmix --cpu-bind=cores python -m"),
        (CRAY, "srun --kill-on-bad-exit=1 --cpu-bind=cores python -m"),
        (CRAY | {"SLURM_MPI_TYPE": "pmix"}, "srun --mpi=cray_shasta --kill"),
        ({"HPCAI_LAUNCHER": "srun-pmix_v4"}, "srun --mpi=pmix_v4 --cpu-bind=cores python -m"),
        (OPEN_MPI, "mpirun --bind-to none --map-by ppr:2:node python -m"),
        (
            {"library": "Open MPI v5", "HPCAI_ELASTIC": "shrink"},
            "mpirun --bind-to none --map-by ppr:2:node --with-ft ulfm python -m",
        ),
        (
            OPEN_MPI | {"HPCAI_ELASTIC": "grow"},
            "--with-ft ulfm --prtemca state_base_recoverable 1 python -m",
        ),
        (
            {"HPCAI_LAUNCHER": "mpirun", "HPCAI_LAUNCHER_OPTIONS": "-ppn 2"},
            "mpirun -ppn 2 python -m",
        ),
    ],
)
def test_the_launcher_is_that_of_the_mpi_library(monkeypatch, tmp_path, variables, words):
    code, out, _ = script_run(monkeypatch, tmp_path, "exit 0", flags="--lr 1", **variables)
    assert code == 0
    assert words in out
    assert words.split(" python")[0] in (tmp_path / "bin" / "launched").read_text()


def test_the_site_has_its_say_before_training(monkeypatch, tmp_path):
    (tmp_path / "slurm").mkdir()
    (tmp_path / "slurm" / "site.sh").write_text("python=(env python)\nHPCAI_LAUNCHER=mpirun\n")
    assert "mpirun env python -m hpcai.train" in script_run(monkeypatch, tmp_path, "exit 0")[1]


def test_a_site_without_a_folder_is_the_one_here(monkeypatch, tmp_path):
    (tmp_path / "mysite").write_text("HPCAI_LAUNCHER=mpirun\n")
    pretend(monkeypatch, tmp_path / "other", mysite="HPCAI_LAUNCHER=rsh\n")
    assert script_run(monkeypatch, tmp_path, "exit 0", HPCAI_SITE="mysite")[0] == 0


def test_words_for_the_launcher_are_no_patterns_of_files(monkeypatch, tmp_path):
    script_run(monkeypatch, tmp_path, "exit 0", HPCAI_LAUNCHER_OPTIONS="--a  s*t 'b\nc")
    assert "--a s*t 'b c python -m" in (tmp_path / "bin" / "launched").read_text()


def test_a_launcher_that_is_not_installed_ends_the_job(monkeypatch, tmp_path):
    code, out, requeued = script_run(monkeypatch, tmp_path, "exit 127", code="85")
    assert (code, requeued) == (127, ""), out


def test_a_launcher_that_there_is_not_ends_the_job(monkeypatch, tmp_path):
    code, out, _ = script_run(monkeypatch, tmp_path, "exit 0", HPCAI_LAUNCHER="rsh")
    assert code == 2
    assert "there is no launcher rsh" in out


@pytest.mark.parametrize(
    "stage, python",
    [("echo /local/python", "/local/python"), ("echo disk full >&2; exit 1", "python")],
)
def test_ranks_use_the_staged_python_if_there_is_one(monkeypatch, tmp_path, stage, python):
    (tmp_path / "site.sh").write_text("set -eu; HPCAI_STAGE=/local")
    stage = f'echo "$3" > staged; {stage}'
    assert script_run(monkeypatch, tmp_path, "exit 0", stage=stage, HPCAI_SITE="site.sh")[0] == 0
    assert (tmp_path / "staged").read_text() == "/local\n"
    assert f" {python} -m hpcai.train" in (tmp_path / "bin" / "launched").read_text()


def test_a_container_needs_none_of_the_schedulers_commands(monkeypatch, tmp_path):
    """Its PATH has only the system's programs."""
    (tmp_path / "site.sh").write_text(f"python=(env PATH=/usr/bin:/bin {tmp_path}/bin/python)")
    code, out, requeued = script_run(monkeypatch, tmp_path, "exit 85", HPCAI_SITE="site.sh", **CRAY)
    assert (code, requeued) == (0, "requeue 41\n"), out
    assert "srun --kill-on-bad-exit=1 --cpu-bind=cores env PATH=" in out


def test_a_python_without_hpcai_fails_the_job(monkeypatch, tmp_path):
    (tmp_path / "site.sh").write_text("python=(false)")
    assert script_run(monkeypatch, tmp_path, "exit 0", HPCAI_SITE="site.sh")[::2] == (1, "")


GPU_JOB = {
    "SLURM_TASKS_PER_NODE": "2(x2)",
    "SLURM_JOB_CPUS_PER_NODE": "2(x2)",
    "SLURM_GPUS_PER_NODE": "2",
}


def test_a_script_that_is_submitted_by_hand_uses_its_gpus(monkeypatch, tmp_path):
    assert script_run(monkeypatch, tmp_path, "exit 0", **GPU_JOB)[0] == 0
    assert (tmp_path / "bin" / "launched").read_text().endswith("hpcai.train --device cuda\n")


def test_the_script_for_gpus_reserves_what_its_ranks_use(monkeypatch, tmp_path):
    text = script.templates()["train-gpu.sbatch"]
    asked = dict(re.findall(r"#SBATCH --(\w+)-per-\w+=(\d+)", text))
    granted = {
        "SLURM_TASKS_PER_NODE": f"{asked['ntasks']}(x2)",
        "SLURM_NTASKS": str(2 * int(asked["ntasks"])),
        "SLURM_JOB_CPUS_PER_NODE": f"{int(asked['ntasks']) * int(asked['cpus'])}(x2)",
        "SLURM_CPUS_PER_TASK": asked["cpus"],
        "SLURM_GPUS_PER_TASK": asked["gpus"],
    }
    code, out, requeued = script_run(monkeypatch, tmp_path, "exit 85", text=text, **granted)
    assert (code, requeued) == (0, "requeue 41\n"), out
    assert "warning" not in out
    assert (tmp_path / "bin" / "launched").read_text().count("--device cuda") == 1


def test_a_job_whose_site_file_leaves_its_gpus_idle_gets_a_warning(monkeypatch, tmp_path):
    (tmp_path / "site.sh").write_text("export HPCAI_DEVICE=cpu")
    code, out, requeued = script_run(
        monkeypatch, tmp_path, "exit 0", HPCAI_SITE="site.sh", **GPU_JOB
    )
    assert (code, requeued) == (0, "")
    assert "SLURM_GPUS_PER_NODE=2 reserves GPUs, which stay idle" in out


@pytest.mark.parametrize(
    "flags, module", [("-e 64M --json c-w.json", "hpcai.bench"), ("-e 4 -w 0", "bench.allreduce")]
)
def test_the_benchmark_is_the_installed_one_unless_it_lacks_an_option(
    monkeypatch, tmp_path, flags, module
):
    text = script.templates()["bench.sbatch"]
    assert script_run(monkeypatch, tmp_path, "exit 3", flags=flags, text=text)[0] == 3
    assert (tmp_path / "bin" / "launched").read_text().endswith(f"python -m {module} {flags}\n")


@pytest.mark.parametrize(
    "changes, trials",
    [
        ({}, 1),
        ({"SLURM_NNODES": "1"}, 0),
        ({"HPCAI_GPU_MPI": "0"}, 0),
        ({"flags": "--device cpu"}, 0),
    ],
)
def test_gpu_nodes_try_their_mpi_once_and_train_although_it_crashes(
    monkeypatch, tmp_path, changes, trials
):
    does = "if [[ $* == *doctor.gpus* ]]; then echo through the host > bin/stored; exit 139; fi"
    for _ in range(2):
        code, said, _ = script_run(
            monkeypatch,
            tmp_path,
            does,
            SLURM_GPUS_PER_NODE="2",
            **{"flags": "--device cuda"} | changes,
        )
        assert (code, said.count("through the host")) == (0, trials)
    launched = (tmp_path / "bin" / "launched").read_text()
    assert (launched.count("doctor.gpus mpi"), launched.count("hpcai.train")) == (trials, 2)
