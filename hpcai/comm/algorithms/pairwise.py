"""All-to-all in two levels.

An all-to-all on the node gives each local rank what the whole node sends to the ranks that it *serves*: those with its local rank
on every node, modulo the size of this node. So a rank gets one message from each node, not one from each rank. Short messages
take log2 N rounds instead, in which they travel in bundles.

Source of these rounds: Bruck et al., IEEE TPDS 8(11), 1997, doi:10.1109/71.642949.
"""

from __future__ import annotations

from collections.abc import Sequence

from hpcai.comm.algorithms.hierarchical import BLOCK_BYTES, Place
from hpcai.comm.algorithms.ring import Arrival, stream
from hpcai.comm.algorithms.schedule import MAX_IN_FLIGHT, Builder, Call, Rail, Span, ceil_div


def alltoall(builder: Builder, place: Place, call: Call, bundled: bool) -> None:
    """Add the all-to-all. bundled: take logarithmic rounds, which needs nodes of equal size."""
    rows = call.array.cut(place.layout.size, 1)
    if place.layout.largest == 1 and not bundled:
        _swap_in_place(builder, place.rank, rows)
        return
    row_bytes = rows[0].nbytes
    width = min(row_bytes, max(1, BLOCK_BYTES // 4 // place.layout.size))  # a block lies in scratch memory three times
    for start in range(0, row_bytes, width):
        _by_node(builder, place, [row.at(start, min(width, row_bytes - start)) for row in rows], bundled)


def _swap_in_place(builder: Builder, rank: int, rows: Sequence[Span]) -> None:
    """Swap a row with each other rank, as in a tournament. A segment arrives in scratch memory, while its place is being sent."""
    longest = min(rows[0].nbytes, builder.pacing.segment_bytes)
    window = min(MAX_IN_FLIGHT // 2, builder.pacing.depth * builder.pacing.segment_bytes // longest)
    peers = [(step - rank) % len(rows) for step in range(len(rows))]
    swaps = [(peer, segment) for peer in peers if peer != rank for segment in builder.segments(rows[peer])]

    def landing(turn: int) -> Span:
        return builder.scratch(("segment", turn % window), longest).at(0, swaps[turn][1].nbytes)

    for ahead in range(len(swaps) + window - 1):
        if ahead < len(swaps):
            peer, segment = swaps[ahead]
            builder.receive(peer, landing(ahead))
            builder.send(peer, segment)
        if (due := ahead - window + 1) >= 0:
            builder.copy(swaps[due][1], landing(due))


def _by_node(builder: Builder, place: Place, rows: Sequence[Span], bundled: bool) -> None:
    nodes = place.layout.nodes
    width = rows[0].nbytes
    outgoing = _collect(builder, place, rows)
    inbox = builder.scratch("incoming", len(rows) * width)
    incoming: list[Span] = []
    for ranks in nodes:
        incoming.append(inbox.at(0, len(ranks) * width))
        inbox = inbox._replace(start=incoming[-1].stop)
    if bundled:
        rail = Rail([ranks[place.local_rank] for ranks in nodes], place.node)
        incoming = _bundled(builder, rail, [outgoing[rank] for rank in rail.ranks])
    else:
        _direct(builder, place, outgoing, incoming)
        incoming[place.node] = outgoing[place.rank]
    for ranks, message in zip(nodes, incoming, strict=True):
        for local_rank, rank in enumerate(ranks):
            builder.copy(rows[rank], message.at(local_rank * width, width))


def _collect(builder: Builder, place: Place, rows: Sequence[Span]) -> dict[int, Span]:
    """Return for each rank that this rank serves its message: the rows for it from all ranks of this node."""
    nodes, size = place.layout.nodes, place.local_size
    width = rows[0].nbytes
    most_served = sum(ceil_div(len(ranks), size) for ranks in nodes)
    table = builder.scratch("table", size * most_served * width)

    def served_by(local_rank: int) -> list[int]:
        return [rank for ranks in nodes for rank in ranks[local_rank::size]]

    def cell(local_rank: int, index: int) -> Span:
        return table.at((local_rank * most_served + index) * width, width)

    for server in range(size):
        for index, rank in enumerate(served_by(server)):
            builder.copy(cell(server, index), rows[rank])
    place.on_node(builder, "alltoall", table)
    messages = builder.scratch("outgoing", table.nbytes).cut(most_served, 1)
    served = served_by(place.local_rank)
    for index in range(len(served)):
        for source in range(size):
            builder.copy(messages[index].at(source * width, width), cell(source, index))
    return dict(zip(served, messages, strict=False))


def _direct(builder: Builder, place: Place, outgoing: dict[int, Span], incoming: Sequence[Span]) -> None:
    """At step s, send to the node s places to the right and receive from the node s places to the left."""
    nodes = place.layout.nodes
    for step in range(1, len(nodes)):
        left = (place.node - step) % len(nodes)
        builder.receive(nodes[left][place.local_rank % len(nodes[left])], incoming[left])
        for rank in nodes[(place.node + step) % len(nodes)][place.local_rank :: place.local_size]:
            builder.send(rank, outgoing[rank])


def _bundled(builder: Builder, rail: Rail, outgoing: Sequence[Span]) -> list[Span]:
    """Move each message by the powers of two of its distance. Return where the message from each position lies."""
    by_distance = [outgoing[(rail.position + distance) % rail.size] for distance in range(rail.size)]
    width = outgoing[0].nbytes
    for hop in (1 << bit for bit in range((rail.size - 1).bit_length())):
        moving = [message for distance, message in enumerate(by_distance) if distance & hop]
        sent = builder.scratch("sent", rail.size * width).at(0, len(moving) * width)
        received = builder.scratch("received", rail.size * width).at(0, sent.nbytes)
        for index, message in enumerate(moving):
            builder.copy(sent.at(index * width, width), message)
        arrivals = [Arrival(segment) for segment in builder.segments(received)]
        stream(builder, rail.peer(hop), builder.segments(sent), rail.peer(-hop), arrivals, builder.pacing.depth)
        for index, message in enumerate(moving):
            builder.copy(message, received.at(index * width, width))
    return [by_distance[(rail.position - position) % rail.size] for position in range(rail.size)]
