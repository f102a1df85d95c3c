"""A rank's share of its node's cores. `hpcai.init` decides it once, and everything else reads it.

Ranks that may run on the same physical core divide it equally.
"""

from __future__ import annotations

import collections
import os
from collections.abc import Collection, Sequence
from fractions import Fraction
from typing import NamedTuple

from hpcai.comm.launch import host, launcher, processes, topology
from hpcai.comm.launch.launcher import launch
from hpcai.common.integers import ceil_div
from hpcai.common.text import counted
from hpcai.ops import pools

GPU_DRIVER = "/dev/nvidiactl"


class Binding(NamedTuple):
    """Where the launcher lets a rank run.

    Attributes:
        cpus: its logical processors.
        cores: their physical cores, as `topology.physical_cores` names them.
        asked: the threads that OMP_NUM_THREADS asks for, or 0.
    """

    cpus: frozenset[int]
    cores: frozenset[int]
    asked: int = 0


class NodeUse(NamedTuple):
    """What the ranks of a node use together, as far as they have called `hpcai.init`.

    Attributes:
        cores: the physical cores to which they are bound.
        usable_cpus: their logical processors, within any CPU quota.
        other_ranks: those of other programs, and of communicators that hpcai has not been given.
    """

    ranks: int
    threads: int
    cores: int
    usable_cpus: int
    other_ranks: int


class Placement(NamedTuple):
    """A rank's cores and threads.

    Attributes:
        cores: its share of the physical cores; at least 1.
        threads: one for each of these, unless OMP_NUM_THREADS asks for another number.
        is_crowded: whether its threads outnumber its share of the logical processors.
    """

    binding: Binding
    cores: int
    threads: int
    is_crowded: bool
    node: NodeUse


_placement: Placement | None = None


def current() -> Placement:
    """Return this rank's placement. Before `hpcai.init` the rank tells it without its neighbors."""
    return _placement or decide([own_binding()], 0)


def own_binding() -> Binding:
    """Return this rank's binding."""
    cpus = topology.own_cpus()
    return Binding(cpus, topology.physical_cores(cpus), pools.asked_threads())


def decide(neighbors: Sequence[Binding], index: int) -> Placement:
    """Return and keep the placement of this rank, which has this index among its node's ranks."""
    global _placement
    cpus = neighbors[index].cpus
    launched = launch()
    other_ranks = max(0, launched.local_size - len(neighbors))
    sharing = _others_on(cpus, neighbors, other_ranks)
    _placement = place(neighbors, index, _job_cpus(), other_ranks, sharing)
    return _placement


def place(
    neighbors: Sequence[Binding], index: int, job_cpus: int, other_ranks: int = 0, sharing: int = 0
) -> Placement:
    """Return the placement of one of a node's ranks.

    Args:
        job_cpus: the number of logical processors that the job may keep busy on the node.
        other_ranks: the node's ranks whose bindings are not known.
        sharing: how many of those run on this rank's processors.

    >>> socket = Binding(frozenset(range(128)), frozenset(range(64)))
    >>> place([socket] * 4, 0, job_cpus=256).threads
    16
    """
    own = neighbors[index]
    ranks = collections.Counter([*neighbors, *[own] * sharing])
    cpu_users = collections.Counter[int]()
    core_users = collections.Counter[int]()
    for binding, count in ranks.items():
        cpu_users.update(dict.fromkeys(binding.cpus, count))
        core_users.update(dict.fromkeys(binding.cores, count))
    usable_cpus = min(len(cpu_users), job_cpus)
    quota = Fraction(usable_cpus, len(cpu_users))

    def cpus_of(binding: Binding) -> Fraction:
        return quota * _share(binding.cpus, cpu_users)

    def cores_of(binding: Binding) -> int:
        return max(1, int(min(cpus_of(binding), _share(binding.cores, core_users))))

    threads = {binding: binding.asked or cores_of(binding) for binding in ranks}
    # The user knows what the other programs need, as long as each of their ranks keeps a core.
    cores = cores_of(own)
    if sharing:
        cores = max(cores, min(own.asked, place(neighbors, index, job_cpus).cores - sharing))
    node_threads = sum(threads[binding] for binding in neighbors)
    node = NodeUse(len(neighbors), node_threads, len(core_users), usable_cpus, other_ranks)
    return Placement(own, cores, threads[own], threads[own] > cpus_of(own), node)


def _share(processors: frozenset[int], users: collections.Counter[int]) -> Fraction:
    """Return a rank's share of these processors, each of which has so many users."""
    by_users = collections.Counter(users[processor] for processor in processors)
    return sum((Fraction(count, ranks) for ranks, count in by_users.items()), Fraction())


