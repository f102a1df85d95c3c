"""Counting what schedules would do, without running them: bytes that leave a node, chains of
messages, and work.

So layouts of a thousand nodes can be examined on one core.
"""

from __future__ import annotations

import itertools
from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Mapping
from typing import NamedTuple

from hpcai.comm.algorithms.schedule import (
    Await,
    Check,
    Copy,
    Fetch,
    Fold,
    OnNode,
    Pack,
    Receive,
    Schedule,
    Send,
)
from hpcai.comm.layout import NodeLayout


class Work(NamedTuple):
    """One rank's work in a schedule.

    rounds: its longest chain of messages, if all other ranks do as it does.
    sent_bytes, folded_bytes: the latter includes copies.
    node_calls, node_bytes: its collectives on the node, and the bytes that they pass (see
    `bytes_on_node`).
    opening_bytes: the part of `sent_bytes` that belongs to the opening, which only a node's first
    rank sends.
    """

    rounds: int
    sent_bytes: int
    folded_bytes: int
    node_calls: int
    node_bytes: int
    opening_bytes: int


def work_of(schedule: Schedule) -> Work:
    """Count a rank's work."""
    steps = schedule.steps
    on_node = [step for step in steps if isinstance(step, OnNode)]
    fetches = [step for step in steps if isinstance(step, Fetch)]
    opening = itertools.takewhile(lambda step: not isinstance(step, Check), steps)
    return Work(
        rounds=_own_rounds(schedule),
        sent_bytes=sum(step.span.nbytes for step in steps if isinstance(step, Send)),
        folded_bytes=sum(step.nbytes for step in steps if isinstance(step, Fold | Copy | Pack)),
        node_calls=len(on_node) + len(fetches),
        node_bytes=sum(bytes_on_node(step.kind, step.span.nbytes) for step in on_node)
        + sum(step.nbytes for step in fetches),
        opening_bytes=sum(step.span.nbytes for step in opening if isinstance(step, Send)),
    )


def bytes_on_node(kind: str, nbytes: int) -> int:
    """Return the bytes that a collective on a node passes.

    An all-reduce is a reduce-scatter and an all-gather.
    """
    return 2 * nbytes if kind == "allreduce" else nbytes


def _own_rounds(schedule: Schedule) -> int:
    """Take each message that arrives to have left when this rank started the send that follows the
    receive.
    """
    chain = 0
    chain_when_sent: dict[int, int] = {}
    unpaired = None
    for step in schedule.steps:
        if isinstance(step, Receive):
            chain_when_sent[step.slot] = chain
            unpaired = step.slot
        elif isinstance(step, Send) and unpaired in chain_when_sent:
            chain_when_sent[unpaired] = chain
            unpaired = None
        elif isinstance(step, Await) and step.slot in chain_when_sent:
            chain = max(chain, chain_when_sent.pop(step.slot) + 1)
    return chain


def bytes_leaving(layout: NodeLayout, node: int, schedule_of: Callable[[int], Schedule]) -> int:
    """Return the bytes that the ranks of a node send to other nodes.

    schedule_of: gives a rank's schedule.
    """
    steps = (step for rank in layout.nodes[node] for step in schedule_of(rank).steps)
    return sum(
        step.span.nbytes
        for step in steps
        if isinstance(step, Send) and layout.node_of(step.peer) != node
    )


def longest_chain(schedules: Mapping[int, Schedule]) -> int:
    """Return the length of the longest chain of messages, each of which is sent after the one
    before has arrived.

    schedules: by rank, of all ranks that exchange messages with each other, such as those of one
    rail.
    Raises: ValueError if they wait for a message that none of them sends.
    """
    sent: dict[tuple[int, int], list[int]] = defaultdict(list)
    chains = dict.fromkeys(schedules, 0)

    def replay(rank: int) -> Iterator[tuple[int, int]]:
        """Go through a rank's steps, and yield the pair of ranks whenever its next message has not
        been sent.
        """
        started: dict[int, int] = defaultdict(int)
        awaited: dict[int, tuple[int, int]] = {}
        for step in schedules[rank].steps:
            if isinstance(step, Send):
                sent[rank, step.peer].append(chains[rank])
                if (rank, step.peer) in blocked:
                    ready.append(blocked.pop((rank, step.peer)))
            elif isinstance(step, Receive):
                awaited[step.slot] = step.peer, started[step.peer]
                started[step.peer] += 1
            elif isinstance(step, Await) and step.slot in awaited:
                source, number = awaited.pop(step.slot)
                while len(sent[source, rank]) <= number:
                    yield source, rank
                chains[rank] = max(chains[rank], sent[source, rank][number] + 1)

    blocked: dict[tuple[int, int], Iterator[tuple[int, int]]] = {}
    ready = deque(replay(rank) for rank in schedules)
    while ready:
        running = ready.popleft()
        if (pair := next(running, None)) is not None:
            blocked[pair] = running
    if blocked:
        source, rank = next(iter(blocked))
        raise ValueError(
            f"expected the schedules of all peers, got none in which rank {source} sends what "
            f"rank {rank} awaits"
        )
    return max(chains.values())
