"""NVIDIA's library of collectives: `algorithm="nccl"`. It needs one GPU per rank.

cupy makes its communicators, and the native replay calls its functions.
"""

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
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple, Protocol

import numpy as np

from hpcai.comm.base import votes
from hpcai.comm.base.protocols import Transport
from hpcai.comm.checking.checks import CallRecord
from hpcai.comm.gpu.actions import ALIGNMENT, STREAM, ActionList, Buffer
from hpcai.comm.gpu.peers import GpuSetupError, run_on_all
from hpcai.comm.launch import host, visible_gpus
from hpcai.comm.transport.mpi import deadlines
from hpcai.comm.watchdog import background, streams
from hpcai.common.integers import ceil_div, round_up
from hpcai.common.xp import accumulation_dtype, bfloat16
from hpcai.errors import HpcaiError, StallError
from hpcai.ops.gpu import collective_launches as kernels
from hpcai.ops.gpu import libraries

TYPES = {"int32": 2, "int64": 4, "float32": 7, "float64": 8, "bfloat16": 9}
"""The library's numbers of element types (ncclDataType_t)."""

OPERATIONS = {"sum": 0, "prod": 1, "max": 2, "min": 3, "mean": 4}
"""The library's numbers of operations (ncclRedOp_t)."""

MIN_START_S = 120.0

COLLECTIVES = {
    "allreduce": "ncclAllReduce",
    "reduce_scatter": "ncclReduceScatter",
    "allgather": "ncclAllGather",
}
FUNCTIONS = *COLLECTIVES.values(), "ncclGroupStart", "ncclGroupEnd", "ncclSend", "ncclRecv"

SITE_ROOTS = ("NCCL_HOME", "NCCL_ROOT", "NCCL_DIR", "EBROOTNCCL")
"""The variables by which sites' modules name their installation."""

SLINGSHOT = Path("/dev/cxi0")

STALL_ADVICE = (
    "all GPUs have reached it, so the network may have failed; NCCL_DEBUG=WARN tells more"
)

START_ADVICE = (
    f"NCCL_DEBUG=INFO tells why. If each rank sees only its own GPU, {visible_gpus.SHOW_ALL_ADVICE}"
)

BYTE = np.dtype(np.uint8)

ArraysAt = Callable[[Sequence[int]], list[Any]]


class NcclMessage(NamedTuple):
    """Bytes that this rank sends to a peer, or receives from it."""

    buffer: Buffer
    nbytes: int
    peer: int
    is_sent: bool


class Carrier(Protocol):
    """Another library's communicator of NCCL.

    Its methods return a list's callback, which takes addresses. `arrays_at` turns them into cupy's
    arrays. The callback keeps what it makes of these while the addresses stay the same.
    """

    def collective(self, kind: str, op: str, arrays_at: ArraysAt) -> Callable[..., None]:
        """Prepare an all-reduce, a reduce-scatter or an all-gather in place, on equal chunks."""

    def exchange(
        self, peers: Sequence[tuple[int, bool]], arrays_at: ArraysAt
    ) -> Callable[..., None]:
        """Prepare messages that move at the same time. The callback first takes their stream.

        peers: of each message, the other rank and whether this one sends.
        """