def _job_cpus() -> int:
    """Return the logical processors that this node gives to the job.

    Some Slurm sites do not enforce --cpus-per-task.
    """
    launched = launch()
    per_task = os.environ.get("SLURM_CPUS_PER_TASK", "")
    if launched.name == launcher.SRUN.name and per_task.isdecimal():
        return max(1, min(host.node_cores(), int(per_task) * launched.local_size))
    return host.node_cores()


def _others_on(cpus: frozenset[int], neighbors: Sequence[Binding], other_ranks: int) -> int:
    """Return how many of the ranks that cannot be asked run on these processors."""
    if not other_ranks:
        return 0
    node_cpus = host.node_cores()
    unclaimed = node_cpus - len(frozenset[int]().union(*(binding.cpus for binding in neighbors)))
    # Without the number of ranks on the node, a binding is the only sign of a rank's share.
    if other_ranks > unclaimed and (launcher.knows_local_size() or unclaimed <= 0):
        everyone = other_ranks + len(neighbors)
        evenly = ceil_div(everyone * min(len(cpus), node_cpus), node_cpus)
    else:
        evenly = 0
    seen = sum(cpus <= mask for mask in _masks_of_launched())
    known = sum(cpus <= binding.cpus for binding in neighbors)
    return min(other_ranks, max(0, max(evenly, seen) - known))


def _masks_of_launched() -> list[set[int]]:
    """Return the processors of each process that this node's launcher has started, if visible."""
    row = launcher.row_of(launch().name)
    for pid in processes.ancestors(os.getppid()):
        if row is not None and processes.name(pid).startswith(row.daemons):
            return [processes.allowed_cpus(child) for child in processes.children(pid)]
    return []


def default_counts(binding: Binding) -> set[int]:
    """Return the numbers of processors and of cores that a library may have seen when it loaded.

    The program, or MPI, may have bound the rank since.
    """
    of_parent = len(processes.allowed_cpus(os.getppid()))
    cpus = {len(binding.cpus), of_parent, os.cpu_count() or 1}
    threads_per_core = topology.threads_per_core()
    return {len(binding.cores), *cpus, *(count // threads_per_core for count in cpus)}


def cores_per_rank() -> int:
    """Return this rank's share of the physical cores."""
    return current().cores


def has_spare_core() -> bool:
    """Return whether one thread can compute while another polls."""
    return current().cores > 1


def describe(ranks: int, threads: Collection[int]) -> str:
    """Describe ranks that have these numbers of threads.

    >>> describe(8, [16]), describe(3, [4, 1])
    ('8 ranks x 16 threads', '3 ranks x 1 to 4 threads')
    """
    at_least = f"{min(threads)} to " if min(threads) < max(threads) else ""
    return f"{counted(ranks, 'rank')} x {at_least}{counted(max(threads), 'thread')}"


def idle_cores(library: str) -> str:
    """Return the cure if the job leaves most cores of this node idle; else "".

    Ranks with GPUs need few cores, and other programs may use the rest. library: describes MPI.
    """
    placement = current()
    node = placement.node
    if not launch().name or node.other_ranks or os.path.exists(GPU_DRIVER):
        return ""
    cpus = _job_cpus()
    if (reserved := os.environ.get("SLURM_CPUS_ON_NODE", "")).isdecimal():
        cpus = min(cpus, int(reserved))
    threads_per_core = topology.threads_per_core()
    cores = cpus // threads_per_core
    busy = min(node.threads, node.cores)
    if 2 * busy >= cores:
        return ""
    cures = []
    if 2 * node.cores < cores:
        cures.append(f"start with `{binding_command(library, cpus, threads_per_core, node.ranks)}`")
    if 2 * node.threads < cores and placement.binding.asked:
        cures.append(f"set OMP_NUM_THREADS={max(1, cores // node.ranks)}")
    cure = " and ".join(cures) or f"start {counted(cores, 'rank')} on each node"
    return f"the job uses {busy} of a node's {cores} cores; to use all, {cure}"


def binding_command(library: str, node_cpus: int, threads_per_core: int, ranks: int) -> str:
    """Return the launcher's options that give each rank of a node an equal share of the cores."""
    row = launcher.row_of(launch().name)
    if row is None:
        row = launcher.OPEN_MPI if "Open MPI" in library else launcher.HYDRA
    if row is launcher.HYDRA and "Intel" in library:
        return "mpiexec -genv I_MPI_PIN 1 -genv I_MPI_PIN_DOMAIN auto"
    cpus = max(1, node_cpus // ranks)
    if cpus > threads_per_core:
        cpus -= cpus % threads_per_core  # whole cores
    return row.binding.format(cpus=cpus, cores=max(1, cpus // threads_per_core))
