"""How the ranks of a node meet: at one flat barrier, or in groups with a leader each.

At a flat barrier each of P ranks reads a cache line of every other rank. With groups only the
leaders do, and the other ranks read one line of their leader, which is near: fewer lines cross
between caches, for one more hop. Likewise every rank may fold all of a short array, or fold one
part for all ranks and pass one more barrier. All plans give the same bytes. The faster plan depends
on the processor, so `python -m hpcai.doctor --tune` measures it.
"""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from hpcai.comm.base import tuning_cache
from hpcai.comm.launch.topology import Location
from hpcai.comm.transport.shared_memory import staging
from hpcai.core.environment import BARRIERS

FILE = "barrier"
"""The name of the cache file with the plans."""

MAX_FLAT_RANKS = 32
"""Untuned, up to this many ranks meet at a flat barrier."""

SHORT_BYTES = 8192
"""Those ranks each fold the full array up to this size (kernels/cpu/node)."""

NO_LEADER = -1
"""The leader of every rank at a flat barrier."""


class BarrierPlan(NamedTuple):
    """How the ranks of a node synchronize.

    Attributes:
        groups: "flat", a leader for each "cache" or "numa" node, or "one" leader.
        unshared_bytes: the size up to which every rank folds the whole array of an all-reduce.
    """

    groups: str
    unshared_bytes: int


def untuned(ranks: int) -> BarrierPlan:
    """Return the plan that applies until the doctor has measured another."""
    return BarrierPlan("flat", SHORT_BYTES) if ranks <= MAX_FLAT_RANKS else BarrierPlan("one", 0)


def plan(ranks: int) -> tuple[BarrierPlan, str]:
    """Return the plan, and the origin of its groups: "$HPCAI_BARRIER", "tuned" or "untuned"."""
    tuned = tuning_cache.read(FILE, _parse).get(staging.key(ranks))
    if setting := os.environ.get("HPCAI_BARRIER"):
        return (tuned or untuned(ranks))._replace(groups=setting), "$HPCAI_BARRIER"
    return (untuned(ranks), "untuned") if tuned is None else (tuned, "tuned")


def leaders(groups: str, locations: Sequence[Location]) -> list[int]:
    """Return each rank's leader: the lowest rank of its group.

    If a rank's group is unknown, the untuned groups apply.

    >>> leaders("cache", [Location(cache, 0) for cache in (0, 8, 0, 8, 16)])
    [0, 1, 0, 1, 4]
    """
    if groups in ("flat", "one"):
        return [NO_LEADER if groups == "flat" else 0] * len(locations)
    names = [getattr(location, groups) for location in locations]
    if None in names:
        return leaders(untuned(len(locations)).groups, locations)
    return [names.index(name) for name in names]


def save(tuned: BarrierPlan, ranks: int) -> str:
    """Add or replace the plan of this machine in the cache; returns the file's path.

    Raises: OSError.
    """
    return str(tuning_cache.write(FILE, {staging.key(ranks): tuned._asdict()}))


def _parse(entry: Mapping[str, Any]) -> BarrierPlan:
    groups = entry["groups"]
    nbytes = entry["unshared_bytes"]
    if groups not in BARRIERS or type(nbytes) is not int or not 0 <= nbytes <= SHORT_BYTES:
        raise ValueError(entry)
    return BarrierPlan(groups, nbytes)
