"""All-to-all in two levels.

An all-to-all on the node gives each local rank what the whole node sends to the ranks that it
*serves*: those with its local rank on every node, modulo the size of this node. So a rank gets one
message from each node, not one from each rank. Short messages take log2 N rounds instead, in which
they travel in bundles.

Source of these rounds: Bruck et al., IEEE TPDS 8(11), 1997, doi:10.1109/71.642949.
"""

from __future__ import annotations

import itertools
from collections.abc import Sequence

from hpcai.comm.algorithms.hierarchical import BLOCK_BYTES, Place
from hpcai.comm.algorithms.ring import Arrival, stream
from hpcai.comm.algorithms.schedule import (
    MAX_IN_FLIGHT,
    SOURCE,
    Builder,
    Call,
    ChunkPieces,
    Rail,
    Slots,
    Span,
)

BLOCK_COPIES = 4
"""How many copies of a block lie in scratch memory at most.

They are the table, the outgoing messages, and the incoming ones or the sent and received bundles.
"""


def alltoall(builder: Builder, place: Place, call: Call, bundled: bool) -> None:
    """Add the steps of an all-to-all, whose array has a row for each rank.

    bundled: use Bruck's log2 N rounds, which needs nodes of equal size.
    """
    size = place.layout.size
    has_one_rank_per_node = place.layout.largest == 1
    if has_one_rank_per_node and not bundled:
        if call.array.nbytes <= builder.pacing.block_bytes:
            _send_from_copy(builder, Rail(range(size), place.rank), call.array)
        else:
            _swap(builder, place.rank, call.array.cut(size, 1), call.has_source)
        return
    # Exchange the same piece of every row at a time, so that scratch memory stays bounded.
    row_bytes = call.array.nbytes // size
    scratch_limit = builder.pacing.block_bytes or BLOCK_BYTES
    piece_bytes = min(row_bytes, max(1, scratch_limit // BLOCK_COPIES // size))
    for offset in range(0, row_bytes, piece_bytes):
        length = min(piece_bytes, row_bytes - offset)
        rows = ChunkPieces(call.array, 1, size, range(size), offset, length)
        _by_node(builder, place, rows, bundled)


def _send_from_copy(builder: Builder, rail: Rail, array: Span) -> None:
    """Send the rows from a copy of the array, and receive them in place.

    A GPU then copies once, and its host waits once.
    """
    copy = builder.scratch("outgoing", array.nbytes)
    builder.copy(copy, array)
    outgoing = copy.cut(rail.size, 1)
    incoming = array.cut(rail.size, 1)
    for distance in range(1, rail.size):
        source = rail.peer(-distance)
        to = rail.peer(distance)
        receives = builder.copies(incoming[source])
        sends = builder.copies(outgoing[to])
        for received, sent in zip(receives, sends, strict=True):
            builder.receive(source, received)
            builder.send(to, sent)


def _swap(builder: Builder, rank: int, rows: Sequence[Span], has_source: bool) -> None:
    """Swap a row with each other rank, as in a tournament.

    Without a source, a segment arrives in scratch memory, while its place is being sent.
    """
    buffer_bytes = min(rows[0].nbytes, builder.pacing.segment_bytes)
    bytes_in_flight = builder.pacing.depth * builder.pacing.segment_bytes
    # The number of swaps in flight, each of which takes two slots: a send and a receive.
    window = min(MAX_IN_FLIGHT // 2, bytes_in_flight // buffer_bytes)
    swaps: list[tuple[int, Span]] = []
    for step in range(len(rows)):
        peer = (step - rank) % len(rows)
        if peer != rank:
            swaps += [(peer, segment) for segment in builder.segments(rows[peer])]

    def receive_buffer(index: int) -> Span:
        _, segment = swaps[index]
        if has_source:
            return segment
        return builder.scratch(("segment", index % window), buffer_bytes).at(0, segment.nbytes)

    for start_index in range(len(swaps) + window - 1):
        if start_index < len(swaps):
            peer, segment = swaps[start_index]
            builder.receive(peer, receive_buffer(start_index))
            builder.send(peer, segment._replace(buffer=SOURCE) if has_source else segment)
        finish_index = start_index - window + 1
        if finish_index >= 0:
            _, segment = swaps[finish_index]
            builder.copy(segment, receive_buffer(finish_index))


def _by_node(builder: Builder, place: Place, rows: ChunkPieces, bundled: bool) -> None:
    """Add the all-to-all of a piece of each row, with one message from each node to a rank."""
    nodes = place.layout.nodes
    piece_bytes = rows.length
    messages, outgoing = _collect(builder, place, rows)
    if bundled:
        rail = Rail([ranks[place.local_rank] for ranks in nodes], place.node)
        incoming = _bundled(builder, rail, messages)
    else:
        inbox = builder.scratch("incoming", place.layout.size * piece_bytes)
        bounds = itertools.pairwise([0, *itertools.accumulate(map(len, nodes))])
        incoming = [inbox.elements(slice(start, stop), piece_bytes) for start, stop in bounds]
        _direct(builder, place, outgoing, incoming)
        incoming[place.node] = outgoing[place.rank]
    for ranks, message in zip(nodes, incoming, strict=True):
        builder.pack_ranks(ranks, rows, Slots(message, 1, piece_bytes, piece_bytes), unpacks=True)


def _collect(builder: Builder, place: Place, rows: ChunkPieces) -> tuple[Span, dict[int, Span]]:
    """Make the message for each rank that this rank serves, from the rows of this node's ranks.

    The ranks of each node form groups, in which local rank i serves member i. The table has a row
    for each local rank and a column for each group.

    Returns: all messages, from that for this node on, around the ring; and each of them by its
        rank.
    """
    size = place.local_size
    piece_bytes = rows.length
    nodes = [*place.layout.nodes[place.node :], *place.layout.nodes[: place.node]]
    groups = [
        ranks[start : start + size] for ranks in nodes for start in range(0, len(ranks), size)
    ]
    table = builder.scratch("table", size * len(groups) * piece_bytes)
    for column, group in enumerate(groups):
        from_column = table._replace(start=table.start + column * piece_bytes)
        builder.pack_ranks(
            group, rows, Slots(from_column, 1, piece_bytes, pitch=len(groups) * piece_bytes)
        )
    place.on_node(builder, "alltoall", table)
    messages = builder.scratch("outgoing", table.nbytes)
    outgoing = {}
    columns = messages.cut(len(groups), 1)
    for column, (group, message) in enumerate(zip(groups, columns, strict=True)):
        if place.local_rank < len(group):
            pieces = ChunkPieces(table, 1, size, range(size), column * piece_bytes, piece_bytes)
            builder.pack(pieces, Slots(message, 1, piece_bytes, piece_bytes))
            outgoing[group[place.local_rank]] = message
    return messages, outgoing


def _direct(
    builder: Builder, place: Place, outgoing: dict[int, Span], incoming: Sequence[Span]
) -> None:
    """At step s, send to the node s places to the right, and receive from s places to the left.

    Args:
        outgoing: the message for each rank that this rank serves.
        incoming: where the message from each node is received.
    """
    nodes = place.layout.nodes
    for step in range(1, len(nodes)):
        left = (place.node - step) % len(nodes)
        right = (place.node + step) % len(nodes)
        server = nodes[left][place.local_rank % len(nodes[left])]
        builder.receive(server, incoming[left])
        for rank in nodes[right][place.local_rank :: place.local_size]:
            builder.send(rank, outgoing[rank])


def _bundled(builder: Builder, rail: Rail, by_distance: Span) -> list[Span]:
    """Add Bruck's rounds: in round k, messages whose distance has bit k move 2**k places right.

    Args:
        by_distance: a message for each position of the rail, from this rank's on, around the ring.
    Returns: where the message from each position lies afterwards.
    """
    piece_bytes = by_distance.nbytes // rail.size
    for bit in range((rail.size - 1).bit_length()):
        hop = 1 << bit
        periods, rest = divmod(rail.size, 2 * hop)
        count = periods * hop + max(0, rest - hop)  # of the distances that have this bit
        from_hop = by_distance._replace(start=by_distance.start + hop * piece_bytes)
        moving = Slots(from_hop, piece_bytes, cell_length=hop, pitch=2 * hop)
        sent = builder.scratch("sent", by_distance.nbytes).at(0, count * piece_bytes)
        received = builder.scratch("received", by_distance.nbytes).at(0, sent.nbytes)
        builder.pack(ChunkPieces(sent, piece_bytes, 1, range(1), 0, count), moving, unpacks=True)
        arrivals = [Arrival(segment) for segment in builder.segments(received)]
        outgoing = builder.segments(sent)
        stream(builder, rail.peer(hop), outgoing, rail.peer(-hop), arrivals, builder.pacing.depth)
        builder.pack(ChunkPieces(received, piece_bytes, 1, range(1), 0, count), moving)
    return [
        by_distance.at((rail.position - position) % rail.size * piece_bytes, piece_bytes)
        for position in range(rail.size)
    ]
