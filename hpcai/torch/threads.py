"""Chooses the number of PyTorch's threads on each rank, from the launcher's binding to cores."""

from __future__ import annotations

import collections
import contextlib
import ctypes
import os
from collections.abc import Sequence
from fractions import Fraction
from pathlib import Path
from typing import NamedTuple

import torch

from hpcai.comm import Communicator
from hpcai.comm.launch import host
from hpcai.comm.launch.launcher import launch
from hpcai.core.text import counted
from hpcai.ops import threads as kernel_threads


class RankCores(NamedTuple):
    """Where a rank runs.

    Attributes:
        node: equal for the ranks of a node.
        cpus: the logical processors that the rank may use.
        cores: the number of their physical cores.
        node_cpus: the number of logical processors that the node gives to the job.
        asked: the number of threads that the user asks for, or 0.
    """

    node: int
    cpus: frozenset[int]
    cores: int
    node_cpus: int
    asked: int = 0


class ThreadPlan(NamedTuple):
    """The threads of each rank, a line that describes them, and warnings."""

    threads: list[int]
    summary: str
    warnings: list[str]


def apply(world: Communicator, node: int, asked: int) -> ThreadPlan:
    """Set this rank's threads, also for libraries and child processes that read OMP_NUM_THREADS.

    Collective.

    asked: the number of threads; 0 takes OMP_NUM_THREADS, or else the rank's share of the cores.
    """
    variable = os.environ.get("OMP_NUM_THREADS", "").partition(",")[0].strip()
    if not asked and variable.isdecimal():
        asked = int(variable)
    cpus = _own_cpus()
    ranks = world.gather_object(RankCores(node, cpus, _physical_cores(cpus), _node_cpus(), asked))
    planned = world.on_root(lambda: plan(ranks or ()))
    os.environ["OMP_NUM_THREADS"] = str(planned.threads[world.rank])
    torch.set_num_threads(planned.threads[world.rank])
    kernel_threads.limit(planned.threads[world.rank])
    return planned


def plan(ranks: Sequence[RankCores]) -> ThreadPlan:
    """Give each rank a thread for each physical core of its share.

    Ranks that may use the same processor divide it equally.
    """
    nodes = collections.defaultdict(list)
    for rank in ranks:
        nodes[rank.node].append(rank)
    shares: dict[RankCores, Fraction] = {}
    for neighbors in nodes.values():
        shares |= _shares(neighbors)
    threads = {
        rank: rank.asked or max(1, int(share * rank.cores / len(rank.cpus)))
        for rank, share in shares.items()
    }
    warnings = []
    oversubscribed = next((rank for rank in ranks if threads[rank] > shares[rank]), None)
    if oversubscribed:
        neighbors = nodes[oversubscribed.node]
        node_threads = sum(threads[rank] for rank in neighbors)
        warnings.append(
            "ranks share cores, which slows every step: a node runs "
            f"{counted(len(neighbors), 'rank')} with {counted(node_threads, 'thread')} on "
            f"{counted(_usable_cpus(neighbors), 'processor')}. Use fewer ranks or threads, or bind "
            "each rank to cores of its own"
        )
    underused = next(filter(_is_underused, nodes.values()), None)
    if underused:
        warnings.append(
            f"the launcher binds a node's ranks to {_usable_cpus(underused)} of its "
            f"{underused[0].node_cpus} processors. To use all, pass --bind-to none to mpirun, or "
            "--cpus-per-task to srun"
        )
    min_threads = min(threads.values())
    max_threads = max(threads.values())
    threads_text = counted(max_threads, "thread")
    if min_threads != max_threads:
        threads_text = f"{min_threads} to {max_threads} threads"
    summary = (
        f"{counted(len(ranks), 'rank')} on {counted(len(nodes), 'node')}, {threads_text} a rank"
    )
    return ThreadPlan([threads[rank] for rank in ranks], summary, warnings)


def _is_underused(neighbors: Sequence[RankCores]) -> bool:
    """Return whether a node's ranks may use at most half of its processors, by default."""
    first = neighbors[0]
    return 2 * _usable_cpus(neighbors) <= first.node_cpus and not first.asked


def _shares(neighbors: Sequence[RankCores]) -> dict[RankCores, Fraction]:
    """Return each rank's share of a node's logical processors, within any CPU quota."""
    users = collections.Counter(cpu for rank in neighbors for cpu in rank.cpus)
    quota = Fraction(_usable_cpus(neighbors), len(users))
    return {
        rank: quota * sum(Fraction(1, users[cpu]) for cpu in rank.cpus) for rank in set(neighbors)
    }


def _usable_cpus(neighbors: Sequence[RankCores]) -> int:
    """Return the logical processors that the ranks of a node can use together."""
    cpus = frozenset[int]().union(*(rank.cpus for rank in neighbors))
    return min(len(cpus), neighbors[0].node_cpus)


def _node_cpus() -> int:
    """Return the logical processors that this node gives to the job.

    Some Slurm sites do not enforce --cpus-per-task.
    """
    launched = launch()
    per_task = os.environ.get("SLURM_CPUS_PER_TASK", "")
    if launched.name == "srun" and per_task.isdecimal():
        return max(1, min(host.node_cores(), int(per_task) * launched.local_size))
    return host.node_cores()


def _own_cpus() -> frozenset[int]:
    """Return the logical processors of this rank.

    With OMP_PROC_BIND or OMP_PLACES, OpenMP has already bound the main thread to the first place,
    so ask OpenMP for all places.
    """
    cpus = set(os.sched_getaffinity(0))
    with contextlib.suppress(AttributeError, OSError):  # PyTorch without OpenMP
        # symbols are searched in the libraries that it has loaded
        openmp = ctypes.CDLL(torch._C.__file__)
        for place in range(openmp.omp_get_num_places()):
            ids = (ctypes.c_int * openmp.omp_get_place_num_procs(place))()
            openmp.omp_get_place_proc_ids(place, ids)
            cpus.update(ids)
    return frozenset(cpus)


def _physical_cores(cpus: frozenset[int]) -> int:
    """Return the number of physical cores of these logical processors.

    Two threads on one core compute no faster than one.
    """
    paths = [
        Path(f"/sys/devices/system/cpu/cpu{cpu}/topology/thread_siblings_list") for cpu in cpus
    ]
    try:
        return len({path.read_text() for path in paths})
    except OSError:
        return len(cpus)
