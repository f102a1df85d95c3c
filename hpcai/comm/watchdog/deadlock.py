"""Finds ranks that wait for each other, so that no longer timeout can help.

Each rank's answer names the call without which its program cannot go on. A message waits for its
peer, and a collective for the members that have not begun it. A cycle of these waits is a deadlock.
If a wait is in another library's code, hpcai cannot see what it is for, and only suspects one.
"""

from __future__ import annotations

import graphlib
import itertools
from collections import defaultdict
from collections.abc import Hashable, Mapping
from typing import Any

from hpcai.comm.watchdog import foreign_waits
from hpcai.comm.watchdog.answers import RankAnswer, detail, waits
from hpcai.comm.watchdog.stacks import GROUP_MAKERS
from hpcai.common.text import counted

SHOWN_RANKS = 6
"""How many ranks of a cycle are named, so that a cycle of thousands is still one short line."""

SUSPICION = "hpcai suspects a deadlock"
CURE = "Make all ranks reach the same calls in the same order"


def verdict(answers: Mapping[int, RankAnswer]) -> str:
    """Return the sentences on a deadlock; empty without one. answers: those of all ranks."""
    blocked = {
        rank: call
        for rank, answer in answers.items()
        for call in waits(answer)
        if call.get("blocks")
    }
    if cycle := _cycle(answers, blocked):
        calls = [blocked[rank] for rank in cycle]
        # The two ends of a long transfer wait for each other too, but will finish. The messages
        # that make a group are short, so they excuse no cycle.
        has_message = any("peer" in call and call["text"] not in GROUP_MAKERS for call in calls)
        unless = ", unless a long message is still in transit" if has_message else ""
        claim = SUSPICION if any(c.get("is_suspected") for c in calls) else "This is a deadlock"
        return f"{claim}{unless}: {_describe(cycle)}. {CURE}"

    # For whom a rank waits in another library is not known, so no cycle can show. A suspicion
    # needs every rank to wait: one that works, or is silent, could be the cause instead.
    foreign = [detail(answers[rank], "foreign") for rank in answers.keys() - blocked.keys()]
    # If all ranks wait in hpcai, the missing cycle means that some wait can still end.
    if not foreign or not all(foreign):
        return ""
    if any(text.startswith(foreign_waits.MPI4PY) for text in foreign):
        return (
            f"{SUSPICION}: all ranks seem to wait. But mpi4py may wait for a long message, "
            f"another thread or another program. {CURE}{foreign_waits.mpi4py_advice}"
        )
    # Ranks that all wait in PyTorch's `new_group` may only be slow to connect.
    return f"{SUSPICION}: all ranks seem to wait. {CURE}" if blocked else ""


def _cycle(answers: Mapping[int, RankAnswer], blocked: Mapping[int, Any]) -> list[int]:
    """Return ranks of which each waits for the next, and the last for the first; else none.

    Collectives are vertices too, so that the graph grows only linearly with the ranks. Such a
    vertex is (the communicator's path, the call's number), and waits for the members that have
    begun fewer calls. Only blocked ranks get edges, since any other rank may still arrive.
    """
    awaited = defaultdict[Hashable, list[Hashable]](list)
    numbers_by_path = defaultdict[str, set[int]](set)
    for rank, call in blocked.items():
        if "peer" in call:
            awaited[rank].append(call["peer"])
        elif "number" in call:
            path = str(call["path"])
            awaited[rank].append((path, call["number"]))
            numbers_by_path[path].add(call["number"])
    for rank in blocked:
        for path, begun in (detail(answers[rank], "begun") or {}).items():
            for number in numbers_by_path[path]:
                if begun < number:
                    awaited[path, number].append(rank)
    try:
        graphlib.TopologicalSorter(awaited).prepare()
    except graphlib.CycleError as error:
        # graphlib lists the cycle backward, and repeats its first vertex at the end.
        ranks = [vertex for vertex in error.args[1][:0:-1] if isinstance(vertex, int)]
        # From the lowest rank, so that every report words a cycle in the same way.
        first = ranks.index(min(ranks))
        return ranks[first:] + ranks[:first]
    return []


def _describe(cycle: list[int]) -> str:
    pairs = list(itertools.pairwise([*cycle, cycle[0]]))[:SHOWN_RANKS]
    text = ", ".join(f"rank {rank} waits for rank {awaited}" for rank, awaited in pairs)
    if len(cycle) > SHOWN_RANKS:
        text += f", and so on in a cycle of {counted(len(cycle), 'rank')}"
    return text
