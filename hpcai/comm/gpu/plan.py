"""Turns a schedule into GPU actions: it joins steps, and inserts the host's waits for the GPU.

Folds, copies and the collectives of a node are queued on one stream, in order. MPI knows nothing of
streams. So before a round of messages starts, the host waits for the last queued step that touches
their bytes, and for nothing later.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np

from hpcai.comm.algorithms.schedule import (
    Await,
    Copy,
    Fold,
    OnNode,
    Pack,
    Receive,
    Send,
    Span,
    Step,
)


class Copies(NamedTuple):
    """Copies from one buffer to one buffer that do not depend on each other, for one kernel.

    Attributes:
        out, source: spans that include all that they write and read.
        spans: (count, 3) int64: a copy's offset in the buffer of `out`, its offset in that of
            `source`, and its bytes there.
        longest: the bytes of the longest copy.
        cast: as `cast_of` returns it.
    """

    out: Span
    source: Span
    spans: Any
    longest: int
    cast: str


class Download(NamedTuple):
    """Copy what these sends will send to pinned memory, and wait for the copies on the host.

    follows_event: whether the copies first wait as `AwaitGpu` does, but on their own stream.
    """

    sends: Sequence[Send]
    follows_event: bool


class Upload(NamedTuple):
    """Queue the copy of the message that this slot has received in pinned memory."""

    slot: int
    span: Span


class Record(NamedTuple):
    """Record an event on the stream."""


class AwaitGpu(NamedTuple):
    """Wait on the host for the oldest event that it has not waited for."""


Queued = Fold | Copy | OnNode | Copies | Upload | Record
Action = Send | Receive | Await | Queued | Download | AwaitGpu

DOWNLOAD_BYTES = 2 << 20
"""Sends share a `Download` up to this size, beyond which the link would idle for too long."""


class _Access(NamedTuple):
    """What queued work reads and writes. after: the number of actions up to and including it."""

    after: int
    reads: Sequence[Span]
    writes: Sequence[Span]


EARLIER_WORK = _Access(0, (), ())
"""The work before the call, which may have touched anything."""


def plan(steps: Iterable[Step], staged: Container[int]) -> list[Action]:
    """Return the actions for the steps of a schedule without an opening.

    staged: the peers whose messages pass through pinned memory.

    >>> first, second = Span(0, 0, 8), Span(0, 8, 16)
    >>> steps = [Fold(first, first, first, 1), Fold(second, second, second, 1)]
    >>> steps += [Send(0, 1, first), Await(0)]
    >>> [type(action).__name__ for action in plan(steps, staged=())]
    ['Fold', 'Record', 'Fold', 'AwaitGpu', 'Send', 'Await']
    """
    return _with_waits(_with_uploads(_join_packs(steps), staged), staged)


def cast_of(copy: Copy) -> str:
    """Return "widen" or "narrow" if a copy converts between 16-bit floats and f32; else ''."""
    if copy.out.nbytes == copy.source.nbytes:
        return ""
    return "widen" if copy.out.nbytes > copy.source.nbytes else "narrow"


class _Batch:
    """The copies of consecutive `Pack`s.

    No two of these write the same bytes unless a step between them reads those.
    """

    def __init__(self, copies: list[Copy]):
        self.copies = copies
        self.cast = cast_of(copies[0])
        self.out = _hull([copy.out for copy in copies])
        self.source = _hull([copy.source for copy in copies])

    def absorb(self, later: _Batch) -> bool:
        """Add the copies of a later batch if one kernel can do both. Return whether it can."""
        same_out = self.out.buffer == later.out.buffer
        same_source = self.source.buffer == later.source.buffer
        if not (same_out and same_source and self.cast == later.cast):
            return False
        if later.source.overlaps(self.out) or later.out.overlaps(self.source):
            return False
        self.copies += later.copies
        self.out = _hull([self.out, later.out])
        self.source = _hull([self.source, later.source])
        return True

    def action(self) -> Copy | Copies:
        """Return the action that does all copies."""
        if len(self.copies) == 1:
            return self.copies[0]
        rows = [(out.start, source.start, source.nbytes) for out, source in self.copies]
        longest = max(copy.source.nbytes for copy in self.copies)
        return Copies(self.out, self.source, np.array(rows, np.int64), int(longest), self.cast)


def _hull(spans: Sequence[Span]) -> Span:
    """Return the smallest span that includes all these spans of one buffer."""
    start = min(span.start for span in spans)
    stop = max(span.stop for span in spans)
    return Span(spans[0].buffer, start, stop)


def _join_packs(steps: Iterable[Step]) -> list[Action]:
    """Join consecutive `Pack`s, of which a schedule has one for each node.

    `Await`s among the `Pack`s move to the front.
    """
    actions: list[Action] = []
    batch = None
    for step in steps:
        if isinstance(step, Pack):
            copies = list(step.copies())
            if not copies:
                continue
            later = _Batch(copies)
            if batch is None:
                batch = later
            elif not batch.absorb(later):
                actions.append(batch.action())
                batch = later
            continue
        if batch is not None and not isinstance(step, Await):
            actions.append(batch.action())
            batch = None
        assert isinstance(step, Send | Receive | Await | Fold | Copy | OnNode)
        actions.append(step)
    return actions if batch is None else [*actions, batch.action()]


def _with_uploads(actions: Iterable[Action], staged: Container[int]) -> Iterator[Action]:
    """Yield the actions, with an `Upload` after the `Await` of each staged receive."""
    received: dict[int, Span] = {}
    for action in actions:
        yield action
        if isinstance(action, Receive) and action.peer in staged:
            received[action.slot] = action.span
        elif isinstance(action, Await) and action.slot in received:
            yield Upload(action.slot, received.pop(action.slot))


def _with_waits(unordered: Iterable[Action], staged: Container[int]) -> list[Action]:
    """Insert a wait before each round that needs queued work, and a `Record` after that work."""
    actions: list[Action] = []
    queued = [EARLIER_WORK]  # the work that the host has not waited for
    record_positions = set()

    def records_event_for(messages: Iterable[Send | Receive]) -> bool:
        needed_count = max((_needed_by(message, queued) for message in messages), default=0)
        if needed_count:
            record_positions.add(queued[needed_count - 1].after)
            del queued[:needed_count]
        return needed_count > 0

    for action in _in_rounds(unordered, staged):
        if isinstance(action, list):
            if records_event_for(message for message in action if message.peer not in staged):
                actions.append(AwaitGpu())
            if sends := _staged_sends(action, staged):
                actions.append(Download(sends, records_event_for(sends)))
            actions += action
            continue
        actions.append(action)
        match action:
            case Fold(out, left, right):
                queued.append(_Access(len(actions), (left, right), (out,)))
            case Copy(out, source) | Copies(out, source):
                queued.append(_Access(len(actions), (source,), (out,)))
            case OnNode(_, span) | Upload(_, span):
                queued.append(_Access(len(actions), (), (span,)))
    for position in sorted(record_positions, reverse=True):
        actions.insert(position, Record())
    return actions


def _in_rounds(
    actions: Iterable[Action], staged: Container[int]
) -> Iterator[Action | list[Send | Receive]]:
    """Yield the actions, with a list in place of consecutive messages."""
    messages: list[Send | Receive] = []
    for action in actions:
        if not isinstance(action, Send | Receive):
            yield from (messages, action) if messages else (action,)
            messages = []
            continue
        sends = _staged_sends([*messages, action], staged)
        if len(sends) > 1 and sum(send.span.nbytes for send in sends) > DOWNLOAD_BYTES:
            yield messages
            messages = []
        messages.append(action)
    yield messages


def _staged_sends(messages: Iterable[Send | Receive], staged: Container[int]) -> list[Send]:
    return [message for message in messages if isinstance(message, Send) and message.peer in staged]


def _needed_by(message: Send | Receive, queued: Sequence[_Access]) -> int:
    """Return how many of the queued steps must have ended before the message starts."""
    for count in range(len(queued), 0, -1):
        _, reads, writes = queued[count - 1]
        touched = writes if isinstance(message, Send) else (*reads, *writes)
        if queued[count - 1] is EARLIER_WORK or any(map(message.span.overlaps, touched)):
            return count
    return 0
