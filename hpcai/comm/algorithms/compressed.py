"""The mean of a bucket of f32 arrays, which travels between nodes in a wire format (ops/wire.py).

    sum on the node -> encode -> between nodes -> decode -> spread on the node

The bucket is cut into *stages*, of which several are under way at once. Each rail has a share of
each stage. Two nodes exchange their records. More nodes take the rounds of halving.py, with a
larger radix: a node adds the records that it has received to its own values when it encodes these,
and the all-gather forwards records unchanged. So a node encodes each element once, one residual
serves, and all ranks decode the same bytes. On a single node every rank counts as a node.

Stages and shares depend on the layout and the call alone, and so do the bits of the result. GPUs
take the same shares and rounds, in fewer and longer steps (gpu/wire_plan.py).

A *block* is up to 256 elements of one array that share a scale, and travels as a *record* of fixed
size. A *run* is a stretch of the bucket that is contiguous in memory, and a *piece* is a stretch of
one array. *Terms* are records from other nodes that are still to be added. A *rail* is one rank of
each node. The *residual* is the rounding error, which joins the next gradient.
"""

from __future__ import annotations

import functools
import hashlib
import itertools
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from hpcai.comm.algorithms import halving, opening, running_chain
from hpcai.comm.algorithms.hierarchical import Place
from hpcai.comm.algorithms.schedule import (
    FABRIC,
    FIRST_RUN,
    Builder,
    Code,
    Pacing,
    Rail,
    Schedule,
    Span,
    split,
)
from hpcai.comm.base.layout import NodeLayout
from hpcai.common.integers import ceil_div, round_up
from hpcai.common.text import counted
from hpcai.common.xp import Array
from hpcai.ops import wire
from hpcai.ops.blocks import BLOCK

F32_BYTES = 4

EXACT = "f32"
"""The format of host arrays that are summed where they lie, without coding, as one call."""

MIN_SHARE = 1 << 14
"""A call uses only as many rails and stages as have this many elements in a share."""

SHARE_PER_NODE = 1 << 18
"""A share has at most this many elements for each node, so that it stays in the cache."""

MAX_SHARE = 1 << 21
"""Limits the elements of a share, and so the scratch memory."""

MIN_STAGES = 4
"""With this many stages, most of the work on a node overlaps with transfers."""

SEGMENT_BLOCKS = 720
"""Two CPUs without a node around them exchange this many blocks at a time.

Shorter stages let coding and transfer overlap sooner, but take more messages.
"""

RADIX = 4
"""The nodes that meet in a round.

A larger radix takes more messages, but fewer rounds, each of which adds a rounding error. On 1,024
simulated nodes the error of int8 is 1.7% with radix 2, and 16% in a ring.
"""

COARSE_RADIX = 32
"""The radix of 4 bits and less, where each further encoding on the way adds a large error."""

SCRATCH_MULTIPLE = 64 << 10
"""Scratch memory is rounded up to this, so that stages of nearly equal lengths can share it."""

# The columns of a table of blocks, or of pieces: the buffer, the offset there, the position in the
# residual, and the length, in elements.
BUFFER, OFFSET, POSITION, LENGTH = range(4)

Run = tuple[tuple[int, int], ...]
"""Arrays that follow each other in memory: of each, its position in the residual and its length."""


