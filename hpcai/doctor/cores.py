"""The ranks of a node: their placement on caches and NUMA nodes, and their fastest barrier."""

from __future__ import annotations

import statistics
from collections.abc import Iterator, Sequence
from functools import partial

import numpy as np

from hpcai.comm.base import votes
from hpcai.comm.base.domains import Domains, are_interleaved
from hpcai.comm.base.timing import seconds_of
from hpcai.comm.communicator import Communicator
from hpcai.comm.launch import topology
from hpcai.comm.launch.topology import Location
from hpcai.comm.transport.shared_memory import barriers, staging
from hpcai.comm.transport.shared_memory.barriers import BarrierPlan
from hpcai.common.environment import BARRIERS
from hpcai.common.text import counted, format_size
from hpcai.doctor import tuning
from hpcai.doctor.verdicts import Finding

FEW = 4
"""So many ranks of one domain need no tuning: a flat barrier reads three cache lines."""

GROUP_SIZES = (8, 1 << 10, 1 << 16)
"""Bytes of the all-reduces that time the barrier's groups."""

FOLD_SIZES = tuple(1 << k for k in range(7, 14))
"""Bytes of the all-reduces that time the two ways to fold a short array."""

TURNS = 15
"""How often each plan is timed."""

CALLS = 50
"""The calls in one timing."""

GAIN = 0.95
"""A plan replaces the untuned one if it takes at most this fraction of its time."""


def findings(comm: Communicator) -> Iterator[Finding]:
    """Yield the findings on placement and barriers of the first node with shared memory.

    Collective.
    """
    yield from votes.first(comm, _node_findings(comm.split_by_node())) or []


def _node_findings(node: Communicator) -> list[Finding]:
    """Return the findings on the node's first rank, and none on the others. Collective."""
    memory = node.dispatch.memory
    if memory is None:
        return []
    gathered = node.gather_object((topology.location(), memory.numa_node()))
    if not gathered:
        return []
    locations, homes = zip(*gathered, strict=True)
    lines = [("placement", placement(locations, homes, len(topology.numa_nodes())), True)]
    if len(memory.domains) > 1:
        lines.append(("domains", describe_domains(memory.domains), True))
    is_untuned = memory.planned_by == "untuned"
    if node.size > FEW or not is_untuned:
        hint = ": --tune on one node measures" if is_untuned else ""
        text = f"{describe(memory.plan, memory.domains)} ({memory.planned_by}{hint})"
        lines.append(("barrier", text, True))
    return lines


def placement(locations: Sequence[Location], homes: Sequence[int], numa_nodes: int) -> str:
    """Describe where the ranks of a node run.

    homes: the NUMA node of each rank's shared segments, or -1.
    """
    if numa_nodes > 1 and any(location.numa is None for location in locations):
        return (
            f"ranks move between {numa_nodes} NUMA nodes, away from their memory: bind each rank "
            "to its cores"
        )
    caches = {location.cache for location in locations}
    if None in caches:
        text = "ranks are not bound to one last-level cache each"
    else:
        text = counted(len(caches), "last-level cache")
    if numa_nodes <= 1:
        return f"{text}, 1 NUMA node"
    used = {location.numa for location in locations}
    text = f"{text}, {len(used)} of {numa_nodes} NUMA nodes"
    if -1 in homes:
        return text
    remote_ranks = sum(
        home != location.numa for home, location in zip(homes, locations, strict=True)
    )
    if remote_ranks:
        return (
            f"{text}; the shared segments of {counted(remote_ranks, 'rank')} lie on another NUMA "
            "node: check the memory policy (numactl)"
        )
    return f"{text}; each rank's shared segments lie on its own NUMA node"


def describe_domains(domains: Domains) -> str:
    """Describe the domains that a node's collectives follow.

    >>> describe_domains(((0, 1, 2), (3, 4)))
    'collectives follow 2 domains of 3 + 2 ranks'
    """
    sizes = " + ".join(str(len(ranks)) for ranks in domains)
    text = f"collectives follow {len(domains)} domains of {sizes} ranks"
    if are_interleaved(domains):
        return f"{text}; the ranks are interleaved, so sums round differently than in blocks"
    return text


