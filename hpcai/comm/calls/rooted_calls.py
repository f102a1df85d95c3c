"""The calls on arrays that have a root and return a new array: reduce, gather and scatter."""

from __future__ import annotations

import functools
import hashlib
import math
from typing import Any, NamedTuple

import numpy as np

from hpcai.comm.algorithms import rooted
from hpcai.comm.algorithms.schedule import Call
from hpcai.comm.calls import objects
from hpcai.comm.calls.out_of_place import as_returned, result_for, source_of
from hpcai.comm.checking import checks
from hpcai.comm.checking.checks import CallRecord, template
from hpcai.comm.executors.dispatch import DATA, HEADER, Dispatch
from hpcai.comm.executors.plan_cache import Plan
from hpcai.comm.executors.runner import NOTHING, built_by, call_of, ordinary
from hpcai.comm.transport.mpi import handles
from hpcai.core.xp import Array
from hpcai.ops import foreign

DIGEST_BYTES = 8
"""The length of the hash by which the root of a scatter names the description of its parts."""

MAX_DESCRIPTIONS = 1024
"""A communicator's cache of those descriptions is cleared at this size."""


def reduce(dispatch: Dispatch, allreduce: Any, x: Any, op: Any, root: int, out: Any) -> Any:
    """As Communicator.reduce, for arrays. allreduce: the communicator's."""
    source = source_of(dispatch, "reduce", x)
    if type(op) is not str:
        op = handles.operation(op, source) or op
        dispatch.check("reduce", checks.op_problem("reduce", op))
    if type(root) is not int:
        root = _checked_root(dispatch, "reduce", root)
    key = ("reduce", source.shape, source.dtype, op, root, dispatch.guard.thread)
    plan = dispatch.plans.get(key) or dispatch.plans.keep(
        key, _plan_reduce(dispatch, source, op, root)
    )
    result = (
        result_for(dispatch, "reduce", source.shape, source, out)
        if dispatch.rank == root
        else NOTHING
    )
    dispatch.checked_calls += 1
    dispatch.run_plan(plan, result, source, source)
    needs_conversion = plan.details
    if needs_conversion:
        with dispatch.guard.nested():
            total = allreduce(source.copy(), op)
        if dispatch.rank == root:
            result[...] = total
    return as_returned(result, x, out) if dispatch.rank == root else None


def _plan_reduce(dispatch: Dispatch, source: Array, op: str, root: int) -> Plan:
    """Return the plan of a reduce, whose details say whether the values must be converted.

    If so, the plan only compares the calls, and an all-reduce follows.
    """
    dtype = source.dtype
    problem = (
        checks.type_problem("reduce", source)
        or checks.op_problem("reduce", op)
        or checks.fold_problem("reduce", dtype, op)
        or checks.root_problem("reduce", root, dispatch.size)
    )
    dispatch.check("reduce", problem)
    call = call_of("reduce", source, op, root, dispatch.size)
    is_logical = dtype.kind == "b" or op in checks.LOGICAL
    is_integer_mean = op == "mean" and dtype.kind in "iu"
    needs_conversion = call.widens or is_logical or is_integer_mean
    build = ordinary(Call("agree")) if needs_conversion else built_by(rooted.reduce, call)
    record = CallRecord("reduce", template(source.shape, dtype), op, root)
    folds = (dtype, checks.FOLD_NAMES[op])
    return dispatch.plan(record, DATA, build, details=needs_conversion, folds=folds)


def gather(dispatch: Dispatch, x: Any, root: int, out: Any) -> Any:
    """As Communicator.gather, for arrays."""
    source = source_of(dispatch, "gather", x)
    if type(root) is not int:
        root = _checked_root(dispatch, "gather", root)
    key = ("gather", source.shape, source.dtype, root, dispatch.guard.thread)
    plan = dispatch.plans.get(key) or dispatch.plans.keep(key, _plan_gather(dispatch, source, root))
    result = (
        result_for(dispatch, "gather", plan.details, source, out)
        if dispatch.rank == root
        else NOTHING
    )
    dispatch.checked_calls += 1
    dispatch.run_plan(plan, result, source, source)
    return as_returned(result, x, out) if dispatch.rank == root else None


