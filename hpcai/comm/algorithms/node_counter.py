"""Counts what a collective does in a node's shared memory, without running it.

It takes the paths of kernels/cpu/node/node.cpp on an untuned node. A test traces the memory
accesses of the kernels, and compares. Steps with windows or a lag count as ordinary ones.
"""

from __future__ import annotations

import functools
import itertools
from collections import Counter
from typing import NamedTuple

from hpcai.comm.algorithms.schedule import OnNode
from hpcai.comm.base import domains as node_domains
from hpcai.comm.base.domains import Domains
from hpcai.common.integers import ceil_div

SYSTEM_CALL_BYTES = 16 << 10
"""A copy by cross-memory attach must move this many bytes to be worth its system call."""

# The kernels' limits, in bytes unless the name says otherwise.
INLINE = 32
REPORTED = 512
LEADER_BYTES = 16 << 10
SHORT = 8192
SEGMENT = 128 << 10
BARRIER_BYTES = 4096
LONGEST_PIECE = 64 << 10
ATTACH_SCRATCH = 512 << 10
LONGEST_COPY = 16 << 20
FEW_RANKS = 3
MAX_RANKS_TO_FOLD = 16
RANKS_PER_OWNER = 8


class NodeWork(NamedTuple):
    """The work of collectives on a node.

    Attributes:
        barriers: how often the ranks meet.
        flags: the flags that the busiest rank polls, summed over the barriers.
        system_calls: of the busiest rank, to copy from or to other ranks.
        memory_bytes: what all ranks together read from their arrays and write to them. Segments do
            not count, since they stay in the caches.
        crossing_bytes: the data that passes from one NUMA domain to another, without the flags.
    """

    barriers: int = 0
    flags: int = 0
    system_calls: int = 0
    memory_bytes: int = 0
    crossing_bytes: int = 0


def min_staged_bytes(kind: str, ranks: int) -> int:
    """Return the size up to which an array's pieces are too short for a system call each."""
    halves = 2 if kind == "alltoall" else 1  # two ranks each swap half a row
    return ranks * halves * SYSTEM_CALL_BYTES


def suits_attach(kind: str, domains: Domains) -> bool:
    """Return whether long arrays of this kind of call can go by cross-memory attach."""
    if len(domains) > 1:
        return kind == "alltoall"
    return len(domains[0]) <= MAX_RANKS_TO_FOLD or kind in ("allgather", "alltoall")


