"""What the scheduler has given a running job: ranks, cores and GPUs on each node.

A *CPU* is a hardware thread, and a *core* a physical core. Ranks are bound to cores, while
schedulers may count either. A *task* is the scheduler's word for a rank.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from hpcai.comm.launch import host, launcher, topology
from hpcai.common.batch_job import batch_job
from hpcai.submit import gpus

WHOLE_NODE = 0.75
"""A job with a larger share of a node's processors has the whole node: sites reserve a few."""

GPU_VARIABLES = (
    "SLURM_GPUS_PER_TASK",
    "SLURM_GPUS_PER_NODE",
    "SLURM_GPUS_PER_SOCKET",
    "SLURM_GPUS",
    "SLURM_TRES_PER_TASK",
    "SLURM_NTASKS_PER_GPU",
)
"""Each holds the value of sbatch's option of that name."""

OF_OUTER_JOB = (
    *launcher.JOB_VARIABLES,
    *("PBS_", "NCPUS", "HPCAI_FIRST_JOB", "HPCAI_JOB_FILE", "HPCAI_RESTARTS", "HPCAI_SWEEP_INDEX"),
    *("HPCAI_CHECKPOINT_PATTERN", "HOSTNAME"),
    *("CUDA_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES", "GPU_DEVICE_ORDINAL", "ZE_AFFINITY_MASK"),
)
"""Prefixes of the variables that a job must not inherit from the job in which it is submitted."""


class Processors(NamedTuple):
    """The processors of the job's first node, as the batch script sees them."""

    cpus: int
    """Hardware threads that the script may run on."""
    cores: int
    """The physical cores of these."""
    visible_cpus: int
    """Hardware threads in the job's cgroup, among which mpirun binds ranks."""
    machine_cpus: int


class Allocation(NamedTuple):
    """A job's resources. Outside a job nothing is known, and all fields have their defaults."""

    tasks: Sequence[int] = ()
    """The number of ranks on each node."""
    nodes: int = 1
    cores_per_rank: int = 0
    """Physical cores that each rank can have for itself; 0 if ranks share cores."""
    owns_visible_cpus: bool = False
    """Whether no other job runs on the processors that this one sees."""
    reservation: gpus.Reservation | None = None
    hostfile: str | None = None
    """The file of the job's hosts; None if launchers get hosts and ranks from the scheduler."""


def processors() -> Processors:
    """Return the processors that this process sees."""
    cpus = topology.own_cpus()
    cores = len(topology.physical_cores(cpus))
    return Processors(len(cpus), cores, host.node_cores(), os.cpu_count() or 1)


def variables_for_new_job(given: Mapping[str, str] = os.environ) -> dict[str, str]:
    """Return an environment without what belongs to the job in which this process runs.

    sbatch and qsub pass their environment on. The new job's srun would ask for the outer job's
    memory and GPUs, and a requeue could hit the outer job's array task.
    """
    job = batch_job(given).id
    # Outside a job, SLURM_* and the like are the user's own settings, and stay. Only the ties to a
    # launcher go.
    variables = launcher.without(OF_OUTER_JOB if job else launcher.RANK_VARIABLES, given)
    if job and job in variables.get("TMPDIR", ""):  # the folder ends with that job
        del variables["TMPDIR"]
    return variables


def count(text: str | None) -> int:
    """Return the number in a variable, or 0 if it holds anything else.

    Variables may be unset or hold any text, and a job should not fail on one that it can do
    without.
    """
    return int(text) if text and re.fullmatch(r"[0-9]{1,9}", text) else 0


def per_node(text: str) -> list[int]:
    """Expand Slurm's notation for a number on each node.

    >>> per_node("4(x2),3")
    [4, 4, 3]
    """
    # No entry may be 0, since `of_slurm` divides by it. The digits are limited, so that a garbled
    # variable cannot make a list of any length.
    entries = re.findall(r"(?:^|,)([1-9][0-9]{0,8})(?:\(x([0-9]{1,7})\))?(?=,|$)", text)
    return [int(number) for number, repeats in entries for _ in range(int(repeats or 1))]


