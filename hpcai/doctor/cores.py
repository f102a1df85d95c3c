"""Many ranks on a node: where the ranks and their shared memory lie, and the fastest way for them
to meet.
"""

from __future__ import annotations

import statistics
from collections.abc import Iterator, Sequence
from functools import partial

import numpy as np

from hpcai.comm import votes
from hpcai.comm.communicator import Communicator
from hpcai.comm.launch import topology
from hpcai.comm.launch.topology import Location
from hpcai.comm.transport.shared_memory import barriers, staging
from hpcai.comm.transport.shared_memory.barriers import BarrierPlan
from hpcai.core.environment import BARRIERS
from hpcai.core.text import counted
from hpcai.doctor import tuning

FEW = 4
"""Up to this many ranks there is nothing to tune: a flat barrier reads three cache lines."""

GROUP_SIZES, FOLD_SIZES = (8, 1 << 10, 1 << 16), tuple(1 << k for k in range(7, 14))
"""Bytes of the all-reduces on which the groups are timed, and both ways to fold a short array."""

TURNS, CALLS, GAIN = 15, 50, 0.95
"""The turns of each plan, and the calls of a turn.

A plan replaces the untuned one if it takes at most GAIN times as long.
"""


def findings(comm: Communicator) -> Iterator[tuple[str, str, bool]]:
    """Yield the doctor's lines on placement and barriers, of the first node whose ranks share
    memory.

    Collective.
    """
    node = comm.split_by_node()
    lines = []
    if (memory := node._memory) is not None and (
        ranks := node.gather_object((topology.location(), memory.numa_node()))
    ):
        locations, homes = zip(*ranks, strict=True)
        lines.append(("placement", placement(locations, homes, len(topology.numa_nodes())), True))
        if node.size > FEW or memory.planned_by != "untuned":
            hint = ": --tune on one node measures" if memory.planned_by == "untuned" else ""
            lines.append(
                ("barrier", f"{describe(memory.plan, locations)} ({memory.planned_by}{hint})", True)
            )
    yield from votes.first(comm, lines) or []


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
    text = (
        "ranks are not bound to one last-level cache each"
        if None in caches
        else counted(len(caches), "last-level cache")
    )
    if numa_nodes <= 1:
        return f"{text}, 1 NUMA node"
    text = f"{text}, {len({location.numa for location in locations})} of {numa_nodes} NUMA nodes"
    if -1 in homes:
        return text
    if far := sum(home != location.numa for home, location in zip(homes, locations, strict=True)):
        return (
            f"{text}; the shared segments of {counted(far, 'rank')} lie on another NUMA node: "
            "check the memory policy (numactl)"
        )
    return f"{text}; each rank's shared segments lie on its own NUMA node"


def describe(plan: BarrierPlan, locations: Sequence[Location]) -> str:
    """Describe a plan as it works on ranks with these locations."""
    leaders = set(barriers.leaders(plan.groups, locations))
    groups = (
        "flat"
        if barriers.NO_LEADER in leaders
        else f"{counted(len(leaders), 'group')} with a leader"
    )
    return (
        f"{groups}; every rank folds arrays up to {tuning.format_size(plan.unshared_bytes)} whole"
    )


def tune(comm: Communicator) -> int:
    """Time the plans for the barrier of a node, print the times, and cache the best plan.

    Collective.

    Returns the number of failures: 1 if the cache cannot be written, else 0, also if there is
    nothing to tune.
    """
    if comm._memory is None or comm.size <= FEW:
        return 0
    locations = comm.allgather_object(topology.location())
    default = barriers.untuned(comm.size)
    distinct: dict[tuple[int, ...], BarrierPlan] = {}
    for groups in (default.groups, *BARRIERS):
        distinct.setdefault(
            tuple(barriers.leaders(groups, locations)), default._replace(groups=groups)
        )
    plans = list(distinct.values())
    times = [plan_times(comm, plans, nbytes) for nbytes in GROUP_SIZES]
    ratios = [
        statistics.geometric_mean(row[i] / row[0] for row in times) for i in range(len(plans))
    ]
    best = plans[ratios.index(min(ratios))] if min(ratios) <= GAIN else default

    ways = [best._replace(unshared_bytes=nbytes) for nbytes in (barriers.SHORT_BYTES, 0)]
    fold_times = [plan_times(comm, ways, nbytes) for nbytes in FOLD_SIZES]
    whole, shared = np.transpose(fold_times)
    whole *= GAIN if default.unshared_bytes else 1 / GAIN
    best = best._replace(unshared_bytes=staging.best_limit(FOLD_SIZES, list(whole), list(shared)))
    if comm.rank == 0:
        _show("the barrier's groups", [plan.groups for plan in plans], GROUP_SIZES, times)
        _show("what a rank folds", ["the whole array", "one part"], FOLD_SIZES, fold_times)
        print(f"\nbarrier: {describe(best, locations)}")
    return tuning.save_to_cache(
        comm, lambda: barriers.save(best, comm.size), staging.key(comm.size)
    )


def plan_times(comm: Communicator, plans: Sequence[BarrierPlan], nbytes: int) -> list[float]:
    """Return the median seconds of an all-reduce under each plan; the plans take turns. Collective."""
    memory = comm._memory
    call = partial(comm.allreduce, np.zeros(nbytes // 4, np.float32))
    assert memory is not None
    previous = memory.plan
    times = [list[float]() for _ in plans]
    for _ in range(TURNS):
        for plan, samples in zip(plans, times, strict=True):
            memory.follow(plan)
            samples.append(tuning.seconds_of(comm, call, CALLS))
    memory.follow(previous)
    return [statistics.median(samples) for samples in times]


def _show(
    subject: str, names: Sequence[str], sizes: Sequence[int], times: Sequence[Sequence[float]]
) -> None:
    print(
        "\n"
        f"microseconds of an all-reduce, by {subject}\n"
        "\n"
        f"| bytes | {' | '.join(names)} |\n"
        f"|{'---|' * (len(names) + 1)}"
    )
    for nbytes, row in zip(sizes, times, strict=True):
        print(
            f"| {tuning.format_size(nbytes)} | "
            f"{' | '.join(f'{1e6 * seconds:,.1f}' for seconds in row)} |"
        )
