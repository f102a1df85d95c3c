"""The calls that leave their input as it is and return a new array: reduce, gather, scatter, allgatherv and alltoallv.

They run as plans (plans.py) on host memory. Arguments are checked when a plan is made, since a kept plan proves them valid.
"""

from __future__ import annotations

import functools
import hashlib
import itertools
import math
from collections.abc import Sequence
from typing import Any, NamedTuple, NoReturn

import numpy as np

from hpcai.comm import checks, objects, operands, plans
from hpcai.comm.algorithms import rooted, uneven
from hpcai.comm.algorithms.hierarchical import Place, short_offer_bytes
from hpcai.comm.algorithms.schedule import ARRAY, DIGEST, Call, Check, OnNode, Schedule, Span
from hpcai.comm.plans import DATA, HEADER, Plan, PlanningComm, Signature
from hpcai.comm.runner import NOTHING, Runner, call_of
from hpcai.comm.transport.mpi import handles
from hpcai.comm.transport.shared_memory.node import DONE
from hpcai.core.text import counted
from hpcai.core.xp import Array
from hpcai.ops import foreign

COUNT_BYTES = 8

MAX_DESCRIPTIONS = 1024


def reduce(comm: PlanningComm, x: Any, op: Any, root: int, out: Any) -> Any:
    """As Communicator.reduce, for arrays."""
    source = _source(comm, "reduce", x)
    if type(op) is not str:
        op = handles.operation(op, source) or op
        _check(comm, "reduce", checks.op_problem("reduce", op))
    if type(root) is not int:
        root = _checked_root(comm, "reduce", root)
    key = ("reduce", source.shape, source.dtype, op, root, comm.guard.thread)
    plan = comm.plans.get(key) or comm.plans.keep(key, _plan_reduce(comm, source, op, root))
    result = _result(comm, "reduce", source.shape, source, out) if comm.rank == root else NOTHING
    comm._calls += 1
    plans.run(comm, plan, result, source, source)
    if plan.details:
        with comm.guard.nested():
            total = comm.allreduce(source.copy(), op)
        if comm.rank == root:
            result[...] = total
    return _returned(result, x, out) if comm.rank == root else None


def _plan_reduce(comm: PlanningComm, source: Array, op: str, root: int) -> Plan:
    """Its details say whether the values must be converted. Then the plan only compares the calls, and an all-reduce follows."""
    dtype = source.dtype
    _check(comm, "reduce", checks.type_problem("reduce", source) or checks.op_problem("reduce", op))
    _check(comm, "reduce", checks.fold_problem("reduce", dtype, op) or checks.root_problem("reduce", root, comm.size))
    call = call_of("reduce", source, op, root, comm.size)
    is_converted = call.widens or dtype.kind == "b" or op in checks.LOGICAL or (op == "mean" and dtype.kind in "iu")
    build = plans.in_place(Call("agree")) if is_converted else plans.by(rooted.reduce, call)
    return plans.make(
        comm, Signature("reduce", source.shape, dtype, op, root), DATA, build, is_converted, (dtype, checks.FOLD_NAMES[op])
    )


def gather(comm: PlanningComm, x: Any, root: int, out: Any) -> Any:
    """As Communicator.gather, for arrays."""
    source = _source(comm, "gather", x)
    if type(root) is not int:
        root = _checked_root(comm, "gather", root)
    key = ("gather", source.shape, source.dtype, root, comm.guard.thread)
    plan = comm.plans.get(key) or comm.plans.keep(key, _plan_gather(comm, source, root))
    result = _result(comm, "gather", plan.details, source, out) if comm.rank == root else NOTHING
    comm._calls += 1
    plans.run(comm, plan, result, source, source)
    return _returned(result, x, out) if comm.rank == root else None


def _plan_gather(comm: PlanningComm, source: Array, root: int) -> Plan:
    """Its details are the shape of the result."""
    _check(comm, "gather", checks.type_problem("gather", source) or checks.root_problem("gather", root, comm.size))
    signature = Signature("gather", source.shape, source.dtype, root=root)
    return plans.make(comm, signature, DATA, plans.by(rooted.gather, source.nbytes, root), (comm.size, *source.shape))


class Part(NamedTuple):
    """What the root of a scatter tells the other ranks about their results."""

    shape: tuple[int, ...]
    dtype: np.dtype
    library: str


