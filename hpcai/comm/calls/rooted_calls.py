"""The calls on arrays that have a root and return a new array: reduce, gather and scatter."""

from __future__ import annotations

import functools
import hashlib
import math
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from hpcai.comm.algorithms import rooted
from hpcai.comm.algorithms.schedule import Call
from hpcai.comm.calls import objects, operands
from hpcai.comm.calls.out_of_place import as_returned, result_for, source_of
from hpcai.comm.checking import checks
from hpcai.comm.checking.checks import CallRecord, template
from hpcai.comm.executors.dispatch import DATA, HEADER, Dispatch
from hpcai.comm.executors.plan_cache import Plan
from hpcai.comm.executors.runner import NOTHING, built_by, call_of, ordinary
from hpcai.comm.transport.mpi import handles
from hpcai.common.xp import Array
from hpcai.ops import foreign

if TYPE_CHECKING:
    from hpcai.comm.gpu.device import DeviceComm

DIGEST_BYTES = 8
"""The length of the hash by which the root of a scatter names the description of its parts."""

MAX_DESCRIPTIONS = 1024
"""A communicator's cache of those descriptions is cleared at this size."""


def to_root(comm: DeviceComm, kind: str, x: Any, op: Any, root: int, out: Any) -> Any:
    """As Communicator.reduce or gather, for arrays."""
    dispatch = comm.dispatch
    source = source_of(dispatch, kind, x, out)
    if type(op) is not str:
        op = handles.operation(op, source) or op
        dispatch.check(kind, checks.op_problem(kind, op))
    if type(root) is not int:
        root = _checked_root(dispatch, kind, root)
    key = (kind, source.shape, source.dtype, op, root, dispatch.guard.thread)
    plan = dispatch.plans.get(key) or dispatch.plans.keep(
        key, _plan_to_root(dispatch, kind, source, op, root)
    )
    is_root = dispatch.rank == root
    shape = (dispatch.size, *source.shape) if kind == "gather" else source.shape
    result = result_for(dispatch, kind, shape, source, out) if is_root else NOTHING
    dispatch.checked_calls += 1
    dispatch.run_plan(plan, result, source, source)
    needs_conversion = plan.details
    if needs_conversion:
        with dispatch.guard.nested():
            total = comm.allreduce(source, op, out="new")
        if is_root:
            result[...] = total
    elif not is_root or (out is not None and (result is out or not result.flags.owndata)):
        dispatch.allow_repeats(plan, foreign.viewed(x), foreign.viewed(out))
    return as_returned(result, x, out) if is_root else None


def _plan_to_root(dispatch: Dispatch, kind: str, source: Array, op: str, root: int) -> Plan:
    """Return the plan of a reduce or a gather, whose details say whether values must be converted.

    If so, the plan only compares the calls, and an all-reduce follows.
    """
    dtype = source.dtype
    dispatch.check(kind, checks.type_problem(kind, source))
    _checked_root(dispatch, kind, root)
    record = CallRecord(kind, template(source.shape, dtype), op, root)
    if kind == "gather":
        return dispatch.plan(record, DATA, built_by(rooted.gather, source.nbytes, root))
    dispatch.check(kind, checks.op_problem(kind, op) or checks.fold_problem(kind, dtype, op))
    call = call_of("reduce", source, op, root, dispatch.size)
    is_logical = dtype.kind == "b" or op in checks.LOGICAL
    is_integer_mean = op == "mean" and dtype.kind in "iu"
    needs_conversion = call.widens or is_logical or is_integer_mean
    build = ordinary(Call("agree")) if needs_conversion else built_by(rooted.reduce, call)
    folds = (dtype, checks.FOLD_NAMES[op])
    return dispatch.plan(record, DATA, build, details=needs_conversion, folds=folds)


class Part(NamedTuple):
    """What the root of a scatter tells the other ranks about their results."""

    shape: tuple[int, ...]
    dtype: np.dtype
    library: str


def scatter(dispatch: Dispatch, x: Any, root: int, out: Any) -> Any:
    """As Communicator.scatter."""
    if operands.is_new(out):
        out = None
    if type(root) is not int:
        root = _checked_root(dispatch, "scatter", root)
    key = ("scatter", root, dispatch.guard.thread)
    opening = dispatch.plans.get(key) or dispatch.plans.keep(key, _plan_description(dispatch, root))
    source = NOTHING
    part = None
    header = opening.details  # one int64, in which the root broadcasts its description's digest
    if dispatch.rank == root:
        source = source_of(dispatch, "scatter", x, out)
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
