"""Schedules: what one rank does in one collective, as a list of steps on ranges of buffers.

A rank runs its steps in order. `Send` and `Receive` only start a message, and a later `Await` ends
it, so folds overlap with transfers. Algorithms write no waits: the `Builder` puts one before each
step that needs the bytes of a message in flight. The executors (comm/executors) run schedules, and
counter.py counts them.

Since a schedule is data, CPUs and GPUs share each algorithm, and tests can check 1,000 nodes on one
core. Steps name buffers by number, so one schedule serves every call of the same size.

To *fold* is to reduce elementwise. The *opening* is the steps up to `Check`, in which the ranks
compare the *digest*, a hash of their call. A *chunk* is one rank's or node's part of an array, and
a *segment* is as much as one message carries.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np

from hpcai.comm.base import rank_lists
from hpcai.common.integers import ceil_div, round_up
from hpcai.common.xp import Array
from hpcai.ops import wire

# The buffers.
ARRAY = 0  # the caller's array
SCRATCH = 1  # memory that the executor keeps
SOURCE = 2  # the input of an out-of-place call
# A compressed call has its residual as ARRAY, and the arrays of its bucket from here on.
FIRST_RUN = 2

MAX_IN_FLIGHT = 64
"""The number of slots for messages in flight.

The native executor has one bit for each in a 64-bit word.
"""

CACHE_LINE = 64


class Span(NamedTuple):
    """The bytes from `start` to `stop` of a buffer."""

    buffer: int
    start: int
    stop: int

    @property
    def nbytes(self) -> int:
        """The length."""
        return self.stop - self.start

    def at(self, offset: int, nbytes: int) -> Span:
        """Return `nbytes` bytes from this offset in the span."""
        return Span(self.buffer, self.start + offset, self.start + offset + nbytes)

    def elements(self, where: slice, itemsize: int) -> Span:
        """Return a slice of the span's elements.

        Spans count bytes, but a cut must not fall within an element.
        """
        start = self.start + where.start * itemsize
        stop = self.start + where.stop * itemsize
        return Span(self.buffer, start, stop)

    def cut(self, parts: int, itemsize: int) -> list[Span]:
        """Cut the span's elements into parts, as `split` does.

        Sender and receiver cut by this one rule, so their messages have equal lengths.
        """
        count = self.nbytes // itemsize
        return [self.elements(split(count, parts, part), itemsize) for part in range(parts)]

    def overlaps(self, other: Span) -> bool:
        """Return whether two spans, neither of which is empty, have a byte in common.

        The `Builder` derives all waits from this test.
        """
        return self.start < other.stop and other.start < self.stop and self.buffer == other.buffer


DIGEST = Span(SCRATCH, CACHE_LINE - 8, CACHE_LINE)
"""Holds the digest of the call when a schedule starts, and 0 once ranks are known to differ.

It ends a cache line, so that a short array behind it is aligned, and one message carries both.
"""


class Send(NamedTuple):
    """Start to send. Messages from one rank to another arrive in order."""

    slot: int
    peer: int
    span: Span


class Receive(NamedTuple):
    """Start to receive.

    Before the `Check` the message may be shorter than the span; afterwards it is as long.

    Until then the peer may be in another call, so the span has room for any call's message.
    """

    slot: int
    peer: int
    span: Span


class Await(NamedTuple):
    """Wait until the message in this slot is complete."""

    slot: int


class Fold(NamedTuple):
    """out = (left OP right) / divisor, with the call's operation. `out` may be an operand."""

    out: Span
    left: Span
    right: Span
    divisor: int

    @property
    def nbytes(self) -> int:
        """The bytes that it writes."""
        return self.out.nbytes


class Copy(NamedTuple):
    """out = source.

    If the lengths differ, 16-bit floats are widened to f32, or f32 is rounded to them.
    """

    out: Span
    source: Span

    @property
    def nbytes(self) -> int:
        """The bytes that it writes."""
        return self.out.nbytes