def allreduce_segment(nbytes: int, domains: Domains, threads: int) -> int:
    """Return the bytes of each thread's segments in an all-reduce of f32 through shared memory."""
    if len(domains) == 1 and len(domains[0]) <= FEW_RANKS:
        return SEGMENT
    return _chain_segment(nbytes // threads, len(domains), widens=False)


@functools.lru_cache(maxsize=64)
def polled_flags(domains: Domains) -> int:
    """Return the most flags that a rank polls at one barrier.

    >>> [polled_flags(node_domains.in_blocks(128, count)) for count in (1, 2, 8)]
    [8, 8, 14]
    """
    if node_domains.is_flat(domains):
        return len(domains[0]) - 1
    parents = node_domains.tree(domains).parents
    polled = Counter(parents)  # each rank's children
    del polled[node_domains.NO_PARENT]
    polled.update(node_domains.order(domains))  # the verdict, which the root has itself
    polled[domains[-1][0]] -= 1
    for previous, domain in itertools.pairwise(domains):
        polled[domain[0]] += parents[previous[0]] != domain[0]
    return max(polled.values())


def count(
    step: OnNode, domains: Domains, is_symmetric: bool = False, widens: bool = False
) -> NodeWork:
    """Count a collective among the ranks of these domains.

    widens: whether it folds 16-bit floats, whose partial sums are f32.

    >>> from hpcai.comm.algorithms.schedule import Span
    >>> step = OnNode("allreduce", Span(0, 0, 1 << 20), 4, range(128), 0)
    >>> count(step, node_domains.in_blocks(128, 8)).crossing_bytes >> 20
    14
    """
    barriers, system_calls = _barriers_and_system_calls(step, domains, is_symmetric, widens)
    ranks = sum(map(len, domains))
    passes = {"allreduce": 2 * ranks, "reduce_scatter": ranks + 1, "alltoall": 2 * (ranks - 1)}
    return NodeWork(
        barriers=barriers,
        flags=barriers * polled_flags(domains),
        system_calls=system_calls,
        memory_bytes=passes.get(step.kind, ranks) * step.nbytes,
        crossing_bytes=_crossing_bytes(step, domains, widens),
    )


def _crossing_bytes(step: OnNode, domains: Domains, widens: bool) -> int:
    nbytes = step.nbytes
    once = (len(domains) - 1) * nbytes
    partial_sums = 2 * once if widens else once
    if step.kind == "allreduce":
        return partial_sums + once
    if step.kind == "reduce_scatter":  # the sums are complete in the last domain
        chunks = zip(step.owners, step.chunks(), strict=True)
        return partial_sums + sum(part.nbytes for rank, part in chunks if rank not in domains[-1])
    if step.kind == "alltoall":
        ranks = sum(map(len, domains))
        return sum(len(domain) * (ranks - len(domain)) for domain in domains) * (nbytes // ranks)
    return once


def _barriers_and_system_calls(
    step: OnNode, domains: Domains, is_symmetric: bool, widens: bool
) -> tuple[int, int]:
    """Choose the path as the kernels do, and count its barriers and system calls."""
    kind = step.kind
    nbytes = step.nbytes
    ranks = sum(map(len, domains))
    is_symmetric = is_symmetric and nbytes > REPORTED
    if not nbytes or (kind == "allreduce" and not is_symmetric and nbytes <= _in_opening(domains)):
        return 1, 0
    has_few_owners = kind == "reduce_scatter" and ranks > RANKS_PER_OWNER * len(step.owners)
    if has_few_owners or (len(domains) > 1 and kind != "alltoall"):
        return _chain_barriers(step, len(domains), widens), 0
    if is_symmetric:
        return 2, 0
    if suits_attach(kind, domains) and nbytes > min_staged_bytes(kind, ranks):
        return 2, _system_calls(step, ranks)
    if kind == "allreduce" and ranks > FEW_RANKS:
        return _chain_barriers(step, 1, widens), 0
    per_round = SEGMENT // ranks if kind in ("reduce_scatter", "alltoall") else SEGMENT
    parts = 1 if kind in ("allreduce", "broadcast") else len(step.owners)
    return ceil_div(nbytes, parts * per_round), 0


def _in_opening(domains: Domains) -> int:
    """Return the bytes of the longest all-reduce that takes a single barrier."""
    if node_domains.is_flat(domains):
        return SHORT
    return max(INLINE, min(REPORTED, LEADER_BYTES // max(map(len, domains))))


def _chain_segment(nbytes: int, domains: int, widens: bool) -> int:
    longest = SEGMENT // (4 if widens else 2)
    segment = BARRIER_BYTES
    while segment < longest and segment**2 * (domains - 1) < BARRIER_BYTES * nbytes:
        segment *= 2
    return segment


def _chain_barriers(step: OnNode, domains: int, widens: bool) -> int:
    nbytes = step.nbytes
    folds = domains if step.kind in ("allreduce", "reduce_scatter") else 0
    relays = not folds or (step.kind == "allreduce" and domains > 1)
    if folds and nbytes <= SHORT:  # one segment, which the domains fold in turns
        return 2 + relays
    return ceil_div(nbytes, _chain_segment(nbytes, domains, widens)) + folds + relays


def _system_calls(step: OnNode, ranks: int) -> int:
    chunk = ceil_div(step.nbytes, len(step.owners))
    if step.kind == "broadcast":  # the root writes a chunk to each rank
        return (ranks - 1) * ceil_div(chunk, LONGEST_COPY)
    if step.kind == "allgather":
        return min(ranks - 1, len(step.owners)) * ceil_div(chunk, LONGEST_COPY)
    piece = LONGEST_PIECE
    if ranks <= MAX_RANKS_TO_FOLD:
        piece = min(piece, ATTACH_SCRATCH // ranks)
    if step.kind == "alltoall":
        chunk //= 2
    ways = 1 if step.kind == "reduce_scatter" else 2
    return ways * (ranks - 1) * ceil_div(chunk, piece)
