"""Generate batch scripts: the scheduler's directives, settings, site.sh, and a call into job.sh.

`python -m hpcai.submit.script train` prints slurm/train.sbatch; `train-gpu`, `serve`, `bench` and
`train.pbs` print the other templates.

Parts of a script come from options, files of options, the environment and folder names. `_checked`
checks all of them, and this module quotes them.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator, Sequence
from shlex import join, quote

from hpcai.submit import bash, gpus, placeholders
from hpcai.submit.request import BatchJob
from hpcai.submit.schedulers import SCHEDULERS

STOP_SIGNALS = "USR1 USR2 XCPU TERM"
"""The signals by which a scheduler or a site announces the end of an allocation."""

FIELD_LABELS = {
    "name": "the job's name (--name, else that of the run's folder)",
    "folder": "the run's folder",
    "python": "the path of Python",
    "site": "the path of the site's settings",
    "arguments": "an option of training",
    "tasks": "an option of --sweep",
    "more": "--sbatch or --qsub",
    "restart_args": "--restart-args",
    "save_command": "--save-command",
    "done_when": "--done-when",
}
"""The names of a job's fields in messages; the other fields are options of the same name."""


def train(job: BatchJob) -> str:
    """Return the batch script of a training run. With `job.tasks` it is an array job.

    Raises: UsageError for texts that a script cannot hold.
    """
    purpose = (
        "Trains from the newest checkpoint, and asks for another allocation if this one ends first."
    )
    return _script(job, [purpose], "run_training")


def program(job: BatchJob) -> str:
    """Return the batch script of any program. `job.arguments` is its command line.

    A program with its own checkpoints is stopped by the script; any other gets USR1 passed on.

    The job's Python runs a command line that begins with FILE.py or -m.
    Raises: UsageError, as `train`.
    """
    if job.checkpoints:
        purpose = "Runs a program from its newest checkpoint, in one allocation after another."
        return _script(job, [purpose], "run_with_checkpoints")
    purpose = (
        "Runs a program, passes USR1 on to it, and asks for another allocation if it exits with 85."
    )
    return _script(job, [purpose], "run_program")


def resume_check(job: BatchJob) -> str:
    """Return the batch script of `hpcai torch --check-resume`. Raises: UsageError, as `train`."""
    purpose = "Measures whether a program resumes exactly, and ends with the code of the verdict."
    return _script(job, [purpose], "run_resume_check")


def serve(job: BatchJob) -> str:
    """Return the batch script of a server. Raises: UsageError, as `train`."""
    comments = [
        "Answers requests from a checkpoint, in one allocation after another; the address is in "
        "the log.",
        "  sbatch --ntasks-per-node=2 slurm/serve.sbatch RUN --mesh tp=2 --host 0.0.0.0 "
        "--key-file FILE",
        "`scancel JOB` ends the service; `scancel --batch --signal=USR1 JOB` moves it to another "
        "allocation.",
    ]
    # Only training survives the loss of a rank, so HPCAI_ELASTIC must not choose the launcher here.
    return _script(_checked(job)._replace(elastic="never"), comments, "run_server")


def bench(job: BatchJob) -> str:
    """Return the batch script of hpcai.bench. Raises: UsageError, as `train`."""
    comments = [
        "Compares hpcai with the site's MPI on the nodes of this allocation.",
        "  sbatch -N 2 --ntasks-per-node=4 slurm/bench.sbatch --json bench.json",
    ]
    # A benchmark has no checkpoint to resume from, and does not survive the loss of a rank.
    job = _checked(job)._replace(elastic="never")
    return _script(job, comments, "run_benchmark", requeues=False)


