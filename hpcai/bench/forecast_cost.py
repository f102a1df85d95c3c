"""The time of a rehearsed step, from the schedules of its collectives and the cost model."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import lru_cache
from typing import NamedTuple

import numpy as np

from hpcai.bench.forecast_rank import RecordedCall
from hpcai.bench.forecast_step import StepTrace
from hpcai.comm.algorithms import compressed, counter, table
from hpcai.comm.algorithms.compressed import CompressedCall
from hpcai.comm.algorithms.schedule import Call, OnNode, Schedule
from hpcai.comm.algorithms.table import WorldShape
from hpcai.comm.base.layout import NodeLayout
from hpcai.comm.executors import cost_model
from hpcai.comm.executors.cost_model import Constants
from hpcai.common.environment import host_algorithm
from hpcai.errors import UsageError
from hpcai.reduce import CORE_BYTE_S, HANDOVER_S, ThreadWork, exposed_s


class CallCount(NamedTuple):
    """A collective's work on rank 0, the bytes that leave its node, and its scratch memory."""

    work: counter.Work
    link_bytes: float
    scratch_bytes: int


class CallTime(NamedTuple):
    """The seconds of a collective, and those of them in which it needs a core."""

    seconds: float
    busy_s: float


class ForecastTime(NamedTuple):
    """The seconds of a step.

    communication_s: of all collectives, also those beside backward.
    exposed_s: by how much they lengthen the step.
    """

    step_s: float
    communication_s: float
    exposed_s: float


def algorithm_of(recorded: RecordedCall, chosen_by: Constants) -> str:
    """Return the algorithm that runs a call, or its wire format; "node" for shared memory.

    Raises: UsageError if it has no schedule.
    """
    if isinstance(recorded.call, CompressedCall):
        return recorded.call.form
    name = recorded.algorithm
    if name == "auto" and recorded.call.kind == "allreduce":
        name = host_algorithm()
    if name in ("auto", "node") and recorded.shape.nodes == 1:
        return "node"
    if name == "auto":
        return cost_model.choose_for(recorded.call, recorded.shape, chosen_by)
    if name == "mpi" or name not in table.ALGORITHMS:
        raise UsageError(
            f"expected an algorithm with a schedule between nodes, got {name}; unset "
            "HPCAI_ALGORITHM"
        )
    return name


def count(recorded: RecordedCall, chosen_by: Constants) -> CallCount:
    """Return the work, link traffic and scratch memory of a recorded collective.

    chosen_by: the machine constants by which "auto" chooses its algorithm.
    """
    one_call = _count(recorded.call, recorded.shape, algorithm_of(recorded, chosen_by))
    return one_call._replace(link_bytes=recorded.sharers * one_call.link_bytes)


@lru_cache(maxsize=1024)
def _count(call: Call | CompressedCall, shape: WorldShape, algorithm: str) -> CallCount:
    """Count rank 0's schedule of a call, or its work in shared memory."""
    layout = shape.layout()
    if isinstance(call, Call) and algorithm == "node":
        return CallCount(_on_node(call, layout), link_bytes=0, scratch_bytes=0)
    if isinstance(call, CompressedCall):
        schedule = compressed.build(layout, 0, call, cost_model.UNSEGMENTED)
        senders = compressed.place_of(layout, 0, call).rails
    else:
        schedule = table.build(layout, 0, call, algorithm, cost_model.UNSEGMENTED)
        senders = (
            shape.per_node if call.kind == "alltoall" else table.rails(layout, call, algorithm)
        )
    work = counter.work_of(schedule, layout.domains)
    link_bytes = work.opening_bytes + senders * (work.sent_bytes - work.opening_bytes)
    return CallCount(work, link_bytes if shape.nodes > 1 else 0, schedule.scratch_bytes)


def _on_node(call: Call, layout: NodeLayout) -> counter.Work:
    step = OnNode(call.kind, call.array, call.itemsize, range(layout.size), call.root)
    return counter.work_of(Schedule([step], scratch_bytes=0, widens=False), layout.domains)


def node_allreduce_s(nbytes: int, ranks: int, domains: int, constants: Constants) -> float:
    """Return the seconds of an all-reduce of f32 among the ranks of one node."""
    shape = WorldShape(1, ranks, ranks, domains=domains)
    return call_time(_count(Call("allreduce", nbytes // 4, 4), shape, "node"), constants).seconds


def call_time(counted: CallCount, constants: Constants) -> CallTime:
    """Return the time of a counted call on a machine with these constants."""
    work = counted.work
    seconds = float(np.dot(cost_model.terms_of(work, counted.link_bytes), constants))
    network_s = work.rounds * constants.message_s + counted.link_bytes * constants.network_byte_s
    # A core is busy except while it waits for the network; sending costs it CORE_BYTE_S a byte.
    return CallTime(seconds, seconds - network_s + min(network_s, work.sent_bytes * CORE_BYTE_S))


def step_time(
    trace: StepTrace, time_of: Callable[[RecordedCall], CallTime], spare_core: bool
) -> ForecastTime:
    """Return the time of a step.

    spare_core: whether the thread that reduces early buckets can wait and send without holding up
    backward. Its coding always takes cores from backward.
    """
    step_s = _step_s(trace, time_of, spare_core)
    free_communication_s = _step_s(trace, lambda call: CallTime(0.0, 0.0), spare_core)
    return ForecastTime(
        step_s, _sum(map(time_of, trace.all_calls)).seconds, step_s - free_communication_s
    )


def _step_s(
    trace: StepTrace, time_of: Callable[[RecordedCall], CallTime], spare_core: bool
) -> float:
    """Return the seconds of a step in which a thread reduces early buckets beside backward."""
    early = []
    for bucket in trace.early:
        calls_time = _sum(map(time_of, bucket.calls))
        local_work_s = HANDOVER_S + bucket.coding_s
        busy_s = bucket.coding_s if spare_core else local_work_s + calls_time.busy_s
        early.append(ThreadWork(local_work_s + calls_time.seconds, busy_s, bucket.ready_s))
    waited_s = exposed_s(early, trace.backward_end_s)
    return trace.computing_s + waited_s + trace.coding_s + _sum(map(time_of, trace.calls)).seconds


def _sum(times: Iterable[CallTime]) -> CallTime:
    listed = list(times)
    return CallTime(sum(time.seconds for time in listed), sum(time.busy_s for time in listed))
