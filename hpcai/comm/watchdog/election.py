"""Which of the waiting ranks reports a stall: the lowest.

A rank asks its nearest lower rank first, which normally waits too. So each rank asks one question
and answers one. Only the lowest waiting rank of a node asks other nodes, again the nearest first.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

from hpcai.comm.base.layout import NodeLayout
from hpcai.comm.watchdog.answers import RankAnswer, waits
from hpcai.comm.watchdog.watch import Watch

LOWER = 8
"""The factor by which the number of lower nodes that are asked grows from round to round."""


def is_lowest(watcher: Watch, would_report: Callable[[dict[str, Any]], bool]) -> bool:
    """Return whether no lower rank waits in a call that it `would_report`."""
    return not any(any(map(would_report, waits(answer))) for answer in lower_answers(watcher))


def lower_answers(watcher: Watch) -> Iterator[RankAnswer]:
    """Yield the answers of the lower ranks, which are asked only as far as these are read."""
    for ranks in _lower_ranks(watcher.layout, watcher.rank):
        yield from watcher.ask(ranks).values()


def _lower_ranks(layout: NodeLayout, rank: int) -> Iterator[list[int]]:
    """Yield all lower ranks, in rounds."""
    own_node, local_rank = layout.locate(rank)
    neighbors = list(layout.nodes[own_node][:local_rank])
    if neighbors:
        yield neighbors[-1:]
    if len(neighbors) > 1:
        yield neighbors[:-1]
    others = [
        ranks for node, ranks in enumerate(layout.nodes) if node != own_node and ranks[0] < rank
    ]
    count = 1
    while others:
        yield [lower for ranks in others[-count:] for lower in ranks if lower < rank]
        del others[-count:]
        count *= LOWER
