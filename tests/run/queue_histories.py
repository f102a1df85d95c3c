"""queue_histories.py FOLDER PROGRAM SEED...: a job goes through random allocations.

The laws: no unfinished job ends with 0, a cancelled job never runs again, and a job that ends with
0 has made each step once. The batch script and the programs are the real ones. Stand-ins play
Slurm's commands, which may fail, and a file makes the program meet its fate in some step.
"""

import os
import random
import subprocess
import sys
from pathlib import Path

STEPS = 12
MAX_ALLOCATIONS = 8

FAILS = """
count=$(cat failures 2>/dev/null)
if [ "${count:-0}" -gt 0 ]; then
    echo $((count - 1)) >failures
    echo "error: Socket timed out on send/recv operation" >&2
    exit 1
fi
"""

COMMANDS = {
    "squeue": FAILS + 'case "$*" in *%T*) cat state ;; esac',
    "scontrol": FAILS
    + """
[ "$1" != requeue ] || touch requeued
[ "$2" != job ] || printf '   StartTime=2027-01-01T00:00:00\\n   PreemptTime=%s\\n' "$(cat preempted)"
""",
    "mpirun": 'until command -v -- "$1" >/dev/null; do shift; done; echo $$ >rank; exec "$@"',
    "sleep": '[ "${1%.*}" -ge 1 ] || exec /bin/sleep "$1"',
    **dict.fromkeys(("sbatch", "srun", "sinfo", "sacct"), "exit 1"),
    # Slurm's part, which the program calls in each step.
    "fate": """
read -r fate step failures <plan
[ "$1" = "$step" ] || exit 0
echo "$failures" >failures
case $fate in
preempted) echo 2027-01-01T05:00:00 >preempted && kill -TERM "$(cat rank)" ;;
cancelled) echo COMPLETING >state && kill -TERM "$(cat script)" "$(cat rank)" ;;
time-limit) kill -USR1 "$(cat script)" && /bin/sleep 1 ;;
killed) kill -KILL "$(cat rank)" ;;
esac
""",
}

SOLVER = """
trap 'stop=1' TERM USR1
step=$(cat "${1:-/dev/null}")
while [ "${step:=0}" -lt STEPS ] && [ -z "$stop" ]; do
    step=$((step + 1))
    fate $step
    echo $step >next && mv next step-$step
done
[ "$step" != STEPS ] || seq -s ' ' STEPS >result
"""
"""Saves in each step, and ends with 0 also after a signal."""

LOOP = """
import pathlib, subprocess, hpcai

try:
    with hpcai.Run("run", checkpoint_steps=2, quiet=True) as run:
        made = run.track(made=[])
        for step in run.steps(STEPS):
            made.append(step + 1)
            subprocess.run(["fate", str(step + 1)])
    pathlib.Path("result").write_text(" ".join(map(str, made)))
except hpcai.errors.Preempted:
    pass
"""
"""Swallows the stop, and ends with 0."""

PROGRAMS = {
    "solver": ["--checkpoints=step-*", "--restart-args={checkpoint}", "--", "./solver"],
    "unnamed": ["--", "./solver"],
    "loop": ["--", "loop.py"],
}


def prepare(program):
    """Write the programs and the batch script, and return the job's variables."""
    for name, text in (COMMANDS | {"solver": SOLVER.replace("STEPS", str(STEPS))}).items():
        Path(name).write_text(f"#!/bin/sh\n{text}\n")
        Path(name).chmod(0o700)
    Path("loop.py").write_text(LOOP.replace("STEPS", str(STEPS)))
    variables = {name: text for name, text in os.environ.items() if not name.startswith("SLURM_")}
    variables |= {"PATH": f"{os.getcwd()}:{os.environ['PATH']}", "HPCAI_RESUME": ""}
    Path("slurm").mkdir()
    Path("slurm/site.sh").write_text(f'mpirun() {{ exec {os.getcwd()}/mpirun "$@"; }}\n')
    submit = "-m hpcai submit --dry-run --scheduler slurm --launcher mpirun --log-dir ."
    words = [sys.executable, *submit.split(), *PROGRAMS[program]]
    Path("job.sbatch").write_bytes(subprocess.check_output(words, env=variables))
    sizes = ("SLURM_NNODES", "SLURM_NTASKS", "SLURM_TASKS_PER_NODE")
    return variables | {"SLURM_JOB_ID": "7"} | dict.fromkeys(sizes, "1")


def allocation(variables, plan):
    """Return the script's exit code, and whether it has asked for a requeue."""
    for name, text in {
        "plan": plan,
        "state": "RUNNING",
        "preempted": "None",
        "failures": 0,
    }.items():
        Path(name).write_text(f"{text}\n")
    Path("requeued").unlink(missing_ok=True)
    with open("log", "a") as log:
        command = ["bash", "-c", "echo $$ >script; exec bash job.sbatch"]
        streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
        code = subprocess.run(command, env=variables, timeout=200, **streams).returncode
    return code, Path("requeued").exists()


def history(program, seed, trace):
    rng = random.Random(f"{program} {seed}")
    variables = prepare(program)
    step = 0
    for restarts in range(MAX_ALLOCATIONS):
        fate = rng.choice(["preempted"] * 3 + ["time-limit"] * 2 + ["cancelled", "killed"])
        step += rng.randint(3, 6)
        plan = f"{fate} {step} {rng.choice([0, 0, 2, 5, 1000])}"
        code, is_requeued = allocation(variables | {"SLURM_RESTART_COUNT": str(restarts)}, plan)
        trace.append(f"{plan}: exit code {code}, requeued: {is_requeued}")
        is_cancelled = Path("state").read_text() != "RUNNING\n"
        assert not (is_cancelled and is_requeued), "a cancelled job runs again"
        if not is_requeued:
            break
    else:
        raise AssertionError("the job does not end")
    if code == 0:
        assert Path("result").exists(), "an unfinished job has ended with 0"
        assert Path("result").read_text().split() == [str(step + 1) for step in range(STEPS)]


def main(folder, program, *seeds):
    for seed in seeds:
        work = Path(folder, f"{program}-{seed}").absolute()
        work.mkdir(parents=True)
        os.chdir(work)
        trace = []
        try:
            history(program, seed, trace)
        except AssertionError as error:
            print(*trace, Path("log").read_text()[-1500:], f"seed {seed}: {error}", sep="\n")
            return 1
        print(seed, *trace, sep="; ")
    return 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