def scatter(comm: PlanningComm, x: Any, root: int, out: Any) -> Any:
    """As Communicator.scatter."""
    if type(root) is not int:
        root = _checked_root(comm, "scatter", root)
    key = ("scatter", root, comm.guard.thread)
    opening = comm.plans.get(key) or comm.plans.keep(key, _plan_description(comm, root))
    source = NOTHING
    part = None
    header = opening.details
    if comm.rank == root:
        source = _source(comm, "scatter", x)
        if source.shape[:1] != (comm.size,) or source.dtype.hasobject:
            _check(comm, "scatter", checks.type_problem("scatter", source) or checks.rows_problem("scatter", source, comm.size))
        part, header[0] = _described(source.shape, source.dtype, "numpy" if x is source else foreign.library_of(x))
    comm._calls += 1
    plans.run(comm, opening, header, NOTHING)
    digest = header.item()
    part = comm.plans.descriptions.get(digest) or _learn_description(comm, digest, part, root)
    plan = comm.plans.get((key, digest)) or comm.plans.keep((key, digest), _plan_scatter(comm, part, root))
    result = _result(comm, "scatter", part.shape, source, out, part.dtype)
    plans.run(comm, plan, result, source)
    if out is None and comm.rank != root:
        return foreign.in_library(result, part.library)
    return _returned(result, x, out)


@functools.lru_cache(maxsize=256)
def _described(shape: tuple[int, ...], dtype: np.dtype, library: str) -> tuple[Part, int]:
    """Return the description of the parts of an array, and its digest."""
    part = Part(shape[1:], dtype, library)
    return part, int.from_bytes(hashlib.sha256(repr(part).encode()).digest()[:COUNT_BYTES], "little", signed=True)


def _learn_description(comm: PlanningComm, digest: int, part: Part | None, root: int) -> Part:
    """Get the root's description. All ranks have seen the same digests, so all lack it."""
    known = comm.plans.descriptions
    if len(known) >= MAX_DESCRIPTIONS:
        known.clear()
    learned: Part = objects.broadcast(comm.transport, comm._collective_of("scatter", root), part, root)
    known[digest] = learned
    return learned


def _plan_description(comm: PlanningComm, root: int) -> Plan:
    """Its details are the array in which the digest of the description travels."""
    _checked_root(comm, "scatter", root)
    build = plans.in_place(Call("broadcast", 1, COUNT_BYTES, root=root))
    return plans.make(comm, Signature("scatter", root=root), HEADER, build, np.zeros(1, np.int64))


def _plan_scatter(comm: PlanningComm, part: Part, root: int) -> Plan:
    build = plans.by(rooted.scatter, math.prod(part.shape) * part.dtype.itemsize, root)
    return plans.make(comm, Signature("scatter", part.shape, part.dtype, root=root), DATA, build)


class Lengths(NamedTuple):
    """The parts that a rank gets: for each rank of its node the rows before the part, in it, and in that rank's whole source.

    They are views of the array in which the counts travel. short_bytes: see `hierarchical.short_offer_bytes`.
    """

    offsets: Array
    counts: Array
    totals: Array
    row_bytes: int
    short_bytes: int


def allgatherv(comm: PlanningComm, x: Any, out: Any, return_counts: bool) -> Any:
    """As Communicator.allgatherv."""
    source = _source(comm, "allgatherv", x)
    key = ("allgatherv", source.shape[1:], source.ndim, source.dtype, comm.guard.thread)
    opening = comm.plans.get(key) or comm.plans.keep(key, _plan_lengths(comm, source))
    counts = opening.details.counts
    counts[comm.rank] = len(source)
    comm._calls += 1
    plans.run(comm, opening, counts, NOTHING, source)
    if comm._memory is not None:
        result = _concatenate_on_node(comm, opening, opening.details, source, out)
    else:
        with_counts = (key, counts.tobytes())
        plan = comm.plans.get(with_counts) or comm.plans.keep(with_counts, _plan_allgatherv(comm, opening))
        result = _result(comm, "allgatherv", plan.details, source, out)
        plans.run(comm, plan, result, source, source)
    returned = _returned(result, x, out)
    return (returned, counts.copy()) if return_counts else returned


def _plan_lengths(comm: PlanningComm, source: Array) -> Plan:
    """Its details are `Lengths`, whose counts are gathered."""
    signature = _uneven_signature(comm, "allgatherv", source)
    counts = np.zeros(comm.size, np.int64)
    lengths = Lengths(np.zeros_like(counts), counts, counts, _row_bytes(source), short_offer_bytes(1))
    return plans.make(comm, signature, HEADER, plans.in_place(Call("allgather", comm.size, COUNT_BYTES)), lengths)


