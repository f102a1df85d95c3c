"""Collectives among the GPUs of one node. The hosts meet and queue work; they never wait for a GPU.

Symmetric arrays are worked on in place. Other memory passes through a segment of each rank, piece
by piece, unless the caller has moved it into the workspace (workspace.py).

A *symmetric* array lies in a *block* that all GPUs of the node have mapped, by CUDA IPC; a
*segment* is a buffer of that kind. A GPU may touch the others' memory after their event `ready`,
and reuse its own after their event `finished`. The hosts *meet* in a barrier between recording an
event and waiting for it, since a stream waits only for what has been recorded already.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from hpcai.comm.algorithms import schedule
from hpcai.comm.gpu import direct, peers
from hpcai.comm.gpu.actions import STREAM, ActionList, Buffer
from hpcai.comm.gpu.direct import NodeCall
from hpcai.comm.gpu.peers import RankEvents

ELEMENTWISE = ("allreduce", "broadcast")
"""Collectives that treat all elements alike, so that any slice is a piece."""


class ByteRange(NamedTuple):
    """Bytes that are copied between an array and a segment."""

    in_array: int
    in_segment: int
    nbytes: int


class SegmentPiece(NamedTuple):
    """What passes through the segments at once.

    Attributes:
        n: the number of elements.
        inputs: what a rank copies in before.
        results: what it copies out afterwards.
    """

    n: int
    inputs: Sequence[ByteRange]
    results: Sequence[ByteRange]


class NodeGpus(NamedTuple):
    """Appends one rank's part in the collectives of its node to a list of actions.

    copy_stream: fills and empties the segments beside the kernels.
    """

    peers: peers.Peers
    copy_stream: int

    def add(self, actions: ActionList, x: Buffer, n: int, call: NodeCall) -> None:
        """Append a collective on n elements."""
        if x.bases is None:
            self._through_segments(actions, x.address, n, call)
            return
        self.barrier(actions, self.peers.ready)
        self._launch(actions, x, n, call)
        # Other GPUs write this rank's array too, so later work must wait for their kernels.
        self.barrier(actions, self.peers.finished)

    def _launch(self, actions: ActionList, x: Buffer, n: int, call: NodeCall) -> None:
        transport = self.peers.transport
        actions.launch(direct.launch_of(call, x, n, transport.rank, transport.size))

    def barrier(self, actions: ActionList, events: RankEvents) -> None:
        """Make the call's stream wait for the work that all ranks have queued so far.

        A call takes `ready` and `finished` by turns: a meeting must lie between a wait for an event
        and its next record, and each of the two barriers is that meeting for the other.
        """
        actions.record(events.own.ptr)
        actions.add("MEET")
        for event in events.others:
            actions.wait_on_stream(event)

    def _through_segments(self, actions: ActionList, address: int, n: int, call: NodeCall) -> None:
        """Append a collective on n elements at any address. The ranks must have segments.

        While a piece is worked on in one half of the segments, another stream empties and fills the
        other half.
        """
        segments = self.peers.segments()
        assert segments is not None
        rank = self.peers.transport.rank
        half_bytes = peers.SEGMENT_BYTES // 2
        segment = Buffer(segments.addresses[rank], bases=segments.table)
        halves = segment, segment.at(half_bytes)
        pieces = _pieces(call, rank, n, half_bytes)

        def copy_around(index: int, stream: int) -> None:
            """Copy out the piece before this one, and copy in the next."""
            # Both pieces use the same half, so the results must leave before the inputs arrive.
            half = halves[(index + 1) % 2].address
            for in_array, in_segment, nbytes in pieces[index - 1].results if index > 0 else ():
                actions.copy(address + in_array, half + in_segment, nbytes, stream)
            if index + 1 < len(pieces):
                for in_array, in_segment, nbytes in pieces[index + 1].inputs:
                    actions.copy(half + in_segment, address + in_array, nbytes, stream)

        # A single piece has nothing to overlap, and saves the events of a second stream.
        overlaps = len(pieces) > 1
        event = actions.event() if overlaps else 0
        # Only copies in the first piece. It stays on this stream, since no kernel could overlap it.
        copy_around(-1, STREAM)
        for index, piece in enumerate(pieces):
            if overlaps:
                # The other half is free only once the previous piece's kernels have finished.
                actions.record(event)
                actions.wait_on_stream(event, self.copy_stream)
                copy_around(index, self.copy_stream)
            self.barrier(actions, self.peers.ready)
            self._launch(actions, halves[index % 2], piece.n, call)
            self.barrier(actions, self.peers.finished)
            if overlaps:
                actions.record(event, self.copy_stream)
                actions.wait_on_stream(event)
        copy_around(len(pieces), STREAM)


def _pieces(call: NodeCall, rank: int, n: int, segment_bytes: int) -> list[SegmentPiece]:
    """Cut a collective into pieces.

    A rank copies in only what others read, and out only what it gets.
    """
    pieces = []
    # Otherwise a piece needs a slice of every owner's chunk, so that it is a collective of its own.
    parts = 1 if call.kind in ELEMENTWISE else len(call.owners)
    for slices in schedule.pieces(n, parts, segment_bytes // call.itemsize):
        chunks = _byte_ranges(slices, call.itemsize)
        inputs = _coalesce(chunks)
        results = inputs
        # Not strict: an ELEMENTWISE call has one slice for all owners, and does not use `local`.
        local = [chunk for owner, chunk in zip(call.owners, chunks, strict=False) if owner == rank]
        if call.kind == "reduce_scatter":
            results = local
        elif call.kind == "allgather":
            inputs = local
        elif call.kind == "broadcast" and rank == call.root:
            results = []
        elif call.kind == "broadcast":
            inputs = []
        pieces.append(SegmentPiece(sum(part.stop - part.start for part in slices), inputs, results))
    return pieces


def _byte_ranges(slices: Sequence[slice], itemsize: int) -> list[ByteRange]:
    """Lay slices of an array into a segment, one after the other.

    The kernel then finds them as the chunks of one contiguous array.
    """
    ranges = []
    in_segment = 0
    for part in slices:
        nbytes = (part.stop - part.start) * itemsize
        ranges.append(ByteRange(part.start * itemsize, in_segment, nbytes))
        in_segment += nbytes
    return ranges


def _coalesce(ranges: list[ByteRange]) -> list[ByteRange]:
    """Join ranges that have no gaps in the array, so that they take one copy instead of many."""
    first = ranges[0]
    last = ranges[-1]
    if last.in_array - first.in_array == last.in_segment:
        return [first._replace(nbytes=last.in_segment + last.nbytes)]
    return ranges
