"""Chooses the route of a call on GPU arrays, and appends its work to a list of actions.

    ranks                     route                                        in
    of one node               kernels in each other's memory, by CUDA IPC  node.py
    the same, without IPC     the CPU's collective on pinned pieces        pinned.py
    on several nodes          a schedule, by CUDA-aware MPI or staged      schedules.py
    any, if chosen or tuned   NCCL                                         nccl.py

A wire format has a plan of its own on each of these routes (wire_route.py). All this runs once
for each kind of call.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np

from hpcai.comm.algorithms import node_messages, schedule
from hpcai.comm.algorithms.schedule import Builder, Call, OnNode, Rail, Schedule, Span
from hpcai.comm.algorithms.table import WorldShape
from hpcai.comm.checking import checks
from hpcai.comm.checking.checks import CallRecord
from hpcai.comm.executors import cost_model
from hpcai.comm.executors.python import Routine
from hpcai.comm.executors.runner import F32, call_of
from hpcai.comm.gpu import pinned, schedules, workspace
from hpcai.comm.gpu.actions import RESULT, SOURCE, ActionList, Buffer
from hpcai.comm.gpu.device import Device
from hpcai.comm.gpu.direct import NodeCall
from hpcai.comm.gpu.node import ELEMENTWISE
from hpcai.common.xp import FOLD_CODES

AddInPlace = Callable[[ActionList, Buffer], None]
"""Appends a collective that works in place on a buffer."""


def add_collective(
    device: Device, call: CallRecord, actions: ActionList, arrays: list[Buffer], has_source: bool
) -> None:
    """Append an ordinary collective.

    With a source, the input lies at SOURCE, and a reduce-scatter writes its chunk to RESULT.
    """
    (x,) = arrays
    nbytes = call.x.nbytes
    if not nbytes:
        return
    add_in_place, may_move = _route(device, call)
    places = None
    if may_move and x.bases is None and device.workspace and nbytes > workspace.MIN_EXACT_BYTES:
        places = device.workspace.places([nbytes])
    scatters_source = has_source and call.kind == "reduce_scatter"
    whole = Span(schedule.ARRAY, 0, nbytes)
    own = whole.cut(device.comm.size, call.x.itemsize)[device.comm.rank]
    read = own if call.kind == "allgather" else whole
    written = own if call.kind == "reduce_scatter" else whole
    with actions.scratch(nbytes if scatters_source and not places else 0) as scratch:
        home = x  # where the collective works in place
        if places:
            home = places[0]
        elif scatters_source:  # which must not be written
            home = scratch
        if has_source or home != x:
            source = SOURCE if has_source else x.address + read.start
            actions.copy(home.address + read.start, source, read.nbytes)
        add_in_place(actions, home)
        if home != x:
            result = RESULT if scatters_source else x.address + written.start
            actions.copy(result, home.address + written.start, written.nbytes)


def _route(device: Device, call: CallRecord) -> tuple[AddInPlace, bool]:
    """Return how a collective runs, and whether a long array gains by the workspace."""
    kind, x, op, root, algorithm, _ = call
    comm = device.comm
    algorithm, may_round = device.resolve(kind, x.nbytes, algorithm)
    of_schedule = call_of(kind, x, op, root, comm.size)
    if comm.shares_memory and algorithm == "auto":
        algorithm = "node"
    elif algorithm == "auto":
        shape = WorldShape.of(comm.dispatch.runner.layout)
        algorithm = cost_model.choose_for(of_schedule, shape, device.constants)
    comm.dispatch.log.call(kind, op, x.dtype, x.nbytes, f"algorithm {algorithm}, on GPUs")
    dtype = _fold_dtype(x.dtype)
    if algorithm == "nccl":
        return partial(device.require_nccl().add_collective, call, dtype, may_round), False
    if algorithm == "mpi":
        return partial(_by_hosts, device, call, "mpi"), False
    if algorithm == "node":
        return partial(_on_node, device, call), True
    links = device.links()
    routine = Routine(
        _schedule(device, links, of_schedule, algorithm), dtype, checks.FOLD_NAMES[op]
    )
    # A reduce-scatter would gain nothing, since its node sums a sorted copy.
    may_move = kind == "allreduce" and _uses_node(routine.schedule)
    return lambda actions, home: schedules.add(actions, links, routine, [home]), may_move


def _on_node(device: Device, call: CallRecord, actions: ActionList, home: Buffer) -> None:
    """Let the ranks work on each other's arrays, if they can."""
    kind, x, op, root, _, _ = call
    if device.node is None or not (home.bases or device.has_segments()):
        _by_hosts(device, call, "node", actions, home)
        return
    size = device.comm.size
    fold = _fold_dtype(x.dtype), checks.FOLD_NAMES[op], size if op == "mean" else 1
    node_call = NodeCall(kind, x.itemsize, range(size), root, *fold)
    device.node.add(actions, home, x.size, node_call)


def _by_hosts(
    device: Device, call: CallRecord, algorithm: str, actions: ActionList, home: Buffer
) -> None:
    """Run the host's collective on pinned pieces: in shared memory, or by MPI_Allreduce."""
    kind, x, op, root, _, _ = call
    dispatch = device.comm.dispatch
    size = device.comm.size

    def work_on(piece: Any) -> Callable[[], int | None]:
        if algorithm == "mpi":
            return partial(dispatch.run_mpi, piece, op)
        assert dispatch.memory is not None
        codes = checks.KINDS.index(kind), FOLD_CODES.get(x.dtype, checks.BYTES), checks.FOLDS[op]
        divisor = size if op == "mean" else 1
        key = CallRecord(kind, piece, op, root).key()
        return partial(dispatch.memory.native.collective, *codes, divisor, root, piece, key, size)

    parts = 1 if kind in ELEMENTWISE else size
    pieces = list(schedule.pieces(x.size, parts, pinned.HALF_BYTES // x.itemsize))
    device.bounce_buffer.add(actions, home.address, x.dtype, pieces, work_on)


def add_sum(device: Device, x: Buffer, nbytes: int, algorithm: str, actions: ActionList) -> None:
    """Append the all-reduce of f32 values that is part of another call."""
    template = checks.template(nbytes // F32.itemsize, F32)
    add_in_place, _ = _route(device, CallRecord("allreduce", template, "sum", 0, algorithm))
    add_in_place(actions, x)


def _schedule(device: Device, links: schedules.GpuLinks, call: Call, algorithm: str) -> Schedule:
    """Return this rank's schedule."""
    comm = device.comm
    runner = comm.dispatch.runner
    built = runner.schedule(call, algorithm, links.pacing, opens=False)
    if links.node is not None:
        return built
    node, local_rank = runner.layout.locate(comm.rank)
    node_ranks = Rail(runner.layout.nodes[node], local_rank)
    return node_messages.replace_steps(built, node_ranks, Builder(links.pacing))


def _uses_node(built: Schedule) -> bool:
    """Return whether the GPUs of a node work in each other's memory."""
    return any(isinstance(step, OnNode) for step in built.steps)


def _fold_dtype(dtype: np.dtype) -> np.dtype:
    """Return the dtype that kernels fold.

    Complex numbers are summed as pairs of floats. Sums and products of unsigned integers wrap as
    those of signed ones do.
    """
    if dtype.kind == "c":
        return np.dtype(f"f{dtype.itemsize // 2}")
    return np.dtype(f"i{dtype.itemsize}") if dtype.kind == "u" else dtype