def _script(job: BatchJob, comments: Sequence[str], function: str, requeues: bool = True) -> str:
    """Return a script that ends by calling this function of job.sh.

    requeues: whether the job traps STOP_SIGNALS, and may ask for another allocation.
    """
    job = _checked(job)
    scheduler = SCHEDULERS[job.scheduler]
    lines = [
        "#!/bin/bash",
        *(f"# {comment}" for comment in comments),
        *scheduler.directives(job, requeues),
        "",
    ]
    if requeues:
        # The traps come first, since a signal while site.sh loads modules would kill the script.
        # They only note the signal: bash loses one while a trap waits for a command.
        traps = (f"trap 'signals+={name},' {name}" for name in STOP_SIGNALS.split())
        lines.append("; ".join(["signals=", *traps]))
    lines += scheduler.setup(job)
    elastic = quote(job.elastic) if job.elastic else "${HPCAI_ELASTIC:-never}"
    lines += [
        f"scheduler={job.scheduler}",
        # An array, so that site.sh can set a command of several words, such as a container's.
        f"python=({quote(job.python)})",
        f"site={quote(job.site)}",
        f"launcher={quote(job.launcher)}",
        f"max_restarts={job.max_restarts}",
        f"elastic={elastic}",
        *([f"log_dir={quote(job.folder)}"] if job.folder else []),
        f"options=({join(job.arguments)})",
        *_restart_settings(job),
        *_tasks(job, scheduler.task_index, is_program=function != "run_training"),
        "",
    ]
    # For the mpirun of Python's own environment. A template's plain `python` names no directory,
    # and PATH cannot hold one with a colon.
    if os.path.isabs(job.python) and ":" not in job.python:
        lines.append("PATH=${python%/*}:$PATH")
    lines += [
        # site.sh comes after the settings, so that it can override them. The default file may be
        # missing, but one that HPCAI_SITE names must exist.
        "site=${HPCAI_SITE:-$site}",
        'if [[ -e $site || -n ${HPCAI_SITE-} ]]; then site=$(realpath -se -- "$site") || exit 2; '
        '. "$site"; fi',
        # Schedulers may signal all processes of a job, which must not kill this Python.
        f"functions=$(trap '' {STOP_SIGNALS}; "
        '"${python[@]}" -m hpcai.submit.job) || exit 1 # hpcai/submit/job.sh',
        'eval "$functions"',
        # "$@" comes last, so that words after the script's name in sbatch override its options.
        f'{function} "${{options[@]}}" "$@"',
    ]
    return "\n".join(lines) + "\n"


def _tasks(job: BatchJob, index: str, is_program: bool) -> list[str]:
    """Return the lines that give each task of an array its options.

    index: the bash expression for the task's index, which differs between schedulers.
    is_program: whether the arguments are a user's command line, not options of training.
    """
    if not job.tasks:
        return []
    error = f"error: this script has tasks 0 to {len(job.tasks) - 1}, not '{index}'"
    lines = [f"case {index} in"]
    for number, task in enumerate(job.tasks):
        # Only a program has placeholders such as {task}.
        own = placeholders.of_task(job, number) if is_program else job
        settings = [f"options+=({join(task)})", *_restart_settings(own)]
        # An unchanged command line is not repeated, since a sweep may have thousands of tasks.
        if list(own.arguments) != list(job.arguments):
            settings.insert(0, f"options=({join(own.arguments)})")
        lines.append(f"    {number}) {'; '.join(settings)} ;;")
    # An index from the user's own --array would otherwise run without any task's options.
    return [*lines, f'    *) echo "{error}" >&2; exit 2 ;;', "esac"]


def _restart_settings(job: BatchJob) -> list[str]:
    """Return the assignments for --done-when, and for a program with its own checkpoints."""
    done_when = [f"done_when={quote(job.done_when)}"] if job.done_when else []
    if not job.checkpoints:
        return done_when
    return [
        *done_when,
        f"checkpoints={quote(job.checkpoints)}",
        f"checkpoint_order={quote(job.checkpoint_order)}",
        f"restart_args=({join(job.restart_args)})",
        f"save_signal={quote(job.save_signal)}",
        f"save_command={quote(job.save_command)}",
        f"signal_seconds={job.signal_seconds}",
    ]


def _checked(job: BatchJob) -> BatchJob:
    """Return the job. Raises: UsageError if a script cannot hold one of its texts."""
    # All fields, so that a new one cannot reach a script unchecked.
    for field, value in job._asdict().items():
        for text in _texts(value):
            bash.check(FIELD_LABELS.get(field, f"--{field}"), text)
    return job


def _texts(value: object) -> Iterator[str]:
    """Yield all strings in a value, which may be a string or nested sequences."""
    # A string is a Sequence of strings too, so it must be tested first.
    if isinstance(value, str):
        yield value
    elif isinstance(value, Sequence):
        for element in value:
            yield from _texts(element)


def templates() -> dict[str, str]:
    """Return the scripts of the folder slurm/ by their file names.

    They are generated (`make slurm-scripts`), so that they cannot drift from what is submitted.
    """
    on_gpus = BatchJob(
        ranks_per_node=4,
        cpus_per_rank=gpus.CORES_PER_GPU,
        gpus_per_rank=1,
        arguments=["--device", "cuda"],
    )
    return {
        "train.sbatch": train(BatchJob()),
        "train-gpu.sbatch": train(on_gpus),
        # A server needs less notice than a training: it only answers its open requests.
        "serve.sbatch": serve(BatchJob(name="hpcai-serve", signal_seconds=60)),
        "bench.sbatch": bench(BatchJob(name="hpcai-bench", time="0:15:00")),
        "train.pbs": train(BatchJob(scheduler="pbs")),
    }


if __name__ == "__main__":
    scripts = {name.removesuffix(".sbatch"): text for name, text in templates().items()}
    if len(sys.argv) != 2 or sys.argv[1] not in scripts:
        sys.exit(f"hpcai.submit.script: error: expected one of {', '.join(scripts)}")
    sys.stdout.write(scripts[sys.argv[1]])
