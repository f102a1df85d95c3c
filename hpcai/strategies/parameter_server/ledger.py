"""Record which parts of batches the asynchronous parameter servers have applied.

Servers record each gradient that they apply to their slices of the parameters. If ranks fail, the
survivors merge these records. A gradient that all slices have is done. A gradient that only some
slices have is computed again, and then changes only the slices that lack it. So each part counts
exactly once for every parameter.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from hpcai.parallel.zero import Piece


class BatchPart(NamedTuple):
    """A part of the global batch of a step. A negative step: there are no parts left."""

    step: int
    part: int


NO_PART = BatchPart(-1, 0)


class PartMetrics(NamedTuple):
    """The sum of the losses of a part's samples, and the norm of its gradient."""

    loss_sum: float
    grad_norm: float


Applied = dict[BatchPart, PartMetrics]
"""The parts whose gradients a server has applied to its slices, with their metrics."""


@dataclass
class Ledger:
    """The parts of the batches up to the next sync point; equal on all ranks.

    first, count: the first step, and the number of steps; 0 after a sync point.
    parts: the number of parts of each batch.
    done: the parts whose gradient all parameters had at the last failure.
    partial: for each part whose gradient only some parameters had then, the slices of the flat
        layout that had it.
    """

    first: int = 0
    count: int = 0
    parts: int = 1
    done: Applied = field(default_factory=dict)
    partial: dict[BatchPart, list[slice]] = field(default_factory=dict)

    def begin(self, first: int, count: int, parts: int) -> None:
        """Start a new range of steps."""
        self.first = first
        self.count = count
        self.parts = parts
        self.done.clear()
        self.partial.clear()

    def end(self) -> None:
        """Record that ranks have reached the sync point, so that all parts are done."""
        self.begin(0, 0, self.parts)

    def remaining(self) -> Iterator[BatchPart]:
        """Return the parts that are still to be handed out, in order."""
        tasks = (
            BatchPart(self.first + i, part) for i in range(self.count) for part in range(self.parts)
        )
        return (task for task in tasks if task not in self.done)

    def missing(self, task: BatchPart, pieces: Sequence[Piece]) -> list[Piece]:
        """Return what of a server's pieces still lacks the gradient of an unfinished part."""
        if task not in self.partial:
            return list(pieces)
        return [rest for piece in pieces for rest in piece.without(self.partial[task])]

    def to_json(self) -> list[Any]:
        """Return the ledger as JSON."""
        done = [[*task, *metrics] for task, metrics in self.done.items()]
        partial = [
            [*task, [[span.start, span.stop] for span in slices]]
            for task, slices in self.partial.items()
        ]
        return [self.first, self.count, self.parts, done, partial]

    def load_json(self, fields: list[Any]) -> None:
        """Replace the ledger by one that `to_json` returned."""
        first, count, parts, done, partial = fields
        self.begin(first, count, parts)
        for step, part, *metrics in done:
            self.done[BatchPart(step, part)] = PartMetrics(*metrics)
        for step, part, slices in partial:
            self.partial[BatchPart(step, part)] = [slice(*bounds) for bounds in slices]


def merge_ledgers(
    ledger: Ledger, records: Mapping[int, Applied], pieces: Mapping[int, Sequence[Piece]]
) -> Ledger:
    """Return the ledger after a failure.

    Args:
        ledger: the ledger before the failure.
        records: for each server, the gradients that its slices have, from it or from its mirror.
        pieces: the slices of each server.
    """
    done = dict(ledger.done)
    seen = {task: metrics for applied in records.values() for task, metrics in applied.items()}
    partial = {task: list(slices) for task, slices in ledger.partial.items()}
    for task, metrics in seen.items():
        servers_with_it = [server for server, applied in records.items() if task in applied]
        if len(servers_with_it) == len(records):
            done[task] = metrics
            partial.pop(task, None)
        else:
            partial.setdefault(task, []).extend(
                piece.flat for server in servers_with_it for piece in pieces[server]
            )
    return Ledger(ledger.first, ledger.count, ledger.parts, done, partial)
