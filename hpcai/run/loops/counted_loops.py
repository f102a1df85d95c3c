"""Keeps the records of a counted outer loop, such as `for epoch in range(N)`, at a constant size.

A record of a finished iteration also stands for earlier ones that differ only in a counter. The
first and the latest iterations keep their own records.

Without merging, each iteration adds about 400 bytes to every manifest, and checkpoints fail after
about 27,000 iterations. A *counter* is an integer `for` variable around a loop, one of
`LoopRecord.outer`. Merging loses nothing: a program may still begin at any finished iteration.
"""

from __future__ import annotations

import dataclasses
import itertools
import math
from collections import Counter
from collections.abc import Hashable, Iterable, Sequence
from typing import Any

from hpcai.errors import CheckpointError
from hpcai.run.loops.loop_record import LoopRecord

KEPT_ITERATIONS = 8
"""So many of the latest finished iterations of a counter keep their records.

Short loops are thus never merged, and resume after an edit of nested counters too.
"""


class CountedLoops:
    """The values of `outer` that records stand for. A counter is known by its index in `outer`."""

    def __init__(self) -> None:
        self._ranges: dict[LoopRecord, dict[int, range]] = {}
        self._passed: Counter[LoopRecord] = Counter()  # see `next_by_order`

    def __contains__(self, record: LoopRecord) -> bool:
        """Return whether a record stands for earlier iterations too."""
        return record in self._ranges

    def state(self, records: Sequence[LoopRecord]) -> list[list[int]]:
        """Return a row for each range: the record's index, the counter, start, stop and step."""
        return [
            [index, counter, values.start, values.stop, values.step]
            for index, record in enumerate(records)
            for counter, values in self._ranges.get(record, {}).items()
        ]

    def resume(self, records: Sequence[LoopRecord], rows: Iterable[Sequence[int]]) -> None:
        """Take a result of `state`."""
        for index, counter, *bounds in rows:
            self._ranges.setdefault(records[index], {})[counter] = range(*bounds)

    def replace(self, saved: LoopRecord, loop: LoopRecord) -> None:
        """Give a loop the ranges of its record in the checkpoint.

        The loop takes the saved record's place in the history, and records are keys by identity.
        """
        # After an edit of the counters, the ranges would name the wrong iterations. Dropping them
        # loses none: `next_by_order` has given each merged iteration a record of its own, unless
        # its total identifies it.
        if saved.outer == loop.outer and saved in self:
            self._ranges[loop] = self._ranges.pop(saved)

    def covers(self, record: LoopRecord, loop: LoopRecord) -> bool:
        """Return whether a loop has the counters of an iteration that was merged into a record."""
        # After an edit has added or removed a counter, `next_by_order` counts instead.
        if record not in self or len(record.outer) != len(loop.outer):
            return False
        pairs = zip(loop.outer, self._values(record), strict=True)
        # The record's own iteration is not a merged one: that loop must get the record itself.
        return record.outer != loop.outer and all(value in values for value, values in pairs)

    def next_by_order(self, loop: LoopRecord, ahead: Iterable[LoopRecord]) -> LoopRecord | None:
        """Return a record for a merged iteration, if an edit has added or removed a counter.

        Only their order tells the iterations apart then, so the merged ones must be counted.

        Raises: CheckpointError if nested counters were merged, whose order is not known.
        """

        def is_counted(record: LoopRecord) -> bool:
            has_other_counters = len(record.outer) != len(loop.outer)
            # A loop without an `end` is known by its total, and needs no counting.
            return has_other_counters and record in self and record.end is not None

        here = (record for record in ahead if record.place == loop.place)
        # Only the leading ones: any other record before them is due first.
        merged = list(itertools.takewhile(is_counted, here))
        if any(len(self._ranges[record]) > 1 for record in merged):
            raise CheckpointError(
                f"expected {len(merged[0].outer)} `for` statements with an integer around "
                f"{loop.call} as in the checkpoint, got {len(loop.outer)}; undo that edit, or "
                "start afresh with --resume never"
            )
        # Each record stands for its own iteration too, which the usual matching handles.
        missing = sum(math.prod(map(len, self._values(record))) - 1 for record in merged)
        if not merged or self._passed[merged[0]] >= missing:
            return None
        # An iteration may have several records, as one for each phase, which take turns.
        similar = merged[self._passed[merged[0]] % len(merged)]
        # Counted for all of them, since the first changes as the resume moves past records.
        self._passed.update(merged)
        # A copy, since the record itself must stay ahead until its own iteration comes.
        return dataclasses.replace(similar)

    def merge(self, records: list[LoopRecord], loop: LoopRecord) -> list[LoopRecord]:
        """Remove and return the records that become superfluous when this loop follows them."""
        counters = range(len(loop.outer))
        return [one for counter in counters for one in self._merge(records, loop, counter)]

    def _merge(self, records: list[LoopRecord], loop: LoopRecord, counter: int) -> list[LoopRecord]:
        """Merge the iteration before the kept ones into the next, unless a resume needs it."""
        iterations = _latest_iterations(records, loop, counter)
        # Two more: `before`, which stays and shows the counter's step, and `oldest`, which goes.
        if len(iterations) < KEPT_ITERATIONS + 2:
            return []
        before, oldest, following = iterations[:3]
        if any(record.follows_code for record in oldest):
            return []
        values = self._values(oldest[0])[counter]
        sequence = [iteration[0].outer[counter] for iteration in iterations[1:]]
        steps = {later - earlier for earlier, later in itertools.pairwise(sequence)}
        step = values.start - before[0].outer[counter]
        # A range can only hold values at a constant step. A single value fits any step.
        if steps != {step} or (len(values) > 1 and values.step != step):
            return []
        # One record can stand for another only if a resume would treat the two alike.
        shapes = [self._shape(iteration, counter) for iteration in (before, oldest, following)]
        if shapes.count(shapes[0]) < len(shapes):
            return []
        # From `before` on, since a loop's need shows only beside the loop that precedes it.
        if not _needed_for_data(records[records.index(before[0]) :]).isdisjoint(oldest):
            return []
        for record in following:
            stop = record.outer[counter] + step
            self._ranges.setdefault(record, {})[counter] = range(values.start, stop, step)
        for record in oldest:
            self._ranges.pop(record, None)
            records.remove(record)
        return oldest

    def _values(self, record: LoopRecord) -> list[range]:
        """Return the values that a record stands for, as one range for each counter."""
        ranges = self._ranges.get(record, {})
        return [ranges.get(index, range(own, own + 1)) for index, own in enumerate(record.outer)]

    def _shape(self, iteration: list[LoopRecord], counter: int) -> Counter[Hashable]:
        """Return what a resume compares of an iteration's loops, apart from this counter."""
        # Unordered, since a program may visit its files in another order in each epoch.
        shape: Counter[Hashable] = Counter()
        for record in iteration:
            others = self._values(record)
            del others[counter]
            shape[record.kind, record.end is None, *others, *record.labels] += 1
        return shape


