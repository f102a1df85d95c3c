"""The batch job in which this process runs, by its scheduler's variables."""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import NamedTuple


class RunningJob(NamedTuple):
    """A job of Slurm or PBS.

    Attributes:
        scheduler: "slurm" or "pbs"; empty outside a job.
        id: as the scheduler's variable has it.
        name: the id as the queue shows it, which for a task of Slurm's array is ARRAY_TASK.
        restarts: how often the job was requeued.
        is_interactive: whether a user types in it.
    """

    scheduler: str = ""
    id: str = ""
    name: str = ""
    restarts: int = 0
    is_interactive: bool = True


def batch_job(variables: Mapping[str, str] = os.environ) -> RunningJob:
    """Return this process's job.

    >>> batch_job({"SLURM_JOB_ID": "7", "SLURM_RESTART_COUNT": "2"})
    RunningJob(scheduler='slurm', id='7', name='7', restarts=2, is_interactive=False)
    """
    counts = [variables.get(name, "") for name in ("SLURM_RESTART_COUNT", "HPCAI_RESTARTS")]
    restarts = max((int(count) for count in counts if count.isdecimal()), default=0)
    if number := variables.get("SLURM_JOB_ID"):
        task = variables.get("SLURM_ARRAY_TASK_ID")
        name = f"{variables.get('SLURM_ARRAY_JOB_ID', number)}_{task}" if task else number
        return RunningJob("slurm", number, name, restarts, "SLURM_PTY_PORT" in variables)
    is_interactive = variables.get("PBS_ENVIRONMENT") != "PBS_BATCH"
    number = variables.get("PBS_JOBID", "")
    return RunningJob("pbs" if number else "", number, number, restarts, is_interactive)
