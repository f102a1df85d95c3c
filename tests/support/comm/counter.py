"""hpcai's counter of one rank's schedule, and counts over the schedules of several ranks."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Mapping

from hpcai.comm.algorithms.counter import Work, work_of
from hpcai.comm.algorithms.schedule import Await, Receive, Schedule, Send
from hpcai.comm.base.layout import NodeLayout

__all__ = ["Work", "bytes_leaving", "longest_chain", "work_of"]


def bytes_leaving(layout: NodeLayout, node: int, schedule_of: Callable[[int], Schedule]) -> int:
    """Return the bytes that the ranks of a node send to other nodes.

    schedule_of: returns a rank's schedule.
    """
    total = 0
    for rank in layout.nodes[node]:
        for step in schedule_of(rank).steps:
            if isinstance(step, Send) and layout.node_of(step.peer) != node:
                total += step.span.nbytes
    return total


def longest_chain(schedules: Mapping[int, Schedule]) -> int:
    """Return the length of the longest chain of messages in which each waits for the one before.

    Args:
        schedules: by rank, of all ranks that exchange messages with each other, such as a rail.
    Raises: ValueError if they wait for a message that none of them sends.
    """
    # For each (sender, receiver), the length of the sender's chain at each of its sends.
    chains_at_send: dict[tuple[int, int], list[int]] = defaultdict(list)
    chains = dict.fromkeys(schedules, 0)

    def replay(rank: int) -> Iterator[tuple[int, int]]:
        """Step through a rank's schedule; yield (source, rank) while a message is not yet sent."""
        receive_counts: dict[int, int] = defaultdict(int)
        # For each slot with a receive in flight: its source, and its index among that one's sends.
        awaited: dict[int, tuple[int, int]] = {}
        for step in schedules[rank].steps:
            if isinstance(step, Send):
                chains_at_send[rank, step.peer].append(chains[rank])
                if (rank, step.peer) in blocked:
                    ready.append(blocked.pop((rank, step.peer)))
            elif isinstance(step, Receive):
                awaited[step.slot] = step.peer, receive_counts[step.peer]
                receive_counts[step.peer] += 1
            elif isinstance(step, Await) and step.slot in awaited:
                source, message_index = awaited.pop(step.slot)
                while len(chains_at_send[source, rank]) <= message_index:
                    yield source, rank
                chains[rank] = max(chains[rank], chains_at_send[source, rank][message_index] + 1)

    blocked: dict[tuple[int, int], Iterator[tuple[int, int]]] = {}
    ready = deque(replay(rank) for rank in schedules)
    while ready:
        running = ready.popleft()
        pair = next(running, None)
        if pair is not None:
            blocked[pair] = running
    if blocked:
        source, rank = next(iter(blocked))
        raise ValueError(
            f"expected the schedules of all peers, got none in which rank {source} sends what "
            f"rank {rank} awaits"
        )
    return max(chains.values())
