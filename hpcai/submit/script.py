"""Generates batch scripts: the request to Slurm, the start of the ranks, and the handling of an allocation that ends early.

`python -m hpcai.submit.script train` prints slurm/train.sbatch; `serve` and `bench` print the other scripts.

Parts of a script come from options, files of options, the environment and folder names. `_checked` checks all of them, and this
module quotes them.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from shlex import quote
from typing import NamedTuple

from hpcai.errors import UsageError
from hpcai.submit import bash

LAUNCHERS = ("auto", "srun-pmix", "srun-pmi2", "mpirun")
"""The launchers that can start the ranks; auto chooses in the job, by the MPI library and by Slurm."""

FIELD_LABELS = {
    "name": "the job's name (--name, else that of the run's folder)",
    "log": "the run's folder",
    "python": "the path of Python",
    "site": "the path of the site's settings",
    "arguments": "an option of training",
    "tasks": "an option of --sweep",
    "more": "--sbatch",
}
"""The names of a job's fields in messages; the other fields are options of the same name."""


class Job(NamedTuple):
    """The settings of a batch script; the defaults are those of slurm/train.sbatch."""

    name: str = "hpcai"
    nodes: int = 1
    ranks_per_node: int = 1
    time: str = "1:00:00"
    partition: str | None = None
    account: str | None = None
    cpus_per_rank: int | None = None
    gpus_per_rank: int | None = None
    signal_seconds: int = 120
    max_restarts: int = 100
    launcher: str = "auto"
    elastic: str | None = None
    log: str = "%x-%j.log"
    python: str = "python"
    site: str = "slurm/site.sh"
    arguments: Sequence[str] = ()
    tasks: Sequence[Sequence[str]] = ()
    more: Sequence[str] = ()
    max_parallel: int | None = None


def train(job: Job) -> str:
    """Return the batch script of a training run. With `job.tasks`, the further options of each run, it is an array job.

    Raises: UsageError for texts that a script cannot hold.
    """
    purpose = "Trains on the nodes of this allocation, goes on from the newest checkpoint"
    return _until_launch(job, purpose, "training") + bash.TRAIN + bash.WAIT + bash.AFTER_TRAINING


def program(job: Job) -> str:
    """Return the batch script of any program, which is requeued when it exits with 85. `job.arguments` is its command line.

    The job's Python runs a command line that begins with FILE.py or -m. Raises: UsageError, as `train`.
    """
    for word in job.arguments:
        bash.check("the program's command line", word)
    purpose = "Runs a program on the nodes of this allocation, passes USR1 on to it"
    return _until_launch(job, purpose, "the program") + bash.PROGRAM + bash.WAIT + bash.LOST + bash.PROGRAM_ENDED


def _until_launch(job: Job, purpose: str, work: str) -> str:
    """Return the part that `train` and `program` share: the request, settings, signal handling and choice of the launcher."""
    job = _checked(job)
    limit = f"%{job.max_parallel:d}" if job.max_parallel else ""
    lines = [
        "#!/bin/bash",
        f"# {purpose}, and asks for another allocation when",
        "# this one ends first. Written by `python -m hpcai.submit`; slurm/README.md says how to use it by hand.",
        *_directives(job),
        "#SBATCH --requeue",
        "#SBATCH --open-mode=append",
        f"#SBATCH --signal=B:USR1@{job.signal_seconds}",
        *([f"#SBATCH --array=0-{len(job.tasks) - 1}{limit}"] if job.tasks else []),
        *(f"#SBATCH {_quote_option(option)}" for option in job.more),
        "",
        *_settings(job),
        f"max_restarts={job.max_restarts}",
        f"work={quote(work)}",
        f"elastic={quote(job.elastic) if job.elastic else '${HPCAI_ELASTIC:-never}'}",
        f"options=({' '.join(map(quote, job.arguments))})",
    ]
    if job.tasks:
        lines.append("case $SLURM_ARRAY_TASK_ID in")
        lines += [f"    {i}) options+=({' '.join(map(quote, task))}) ;;" for i, task in enumerate(job.tasks)]
        last = f"error: this script has tasks 0 to {len(job.tasks) - 1}, not '$SLURM_ARRAY_TASK_ID'"
        lines += [f'    *) echo "{last}" >&2; exit 2 ;;', "esac"]
    return "\n".join(lines) + "\n" + bash.SAY + bash.SIGNALS + bash.LAUNCH