def _plan_allgatherv(comm: PlanningComm, opening: Plan) -> Plan:
    """Its details are the shape of the result."""
    lengths = opening.details
    build = plans.by(uneven.allgatherv, lengths.counts * lengths.row_bytes)
    return plans.make(comm, opening.signature, DATA, build, _joined_shape(opening, lengths.counts))


class CountsHeader:
    """The array in which the counts of an all-to-all travel: first a count for each rank, then a row for each rank of the node.

    A row has the offsets and the counts of the parts for the ranks which that rank serves (see algorithms/uneven.py), and the
    length of the whole source. On one node only the rows are exchanged.

    received: the view with the rows that each rank has for this rank.
    on_node: the views for a communicator on one node.
    """

    def __init__(self, place: Place, row_bytes: int):
        size = place.layout.size
        served = uneven.served_ranks(place.layout, place.local_size) % (size + 1)  # NOBODY gets an empty part after the last
        self._place = place
        self._columns = served.shape[1]
        total = np.full((place.local_size, 1), size)
        rows = np.hstack([served, size + 1 + served, total])
        self._order = np.concatenate([size + 1 + np.arange(size), rows.reshape(-1)])  # of the bounds, followed by the counts
        self.array = np.zeros(len(self._order), np.int64)
        self._rows = self.array[size:].reshape(rows.shape)
        self._written = self.array
        self._arguments: tuple[Any, ...] = ()
        self.on_node = Lengths(self._rows[:, 0], self._rows[:, 1], self._rows[:, -1], row_bytes, short_offer_bytes(size))
        self.received = self.on_node.counts if len(place.layout.nodes) == 1 else self.array[:size]

    def schedule(self, runner: Runner) -> Schedule:
        """Return the schedule that exchanges it."""
        layout = self._place.layout
        rows = Span(ARRAY, layout.size * COUNT_BYTES, self.array.nbytes)
        on_node = OnNode("alltoall", rows, COUNT_BYTES, self._place.local_size, 0)
        if len(layout.nodes) == 1:
            return Schedule([on_node, Check()], DIGEST.stop, widens=False)
        between = plans.in_place(Call("alltoall", layout.size, COUNT_BYTES))(runner)
        return between._replace(steps=[*between.steps, on_node]) if self._place.local_size > 1 else between

    def write(self, counts: Any, rows: int) -> None:
        """Write this rank's counts for a source of so many rows. Raises: TypeError, ValueError."""
        listed = counts.tolist() if hasattr(counts, "tolist") else counts
        if not isinstance(listed, (list, tuple, range)):
            raise TypeError(f"alltoallv expected a sequence of integers as counts, got {type(counts).__name__}")
        arguments = (rows, *listed)
        if arguments != self._arguments:
            checked = _checked_counts(listed, rows, self._place.layout.size)
            self._written = np.array((0, *itertools.accumulate(checked), *checked, 0), np.int64)[self._order]
            self._arguments = arguments
        self.array[...] = self._written

    def read(self) -> uneven.Counts:
        """Return what has arrived."""
        row_bytes = self.on_node.row_bytes
        in_bytes = self._rows * row_bytes
        offsets = in_bytes[:, : self._columns]
        lengths = in_bytes[:, self._columns : -1]
        return uneven.Counts(self.received * row_bytes, offsets, lengths, max(in_bytes[:, -1].tolist()))


def _checked_counts(counts: Sequence[Any], rows: int, size: int) -> Sequence[int]:
    """Return the counts as Python's integers. Raises: ValueError."""
    if len(counts) != size:
        raise ValueError(f"alltoallv expected a count for each of {counted(size, 'rank')}, got {len(counts)}")
    if set(map(type, counts)) != {int} or min(counts) < 0:
        for count in counts:
            if not checks.is_integer(count) or count < 0:
                raise ValueError(f"alltoallv expected counts that are integers from 0, got {count!r}")
        counts = list(map(int, counts))
    if sum(counts) != rows:
        raise ValueError(f"alltoallv expected counts that sum to len(x) = {rows}, got {sum(counts)}; they count rows")
    return counts


