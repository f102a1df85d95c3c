"""Counts what schedules would do, without running them: bytes sent, message chains and folds.

So layouts of a thousand nodes can be examined on one core.
"""

from __future__ import annotations

import itertools
from typing import NamedTuple

from hpcai.comm.algorithms import node_counter
from hpcai.comm.algorithms.node_counter import NodeWork
from hpcai.comm.algorithms.schedule import (
    Await,
    Check,
    Code,
    Copy,
    Fetch,
    Fold,
    OnNode,
    Pack,
    Receive,
    Schedule,
    Send,
)
from hpcai.comm.base.domains import Domains


class Work(NamedTuple):
    """One rank's work in a schedule.

    Attributes:
        rounds: its longest chain of messages, if all other ranks behave as it does.
        sent_bytes: the bytes that it sends.
        folded_bytes: the bytes that it folds or copies.
        node_calls: its collectives on the node.
        node_bytes: the bytes that those move (see `bytes_on_node`).
        opening_bytes: the part of `sent_bytes` that belongs to the opening, which only a node's
            first rank sends.
        encoded_bytes: the bytes of the f32 values that it encodes in a wire format.
        node: what all ranks of its node do in their `OnNode` steps.
    """

    rounds: int
    sent_bytes: int
    folded_bytes: int
    node_calls: int
    node_bytes: int
    opening_bytes: int
    encoded_bytes: int = 0
    node: NodeWork = NodeWork()


def work_of(schedule: Schedule, domains: Domains = ()) -> Work:
    """Count a rank's work. domains: of its node; without them `Work.node` stays empty."""
    steps = schedule.steps
    on_node = [step for step in steps if isinstance(step, OnNode)]
    fetches = [step for step in steps if isinstance(step, Fetch)]
    opening = itertools.takewhile(lambda step: not isinstance(step, Check), steps)
    collective_bytes = sum(bytes_on_node(step.kind, step.nbytes) for step in on_node)
    fetched_bytes = sum(step.nbytes for step in fetches)
    node_counts = [node_counter.count(step, domains) for step in on_node if domains]
    return Work(
        rounds=_count_rounds(schedule),
        sent_bytes=sum(step.span.nbytes for step in steps if isinstance(step, Send)),
        folded_bytes=sum(step.nbytes for step in steps if isinstance(step, Fold | Copy | Pack)),
        node_calls=len(on_node) + len(fetches),
        node_bytes=collective_bytes + fetched_bytes,
        opening_bytes=sum(step.span.nbytes for step in opening if isinstance(step, Send)),
        encoded_bytes=sum(step.nbytes for step in steps if isinstance(step, Code) and step.out),
        node=NodeWork(*map(sum, zip(*node_counts, strict=True))),
    )


def bytes_on_node(kind: str, nbytes: int) -> int:
    """Return the bytes that a collective on a node moves.

    An all-reduce is a reduce-scatter and an all-gather.
    """
    return 2 * nbytes if kind == "allreduce" else nbytes


def _count_rounds(schedule: Schedule) -> int:
    """Estimate the longest chain of messages from one rank's schedule alone.

    The peers' schedules are not known. They are assumed to mirror this one: an incoming message
    left when this rank started the send that follows its receive.
    """
    chain_length = 0
    chain_when_sent: dict[int, int] = {}
    unpaired_receive_slot = None
    for step in schedule.steps:
        if isinstance(step, Receive):
            chain_when_sent[step.slot] = chain_length
            unpaired_receive_slot = step.slot
        elif isinstance(step, Send) and unpaired_receive_slot in chain_when_sent:
            chain_when_sent[unpaired_receive_slot] = chain_length
            unpaired_receive_slot = None
        elif isinstance(step, Await) and step.slot in chain_when_sent:
            chain_length = max(chain_length, chain_when_sent.pop(step.slot) + 1)
    return chain_length