def serve(job: Job) -> str:
    """Return the batch script of a server. Raises: UsageError, as `train`."""
    job = _checked(job)
    lines = [
        "#!/bin/bash",
        "# Answers requests from a checkpoint on the nodes of this allocation, and asks for another one when this one ends or",
        "# a rank is lost: sbatch --ntasks-per-node=2 slurm/serve.sbatch RUN --mesh tp=2 --host 0.0.0.0 --key-file FILE",
        "#",
        "# The address is in the log, hpcai-serve-JOB.log in the folder of sbatch; another start may change it.",
        "# `scancel JOB` ends the service for good; `scancel --batch --signal=USR1 JOB` only moves it to another allocation.",
        "# To try it without Slurm:",
        '#   HPCAI_LAUNCHER=mpirun HPCAI_LAUNCHER_OPTIONS="-n 2" bash slurm/serve.sbatch RUN --mesh tp=2',
        *_directives(job),
        "#SBATCH --requeue",
        "#SBATCH --open-mode=append",
        f"#SBATCH --signal=B:USR1@{job.signal_seconds}",
        "",
        *_settings(job),
        f"max_restarts={job.max_restarts}",
        "work='the server'",
        "elastic=never",
    ]
    return "\n".join(lines) + "\n" + bash.SAY + bash.SIGNALS + bash.LAUNCH + bash.SERVE + bash.WAIT + bash.SERVER_ENDED


def bench(job: Job) -> str:
    """Return the batch script of bench.allreduce. Raises: UsageError, as `train`."""
    job = _checked(job)
    lines = [
        "#!/bin/bash",
        "# Measures all-reduce on the nodes of this allocation: sbatch -N 2 --ntasks-per-node=4 slurm/bench.sbatch -e 64M",
        *_directives(job),
        "",
        *_settings(job),
        "elastic=never",
    ]
    return "\n".join(lines) + "\n" + bash.SAY + bash.REFUSE + bash.LAUNCH + bash.BENCH


def _checked(job: Job) -> Job:
    """Return the job. Raises: UsageError if a script cannot hold one of its texts."""
    for field, value in job._asdict().items():
        for text in _texts(value):
            bash.check(FIELD_LABELS.get(field, f"--{field}"), text)
    return job


def _texts(value: object) -> Iterator[str]:
    if isinstance(value, str):
        yield value
    elif isinstance(value, Sequence):
        for element in value:
            yield from _texts(element)


def _directives(job: Job) -> list[str]:
    """Return the #SBATCH lines of the job's own options."""
    directives = {
        "job-name": job.name,
        "nodes": job.nodes,
        "ntasks-per-node": job.ranks_per_node,
        "cpus-per-task": job.cpus_per_rank,
        "gpus-per-task": job.gpus_per_rank,
        "time": job.time,
        "partition": job.partition,
        "account": job.account,
        "output": job.log,
    }
    return [f"#SBATCH --{name}={_value(name, value)}" for name, value in directives.items() if value is not None]


def _value(name: str, value: object) -> str:
    if value == "":
        raise UsageError(f"--{name}: expected a value, got ''")
    return bash.for_slurm(f"--{name}", str(value))


def _quote_option(option: str) -> str:
    """Quote --OPTION=VALUE as one word. If a space follows the option's name, as in `--mem 4G`, the value is a second word."""
    name, space, value = option.partition(" ")
    words = [name, value.strip()] if space and "=" not in name else [option]
    return " ".join(bash.for_slurm("--sbatch", word) for word in words)


def _settings(job: Job) -> list[str]:
    return [f"python=({quote(job.python)})", f"site={quote(job.site)}", f"launcher={quote(job.launcher)}"]


if __name__ == "__main__":
    scripts = {
        "train": train(Job()),
        "serve": serve(Job(name="hpcai-serve", signal_seconds=60)),
        "bench": bench(Job(name="hpcai-bench", time="0:15:00")),
    }
    if len(sys.argv) != 2 or sys.argv[1] not in scripts:
        sys.exit(f"hpcai.submit.script: error: expected one of {', '.join(scripts)}")
    sys.stdout.write(scripts[sys.argv[1]])