def _latest_iterations(
    records: Sequence[LoopRecord], loop: LoopRecord, counter: int
) -> list[list[LoopRecord]]:
    """Return the latest records of a loop's statement by a counter's value, the oldest first.

    Returns none unless the loop begins a new iteration of that counter, since the latest iteration
    is incomplete until then.
    """
    # Records from before an edit may have other counters, which this index does not fit.
    here = (
        record
        for record in reversed(records)
        if record.place == loop.place and len(record.outer) == len(loop.outer)
    )
    groups = itertools.groupby(here, lambda record: record.outer[counter])
    iterations: list[list[LoopRecord]] = []
    for value, group in itertools.islice(groups, KEPT_ITERATIONS + 2):
        if not iterations and value == loop.outer[counter]:
            break
        iterations.append(list(group)[::-1])
    return iterations[::-1]


def _needed_for_data(records: Iterable[LoopRecord]) -> set[LoopRecord]:
    """Return the finished loops on which the batches of later loops depend.

    These keep their records, since a resume builds no feed for a merged iteration.
    """
    loops = [record for record in records if record.kind == "batches"]
    # A resume reads these batches again, perhaps from an iterator that later loops share.
    needed = {loop for loop in loops if loop.data and _is_replayed(loop.data)}
    # Of consecutive loops over one loader only the last has `data`. The first seeds their shuffles,
    # and counts its epochs on from the loop before it.
    for previous, loop in itertools.pairwise(loops):
        if previous.data is not None and loop.data is None:
            needed |= {previous, loop}
    return needed


def _is_replayed(data: dict[str, Any]) -> bool:
    """Return whether a feed's state lies within an epoch, and has no seed by which to seek."""
    return bool(data["position"]) and "seed" not in data
