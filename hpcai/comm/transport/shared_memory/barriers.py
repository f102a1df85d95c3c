"""How the ranks of a node meet: at one flat barrier, or in a tree.

At a flat barrier each of P ranks reads a cache line of every other rank. In a tree a rank reads
those of a few ranks nearby: fewer lines cross between caches, for more hops. Likewise every rank
may fold all of a short array, or fold one part for all ranks and pass more barriers. All plans give
the same bytes. `python -m hpcai.doctor --tune` measures which is fastest on a processor.
"""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from hpcai.comm.base import domains as node_domains
from hpcai.comm.base import tuning_cache
from hpcai.comm.base.domains import Domains, Tree
from hpcai.comm.transport.shared_memory import staging
from hpcai.common.environment import BARRIERS

FILE = "barrier"
"""The name of the cache file with the plans."""

SHORT_BYTES = 8192
"""At a flat barrier each rank folds the full array up to this size (kernels/cpu/node)."""


class BarrierPlan(NamedTuple):
    """How the ranks of a node synchronize.

    Attributes:
        groups: "flat", or a tree by "cache", by "numa" domain, or of all ranks as "one".
        unshared_bytes: the size up to which every rank folds the whole array of an all-reduce.
    """

    groups: str
    unshared_bytes: int


def untuned(domains: Domains) -> BarrierPlan:
    """Return the plan that applies until the doctor has measured another."""
    if node_domains.is_flat(domains):
        return BarrierPlan("flat", SHORT_BYTES)
    return BarrierPlan("numa", 0)


def key(domains: Domains) -> str:
    """Return the cache's key, which names the ranks, the machine, and the domains if several."""
    suffix = f", {len(domains)} NUMA domains" if len(domains) > 1 else ""
    return staging.key(sum(map(len, domains))) + suffix


def plan(domains: Domains) -> tuple[BarrierPlan, str]:
    """Return the plan, and the origin of its groups: "$HPCAI_BARRIER", "tuned" or "untuned"."""
    tuned = tuning_cache.read(FILE, _parse).get(key(domains))
    if setting := os.environ.get("HPCAI_BARRIER"):
        return (tuned or untuned(domains))._replace(groups=setting), "$HPCAI_BARRIER"
    return (untuned(domains), "untuned") if tuned is None else (tuned, "tuned")


def tree(groups: str, domains: Domains, caches: Sequence[int | None]) -> Tree:
    """Return the tree of a plan's groups. caches: each rank's, as in `topology.Location`.

    >>> tree("cache", ((0, 1, 2, 3),), caches=[0, 0, 2, 2]).parents
    [-1, 0, 0, 2]
    """
    if groups == "flat":
        return Tree()
    if groups == "one":
        return node_domains.tree([tuple(node_domains.order(domains))])
    return node_domains.tree(domains, caches if groups == "cache" else ())


def save(tuned: BarrierPlan, domains: Domains) -> str:
    """Add or replace the plan of this machine in the cache; returns the file's path.

    Raises: OSError.
    """
    return str(tuning_cache.write(FILE, {key(domains): tuned._asdict()}))


def _parse(entry: Mapping[str, Any]) -> BarrierPlan:
    groups = entry["groups"]
    nbytes = entry["unshared_bytes"]
    if groups not in BARRIERS or type(nbytes) is not int or not 0 <= nbytes <= SHORT_BYTES:
        raise ValueError(entry)
    return BarrierPlan(groups, nbytes)