@dataclass(frozen=True)
class CompressedCall:
    """What a compressed schedule depends on, besides the layout and the rank.

    It is frozen, so that it can be a key of caches, and compute its properties once for all steps.

    Attributes:
        form: the wire format, or EXACT.
        runs: the bucket. Blocks begin anew at each array.
        kind: "allreduce", or "reduce_scatter" of a single run.
        held: the start and stop of each range of positions that this rank's residual holds, back to
            back, in ascending order; None if it holds all. This alone may differ between ranks.
    """

    form: str
    runs: tuple[Run, ...]
    kind: str = "allreduce"
    held: tuple[tuple[int, int], ...] | None = None

    @property
    def is_exact(self) -> bool:
        """Whether the arrays travel as f32, and only share a call."""
        return self.form == EXACT

    @functools.cached_property
    def lengths(self) -> list[int]:
        """The elements of each run."""
        return [sum(length for _, length in run) for run in self.runs]

    @functools.cached_property
    def extent(self) -> int:
        """The elements that a residual must have; the kernels do not check its bounds."""
        if self.held is not None:
            return sum(stop - start for start, stop in self.held)
        # An array's position plus its length is its end in the residual.
        return max(map(sum, itertools.chain(*self.runs)), default=0)

    @functools.cached_property
    def description(self) -> str:
        """The call in words, which the ranks compare."""
        elements = counted(sum(self.lengths), "element")
        arrays = counted(sum(map(len, self.runs)), "array")
        # Buckets of equal totals may be cut into other arrays, and so into other blocks. The
        # checksum tells them apart without a list of all arrays.
        checksum = hashlib.blake2b(repr(self.runs).encode(), digest_size=7).hexdigest()
        return f"by {self.kind} in {self.form}, with {elements} in {arrays} (layout {checksum})"

    @functools.cached_property
    def _tables(self) -> list[Array]:
        """Each run's positions and lengths as arrays, so that `pieces` needs no loop over them."""
        return [np.array(run, np.int64).reshape(-1, 2).T for run in self.runs]

    def pieces(self, spans: Iterable[Span]) -> Array:
        """Return the table of the arrays' pieces that lie in these spans of the runs.

        Spans are cut where an array ends, since no block may span two arrays: under one scale, the
        small gradients of one would be lost beside the large ones of the other.
        """
        # A rank on no rail has no spans, and np.concatenate refuses an empty list.
        tables = [np.empty((0, 4), np.int64)]
        for buffer, start, stop in spans:
            positions, lengths = self._tables[buffer - FIRST_RUN]
            offsets = lengths.cumsum() - lengths
            first = np.maximum(offsets, start // F32_BYTES)
            inside = np.minimum(offsets + lengths, stop // F32_BYTES) - first
            columns = np.full_like(first, buffer), first, positions + first - offsets, inside
            tables.append(np.column_stack(columns)[inside > 0])
        return np.concatenate(tables)

    def in_residual(self, blocks: Array) -> Array:
        """Return a table of blocks with their positions in a residual that has only `held`.

        A GPU allocates only what it encodes, since memory that is never written counts there too.
        """
        if self.held is None:
            return blocks
        # The empty range in front catches a block before the first held one, for the check below.
        starts, stops = np.array([(0, 0), *self.held]).T
        index = np.searchsorted(starts, blocks[:, POSITION], side="right") - 1
        if (blocks[:, POSITION] + blocks[:, LENGTH] > stops[index]).any():
            raise ValueError("expected a residual of this rank and layout, got that of another")
        left_out = stops - (stops - starts).cumsum()
        moved = blocks.copy()
        moved[:, POSITION] -= left_out[index]
        return moved


class RailStage(NamedTuple):
    """One rank's part of a stage.

    Attributes:
        spans: what its node sums before, and spreads afterwards.
        blocks: the table of the blocks that it encodes.
        owners: for each of these, the node that completes its sum.
    """

    spans: Sequence[Span]
    blocks: Array
    owners: Array


def build(
    layout: NodeLayout, rank: int, call: CompressedCall, pacing: Pacing = FABRIC, opens: bool = True
) -> Schedule:
    """Return a rank's schedule. opens: as for `Builder`."""
    builder = Builder(pacing, opens)
    opening.agree(builder, Place(layout, rank))
    place = place_of(layout, rank, call)
    if call.kind == "allreduce":
        # Otherwise a node's chain of NUMA domains would fill and drain for every stage.
        with running_chain.throughout(builder, place.layout):
            _pipeline(builder, place, call, _in_segments(place, stages(place, call)))
    else:
        _reduce_scatter(builder, place, call)
    # The values are f32 already, so no fold needs a wider type.
    return builder.finish(widens=False)._replace(form=call.form)


def encoding_place(layout: NodeLayout, rank: int) -> Place:
    """Return a rank's place among the nodes that encode."""
    # A single node would sum exactly and encode nothing, so there each rank counts as a node.
    return Place(layout if len(layout.nodes) > 1 else layout.flat, rank)


def place_of(layout: NodeLayout, rank: int, call: CompressedCall) -> Place:
    """Return `encoding_place` with the rails of a call."""
    nodes = encoding_place(layout, rank).layout
    shortest = MIN_SHARE
    if call.kind == "reduce_scatter":  # the part of each node ends with a padded block
        # With 8 blocks for each node, that padding adds at most an eighth.
        shortest = max(shortest, 8 * BLOCK * len(nodes.nodes))
    # A rail needs a rank on every node, so the smallest node limits the rails.
    return Place(nodes, rank, max(1, min(nodes.smallest, sum(call.lengths) // shortest)))


def encoded_pieces(layout: NodeLayout, rank: int, call: CompressedCall) -> Array:
    """Return the table of the pieces that a rank encodes. It needs a residual only for these."""
    place = place_of(layout, rank, call)
    if call.kind == "allreduce":
        shares = [_share(place, spans) for spans in _cut_stages(place, call)]
    else:
        # A node encodes its terms of every node's chunks, not only of its own.
        shares = [_chunks(place, call, ranks, place.rail_index) for ranks in place.layout.nodes]
    return call.pieces(itertools.chain(*shares))


@functools.lru_cache(maxsize=1024)
def payload_bytes(layout: NodeLayout, call: CompressedCall) -> int:
    """Return the bytes of the records that a node encodes.

    They are counted in the real shares, since each piece ends with a padded record.
    """
    # Every node encodes each element once, so the first node stands for all.
    place = place_of(layout, 0, call)
    senders = [place.layout.nodes[0][local_rank] for local_rank in place.rail_ranks]
    pieces = np.concatenate([encoded_pieces(layout, rank, call) for rank in senders])
    return int(_block_counts(pieces).sum()) * wire.record_bytes(call.form)


# Who encodes what.


def _cut_stages(place: Place, call: CompressedCall) -> list[list[Span]]:
    """Return the spans of each stage of an all-reduce."""
    nodes = len(place.layout.nodes)
    share = ceil_div(sum(call.lengths), place.rails)
    count = ceil_div(share, min(MAX_SHARE, nodes * SHARE_PER_NODE))
    # Nodes with several ranks have sums to overlap with the transfers. They get more stages than
    # the cache needs, as long as a share does not become too short.
    if place.layout.largest > 1:
        # A block has one owner. On over 512 nodes a share keeps a block for every eighth node, so
        # that no owner sums more than 8 times its even part.
        count = max(count, min(MIN_STAGES, share // max(MIN_SHARE, nodes * BLOCK // 8)))
    # Stages end at whole blocks of every rail, so that a cut adds no padded record.
    unit = place.rails * BLOCK
    stages: list[list[Span]] = []
    room = 0
    for buffer, length in enumerate(call.lengths, FIRST_RUN):
        start = 0
        while start < length:
            if room <= 0:
                stages.append([])
                room = place.rails * ceil_div(share, count)
            stop = min(length, start + round_up(room, unit))
            stages[-1].append(Span(buffer, F32_BYTES * start, F32_BYTES * stop))
            room -= stop - start
            start = stop
    return stages


def _share(place: Place, spans: Sequence[Span]) -> list[Span]:
    """Return the parts of these spans that this rank's rail handles.

    They are the chunks that the node's reduce-scatter leaves with this rank.
    """
    return [place.rail_part(span, F32_BYTES) for span in spans if place.rail_index is not None]


def _block_counts(pieces: Array) -> Array:
    """Return the blocks of each piece. A short last block takes a whole record too."""
    return (pieces[:, LENGTH] + BLOCK - 1) // BLOCK


def _blocks(pieces: Array) -> Array:
    """Cut a table of pieces into a table of blocks.

    Records have one size, so any range of this table's rows is a message.
    """
    counts = _block_counts(pieces)
    in_piece = np.arange(counts.sum()) - np.repeat(counts.cumsum() - counts, counts)
    blocks = np.repeat(pieces, counts, axis=0)
    blocks[:, OFFSET] += BLOCK * in_piece
    blocks[:, POSITION] += BLOCK * in_piece
    blocks[:, LENGTH] = np.minimum(BLOCK, blocks[:, LENGTH] - BLOCK * in_piece)
    return blocks


def stages(place: Place, call: CompressedCall) -> Iterator[RailStage]:
    """Yield a rank's part of each stage."""
    if call.kind == "allreduce":
        return _allreduce_stages(place, call)
    return _reduce_scatter_stages(place, call)


def _allreduce_stages(place: Place, call: CompressedCall) -> Iterator[RailStage]:
    nodes = len(place.layout.nodes)
    for spans in _cut_stages(place, call):
        blocks = _blocks(call.pieces(_share(place, spans)))
        # With fewer blocks than nodes, the rails take turns, so that no node owns many. A rank on
        # no rail has no blocks, so any number serves it.
        owners = np.arange(len(blocks)) * nodes // len(blocks) + (place.rail_index or 0)
        yield RailStage(spans, blocks, owners % nodes)


def _reduce_scatter_stages(place: Place, call: CompressedCall) -> Iterator[RailStage]:
    (length,) = call.lengths
    nodes = place.layout.nodes
    by_node = [
        _blocks(call.pieces(_chunks(place, call, ranks, place.rail_index))) for ranks in nodes
    ]
    # As in an all-reduce, stages keep a share in the cache.
    count = ceil_div(length, place.rails * min(MAX_SHARE, len(nodes) * SHARE_PER_NODE))
    for index in range(count):
        # A stage has a part for every node, so that all nodes have work in each stage.
        tables = [blocks[split(len(blocks), count, index)] for blocks in by_node]
        owners = np.repeat(range(len(nodes)), list(map(len, tables)))
        yield RailStage((), np.concatenate(tables), owners)


def _in_segments(place: Place, whole_stages: Iterable[RailStage]) -> Iterator[RailStage]:
    """Cut the stages of two ranks further, which changes no bit; see SEGMENT_BLOCKS."""
    for stage in whole_stages:
        if place.layout.size > 2:  # a node's work needs the stage's spans
            yield stage
            continue
        count = ceil_div(len(stage.blocks), SEGMENT_BLOCKS)
        for segment in (split(len(stage.blocks), count, index) for index in range(count)):
            yield RailStage((), stage.blocks[segment], stage.owners[segment])


def delivering_rank(place: Place) -> int:
    """Return the local rank whose rail completes this rank's chunk of a reduce-scatter."""
    return next(
        local_rank
        for rail, local_rank in enumerate(place.rail_ranks)
        if place.local_rank < split(place.local_size, place.rails, rail).stop
    )


def _chunks(
    place: Place, call: CompressedCall, ranks: Sequence[int], rail: int | None
) -> list[Span]:
    """Return the chunks of a reduce-scatter that a rail delivers to the node of these ranks."""
    if rail is None:
        return []
    (length,) = call.lengths
    spans: list[Span] = []
    for rank in ranks[split(len(ranks), place.rails, rail)]:
        chunk = split(length, place.layout.size, rank)
        start = F32_BYTES * chunk.start
        # Adjacent chunks are joined, since each span ends with a padded record.
        if spans and spans[-1].stop == start:
            start = spans.pop().start
        spans.append(Span(FIRST_RUN, start, F32_BYTES * chunk.stop))
    return spans


def _reduce_scatter(builder: Builder, place: Place, call: CompressedCall) -> None:
    """Sum on the node, reduce along the rails, and hand each rank its chunk."""
    (length,) = call.lengths
    nodes = place.layout.nodes
    # A rail's chunks lie all over the array. Sorting them by rail would take a copy, or a
    # collective for each node, so every rank gets the node's whole sum.
    place.on_node(builder, "allreduce", Span(FIRST_RUN, 0, F32_BYTES * length), F32_BYTES)
    _pipeline(builder, place, call, stages(place, call))
    # Some chunks were decoded by a rank that does not own them.
    if place.local_size > place.rails:
        for rail, local_rank in enumerate(place.rail_ranks):
            for span in _chunks(place, call, nodes[place.node], rail):
                place.on_node(builder, "broadcast", span, root=local_rank)


# The steps.


def _pipeline(
    builder: Builder, place: Place, call: CompressedCall, stages: Iterable[RailStage]
) -> None:
    """Add the stages, which take turns: one is summed or coded while another's messages travel."""
    rail = place.rail
    # The stages under way at once. More hide longer transfers, but each needs scratch memory. Two
    # ranks can afford a third, since their CPUs take short stages (SEGMENT_BLOCKS).
    depth = 3 if place.layout.size == 2 else 2
    is_exchange = exchanges(len(place.layout.nodes), call.kind)

    def turns(index: int, stage: RailStage) -> Iterator[bool]:
        # Yields True at each pause, so that `next(current, False)` tells a pause from the end.
        # A rank that is alone on its node has nothing to sum or spread there.
        on_node = stage.spans if place.local_size > 1 else ()
        for span in on_node:
            builder.on_node("reduce_scatter", span, F32_BYTES, place.rail_ranks, 0)
        if rail is None:
            # A rank on no rail pauses too, so that all ranks of a node order their steps alike.
            yield True
        else:
            records = _Records(builder, rail, call, stage, place.layout.size, index % depth)
            yield from records.exchange() if is_exchange else records.in_rounds()
        for span in on_node:
            builder.on_node("allgather", span, F32_BYTES, place.rail_ranks, 0)

    waiting = itertools.starmap(turns, enumerate(stages))
    active: deque[Iterator[bool]] = deque()
    while True:
        # A new stage goes before the older ones, so that its messages travel while they are coded.
        starting = next(waiting, None) if len(active) < depth else None
        if starting is None and not active:
            return
        current = starting or active.popleft()
        if next(current, False):
            active.append(current)


def exchanges(nodes: int, kind: str) -> bool:
    """Return whether the nodes swap all their records, in place of rounds.

    For two nodes that sends as many bytes as two laps, and rounds once, not twice. A reduce-scatter
    has one lap, so an exchange would double its bytes.
    """
    return nodes == 2 and kind == "allreduce"


class RoundPeer(NamedTuple):
    """The peers at one distance in a round, and the blocks that travel.

    The node `distance` to the right gets the `far` blocks. The node as far to the left sends its
    terms of the `near` blocks, which this node keeps.
    """

    distance: int
    far: range
    near: range


def round_peers(bounds: Sequence[int], form: str) -> list[list[RoundPeer]]:
    """Return the peers of each round of the first lap. The second lap takes them backwards.

    bounds: where the blocks of the owner at each distance begin, and where the last ones end.
    """
    radix = RADIX if wire.BITS[form] >= 8 else COARSE_RADIX
    rounds = []
    for kept, sent in halving.rounds(len(bounds) - 1, radix):
        groups = itertools.pairwise([*range(kept, kept + sent, kept), kept + sent])
        rounds.append(
            [
                RoundPeer(first, range(bounds[first], bounds[stop]), range(bounds[stop - first]))
                for first, stop in groups
            ]
        )
    return rounds


class _Records:
    """Adds the steps of one stage along a rail. Its generators pause while messages travel."""

    def __init__(
        self,
        builder: Builder,
        rail: Rail,
        call: CompressedCall,
        stage: RailStage,
        ranks: int,
        slot: int,
    ):
        """slot: stages with the same one share their scratch memory."""
        self._builder = builder
        self._rail = rail
        self._call = call
        self._blocks = call.in_residual(stage.blocks)
        self._owners = stage.owners
        # The divisor of the mean: the records hold sums over all ranks, not over the rail's.
        self._ranks = ranks
        self._slot = slot
        self._record_bytes = wire.record_bytes(call.form)
        self._own = self._scratch("records", len(stage.blocks))

    def exchange(self) -> Iterator[bool]:
        """Swap all records with the other node, and decode the sum of both.

        A node decodes its own records too, and does not use its exact values, so that both nodes
        get the same bytes.
        """
        everything = range(len(self._blocks))
        theirs = self._scratch("terms", len(everything))
        self._transfer(1, everything, theirs, [])
        yield True
        for blocks in self._messages(everything):
            self._code(blocks, [self._own, theirs])

    def in_rounds(self) -> Iterator[bool]:
        """Reduce-scatter the records and, in an all-reduce, gather them by the same rounds."""
        rail = self._rail
        # In the order of their owners' distances, the blocks of each message are adjacent.
        distances = (self._owners - rail.position) % rail.size
        # Stable, since records carry no index: all nodes must order an owner's blocks alike.
        order = np.argsort(distances, kind="stable")
        self._blocks = self._blocks[order]
        bounds = np.searchsorted(distances[order], np.arange(rail.size + 1)).tolist()
        rounds = round_peers(bounds, self._call.form)

        # Received records wait here until their blocks are encoded. So no partial sum is written,
        # and the gradient and the residual are read once and written once.
        inbox = self._scratch("terms", sum(len(peer.near) for peers in rounds for peer in peers))
        terms: list[Span] = []
        for peers in rounds:
            for distance, far, near in peers:
                term = self._part(inbox, near)
                inbox = inbox._replace(start=term.stop)
                self._transfer(distance, far, term, terms)
                terms.append(term)
            yield True

        # The owner encodes its complete sums, and decodes these records like every other node.
        # Otherwise it would have other bytes than they.
        complete = range(bounds[1])
        self._code(complete, terms, out=self._own)
        for peers in reversed(rounds if self._call.kind == "allreduce" else []):
            for distance, far, near in peers:
                self._transfer(-distance, near, self._part(self._own, far))
            self._code(complete, [self._own])  # while the round travels
            complete = range(complete.stop, peers[-1].far.stop)
            yield True
        self._code(complete, [self._own])

    def _transfer(
        self, distance: int, blocks: range, inbox: Span, terms: list[Span] | None = None
    ) -> None:
        """Send the records of some blocks `distance` to the right, and receive from the left.

        terms: are added while the blocks are encoded; None if the records exist.
        """
        incoming = self._messages(range(inbox.nbytes // self._record_bytes))
        for sent, received in itertools.zip_longest(self._messages(blocks), incoming):
            if received:
                self._builder.receive(self._rail.peer(-distance), self._part(inbox, received))
            if sent:
                # Each message is encoded just before it starts, while the earlier ones travel.
                if terms is not None:
                    self._code(sent, terms, out=self._own)
                self._builder.send(self._rail.peer(distance), self._part(self._own, sent))

    def _messages(self, blocks: range) -> list[range]:
        """Cut blocks into messages of whole records, so that each can be coded by itself."""
        # A record is never cut, even if it is longer than a segment.
        longest = max(1, self._builder.pacing.segment_bytes // self._record_bytes)
        count = ceil_div(len(blocks), longest)
        return [blocks[split(len(blocks), count, index)] for index in range(count)]

    def _code(self, blocks: range, terms: Sequence[Span], out: Span | None = None) -> None:
        """Add the steps that encode some blocks into `out`, or decode them without one.

        Terms and `out` begin with the record of block 0. A step ends where a term or a run ends,
        since a kernel takes one array, and adds the same terms to all its blocks.
        """
        ends = [term.nbytes // self._record_bytes for term in terms]
        buffers = self._blocks[blocks.start : blocks.stop, BUFFER]
        run_ends = blocks.start + 1 + np.flatnonzero(buffers[1:] != buffers[:-1])
        cuts = {blocks.start, blocks.stop, *run_ends.tolist(), *filter(blocks.__contains__, ends)}
        for part in itertools.starmap(range, itertools.pairwise(sorted(cuts))):
            values, pieces = _joined(self._blocks[part.start : part.stop])
            # A later round sends terms of fewer blocks, so a term may end before this part.
            covering = (term for term, end in zip(terms, ends, strict=True) if end >= part.stop)
            spans = [self._part(term, part) for term in covering]
            self._builder.code(
                Code(values, pieces, spans, out and self._part(out, part), self._ranks)
            )

    def _part(self, records: Span, blocks: range) -> Span:
        """Return the records of some blocks. All have one size, so they need no offsets."""
        return records.elements(slice(blocks.start, blocks.stop), self._record_bytes)

    def _scratch(self, name: str, blocks: int) -> Span:
        """Return room for records, which later stages of this slot reuse.

        So the scratch memory does not grow with the bucket; see also SCRATCH_MULTIPLE.
        """
        nbytes = blocks * self._record_bytes
        region = self._builder.scratch((name, self._slot), round_up(nbytes, SCRATCH_MULTIPLE))
        return region.at(0, nbytes)


def piece_starts(blocks: Array) -> Array:
    """Return the rows of a table of blocks that do not continue the block before them."""
    buffers, offsets, positions, lengths = blocks.T
    # Neighbors in memory may lie apart in the residual. And a short block must end its piece, since
    # a kernel cuts a piece into whole blocks from its start.
    are_adjacent = (np.diff(buffers) == 0) & (np.diff(offsets) == BLOCK)
    continues = are_adjacent & (np.diff(positions) == BLOCK) & (lengths[:-1] == BLOCK)
    return np.flatnonzero(np.append(True, ~continues))


def _joined(blocks: Array) -> tuple[Span, Array]:
    """Return the span that holds some blocks of a run, and their pieces as `Code` has them.

    Consecutive whole blocks become one piece, so that a plan keeps no row for each block.
    """
    buffers, offsets, positions, lengths = blocks.T
    firsts = piece_starts(blocks)
    start = int(offsets.min())
    stop = int((offsets + lengths).max())
    columns = firsts, offsets[firsts] - start, positions[firsts], np.add.reduceat(lengths, firsts)
    return Span(int(buffers[0]), F32_BYTES * start, F32_BYTES * stop), np.column_stack(columns)
