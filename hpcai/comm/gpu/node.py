"""Collectives among the GPUs of one node. The hosts meet and queue work; they never wait for a GPU.

Symmetric arrays are worked on in place. Other memory passes through a segment of each rank, piece
by piece, unless the caller has moved it into the workspace (workspace.py).

In a wire format over NCCL the hosts do not meet either: the GPUs wait for each other in a *fence*.

A *symmetric* array lies in a *block* that all GPUs of the node have mapped, by CUDA IPC; a
*segment* is a buffer of that kind. A GPU may touch the others' memory after their event `ready`,
and reuse its own after their event `finished`. The hosts *meet* in a barrier between recording an
event and waiting for it, since a stream waits only for what has been recorded already.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from hpcai.comm.algorithms import schedule
from hpcai.comm.algorithms.schedule import Span
from hpcai.comm.gpu import direct, memory, peers
from hpcai.comm.gpu.direct import NodeCall, PeerArrays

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


class NodeGpus:
    """One rank's part in the collectives of its node.

    lie_alike: with a fence, whether the present call's arrays have the same locations on all ranks.
    """

    def __init__(
        self,
        node_peers: peers.Peers,
        meet: Callable[[str], None],
        fence: Callable[[], None] | None = None,
    ):
        """Prepare the collectives.

        Args:
            meet: meet(activity) waits for the hosts of the node's ranks.
            fence: queues a barrier of their GPUs, which replaces events and meetings.
        """
        self.lie_alike = False
        self._fence = fence
        self.peers = node_peers
        self._meet = meet
        self._rank = node_peers.transport.rank
        # Non-blocking, so that its copies do not wait for the kernels of the default stream.
        self._copy_stream = node_peers.xp.cuda.Stream(non_blocking=True)

    def run(
        self,
        base: int,
        spans: Sequence[Span],
        itemsize: int,
        call: NodeCall,
        shares_fence: bool = False,
    ) -> None:
        """Run a schedule's collective on each of these spans of the buffer at address `base`.

        shares_fence: whether the fence of the same step on another array serves this one too.
        """
        if self._fence is not None:
            self._run_fenced(base, spans, itemsize, call, shares_fence)
            return
        # Only a rank itself knows whether its array is symmetric, and all must choose the same way.
        first = spans[0].start
        self.peers.publish(base + first)
        self._meet(call.kind)
        if location := self.peers.common_location():
            block, offset = location
            parts = [(offset + span.start - first, span.nbytes // itemsize) for span in spans]
            self.in_place(block, parts, itemsize, call)
            return
        self._meet(call.kind)  # all have read the locations, even if the spans are empty
        for span in spans:
            self.through_segments(base + span.start, span.nbytes // itemsize, itemsize, call)

    def _run_fenced(
        self, base: int, spans: Sequence[Span], itemsize: int, call: NodeCall, shares_fence: bool
    ) -> None:
        """As `run`, for the steps of a wire format.

        The ranks have published their locations before they compared the call (`lie_alike`), so the
        hosts need not meet here.
        """
        # A kernel finds the other ranks' arrays at this rank's location, so all must lie alike.
        location = self.peers.own_location(base) if self.lie_alike else None
        if location is None:
            for span in spans:
                self.through_segments(base + span.start, span.nbytes // itemsize, itemsize, call)
            return
        block, offset = location
        parts = [(offset + span.start, span.nbytes // itemsize) for span in spans]
        # From a reduce-scatter to its all-gather, only a chunk's owner touches it on any GPU.
        if call.kind != "allgather" and not shares_fence:
            self._barrier(self.peers.ready, call.kind)
        self._launch(block, parts, itemsize, call)
        if call.kind != "reduce_scatter" and not shares_fence:
            self._barrier(self.peers.finished, call.kind)

    def in_place(
        self, block: peers.GpuBlock, parts: Sequence[tuple[int, int]], itemsize: int, call: NodeCall
    ) -> None:
        """Run a collective on each part of a block, given by its offset and its elements.

        All ranks have recorded `ready`, and the hosts have met since.
        """
        self.peers.ready.wait_on_stream()
        self._launch(block, parts, itemsize, call)
        # Other GPUs write this rank's array too, so later work must wait for their kernels.
        self._barrier(self.peers.finished, call.kind)

    def _launch(
        self, block: peers.GpuBlock, parts: Sequence[tuple[int, int]], itemsize: int, call: NodeCall
    ) -> None:
        """Queue a kernel for each part. The caller's barriers serve all parts at once."""
        for offset, n in parts:
            arrays = PeerArrays(block.bases, offset, n, itemsize, self._rank)
            direct.COLLECTIVES[call.kind](arrays, call)

    def _barrier(self, events: peers.RankEvents, activity: str) -> None:
        """Make the current stream wait for the work that all ranks have queued so far."""
        events.record()  # also with a fence, since `finished` tells when memory may be freed
        if self._fence is not None:
            self._fence()
        else:
            self._meet(activity)
            events.wait_on_stream()

    def through_segments(self, address: int, n: int, itemsize: int, call: NodeCall) -> None:
        """Run a collective on n elements at any address. The ranks must have segments.

        While a piece is worked on in one half of the segments, another stream empties and fills the
        other half.
        """
        segments = self.peers.segments()
        assert segments is not None
        xp = self.peers.xp
        current = xp.cuda.get_current_stream()
        half_bytes = peers.SEGMENT_BYTES // 2
        halves = [segments.addresses[self._rank] + offset for offset in (0, half_bytes)]
        pieces = _pieces(call, self._rank, n, itemsize, half_bytes)

        def copy_around(index: int, stream: Any) -> None:
            """Copy out the piece before this one, and copy in the next."""
            # Both pieces use the same half, so the results must leave before the inputs arrive.
            half = halves[(index + 1) % 2]
            for in_array, in_segment, nbytes in pieces[index - 1].results if index > 0 else ():
                memory.copy(xp, address + in_array, half + in_segment, nbytes, stream)
            if index + 1 < len(pieces):
                for in_array, in_segment, nbytes in pieces[index + 1].inputs:
                    memory.copy(xp, half + in_segment, address + in_array, nbytes, stream)

        # Only copies in the first piece. It stays on this stream, since no kernel could overlap it.
        copy_around(-1, current)
        for index, piece in enumerate(pieces):
            # A single piece has nothing to overlap, and saves the events of a second stream.
            if len(pieces) > 1:
                # The other half is free only once the previous piece's kernels have finished.
                self._copy_stream.wait_event(current.record())
                copy_around(index, self._copy_stream)
            try:
                self._barrier(self.peers.ready, call.kind)
                self._launch(segments, [(index % 2 * half_bytes, piece.n)], itemsize, call)
                self._barrier(self.peers.finished, call.kind)
            finally:
                # Also after an error: later work on this stream must not overtake the copies.
                if len(pieces) > 1:
                    current.wait_event(self._copy_stream.record())
        copy_around(len(pieces), current)


@functools.lru_cache(maxsize=1024)
def _pieces(
    call: NodeCall, rank: int, n: int, itemsize: int, segment_bytes: int
) -> list[SegmentPiece]:
    """Cut a collective into pieces.

    A rank copies in only what others read, and out only what it gets.

    The result is cached, since training repeats the same calls in every step.
    """
    pieces = []
    # Otherwise a piece needs a slice of every owner's chunk, so that it is a collective of its own.
    parts = 1 if call.kind in ELEMENTWISE else len(call.owners)
    for slices in schedule.pieces(n, parts, segment_bytes // itemsize):
        chunks = _byte_ranges(slices, itemsize)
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
