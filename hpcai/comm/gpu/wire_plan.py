"""The steps of a compressed mean on GPUs. A pure function makes them, so they can be counted.

    stage in, search for NaN -> sum the verdict -> encode -> rounds between nodes -> decode

To *stage* values is to copy them to the call's memory, where the node's other ranks can read them.
Symmetric arrays need no staging. The encoding kernel adds up the node's values as it reads them.
Each rank decodes the records of all rails itself, straight into its arrays: that moves a quarter of
the bytes between GPUs that the decoded values would, and saves a copy.

The *verdict* is not 0 if any rank has a value that must not enter a residual. It is summed over all
ranks together with the exact arrays, and only kernels read it.

Two stages are under way at once: one is coded while the records of the other travel. On a single
node nothing travels, and kernels read the other ranks' records where these were written.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Generator, Iterator, Sequence
from typing import NamedTuple

import numpy as np

from hpcai.comm.algorithms import compressed
from hpcai.comm.algorithms.schedule import SCRATCH, Span
from hpcai.comm.base.layout import NodeLayout
from hpcai.comm.gpu import wire_tables
from hpcai.comm.gpu.actions import ALIGNMENT, ALLOCATION_ALIGNMENT
from hpcai.comm.gpu.wire_tables import NONE, OWN_RANK, GpuStage, RailShare, WireMean
from hpcai.common.integers import ceil_div, round_up
from hpcai.common.xp import Array
from hpcai.ops import wire

MAX_STAGE_ELEMENTS = 32 << 20
"""Limits the call's memory, which holds SLOTS stages."""

MIN_STAGE_ELEMENTS = 2 << 20
"""A shorter stage would cost more in launches than its overlap with the link gains."""

OVERLAP_LAUNCHES = 10
"""A bucket is cut into as many stages as so many kernels and rounds allow."""

DEPTH = 2
"""The stages under way at once."""

SLOTS = DEPTH + 1
"""The stages that have memory. Other ranks may still decode the one that has just ended here."""

VERDICT_BYTES = ALIGNMENT
"""The call's memory begins with the verdict, an f32. The exact arrays follow after these bytes."""


class StageIn(NamedTuple):
    """Stage the pieces that have a place, and search all of them if `searches`."""

    pieces: Array
    searches: bool


class SumExact(NamedTuple):
    """Sum the verdict and the exact arrays over all ranks."""

    nbytes: int


class ValueSource(NamedTuple):
    """A rank's values: in its array, or staged in the memory of `rank`, `offset` bytes further."""

    rank: int
    is_staged: bool = False
    offset: int = 0


class TermRecords(NamedTuple):
    """The records from `first` to `stop` of a stage, at an offset in the memory of `rank`."""

    rank: int
    offset: int
    first: int
    stop: int


class Coding(NamedTuple):
    """Encode these records of a stage to the offset `out`, or decode them if that is None."""

    stage: int
    records: range
    sources: Sequence[ValueSource]
    terms: Sequence[TermRecords]
    out: int | None = None

    def operands(self) -> Array:
        """Return the numbers of the kernel's `Operands`."""
        rows = (len(self.sources), len(self.terms)), *self.sources, *self.terms
        return np.concatenate(rows, dtype=np.int64)


class NodeBarrier(NamedTuple):
    """Make this GPU wait for the work that the node's other ranks have queued so far."""


class Ready(NamedTuple):
    """The stage's next round may begin when the work so far has ended."""

    stage: int


class MessagePair(NamedTuple):
    """A message to one rank, and one from another. Either may be empty."""

    target: int
    sent: Span
    source: int
    received: Span


class MessageRound(NamedTuple):
    """Move messages beside the work since the stage's `Ready`. Later work follows them."""

    stage: int
    transfers: Sequence[MessagePair]


WireStep = StageIn | SumExact | Coding | NodeBarrier | Ready | MessageRound


