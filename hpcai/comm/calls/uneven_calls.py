"""allgatherv and alltoallv.

The counts travel first, in a *header*; then the data moves on the node, padded, or by a plan.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Hashable, Sequence
from typing import Any, NamedTuple

import numpy as np

from hpcai.comm.algorithms import uneven
from hpcai.comm.algorithms.hierarchical import Place, short_offer_bytes
from hpcai.comm.algorithms.schedule import ARRAY, DIGEST, Call, Check, OnNode, Schedule, Span
from hpcai.comm.calls import padded
from hpcai.comm.calls.out_of_place import as_returned, result_for, source_of
from hpcai.comm.checking import checks
from hpcai.comm.checking.checks import CallRecord, template
from hpcai.comm.executors.dispatch import DATA, HEADER, Dispatch
from hpcai.comm.executors.plan_cache import Plan
from hpcai.comm.executors.runner import NOTHING, Runner, built_by, ordinary
from hpcai.comm.transport.shared_memory.node import DONE
from hpcai.core.text import counted
from hpcai.core.xp import Array

COUNT_BYTES = 8


class Lengths(NamedTuple):
    """The parts that a rank gets from each rank of its node.

    The arrays are views of the array in which the counts travel.

    Attributes:
        offsets: the rows before the part in that rank's source.
        counts: the rows in the part.
        totals: the rows in that rank's entire source.
        row_bytes: the size of a row.
        short_bytes: see `hierarchical.short_offer_bytes`.
    """

    offsets: Array
    counts: Array
    totals: Array
    row_bytes: int
    short_bytes: int


class Received(NamedTuple):
    """The details of a plan for uneven parts: the result's shape, and its rows from each rank."""

    shape: tuple[int, ...]
    counts: Array


class LengthsHeader:
    """The array in which the counts of an all-gather travel.

    previous: this rank's count in the last call.
    """

    def __init__(self, size: int, row_bytes: int):
        self.array = np.zeros(size, np.int64)
        self.on_node = Lengths(
            offsets=np.zeros_like(self.array),
            counts=self.array,
            totals=self.array,
            row_bytes=row_bytes,
            short_bytes=short_offer_bytes(1),
        )
        self.previous = -1


def allgatherv(dispatch: Dispatch, x: Any, out: Any, return_counts: bool) -> Any:
    """As Communicator.allgatherv."""
    source = source_of(dispatch, "allgatherv", x)
    if not source.ndim:
        source = source[None]
    key = ("allgatherv", source.shape[1:], source.dtype, dispatch.guard.thread)
    opening = dispatch.plans.get(key) or dispatch.plans.keep(key, _plan_lengths(dispatch, source))
    header = opening.details
    rows = len(source)
    dispatch.checked_calls += 1
    if dispatch.memory is not None:
        header.array[dispatch.rank] = rows
        dispatch.run_plan(opening, header.array, NOTHING, source)
        result = _concatenate_on_node(dispatch, opening, header.on_node, source, out)
        counts = header.array
    else:
        tag = 0 if rows == header.previous else padded.tag(rows, has_changed=True)
        header.array[dispatch.rank] = rows + tag
        header.previous = rows
        dispatch.run_plan(opening, header.array, NOTHING, source)
        result, counts = _allgather_between_nodes(dispatch, key, opening, source, out)
    returned = as_returned(result, x, out)
    return (returned, np.array(counts, np.int64)) if return_counts else returned


def _plan_lengths(dispatch: Dispatch, source: Array) -> Plan:
    """Return the plan that gathers the counts, whose details are the `LengthsHeader`."""
    record = _uneven_record(dispatch, "allgatherv", source)
    build = ordinary(Call("allgather", dispatch.size, COUNT_BYTES))
    return dispatch.plan(record, HEADER, build, LengthsHeader(dispatch.size, _row_bytes(source)))


def _allgather_between_nodes(
    dispatch: Dispatch, key: Hashable, opening: Plan, source: Array, out: Any
) -> tuple[Array, Any]:
    """Move the data, and return the result and its counts."""
    header = opening.details
    with_counts = (key, header.array.tobytes())
    plan = dispatch.plans.get(with_counts)
    if plan is None:
        tagged = header.array.tolist()
        counts = [count & padded.COUNT_MASK for count in tagged]
        shape = _joined_shape(opening, counts)
        row_bytes = header.on_node.row_bytes
        summary = padded.tag(max(counts), has_changed=max(tagged) >= padded.CHANGED)
        rows = padded.capacity(dispatch, [summary], row_bytes)
        if rows:
            result = result_for(dispatch, "allgatherv", shape, source, out)
            padded.allgather(dispatch, opening, rows, source, counts, result)
            return result, counts
        received = Received(shape, np.array(counts, np.int64))
        build = built_by(uneven.allgatherv, received.counts * row_bytes)
        plan = dispatch.plan(opening.call, DATA, build, details=received)
        dispatch.plans.keep(with_counts, plan)
    result = result_for(dispatch, "allgatherv", plan.details.shape, source, out)
    dispatch.run_plan(plan, result, source, source)
    return result, plan.details.counts


