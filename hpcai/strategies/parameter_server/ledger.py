"""What has become of the parts of batches while parameter servers wait for no worker (see stale.py).

Servers note each gradient that their slices of the parameters have. If ranks fail, the others put these notes together. A
gradient that all slices have counts. One that only some have is computed again, and then changes only the slices that lack it. So
each part counts exactly once for every parameter.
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
"""The gradients that a server's slices have."""


@dataclass
class Ledger:
    """The parts of the batches of `count` steps from step `first` on, which ranks make before they meet; equal on all ranks.

    parts: the number of parts of each batch; done: those whose gradient all parameters had when ranks last failed; begun: of each
    part whose gradient only some parameters had then, the slices of the flat layout that had it. count is 0 after a meeting.
    """

    first: int = 0
    count: int = 0
    parts: int = 1
    done: Applied = field(default_factory=dict)
    partial: dict[BatchPart, list[slice]] = field(default_factory=dict)

    def begin(self, first: int, count: int, parts: int) -> None:
        """Begin with other steps."""
        self.first, self.count, self.parts = first, count, parts
        self.done.clear()
        self.partial.clear()

    def end(self) -> None:
        """Note that ranks have met, so that all parts are done."""
        self.begin(0, 0, self.parts)

    def remaining(self) -> Iterator[BatchPart]:
        """Return the parts that are still to be handed out, in order."""
        tasks = (BatchPart(self.first + i, part) for i in range(self.count) for part in range(self.parts))
        return (task for task in tasks if task not in self.done)

    def missing(self, task: BatchPart, pieces: Sequence[Piece]) -> list[Piece]:
        """Return what lacks the gradient of a part that is not done, of the pieces of a server."""
        if task not in self.partial:
            return list(pieces)
        return [
            Piece(run, slice(run.start + shift, run.stop + shift))
            for piece in pieces
            for shift in [piece.shard.start - piece.flat.start]
            for run in subtract_slices(piece.flat, self.partial[task])
        ]

    def to_json(self) -> list[Any]:
        """Return the ledger as JSON."""
        done = [[*task, *figures] for task, figures in self.done.items()]
        begun = [[*task, [[one.start, one.stop] for one in slices]] for task, slices in self.partial.items()]
        return [self.first, self.count, self.parts, done, begun]

    def load_json(self, told: list[Any]) -> None:
        """Become the ledger that `told` returned."""
        self.begin(*told[:3])
        self.done |= {BatchPart(step, part): PartMetrics(*figures) for step, part, *figures in told[3]}
        self.partial |= {BatchPart(step, part): [slice(*one) for one in slices] for step, part, slices in told[4]}


def subtract_slices(run: slice, holes: Sequence[slice]) -> list[slice]:
    """Return the parts of a run that are in no hole. Holes may overlap.

    >>> subtract_slices(slice(0, 10), [slice(7, 12), slice(2, 4), slice(3, 5)])
    [slice(0, 2, None), slice(5, 7, None)]
    """
    found, start = [], run.start
    for hole in sorted(holes, key=lambda one: one.start):
        found.append(slice(start, min(hole.start, run.stop)))
        start = max(start, hole.stop)
    return [one for one in [*found, slice(start, run.stop)] if one.start < one.stop]


def merge_ledgers(ledger: Ledger, held: Mapping[int, Applied], pieces: Mapping[int, Sequence[Piece]]) -> Ledger:
    """Return what ranks know after a failure.

    ledger: what all knew before; held: for each server the gradients that its slices have, by itself or by its copy; pieces: the
    slices of each server.
    """
    everywhere, seen = dict(ledger.done), {task: figures for applied in held.values() for task, figures in applied.items()}
    begun = {task: list(slices) for task, slices in ledger.partial.items()}
    for task, figures in seen.items():
        having = [server for server, applied in held.items() if task in applied]
        if len(having) == len(held):
            everywhere[task] = figures
            begun.pop(task, None)
        else:
            begun.setdefault(task, []).extend(piece.flat for server in having for piece in pieces[server])
    return Ledger(ledger.first, ledger.count, ledger.parts, everywhere, begun)
