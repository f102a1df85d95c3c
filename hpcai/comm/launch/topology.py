"""Where on its node a process runs: the last-level cache and the NUMA node of its cores."""

from __future__ import annotations

import os
from collections.abc import Hashable, Iterable
from pathlib import Path
from typing import NamedTuple

from hpcai.common import linux
from hpcai.ops import pools

_SYSTEM = Path("/sys/devices/system")


class Location(NamedTuple):
    """A last-level cache, by the number of its first core, and a NUMA node.

    None: the cores span several, or Linux hides it.
    """

    cache: int | None
    numa: int | None


def own_cpus() -> frozenset[int]:
    """Return this process's logical processors, also if OpenMP has bound its main thread."""
    return pools.bound_cpus() | os.sched_getaffinity(0)


def physical_cores(cpus: Iterable[int]) -> frozenset[int]:
    """Return the physical cores of these logical processors, each by its lowest processor."""
    core_of: dict[int, int] = {}
    for cpu in cpus:
        if cpu not in core_of:
            siblings = _siblings(cpu)
            core_of |= dict.fromkeys(siblings, min(siblings))
    return frozenset(core_of.values())


def _siblings(cpu: int) -> set[int]:
    return linux.read_cores(_SYSTEM / f"cpu/cpu{cpu}/topology/thread_siblings_list") | {cpu}


def location(cores: Iterable[int] | None = None) -> Location:
    """Return the location of these cores; default: those on which this process may run."""
    bound = set(own_cpus() if cores is None else cores)
    caches = [
        (linux.read(folder / "level"), linux.read_cores(folder / "shared_cpu_list"))
        for folder in _SYSTEM.glob(f"cpu/cpu{min(bound)}/cache/index*")
    ]
    _, last_level = max(caches, key=lambda cache: cache[0], default=("", set[int]()))
    # A cache is named by the lowest of the cores that share it.
    cache_id = min(last_level) if bound <= last_level else None
    for numa_node, node_cores in numa_nodes().items():
        if bound <= node_cores:
            return Location(cache=cache_id, numa=numa_node)
    return Location(cache=cache_id, numa=None)


def domain(world_rank: int) -> Hashable:
    """Return a name that is equal for the ranks of a node that may run on the same NUMA nodes.

    So ranks that are bound to a socket form a domain too, and so do all ranks that are not bound.
    """
    if (pretended := pretended_domain(world_rank)) is not None:
        return pretended
    bound = own_cpus()
    return frozenset(number for number, cores in numa_nodes().items() if cores & bound)


def pretended_domain(world_rank: int) -> int | None:
    """Return a rank's simulated domain under $HPCAI_RANKS_PER_NUMA; None if that is not set."""
    per_domain = os.environ.get("HPCAI_RANKS_PER_NUMA", "")
    return world_rank // int(per_domain) if per_domain.isdigit() and int(per_domain) > 0 else None


def numa_nodes() -> dict[int, set[int]]:
    """Return the cores of each NUMA node that has cores; empty if Linux does not tell."""
    nodes = {
        int(folder.name[4:]): linux.read_cores(folder / "cpulist")
        for folder in _SYSTEM.glob("node/node[0-9]*")
    }
    return {number: cores for number, cores in nodes.items() if cores}


def threads_per_core() -> int:
    """Return the number of logical processors of a core; 1 if Linux does not tell."""
    return len(_siblings(min(os.sched_getaffinity(0))))