def _plan_gather(dispatch: Dispatch, source: Array, root: int) -> Plan:
    """Return the plan of a gather, whose details are the shape of the result."""
    dispatch.check("gather", checks.type_problem("gather", source))
    dispatch.check("gather", checks.root_problem("gather", root, dispatch.size))
    record = CallRecord("gather", template(source.shape, source.dtype), choice=root)
    build = built_by(rooted.gather, source.nbytes, root)
    return dispatch.plan(record, DATA, build, details=(dispatch.size, *source.shape))


class Part(NamedTuple):
    """What the root of a scatter tells the other ranks about their results."""

    shape: tuple[int, ...]
    dtype: np.dtype
    library: str


def scatter(dispatch: Dispatch, x: Any, root: int, out: Any) -> Any:
    """As Communicator.scatter."""
    if type(root) is not int:
        root = _checked_root(dispatch, "scatter", root)
    key = ("scatter", root, dispatch.guard.thread)
    opening = dispatch.plans.get(key) or dispatch.plans.keep(key, _plan_description(dispatch, root))
    source = NOTHING
    part = None
    header = opening.details  # one int64, in which the root broadcasts its description's digest
    if dispatch.rank == root:
        source = source_of(dispatch, "scatter", x)
        if source.shape[:1] != (dispatch.size,) or source.dtype.hasobject:
            dispatch.check("scatter", checks.type_problem("scatter", source))
            dispatch.check("scatter", checks.rows_problem("scatter", source, dispatch.size))
        library = "numpy" if x is source else foreign.library_of(x)
        part, header[0] = _describe_part(source.shape, source.dtype, library)
    dispatch.checked_calls += 1
    dispatch.run_plan(opening, header, NOTHING)
    digest = header.item()
    part = dispatch.plans.descriptions.get(digest) or _learn_description(
        dispatch, digest, part, root
    )
    data_key = (key, digest)
    plan = dispatch.plans.get(data_key) or dispatch.plans.keep(
        data_key, _plan_scatter(dispatch, part, root)
    )
    result = result_for(dispatch, "scatter", part.shape, source, out, part.dtype)
    dispatch.run_plan(plan, result, source)
    if out is None and dispatch.rank != root:
        return foreign.in_library(result, part.library)
    return as_returned(result, x, out)


@functools.lru_cache(maxsize=256)
def _describe_part(shape: tuple[int, ...], dtype: np.dtype, library: str) -> tuple[Part, int]:
    """Return the description of the parts of an array, and its digest."""
    part = Part(shape[1:], dtype, library)
    digest = hashlib.sha256(repr(part).encode()).digest()[:DIGEST_BYTES]
    return part, int.from_bytes(digest, "little", signed=True)


def _learn_description(dispatch: Dispatch, digest: int, part: Part | None, root: int) -> Part:
    """Broadcast, cache and return the root's `part`, which is None on the other ranks.

    All ranks have seen the same digests, so all lack it.
    """
    known = dispatch.plans.descriptions
    if len(known) >= MAX_DESCRIPTIONS:
        known.clear()
    learned: Part = objects.broadcast(dispatch, part, root, "scatter")
    known[digest] = learned
    return learned


def _plan_description(dispatch: Dispatch, root: int) -> Plan:
    """Return the plan that broadcasts a description's digest, whose details are its buffer."""
    _checked_root(dispatch, "scatter", root)  # raises if it is invalid
    build = ordinary(Call("broadcast", 1, DIGEST_BYTES, root=root))
    return dispatch.plan(CallRecord("scatter", choice=root), HEADER, build, np.zeros(1, np.int64))


def _plan_scatter(dispatch: Dispatch, part: Part, root: int) -> Plan:
    build = built_by(rooted.scatter, math.prod(part.shape) * part.dtype.itemsize, root)
    record = CallRecord("scatter", template(part.shape, part.dtype), choice=root)
    return dispatch.plan(record, DATA, build)


def _checked_root(dispatch: Dispatch, kind: str, root: Any) -> int:
    dispatch.check(kind, checks.root_problem(kind, root, dispatch.size))
    return int(root)