def of_slurm(variables: Mapping[str, str], seen: Processors) -> Allocation:
    """Return the allocation of a Slurm job.

    `variables` is the job's environment, and `seen` has the processors of its first node.
    """
    nodes = count(variables.get("SLURM_NNODES")) or 1
    tasks = per_node(variables.get("SLURM_TASKS_PER_NODE", ""))
    cpus = per_node(variables.get("SLURM_JOB_CPUS_PER_NODE", ""))
    # Without both lists a rank's share of the cores is unknown, so none is claimed.
    if not tasks or len(cpus) != len(tasks):
        return Allocation(tasks, nodes)

    # Slurm's CPUs are hardware threads, unless the site or the job hides all but one of each core.
    threads_per_core = max(1, seen.cpus // seen.cores)
    # A count that equals the cores is ambiguous: on an unconfined node it may also be half of the
    # threads. So it counts cores only if the job is confined (by a cgroup, or only by the script's
    # affinity), or has asked for one thread a core.
    hides_threads = cpus[0] == seen.cores and (
        seen.visible_cpus < seen.machine_cpus
        or seen.cpus < seen.machine_cpus
        or variables.get("SLURM_THREADS_PER_CORE") == "1"
    )
    cpus_per_core = 1 if hides_threads else threads_per_core
    # The launcher takes one share for all nodes, so the share must fit the tightest node.
    cpus_per_rank = min(node_cpus // ranks for node_cpus, ranks in zip(cpus, tasks, strict=True))
    # A count that the user has asked for wins, even if the site has given whole nodes.
    cpus_per_rank = count(variables.get("SLURM_CPUS_PER_TASK")) or cpus_per_rank
    # In hardware threads, the unit of `seen`, whichever unit Slurm counts.
    held_threads = cpus[0] // cpus_per_core * threads_per_core
    whole_nodes = held_threads > WHOLE_NODE * seen.machine_cpus
    return Allocation(
        tasks=tasks,
        nodes=nodes,
        # Never more cores than the script sees, whatever Slurm's variables say.
        cores_per_rank=min(cpus_per_rank // cpus_per_core, seen.cores // tasks[0]),
        owns_visible_cpus=held_threads >= seen.visible_cpus,
        reservation=_slurm_gpus(variables, tasks, whole_nodes),
    )


def _slurm_gpus(
    variables: Mapping[str, str], tasks: Sequence[int], whole_nodes: bool
) -> gpus.Reservation:
    """Return the GPUs that the job has asked for, from the first variable that tells.

    Each option of sbatch leaves a different variable, and these differ between Slurm's versions.
    """
    for name in GPU_VARIABLES:
        option = name.removeprefix("SLURM_").lower().replace("_", "-")
        value = variables.get(name)
        # max(tasks), since ranks on the fullest node get the fewest GPUs.
        if value and (per_rank := gpus.for_each_rank(option, value, max(tasks), sum(tasks))):
            return gpus.Reservation(per_rank, f"{name}={value}")

    # --gres leaves no variable of its own, but only whole nodes bring GPUs that nobody asked for.
    gpus_on_node = count(variables.get("SLURM_GPUS_ON_NODE"))
    gpus_on_node = gpus_on_node or len(re.findall("[0-9]+", variables.get("SLURM_JOB_GPUS", "")))
    # tasks[0], since both variables describe the first node, on which the script runs.
    if gpus_on_node and not whole_nodes:
        return gpus.Reservation(gpus_on_node / tasks[0], "--gres")
    return gpus.Reservation(whole_nodes=whole_nodes, present=gpus_on_node > 0)


def of_pbs(
    tasks: Sequence[int], select: str, seen: Processors, whole_nodes: bool, is_minimum: bool = False
) -> Allocation:
    """Return the allocation of a PBS job.

    Args:
        tasks: how often each host is in $PBS_NODEFILE.
        select: the job's select statement; empty if PBS did not answer.
        seen: the processors of the first node.
        whole_nodes: whether the site gives whole nodes, whatever a job asks for.
        is_minimum: whether hpcai.submit has chosen the cores, and not the user. That default must
            not keep ranks from using all cores of a whole node.
    """
    # There is no $PBS_NODEFILE, as outside a job.
    if not tasks:
        return Allocation()
    # A chunk is PBS's unit of resources. Only the first kind is read: `seen` is of the first node.
    chunk = dict(re.findall(r"(\w+)=([^:]*)", select.partition("+")[0]))
    # Without mpiprocs, PBS lists a chunk once in $PBS_NODEFILE.
    chunk_ranks = count(chunk.get("mpiprocs")) or 1
    # PBS may put several chunks on one node, so scale by the ranks that the node really has.
    cpus = count(chunk.get("ncpus")) * max(tasks) // chunk_ranks
    whole_nodes = whole_nodes or cpus >= seen.machine_cpus
    owns_visible_cpus = whole_nodes or cpus >= seen.visible_cpus
    cores_per_rank = seen.cores // max(tasks)
    asked_for_cores = cpus > max(tasks) and not is_minimum  # more than one for each rank
    # Ranks divide the whole node, unless the user has named their share or other jobs run there.
    if asked_for_cores or not owns_visible_cpus:
        cores_per_rank = min(cores_per_rank, cpus // max(tasks))
    reservation = gpus.Reservation(whole_nodes=whole_nodes)
    if chunk_gpus := count(chunk.get("ngpus")):
        reservation = gpus.Reservation(chunk_gpus / chunk_ranks, f"ngpus={chunk_gpus}")
    # Without PBS's answer the GPUs are unknown, which is not the same as none.
    return Allocation(
        tasks, len(tasks), cores_per_rank, owns_visible_cpus, reservation if select else None
    )
