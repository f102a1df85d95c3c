"""Counts the bytes that a reduction sends, in the schedule that a communicator runs for it."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import replace
from functools import lru_cache
from typing import Any

import numpy as np

from hpcai.comm.algorithms import compressed, table
from hpcai.comm.algorithms.compressed import CompressedCall
from hpcai.comm.algorithms.schedule import MAY_ROUND, Call, Send, split
from hpcai.comm.base.layout import NodeLayout
from hpcai.comm.communicator import Communicator
from hpcai.comm.executors import cost_model
from hpcai.comm.executors.runner import call_of
from hpcai.common.xp import accumulation_dtype, bfloat16
from hpcai.reduce.buckets.counting import ExactCall


def scheduled_bytes(comm: Communicator, made: ExactCall | CompressedCall, xp: Any = np) -> float:
    """Return the bytes that leave the node with the most ranks. Not collective.

    On one node they are a rank's. Shared memory, MPI_Allreduce and NCCL have no schedule, and count
    as a ring in the dtype that they get.
    """
    if comm.size == 1:
        return 0.0
    is_one_node = len(comm.layout.nodes) == 1
    layout = comm.layout.flat if is_one_node else comm.layout
    if isinstance(made, CompressedCall):
        return _bytes_leaving(layout, replace(made, held=None), "")

    x = np.broadcast_to(np.empty((), made.dtype), made.length)
    call = call_of(made.kind, x, made.op, MAY_ROUND if made.may_round else 0, comm.size)
    algorithm = made.algorithm
    if algorithm == "auto" and made.kind == "allreduce":
        algorithm = comm.dispatch.algorithm
    keeps_dtype = is_one_node
    if xp is not np and (device := comm.dispatch.device) is not None:
        algorithm, nccl_rounds = device.resolve(made.kind, x.nbytes, algorithm)
        keeps_dtype |= algorithm == "nccl" and nccl_rounds and x.dtype == bfloat16
        if algorithm == "auto" and not is_one_node:
            algorithm = cost_model.choose_for(call, table.WorldShape.of(layout), device.constants)
    elif algorithm == "auto" and not is_one_node:
        algorithm = comm.runner.choose(call)

    if is_one_node or algorithm in ("mpi", "nccl"):
        sent_dtype = x.dtype if keeps_dtype else accumulation_dtype(x.dtype)
        call = Call(made.kind, made.length, sent_dtype.itemsize)
        algorithm = "hierarchical"
    return _bytes_leaving(layout, call, algorithm)


@lru_cache(maxsize=1024)
def _bytes_leaving(layout: NodeLayout, call: Call | CompressedCall, algorithm: str) -> float:
    ranks = max(layout.nodes, key=len)
    pacing = cost_model.UNSEGMENTED

    def sent_by(local_rank: int) -> int:
        rank = ranks[local_rank]
        if isinstance(call, CompressedCall):
            schedule = compressed.build(layout, rank, call, pacing, opens=False)
        else:
            schedule = table.build(layout, rank, call, algorithm, pacing, opens=False)
        sends = (step for step in schedule.steps if isinstance(step, Send))
        return sum(step.span.nbytes for step in sends if step.peer not in ranks)

    senders: Sequence[int] = range(len(ranks))
    if isinstance(call, CompressedCall):
        senders = compressed.place_of(layout, ranks[0], call).rail_ranks
    elif algorithm in ("hierarchical", "halving_doubling"):
        senders = layout.rail_ranks(table.rails(layout, call, algorithm))
    if len(senders) <= 3:
        return float(sum(map(sent_by, senders)))
    # A node may have 128 senders. Between the first and the last, one stands for all that have
    # equal shares. A compressed reduce-scatter gives a rail whole ranks' chunks.
    by_share = defaultdict[int, list[int]](list)
    has_whole_chunks = isinstance(call, CompressedCall) and call.kind == "reduce_scatter"
    for rail in range(1, len(senders) - 1):
        chunks = len(ranks[split(len(ranks), len(senders), rail)]) if has_whole_chunks else 1
        by_share[chunks].append(senders[rail])
    inner = sum(len(alike) * sent_by(alike[len(alike) // 2]) for alike in by_share.values())
    return float(sent_by(senders[0]) + inner + sent_by(senders[-1]))
