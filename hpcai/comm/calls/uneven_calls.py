"""allgatherv and alltoallv: the counts travel first, in a *header*, and then the data.

The kernels run both phases with any counts. The Python executor and very long arrays need a plan
for the exact counts, which sends the same messages.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Sequence
from typing import Any

import numpy as np

from hpcai.comm.algorithms import uneven
from hpcai.comm.algorithms.hierarchical import Place
from hpcai.comm.algorithms.schedule import ARRAY, DIGEST, Call, Check, OnNode, Schedule, Span
from hpcai.comm.base import rank_lists
from hpcai.comm.calls import operands
from hpcai.comm.calls.out_of_place import as_returned, result_for, source_of
from hpcai.comm.checking import checks
from hpcai.comm.checking.checks import CallRecord, template
from hpcai.comm.executors.dispatch import DATA, HEADER, Dispatch
from hpcai.comm.executors.plan_cache import Plan
from hpcai.comm.executors.runner import NOTHING, Runner, built_by, ordinary
from hpcai.comm.transport.shared_memory.node import COUNTED, NOT_HERE
from hpcai.common.text import counted
from hpcai.common.xp import Array

COUNT_BYTES = 8


class CountsHeader:
    """The counts of a call, in rows.

    Attributes:
        numbers: the bounds of this rank's parts, their counts, a zero, and then `array`.
        array: what travels: a count for each rank. In an all-to-all a row for each rank of the node
            follows, with the offsets and the counts of the parts for the ranks which that rank
            serves (see algorithms/uneven.py), and the length of the entire source.
        order: for each element of `array`, the index of the number that this rank writes there.
        indexes: where the counts are among the numbers after the exchange.
        native: the kernels' object that runs the call, or None.
    """

    def __init__(self, kind: str, place: Place, row_bytes: int):
        self.kind = kind
        self.place = place
        self.row_bytes = row_bytes
        self.native: Any = None
        size = place.layout.size
        parts = size if kind == "alltoallv" else 1
        sent = parts + 1 + np.arange(parts)
        first = 2 * parts + 2
        received = first + np.arange(size)
        if kind == "alltoallv":
            # NOBODY gets an empty part after the last
            served = uneven.served_ranks(place.layout, place.local_size) % (size + 1)
            rows = np.hstack([served, size + 1 + served, np.full((place.local_size, 1), size)])
            self.order = np.concatenate([sent, rows.reshape(-1)])
            arrived = first + size + np.arange(rows.size).reshape(rows.shape)
            offsets, lengths = np.hsplit(arrived[:, :-1], 2)
            totals = arrived[:, -1]
        else:
            self.order = sent.repeat(size)
            totals = received[rank_lists.as_array(place.layout.nodes[place.node])]
            lengths = totals[:, None]
            offsets = np.zeros_like(lengths)  # the first bound is 0
        if len(place.layout.nodes) == 1:
            received = lengths[:, 0]
        self.indexes = uneven.Counts(sent, received, offsets, lengths, totals)
        self.numbers = np.zeros(first + len(self.order), np.int64)
        self.array = self.numbers[first:]

    def schedule(self, runner: Runner) -> Schedule:
        """Return the schedule that exchanges the header."""
        layout = self.place.layout
        if self.kind == "allgatherv":
            return ordinary(Call("allgather", layout.size, COUNT_BYTES))(runner)
        rows = Span(ARRAY, layout.size * COUNT_BYTES, self.array.nbytes)
        on_node = OnNode("alltoall", rows, COUNT_BYTES, range(self.place.local_size), 0)
        if len(layout.nodes) == 1:
            return Schedule([on_node, Check()], DIGEST.stop, widens=False)
        between = ordinary(Call("alltoall", layout.size, COUNT_BYTES))(runner)
        if self.place.local_size == 1:
            return between
        return between._replace(steps=[*between.steps, on_node])

    def write(self, sent: Sequence[int]) -> None:
        """Write this rank's counts."""
        self.numbers[1 : 2 * len(sent) + 1] = (*itertools.accumulate(sent), *sent)
        self.array[...] = self.numbers[self.order]

    def received(self) -> Array:
        """Return a new array with the rows that each rank has for this rank."""
        return self.numbers[self.indexes.received]


