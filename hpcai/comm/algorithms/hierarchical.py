"""Long collectives in two levels: shared memory on each node, messages along *rails* between them.

With ring.py along the rails, this is the ring all-reduce that long arrays take by default.

A rail consists of the same local rank of every node. Each of R rails handles 1/R of the data, so an
element crosses a node's link about twice in an all-reduce and once in the other collectives,
whatever the number of ranks on a node. There are at most as many rails as the smallest node has
ranks. If their messages would be short there are fewer, spread over the NUMA domains. With one rank
on every node only the rail is left.

On a fast fabric the node's work takes as long as the rails', so the two overlap (columns.py).

To *fold* is to reduce elementwise, and to *spread* is to copy the rails' results to all ranks of a
node. A long array is worked on in *blocks*. A rail cuts its part of a block into a *chunk* for each
node, and the same chunk of all rails is a *column*. To *widen* is to turn 16-bit floats into f32.

Source: the two-level scheme of Jia et al., arXiv:1807.11205, with reduce-scatter and all-gather in
    place of its master rank.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Sequence
from typing import Protocol

import numpy as np

from hpcai.comm.algorithms import node_counter, ring, running_chain, to_owners
from hpcai.comm.algorithms.columns import ChunkGrid, NodeSide
from hpcai.comm.algorithms.schedule import (
    Builder,
    Call,
    ChunkPieces,
    Fetch,
    Pack,
    Rail,
    Slots,
    Span,
    packs_of_ranks,
    split,
)
from hpcai.comm.base.layout import NodeLayout
from hpcai.common.integers import ceil_div
from hpcai.common.xp import Array

BYTES_PER_PEER = 1 << 20
"""The largest chunk in a block of an all-reduce, so that it is still cached for the second lap."""

BLOCK_BYTES = 32 << 20
"""The longest block that passes through scratch memory."""

SHORTEST_WINDOW = 3 / 16
"""Where each rail sums its own part of a column, that part has this share of `column_bytes`.

