"""Rewrites the schedule of a collective in place, so that it reads SOURCE and writes ARRAY.

The messages and the order of folds stay, so only some ranks may pass `out`. Bytes are read from the
source until a step has written them, and are copied only for a step that works in place.
"""

from __future__ import annotations

from hpcai.comm.algorithms.hierarchical import BLOCK_BYTES
from hpcai.comm.algorithms.schedule import (
    ARRAY,
    CACHE_LINE,
    SCRATCH,
    SOURCE,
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
)
from hpcai.core.integers import round_up


def rewrite(schedule: Schedule, call: Call, chunk: Span) -> Schedule | None:
    """Return the schedule with `out`; None if it would keep too much scratch memory.

    chunk: this rank's, which is the input of an all-gather, and the result of a reduce-scatter.
    """
    source = chunk if call.kind == "allgather" else call.array
    result = chunk if call.kind == "reduce_scatter" else call.array
    # If a fold spans the result and other chunks, all of them lie in scratch memory.
    for direct in (result, result.at(0, 0)):
        rewriter = _Rewriter(source, direct, round_up(schedule.scratch_bytes, CACHE_LINE))
        for step in schedule.steps:
            rewriter.add(step)
        if rewriter.is_possible:
            break
    written = rewriter.fill(result)
    if written.buffer != ARRAY:
        rewriter.steps.append(Copy(Span(ARRAY, 0, result.nbytes), written))
    if rewriter.scratch_bytes - schedule.scratch_bytes > BLOCK_BYTES:
        return None
    return schedule._replace(steps=rewriter.steps, scratch_bytes=rewriter.scratch_bytes)


class _Rewriter:
    """Collects the new steps. source, result: the parts of the old array that the buffers hold."""

    def __init__(self, source: Span, result: Span, scratch_bytes: int):
        self.source = source
        self.result = result
        self.scratch_bytes = self._spare = scratch_bytes
        self.steps: list[Step] = []
        self.is_possible = True  # no step writes both the result and other bytes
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
            case Pack(pieces, _, unpacks):
                array = self.fill(pieces.array) if unpacks else self._read(pieces.array)
                step = step._replace(pieces=pieces._replace(array=array))
            case OnNode() if step.out is not None:
                step = step._replace(span=self._read(step.span))
            case OnNode():
                step = step._replace(span=self.fill(step.span))
        self.steps.append(step)

    def fill(self, span: Span) -> Span:
        """Copy what a span still lacks from the source, and return its new place."""
        for part in self._unwritten:
            start = max(part.start, span.start)
            stop = min(part.stop, span.stop)
            if span.buffer == ARRAY and start < stop:
                self.add(Copy(Span(ARRAY, start, stop), Span(ARRAY, start, stop)))
        return self._write(span)

    def _read(self, span: Span) -> Span:
        if any(_contains(part, span) for part in self._unwritten):
            return Span(SOURCE, 0, 0).at(span.start - self.source.start, span.nbytes)
        return self.fill(span)

    def _write(self, span: Span) -> Span:
        """Return the new place of a span: in the result, or for partial sums in scratch memory."""
        if span.buffer != ARRAY:
            return span
        before = [part._replace(stop=min(part.stop, span.start)) for part in self._unwritten]
        after = [part._replace(start=max(part.start, span.stop)) for part in self._unwritten]
        self._unwritten = [part for part in before + after if part.nbytes > 0]
        if _contains(self.result, span):
            return Span(ARRAY, 0, 0).at(span.start - self.result.start, span.nbytes)
        if self.result.nbytes and span.overlaps(self.result):
            self.is_possible = False
        self.scratch_bytes = max(self.scratch_bytes, self._spare + span.stop)
        return Span(SCRATCH, 0, 0).at(self._spare + span.start, span.nbytes)


def _contains(outer: Span, inner: Span) -> bool:
    return outer.buffer == inner.buffer and outer.start <= inner.start and inner.stop <= outer.stop
