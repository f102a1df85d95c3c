"""The opening of every call: the ranks compare their calls, and a short array travels along.

The ranks of a node compare first. Then the nodes' first ranks, the *leaders*, exchange digests by
recursive doubling, and tell their nodes the verdict. Peers, tag and the size of the receives depend
on the layout alone. So ranks that make different calls still meet, and no message is too long. If
the number of nodes is no power of two, the first nodes form pairs, in which one acts for both.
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
    ceil_div,
    split,
)

SHORT_BYTES = 256 << 10
"""The most bytes that a message of the opening has besides the digest."""


class Round(NamedTuple):
    """An exchange with another node's leader.

    sent, received: the nodes whose data each message has; empty: no message.
    """

    node: int
    sent: range
    received: range


class Payload(NamedTuple):
    """The data that the leaders exchange.

    whole: where they collect it, right after DIGEST.
    part(nodes): the part of it to which these nodes contribute.
    divisor: None if parts that arrive are copied; else they are folded, and the last fold divides
    by it.
    """

    whole: Span
    part: Callable[[range], Span]
    divisor: int | None = None


def rounds(nodes: int, node: int) -> list[Round]:
    """Return a leader's exchanges. Groups of nodes are ranges, and merge with their neighbors.

    >>> rounds(3, 1)
    [Round(node=0, sent=range(1, 2), received=range(0, 0)), Round(node=0, sent=range(0, 0), received=range(0, 3))]
    """
    power = 1 << (nodes.bit_length() - 1)
    pairs = nodes - power
    nothing = range(0)
    everything = range(nodes)
    is_paired = node < 2 * pairs
    if is_paired and node % 2:
        return [
            Round(node - 1, range(node, node + 1), nothing),
            Round(node - 1, nothing, everything),
        ]

    def node_of(actor: int) -> int:
        return actor + min(actor, pairs)

    def group(actor: int, width: int) -> range:
        first = actor - actor % width
        return range(node_of(first), node_of(first + width))

    actor = node // 2 if is_paired else node - pairs
    widths = [1 << bit for bit in range(power.bit_length() - 1)]
    found = [
        Round(node_of(actor ^ width), group(actor, width), group(actor ^ width, width))
        for width in widths
    ]
    if is_paired:
        return [
            Round(node + 1, nothing, range(node + 1, node + 2)),
            *found,
            Round(node + 1, everything, nothing),
        ]
    return found


def carried_bytes(call: Call, ranks: int) -> int:
    """Return the bytes of the payload if the opening carries the call's array."""
    if call.kind == "alltoall":
        return ranks * call.array.nbytes
    if call.kind == "allgather":
        return ranks * ceil_div(call.length, ranks) * call.itemsize
    return call.length * call.fold_itemsize


def agree(builder: Builder, place: Place) -> None:
    """Compare the calls, and carry nothing."""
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
    """Add a whole all-reduce or reduce-scatter."""
    sums = builder.scratch("payload", carried_bytes(call, place.layout.size))
    builder.copy(sums, call.array)
    place.on_node(builder, "allreduce", sums, call.fold_itemsize)
    _exchange(builder, place, Payload(sums, lambda nodes: sums, call.divisor))
    wanted = (
        slice(0, call.length)
        if call.kind == "allreduce"
        else split(call.length, place.layout.size, place.rank)
    )
    builder.copy(
        call.array.elements(wanted, call.itemsize), sums.elements(wanted, call.fold_itemsize)
    )


def broadcast(builder: Builder, place: Place, call: Call) -> None:
    """Add a whole broadcast."""
    data = builder.scratch("payload", call.array.nbytes)
    root_node, local_root = place.layout.locate(call.root)
    if place.rank == call.root:
        builder.copy(data, call.array)
    if place.node == root_node:
        place.on_node(builder, "broadcast", data, root=local_root)
    elif builder.opens:
        place.on_node(builder, "agree", data.at(0, 0))
    _exchange(
        builder, place, Payload(data, lambda nodes: data if root_node in nodes else data.at(0, 0))
    )
    if place.rank != call.root:
        builder.copy(call.array, data)


