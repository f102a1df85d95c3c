"""Reductions of Python's and numpy's numbers, whose types may differ between the ranks.

One short all-reduce of f64 sends the value, and flags for the types that occur. That is all for
floats and for integers whose result f64 holds exactly. If any rank has another number, such as a
huge integer, the ranks combine Python values instead.
"""

from __future__ import annotations

import operator
from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np

from hpcai.comm.algorithms.schedule import Call
from hpcai.comm.algorithms.table import ALGORITHM_NAMES
from hpcai.comm.checking import checks
from hpcai.comm.executors.dispatch import HEADER, Dispatch
from hpcai.comm.executors.runner import NOTHING, ordinary
from hpcai.comm.transport.mpi import handles
from hpcai.common.xp import Array, bfloat16

EXACT_LIMIT = 1 << 53
"""f64 holds all integers up to this magnitude."""

_TYPES = (float, int, complex, np.number, np.bool_, bfloat16.type)


class Flag(NamedTuple):
    """Two values of a flag.

    Its reduction by an operation is `unset` only if it is unset on all ranks.
    """

    unset: float
    set: float


FLAGS = {
    "sum": Flag(0.0, 1.0),
    "max": Flag(0.0, 1.0),
    "min": Flag(0.0, -1.0),
    "prod": Flag(1.0, 0.0),
}


def _maximum(a: Any, b: Any) -> Any:
    """Return the larger number; a NaN wins, as in arrays."""
    return a if a != a or a >= b else b  # only a NaN differs from itself


def _minimum(a: Any, b: Any) -> Any:
    """Return the smaller number; a NaN, which differs from itself, wins."""
    return a if a != a or a <= b else b


COMBINE: dict[str, Callable[[Any, Any], Any]] = {
    "sum": operator.add,
    "mean": operator.add,
    "prod": operator.mul,
    "max": _maximum,
    "min": _minimum,
    "band": operator.and_,
    "bor": operator.or_,
    "bxor": operator.xor,
    "land": operator.and_,
    "lor": operator.or_,
    "lxor": operator.xor,
}


def is_number(x: Any) -> bool:
    """Return whether `x` is a number or a bool, of Python or numpy."""
    return isinstance(x, _TYPES) and not isinstance(x, np.timedelta64)


def collective(comm: Any, kind: str, x: Any, op: Any, root: int, algorithm: str = "auto") -> Any:
    """Run a communicator's collective on a number. The algorithm is checked, but has no effect.

    All ranks get the result of a reduction.
    """
    dispatch = comm.dispatch
    if algorithm not in ALGORITHM_NAMES:
        known = ", ".join(ALGORITHM_NAMES)
        unknown = ValueError(f"{kind}: unknown algorithm {algorithm!r}; there are {known}")
        dispatch.refuse(kind, unknown)
    if kind == "broadcast":
        return comm.broadcast_object(x, root)
    if kind == "allgather":
        return comm.allgather_object(x)
    if type(op) is not str:
        op = handles.operation(op, None) or op
    if error := checks.op_problem(kind, op) or problem(kind, x, op):
        dispatch.refuse(kind, error)
    slots = to_slots(x, op, comm.size)
    dispatch.guarded(kind, _reduce_slots, dispatch, kind, slots, op, root)
    result = from_slots(slots, x, op, comm.size)
    return combine(comm.allreduce_object, x, op, comm.size) if result is None else result


def _reduce_slots(dispatch: Dispatch, kind: str, slots: Array, op: str, root: int) -> None:
    key = ("number", kind, op, root, dispatch.guard.thread)
    plan = dispatch.plans.get(key)
    if plan is None:
        build = ordinary(Call("allreduce", slots.size, slots.itemsize))
        call = checks.CallRecord(kind, None, op, root)
        plan = dispatch.plan(call, HEADER, build, folds=(slots.dtype, fold_of(op)))
        dispatch.plans.keep(key, plan)
    dispatch.checked_calls += 1
    dispatch.run_plan(plan, slots, NOTHING)


def problem(kind: str, x: Any, op: str) -> Exception | None:
    """Return the error for a number that a known operation does not take, else None."""
    if op in ("max", "min") and isinstance(x, complex | np.complexfloating):
        return TypeError(
            f'{kind} of a complex number expected op "sum", "mean" or "prod", got {op!r}, which '
            "needs an order"
        )
    if op in ("band", "bor", "bxor") and not isinstance(x, int | np.integer | np.bool_):
        return TypeError(f"{kind} with op {op!r} expected an integer or a bool, got {x!r}")
    return None


def fold_of(op: str) -> str:
    """Return the operation by which the slots are reduced."""
    return op if op in FLAGS else "sum"


def to_slots(x: Any, op: str, size: int) -> Array:
    """Return the array that a rank contributes. size: the number of ranks.

    Its slots are the value, and the flags for f64, for f32, and for a number that f64 cannot hold.
    """
    unset, flag = FLAGS[fold_of(op)]
    if op in FLAGS or op == "mean":
        if isinstance(x, float):
            return np.array((x, flag, unset, unset))
        if isinstance(x, np.float32):
            return np.array((float(x), unset, flag, unset))
        if _is_exact(x, op, size):
            return np.array((float(x), unset, unset, unset))
    return np.array((0.0, unset, unset, flag))


def from_slots(slots: Array, x: Any, op: str, size: int) -> Any:
    """Return the result from the reduced slots; None, on all ranks, if `combine` is needed."""
    value, has_f64, has_f32, has_other = slots.tolist()
    unset = FLAGS[fold_of(op)].unset
    if has_other != unset:
        return None
    if op == "mean":
        value /= size
    if has_f64 != unset:
        return np.float64(value) if type(x) is np.float64 else value
    if has_f32 != unset:
        return np.float32(value)
    return value if op == "mean" else int(value)


def combine(
    allreduce_object: Callable[[Any, Callable[[Any, Any], Any]], Any], x: Any, op: str, size: int
) -> Any:
    """Return the result by Python's arithmetic, in which integers never overflow. Collective."""
    value = x.item() if isinstance(x, np.generic) else x
    if op in ("land", "lor", "lxor"):
        value = bool(value)
    elif op in ("sum", "mean", "prod") and type(value) is bool:
        value = int(value)
    result = allreduce_object(value, COMBINE[op])
    return result / size if op == "mean" else result


def _is_exact(x: Any, op: str, size: int) -> bool:
    """Return whether f64 reduces such integers exactly.

    The maximum of bools does not count: it must be a bool, not an integer.
    """
    if isinstance(x, bool | np.bool_):
        return op in ("sum", "mean")
    return isinstance(x, int | np.integer) and op != "prod" and abs(int(x)) * size <= EXACT_LIMIT