def alltoallv(comm: PlanningComm, x: Any, counts: Any, out: Any, return_counts: bool) -> Any:
    """As Communicator.alltoallv."""
    source = _source(comm, "alltoallv", x)
    key = ("alltoallv", source.shape[1:], source.ndim, source.dtype, comm.guard.thread)
    opening = comm.plans.get(key) or comm.plans.keep(key, _plan_counts(comm, source))
    header = opening.details
    try:
        header.write(counts, len(source))
    except (TypeError, ValueError) as problem:
        _refuse(comm, "alltoallv", problem)
    comm._calls += 1
    plans.run(comm, opening, header.array, NOTHING, source)
    if comm._memory is not None:
        result = _concatenate_on_node(comm, opening, header.on_node, source, out)
    else:
        with_counts = (key, header.array.tobytes())
        plan = comm.plans.get(with_counts) or comm.plans.keep(with_counts, _plan_alltoallv(comm, opening, source))
        result = _result(comm, "alltoallv", plan.details, source, out)
        plans.run(comm, plan, result, source, source)
    returned = _returned(result, x, out)
    return (returned, header.received.copy()) if return_counts else returned


def _plan_counts(comm: PlanningComm, source: Array) -> Plan:
    """Its details are the `CountsHeader`."""
    signature = _uneven_signature(comm, "alltoallv", source)
    header = CountsHeader(Place(comm.layout if comm.size == 1 else comm.runner.layout, comm.rank), _row_bytes(source))
    return plans.make(comm, signature, HEADER, header.schedule, header)


def _plan_alltoallv(comm: PlanningComm, opening: Plan, source: Array) -> Plan:
    """Its details are the shape of the result."""
    header = opening.details
    build = plans.by(uneven.alltoallv, source.nbytes, header.read())
    return plans.make(comm, opening.signature, DATA, build, _joined_shape(opening, header.received))


def _concatenate_on_node(comm: PlanningComm, opening: Plan, lengths: Lengths, source: Array, out: Any) -> Array:
    """Move the data among ranks that share memory. The kernels read the counts, so new counts need no new plan."""
    assert comm._memory is not None
    kind = opening.signature.kind
    result = _result(comm, kind, _joined_shape(opening, lengths.counts), source, out)
    status = comm._memory.native.concatenate(result, source, *lengths, opening.digest ^ DATA)
    if status != DONE:
        comm._handle_failure(status, kind, source, "", 0, "auto", None)
    return result


def _uneven_signature(comm: PlanningComm, kind: str, source: Array) -> Signature:
    _check(comm, kind, checks.type_problem(kind, source))
    if source.ndim == 0:
        _refuse(comm, kind, ValueError(f"{kind} expected an array with a first axis, got shape (); pass x[None]"))
    return Signature(kind, source.shape[1:], source.dtype)


def _row_bytes(source: Array) -> int:
    return math.prod(source.shape[1:]) * source.itemsize


def _joined_shape(opening: Plan, counts: Array) -> tuple[int, ...]:
    return (sum(counts.tolist()), *(opening.signature.shape or ()))


def _source(comm: PlanningComm, kind: str, x: Any) -> Array:
    """Return the input as a numpy array that a schedule can read."""
    if type(x) is np.ndarray:
        flags = x.flags
        if flags.c_contiguous and flags.aligned:
            return x
    try:
        return operands.on_host(kind, x)
    except TypeError as problem:
        _refuse(comm, kind, problem)


def _result(comm: PlanningComm, kind: str, shape: tuple[int, ...], source: Array, out: Any, dtype: Any = None) -> Array:
    """Return the array that a schedule writes: the memory of `out` if possible. dtype: by default that of the source."""
    if dtype is None:
        dtype = source.dtype
    if out is None:
        return np.empty(shape, dtype)
    view = out
    if type(out) is not np.ndarray or out.shape != shape or out.dtype != dtype or not out.flags.writeable:
        try:
            view = operands.checked_out(kind, out, shape, dtype)
        except (TypeError, ValueError) as problem:
            _refuse(comm, kind, problem)
    if type(view) is np.ndarray and view.flags.carray and not np.may_share_memory(view, source):
        return view
    return np.empty(shape, dtype)


def _returned(result: Array, x: Any, out: Any) -> Any:
    """Return the result as the caller gets it: in `out`, or in the library of the input."""
    if out is None:
        return result if type(x) is np.ndarray else operands.like(result, x)
    if result is not out and result.flags.owndata:  # else it is a view of `out`
        operands.store(out, result)
    return out


def _checked_root(comm: PlanningComm, kind: str, root: Any) -> int:
    _check(comm, kind, checks.root_problem(kind, root, comm.size))
    return int(root)


def _check(comm: PlanningComm, kind: str, problem: Exception | None) -> None:
    if problem is not None:
        _refuse(comm, kind, problem)


def _refuse(comm: PlanningComm, kind: str, problem: Exception) -> NoReturn:
    """Raise this rank's problem. The other ranks raise RankMismatch."""
    comm._agree(kind, problem=problem)
    raise problem
