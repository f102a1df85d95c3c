"""What a user asks of a scheduler, in terms that all schedulers share."""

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
