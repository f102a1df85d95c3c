"""Plans: compiled schedules for calls outside the fast path, cached by the calls' arguments.

A repeated call costs a lookup and one call of the executor. A call may have several *phases*, as
for its counts and its data. Each has a plan, and compares the ranks' calls.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple, Protocol

import numpy as np

from hpcai.comm import checks, objects
from hpcai.comm.algorithms.schedule import Builder, Call, Schedule
from hpcai.comm.executors.python import Routine
from hpcai.comm.guard import CallGuard
from hpcai.comm.layout import NodeLayout
from hpcai.comm.plan_cache import Plan, PlanCache
from hpcai.comm.protocols import Transport
from hpcai.comm.runner import NOTHING, Runner
from hpcai.comm.transport.shared_memory.node import DONE, Node
from hpcai.core.xp import Array

RANKS_PER_STEP = 4
"""The counts and pieces of this many ranks take about as much memory as a step."""

# The phases of a call.
HEADER = 1
DATA = 2
PADDED = 3


class Signature(NamedTuple):
    """What the ranks compare.

    shape: of the array, without a first axis whose length may differ; None for a number.
    """

    kind: str
    shape: tuple[int, ...] | None = None
    dtype: np.dtype = NOTHING.dtype
    op: str = ""
    root: int = 0


class PlanningComm(Protocol):
    """The part of a communicator that calls with plans use."""

    rank: int
    size: int
    transport: Transport
    layout: NodeLayout
    guard: CallGuard
    plans: PlanCache
    _calls: int
    _memory: Node | None

    @property
    def runner(self) -> Runner:
        """As Communicator.runner."""

    def allreduce(self, x: Any, op: Any = ...) -> Any:
        """As Communicator.allreduce."""

    def _agree(
        self,
        kind: str,
        x: Array | None = ...,
        op: str = ...,
        choice: int = ...,
        problem: Exception | None = ...,
    ) -> None:
        """Compare this call with the other ranks' calls."""

    def _collective_of(self, call: str, root: int = ...) -> objects.Collective:
        """Return what runs the array collectives of a call on Python values."""

    def _handle_failure(
        self,
        status: int,
        kind: str,
        x: Array | None,
        op: str,
        choice: int,
        algorithm: str,
        problem: Exception | None,
    ) -> None:
        """Raise the error of a call that ended with this status."""


Build = Callable[[Runner], Schedule]


def make(
    comm: PlanningComm,
    signature: Signature,
    phase: int,
    build: Build,
    details: Any = None,
    folds: tuple[Any, str] | None = None,
) -> Plan:
    """Return a new plan.

    Args:
        build: makes the schedule. It is called only if there are several ranks.
        details: see `Plan`.
        folds: the dtype and the operation, if the schedule reduces.
    """
    if comm.size == 1:
        return Plan(None, signature=signature, details=details)
    kind, shape, dtype, op, root = signature
    key = checks.key(comm.rank, kind, None, op, root, "auto", None, comm.guard.thread)
    array_key = () if shape is None else (checks.dtype_code(dtype), len(shape), *shape)
    fold_dtype, fold_op = folds or (NOTHING.dtype, "sum")
    routine = Routine(build(comm.runner), np.dtype(fold_dtype), fold_op)
    return Plan.of(comm.runner.executor, routine)._replace(
        signature=signature,
        digest=checks.digest((*key, *array_key, phase)),
        details=details,
        extra_steps=comm.size // RANKS_PER_STEP,
    )


def run(
    comm: PlanningComm, plan: Plan, array: Array, source: Array, shown: Array | None = None
) -> None:
    """Compare the call with the other ranks' calls, and run the plan.

    Args:
        array: the array that the plan writes.
        source: the array that it only reads; NOTHING if it works in place.
        shown: the array that an error message describes.
    """
    if plan.routine is None:
        if source is not NOTHING:
            array[...] = source.reshape(array.shape)
        return
    kind = plan.signature.kind
    status = comm.runner.executor.run(plan.routine, plan.digest, (array, source), kind)
    if status != DONE:
        comm._handle_failure(
            status, kind, shown, plan.signature.op, plan.signature.root, "auto", None
        )


def by(algorithm: Callable[..., None], *arguments: Any) -> Build:
    """Return a `Build` that calls `algorithm(builder, layout, rank, *arguments)`."""

    def build(runner: Runner) -> Schedule:
        builder = Builder(runner.pacing)
        algorithm(builder, runner.layout, runner.transport.rank, *arguments)
        return builder.finish(widens=False)

    return build


def in_place(call: Call) -> Build:
    """Return a function that builds the schedule of an ordinary collective."""

    def on_one_node(builder: Builder, layout: NodeLayout, rank: int) -> None:
        builder.on_node(call.kind, call.array, call.itemsize, layout.size, call.root)
        builder.check()

    def build(runner: Runner) -> Schedule:
        if len(runner.layout.nodes) == 1:
            return by(on_one_node)(runner)
        return runner.schedule(call, "auto", runner.pacing)

    return build
