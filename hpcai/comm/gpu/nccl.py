"""NVIDIA's library of collectives, through cupy: `algorithm="nccl"`. It needs one GPU per rank."""

from __future__ import annotations

import importlib
import warnings
from typing import Any

from hpcai.comm.base.protocols import Transport
from hpcai.comm.gpu.peers import run_on_all
from hpcai.comm.transport.mpi import deadlines, reductions
from hpcai.core.xp import Array, bfloat16
from hpcai.errors import StallError

TYPES = {"int32": 2, "int64": 4, "float32": 7, "float64": 8, "bfloat16": 9}
"""The library's numbers of element types (ncclDataType_t)."""

OPERATIONS = {"sum": 0, "mean": 0, "prod": 1, "max": 2, "min": 3}
AVERAGE = 4
"""The library's numbers of operations (ncclRedOp_t)."""

MIN_START_S = 120.0

_communicators: list[Any] = []
"""Kept to the end: ranks must destroy one together, but collect it at different times."""


class Nccl:
    """The library's communicator of a transport's ranks."""

    def __init__(self, transport: Transport, xp: Any):
        """Collective. Raises: GpuSetupError, on all ranks, if the library is absent or fails."""
        self._xp = xp
        self._size = transport.size
        library = run_on_all(transport, lambda: _library(xp))

        def make_id() -> Any:
            return library.get_unique_id() if transport.rank == 0 else None

        unique_id = transport.broadcast_object(run_on_all(transport, make_id))

        def connect() -> Any:
            limit_s = max(transport.timeout_s, MIN_START_S)
            words = f"StallError: NCCL did not start in {limit_s:g} s; NCCL_DEBUG=INFO tells why\n"
            with deadlines.deadline(limit_s, StallError.exit_code, words):
                return library.NcclCommunicator(transport.size, unique_id, transport.rank)

        self._comm = run_on_all(transport, connect)
        _communicators.append(self._comm)

    def allreduce(self, x: Array, op: str, may_round: bool = False) -> None:
        """Reduce a flat array in place. The library decides in which order it sums.

        may_round: sum bf16 in bf16. Sums in f16 could overflow, so that always travels as f32.
        """
        stream = self._xp.cuda.get_current_stream().ptr
        is_direct = may_round and x.dtype == bfloat16 and op in ("sum", "mean")

        def reduce(sent: Any) -> None:
            """Queue ncclAllReduce in place: the same address is its input and its output."""
            self._comm.allReduce(
                sent.data.ptr,
                sent.data.ptr,
                sent.size,
                TYPES[sent.dtype.name],
                AVERAGE if is_direct and op == "mean" else OPERATIONS[op],
                stream,
            )

        if is_direct:
            reduce(x)
        else:
            reductions.reduce_by(reduce, x, op, self._size)


def _library(xp: Any) -> Any:
    warnings.filterwarnings("ignore", r"\s*nccl library could not")  # a page on each rank
    module = importlib.import_module(f"{xp.__name__}.cuda.nccl")
    if not module.available:
        raise RuntimeError("cupy finds no NCCL; pip install nvidia-nccl-cu13, or -cu12")
    return module
