"""What a user asks of a scheduler, and what the job finds, in terms that all schedulers share.

BatchJob goes from the command line into the script. HostFacts and LaunchReport go from job.sh to
Python as options: job.sh's `ask` passes each variable under its own name, so a field here and the
variable there must be renamed together.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from hpcai.common.options import option


class BatchJob(NamedTuple):
    """The settings of a batch script; the defaults are those of slurm/train.sbatch."""

    name: str = "hpcai"
    nodes: int = 1
    ranks_per_node: int = 1
    time: str = "1:00:00"
    partition: str | None = None
    account: str | None = None
    cpus_per_rank: int | None = None
    min_cpus: int | None = None
    """The cores that each node must give at least. A site's own default may be more."""
    gpus_per_rank: int | None = None
    signal_seconds: int = 120
    max_restarts: int = 100
    launcher: str = "auto"
    elastic: str | None = None
    folder: str | None = None
    """The folder of the logs; None is the folder in which the job is submitted."""
    python: str = "python"
    site: str = "slurm/site.sh"
    arguments: Sequence[str] = ()
    tasks: Sequence[Sequence[str]] = ()
    """The further arguments of each task of an array."""
    more: Sequence[str] = ()
    """Further options of sbatch or qsub."""
    max_parallel: int | None = None
    scheduler: str = "slurm"
    select: str = ""
    """Further resources of each of PBS's chunks."""
    checkpoints: str = ""
    """The pattern of a program's own checkpoints."""
    checkpoint_order: str = "auto"
    restart_args: Sequence[str] = ()
    save_signal: str = ""
    save_command: str = ""
    done_when: str = ""
    """The file by which a program says that it has finished."""
    fills_command: bool | None = None
    """Whether {task} and {OPTION} in a program's command line are hpcai's; None if not said."""
    resubmits: bool = False
    """Whether a job of Slurm submits itself again, in place of a requeue."""


@dataclass(frozen=True, kw_only=True)
class HostFacts:
    """What job.sh has found out, as the options of plan.py."""

    scheduler: str = option("", "slurm or pbs")
    launcher: str = option("", "the launcher's name, or auto")
    launcher_options: str = option("", "further options of the launcher")
    elastic: str = option("", "as the option of training")
    library: str = option("", "the MPI library's version text")
    srun: str = option("", "the path of srun, if there is one")
    mpirun: str = option("", "the path of mpirun")
    mpiexec: str = option("", "the path of mpiexec")
    plugins: str = option("", "Slurm: the output of srun --mpi=list")
    mpi_default: str = option("", "Slurm: the line of MpiDefault in its configuration")
    tasks: str = option("", "PBS: the number of ranks on each node")
    select: str = option("", "PBS: the job's select statement")
    min_cpus: str = option("", "PBS: not empty if its cores are only the minimum for its GPUs")
    site: str = option("", "the path of site.sh")
    of_site: str = option("", "the names of the variables that site.sh has set")


@dataclass(frozen=True, kw_only=True)
class LaunchReport:
    """What job.sh reports before and after a launch, as the options of supervise.py.

    Each is a variable of bash, and empty if it is not known.
    """

    event: str = option("", "begin or end")
    kind: str = option("", "training, program, checkpoints, server or benchmark")
    scheduler: str = option("", "slurm or pbs")
    job: str = option("", "the job's id")
    first_job: str = option("", "the id of the first job, if each allocation is a new one")
    task: str = option("", "PBS: the index in a sweep")
    log: str = option("", "the path of the log")
    job_file: str = option("", "the path of the job's record")
    restarts: str = option("", "how often the job was requeued")
    max_restarts: str = option("", "how often it may be")
    submitter: str = option("", "the path of sbatch or qsub")
    directives: str = option("", "Slurm: the script's lines on its time and its signal")
    state: str = option("", "the job's state, as the scheduler says")
    account: str = option("", "the scheduler's description of the job")
    is_unanswered: str = option("", "not empty if the scheduler has not given these two")
    signals: str = option("", "those that the script has got")
    rank_signals: str = option("", "Slurm: those that the ranks have got")
    signal_seconds: str = option("", "how long before the time limit the signal comes")
    seconds_left: str = option("", "until the time limit")
    seconds_used: str = option("", "of this allocation")
    seconds_run: str = option("", "of the launch")
    problem: str = option("", "why the ranks cannot start")
    code: str = option("", "the exit code of the launch, or for the problem")
    launcher: str = option("", "the launcher's name")
    elastic: str = option("", "as the option of training")
    library: str = option("", "the MPI library's version text")
    nodes: str = option("", "their number")
    has_lost_node: str = option("", "not empty if a node does not answer")
    done_when: str = option("", "as the option of hpcai.submit")
    checkpoints: str = option("", "the pattern of the program's own checkpoints")
    checkpoint_order: str = option("", "as the option of hpcai.submit")
    save_command: str = option("", "as the option of hpcai.submit")