class Nccl:
    """Appends collectives and messages of a transport's ranks, cut as NCCL is fast on them."""

    def __init__(self, transport: Transport, carrier: OwnCarrier | BorrowedCarrier):
        self._size = transport.size
        self._rank = transport.rank
        self.carrier = carrier

    def add_collective(
        self, call: CallRecord, dtype: np.dtype, may_round: bool, actions: ActionList, x: Buffer
    ) -> None:
        """Append a collective in place. The library decides in which order it sums.

        Args:
            dtype: as which the elements are folded.
            may_round: sum bf16 in bf16. Sums in f16 could overflow, so that always travels as f32.
        """
        kind = call.kind
        op = call.op
        n = call.x.size
        itemsize = call.x.itemsize
        keeps_dtype = not op or (may_round and dtype == bfloat16 and op in ("sum", "mean"))
        sent_dtype = dtype if keeps_dtype else accumulation_dtype(dtype)
        growth = sent_dtype.itemsize // dtype.itemsize
        parts = 1 if kind == "allreduce" else self._size
        # Addresses differ between ranks, so the count that NCCL gets must not depend on them.
        longest = n if parts == 1 else round_up(ceil_div(n, parts), max(1, ALIGNMENT // itemsize))
        sent_bytes = parts * longest * itemsize * growth
        if not x.misalignment and sent_bytes == n * itemsize:
            self._add_on_equal_chunks(actions, kind, x, sent_bytes, sent_dtype, op)
            return
        bounds = itemsize * (n * np.arange(parts + 1) // parts)
        in_padded = sent_bytes // parts * np.arange(parts)
        chunks = np.column_stack([in_padded, bounds[:-1], np.diff(bounds)])
        own = chunks[self._rank : self._rank + 1]

        def copy(out: Buffer, source: Buffer, spans: Any, cast: str) -> None:
            """Copy or cast spans, as `copy_spans` takes them; a single one by a faster kernel."""
            cast = cast if growth > 1 else ""
            (to, start, nbytes), *more = spans.tolist()
            if cast and not more:
                count = nbytes // (2 if cast == "widen" else 4)
                ends = out.address + to, source.address + start
                actions.launch(kernels.cast(*ends, count, cast, dtype))
                return
            places = actions.table(spans), len(spans), out.address, source.address
            actions.launch(kernels.copy_spans(*places, sent_bytes // parts, cast, dtype))

        with actions.scratch(sent_bytes) as padded:
            copy(padded, x, own if kind == "allgather" else chunks, "widen")
            self._add_on_equal_chunks(actions, kind, padded, sent_bytes, sent_dtype, op)
            results = own if kind == "reduce_scatter" else chunks
            copy(x, padded, results.take([1, 0, 2], axis=1) * [1, 1, growth], "narrow")

    def _add_on_equal_chunks(
        self, actions: ActionList, kind: str, x: Buffer, nbytes: int, dtype: np.dtype, op: str
    ) -> None:
        row_bytes = nbytes // self._size
        if kind == "alltoall":
            with actions.scratch(nbytes) as sent:
                actions.copy(sent.address, x.address, nbytes)
                messages = [
                    NcclMessage(rows.at(peer * row_bytes), row_bytes, peer, rows is sent)
                    for rows in (x, sent)
                    for peer in range(self._size)
                    if peer != self._rank
                ]
                self.carrier.add_exchange(actions, messages, STREAM)
        elif kind == "allgather" or dtype == bfloat16:
            self.carrier.add_collective(actions, kind, x, nbytes, dtype if op else BYTE, op)
        elif op in ("max", "min") and dtype.kind == "f":
            # NCCL leaves the result for NaN and signed zeros undefined.
            actions.launch(kernels.order("to", x.address, nbytes, dtype, op))
            integers = np.dtype(f"i{dtype.itemsize}")
            self.carrier.add_collective(actions, kind, x, nbytes, integers, op)
            actions.launch(kernels.order("from", x.address, nbytes, dtype, op))
        else:
            # NCCL's own mean scales each term first, which rounds more often.
            self.carrier.add_collective(actions, kind, x, nbytes, dtype, op.replace("mean", "sum"))
            if op == "mean":
                actions.launch(kernels.divide(x.address, nbytes, dtype, self._size))

    def add_exchange(
        self, actions: ActionList, messages: Sequence[NcclMessage], stream: int
    ) -> None:
        """Append messages that move at the same time. Those that are not aligned go by a copy."""
        with contextlib.ExitStack() as stack:
            aligned = [
                one._replace(buffer=stack.enter_context(actions.scratch(one.nbytes)))
                if one.buffer.misalignment
                else one
                for one in messages
            ]
            copied = [pair for pair in zip(messages, aligned, strict=True) if pair[0] != pair[1]]
            for one, copy in copied:
                if one.is_sent:
                    actions.copy(copy.buffer.address, one.buffer.address, one.nbytes, stream)
            self.carrier.add_exchange(actions, aligned, stream)
            for one, copy in copied:
                if not one.is_sent:
                    actions.copy(one.buffer.address, copy.buffer.address, one.nbytes, stream)


class BorrowedCarrier:
    """Calls another library's communicator from a list, with arrays at the replay's addresses."""

    def __init__(self, carrier: Carrier, xp: Any):
        self._carrier = carrier
        self._xp = xp

    def add_collective(
        self, actions: ActionList, kind: str, x: Buffer, nbytes: int, dtype: np.dtype, op: str
    ) -> None:
        """As OwnCarrier.add_collective."""
        arrays_at = functools.partial(self._arrays_at, [nbytes], dtype)
        actions.may_block = True
        actions.callback(self._carrier.collective(kind, op, arrays_at), x.address)

    def add_exchange(
        self, actions: ActionList, messages: Sequence[NcclMessage], stream: int
    ) -> None:
        """As OwnCarrier.add_exchange."""
        arrays_at = functools.partial(self._arrays_at, [one.nbytes for one in messages], BYTE)
        run = self._carrier.exchange([(one.peer, one.is_sent) for one in messages], arrays_at)
        actions.may_block = True
        actions.callback(run, stream, *(one.buffer.address for one in messages))

    def _arrays_at(self, sizes: list[int], dtype: np.dtype, addresses: Sequence[int]) -> list[Any]:
        """Return arrays of so many bytes, which keep no memory."""
        cuda = self._xp.cuda
        arrays = []
        for address, nbytes in zip(addresses, sizes, strict=True):
            unowned = cuda.UnownedMemory(address, nbytes, None, cuda.get_device_id())
            pointer = cuda.MemoryPointer(unowned, 0)
            arrays.append(self._xp.ndarray(nbytes // dtype.itemsize, dtype, pointer))
        return arrays


_idle: dict[tuple[bytes, int, int, int], Any] = {}
"""The library's communicators that nothing uses, by their ID, size, rank and GPU.

They are reused, and never destroyed: that waits for ranks which drop theirs later, or have failed.
"""

_last_launches = weakref.WeakKeyDictionary[threading.Thread, dict[int, Any]]()
"""For each thread of the program and each GPU, the event after its last call of any communicator.

GPUs that run the kernels of two communicators in different orders may wait for each other forever.
"""


class OwnCarrier:
    """A communicator that hpcai makes through cupy. comm: cupy's object."""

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
            self.comm = _idle.pop((unique_id, *place))
        else:
            unique_id, self.comm = self._connect(transport)
        weakref.finalize(self, _idle.__setitem__, (unique_id, *place), self.comm).atexit = False
        addresses = run_on_all(transport, lambda: libraries.addresses(libraries.nccl(), FUNCTIONS))
        self._functions = dict(zip(FUNCTIONS, addresses, strict=True))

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
            with stream, streams.in_turn(self._last_launch()):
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
        """Raise HpcaiError if queued work has failed, as when a link is lost. For any thread."""
        try:
            self.comm.check_async_error()
        except self._library.NcclError as error:
            raise HpcaiError(
                f"NCCL failed on rank {self._job_rank}: {error}; NCCL_DEBUG=WARN tells why"
            ) from None

    def _last_launch(self) -> Any:
        """Return the event after this thread's latest call of NCCL on this GPU."""
        by_gpu = _last_launches.setdefault(background.acting_for(threading.current_thread()), {})
        if self._gpu not in by_gpu:
            by_gpu[self._gpu] = self._xp.cuda.Event(disable_timing=True)
        return by_gpu[self._gpu]

    def add_collective(
        self, actions: ActionList, kind: str, x: Buffer, nbytes: int, dtype: np.dtype, op: str
    ) -> None:
        """Append an all-reduce, a reduce-scatter or an all-gather in place, on equal chunks."""
        chunk_bytes = nbytes if kind == "allreduce" else nbytes // self._size
        chunk = x.address + (0 if kind == "allreduce" else chunk_bytes * self._rank)
        function = self._functions[COLLECTIVES[kind]]
        if kind == "allgather":
            actions.add("NCCL_ALLGATHER", function, self.comm.comm, chunk, x.address, chunk_bytes)
        else:
            how = chunk_bytes // dtype.itemsize, TYPES[dtype.name], OPERATIONS[op]
            actions.add("NCCL_REDUCE", function, self.comm.comm, x.address, chunk, *how)
        self._take_turn(actions)

    def add_exchange(
        self, actions: ActionList, messages: Sequence[NcclMessage], stream: int
    ) -> None:
        """Append messages that move at the same time, as one kernel."""
        functions = self._functions
        operands = [functions["ncclGroupStart"], functions["ncclGroupEnd"], self.comm.comm, stream]
        for buffer, nbytes, peer, is_sent in messages:
            function = functions["ncclSend" if is_sent else "ncclRecv"]
            operands += function, buffer.address, nbytes, peer
        actions.add("NCCL_GROUP", *operands)
        self._take_turn(actions)

    def _take_turn(self, actions: ActionList) -> None:
        actions.may_block = True
        actions.turns.add(self._last_launch())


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
    if _is_loaded(libraries.NCCL):
        return
    roots = filter(None, map(os.environ.get, SITE_ROOTS))
    folders = [f"{root}/{name}" for root in roots for name in ("lib", "lib64")]
    folders += os.environ.get("LD_LIBRARY_PATH", "").split(":")
    for folder in filter(os.path.isabs, folders):
        with contextlib.suppress(OSError):
            library = ctypes.CDLL(f"{folder}/{libraries.NCCL}")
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
