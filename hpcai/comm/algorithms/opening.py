"""The opening of every call: the ranks compare their calls, and a short array travels along.

The ranks of a node compare first. Then the nodes' first ranks, the *leaders*, exchange digests by
recursive doubling, and tell their nodes the verdict. Peers, tag and the size of the receives depend
on the layout alone. So ranks that make different calls still meet, and no message is too long. If
the number of nodes is not a power of two, the first nodes form pairs, in which one acts for both.
"""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Callable, Iterator
from typing import NamedTuple

from hpcai.comm.algorithms.hierarchical import Place
from hpcai.comm.algorithms.schedule import (
    CACHE_LINE,
    DIGEST,
    Builder,
    Call,
    ChunkPieces,
    Slots,
    Span,
    split,
)
from hpcai.common.integers import ceil_div

SHORT_BYTES = 256 << 10
"""The maximum payload of a message of the opening, besides the digest."""


class Round(NamedTuple):
    """An exchange with another node's leader.

    sent, received: the nodes whose data each message has; empty: no message.
    """

    node: int
    sent: range
    received: range


class Payload(NamedTuple):
    """The data that the leaders exchange.

    Attributes:
        span: where they collect it, right after DIGEST.
        part: returns the part of it to which some nodes contribute.
        divisor: None if parts that arrive are copied; else they are folded, and the last fold
            divides by it.
    """

    span: Span
    part: Callable[[range], Span]
    divisor: int | None = None


def rounds(nodes: int, node: int) -> list[Round]:
    """Return a leader's exchanges. Groups of nodes are ranges, and merge with their neighbors.

    >>> for exchange in rounds(3, 1):
    ...     print(exchange)
    Round(node=0, sent=range(1, 2), received=range(0, 0))
    Round(node=0, sent=range(0, 0), received=range(0, 3))
    """
    actor_count = 1 << (nodes.bit_length() - 1)  # the largest power of two up to `nodes`
    pair_count = nodes - actor_count
    nothing = range(0)
    everything = range(nodes)
    is_paired = node < 2 * pair_count
    if is_paired and node % 2:
        # The other node of the pair acts for this one.
        return [
            Round(node - 1, sent=range(node, node + 1), received=nothing),
            Round(node - 1, sent=nothing, received=everything),
        ]

    # The `actor_count` nodes that take part in the recursive doubling are its *actors*.
    def node_of(actor: int) -> int:
        return actor + min(actor, pair_count)

    def group(actor: int, width: int) -> range:
        """Return the nodes of the aligned group of `width` actors that includes this actor."""
        first = actor - actor % width
        return range(node_of(first), node_of(first + width))

    actor = node // 2 if is_paired else node - pair_count
    doubling = []
    for bit in range(actor_count.bit_length() - 1):
        width = 1 << bit
        partner = actor ^ width
        doubling.append(Round(node_of(partner), group(actor, width), group(partner, width)))
    if not is_paired:
        return doubling
    return [
        Round(node + 1, sent=nothing, received=range(node + 1, node + 2)),
        *doubling,
        Round(node + 1, sent=everything, received=nothing),
    ]


def payload_bytes(call: Call, ranks: int) -> int:
    """Return the bytes of the payload if the call's array is sent in the opening."""
    if call.kind == "alltoall":
        return ranks * call.array.nbytes
    if call.kind == "allgather":
        return ranks * ceil_div(call.length, ranks) * call.itemsize
    return call.length * call.fold_itemsize


def agree(builder: Builder, place: Place) -> None:
    """Compare the calls, without a payload."""
    if not builder.opens:
        return
    nothing = builder.scratch("payload", 0)
    place.on_node(builder, "agree", nothing)
    _exchange(builder, place, Payload(nothing, lambda nodes: nothing))


@contextlib.contextmanager
def compared(builder: Builder, place: Place) -> Iterator[None]:
    """Compare the calls for the steps of the body.

    On one node those must all be steps on the node, which compare themselves.
    """
    is_one_node = len(place.layout.nodes) == 1
    if not is_one_node:
        agree(builder, place)
    yield
    if is_one_node:
        builder.check()


def reduce(builder: Builder, place: Place, call: Call) -> None:
    """Add an opening that completes an all-reduce or a reduce-scatter."""
    sums = builder.scratch("payload", payload_bytes(call, place.layout.size))
    builder.copy(sums, call.array)
    place.on_node(builder, "allreduce", sums, call.fold_itemsize)

    def part(nodes: range) -> Span:
        if call.kind == "reduce_scatter" and place.layout.size == 2:
            return sums.cut(2, call.fold_itemsize)[1 - nodes.start]  # the other rank's chunk
        return sums

    _exchange(builder, place, Payload(sums, part, call.divisor))
    if call.kind == "allreduce":
        wanted = slice(0, call.length)
    else:
        wanted = split(call.length, place.layout.size, place.rank)
    result = call.array.elements(wanted, call.itemsize)
    builder.move(result, sums.elements(wanted, call.fold_itemsize))


def broadcast(builder: Builder, place: Place, call: Call) -> None:
    """Add an opening that completes a broadcast."""
    data = builder.scratch("payload", call.array.nbytes)
    root_node, local_root = place.layout.locate(call.root)
    if place.rank == call.root:
        builder.copy(data, call.array)
    if place.node == root_node:
        place.on_node(builder, "broadcast", data, root=local_root)
    elif builder.opens:
        place.on_node(builder, "agree", data.at(0, 0))

    def part(nodes: range) -> Span:
        return data if root_node in nodes else data.at(0, 0)

    _exchange(builder, place, Payload(data, part))
    if place.rank != call.root:
        builder.copy(call.array, data)