class CountsHeader:
    """The array in which the counts of an all-to-all travel.

    It holds a count for each rank, then a row for each rank of the node. A row has the offsets and
    the counts of the parts for the ranks which that rank serves (see algorithms/uneven.py), and the
    length of the entire source. On one node only the rows are exchanged.

    Attributes:
        sent: this rank's counts.
        received: the view with the rows that each rank has for this rank; between nodes with tags
            (see padded.py).
        on_node: the views for a communicator on one node.
    """

    def __init__(self, place: Place, row_bytes: int):
        size = place.layout.size
        # NOBODY gets an empty part after the last
        served = uneven.served_ranks(place.layout, place.local_size) % (size + 1)
        self._place = place
        self._columns = served.shape[1]
        total = np.full((place.local_size, 1), size)
        rows = np.hstack([served, size + 1 + served, total])
        # Indexes into the size + 1 bounds of the parts, followed by their counts (see `write`).
        self._order = np.concatenate([size + 1 + np.arange(size), rows.reshape(-1)])
        self.array = np.zeros(len(self._order), np.int64)
        self._rows = self.array[size:].reshape(rows.shape)
        self._written = self.array
        self._arguments: tuple[Any, ...] = ()
        self.sent: Sequence[int] = ()
        # On one node each rank serves only itself, so a row is (offset, count, total).
        self.on_node = Lengths(
            offsets=self._rows[:, 0],
            counts=self._rows[:, 1],
            totals=self._rows[:, -1],
            row_bytes=row_bytes,
            short_bytes=short_offer_bytes(size),
        )
        self.received = self.on_node.counts if len(place.layout.nodes) == 1 else self.array[:size]

    def schedule(self, runner: Runner) -> Schedule:
        """Return the schedule that exchanges the header."""
        layout = self._place.layout
        rows = Span(ARRAY, layout.size * COUNT_BYTES, self.array.nbytes)
        on_node = OnNode("alltoall", rows, COUNT_BYTES, self._place.local_size, 0)
        if len(layout.nodes) == 1:
            return Schedule([on_node, Check()], DIGEST.stop, widens=False)
        between = ordinary(Call("alltoall", layout.size, COUNT_BYTES))(runner)
        if self._place.local_size == 1:
            return between
        return between._replace(steps=[*between.steps, on_node])

    def write(self, counts: Any, rows: int) -> None:
        """Write this rank's counts for a source of `rows` rows. Raises: TypeError, ValueError."""
        listed = counts.tolist() if hasattr(counts, "tolist") else counts
        if not isinstance(listed, (list, tuple, range)):
            raise TypeError(
                f"alltoallv expected a sequence of integers as counts, got {type(counts).__name__}"
            )
        arguments = (rows, *listed)
        if arguments == self._arguments:
            self.array[...] = self._written
            return
        layout = self._place.layout
        sent = _checked_counts(listed, rows, layout.size)
        self.sent = tuple(sent)  # the caller may change its list
        self._arguments = arguments
        bounds_and_counts = np.array((0, *itertools.accumulate(sent), *sent, 0), np.int64)
        self._written = bounds_and_counts[self._order]
        if len(layout.nodes) == 1:
            self.array[...] = self._written
            return
        # Only this call's counts are marked as changed: a repeated call copies `_written`.
        self._written[: layout.size] += padded.tag(max(sent), has_changed=False)
        self.array[...] = self._written
        self.array[: layout.size] += padded.CHANGED

    def read(self) -> uneven.Counts:
        """Return the counts that have arrived, in bytes."""
        row_bytes = self.on_node.row_bytes
        in_bytes = self._rows * row_bytes
        offsets = in_bytes[:, : self._columns]
        lengths = in_bytes[:, self._columns : -1]
        received = (self.received & padded.COUNT_MASK) * row_bytes
        max_source_bytes = max(in_bytes[:, -1].tolist())
        return uneven.Counts(received, offsets, lengths, max_source_bytes)


