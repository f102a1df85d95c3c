"""NVIDIA's library of collectives, through cupy: `algorithm="nccl"`. It needs one GPU per rank."""

from __future__ import annotations

import _ctypes
import contextlib
import ctypes
import functools
import gc
import importlib
import operator
import os
import threading
import time
import warnings
import weakref
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any, Protocol

import numpy as np

from hpcai.comm.algorithms.schedule import Receive, Send
from hpcai.comm.base import votes
from hpcai.comm.base.protocols import Transport
from hpcai.comm.gpu.peers import GpuSetupError, run_on_all
from hpcai.comm.launch import host, visible_gpus
from hpcai.comm.transport.mpi import deadlines, reductions
from hpcai.comm.watchdog import background, streams
from hpcai.common.integers import ceil_div, round_up
from hpcai.common.xp import Array, bfloat16
from hpcai.errors import HpcaiError, StallError
from hpcai.ops.gpu import collective_launches

TYPES = {"int32": 2, "int64": 4, "float32": 7, "float64": 8, "bfloat16": 9}
"""The library's numbers of element types (ncclDataType_t)."""

OPERATIONS = {"sum": 0, "prod": 1, "max": 2, "min": 3, "mean": 4}
"""The library's numbers of operations (ncclRedOp_t)."""

MIN_START_S = 120.0

BYTE = 0
"""ncclInt8, in which messages and all-gathers are counted."""

LIBRARY = "libnccl.so.2"

SITE_ROOTS = ("NCCL_HOME", "NCCL_ROOT", "NCCL_DIR", "EBROOTNCCL")
"""The variables by which sites' modules name their installation."""

SLINGSHOT = Path("/dev/cxi0")

STALL_ADVICE = (
    "all GPUs have reached it, so the network may have failed; NCCL_DEBUG=WARN tells more"
)

START_ADVICE = (
    f"NCCL_DEBUG=INFO tells why. If each rank sees only its own GPU, {visible_gpus.SHOW_ALL_ADVICE}"
)

ALIGNMENT = 16
"""Bytes. At other addresses NCCL copies element by element, and in an all-gather byte by byte."""

Message = tuple[Any, int]
"""An array, and the rank at the other end."""


class Carrier(Protocol):
    """A communicator of NCCL. Its calls are queued on cupy's current stream."""

    def collective(self, kind: str, x: Any, op: str) -> None:
        """Run an all-reduce, a reduce-scatter or an all-gather in place, on equal chunks."""

    def exchange(self, sends: Sequence[Message], receives: Sequence[Message]) -> None:
        """Move these messages at the same time."""

    def check(self) -> None:
        """Raise HpcaiError if queued work has failed, as when a link is lost. For any thread."""