def exchange(
    dispatch: Dispatch, kind: str, x: Any, counts: Any, out: Any, return_counts: bool
) -> Any:
    """As Communicator.allgatherv or alltoallv."""
    if operands.is_new(out):
        out = None
    source = source_of(dispatch, kind, x, out)
    if not source.ndim and kind == "allgatherv":
        source = source[None]
    key = (kind, source.shape[1:], source.ndim, source.dtype, dispatch.guard.thread)
    plan = dispatch.plans.get(key) or dispatch.plans.keep(key, _plan(dispatch, kind, source))
    header = plan.details
    if kind == "allgatherv":
        counts = (len(source),)
    status = header.native.run(source, counts, out) if header.native else NOT_HERE
    if status == NOT_HERE:
        try:
            header.write(_checked_counts(counts, len(source), len(header.indexes.sent)))
        except (TypeError, ValueError) as problem:
            dispatch.check(kind, problem)
    dispatch.checked_calls += 1
    if status:
        out = as_returned(_finish(dispatch, plan, status, source, out), x, out)
    return (out, header.received()) if return_counts else out


def _finish(dispatch: Dispatch, plan: Plan, status: int, source: Array, out: Any) -> Array:
    """Do what the kernels have left of a call, and return its result."""
    header = plan.details
    if status == NOT_HERE:
        dispatch.run_plan(plan, header.array, NOTHING, source)
    elif status != COUNTED:
        dispatch.fail(status, CallRecord(header.kind, source))
    rows = header.native.rows() if header.native else sum(header.received().tolist())
    result = result_for(dispatch, header.kind, (rows, *source.shape[1:]), source, out)
    status = header.native.move(source, result) if header.native else COUNTED
    if status == COUNTED:
        key = (plan.digest, header.numbers.tobytes())
        exact = dispatch.plans.get(key) or dispatch.plans.keep(key, _exact_plan(dispatch, plan))
        dispatch.run_plan(exact, result, source, source)
    elif status:
        dispatch.fail(status, CallRecord(header.kind, source))
    return result


def _plan(dispatch: Dispatch, kind: str, source: Array) -> Plan:
    """Return the plan that exchanges the counts, whose details are the `CountsHeader`."""
    dispatch.check(kind, checks.type_problem(kind, source))
    if source.ndim == 0:
        message = f"{kind} expected an array with a first axis, got shape (); pass x[None]"
        dispatch.check(kind, ValueError(message))
    record = CallRecord(kind, template(source.shape[1:], source.dtype))
    layout = dispatch.layout if dispatch.size == 1 else dispatch.runner.layout
    row_bytes = math.prod(source.shape[1:]) * source.itemsize
    header = CountsHeader(kind, Place(layout, dispatch.rank), row_bytes)
    plan = dispatch.plan(record, HEADER, header.schedule, details=header)
    if dispatch.size == 1 or dispatch.runner.executor.native is None:
        return plan
    schedule, stretch = uneven.for_any_counts(header.place, header.indexes, dispatch.runner.pacing)
    data = dispatch.plan(record, DATA, lambda runner: schedule)
    phases = [(phase.routine, phase.digest) for phase in (plan, data)]
    header.native = dispatch.runner.executor.native.uneven(
        *phases, header.numbers, header.order.tolist(), row_bytes, *stretch
    )
    # The kernels keep a second copy of the data's routine.
    return plan._replace(steps=plan.steps + 2 * data.steps, extra_steps=2 * dispatch.size)


def _exact_plan(dispatch: Dispatch, plan: Plan) -> Plan:
    """Return the plan that moves the data of the counts which `plan` has exchanged."""
    header = plan.details
    in_bytes = header.numbers * header.row_bytes
    counts = uneven.Counts(*(in_bytes[indexes] for indexes in header.indexes))
    return dispatch.plan(plan.call, DATA, built_by(uneven.exchange, counts))


def _checked_counts(counts: Any, rows: int, size: int) -> Sequence[int]:
    """Return the counts as Python's integers. Raises: TypeError, ValueError."""
    listed = counts.tolist() if hasattr(counts, "tolist") else counts
    if not isinstance(listed, (list, tuple, range)):
        raise TypeError(
            f"alltoallv expected a sequence of integers as counts, got {type(counts).__name__}"
        )
    if len(listed) != size:
        raise ValueError(
            f"alltoallv expected a count for each of {counted(size, 'rank')}, got {len(listed)}"
        )
    if set(map(type, listed)) != {int} or min(listed) < 0:
        for count in listed:
            if not checks.is_integer(count) or count < 0:
                raise ValueError(
                    f"alltoallv expected counts that are non-negative integers, got {count!r}"
                )
        listed = list(map(int, listed))
    if sum(listed) != rows:
        raise ValueError(
            f"alltoallv expected counts that sum to len(x) = {rows}, got {sum(listed)}; they "
            "count rows"
        )
    return listed
