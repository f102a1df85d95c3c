"""The calls on arrays that have a root and return a new array: reduce, gather and scatter."""

from __future__ import annotations

import functools
import hashlib
import math
from typing import Any, NamedTuple

import numpy as np

from hpcai.comm import checks, objects, plans
from hpcai.comm.algorithms import rooted
from hpcai.comm.algorithms.schedule import Call
from hpcai.comm.out_of_place import as_returned, check, result_for, source_of
from hpcai.comm.plan_cache import Plan
from hpcai.comm.plans import DATA, HEADER, PlanningComm, Signature
from hpcai.comm.runner import NOTHING, call_of
from hpcai.comm.transport.mpi import handles
from hpcai.core.xp import Array
from hpcai.ops import foreign

DIGEST_BYTES = 8
"""The length of the hash by which the root of a scatter names the description of its parts."""

MAX_DESCRIPTIONS = 1024
"""A communicator's cache of those descriptions is cleared at this size."""


def reduce(comm: PlanningComm, x: Any, op: Any, root: int, out: Any) -> Any:
    """As Communicator.reduce, for arrays."""
    source = source_of(comm, "reduce", x)
    if type(op) is not str:
        op = handles.operation(op, source) or op
        check(comm, "reduce", checks.op_problem("reduce", op))
    if type(root) is not int:
        root = _checked_root(comm, "reduce", root)
    key = ("reduce", source.shape, source.dtype, op, root, comm.guard.thread)
    plan = comm.plans.get(key) or comm.plans.keep(key, _plan_reduce(comm, source, op, root))
    result = result_for(comm, "reduce", source.shape, source, out) if comm.rank == root else NOTHING
    comm._calls += 1
    plans.run(comm, plan, result, source, source)
    needs_conversion = plan.details
    if needs_conversion:
        with comm.guard.nested():
            total = comm.allreduce(source.copy(), op)
        if comm.rank == root:
            result[...] = total
    return as_returned(result, x, out) if comm.rank == root else None


def _plan_reduce(comm: PlanningComm, source: Array, op: str, root: int) -> Plan:
    """Return the plan of a reduce, whose details say whether the values must be converted.

    If so, the plan only compares the calls, and an all-reduce follows.
    """
    dtype = source.dtype
    problem = (
        checks.type_problem("reduce", source)
        or checks.op_problem("reduce", op)
        or checks.fold_problem("reduce", dtype, op)
        or checks.root_problem("reduce", root, comm.size)
    )
    check(comm, "reduce", problem)
    call = call_of("reduce", source, op, root, comm.size)
    is_logical = dtype.kind == "b" or op in checks.LOGICAL
    is_integer_mean = op == "mean" and dtype.kind in "iu"
    needs_conversion = call.widens or is_logical or is_integer_mean
    build = plans.in_place(Call("agree")) if needs_conversion else plans.by(rooted.reduce, call)
    signature = Signature("reduce", source.shape, dtype, op, root)
    folds = (dtype, checks.FOLD_NAMES[op])
    return plans.make(comm, signature, DATA, build, details=needs_conversion, folds=folds)


def gather(comm: PlanningComm, x: Any, root: int, out: Any) -> Any:
    """As Communicator.gather, for arrays."""
    source = source_of(comm, "gather", x)
    if type(root) is not int:
        root = _checked_root(comm, "gather", root)
    key = ("gather", source.shape, source.dtype, root, comm.guard.thread)
    plan = comm.plans.get(key) or comm.plans.keep(key, _plan_gather(comm, source, root))
    result = result_for(comm, "gather", plan.details, source, out) if comm.rank == root else NOTHING
    comm._calls += 1
    plans.run(comm, plan, result, source, source)
    return as_returned(result, x, out) if comm.rank == root else None


def _plan_gather(comm: PlanningComm, source: Array, root: int) -> Plan:
    """Return the plan of a gather, whose details are the shape of the result."""
    check(comm, "gather", checks.type_problem("gather", source))
    check(comm, "gather", checks.root_problem("gather", root, comm.size))
    signature = Signature("gather", source.shape, source.dtype, root=root)
    build = plans.by(rooted.gather, source.nbytes, root)
    return plans.make(comm, signature, DATA, build, details=(comm.size, *source.shape))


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
    header = opening.details  # one int64, in which the root broadcasts its description's digest
    if comm.rank == root:
        source = source_of(comm, "scatter", x)
        if source.shape[:1] != (comm.size,) or source.dtype.hasobject:
            check(comm, "scatter", checks.type_problem("scatter", source))
            check(comm, "scatter", checks.rows_problem("scatter", source, comm.size))
        library = "numpy" if x is source else foreign.library_of(x)
        part, header[0] = _describe_part(source.shape, source.dtype, library)
    comm._calls += 1
    plans.run(comm, opening, header, NOTHING)
    digest = header.item()
    part = comm.plans.descriptions.get(digest) or _learn_description(comm, digest, part, root)
    data_key = (key, digest)
    plan = comm.plans.get(data_key) or comm.plans.keep(data_key, _plan_scatter(comm, part, root))
    result = result_for(comm, "scatter", part.shape, source, out, part.dtype)
    plans.run(comm, plan, result, source)
    if out is None and comm.rank != root:
        return foreign.in_library(result, part.library)
    return as_returned(result, x, out)


@functools.lru_cache(maxsize=256)
def _describe_part(shape: tuple[int, ...], dtype: np.dtype, library: str) -> tuple[Part, int]:
    """Return the description of the parts of an array, and its digest."""
    part = Part(shape[1:], dtype, library)
    digest = hashlib.sha256(repr(part).encode()).digest()[:DIGEST_BYTES]
    return part, int.from_bytes(digest, "little", signed=True)


def _learn_description(comm: PlanningComm, digest: int, part: Part | None, root: int) -> Part:
    """Broadcast, cache and return the root's `part`, which is None on the other ranks.

    All ranks have seen the same digests, so all lack it.
    """
    known = comm.plans.descriptions
    if len(known) >= MAX_DESCRIPTIONS:
        known.clear()
    collective = comm._collective_of("scatter", root)
    learned: Part = objects.broadcast(comm.transport, collective, part, root)
    known[digest] = learned
    return learned


def _plan_description(comm: PlanningComm, root: int) -> Plan:
    """Return the plan that broadcasts a description's digest, whose details are its buffer."""
    _checked_root(comm, "scatter", root)  # raises if it is invalid
    build = plans.in_place(Call("broadcast", 1, DIGEST_BYTES, root=root))
    return plans.make(comm, Signature("scatter", root=root), HEADER, build, np.zeros(1, np.int64))


def _plan_scatter(comm: PlanningComm, part: Part, root: int) -> Plan:
    build = plans.by(rooted.scatter, math.prod(part.shape) * part.dtype.itemsize, root)
    return plans.make(comm, Signature("scatter", part.shape, part.dtype, root=root), DATA, build)


def _checked_root(comm: PlanningComm, kind: str, root: Any) -> int:
    check(comm, kind, checks.root_problem(kind, root, comm.size))
    return int(root)
