"""NVIDIA's library of collectives, through cupy: `algorithm="nccl"`. It needs one GPU per rank."""

from __future__ import annotations

import _ctypes
import contextlib
import ctypes
import functools
import importlib
import os
import warnings
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from hpcai.comm.algorithms.schedule import Receive, Send
from hpcai.comm.base.protocols import Transport
from hpcai.comm.gpu.peers import run_on_all
from hpcai.comm.launch import host
from hpcai.comm.transport.mpi import deadlines, reductions
from hpcai.core.integers import ceil_div
from hpcai.core.xp import Array, bfloat16
from hpcai.errors import HpcaiError, StallError
from hpcai.ops.gpu import collective_launches

TYPES = {"int32": 2, "int64": 4, "float32": 7, "float64": 8, "bfloat16": 9}
"""The library's numbers of element types (ncclDataType_t)."""

OPERATIONS = {"sum": 0, "mean": 0, "prod": 1, "max": 2, "min": 3}
AVERAGE = 4
"""The library's numbers of operations (ncclRedOp_t)."""

MIN_START_S = 120.0

BYTE = 0
"""ncclInt8, in which messages and all-gathers are counted."""

LIBRARY = "libnccl.so.2"

SITE_ROOTS = ("NCCL_HOME", "NCCL_ROOT", "NCCL_DIR", "EBROOTNCCL")
"""The variables by which sites' modules name their installation."""

SLINGSHOT = Path("/dev/cxi0")


class Nccl:
    """The library's communicator of a transport's ranks."""

    def __init__(self, transport: Transport, xp: Any):
        """Collective. Raises: GpuSetupError, on all ranks, if the library is absent or fails."""
        self._xp = xp
        self._size = transport.size
        self._rank = transport.rank
        self._job_rank = transport.ranks[transport.rank]
        self._library = library = run_on_all(transport, lambda: _library(xp))

        def make_id() -> Any:
            return library.get_unique_id() if transport.rank == 0 else None

        unique_id = transport.broadcast_object(run_on_all(transport, make_id))

        def connect() -> Any:
            limit_s = max(transport.timeout_s, MIN_START_S)
            words = f"StallError: NCCL did not start in {limit_s:g} s; NCCL_DEBUG=INFO tells why\n"
            with deadlines.deadline(limit_s, StallError.exit_code, words):
                return library.NcclCommunicator(transport.size, unique_id, transport.rank)

        self._comm = run_on_all(transport, connect)
        # cupy's destructor waits for the other ranks, which collect theirs later or have failed.
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(self._comm))

    def check(self) -> None:
        """Raise HpcaiError if queued work has failed, as when a link is lost. For any thread."""
        try:
            self._comm.check_async_error()
        except self._library.NcclError as error:
            raise HpcaiError(
                f"NCCL failed on rank {self._job_rank}: {error}; NCCL_DEBUG=WARN tells why"
            ) from None

    def run(self, kind: str, x: Array, op: str, may_round: bool) -> None:
        """Queue a collective on a flat array, in place. The library decides in which order it sums.

        may_round: sum bf16 in bf16. Sums in f16 could overflow, so that always travels as f32.
        """
        self.check()
        if kind == "allreduce" or x.size % self._size == 0:
            self._on_equal_chunks(kind, x, op, may_round)
            return
        longest = ceil_div(x.size, self._size)
        padded = self._xp.empty(self._size * longest, x.dtype)
        bounds = x.size * np.arange(self._size + 1) // self._size
        in_padded = longest * np.arange(self._size)

        def copy_chunks(out: Any, out_starts: Array, source: Any, source_starts: Array) -> None:
            spans = np.column_stack([out_starts, source_starts, np.diff(bounds)]) * x.itemsize
            collective_launches.copy_spans(
                self._xp.asarray(spans),
                out.data.ptr,
                source.data.ptr,
                longest * x.itemsize,
                "",
                x.dtype,
            )

        copy_chunks(padded, in_padded, x, bounds[:-1])
        self._on_equal_chunks(kind, padded, op, may_round)
        copy_chunks(x, bounds[:-1], padded, in_padded)

    def _on_equal_chunks(self, kind: str, x: Any, op: str, may_round: bool) -> None:
        stream = self._xp.cuda.get_current_stream().ptr
        is_direct = may_round and x.dtype == bfloat16 and op in ("sum", "mean")

        def own_chunk(array: Any) -> int:
            return int(array.data.ptr + array.nbytes // self._size * self._rank)

        def reduce(sent: Any) -> None:
            whole = sent.data.ptr
            how = TYPES[sent.dtype.name], AVERAGE if is_direct and op == "mean" else OPERATIONS[op]
            if kind == "allreduce":
                self._comm.allReduce(whole, whole, sent.size, *how, stream)
            else:
                count = sent.size // self._size
                self._comm.reduceScatter(whole, own_chunk(sent), count, *how, stream)

        if kind == "allgather":
            self._comm.allGather(own_chunk(x), x.data.ptr, x.nbytes // self._size, BYTE, stream)
        elif is_direct:
            reduce(x)
        else:
            reductions.reduce_by(reduce, x, op, self._size)

    def exchange(self, messages: Iterable[Send | Receive], bases: Sequence[int]) -> None:
        """Queue messages that move at the same time. bases: the address of each buffer."""
        self.check()
        stream = self._xp.cuda.get_current_stream().ptr
        self._library.groupStart()
        try:
            for message in messages:
                buffer, start, stop = message.span
                queue = self._comm.send if isinstance(message, Send) else self._comm.recv
                queue(bases[buffer] + start, stop - start, BYTE, message.peer, stream)
        finally:
            self._library.groupEnd()


def network_warning() -> str:
    """Once NCCL has started, say if it cannot use this node's fabric; else return ''."""
    if not SLINGSHOT.exists() or _is_loaded("libnccl-net"):
        return ""
    return (
        "NCCL has loaded no network plugin, so it takes TCP in place of Slingshot; load your "
        "site's modules of NCCL and aws-ofi-nccl"
    )


def _is_loaded(prefix: str) -> bool:
    return any(Path(path).name.startswith(prefix) for path in host.mapped_files())


@functools.cache
def load_site_library() -> None:
    """Load the NCCL of the site's module, which fits its network. cupy would prefer PyPI's."""
    if _is_loaded(LIBRARY):
        return
    roots = filter(None, map(os.environ.get, SITE_ROOTS))
    folders = [f"{root}/{name}" for root in roots for name in ("lib", "lib64")]
    folders += os.environ.get("LD_LIBRARY_PATH", "").split(":")
    for folder in filter(os.path.isabs, folders):
        with contextlib.suppress(OSError):
            library = ctypes.CDLL(f"{folder}/{LIBRARY}")
            if hasattr(library, "ncclCommSplit"):  # the newest function that cupy needs
                return
            _ctypes.dlclose(library._handle)


def _library(xp: Any) -> Any:
    load_site_library()
    warnings.filterwarnings("ignore", r"\s*nccl library could not")  # a page on each rank
    module = importlib.import_module(f"{xp.__name__}.cuda.nccl")
    if not module.available:
        raise RuntimeError(
            "cupy finds no NCCL; load your site's module, or else pip install nvidia-nccl-cu13, or "
            "-cu12"
        )
    return module
