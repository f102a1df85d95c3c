"""What a user asks of a scheduler, and what the job finds, in terms that all schedulers share.

BatchJob goes from the command line into the script. HostFacts and LaunchReport go from job.sh to
Python as options: job.sh's `ask` passes each variable under its own name, so a field here and the
variable there must be renamed together.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple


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


class HostFacts(NamedTuple):
    """What job.sh has found out, for plan.py.

    Attributes:
        scheduler: slurm or pbs.
        launcher: the launcher's name, or auto.
        launcher_options: further options of the launcher.
        elastic: as the option of training.
        library: the MPI library's version text.
        srun: the path of srun, if there is one.
        mpirun: the path of mpirun.
        mpiexec: the path of mpiexec.
        plugins: Slurm: the output of srun --mpi=list.
        mpi_default: Slurm: the line of MpiDefault in its configuration.
        tasks: PBS: the number of ranks on each node.
        select: PBS: the job's select statement.
        min_cpus: PBS: not empty if its cores are only the minimum for its GPUs.
        site: the path of site.sh.
        of_site: the names of the variables that site.sh has set.
    """

    scheduler: str = ""
    launcher: str = ""
    launcher_options: str = ""
    elastic: str = ""
    library: str = ""
    srun: str = ""
    mpirun: str = ""
    mpiexec: str = ""
    plugins: str = ""
    mpi_default: str = ""
    tasks: str = ""
    select: str = ""
    min_cpus: str = ""
    site: str = ""
    of_site: str = ""


class LaunchReport(NamedTuple):
    """What job.sh reports to supervise.py before and after a launch.

    Each is a variable of bash, and empty if it is not known.

    Attributes:
        event: begin or end.
        kind: training, program, checkpoints, server or benchmark.
        scheduler: slurm or pbs.
        job: the job's id.
        first_job: the id of the first job, if each allocation is a new one.
        task: PBS: the index in a sweep.
        log: the path of the log.
        job_file: the path of the job's record.
        restarts: how often the job was requeued.
        max_restarts: how often it may be.
        submitter: the path of sbatch or qsub.
        directives: Slurm: the script's lines on its time and its signal.
        state: the job's state, as the scheduler says.
        account: the scheduler's description of the job.
        is_unanswered: not empty if the scheduler has not given these two.
        signals: those that the script has got.
        rank_signals: Slurm: those that the ranks have got.
        signal_seconds: how long before the time limit the signal comes.
        seconds_left: until the time limit.
        seconds_used: of this allocation.
        seconds_run: of the launch.
        problem: why the ranks cannot start.
        code: the exit code of the launch, or for the problem.
        launcher: the launcher's name.
        elastic: as the option of training.
        library: the MPI library's version text.
        nodes: their number.
        has_lost_node: not empty if a node does not answer.
        done_when: as the option of hpcai.submit.
        checkpoints: the pattern of the program's own checkpoints.
        checkpoint_order: as the option of hpcai.submit.
        save_command: as the option of hpcai.submit.
    """

    event: str = ""
    kind: str = ""
    scheduler: str = ""
    job: str = ""
    first_job: str = ""
    task: str = ""
    log: str = ""
    job_file: str = ""
    restarts: str = ""
    max_restarts: str = ""
    submitter: str = ""
    directives: str = ""
    state: str = ""
    account: str = ""
    is_unanswered: str = ""
    signals: str = ""
    rank_signals: str = ""
    signal_seconds: str = ""
    seconds_left: str = ""
    seconds_used: str = ""
    seconds_run: str = ""
    problem: str = ""
    code: str = ""
    launcher: str = ""
    elastic: str = ""
    library: str = ""
    nodes: str = ""
    has_lost_node: str = ""
    done_when: str = ""
    checkpoints: str = ""
    checkpoint_order: str = ""
    save_command: str = ""
