"""Collectives with a root, in two levels. They read SOURCE, and write their result to ARRAY.

In a gather or a scatter one rank of each node, its *leader*, sends and receives for the whole node.
Nodes with little data form groups that pass it along a binomial tree, so the root's messages are
few or long. A reduction is folded on each node, and then runs up a binary tree along each rail,
segment by segment.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np

from hpcai.comm.algorithms import opening
from hpcai.comm.algorithms.hierarchical import BYTES_PER_PEER, Place
from hpcai.comm.algorithms.schedule import (
    ARRAY,
    NO_PIECES,
    SOURCE,
    Builder,
    Call,
    ChunkPieces,
    Slots,
    Span,
    piece_table,
)
from hpcai.comm.base import rank_lists, tree
from hpcai.comm.base.layout import NodeLayout
from hpcai.common.integers import ceil_div

GROUP_BYTES = 256 << 10
"""Nodes form groups of at most this many bytes.

For longer messages, forwarding them costs more than the root saves.
"""

WINDOW_BYTES = 8 << 20
"""The longest message of a gather or a scatter, which bounds what a leader holds for others."""

STAGED_PART_BYTES = 1 << 20
"""A scatter's root keeps its own part of up to this size out of its offer, which may be copied.

It fetches a longer one while the other ranks fetch theirs.
"""

RAIL_BYTES = 4 << 10
"""A reduction uses only as many rails as have at least this many bytes each."""


class LeaderRoute(NamedTuple):
    """A leader's place in a gather or a scatter.

    Attributes:
        parent: the next leader toward the root; None for the root.
        nodes: the nodes whose data passes through this leader.
        children: the nodes of each subtree. Their data goes through the first node's leader.
    """

    parent: int | None
    nodes: range
    children: list[range]


class NodeTable:
    """The ranks' parts, node by node.

    If ranks fill the nodes in blocks, that is their order in the root's array.
    """

    def __init__(self, layout: NodeLayout, part_bytes: int):
        self.layout = layout
        self.part_bytes = part_bytes
        self._bounds = [0, *itertools.accumulate(len(ranks) * part_bytes for ranks in layout.nodes)]

    def nbytes(self, nodes: range) -> int:
        """Return the bytes of these nodes."""
        return self._bounds[nodes.stop] - self._bounds[nodes.start]

    def within(self, held: Span, first_node: int, nodes: range) -> Span:
        """Return the bytes of these nodes in a span that begins with `first_node`."""
        return held.at(self.nbytes(range(first_node, nodes.start)), self.nbytes(nodes))

    def route(self, node: int, root: int) -> LeaderRoute:
        """Return the route of a node's leader."""
        everything = range(len(self.layout.nodes))
        root_node = self.layout.node_of(root)
        groups = list(self._groups(everything, root_node))
        if node == root_node:
            return LeaderRoute(None, everything, groups)
        group = next(group for group in groups if node in group)
        parent, children = tree.relatives(node - group.start, len(group))
        subtrees = [group[child : 2 * child - (node - group.start)] for child in children]
        stop = subtrees[-1].stop if subtrees else node + 1
        parent_rank = root if parent is None else self.layout.nodes[group[parent]][0]
        return LeaderRoute(parent_rank, range(node, stop), subtrees)

    def _groups(self, nodes: range, root_node: int) -> Iterator[range]:
        """Halve the nodes until each group is small and lacks the root's node, which is dropped."""
        if root_node not in nodes and (len(nodes) == 1 or self.nbytes(nodes) <= GROUP_BYTES):
            yield nodes
        elif len(nodes) > 1:
            yield from self._groups(nodes[: len(nodes) // 2], root_node)
            yield from self._groups(nodes[len(nodes) // 2 :], root_node)

    def of_root(self, builder: Builder, array: Span) -> Span:
        """Return where the root holds the table: in its array if the order fits, else scratch."""
        return array if self.layout.is_in_blocks else builder.scratch("table", array.nbytes)

    def sort(
        self, builder: Builder, array: Span, held: Span, root_node: int, unpacks: bool
    ) -> None:
        """Copy other nodes' parts from the root's array to its table, or back, if those differ."""
        if held == array:
            return
        parts = ChunkPieces(array, 1, self.layout.size, range(self.layout.size), 0, self.part_bytes)
        for node, ranks in enumerate(self.layout.nodes):
            if node != root_node:
                span = self.within(held, 0, range(node, node + 1))
                slots = Slots(span, itemsize=1, cell_length=self.part_bytes, pitch=self.part_bytes)
                builder.pack_ranks(ranks, parts, slots, unpacks)


def gather(builder: Builder, layout: NodeLayout, rank: int, part_bytes: int, root: int) -> None:
    """Copy every rank's part to the root's array, in the order of the ranks."""
    place = Place(layout, rank)
    table = NodeTable(layout, part_bytes)
    part = Span(SOURCE, 0, part_bytes)
    with opening.compared(builder, place):
        if rank == root:
            _gather_on_root(builder, place, table)
        elif place.node == layout.node_of(root):
            place.fetch(builder, part, NO_PIECES, part_bytes, has_one_reader=True)
        else:
            _gather_on_other_node(builder, place, table, root)
    if rank == root and place.local_size == 1:  # last, so that it overlaps the receives
        builder.copy(Span(ARRAY, 0, 0).at(root * part_bytes, part_bytes), part)


def _gather_on_root(builder: Builder, place: Place, table: NodeTable) -> None:
    """Add the root's steps: fetch its own node's parts, and receive those of the other nodes."""
    layout = place.layout
    part = Span(SOURCE, 0, table.part_bytes)
    array = Span(ARRAY, 0, layout.size * part.nbytes)
    if place.local_size > 1:
        starts = rank_lists.as_array(layout.nodes[place.node]).astype(np.int64) * part.nbytes
        pieces = piece_table(np.arange(place.local_size), 0, ARRAY, starts, part.nbytes)
        place.fetch(builder, part, pieces, part.nbytes, has_one_reader=True)
    held = table.of_root(builder, array)
    _receive_from_children(builder, table, table.route(place.node, place.rank), held)
    table.sort(builder, array, held, place.node, unpacks=True)


def _gather_on_other_node(builder: Builder, place: Place, table: NodeTable, root: int) -> None:
    """Add the steps of a node without the root: its leader collects and sends to the parent."""
    part = Span(SOURCE, 0, table.part_bytes)
    route = table.route(place.node, root)
    assert route.parent is not None
    if place.local_size == 1 and not route.children:
        for window in _windows(part):
            builder.send(route.parent, window)
        return
    is_leader = place.local_rank == 0
    # A leader with children has only one window.
    for window in _windows(Span(ARRAY, 0, table.nbytes(route.nodes))):
        held = builder.scratch("held", window.nbytes if is_leader else 0)
        overlaps = _overlaps(window, place.local_size, part.nbytes)
        starts = held.start + overlaps.in_window
        pieces = piece_table(np.arange(place.local_size), 0, held.buffer, starts, overlaps.nbytes)
        offer = overlaps.of_part(part, place.local_rank)
        longest = min(part.nbytes, window.nbytes)
        place.fetch(builder, offer, pieces if is_leader else NO_PIECES, longest)
        if is_leader:
            _receive_from_children(builder, table, route, held)
            builder.send(route.parent, held)


def _receive_from_children(
    builder: Builder, table: NodeTable, route: LeaderRoute, held: Span
) -> None:
    """Receive each subtree's parts into `held`, which has the parts of all of `route.nodes`."""
    for nodes in route.children:
        for window in _windows(table.within(held, route.nodes.start, nodes)):
            builder.receive(table.layout.nodes[nodes.start][0], window)


def scatter(builder: Builder, layout: NodeLayout, rank: int, part_bytes: int, root: int) -> None:
    """Copy part r of the root's source to rank r."""
    place = Place(layout, rank)
    table = NodeTable(layout, part_bytes)
    root_node, local_root = layout.locate(root)
    array = Span(SOURCE, 0, layout.size * part_bytes)
    with opening.compared(builder, place):
        if place.node != root_node:
            _scatter_on_other_node(builder, place, table, root)
            return
        if rank == root:
            held = table.of_root(builder, array)
            table.sort(builder, array, held, root_node, unpacks=False)
            _send_to_children(builder, table, table.route(root_node, root), held)
        is_long = part_bytes > STAGED_PART_BYTES
        if readers := [other for other in layout.nodes[root_node] if other != root or is_long]:
            offer = array.elements(slice(readers[0], readers[-1] + 1), part_bytes)
            offset = (rank - readers[0]) * part_bytes
            pieces = piece_table(local_root, offset, ARRAY, 0, part_bytes if rank in readers else 0)
            place.fetch(builder, offer if rank == root else offer.at(0, 0), pieces, offer.nbytes)
    if rank not in readers:
        builder.copy(Span(ARRAY, 0, part_bytes), array.at(root * part_bytes, part_bytes))


def _scatter_on_other_node(builder: Builder, place: Place, table: NodeTable, root: int) -> None:
    """Add the steps of a node without the root: its leader receives and passes the parts on."""
    part = Span(ARRAY, 0, table.part_bytes)
    route = table.route(place.node, root)
    assert route.parent is not None
    if place.local_size == 1 and not route.children:
        for window in _windows(part):
            builder.receive(route.parent, window)
        return
    is_leader = place.local_rank == 0
    # A leader with children has only one window.
    for window in _windows(Span(ARRAY, 0, table.nbytes(route.nodes))):
        held = builder.scratch("held", window.nbytes if is_leader else 0)
        if is_leader:
            builder.receive(route.parent, held)
            _send_to_children(builder, table, route, held)
        overlaps = _overlaps(window, place.local_size, part.nbytes)
        target = overlaps.of_part(part, place.local_rank)
        offset = overlaps.in_window[place.local_rank]
        pieces = piece_table(0, offset, ARRAY, target.start, target.nbytes)
        offer_bytes = int(overlaps.nbytes.sum())
        place.fetch(builder, held.at(0, offer_bytes if is_leader else 0), pieces, offer_bytes)


def _send_to_children(builder: Builder, table: NodeTable, route: LeaderRoute, held: Span) -> None:
    """Send each subtree its parts from `held`, which has the parts of all of `route.nodes`."""
    for nodes in reversed(route.children):
        for window in _windows(table.within(held, route.nodes.start, nodes)):
            builder.send(table.layout.nodes[nodes.start][0], window)


class _Overlaps(NamedTuple):
    """For each rank of a node, the bytes of its part that lie in a window.

    Attributes:
        in_part, in_window: where they begin in the part and in the window.
        nbytes: how many they are.
    """

    in_part: np.ndarray
    in_window: np.ndarray
    nbytes: np.ndarray

    def of_part(self, part: Span, local_rank: int) -> Span:
        """Return these bytes of a rank's part."""
        return part.at(int(self.in_part[local_rank]), int(self.nbytes[local_rank]))


def _overlaps(window: Span, ranks: int, part_bytes: int) -> _Overlaps:
    """Return how a window overlaps each of `ranks` adjacent parts, which begin at offset 0."""
    bounds = np.arange(ranks + 1) * part_bytes
    clipped = bounds.clip(window.start, window.stop)
    in_part = (clipped[:-1] - bounds[:-1]).clip(0, part_bytes)
    return _Overlaps(in_part, clipped[:-1] - window.start, np.diff(clipped))


def _windows(span: Span) -> list[Span]:
    """Cut a span into messages of at most WINDOW_BYTES."""
    return span.cut(ceil_div(span.nbytes, WINDOW_BYTES), 1)


def reduce(builder: Builder, layout: NodeLayout, rank: int, call: Call) -> None:
    """Fold all ranks' sources into the root's array.

    On one node the order of the folds is that of an all-reduce.
    """
    # fetching a folded half costs as much as folding it
    rails = 1 if layout.size == 2 else layout.smallest
    if len(layout.nodes) > 1:
        rails = max(1, min(rails, call.array.nbytes // RAIL_BYTES))
    place = Place(layout, rank, rails)
    block_count = max(1, ceil_div(call.array.nbytes, BYTES_PER_PEER * rails))
    with opening.compared(builder, place):
        for number, block in enumerate(call.array.cut(block_count, call.itemsize)):
            _reduce_block(builder, place, call, block, buffer_index=number % 2)


def _reduce_block(
    builder: Builder, place: Place, call: Call, block: Span, buffer_index: int
) -> None:
    """Reduce a block of the array.

    buffer_index: which of two scratch spans takes the sums, while the other is being sent.
    """
    root_node, local_root = place.layout.locate(call.root)
    rail = place.rail
    owners = place.rail_ranks
    part = place.rail_part(block, call.itemsize)
    is_root = place.rank == call.root
    sums = part if is_root else builder.scratch(("sums", buffer_index), part.nbytes)
    source = block._replace(buffer=SOURCE)
    if len(place.layout.nodes) == 1:
        builder.on_node("reduce_scatter", source, call.itemsize, owners, 0, sums, call.divisor)
    else:
        node_sums = source
        if place.local_size > 1:
            node_sums = builder.scratch("node", part.nbytes)
            builder.on_node("reduce_scatter", source, call.itemsize, owners, 0, node_sums)
        if rail is not None:
            _fold_up_tree(builder, rail.ranks, place.node, root_node, call, node_sums, sums)
    if place.node != root_node or (place.rails == 1 and local_root == 0):
        return
    # The root collects the parts that the other rails' ranks have folded.
    length = block.nbytes // call.itemsize
    parts = dict(zip(owners, block.cut(place.rails, call.itemsize), strict=True))
    others = [owner for owner in owners if is_root and owner != local_root]
    starts = [parts[owner].start for owner in others]
    lengths = [parts[owner].nbytes for owner in others]
    pieces = piece_table(others, 0, ARRAY, starts, lengths)
    offer = sums.at(0, 0) if is_root else sums
    place.fetch(builder, offer, pieces, longest=ceil_div(length, place.rails) * call.itemsize)


def _fold_up_tree(
    builder: Builder,
    ranks: Sequence[int],
    node: int,
    root_node: int,
    call: Call,
    local: Span,
    sums: Span,
) -> None:
    """Fold the children's values and this node's into `sums`, and send those to the parent.

    Args:
        ranks: the rail, whose ranks form a binary tree with the rank on `root_node` at the top.
        local: this node's values. A leaf sends them as they are.
    """
    position = (node - root_node) % len(ranks)
    children = [
        ranks[(root_node + child) % len(ranks)]
        for child in (2 * position + 1, 2 * position + 2)
        if child < len(ranks)
    ]
    parent = ranks[(root_node + (position - 1) // 2) % len(ranks)]
    inboxes = [sums, builder.scratch("inbox", sums.nbytes)][: len(children)]
    for child, inbox in zip(children, inboxes, strict=True):
        for segment in builder.segments(inbox, call.itemsize):
            builder.receive(child, segment)
    operands = [builder.segments(span, call.itemsize) for span in (local, *inboxes)]
    for partial_sum, *arrived in zip(*operands, strict=True):
        for segment in arrived:
            is_last = position == 0 and segment is arrived[-1]
            builder.fold(arrived[0], partial_sum, segment, call.divisor if is_last else 1)
            partial_sum = arrived[0]
        if position:
            builder.send(parent, partial_sum)