class WirePlan(NamedTuple):
    """A rank's steps. nbytes: of the call's memory; equal on a node whose ranks share it."""

    steps: list[WireStep]
    stages: list[GpuStage]
    nbytes: int


def build(
    layout: NodeLayout, rank: int, mean: WireMean, shares_memory: bool, is_symmetric: bool = False
) -> WirePlan:
    """Return a rank's plan. Its messages between nodes do not depend on the last two arguments.

    Args:
        shares_memory: whether the ranks of its node address each other's memory of the call.
        is_symmetric: whether they also address each other's arrays.
    """
    planner = _Planner(layout, rank, mean, shares_memory, is_symmetric)
    planner.add_steps()
    return WirePlan(planner.steps, planner.stages, planner.nbytes)


class _StageMemory(NamedTuple):
    """The offsets of a stage's memory.

    Attributes:
        staged: this rank's values of the other rails' shares.
        records: those of this rank's share.
        terms: the records that it receives to add them.
        copies: without shared memory, what it receives from the other ranks of its node.
    """

    staged: int
    records: int
    terms: int
    copies: int


_NO_SHARE = RailShare(range(0), np.zeros(0, np.int64), slice(0), range(0))

_Lap = Generator[list[MessagePair], None, list[TermRecords]]


class _Planner:
    """Collects one rank's steps."""

    def __init__(
        self, layout: NodeLayout, rank: int, mean: WireMean, shares_memory: bool, is_symmetric: bool
    ):
        self._mean = mean
        self._place = place = compressed.encoding_place(layout, rank)
        self._neighbors = place.layout.nodes[place.node]
        # A rank beyond the smallest node is on no rail, so any ranks serve its empty messages.
        self._rail = [ranks[min(place.local_rank, len(ranks) - 1)] for ranks in place.layout.nodes]
        self._nodes = len(self._rail)
        self._shares_memory = shares_memory
        self._reads_rail = shares_memory and len(layout.nodes) == 1
        self._reads_arrays = shares_memory and is_symmetric and not mean.is_weighted
        self._is_staged = place.local_size > 1 and not self._reads_arrays
        self._exchanges = compressed.exchanges(self._nodes, mean.kind)
        self._record_bytes = wire.record_bytes(mean.form)
        self._exact = wire_tables.exact_pieces(mean, VERDICT_BYTES)
        self._exact_bytes = VERDICT_BYTES + 4 * int(self._exact["length"].sum())
        self.steps: list[WireStep] = []
        self.stages = wire_tables.stages(layout, rank, mean, self._stage_count(), self._exact)
        self.nbytes = round_up(self._exact_bytes, ALLOCATION_ALIGNMENT)
        self._slots = [self._allocate(self.stages[i::SLOTS]) for i in range(SLOTS)]

    def _stage_count(self) -> int:
        elements = self._mean.coded_elements
        fewest = ceil_div(elements, MAX_STAGE_ELEMENTS)
        if self._reads_rail or self._nodes == 1:  # there is no link to keep busy
            return fewest
        rounds = len(compressed.round_peers(range(self._nodes + 1), self._mean.form))
        laps = 2 if self._mean.kind == "allreduce" else 1
        # An encoding before each round of the first lap and after the last, and one decoding.
        launches = 3 if self._exchanges else laps * rounds + rounds + 2
        return max(fewest, min(OVERLAP_LAUNCHES // launches, elements // MIN_STAGE_ELEMENTS))

    # Memory.

    def _allocate(self, stages: Sequence[GpuStage]) -> _StageMemory:
        """Return memory that suits each of these stages, on each rank of the node."""
        sizes = np.array([self._sizes(stage) for stage in stages], np.int64)
        sizes = sizes.reshape(-1, len(_StageMemory._fields)).max(axis=0, initial=0)
        ends = self.nbytes + np.cumsum([round_up(size, ALLOCATION_ALIGNMENT) for size in sizes])
        slot = _StageMemory(self.nbytes, *ends[:-1].tolist())
        self.nbytes = int(ends[-1])
        return slot

    def _sizes(self, stage: GpuStage) -> _StageMemory:
        """Return the most bytes that a rank of the node needs for each part of a slot."""
        shares = [stage.shares.get(local, _NO_SHARE) for local in range(self._place.local_size)]
        values = [len(share.staged) for share in shares]
        records = [len(share.records) * self._record_bytes for share in shares]
        terms = 0 if self._reads_rail else max(map(self._term_bytes, shares))
        copies = 0
        if not self._shares_memory:
            decoded = (1 + self._exchanges) * round_up(max(records), ALIGNMENT)
            copies = (len(shares) - 1) * max(*values, decoded)
        return _StageMemory(
            self._is_staged * (sum(values) - min(values)), max(records), terms, copies
        )

    def _term_bytes(self, share: RailShare) -> int:
        if self._exchanges or not share.records:
            return len(share.records) * self._record_bytes
        rounds = compressed.round_peers(_bounds(share.counts), self._mean.form)
        lengths = (len(peer.near) * self._record_bytes for peers in rounds for peer in peers)
        return sum(round_up(nbytes, ALIGNMENT) for nbytes in lengths)

    def _records_at(self, offset: int, records: range) -> Span:
        """Return some of the records that begin at this offset."""
        start = offset + records.start * self._record_bytes
        return Span(SCRATCH, start, start + len(records) * self._record_bytes)

    # The pipeline.

    def add_steps(self) -> None:
        """Add all steps."""
        mean = self._mean
        self._stage_in(range(SLOTS), self._exact, mean.searches)
        if self._place.layout.size > 1 and (mean.searches or len(self._exact)):
            self.steps.append(SumExact(self._exact_bytes))  # no GPU ends it before all have begun
        elif self._place.local_size > 1:
            self._barrier()

        waiting = deque(range(len(self.stages)))
        active = deque[tuple[int, Iterator[list[MessagePair]], list[MessagePair]]]()
        while waiting or active:
            if waiting and len(active) < DEPTH:
                index = waiting.popleft()
                work = self._work_on(index)
            else:
                index, work, messages = active.popleft()
                if messages:
                    self.steps.append(MessageRound(index, messages))
            if (transfers := next(work, None)) is not None:
                if transfers := _without_empty(transfers):
                    self.steps.append(Ready(index))
                active.append((index, work, transfers))
        self._barrier()  # later calls reuse the memory that other ranks are reading

    def _work_on(self, index: int) -> Iterator[list[MessagePair]]:
        """Add the steps of a stage, and yield its rounds. All ranks yield equally often."""
        sources = self._sources(index)
        lap = self._exchange if self._exchanges else self._rounds
        terms = yield from lap(index, sources)
        if index > 0:
            # Its slot is that of the stage before this one, which all ranks have encoded. It begins
            # when this one has ended, so the barrier below serves it too.
            self._stage_in([index + DEPTH], self._exact[:0], searches=False)
        self._barrier()
        stage = self.stages[index]
        if self._place.local_size > 1:
            terms = self._terms_of_node(index)
        records = range(stage.record_count)
        if self._mean.kind == "reduce_scatter":
            share = stage.shares.get(self._delivering_rank(), _NO_SHARE)
            owned = share.counts[0] if share.records else 0  # the distance 0 is this node
            records = share.records[:owned]
        if records:
            self.steps.append(Coding(index, records, (), terms))

    def _barrier(self) -> None:
        if self._shares_memory:
            self.steps.append(NodeBarrier())

    def _delivering_rank(self) -> int:
        layout, rank = self._place.layout, self._place.rank
        return compressed.delivering_rank(compressed.place_of(layout, rank, self._mean.calls[0]))

    # Along the rail.

    def _share(self, index: int) -> RailShare:
        return self.stages[index].shares.get(self._place.local_rank, _NO_SHARE)

    def _peer(self, distance: int) -> int:
        return self._rail[(self._place.node + distance) % self._nodes]

    def _encode(
        self, index: int, records: range, sources: list[ValueSource], terms: Sequence[TermRecords]
    ) -> None:
        """Add the encoding of some records, which count from the first of this rank's share."""
        out = self._records_at(self._slots[index % SLOTS].records, records).start
        if of_stage := self._share(index).records[records.start : records.stop]:
            self.steps.append(Coding(index, of_stage, sources, tuple(terms), out))

    def _exchange(self, index: int, sources: list[ValueSource]) -> _Lap:
        """Swap all records with the other node. Return the terms of the mean."""
        slot = self._slots[index % SLOTS]
        records = self._share(index).records
        everything = range(len(records))
        self._encode(index, everything, sources, ())
        other = self._peer(1)
        own = TermRecords(OWN_RANK, slot.records, records.start, records.stop)
        if self._reads_rail:
            return [own, own._replace(rank=other)]
        sent, received = (self._records_at(at, everything) for at in (slot.records, slot.terms))
        yield [MessagePair(other, sent, other, received)]
        return [own, own._replace(offset=slot.terms)]

    def _rounds(self, index: int, sources: list[ValueSource]) -> _Lap:
        """Reduce-scatter the records and, in an all-reduce, gather them. Return as `_exchange`."""
        slot = self._slots[index % SLOTS]
        share = self._share(index)
        counts = share.counts if share.records else np.zeros(self._nodes, np.int64)
        bounds = _bounds(counts)
        rounds = compressed.round_peers(bounds, self._mean.form)
        first = share.records.start
        terms: list[TermRecords] = []
        inbox = slot.terms
        for peers in rounds:
            self._encode(index, range(peers[0].far.start, peers[-1].far.stop), sources, terms)
            transfers = []
            for distance, far, near in peers:
                sender = self._peer(-distance)
                if self._reads_rail:
                    # The sender's records begin with those of the owners before this rank.
                    there = range(int(counts[-distance:].sum()), bounds[-1])
                    offset = self._records_at(slot.records, there).start
                    terms.append(TermRecords(sender, offset, first, first + len(near)))
                    continue
                sent = self._records_at(slot.records, far)
                received = self._records_at(inbox, near)
                transfers.append(MessagePair(self._peer(distance), sent, sender, received))
                terms.append(TermRecords(OWN_RANK, inbox, first, first + len(near)))
                inbox = round_up(received.stop, ALIGNMENT)
            if self._reads_rail:
                self._barrier()
            else:
                yield transfers
        # The owner decodes the records of its complete sums too, or it would have other bytes.
        self._encode(index, range(bounds[1]), sources, terms)

        if self._reads_rail:  # each owner's records begin with its complete sums
            ranks = OWN_RANK, *map(self._peer, range(1, self._nodes))
            owned = zip(ranks, bounds, bounds[1:], strict=False)
            return [TermRecords(rank, slot.records, start, stop) for rank, start, stop in owned]
        for peers in reversed(rounds if self._mean.kind == "allreduce" else []):
            yield [
                MessagePair(
                    self._peer(-distance),
                    self._records_at(slot.records, near),
                    self._peer(distance),
                    self._records_at(slot.records, far),
                )
                for distance, far, near in peers
            ]
        return [TermRecords(OWN_RANK, slot.records, first, share.records.stop)]

    # On the node.

    def _staged_offset(self, index: int, holder: int, rail: int) -> int:
        """Return what turns `staged` of a rail's pieces into offsets in a rank's memory.

        Both are local ranks. A rank leaves out its own share, which it reads from its arrays.
        """
        left_out = self.stages[index].shares.get(holder, _NO_SHARE).staged if holder < rail else ()
        return self._slots[index % SLOTS].staged - len(left_out)

    def _stage_in(self, staged: Sequence[int], exact: Array, searches: bool) -> None:
        """Add one kernel that stages these stages, if they exist, and the exact arrays."""
        local_rank = self._place.local_rank
        tables = [exact]
        for index, stage in enumerate(self.stages):
            for rail, share in stage.shares.items():
                has_place = self._is_staged and index in staged and rail != local_rank
                if has_place or searches:
                    pieces = stage.pieces[share.pieces].copy()
                    offsets = pieces["staged"] + self._staged_offset(index, local_rank, rail)
                    pieces["staged"] = offsets if has_place else NONE
                    tables.append(pieces)
        if len(pieces := np.concatenate(tables)):
            self.steps.append(StageIn(pieces, searches))

    def _sources(self, index: int) -> list[ValueSource]:
        """Return where this rank finds each local rank's values of its share."""
        own = self._place.local_rank
        sources = [ValueSource(OWN_RANK)] * self._place.local_size
        shares = self.stages[index].shares
        staged = self._share(index).staged
        inbox = self._slots[index % SLOTS].copies
        transfers = []
        for target, source in self._neighbor_pairs():
            if self._reads_arrays:
                sources[source] = ValueSource(source)
            elif self._shares_memory:
                sources[source] = ValueSource(source, True, self._staged_offset(index, source, own))
            else:
                theirs = shares.get(target, _NO_SHARE).staged
                start = self._staged_offset(index, own, target) + theirs.start
                sent = Span(SCRATCH, start, start + len(theirs))
                received = Span(SCRATCH, inbox, inbox + len(staged))
                transfers.append(MessagePair(target, sent, source, received))
                sources[source] = ValueSource(OWN_RANK, True, inbox - staged.start)
                inbox = received.stop
        self._move_on_node(index, transfers)
        return sources

    def _terms_of_node(self, index: int) -> list[TermRecords]:
        """Return the terms of the mean for the shares of all rails."""
        slot = self._slots[index % SLOTS]
        shares = self.stages[index].shares
        own = self._share(index).records
        terms = []
        transfers = []
        inbox = slot.copies
        for offset in (slot.records, slot.terms) if self._exchanges else (slot.records,):
            terms.append(TermRecords(OWN_RANK, offset, own.start, own.stop))
            for target, source in self._neighbor_pairs():
                theirs = shares.get(source, _NO_SHARE).records
                if self._shares_memory:
                    terms.append(TermRecords(source, offset, theirs.start, theirs.stop))
                    continue
                sent = self._records_at(offset, range(len(own)))
                received = self._records_at(inbox, range(len(theirs)))
                transfers.append(MessagePair(target, sent, source, received))
                terms.append(TermRecords(OWN_RANK, inbox, theirs.start, theirs.stop))
                inbox = round_up(received.stop, ALIGNMENT)
        self._move_on_node(index, transfers)
        return terms

    def _neighbor_pairs(self) -> list[tuple[int, int]]:
        """Return the local ranks at each distance to the right and to the left."""
        own, size = self._place.local_rank, self._place.local_size
        return [((own + distance) % size, (own - distance) % size) for distance in range(1, size)]

    def _move_on_node(self, index: int, between_local_ranks: list[MessagePair]) -> None:
        """Add a round that stands in for shared memory.

        It does not take a turn, since other nodes may have no such round.
        """
        ranks = self._neighbors
        transfers = [
            MessagePair(ranks[target], sent, ranks[source], received)
            for target, sent, source, received in _without_empty(between_local_ranks)
        ]
        if transfers:
            self.steps += Ready(index), MessageRound(index, transfers)


def _bounds(counts: Array) -> list[int]:
    """Return where the records of the owner at each distance begin, and where the last end."""
    return [0, *counts.cumsum().tolist()]


def _without_empty(transfers: list[MessagePair]) -> list[MessagePair]:
    return [one for one in transfers if one.sent.nbytes or one.received.nbytes]