def allgather(builder: Builder, place: Place, call: Call) -> None:
    """Add a whole all-gather."""
    size = place.layout.size
    longest = ceil_div(call.length, size)
    own = call.array.elements(split(call.length, size, place.rank), call.itemsize)
    chunks = ChunkPieces(call.array, call.itemsize, size, range(size), 0, longest)
    for ranks, gathered in zip(
        place.layout.nodes, _gather(builder, place, own, longest * call.itemsize), strict=True
    ):
        builder.pack_ranks(
            ranks, chunks, Slots(gathered, call.itemsize, longest, longest), unpacks=True
        )


def alltoall(builder: Builder, place: Place, call: Call) -> None:
    """Add a whole all-to-all: every rank gets all arrays, and takes its rows."""
    size = place.layout.size
    row_bytes = call.array.nbytes // size
    rows = ChunkPieces(call.array, 1, size, range(size), 0, row_bytes)
    for ranks, gathered in zip(
        place.layout.nodes, _gather(builder, place, call.array, call.array.nbytes), strict=True
    ):
        from_own_row = gathered._replace(start=gathered.start + place.rank * row_bytes)
        builder.pack_ranks(
            ranks, rows, Slots(from_own_row, 1, row_bytes, pitch=call.array.nbytes), unpacks=True
        )


def _gather(builder: Builder, place: Place, own: Span, slot_bytes: int) -> list[Span]:
    """Give all ranks every rank's span, in a slot of its own.

    Return for each node the slots of its ranks.
    """
    layout = place.layout
    whole = builder.scratch("payload", layout.size * slot_bytes)
    first_slots = [0, *itertools.accumulate(map(len, layout.nodes))]

    def part(nodes: range) -> Span:
        return whole.elements(slice(first_slots[nodes.start], first_slots[nodes.stop]), slot_bytes)

    of_nodes = [part(range(node, node + 1)) for node in range(len(layout.nodes))]
    builder.copy(of_nodes[place.node].at(place.local_rank * slot_bytes, own.nbytes), own)
    place.on_node(builder, "allgather", of_nodes[place.node])
    _exchange(builder, place, Payload(whole, part))
    return of_nodes


def _exchange(builder: Builder, place: Place, payload: Payload) -> None:
    """Add the leaders' exchanges, the verdict on the node, and the check."""
    if not builder.opens:
        _exchange_data(builder, place, payload)
        return
    nodes = len(place.layout.nodes)
    if place.local_rank == 0:
        for node, sent, received in rounds(nodes, place.node):
            leader = place.layout.nodes[node][0]
            inbox = _message_buffer(builder, "inbox", SHORT_BYTES)
            if received:
                builder.receive(leader, inbox)
            if sent:
                builder.send(leader, _with_digest(builder, payload.part(sent)))
            if received:
                builder.compare(inbox.at(0, DIGEST.nbytes))
                own = payload.part(received)
                _take(
                    builder,
                    payload,
                    own,
                    inbox.at(DIGEST.nbytes, own.nbytes),
                    Round(node, sent, received),
                    nodes,
                )
    if nodes > 1:
        place.on_node(builder, "broadcast", DIGEST._replace(stop=payload.whole.stop))
    builder.check()


def _exchange_data(builder: Builder, place: Place, payload: Payload) -> None:
    """Add the same exchanges without digests, for ranks that have compared their calls."""
    nodes = len(place.layout.nodes)
    if place.local_rank == 0:
        for exchange in rounds(nodes, place.node):
            leader = place.layout.nodes[exchange.node][0]
            if exchange.received:
                own = payload.part(exchange.received)
                arrived = builder.scratch("inbox", payload.whole.nbytes).at(0, own.nbytes)
                builder.receive(leader, arrived)
            if exchange.sent:
                builder.send(leader, payload.part(exchange.sent))
            if exchange.received:
                _take(builder, payload, own, arrived, exchange, nodes)
    place.on_node(builder, "broadcast", payload.whole)


def _take(
    builder: Builder, payload: Payload, own: Span, arrived: Span, exchange: Round, nodes: int
) -> None:
    """Copy or fold the data of a message.

    Both leaders take the lower nodes as the left operand, and so get the same bytes.
    """
    _, sent, received = exchange
    if payload.divisor is None or len(received) == nodes:
        builder.copy(own, arrived)
        return
    divisor = payload.divisor if len(sent) + len(received) == nodes else 1
    if sent and received.start < sent.start:
        builder.fold(own, arrived, own, divisor)
    else:
        builder.fold(own, own, arrived, divisor)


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
