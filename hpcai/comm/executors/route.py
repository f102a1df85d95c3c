"""Names the algorithm and the transport of a reduction, for the summary of a run.

Nothing here is collective. It asks the functions by which a call itself is routed, so the answer
is true once such a call has run, and the links have had their trials.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np

from hpcai.comm.algorithms import table
from hpcai.comm.algorithms.compressed import CompressedCall
from hpcai.comm.algorithms.schedule import MAY_ROUND, Call
from hpcai.comm.base.protocols import is_encrypted
from hpcai.comm.executors import cost_model, links
from hpcai.comm.executors.dispatch import Dispatch
from hpcai.comm.executors.python import LinkKind
from hpcai.comm.executors.runner import call_of


class CallRoute(NamedTuple):
    """How a reduction travels. Between nodes, `transport` is that of the nodes' links."""

    algorithm: str
    transport: str


def of_exact(dispatch: Dispatch, kind: str, x: Any, algorithm: str, on_gpu: bool) -> CallRoute:
    """Return the route of a sum of gradients without a wire format.

    x: a numpy array of their size and dtype. algorithm: as the caller has named it.
    """
    call = call_of(kind, x, "sum", MAY_ROUND, dispatch.size)
    if algorithm == "auto" and kind == "allreduce":
        algorithm = dispatch.algorithm
    device = dispatch.device if on_gpu else None
    if device is not None:
        algorithm, _ = device.resolve(kind, x.nbytes, algorithm)
    if algorithm == "nccl":
        return CallRoute(algorithm, "NCCL")
    if dispatch.memory is not None and algorithm in ("auto", "node"):
        if device is not None:
            return CallRoute("node", device.paths)
        if algorithm == "node" or not dispatch.memory.leaves_to_mpi(kind, x):
            return CallRoute("node", "shared memory")
        algorithm = "mpi"
    if algorithm == "mpi":
        return CallRoute(algorithm, "the MPI library's own choice")
    if device is not None:
        if algorithm == "auto":
            shape = table.WorldShape.of(dispatch.runner.layout)
            algorithm = cost_model.choose_for(call, shape, device.constants)
        return CallRoute(algorithm, device.paths)
    if algorithm == "auto":
        algorithm = dispatch.runner.choose(call)
    way = links.Way()
    if links.is_long(call, algorithm):
        way = dispatch.runner.links.way(call, x.dtype, algorithm)
    return CallRoute(algorithm, _name_of(dispatch, way))


def of_compressed(
    dispatch: Dispatch, call: CompressedCall, by_nccl: bool, on_gpu: bool
) -> CallRoute:
    """Return the route of a bucket in a wire format, which has an exchange of its own."""
    name = "compressed_exchange"
    if on_gpu and dispatch.device is not None:
        return CallRoute(name, "NCCL" if by_nccl else dispatch.device.paths)
    runner = dispatch.runner
    # as in Runner.run_compressed: only the exchange of two nodes is a ring
    algorithm = "hierarchical" if len(runner.layout.nodes) == 2 else "halving_doubling"
    way = links.Way()
    if links.is_long(Call(call.kind, sum(call.lengths), 4), algorithm):
        way = runner.links.way(Call(call.kind), np.dtype(np.uint8), algorithm)
    return CallRoute(name, _name_of(dispatch, way))


def _name_of(dispatch: Dispatch, way: links.Way) -> str:
    carrier = "TLS" if is_encrypted(dispatch.runner.transport) else "MPI"
    is_messages = way.link in (LinkKind.MESSAGES, LinkKind.CODED)
    return f"{carrier} {links.NAMES[way.link]}" if is_messages else links.NAMES[way.link]
