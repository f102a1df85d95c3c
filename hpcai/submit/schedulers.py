"""The table of batch systems. What each does inside a job is in schedulers.sh.

The other files look a scheduler up here instead of branching on its name.
"""

from __future__ import annotations

import shutil
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from hpcai.common import environment
from hpcai.errors import UsageError
from hpcai.submit import gpus, pbs, slurm
from hpcai.submit.allocation import Allocation, Processors, of_slurm
from hpcai.submit.request import BatchJob, HostFacts, LaunchReport


class BatchSystem(NamedTuple):
    """How scripts are written for a scheduler, submitted and followed."""

    title: str
    command: str
    """The program that submits. The option of hpcai.submit with this name passes options to it."""
    options: Sequence[str]
    """The options of hpcai.submit that only this scheduler has."""
    suffix: str
    task_index: str
    """The index of an array's task, in bash."""
    how_to_cancel: str
    job_name: Callable[[str], str]
    check: Callable[[BatchJob], None]
    reservation: Callable[[BatchJob], gpus.Reservation]
    directives: Callable[[BatchJob, bool], list[str]]
    setup: Callable[[BatchJob], list[str]]
    trial: Callable[[BatchJob, str], None]
    enqueue: Callable[[Path], tuple[str, str]]
    """Returns the job's number, and what else `follow` needs to find the job."""
    follow: Callable[[str, Sequence[Path], str], int]
    own_launcher: str
    """The launcher that works under no other scheduler."""
    choose_launcher: Callable[[HostFacts, Mapping[str, str]], str]
    allocation: Callable[[HostFacts, str, Mapping[str, str], Processors], Allocation]
    is_preempted: Callable[[LaunchReport], bool]
    is_ending: Callable[[LaunchReport], bool]
    full_time: Callable[[LaunchReport], str]
    """The time limit that a requeued job must get back; "" if it has that."""
    resubmit_flags: Callable[[LaunchReport, Mapping[str, str]], list[str]]
    """The options with which a job submits itself again, given its variables."""


SCHEDULERS = {
    "slurm": BatchSystem(
        title="Slurm",
        command="sbatch",
        options=("sbatch",),
        suffix=".sbatch",
        task_index="$SLURM_ARRAY_TASK_ID",
        how_to_cancel="scancel {job} ends it",
        job_name=str,
        check=slurm.check,
        reservation=slurm.reservation,
        directives=slurm.directives,
        setup=lambda job: ["resubmits=1"] if job.resubmits else [],
        trial=slurm.trial,
        enqueue=slurm.enqueue,
        follow=slurm.follow,
        own_launcher="srun",
        choose_launcher=slurm.choose_launcher,
        allocation=lambda host, launcher, variables, seen: of_slurm(variables, seen),
        is_preempted=slurm.is_preempted,
        # SIGNALING is a running job that is getting a signal. "" is a controller that did not
        # answer, and in doubt the job is requeued.
        is_ending=lambda report: report.state not in ("", "RUNNING", "SIGNALING"),
        full_time=slurm.full_time,
        resubmit_flags=slurm.resubmit_flags,
    ),
    "pbs": BatchSystem(
        title="PBS",
        command="qsub",
        options=("qsub", "select"),
        suffix=".pbs",
        task_index="$task",
        how_to_cancel="qdel ends it; after a restart the log names the new job",
        job_name=pbs.job_name,
        check=pbs.check,
        reservation=pbs.reservation,
        directives=pbs.directives,
        setup=pbs.setup,
        trial=lambda job, script: None,  # qsub cannot test a job without queueing it
        enqueue=pbs.enqueue,
        follow=pbs.follow,
        own_launcher="pals",
        choose_launcher=pbs.choose_launcher,
        allocation=pbs.granted,
        # TERM comes with qdel, the walltime, and preemption, after which PBS reruns the job.
        is_preempted=lambda report: False,
        is_ending=lambda report: "TERM" in report.signals or report.state not in ("", "R"),
        full_time=lambda report: "",
        resubmit_flags=pbs.resubmit_flags,
    ),
}


def check_launcher(launcher: str, scheduler: str) -> None:
    """Raise UsageError if there is no such launcher, or if it belongs to another scheduler.

    The job checks this too, since site.sh or HPCAI_LAUNCHER may set the launcher.
    """
    is_valid, expected = environment.VARIABLES["LAUNCHER"]
    if not is_valid(launcher):
        raise UsageError(f"there is no launcher {launcher}; expected {expected}")
    for name, row in SCHEDULERS.items():
        # partition drops the plugin of srun-PLUGIN.
        if name != scheduler and row.own_launcher == launcher.partition("-")[0]:
            raise UsageError(
                f"the launcher {launcher} needs --scheduler {name}, got {scheduler}; "
                "take auto or mpirun"
            )


def detect() -> str:
    """Return the first scheduler whose command is on PATH, else slurm.

    Slurm comes first, since its sites may have a qsub too. The default lets --dry-run work on a
    machine without a scheduler.
    """
    return next((name for name, row in SCHEDULERS.items() if shutil.which(row.command)), "slurm")