def describe(plan: BarrierPlan, domains: Domains) -> str:
    """Describe a plan as it works on these domains."""
    leaders = len(barriers.tree(plan.groups, domains, caches=()).groups)
    groups = f"a tree with {counted(leaders, 'leader')}" if leaders else "flat"
    by_cache = ", by caches" if plan.groups == "cache" else ""
    limit = format_size(plan.unshared_bytes)
    return f"{groups}{by_cache}; every rank folds arrays up to {limit} whole"


def tune(comm: Communicator) -> int:
    """Time the plans for a node's barrier, print the times, and cache the best. Collective.

    Returns: the number of failures: 1 if the cache cannot be written, else 0.
    """
    domains = comm.layout.domains
    if comm.dispatch.memory is None or (comm.size <= FEW and len(domains) == 1):
        return 0
    caches = comm.allgather_object(topology.location().cache)
    default = barriers.untuned(domains)
    distinct: dict[tuple[int, ...], BarrierPlan] = {}
    for groups in (default.groups, *BARRIERS):
        parents = tuple(barriers.tree(groups, domains, caches).parents)
        distinct.setdefault(parents, default._replace(groups=groups))
    plans = list(distinct.values())
    times = [plan_times(comm, plans, nbytes) for nbytes in GROUP_SIZES]
    # Each plan's time relative to that of the default plan, which is the first.
    ratios = [
        statistics.geometric_mean(row[i] / row[0] for row in times) for i in range(len(plans))
    ]
    best = plans[ratios.index(min(ratios))] if min(ratios) <= GAIN else default

    # Either every rank folds the whole array, or each folds one part.
    fold_plans = [best._replace(unshared_bytes=nbytes) for nbytes in (barriers.SHORT_BYTES, 0)]
    fold_times = [plan_times(comm, fold_plans, nbytes) for nbytes in FOLD_SIZES]
    unshared_s, shared_s = np.transpose(fold_times)
    unshared_s *= GAIN if default.unshared_bytes else 1 / GAIN  # a tie goes to the default
    limit_bytes = staging.best_limit(FOLD_SIZES, list(unshared_s), list(shared_s))
    best = best._replace(unshared_bytes=limit_bytes)
    if comm.rank == 0:
        _print_table("the barrier's groups", [plan.groups for plan in plans], GROUP_SIZES, times)
        _print_table("what a rank folds", ["the whole array", "one part"], FOLD_SIZES, fold_times)
        print(f"\nbarrier: {describe(best, domains)}")
    return tuning.save_to_cache(comm, lambda: barriers.save(best, domains), barriers.key(domains))


def plan_times(comm: Communicator, plans: Sequence[BarrierPlan], nbytes: int) -> list[float]:
    """Return the median seconds of an all-reduce under each plan, interleaved. Collective."""
    memory = comm.dispatch.memory
    call = partial(comm.allreduce, np.zeros(nbytes // 4, np.float32))
    assert memory is not None
    previous = memory.plan
    times = [list[float]() for _ in plans]
    for _ in range(TURNS):
        for plan, samples in zip(plans, times, strict=True):
            memory.follow(plan)
            samples.append(seconds_of(comm, call, CALLS))
    memory.follow(previous)
    return [statistics.median(samples) for samples in times]


def _print_table(
    subject: str, names: Sequence[str], sizes: Sequence[int], times: Sequence[Sequence[float]]
) -> None:
    """Print a Markdown table of `times` in microseconds: a row per size, a column per name."""
    print(f"\nmicroseconds of an all-reduce, by {subject}")
    tuning.print_head(*names)
    for nbytes, row in zip(sizes, times, strict=True):
        tuning.print_row(nbytes, *tuning.microseconds(row, 1))