def allgather(builder: Builder, place: Place, call: Call) -> None:
    """Add an opening that completes an all-gather."""
    size = place.layout.size
    longest = ceil_div(call.length, size)
    local = call.array.elements(split(call.length, size, place.rank), call.itemsize)
    chunks = ChunkPieces(call.array, call.itemsize, size, range(size), 0, longest)
    by_node = _gather(builder, place, local, longest * call.itemsize)
    for ranks, gathered in zip(place.layout.nodes, by_node, strict=True):
        slots = Slots(gathered, call.itemsize, cell_length=longest, pitch=longest)
        builder.pack_ranks(ranks, chunks, slots, unpacks=True)


def alltoall(builder: Builder, place: Place, call: Call) -> None:
    """Add an opening that completes an all-to-all: every rank gets all arrays, and picks rows."""
    size = place.layout.size
    row_bytes = call.array.nbytes // size
    rows = ChunkPieces(call.array, 1, size, range(size), 0, row_bytes)
    by_node = _gather(builder, place, call.array, call.array.nbytes)
    for ranks, gathered in zip(place.layout.nodes, by_node, strict=True):
        from_local_row = gathered._replace(start=gathered.start + place.rank * row_bytes)
        slots = Slots(from_local_row, itemsize=1, cell_length=row_bytes, pitch=call.array.nbytes)
        builder.pack_ranks(ranks, rows, slots, unpacks=True)


def _gather(builder: Builder, place: Place, local: Span, slot_bytes: int) -> list[Span]:
    """Give all ranks every rank's span, in a slot of its own.

    Returns: for each node the slots of its ranks.
    """
    layout = place.layout
    table = builder.scratch("payload", layout.size * slot_bytes)
    first_slots = [0, *itertools.accumulate(map(len, layout.nodes))]

    def part(nodes: range) -> Span:
        return table.elements(slice(first_slots[nodes.start], first_slots[nodes.stop]), slot_bytes)

    by_node = [part(range(node, node + 1)) for node in range(len(layout.nodes))]
    builder.copy(by_node[place.node].at(place.local_rank * slot_bytes, local.nbytes), local)
    place.on_node(builder, "allgather", by_node[place.node])
    _exchange(builder, place, Payload(table, part))
    return by_node


def _exchange(builder: Builder, place: Place, payload: Payload) -> None:
    """Add the leaders' exchanges, the verdict on the node, and the check."""
    if not builder.opens:
        _exchange_data(builder, place, payload)
        return
    nodes = len(place.layout.nodes)
    if place.local_rank == 0:
        for exchange in rounds(nodes, place.node):
            leader = place.layout.nodes[exchange.node][0]
            inbox = _message_buffer(builder, "inbox", SHORT_BYTES)
            if exchange.received:
                builder.receive(leader, inbox)
            if exchange.sent:
                builder.send(leader, _with_digest(builder, payload.part(exchange.sent)))
            if exchange.received:
                builder.compare(inbox.at(0, DIGEST.nbytes))
                local = payload.part(exchange.received)
                arrived = inbox.at(DIGEST.nbytes, local.nbytes)
                _merge_arrival(builder, payload, local, arrived, exchange, nodes)
    if nodes > 1:
        place.on_node(builder, "broadcast", DIGEST._replace(stop=payload.span.stop))
    builder.check()


def _exchange_data(builder: Builder, place: Place, payload: Payload) -> None:
    """Add the same exchanges without digests, for ranks that have compared their calls."""
    nodes = len(place.layout.nodes)
    if place.local_rank == 0:
        for exchange in rounds(nodes, place.node):
            leader = place.layout.nodes[exchange.node][0]
            if exchange.received:
                local = payload.part(exchange.received)
                arrived = builder.scratch("inbox", payload.span.nbytes).at(0, local.nbytes)
                builder.receive(leader, arrived)
            if exchange.sent:
                builder.send(leader, payload.part(exchange.sent))
            if exchange.received:
                _merge_arrival(builder, payload, local, arrived, exchange, nodes)
    place.on_node(builder, "broadcast", payload.span)


def _merge_arrival(
    builder: Builder, payload: Payload, local: Span, arrived: Span, exchange: Round, nodes: int
) -> None:
    """Copy or fold the data of a message.

    Both leaders take the lower nodes as the left operand, and so get the same bytes.
    """
    _, sent, received = exchange
    if payload.divisor is None or len(received) == nodes:
        builder.copy(local, arrived)
        return
    divisor = payload.divisor if len(sent) + len(received) == nodes else 1
    if sent and received.start < sent.start:
        builder.fold(local, arrived, local, divisor)
    else:
        builder.fold(local, local, arrived, divisor)


def _with_digest(builder: Builder, data: Span) -> Span:
    """Return a span with DIGEST and then the data.

    That takes a copy unless the data follows DIGEST.
    """
    if data.start == DIGEST.stop:
        return DIGEST._replace(stop=data.stop)
    outbox = _message_buffer(builder, "outbox", data.nbytes)
    builder.copy(outbox.at(0, DIGEST.nbytes), DIGEST)
    builder.copy(outbox.at(DIGEST.nbytes, data.nbytes), data)
    return outbox


def _message_buffer(builder: Builder, name: str, nbytes: int) -> Span:
    """Return scratch for a digest and `nbytes` bytes, which begin at a cache line."""
    return builder.scratch(name, CACHE_LINE + nbytes).at(DIGEST.start, DIGEST.nbytes + nbytes)