class Nccl:
    """Collectives and messages of a transport's ranks, cut as NCCL is fast on them."""

    def __init__(self, transport: Transport, xp: Any, carrier: Carrier | None = None):
        """Collective. carrier: by default a communicator of hpcai's own.

        Raises: GpuSetupError, on all ranks, if the library is absent or fails.
        """
        self._xp = xp
        self._size = transport.size
        self._rank = transport.rank
        self._carrier = carrier or OwnCarrier(transport, xp)
        self.check = self._carrier.check

    def run(self, kind: str, x: Any, op: str, may_round: bool) -> None:
        """Queue a collective on a flat array, in place. The library decides in which order it sums.

        may_round: sum bf16 in bf16. Sums in f16 could overflow, so that always travels as f32.
        """
        self.check()
        parts = self._size
        longest = round_up(ceil_div(x.size, parts), ALIGNMENT // x.itemsize)
        if kind == "allreduce":
            parts = 1
            longest = x.size
        # Addresses differ between ranks, so the count that NCCL gets must not depend on them.
        if x.data.ptr % ALIGNMENT == 0 and x.size == parts * longest:
            self._on_equal_chunks(kind, x, op, may_round)
            return
        padded = self._xp.empty(parts * longest, x.dtype)
        bounds = x.size * np.arange(parts + 1) // parts
        in_padded = longest * np.arange(parts)
        spans = np.column_stack([in_padded, bounds[:-1], np.diff(bounds)]) * x.itemsize
        own = spans[self._rank : self._rank + 1]

        def copy(out: Any, source: Any, table: Array) -> None:
            operands = self._xp.asarray(table), out.data.ptr, source.data.ptr
            collective_launches.copy_spans(*operands, longest * x.itemsize, "", x.dtype)

        copy(padded, x, own if kind == "allgather" else spans)
        self._on_equal_chunks(kind, padded, op, may_round)
        copy(x, padded, (own if kind == "reduce_scatter" else spans).take([1, 0, 2], axis=1))

    def _on_equal_chunks(self, kind: str, x: Any, op: str, may_round: bool) -> None:
        if kind == "allgather":
            self._carrier.collective(kind, x.view(np.uint8), op)
        elif kind == "alltoall":
            rows = x.view(np.uint8).reshape(self._size, -1)
            sent = rows.copy()
            peers = [peer for peer in range(self._size) if peer != self._rank]
            sends = [(sent[peer], peer) for peer in peers]
            self._carrier.exchange(sends, [(rows[peer], peer) for peer in peers])
        elif may_round and x.dtype == bfloat16 and op in ("sum", "mean"):
            self._carrier.collective(kind, x, op)
        else:
            fold = "sum" if op == "mean" else op
            reduce = functools.partial(self._carrier.collective, kind, op=fold)
            reductions.reduce_by(reduce, x, op, self._size)

    def fence(self, ranks: Sequence[int], last_event: Any) -> Callable[[], None]:
        """Return a function that queues a barrier of these ranks' GPUs, as one group of messages.

        last_event: the caller records it after each call.
        """
        rows = self._xp.zeros((len(ranks), ALIGNMENT), np.uint8)
        receives = [(rows[i], peer) for i, peer in enumerate(ranks) if peer != self._rank]
        sends = [(rows[ranks.index(self._rank)], peer) for _, peer in receives]
        streams.keep_after(self, last_event, rows)
        return functools.partial(self._carrier.exchange, sends, receives)

    def exchange(self, messages: Iterable[Send | Receive], buffers: Sequence[Any]) -> None:
        """Queue messages that move at the same time, from and to the buffers of a schedule."""
        self.check()
        sends: list[Message] = []
        receives: list[Message] = []
        received_apart = []
        for message in messages:
            span = message.span
            x = self._xp.ndarray(span.nbytes, np.uint8, buffers[span.buffer].data + span.start)
            is_aligned = x.data.ptr % ALIGNMENT == 0
            if isinstance(message, Send):
                sends.append((x if is_aligned else x.copy(), message.peer))
            else:
                buffer = x if is_aligned else self._xp.empty_like(x)
                receives.append((buffer, message.peer))
                if not is_aligned:
                    received_apart.append((x, buffer))
        self._carrier.exchange(sends, receives)
        for x, buffer in received_apart:
            x[...] = buffer


_idle: dict[tuple[bytes, int, int, int], Any] = {}
"""The library's communicators that nothing uses, by their ID, size, rank and GPU.

They are reused, and never destroyed: that waits for ranks which drop theirs later, or have failed.
"""

_last_launches = weakref.WeakKeyDictionary[threading.Thread, dict[int, streams.LastUse]]()
"""For each thread of the program and each GPU, its last call of any communicator.

GPUs that run the kernels of two communicators in different orders may wait for each other forever.
"""


class OwnCarrier:
    """A communicator that hpcai makes through cupy."""

    def __init__(self, transport: Transport, xp: Any):
        """Collective. Raises: GpuSetupError, on all ranks, if the library is absent or fails."""
        self._xp = xp
        self._size = transport.size
        self._rank = transport.rank
        self._job_rank = transport.ranks[transport.rank]
        self._library = run_on_all(transport, lambda: _library(xp))
        self._gpu = xp.cuda.get_device_id()
        place = self._size, self._rank, self._gpu
        gc.collect()  # the communicators of an earlier run may be in cycles
        offered = {key[0] for key in list(_idle) if key[1:] == place}
        if common := transport.allreduce_object(offered, operator.and_):
            unique_id = min(common)
            self._comm = _idle.pop((unique_id, *place))
        else:
            unique_id, self._comm = self._connect(transport)
        weakref.finalize(self, _idle.__setitem__, (unique_id, *place), self._comm).atexit = False

    def _connect(self, transport: Transport) -> tuple[bytes, Any]:
        """Return the ID of a new communicator, and the communicator. Collective."""

        def make_id() -> Any:
            return self._library.get_unique_id() if transport.rank == 0 else None

        unique_id = transport.broadcast_object(run_on_all(transport, make_id))

        def connect() -> Any:
            comm = self._library.NcclCommunicator(transport.size, unique_id, transport.rank)
            ctypes.pythonapi.Py_IncRef(ctypes.py_object(comm))  # cupy would destroy it at exit
            return comm

        limit_s = max(transport.timeout_s, MIN_START_S)
        words = f"StallError: NCCL did not start in {limit_s:g} s; {START_ADVICE}\n"
        try:
            with deadlines.deadline(limit_s, StallError.exit_code, words):
                comm = run_on_all(transport, connect)
                self._try_allreduce(transport, comm)
        except GpuSetupError as error:
            is_shared = "INVALID_USAGE" in str(error)
            advice = "it needs a GPU for each rank" if is_shared else START_ADVICE
            raise GpuSetupError(f"{error}; {advice}") from None
        return unique_id, comm

    def _try_allreduce(self, transport: Transport, comm: Any) -> None:
        """Run a first collective, since NCCL opens its peers' memory only then. Collective.

        Raises: GpuSetupError, on all ranks.
        """
        stream = self._xp.cuda.Stream(non_blocking=True)

        def start() -> Any:
            with stream, self._in_turn():
                x = self._xp.empty(1, np.int32)
                how = TYPES["int32"], OPERATIONS["max"], stream.ptr
                comm.allReduce(x.data.ptr, x.data.ptr, 1, *how)
            return x

        def has_ended() -> bool:
            comm.check_async_error()
            return streams.is_done(stream)

        try:
            _in_use = run_on_all(transport, start)
            while not votes.all_true(transport, run_on_all(transport, has_ended)):
                time.sleep(streams.NAP_S)
        except GpuSetupError:
            with contextlib.suppress(self._library.NcclError):
                comm.abort()  # or its kernel would wait forever for the ranks that have failed
            raise

    def check(self) -> None:
        """As Carrier.check."""
        try:
            self._comm.check_async_error()
        except self._library.NcclError as error:
            raise HpcaiError(
                f"NCCL failed on rank {self._job_rank}: {error}; NCCL_DEBUG=WARN tells why"
            ) from None

    def _in_turn(self) -> streams.LastUse:
        """Return a context whose call the GPU runs after the thread's earlier calls of NCCL."""
        by_gpu = _last_launches.setdefault(background.acting_for(threading.current_thread()), {})
        if self._gpu not in by_gpu:
            by_gpu[self._gpu] = streams.LastUse()
        return by_gpu[self._gpu]

    def collective(self, kind: str, x: Any, op: str) -> None:
        """As Carrier.collective."""
        stream = self._xp.cuda.get_current_stream().ptr
        whole = x.data.ptr
        chunk = whole + x.nbytes // self._size * self._rank
        count = x.size // self._size
        with self._in_turn():
            if kind == "allgather":
                self._comm.allGather(chunk, whole, count, BYTE, stream)
                return
            how = TYPES[x.dtype.name], OPERATIONS[op], stream
            if kind == "allreduce":
                self._comm.allReduce(whole, whole, x.size, *how)
            else:
                self._comm.reduceScatter(whole, chunk, count, *how)

    def exchange(self, sends: Sequence[Message], receives: Sequence[Message]) -> None:
        """As Carrier.exchange."""
        stream = self._xp.cuda.get_current_stream().ptr
        with self._in_turn():
            self._library.groupStart()
            try:
                for queue, messages in ((self._comm.recv, receives), (self._comm.send, sends)):
                    for x, peer in messages:
                        queue(x.data.ptr, x.nbytes, BYTE, peer, stream)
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