def _checked_counts(counts: Sequence[Any], rows: int, size: int) -> Sequence[int]:
    """Return the counts as Python's integers. Raises: ValueError."""
    if len(counts) != size:
        raise ValueError(
            f"alltoallv expected a count for each of {counted(size, 'rank')}, got {len(counts)}"
        )
    if set(map(type, counts)) != {int} or min(counts) < 0:
        for count in counts:
            if not checks.is_integer(count) or count < 0:
                raise ValueError(
                    f"alltoallv expected counts that are integers from 0, got {count!r}"
                )
        counts = list(map(int, counts))
    if sum(counts) != rows:
        raise ValueError(
            f"alltoallv expected counts that sum to len(x) = {rows}, got {sum(counts)}; they "
            "count rows"
        )
    return counts


def alltoallv(dispatch: Dispatch, x: Any, counts: Any, out: Any, return_counts: bool) -> Any:
    """As Communicator.alltoallv."""
    source = source_of(dispatch, "alltoallv", x)
    key = ("alltoallv", source.shape[1:], source.ndim, source.dtype, dispatch.guard.thread)
    opening = dispatch.plans.get(key) or dispatch.plans.keep(key, _plan_counts(dispatch, source))
    header = opening.details
    try:
        header.write(counts, len(source))
    except (TypeError, ValueError) as problem:
        dispatch.check("alltoallv", problem)
    dispatch.checked_calls += 1
    dispatch.run_plan(opening, header.array, NOTHING, source)
    if dispatch.memory is not None:
        result = _concatenate_on_node(dispatch, opening, header.on_node, source, out)
        received = header.received
    else:
        result, received = _alltoall_between_nodes(dispatch, key, opening, source, out)
    returned = as_returned(result, x, out)
    return (returned, np.array(received, np.int64)) if return_counts else returned


def _plan_counts(dispatch: Dispatch, source: Array) -> Plan:
    """Return the plan that exchanges the counts, whose details are the `CountsHeader`."""
    record = _uneven_record(dispatch, "alltoallv", source)
    layout = dispatch.layout if dispatch.size == 1 else dispatch.runner.layout
    header = CountsHeader(Place(layout, dispatch.rank), _row_bytes(source))
    return dispatch.plan(record, HEADER, header.schedule, details=header)


def _alltoall_between_nodes(
    dispatch: Dispatch, key: Hashable, opening: Plan, source: Array, out: Any
) -> tuple[Array, Any]:
    """Move the data, and return the result and its counts."""
    header = opening.details
    with_counts = (key, header.array.tobytes())
    plan = dispatch.plans.get(with_counts)
    if plan is None:
        tagged = header.received.tolist()
        counts = [count & padded.COUNT_MASK for count in tagged]
        shape = _joined_shape(opening, counts)
        rows = padded.capacity(dispatch, tagged, header.on_node.row_bytes)
        if rows:
            result = result_for(dispatch, "alltoallv", shape, source, out)
            padded.alltoall(dispatch, opening, rows, source, header.sent, counts, result)
            return result, counts
        received = Received(shape, np.array(counts, np.int64))
        build = built_by(uneven.alltoallv, source.nbytes, header.read())
        plan = dispatch.plan(opening.call, DATA, build, details=received)
        dispatch.plans.keep(with_counts, plan)
    result = result_for(dispatch, "alltoallv", plan.details.shape, source, out)
    dispatch.run_plan(plan, result, source, source)
    return result, plan.details.counts


def _concatenate_on_node(
    dispatch: Dispatch, opening: Plan, lengths: Lengths, source: Array, out: Any
) -> Array:
    """Move the data among ranks that share memory.

    The kernels read the counts, so new counts need no new plan.
    """
    assert dispatch.memory is not None
    kind = opening.call.kind
    result = result_for(
        dispatch, kind, _joined_shape(opening, lengths.counts.tolist()), source, out
    )
    status = dispatch.memory.native.concatenate(result, source, *lengths, opening.digest ^ DATA)
    if status != DONE:
        dispatch.fail(status, CallRecord(kind, source))
    return result


def _uneven_record(dispatch: Dispatch, kind: str, source: Array) -> CallRecord:
    """Check the source, and return what the ranks compare: all but the length of its first axis."""
    dispatch.check(kind, checks.type_problem(kind, source))
    if source.ndim == 0:
        message = f"{kind} expected an array with a first axis, got shape (); pass x[None]"
        dispatch.check(kind, ValueError(message))
    return CallRecord(kind, template(source.shape[1:], source.dtype))


def _row_bytes(source: Array) -> int:
    return math.prod(source.shape[1:]) * source.itemsize


def _joined_shape(opening: Plan, counts: list[int]) -> tuple[int, ...]:
    return (sum(counts), *opening.call.x.shape)