class Code(NamedTuple):
    """Encode or decode f32 values in the schedule's wire format (ops/wire.py).

    With `out`: out = the records of values + residual + terms, and the residual keeps the error.
    Without: values = the sum of one or two terms / divisor.

    Coding is a step so that it overlaps with transfers, and needs no copy of the gradient.

    pieces: the parts of `values` on which it works, as for `wire.table`.
    """

    values: Span
    pieces: Array
    terms: Sequence[Span]
    out: Span | None
    divisor: int

    @property
    def nbytes(self) -> int:
        """The bytes of the values that it codes."""
        return 4 * int(self.pieces[:, -1].sum())  # the last column is the length

    def table(self) -> Array:
        """Return the pieces and the terms as one array."""
        return wire.table(self.pieces, [term.start for term in self.terms])


class ChunkPieces(NamedTuple):
    """A piece of each of several chunks, described by a rule.

    Attributes:
        array, itemsize, parts: its elements are cut into `parts` chunks, as by `split`.
        chunks: the numbers of the chunks that have a piece.
        offset, length: of the piece in its chunk, in elements. A piece ends with its chunk at the
            latest.
    """

    array: Span
    itemsize: int
    parts: int
    chunks: range
    offset: int
    length: int


class Slots(NamedTuple):
    """Room for `ChunkPieces`: a slot for each, as long as a whole piece.

    The slots, one after the other, are cut into cells.

    Attributes:
        span: begins with the first cell, and includes the last.
        itemsize: of the pieces, or 4 if their 16-bit floats are widened.
        cell_length: the elements of a cell.
        pitch: the elements from the start of one cell to the start of the next.
        first: the slot of the first piece.
    """

    span: Span
    itemsize: int
    cell_length: int
    pitch: int
    first: int = 0


