"""Gives the schedule of a collective in place a source, so that it reads SOURCE and writes ARRAY.

The messages and the order of folds stay, so only some ranks may pass `out`. Bytes are read from the
source until a step has written them. Only those that are also this rank's result are copied.
"""

from __future__ import annotations

from typing import NamedTuple

from hpcai.comm.algorithms.hierarchical import BLOCK_BYTES, Place
from hpcai.comm.algorithms.schedule import (
    ARRAY,
    CACHE_LINE,
    SCRATCH,
    SOURCE,
    Await,
    Call,
    Copy,
    Fold,
    OnNode,
    Pack,
    Receive,
    Schedule,
    Send,
    Span,
    Step,
    split,
)
from hpcai.common.integers import round_up

TEMPORARY = SOURCE + 1
"""The buffer for partial sums that are too long for the scratch memory, which is never freed."""


class Rewritten(NamedTuple):
    """A schedule with a source, and the bytes that each call must give it as TEMPORARY."""

    schedule: Schedule
    temporary_bytes: int = 0


def rewrite(schedule: Schedule, call: Call, place: Place) -> Rewritten:
    """Return the schedule with a source.

    The source of an all-gather, and the result of a reduce-scatter, are only this rank's chunk.
    """
    nothing = call.array.at(0, 0)
    chunk = call.array.elements(split(call.length, place.layout.size, place.rank), call.itemsize)
    source = chunk if call.kind == "allgather" else call.array
    if call.kind == "broadcast" and place.rank != call.root:
        source = nothing
    result = chunk if call.kind == "reduce_scatter" else call.array
    in_scratch = Span(SCRATCH, 0, 0).at(round_up(schedule.scratch_bytes, CACHE_LINE), 0)

    def with_sums_in(spare: Span) -> _Rewriter:
        # If a fold spans the result and other chunks, all of them lie in the spare memory.
        for direct in (result, nothing):
            rewriter = _Rewriter(call, place.local_rank, source, direct, spare)
            for step in schedule.steps:
                rewriter.add(step)
            if rewriter.is_possible:
                break
        rewriter.finish(result)
        return rewriter

    rewriter = with_sums_in(in_scratch)
    if rewriter.spare.nbytes <= BLOCK_BYTES:
        return Rewritten(schedule._replace(steps=rewriter.steps, scratch_bytes=rewriter.spare.stop))
    rewriter = with_sums_in(Span(TEMPORARY, 0, 0))
    return Rewritten(schedule._replace(steps=rewriter.steps), rewriter.spare.nbytes)


class _Rewriter:
    """Collects the new steps.

    Args:
        source, result: the parts of the old array that SOURCE and ARRAY hold.
        spare: where the old array's other bytes go if a step writes them. It grows as needed.
    """

    def __init__(self, call: Call, local_rank: int, source: Span, result: Span, spare: Span):
        self.spare = spare
        self.steps: list[Step] = []
        self.is_possible = True  # no step writes both the result and other bytes
        self._kind = call.kind
        self._local_rank = local_rank
        self._source = source
        self._result = result
        self._unwritten = [source]

    def add(self, step: Step) -> None:
        """Add a step of the old schedule. What it reads is looked up before what it writes."""
        match step:
            case Send():
                step = step._replace(span=self._read(step.span))
            case Receive():
                step = step._replace(span=self._write(step.span))
            case Fold(out, left, right):
                step = step._replace(left=self._read(left), right=self._read(right))
                step = step._replace(out=self._write(out))
            case Copy(out, source):
                step = Copy(source=self._read(source), out=self._write(out))
            case Pack(pieces, _, False):  # only the input is ever packed
                step = step._replace(pieces=pieces._replace(array=self._in_source(pieces.array)))
            case Pack(pieces) if self._kind == "alltoall":  # in the end it has unpacked all rows
                self._write(pieces.array)
            case OnNode() if step.span.buffer == ARRAY:
                step = self._on_node(step)
        self.steps.append(step)

    def finish(self, result: Span) -> None:
        """Copy the bytes of the result that are not in ARRAY yet."""
        if self._kind == "allreduce":  # the node writes other rails' sums, which `add` ignores
            return
        if self._kind == "reduce_scatter":
            sums = self._fill(result)
            if sums.buffer != ARRAY and sums.nbytes:
                self.steps.append(Copy(Span(ARRAY, 0, result.nbytes), sums))
            return
        # No message touches the rank's own bytes in ARRAY, so the last ones travel meanwhile.
        waits: list[Step] = []
        while isinstance(self.steps[-1], Await):
            waits.insert(0, self.steps.pop())
        self._fill(result)
        self.steps += waits

    def _on_node(self, step: OnNode) -> OnNode:
        """Return a step of the node. A sum is always the first step to read its bytes."""
        own = step.span.at(0, 0)
        if step.kind == "broadcast":
            own = step.span
        elif self._local_rank in step.owners:
            own = step.chunks()[step.owners.index(self._local_rank)]
        if step.kind == "reduce_scatter":
            out = self._write(own) if step.out is None else step.out
            return step._replace(span=self._in_source(step.span), out=out)
        self._fill(own)
        return step

    def _fill(self, span: Span) -> Span:
        """Copy what a span still lacks from the source, and return its new place."""
        for part in self._unwritten:
            start = max(part.start, span.start)
            stop = min(part.stop, span.stop)
            if span.buffer == ARRAY and start < stop:
                self.add(Copy(Span(ARRAY, start, stop), Span(ARRAY, start, stop)))
        return self._write(span)

    def _in_source(self, span: Span) -> Span:
        if span.buffer != ARRAY:
            return span
        return Span(SOURCE, 0, 0).at(span.start - self._source.start, span.nbytes)

    def _read(self, span: Span) -> Span:
        if any(_contains(part, span) for part in self._unwritten):
            return self._in_source(span)
        return self._fill(span)

    def _write(self, span: Span) -> Span:
        """Return the new place of a span: in the result, or for partial sums in spare memory."""
        if span.buffer != ARRAY:
            return span
        before = [part._replace(stop=min(part.stop, span.start)) for part in self._unwritten]
        after = [part._replace(start=max(part.start, span.stop)) for part in self._unwritten]
        self._unwritten = [part for part in before + after if part.nbytes > 0]
        if _contains(self._result, span):
            return Span(ARRAY, 0, 0).at(span.start - self._result.start, span.nbytes)
        if self._result.nbytes and span.overlaps(self._result):
            self.is_possible = False
        self.spare = self.spare.at(0, max(self.spare.nbytes, span.stop))
        return self.spare.at(span.start, span.nbytes)


def _contains(outer: Span, inner: Span) -> bool:
    return outer.buffer == inner.buffer and outer.start <= inner.start and inner.stop <= outer.stop