A shorter part would keep too few of the rank's threads busy.
"""

# Up to both sizes, two copies through shared segments are faster than a system call for each piece
# of a `Fetch`.
SHORT_PIECE_BYTES = 32 << 10
SHORT_OFFER_BYTES = 8 << 20


class RailAlgorithm(Protocol):
    """The collectives along one rail, which ring.py and halving.py implement.

    Given a `node`, they make the node sum each chunk before its first use, and spread each result.
    """

    def column_count(self, nodes: int) -> int:
        """Return in how many parts a node sums or spreads, at least.

        `Place.node_side` needs it to tell whether a column is long enough for overlap to pay.
        """

    def reduce_scatter(
        self,
        builder: Builder,
        rail: Rail,
        call: Call,
        chunks: Sequence[Span],
        node: NodeSide | None = None,
    ) -> None:
        """Leave position c with the fold of chunk c."""

    def allgather(
        self,
        builder: Builder,
        rail: Rail,
        call: Call,
        chunks: Sequence[Span],
        node: NodeSide | None = None,
    ) -> None:
        """Copy chunk c from position c to all."""

    def allreduce(
        self,
        builder: Builder,
        rail: Rail,
        call: Call,
        chunks: Sequence[Span],
        results: Sequence[Span],
        node: NodeSide | None = None,
    ) -> None:
        """Fold the chunks, and leave all ranks with the results."""

    def broadcast(self, builder: Builder, rail: Rail, span: Span, root: int) -> None:
        """Copy the span from position `root` to all."""


def short_offer_bytes(parts: int) -> int:
    """Return the largest offer of `parts` pieces that is staged through shared segments.

    Beyond it, cross-memory attach saves more by its single copy than its system calls cost.
    """
    return min(SHORT_PIECE_BYTES * parts, SHORT_OFFER_BYTES)


class Place:
    """A rank in a layout, and the number of rails that a call uses.

    Attributes:
        rail_ranks: the local rank of each rail.
        rail_index: the number of this rank's rail; None if it is on none.
    """

    def __init__(self, layout: NodeLayout, rank: int, rails: int = 1):
        self.layout = layout
        self.rank = rank
        self.rails = rails
        self.node, self.local_rank = layout.locate(rank)
        self.local_size = len(layout.nodes[self.node])
        self.rail_ranks = layout.rail_ranks(rails)
        is_on_rail = self.local_rank in self.rail_ranks
        self.rail_index = self.rail_ranks.index(self.local_rank) if is_on_rail else None

    @property
    def rail(self) -> Rail | None:
        """This rank's rail; None if it is on none, as when its node has more ranks than rails."""
        if self.rail_index is None:
            return None
        return Rail([ranks[self.local_rank] for ranks in self.layout.nodes], self.node)

    @property
    def followed_rail(self) -> Rail:
        """This rank's rail, or else the first, whose steps it then takes with empty chunks.

        The node's collectives lie between a rail's steps, and all its ranks must join them.
        """
        return self.rail or Rail([ranks[0] for ranks in self.layout.nodes], self.node)

    def node_side(
        self, builder: Builder, nbytes: int, rail_algorithm: RailAlgorithm
    ) -> NodeSide | None:
        """Return what overlaps the node's work on so many bytes; None where that does not pay.

        Each column costs the node a barrier, so short ones are not worth it. The answer depends on
        the layout and not on this node, since all rails must cut their messages alike.
        """
        layout = self.layout
        pacing = builder.pacing
        shortest: float = pacing.column_bytes
        # With cross-memory attach each rail sums its own part of a column; see SHORTEST_WINDOW.
        if node_counter.suits_attach("reduce_scatter", layout.domains):
            # With few rails the factor is below 1, but a column must still pay for its barrier.
            shortest *= max(1, self.rails * SHORTEST_WINDOW)
        column_bytes = nbytes / rail_algorithm.column_count(len(layout.nodes))
        # Nothing overlaps if the executor stops its messages during a node's step, if no node has
        # ranks to sum, or if the cores themselves move the messages (`column_bytes` is 0).
        if pacing.overlaps and layout.largest > 1 and 0 < shortest <= column_bytes:
            return NodeSide(builder, self.rail_ranks, self.rail_index, self.local_size == 1)
        return None

    def on_node(
        self,
        builder: Builder,
        kind: str,
        span: Span,
        itemsize: int = 1,
        owners: Sequence[int] = (),
        root: int = 0,
    ) -> None:
        """Add a collective among the node's ranks, if it has several.

        owners: the local ranks that own a chunk; by default all.
        """
        # A rank that is alone on its node has no shared memory, and nothing to exchange.
        if self.local_size > 1:
            builder.on_node(kind, span, itemsize, owners or range(self.local_size), root)

    def fetch(
        self,
        builder: Builder,
        offer: Span,
        pieces: Array,
        longest: int,
        parts: int = 1,
        has_one_reader: bool = False,
    ) -> None:
        """Add a `Fetch`, or its copies if the rank is alone on its node.

        Args:
            offer, pieces, longest, has_one_reader: as for `Fetch`.
            parts: the number of pieces into which an offer is cut.
        """
        if self.local_size > 1:
            is_short = longest <= short_offer_bytes(parts)
            builder.fetch(Fetch(offer, pieces, longest, is_short, has_one_reader))
            return
        for _local_rank, offset, buffer, start, nbytes in pieces.tolist():
            builder.copy(Span(buffer, start, start + nbytes), offer.at(offset, nbytes))

    def reduce_to_rails(
        self, builder: Builder, span: Span, itemsize: int, divisor: int = 1
    ) -> None:
        """Leave the rank of each rail with its part of the span, folded over the node.

        Only the sum then crosses the network, so the traffic does not grow with a node's ranks.
        """
        if self.local_size > 1:
            builder.on_node("reduce_scatter", span, itemsize, self.rail_ranks, 0, divisor=divisor)

    def spread(self, builder: Builder, span: Span, itemsize: int) -> None:
        """Copy each rail's part of the span to all ranks of the node.

        So each result enters a node once, however many ranks need it.
        """
        self.on_node(builder, "allgather", span, itemsize, self.rail_ranks)

    def rail_part(self, span: Span, itemsize: int) -> Span:
        """Return the part of the span that this rank's rail handles; empty without a rail.

        The builder drops steps on empty spans, so ranks on no rail can run the same code.
        """
        if self.rail_index is None:
            return span.at(0, 0)
        part = split(span.nbytes // itemsize, self.rails, self.rail_index)
        return span.elements(part, itemsize)


def allreduce(builder: Builder, place: Place, call: Call, rail_algorithm: RailAlgorithm) -> None:
    """Reduce on the node, all-reduce along the rails, and all-gather on the node.

    The node works column by column where that pays. Otherwise it spreads the block before, and sums
    the next, while the last messages of a block travel.
    """
    sends_16_bits = to_owners.serves(place.layout, call)
    node_divisor = _node_divisor(place, call)
    nodes = len(place.layout.nodes)
    rail = place.followed_rail
    # A GPU's pacing asks for longer blocks, since each block costs it launches and waits.
    block_bytes = max(_block_bytes(place, call), builder.pacing.block_bytes)
    node = place.node_side(builder, min(call.array.nbytes, block_bytes), rail_algorithm)
    block_count = ceil_div(call.length * call.fold_itemsize, block_bytes)
    blocks = call.array.cut(block_count, call.itemsize)

    def add_block(block: Span) -> None:
        sums = block
        # Sums on the node and in a ring need f32. to_owners widens by itself, so a rank that is
        # alone on its node skips this copy.
        if call.widens and (place.local_size > 1 or not sends_16_bits):
            longest_block = ceil_div(call.length, block_count)
            as_f32 = builder.scratch("block", longest_block * call.fold_itemsize)
            sums = as_f32.at(0, 2 * block.nbytes)  # an f32 for each 16-bit float
            builder.copy(sums, block)
        if node is None or sends_16_bits:  # to_owners sends all chunks at once
            place.reduce_to_rails(builder, sums, call.fold_itemsize, node_divisor)
        if node is not None:
            node.summed = ChunkGrid.even(sums, call.fold_itemsize, place.rails, nodes)
            node.gathered = ChunkGrid.even(block, call.itemsize, place.rails, nodes)
        elif place.rail_index is None:
            # Without columns no collective of the node lies between the rail's steps.
            return
        own_part = place.rail_part(block, call.itemsize)
        results = own_part.cut(nodes, call.itemsize)
        if sends_16_bits:
            # Round the node's sums, so that they travel as 16 bits. A lone rank has not widened.
            if sums != block:
                builder.copy(own_part, place.rail_part(sums, call.fold_itemsize))
            to_owners.reduce_scatter(builder, rail, results, call.divisor // node_divisor)
            rail_algorithm.allgather(builder, rail, call, results, node)
        else:
            chunks = place.rail_part(sums, call.fold_itemsize).cut(nodes, call.fold_itemsize)
            rail_algorithm.allreduce(builder, rail, call, chunks, results, node)

    # Otherwise a node's chain of NUMA domains would fill and drain for every step.
    with running_chain.throughout(builder, place.layout):
        for index, block in enumerate(blocks):
            add_block(block)
            if index and node is None:
                place.spread(builder, blocks[index - 1], call.itemsize)
        if node is None:
            place.spread(builder, blocks[-1], call.itemsize)
        else:
            node.finish()


def _block_bytes(place: Place, call: Call) -> int:
    """Return the longest block of an all-reduce.

    Blocks keep the data in the cache; see BYTES_PER_PEER. They also decide the order of the sums,
    so they depend only on the layout and the call.
    """
    nodes = len(place.layout.nodes)
    block_bytes = BYTES_PER_PEER * nodes * place.rails
    if nodes == 2 and place.layout.largest > 1:
        # Shorter blocks overlap more of the node's work. With two nodes they change no sum, since
        # a + b = b + a; with more, a block's cut decides where each element's ring begins.
        block_bytes //= 4
    if place.layout.largest == 1 and to_owners.serves(place.layout, call):
        return 2 * block_bytes  # the caller counts f32, but here no block is widened
    # A widened block passes through scratch memory, which must not grow with the nodes.
    return min(block_bytes, BLOCK_BYTES) if call.widens else block_bytes


def _node_divisor(place: Place, call: Call) -> int:
    """Return the factor of a mean's divisor by which each node divides before it rounds.

    A node's sum of f16 could overflow when it is rounded, although the mean fits. Sums that stay in
    f32 are divided once, at the end.
    """
    if not to_owners.serves(place.layout, call):
        return 1
    return to_owners.partial_divisor(call.divisor, place.layout.largest)


def broadcast(builder: Builder, place: Place, call: Call, rail_algorithm: RailAlgorithm) -> None:
    """Broadcast on the root's node, then along the rails, and spread on the other nodes.

    It runs in blocks, so that the timeout of ranks on no rail need not cover the whole transfer.
    """
    root_node, local_root = place.layout.locate(call.root)
    rail = place.rail
    block_bytes = BYTES_PER_PEER * len(place.layout.nodes) * place.rails
    block_bytes = max(block_bytes, builder.pacing.block_bytes)
    # With one rank on each node every rank is on the rail, so one block is enough.
    block_count = ceil_div(call.array.nbytes, block_bytes) if place.layout.largest > 1 else 1
    for block in call.array.cut(block_count, 1):
        if place.node == root_node:
            place.on_node(builder, "broadcast", block, root=local_root)
        if rail is not None:
            rail_algorithm.broadcast(builder, rail, place.rail_part(block, 1), root_node)
        if place.node != root_node:
            place.spread(builder, block, 1)


def reduce_scatter(
    builder: Builder, place: Place, call: Call, rail_algorithm: RailAlgorithm
) -> None:
    """Sort the chunks by rail, reduce on the node and along the rails, and hand out the chunks."""
    rail = place.rail
    sends_16_bits = to_owners.serves(place.layout, call)
    node_divisor = _node_divisor(place, call)
    # With one rank on each node, the chunks already lie in the order of the rail. Only a call that
    # sends f32 for 16-bit floats still needs the table, in which they are widened.
    if rail is not None and place.layout.largest == 1:
        chunks = call.array.cut(rail.size, call.itemsize)
        if sends_16_bits:
            to_owners.reduce_scatter(builder, rail, chunks, call.divisor)
            return
        if not call.widens:
            rail_algorithm.reduce_scatter(builder, rail, call, chunks)
            return
    side = place.node_side(builder, call.array.nbytes, rail_algorithm)
    if side is not None and _needs_no_table(place, call, rail_algorithm):
        _reduce_scatter_from_array(builder, place, call, side)
        return
    # The caller's chunks are in the order of the ranks, but a rail needs one adjacent part for each
    # node. So they are sorted into a table first.
    for table in _tables(builder, place, call):
        side = place.node_side(builder, table.span.nbytes, rail_algorithm)
        # to_owners sends all chunks at once, so the node cannot sum them column by column.
        if side is not None and not sends_16_bits:
            builder.wait_for_all()  # the table before may still be sent
            side.summed = table.grid()
            side.packs = table.packs
            cells = side.summed.row(place.rail_index)
            with running_chain.throughout(builder, place.layout):
                rail_algorithm.reduce_scatter(builder, place.followed_rail, call, cells, side)
        else:
            for node in range(len(place.layout.nodes)):
                builder.pack_all(table.packs(node))
            place.reduce_to_rails(builder, table.span, call.fold_itemsize, node_divisor)
            if rail is not None and sends_16_bits:
                _reduce_rounded(builder, rail, table.row(), call.divisor // node_divisor)
            elif rail is not None:
                rail_algorithm.reduce_scatter(builder, rail, call, table.row())
        # If every rank is on a rail, its cell is its own piece. Otherwise the rails hold the pieces
        # of other ranks, and must hand them out.
        if rail is not None and place.local_size == place.rails:
            slot = table.row()[place.node]
        else:
            if rail is not None:
                cell = place.rail_part(table.of_node, call.fold_itemsize)
                builder.copy(cell, table.row()[place.node])
            place.spread(builder, table.of_node, call.fold_itemsize)
            slot = table.own_slot()
        piece = table.own_piece()
        # The slot may be longer than the piece, and may hold f32, which this copy rounds.
        builder.copy(piece, slot.at(0, piece.nbytes // call.itemsize * call.fold_itemsize))


def _needs_no_table(place: Place, call: Call, rail_algorithm: RailAlgorithm) -> bool:
    """Return whether the rails can work on the ranks' chunks where these lie in the array.

    Only the ring sends single chunks; halving sends several in one message, so they must be
    adjacent. Every rank must be on a rail, since a rail carries only its own ranks' chunks. And
    16-bit floats need the table, since the array has no room for their f32.
    """
    return rail_algorithm is ring and place.rails == place.layout.largest and not call.widens


def _reduce_scatter_from_array(builder: Builder, place: Place, call: Call, node: NodeSide) -> None:
    """Sum each column from the array into scratch memory, and reduce it there along the rail.

    That saves the copy into a table. The blocks limit the scratch memory to BLOCK_BYTES.
    """
    whole = ChunkGrid.by_rank(call.array, call.itemsize, place.layout)
    blocks = ceil_div(whole.longest * len(place.layout.nodes), BLOCK_BYTES)
    # Every block asks for this one length, so that all blocks share their scratch memory.
    longest = ceil_div(whole.longest // call.itemsize, blocks) * call.itemsize
    for block in range(blocks):
        node.summed = whole.part(block, blocks)
        pieces = node.summed.row(place.rail_index)
        node.outs = [
            builder.scratch(("sum", column), longest).at(0, piece.nbytes)
            for column, piece in enumerate(pieces)
        ]
        builder.wait_for_all()  # the block before may still be sent from there
        with running_chain.throughout(builder, place.layout):
            ring.reduce_scatter(builder, place.followed_rail, call, node.outs, node)
        builder.copy(pieces[place.node], node.outs[place.node])


def _reduce_rounded(builder: Builder, rail: Rail, cells: Sequence[Span], divisor: int) -> None:
    """Reduce-scatter adjacent cells of f32 along the rail, rounded to 16 bits.

    That halves the bytes. The own result is widened again, since the caller reads it as f32.
    """
    row = cells[0]._replace(stop=cells[-1].stop)
    rounded = builder.scratch("rounded", row.nbytes // 2)
    chunks = [rounded.at((cell.start - row.start) // 2, cell.nbytes // 2) for cell in cells]
    builder.copy(rounded, row)
    to_owners.reduce_scatter(builder, rail, chunks, divisor)
    builder.copy(cells[rail.position], chunks[rail.position])


def allgather(builder: Builder, place: Place, call: Call, rail_algorithm: RailAlgorithm) -> None:
    """Hand the node's chunks to the rails, all-gather along them and on the node, sort by rank."""
    rail = place.rail
    # With one rank on each node, the chunks already lie in the order of the rail.
    if rail is not None and place.layout.largest == 1:
        rail_algorithm.allgather(builder, rail, call, call.array.cut(rail.size, call.itemsize))
        return

    def in_columns(grid: ChunkGrid, node: NodeSide) -> None:
        # The node waits only for messages in this rank's part of the new grid (columns.py).
        builder.wait_for_all()  # the table before may have had other rows
        node.gathered = grid
        chunks = grid.row(place.rail_index)
        with running_chain.throughout(builder, place.layout):
            rail_algorithm.allgather(builder, place.followed_rail, call, chunks, node)
            node.finish()

    side = place.node_side(builder, call.array.nbytes, rail_algorithm)
    if side is not None and _needs_no_table(place, call, rail_algorithm):
        in_columns(ChunkGrid.by_rank(call.array, call.itemsize, place.layout), side)
        return
    for table in _tables(builder, place, call):
        piece = table.own_piece()
        # If every rank is on a rail, its piece is its cell. Otherwise the node first collects its
        # pieces, so that the rails can share them.
        if place.local_size == place.rails:
            builder.copy(table.row()[place.node].at(0, piece.nbytes), piece)
        else:
            builder.copy(table.own_slot().at(0, piece.nbytes), piece)
            node_slots = table.of_node.at(0, place.local_size * table.slot_bytes)
            place.on_node(builder, "allgather", node_slots)
            if rail is not None:
                builder.copy(table.row()[place.node], place.rail_part(table.of_node, call.itemsize))
        if side := place.node_side(builder, table.span.nbytes, rail_algorithm):
            side.packs = table.unpacks
            in_columns(table.grid(), side)
        else:
            if rail is not None:
                rail_algorithm.allgather(builder, rail, call, table.row())
            place.spread(builder, table.span, call.itemsize)
            for node in range(len(place.layout.nodes)):
                builder.pack_all(table.unpacks(node))


class ChunkTable:
    """A piece of every rank's chunk in scratch memory, with a row per rail and a column per node.

    Every rank has a slot of equal length. The slots of a node, one after the other, are cut into
    one cell for each rail.

    A row is contiguous, so the node's reduce-scatter gives each rail its row, and a rail's
    algorithm finds a chunk for each node in it, in whatever order the ranks lie on the nodes.

    Attributes:
        span: the whole table.
        of_node: other scratch memory, for the cells of this node side by side.
    """

    def __init__(self, builder: Builder, place: Place, pieces: ChunkPieces, itemsize: int):
        """itemsize: of the elements in the table."""
        self.pieces = pieces
        self._place = place
        self._itemsize = itemsize
        # Rounded up, so that all rows have one length even if the rails do not divide a node's
        # slots.
        self._cell_lengths = [
            ceil_div(len(ranks) * pieces.length, place.rails) for ranks in place.layout.nodes
        ]
        self._columns = [0, *itertools.accumulate(self._cell_lengths)]
        self.slot_bytes = pieces.length * itemsize
        self.span = builder.scratch("table", place.rails * self._columns[-1] * itemsize)
        node_bytes = place.rails * self._cell_lengths[place.node] * itemsize
        self.of_node = builder.scratch("node", node_bytes)

    def row(self) -> list[Span]:
        """Return the cells of this rank's rail, which are the chunks for the rail's algorithm."""
        row = self._place.rail_part(self.span, self._itemsize)
        return [
            row.elements(slice(start, stop), self._itemsize)
            for start, stop in itertools.pairwise(self._columns)
        ]

    def grid(self) -> ChunkGrid:
        """Return the cells of all rails, which the node needs to work column by column."""
        edges = np.arange(self._place.rails)[:, None] * self._columns[-1] + self._columns
        return ChunkGrid(self.span, self._itemsize, edges[:, :-1], edges[:, 1:])

    def own_slot(self) -> Span:
        """Return this rank's slot in `of_node`. There it is contiguous, unlike in the table."""
        return self.of_node.at(self._place.local_rank * self.slot_bytes, self.slot_bytes)

    def own_piece(self) -> Span:
        """Return this rank's piece in the array."""
        pieces = self.pieces
        chunk = split(pieces.array.nbytes // pieces.itemsize, pieces.parts, self._place.rank)
        # Chunks differ in length by one, so a shorter chunk's last piece is short, or empty.
        start = min(chunk.start + pieces.offset, chunk.stop)
        stop = min(start + pieces.length, chunk.stop)
        return pieces.array.elements(slice(start, stop), pieces.itemsize)

    def packs(self, node: int) -> list[Pack]:
        """Return the steps that copy a node's pieces into the table: one column, for overlap."""
        return packs_of_ranks(self._place.layout.nodes[node], self.pieces, self._slots(node))

    def unpacks(self, node: int) -> list[Pack]:
        """Return the steps that copy a node's pieces back. This rank's own piece is in place."""
        ranks = self._place.layout.nodes[node]
        slots = self._slots(node)
        if node != self._place.node:
            return packs_of_ranks(ranks, self.pieces, slots, unpacks=True)
        own = self._place.local_rank
        before = packs_of_ranks(ranks[:own], self.pieces, slots, unpacks=True)
        slots = slots._replace(first=own + 1)
        return before + packs_of_ranks(ranks[own + 1 :], self.pieces, slots, unpacks=True)

    def _slots(self, node: int) -> Slots:
        """Return the slots of a node's ranks.

        They run down the node's column, so the pitch from one cell to the next is a whole row.
        """
        column = self.span._replace(start=self.span.start + self._columns[node] * self._itemsize)
        return Slots(column, self._itemsize, self._cell_lengths[node], pitch=self._columns[-1])


def _tables(builder: Builder, place: Place, call: Call) -> Iterator[ChunkTable]:
    """Yield a table for each block of a reduce-scatter or all-gather.

    A block has a piece of every rank's chunk, so that all nodes have work in it. Blocks keep the
    scratch memory from growing with the array.
    """
    size = place.layout.size
    longest_chunk = ceil_div(call.length, size)
    # A GPU's pacing has its own length, since each block costs it launches and waits.
    block_bytes = builder.pacing.block_bytes or BLOCK_BYTES
    # With more ranks than a block has elements, each rank's piece still needs one.
    step = max(1, block_bytes // call.fold_itemsize // size)
    for offset in range(0, longest_chunk, step):
        length = min(step, longest_chunk - offset)
        pieces = ChunkPieces(call.array, call.itemsize, size, range(size), offset, length)
        yield ChunkTable(builder, place, pieces, call.fold_itemsize)