class Pack(NamedTuple):
    """Copy pieces into their slots, or back if `unpacks`.

    One step serves all ranks of a node. With a step for each rank, a block of a reduce-scatter
    would have 16,384 steps on 128 nodes of 128 ranks.
    """

    pieces: ChunkPieces
    slots: Slots
    unpacks: bool

    @property
    def nbytes(self) -> int:
        """The bytes of the slots that it uses."""
        return len(self.pieces.chunks) * self.pieces.length * self.slots.itemsize

    def copies(self) -> Iterator[Copy]:
        """Yield the step's copies: one for each cell that a piece touches.

        Cells lie apart, one in each rail's row of a table, so a piece is cut where a cell ends.
        """
        pieces = self.pieces
        slots = self.slots
        for slot, number in enumerate(pieces.chunks, slots.first):
            chunk = split(pieces.array.nbytes // pieces.itemsize, pieces.parts, number)
            start = chunk.start + pieces.offset
            stop = min(start + pieces.length, chunk.stop)
            position = slot * pieces.length
            while start < stop:
                cell, in_cell = divmod(position, slots.cell_length)
                length = min(stop - start, slots.cell_length - in_cell)
                piece = pieces.array.at(start * pieces.itemsize, length * pieces.itemsize)
                offset = cell * slots.pitch + in_cell
                packed = slots.span.at(offset * slots.itemsize, length * slots.itemsize)
                yield Copy(piece, packed) if self.unpacks else Copy(packed, piece)
                start += length
                position += length


def packs_of_ranks(
    ranks: Sequence[int], pieces: ChunkPieces, slots: Slots, unpacks: bool = False
) -> list[Pack]:
    """Return the `Pack`s for the chunks of a list of ranks, which replaces `pieces.chunks`.

    A `Pack` takes a range, so ranks that follow no single rule need several.
    """
    return [
        Pack(pieces._replace(chunks=run), slots._replace(first=slots.first + index), unpacks)
        for index, run in rank_lists.runs(ranks)
    ]


class Windows(NamedTuple):
    """Disjoint parts of a span, by their offsets in it and their bytes."""

    starts: Sequence[int]
    lengths: Sequence[int]


class OnNode(NamedTuple):
    """A collective among the ranks of this node, which folds in the order of base/domains.py.

    If the ranks of the node turn out to make different calls, DIGEST becomes 0 and later such steps
    do nothing.

    Attributes:
        kind: one of checks.NATIVE_KINDS.
        owners: the local ranks that own the chunks of a reduce-scatter or an all-gather, ascending.
        root: a local rank.
        out: a reduce-scatter with `out` only reads the span, and writes this rank's chunk there.
        divisor: of a reduce-scatter's result.
        windows: the owners' chunks, if they are not the whole span in equal parts (columns.py).
        lag: so many of the latest steps of this kind may be unfinished afterwards; empty ones do
            not count. Until all have finished, every step on the node has one (running_chain.py).
    """

    kind: str
    span: Span
    itemsize: int
    owners: Sequence[int]
    root: int
    out: Span | None = None
    divisor: int = 1
    windows: Windows | None = None
    lag: int | None = None

    @property
    def nbytes(self) -> int:
        """The bytes on which it works."""
        return sum(self.windows.lengths) if self.windows else self.span.nbytes

    def chunks(self) -> list[Span]:
        """Return the chunk of each owner."""
        if self.windows:
            return list(map(self.span.at, *self.windows))
        return self.span.cut(len(self.owners), self.itemsize)


PIECE_FIELDS = ("rank", "offset", "buffer", "start", "nbytes")
"""A piece: a local rank, the offset in its offer, where the bytes go, and how many they are."""


def piece_table(rank: Any, offset: Any, buffer: Any, start: Any, nbytes: Any) -> Array:
    """Return a row for each piece that is not empty.

    The arguments are integers or arrays, which are broadcast.

    A table in place of objects keeps Python from looping over all ranks.
    """
    columns = (rank, offset, buffer, start, nbytes)
    table = np.empty((*np.broadcast(*columns).shape, len(columns)), np.int64)
    for index, column in enumerate(columns):
        table[..., index] = column
    table = table.reshape(-1, len(columns))
    has_bytes = table[:, -1] > 0  # the last column is `nbytes`
    return table[has_bytes]


NO_PIECES = np.empty((0, len(PIECE_FIELDS)), np.int64)


class Fetch(NamedTuple):
    """A collective on the node, in which every rank offers a span and copies pieces of any offers.

    It compares the ranks' calls as `OnNode` does.

    Attributes:
        offer: the bytes that other ranks may copy.
        pieces: what this rank copies, from `piece_table`.
        longest: an upper bound on the bytes of an offer; equal on all ranks.
        is_short: whether the offers must pass through shared segments, as when the pieces are too
            short for a system call each; equal on all ranks.
        has_one_reader: whether only one rank has pieces, which are all ranks' whole offers. Each
            rank may then write its own offer there. Equal on all ranks.
    """

    offer: Span
    pieces: Array
    longest: int
    is_short: bool
    has_one_reader: bool = False

    @property
    def nbytes(self) -> int:
        """The bytes that it writes."""
        return int(self.pieces[:, -1].sum())  # the last column is `nbytes`


class Compare(NamedTuple):
    """Set DIGEST to 0 if this digest, which has arrived, differs from it."""

    digest: Span


class Check(NamedTuple):
    """End the call with a mismatch if DIGEST is 0.

    No earlier step writes the array, unless it has compared all ranks' calls. So a mismatch leaves
    the caller's values unchanged.
    """


Step = Send | Receive | Await | Fold | Copy | Code | Pack | OnNode | Fetch | Compare | Check


class Schedule(NamedTuple):
    """One rank's part of a collective.

    widens: whether folds work on f32 in place of the array's 16-bit floats.
    form: the wire format of its `Code` steps.
    sends_16_bits: whether no message after the `Check` has widened values.
    """

    steps: Sequence[Step]
    scratch_bytes: int
    widens: bool
    form: str = ""
    sends_16_bits: bool = False


MAY_ROUND = 1
"""In place of the root, which a sum or a mean does not have, this asks for `Call.may_round`."""


class Call(NamedTuple):
    """What a schedule depends on, besides the layout and the rank.

    Attributes:
        kind: one of checks.NATIVE_KINDS.
        length, itemsize: of the array.
        widens: whether the array has 16-bit floats that are folded as f32.
        divisor: of a mean.
        buffer: the one that holds the array.
        has_source: whether SOURCE has the input too (out_of_place.py). This alone may differ
            between ranks.
        may_round: whether the sum of a node or of a group of nodes may be rounded to 16 bits.
    """

    kind: str
    length: int = 0
    itemsize: int = 1
    widens: bool = False
    divisor: int = 1
    root: int = 0
    buffer: int = ARRAY
    has_source: bool = False
    may_round: bool = False

    @property
    def array(self) -> Span:
        """The whole array."""
        return Span(self.buffer, 0, self.length * self.itemsize)

    @property
    def fold_itemsize(self) -> int:
        """The bytes of an element while it is folded."""
        return 4 if self.widens else self.itemsize


class Pacing(NamedTuple):
    """How long transfers are cut into messages for a transport.

    It must be equal on all ranks. Only `block_bytes` can change the bits of a result.

    Attributes:
        segment_bytes: the longest message that is folded or forwarded.
        depth: how many segments a rank sends, and receives, ahead of the one that it folds.
        copy_bytes: the longest message that is only stored, if that is more.
        block_bytes: the longest block of a GPU; 0 for those that suit a CPU's cache.
        overlaps: whether the executor moves messages during a collective on the node, and knows
            its windows and its lag. Only the native executor does.
        column_bytes: the shortest column on which a node works between the steps of its rails
            (columns.py); 0 where the cores themselves move the messages, so that nothing is gained.
    """

    segment_bytes: int
    depth: int
    copy_bytes: int = 0
    block_bytes: int = 0
    overlaps: bool = False
    column_bytes: int = 0

    @property
    def longest_copy(self) -> int:
        """The bytes of the longest message that is only stored."""
        return max(self.segment_bytes, self.copy_bytes)


FABRIC = Pacing(segment_bytes=512 << 10, depth=3, copy_bytes=32 << 20, column_bytes=256 << 10)
"""The pacing of a fast fabric, where each long message costs a handshake."""


class Rail(NamedTuple):
    """One rank of each node, and this rank's index among them."""

    ranks: Sequence[int]
    position: int

    @property
    def size(self) -> int:
        """The number of nodes."""
        return len(self.ranks)

    def peer(self, distance: int) -> int:
        """Return the rank that is `distance` places to the right, around the ring.

        Algorithms count in distances, so that the same code serves every position.
        """
        return self.ranks[(self.position + distance) % len(self.ranks)]


class Builder:
    """Collects the steps of a schedule, and inserts their waits. It drops steps on empty spans."""

    def __init__(self, pacing: Pacing, opens: bool = True):
        """opens: whether the schedule compares the ranks' calls; else that is done beforehand."""
        self.pacing = pacing
        self.opens = opens
        self.steps: list[Step] = []
        self._in_flight: list[Send | Receive] = []
        self._free_slots = list(reversed(range(MAX_IN_FLIGHT)))
        self._regions: dict[object, Span] = {}
        self._scratch_bytes = DIGEST.stop

    def scratch(self, name: object, nbytes: int) -> Span:
        """Return scratch memory.

        Requests with the same name share it if it is long enough, so that the memory does not grow
        with the number of blocks. The builder's waits make that reuse safe. The first region
        follows DIGEST.
        """
        region = self._regions.get(name)
        if region is None or region.nbytes < nbytes:
            region = Span(SCRATCH, self._scratch_bytes, self._scratch_bytes + nbytes)
            self._regions[name] = region
            # Every region begins at a cache line, and so is aligned for any dtype.
            self._scratch_bytes += round_up(nbytes, CACHE_LINE)
        return region.at(0, nbytes)

    def send(self, peer: int, span: Span, may_grow: bool = False) -> None:
        """Start to send one message. may_grow: whether the executor may stretch it.

        A long send is moved before a receive from the same peer that was just added. That receive
        would let the peer's bytes flow, and over TCP the answer to the send's handshake would wait
        behind them all. An exchange would then take twice as long.
        """
        if span.nbytes:
            self._before_reading(span)
            self._start(Send, peer, span)
            # A plan for uneven counts is built for parts of one byte, and stretched in each call.
            # So its spans do not show how long the message will be.
            is_long = may_grow or span.nbytes > self.pacing.segment_bytes
            match self.steps[-2:]:
                case [Receive() as receive, send] if is_long and receive.peer == peer:
                    self.steps[-2:] = [send, receive]

    def receive(self, peer: int, span: Span) -> None:
        """Start to receive one message."""
        # The sender drops an empty message too, so both ends stay matched.
        if span.nbytes:
            self._before_writing(span)
            self._start(Receive, peer, span)

    def fold(self, out: Span, left: Span, right: Span, divisor: int = 1) -> None:
        """Add a `Fold`, after waits for only those messages that touch its spans."""
        if out.nbytes:
            self._before_reading(left)
            self._before_reading(right)
            self._before_writing(out)
            self.steps.append(Fold(out, left, right, divisor))

    def copy(self, out: Span, source: Span) -> None:
        """Add a `Copy`, unless the bytes are in place.

        So an algorithm can always copy its result, and pays only if that must move or be rounded.
        """
        if out.nbytes and out != source:
            self._before_reading(source)
            self._before_writing(out)
            self.steps.append(Copy(out, source))

    def move(self, out: Span, source: Span) -> None:
        """As `copy`, for a source that no later step reads.

        If the source was folded right before the `Check`, that fold moves behind the `Check`, where
        it may write `out` itself. That saves a short all-reduce a copy.
        """
        match self.steps[-2:]:
            # Unequal lengths mean rounding to 16 bits, which only a `Copy` does.
            case [Fold() as fold, Check()] if fold.out == source and out.nbytes == source.nbytes:
                self.steps[-2:] = [Check(), fold._replace(out=out)]
            case _:
                self.copy(out, source)

    def code(self, step: Code) -> None:
        """Add a `Code`. Only records travel, so its f32 values need no wait."""
        for term in step.terms:
            self._before_reading(term)
        # Decoding has no `out`: it writes only the values.
        if step.out is not None:
            self._before_writing(step.out)
        self.steps.append(step)

    def pack(self, pieces: ChunkPieces, slots: Slots, unpacks: bool = False) -> None:
        """Add a `Pack`. It waits for whole spans, since its single copies are never listed here."""
        # A `Pack` without elements would only add waits.
        if pieces.chunks and pieces.length:
            self._before_reading(slots.span if unpacks else pieces.array)
            self._before_writing(pieces.array if unpacks else slots.span)
            self.steps.append(Pack(pieces, slots, unpacks))

    def pack_ranks(
        self, ranks: Sequence[int], pieces: ChunkPieces, slots: Slots, unpacks: bool = False
    ) -> None:
        """Add the `Pack`s for the chunks of a list of ranks; see `packs_of_ranks`."""
        self.pack_all(packs_of_ranks(ranks, pieces, slots, unpacks))

    def pack_all(self, packs: Sequence[Pack]) -> None:
        """Add `Pack`s that were made elsewhere, each with its waits."""
        for step in packs:
            self.pack(*step)

    def on_node(
        self,
        kind: str,
        span: Span,
        itemsize: int,
        owners: Sequence[int],
        root: int,
        out: Span | None = None,
        divisor: int = 1,
    ) -> None:
        """Add an `OnNode`. Messages end before it, unless the executor moves them meanwhile.

        MPI moves a message only while it is polled. If ranks stood at their nodes' barriers with
        messages in flight, two rails could wait for each other.
        """
        # A step with `out` also writes there, which a wait for `span` alone would not cover.
        if self.pacing.overlaps and out is None:
            self._before_writing(span)
        else:
            self.wait_for_all()
        self.steps.append(OnNode(kind, span, itemsize, owners, root, out, divisor))

    def fetch(self, step: Fetch) -> None:
        """Add a `Fetch`, after all messages have ended.

        No executor moves messages during a `Fetch`; see `on_node` for the deadlock.
        """
        self.wait_for_all()
        self.steps.append(step)

    def compare(self, digest: Span) -> None:
        """Add a `Compare`."""
        # `Compare` may write DIGEST, which the own send reads. That wait comes first: the send ends
        # while the peer's message is still on its way.
        self._before_writing(DIGEST)
        self._before_reading(digest)
        self.steps.append(Compare(digest))

    def check(self) -> None:
        """Add the `Check`. The call may end there, so no message may be left in flight."""
        self.wait_for_all()
        self.steps.append(Check())

    def wait_for(self, span: Span, only_reads: bool = False) -> None:
        """End the messages in flight that touch a span, or only those that a reader must await.

        It is for callers that append steps themselves, or that must place a wait early.
        """
        if only_reads:
            self._before_reading(span)
        else:
            self._before_writing(span)

    def wait_for_all(self) -> None:
        """End all messages in flight."""
        # A copy of the list, from which `_wait` removes.
        for message in list(self._in_flight):
            self._wait(message)

    def take_steps(self) -> list[Step]:
        """End all messages, and remove and return the steps so far. The scratch memory stays.

        node_messages.py uses it to put messages in the place of single steps of another schedule.
        """
        self.wait_for_all()
        steps = self.steps
        self.steps = []
        return steps

    def finish(self, widens: bool) -> Schedule:
        """Return the schedule. It ends all messages, since the caller may then reuse its array."""
        self.wait_for_all()
        return Schedule(self.steps, self._scratch_bytes, widens)

    def segments(self, span: Span, itemsize: int = 1) -> list[Span]:
        """Cut a span into messages of about equal length, which are folded or forwarded.

        A rank can then fold or forward one message while the next ones travel.
        """
        return span.cut(ceil_div(span.nbytes, self.pacing.segment_bytes), itemsize)

    def copies(self, span: Span, itemsize: int = 1) -> list[Span]:
        """Cut a span into messages that are only stored, and long, since each costs a handshake."""
        return span.cut(ceil_div(span.nbytes, self.pacing.longest_copy), itemsize)

    def _start(self, action: type[Send] | type[Receive], peer: int, span: Span) -> None:
        """Add a send or a receive in a free slot; if there is none, wait for the oldest message."""
        if not self._free_slots:
            self._wait(self._in_flight[0])
        message = action(self._free_slots.pop(), peer, span)
        self._in_flight.append(message)
        self.steps.append(message)

    def _before_reading(self, span: Span) -> None:
        """Wait for the receives that write into the span. Sends only read it, and may go on."""
        for message in list(self._in_flight):
            if type(message) is Receive and span.overlaps(message.span):
                self._wait(message)

    def _before_writing(self, span: Span) -> None:
        """Wait for the messages in flight that read or write the span."""
        for message in list(self._in_flight):
            if span.overlaps(message.span):
                self._wait(message)

    def _wait(self, message: Send | Receive) -> None:
        """Add the `Await` of a message, whose slot is then free for the next one."""
        self._in_flight.remove(message)
        self._free_slots.append(message.slot)
        self.steps.append(Await(message.slot))


def split(n: int, parts: int, index: int) -> slice:
    """Return part `index` of `range(n)`, cut into `parts` slices of nearly equal length.

    The lengths differ by at most one. The kernels cut by the same formula, and must agree with it.

    >>> [split(10, 4, i) for i in range(4)]
    [slice(0, 2, None), slice(2, 5, None), slice(5, 7, None), slice(7, 10, None)]
    """
    return slice(n * index // parts, n * (index + 1) // parts)


def pieces(n: int, parts: int, max_elements: int) -> Iterator[list[slice]]:
    """Cut `range(n)` into pieces, each with an equal slice of every part.

    A piece has at most `max_elements` elements, but at least one per part. Concatenated, the slices
    of a piece form an array whose own parts are these slices. So a collective that gives each rank
    its part can run piece by piece.

    >>> list(pieces(10, 2, 6))
    [[slice(0, 3, None), slice(5, 8, None)], [slice(3, 5, None), slice(8, 10, None)]]
    """
    step = max(1, max_elements // parts)
    chunks = [split(n, parts, i) for i in range(parts)]
    for offset in range(0, ceil_div(n, parts), step):
        yield [
            # Parts differ in length by one, so a shorter part's last slice is short, or empty.
            slice(min(part.start + offset, part.stop), min(part.start + offset + step, part.stop))
            for part in chunks
        ]
