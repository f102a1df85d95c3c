"""What submit/test_batch_script.py shares with other tests."""

import os
import signal
import subprocess
import sys
from pathlib import Path

from hpcai.submit import script
from tests.support.command import pretend
from tests.support.submit.slurm_cluster import wait_for

ROOT = Path(__file__).parents[3]

PYTHON_PATH = sys.executable

LAUNCH = """#!/bin/bash
case "$*" in
*--overlap*) echo >> {folder}/pings; {ping} ;;
*--mpi=list*) echo "MPI plugin types are... {plugins}" ;;
*) echo "$(basename "$0") $*" >> {folder}/launched; {does} ;;
esac
"""

PYTHON = """#!/bin/bash
case "$1 $2" in
"-m hpcai.submit.job") cat {root}/hpcai/submit/{{schedulers,relay,job}}.sh ;;
"-m hpcai.submit.plan" | "-m hpcai.submit.supervise" | "-m hpcai.submit.writing") PYTHONPATH={root} exec {python} "$@" ;;
"-m hpcai.doctor.gpus") cat {folder}/stored 2>/dev/null || exit 3 ;;
"-m hpcai.stage") {stage} ;;
*) {probe}; echo "{library}" ;;
esac
"""

ANSWER = """#!/bin/bash
if [[ $1 == show ]]; then echo "MpiDefault              = $default_plugin"$'\\n'"$job_account"; exit; fi
if [[ $* == *%e ]]; then echo "$end_time"; exit; fi
echo >> {folder}/{name}-asked
(($(wc -l < {folder}/{name}-asked) > {fails})) || exit 1
{does}
"""
"""A program that fails so many times before it does what it is for."""


def script_run(
    monkeypatch, folder, does, *, state="RUNNING", ping="exit 0", library="MPICH 5", strike=None, flags="", probe=":",
    fails=0, requeues="", text=None, plugins="pmi2 pmix", stage="exit 1", **variables,
):  # fmt: skip
    """Run the batch script with programs that pretend; returns its exit code, what it said, and
    what was requeued.
    """
    bin = folder / "bin"
    launch = LAUNCH.format(ping=ping, folder=bin, does=does, plugins=plugins)
    pretend(
        monkeypatch,
        folder / "bin",
        srun=launch,
        mpirun=launch,
        python=PYTHON.format(
            folder=bin,
            library=library,
            probe=probe,
            stage=stage,
            root=ROOT,
            python=PYTHON_PATH,
        ),
        squeue=ANSWER.format(folder=bin, name="squeue", fails=fails, does=f"echo {state}"),
        scontrol=ANSWER.format(
            folder=bin,
            name="scontrol",
            fails=min(fails, 3),
            does=f'echo "$@" >> {bin}/requeued{requeues}',
        ),
        sleep='#!/bin/sh\n[ "${1%.*}" -ge 1 ] && [ "$1" -lt 60 ] || exec /bin/sleep "$1"\n',
    )
    (folder / "script").write_text(text or script.train(script.BatchJob(max_restarts=3)))
    slurms = {"SLURM_JOB_ID": "41", "SLURM_NNODES": "2", "SLURM_NTASKS_PER_NODE": "2"} | variables
    command = ["bash", "script", *flags.split()]
    environment = {
        name: value for name, value in os.environ.items() if not name.startswith("SLURM_")
    } | slurms
    process = subprocess.Popen(
        command,
        cwd=folder,
        env=environment,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        start_new_session=True,
    )
    if strike is not None:
        wait_for(lambda: (folder / "bin" / "ready").exists(), "the launcher")
        process.send_signal(strike)
        (folder / "bin" / "struck").touch()
    try:
        out = process.communicate(timeout=150)[0]
    except subprocess.TimeoutExpired:
        os.killpg(process.pid, signal.SIGKILL)
        raise
    requeued = folder / "bin" / "requeued"
    return process.returncode, out, requeued.read_text() if requeued.exists() else ""


OPEN_MPI = {"library": "Open MPI v5", "HPCAI_LAUNCHER": "mpirun"}

FINISHES = """echo '{"checkpoint": "", "has_finished": true}' > $HPCAI_JOB_FILE"""
"""A line of bash that leaves the record of a finished training."""
