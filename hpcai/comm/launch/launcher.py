"""Rank and size from the environment that the launcher sets, readable before MPI starts."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from typing import NamedTuple


class Launch(NamedTuple):
    """This process's position among the processes that the launcher started; `name` is empty without a launcher."""

    name: str
    rank: int
    size: int
    local_size: int
    local_rank: int = 0


# mpirun inside an allocation also sees Slurm's variables, so they are read last. SLURM_STEP_NUM_TASKS is set for
# processes that srun started, but not in the batch script itself, where a world of one is right.
_LAUNCHERS = (
    (
        "Open MPI's mpirun",
        "OMPI_COMM_WORLD_RANK",
        "OMPI_COMM_WORLD_SIZE",
        "OMPI_COMM_WORLD_LOCAL_SIZE",
        "OMPI_COMM_WORLD_LOCAL_RANK",
    ),
    ("MPICH's or Intel's mpiexec", "PMI_RANK", "PMI_SIZE", "MPI_LOCALNRANKS", "MPI_LOCALRANKID"),
    ("srun", "SLURM_PROCID", "SLURM_STEP_NUM_TASKS", "SLURM_STEP_TASKS_PER_NODE", "SLURM_LOCALID"),
)


def launch(environment: Mapping[str, str] = os.environ) -> Launch:
    """Read which launcher started this process, as which rank of how many.

    >>> launch({"PMI_RANK": "3", "PMI_SIZE": "4", "MPI_LOCALNRANKS": "2", "MPI_LOCALRANKID": "1"})
    Launch(name="MPICH's or Intel's mpiexec", rank=3, size=4, local_size=2, local_rank=1)
    >>> launch({})
    Launch(name='', rank=0, size=1, local_size=1, local_rank=0)
    """
    for name, rank, size, local_size, local_rank in reversed(_LAUNCHERS) if srun_pmi2(environment) else _LAUNCHERS:
        if environment.get(rank, "").isdigit() and environment.get(size, "").isdigit():
            local = _tasks_on_node(environment.get(local_size, ""), environment.get("SLURM_NODEID", ""))
            count = int(environment[size])
            local_text = environment.get(local_rank, "")
            rank_on_node = int(local_text) if local_text.isdigit() else int(environment[rank])
            return Launch(name, int(environment[rank]), count, local or count, rank_on_node)
    return Launch("", 0, 1, 1)


def _tasks_on_node(counts: str, node: str) -> int | None:
    """Return a node's entry in a list of task counts, or None if it has none. A single entry holds for every node.

    >>> [_tasks_on_node("4(x2),3", node) for node in "0123"], _tasks_on_node("4", "2")
    ([4, 4, 3, None], 4)
    """
    entries = re.findall(r"([0-9]+)(?:\(x([0-9]+)\))?", counts)
    index = int(node) if len(entries) > 1 and node.isdecimal() else 0
    for count, repeats in entries:
        index -= int(repeats or 1)
        if index < 0:
            return int(count)
    return None


def knows_local_size(environment: Mapping[str, str] = os.environ) -> bool:
    """Return whether the launcher sets the number of ranks on this node. If not, `Launch.local_size` counts all ranks."""
    started_by = launch(environment).name
    return any(name == started_by and local_size in environment for name, _, _, local_size, _ in _LAUNCHERS)


def srun_pmi2(environment: Mapping[str, str]) -> bool:
    """Return whether srun --mpi=pmi2 started this process. It sets mpiexec's variables too, except the number of local ranks."""
    both = (("PMI_RANK", "SLURM_PROCID"), ("PMI_SIZE", "SLURM_STEP_NUM_TASKS"))
    same = all(pmi in environment and environment[pmi] == environment.get(slurm) for pmi, slurm in both)
    return same and "MPI_LOCALNRANKS" not in environment


def pretended_node(rank: int) -> int | None:
    """Return the simulated node of a rank of the job under $HPCAI_RANKS_PER_NODE; None if that is not set."""
    per_node = os.environ.get("HPCAI_RANKS_PER_NODE", "")
    return rank // int(per_node) if per_node.isdigit() and int(per_node) > 0 else None
