"""A PyTorch process group whose collectives run on hpcai's communicator.

A blocking call on plain tensors tries the kernels first (kernels/cpu/python/process_group.cpp).
Otherwise a method checks its tensors, and collectives.py does the work when the group's queue
(background.py) gives the call its turn. PyTorch 2.13 has new names for several collectives; the
earlier ones are aliases.

No call writes its inputs or casts a tensor. The version of an output increases in the calls in
which it does over Gloo.
"""

from __future__ import annotations

import contextlib
import functools
import threading
from collections.abc import Callable, Iterator, Sequence
from datetime import timedelta
from types import SimpleNamespace
from typing import Any

import torch
import torch.distributed as dist
from torch._C import _increment_version as increment_version
from torch._C._dynamo import eval_frame
from torch.distributed import ReduceOp, Work

from hpcai.comm import ENDLESS_S, Communicator, outstanding, queued
from hpcai.common.text import counted, short_repr
from hpcai.ops import native
from hpcai.torch.backend import (
    background,
    collectives,
    ddp,
    ended_groups,
    progress,
    reductions,
    versions,
)
from hpcai.torch.backend.barrier import MonitoredBarriers
from hpcai.torch.backend.calls import (
    COMPLETED,
    CompletedWork,
    InvalidCall,
    NoValues,
    backend_call,
    has_no_values,
    refusals_as_invalid_call,
)
from hpcai.torch.backend.reductions import operation
from hpcai.torch.backend.tensors import (
    array,
    contiguous,
    flat_views,
    is_viewable,
    overwrite,
    require_count,
    require_dtype,
    require_like,
    require_rank,
    single_tensor,
)
from hpcai.torch.backend.work import PointToPoint, seconds

CALLED_BY_TORCH = (
    "allreduce",
    "allreduce_coalesced",
    "broadcast",
    "allgather",
    "all_gather_single_coalesced",
    "reduce_scatter",
    "reduce_scatter_single_coalesced",
    "all_to_all_single",
    "barrier",
    "send",
    "recv",
)
"""The methods of a process group that PyTorch's C++ code calls, even in compiled programs.

torch.compile must not trace them.
"""


def exclude_from_tracing(method: Any) -> None:
    """Exclude a method and its callees from tracing.

    torch.compiler.disable does the same, but takes seconds to import.
    """
    frames: Any = eval_frame
    if hasattr(frames, "set_code_exec_strategy"):  # for PyTorch 2.6 see versions.py
        skip = frames._FrameAction.SKIP
        frames.set_code_exec_strategy(method.__code__, frames._FrameExecStrategy(skip, skip))


class ProcessGroupIdentity(dist.ProcessGroup):
    """The part of a process group that identifies it: backend, name, description and store."""

    def __init__(self, rank: int, size: int, store: Any):
        super().__init__(rank, size)
        self._store = store
        self._name = ""
        self._description = ""

    def getBackendName(self) -> str:
        """Return the name under which the backend is registered."""
        return "hpcai"

    def setGroupName(self, name: str) -> None:
        """Set the name by which compiled programs find the group."""
        self._name = name

    def getGroupName(self) -> str:
        """Return the group's name."""
        return self._name

    def setGroupDesc(self, description: str) -> None:
        """Set the program's description of the group."""
        self._description = description

    def getGroupDesc(self) -> str:
        """Return the group's description."""
        return self._description

    def get_group_store(self) -> Any:
        """Return the group's store."""
        return self._store

    # PyTorch's own groups hold a backend for each device, and PyTorch asks that backend what it can
    # do. This group is both.

    supports_coalescing = False
    supports_splitting = False
    supports_shrinking = False

    @property
    def _device_types(self) -> list[torch.device]:
        return [torch.device("cpu")]

    def _get_backend(self, device: torch.device) -> ProcessGroupIdentity:
        """Return this group.

        Raises: RuntimeError for another device than the CPU, which PyTorch's probes for GPUs catch.
        """
        if torch.device(device).type != "cpu":
            raise RuntimeError(
                f"No backend type associated with device type {torch.device(device).type}"
            )
        return self

    def supports_tensor_alloc(self, device: torch.device) -> bool:
        """Return False: `fully_shard` allocates its buffers itself."""
        return False


Tensors = Sequence[torch.Tensor]

SUM = ReduceOp(ReduceOp.SUM)

BLOCKING = SimpleNamespace(asyncOp=False)
"""The options of a blocking call that has no others."""

_TELLS_OF_ASYNC_OP = hasattr(dist.AllToAllOptions(), "asyncOp")

LONG_MESSAGE_ELEMENTS = 1 << 14
"""A tensor of at least this many elements is certainly not sent as a short message."""


def ready_for_call(comm: Communicator) -> Communicator:
    """Return the communicator, ready for a call from this thread outside of a group's queue."""
    if outstanding or queued:
        background.wait_for_submitted(comm.guard.owner)
    if comm.guard.ident != threading.get_ident():
        comm.guard.hand_over()
    return comm


@contextlib.contextmanager
def waits_limited(comm: Communicator, limit_s: float | None) -> Iterator[None]:
    """Give the communicator another timeout within this context. None: keep its timeout."""
    before_s = comm.transport.timeout_s
    comm.limit_waits(min(limit_s or before_s, ENDLESS_S))
    try:
        yield
    finally:
        comm.limit_waits(before_s)


def _reduce_op(opts: Any) -> Any:
    """Return the ReduceOp of a call's options, or of what a program has passed in their place."""
    if opts is None:
        return SUM
    op = getattr(opts, "reduceOp", opts)
    return ReduceOp(op) if isinstance(op, ReduceOp.RedOpType) else op


def _is_async(opts: Any) -> bool | None:
    """Return the call's `async_op`, by default True; None if this PyTorch does not tell."""
    return getattr(opts, "asyncOp", _TELLS_OF_ASYNC_OP or None)


def _run_on_copies(
    collective: Callable[..., None],
    comm: Communicator,
    outputs: Tensors,
    inputs: Tensors,
    arguments: Sequence[Any],
) -> None:
    """Run a collective on tensors of any kind. Those that `array` cannot view are copied."""
    buffers = [x if is_viewable(x) else contiguous(x) for x in outputs]
    if collective in collectives.REDUCING:
        buffers = list(map(reductions.widened, buffers))
        inputs = list(map(reductions.widened, inputs))
    collective(
        comm, [array(x) for x in buffers], [array(contiguous(x)) for x in inputs], *arguments
    )
    for x, buffer in zip(outputs, buffers, strict=True):
        if buffer is not x:
            overwrite(x, buffer)


def _run_on_views(
    collective: Callable[..., None],
    comm: Communicator,
    outputs: list[torch.Tensor],
    inputs: list[torch.Tensor],
    arguments: Sequence[Any],
) -> None:
    """Run a function of collectives.py on views of the tensors, or else on copies."""
    written = outputs and flat_views(outputs)
    read = inputs and flat_views(inputs)
    if written is None or read is None:
        _run_on_copies(collective, comm, outputs, inputs, arguments)
    else:
        collective(comm, written, read, *arguments)


class _Destroyed:
    """Stands in for what a destroyed group has let go of."""

    def __getattr__(self, name: str) -> Any:
        raise InvalidCall(
            "expected a process group that is in use, got one that destroy_process_group has "
            "ended; make a new one with new_group"
        )


def _without_kernels(*arguments: Any) -> bool:
    return False


def _barrier(comm: Communicator, outputs: Any, inputs: Any, limit_s: float | None) -> None:
    if limit_s is None:
        comm.barrier()
        return
    with waits_limited(comm, limit_s):
        comm.barrier()


def _pairs(outputs: Sequence[Any], inputs: Sequence[Any]) -> list[tuple[Any, Any]]:
    """Return each output with its input. Raises: InvalidCall if their numbers differ."""
    if len(outputs) != len(inputs):
        raise InvalidCall(f"expected as many outputs as inputs, {len(inputs)}, got {len(outputs)}")
    return list(zip(outputs, inputs, strict=True))


class GroupMessages:
    """The point-to-point messages of one default group.

    They have a communicator of their own, since `world` outlives the group.
    """

    def __init__(self, world: Communicator):
        """Collective."""
        self._world_route = getattr(world.transport, "route", None)
        self.comm = world.group(range(world.size))
        self.p2p = PointToPoint(self.comm.transport)

    def end(self) -> None:
        """Give up the communicator. Call it after the group has ended on all ranks."""
        self.p2p.cancel_receives()
        transport = self.p2p.transport
        if transport.route not in (None, self._world_route):  # survivors' groups share one
            transport.route.close()
            progress.poll()  # ends the route's messages
        ended_groups.add("", transport, self.p2p.balance)


class ProcessGroupHpcai(ProcessGroupIdentity):
    """The process group of a communicator.

    Methods take PyTorch's arguments, as torch.distributed passes them: lists of tensors and an
    options object.

    Attributes:
        comm: the communicator, for direct calls.
        run_even: run_even(kind, arguments) returns whether the kernels have run that call. Call it
            through `queue.if_idle`.
        queue: the order of its collectives.
    """

    def __init__(
        self, comm: Communicator, store: Any, owns: bool, messages: GroupMessages | None = None
    ):
        """Wrap the communicator.

        Args:
            owns: whether the communicator is freed with the group.
            messages: for point-to-point messages, if they do not use the communicator.
        """
        super().__init__(comm.rank, comm.size, store)
        self.comm = comm
        self._owns = owns
        self._message_comm = messages.comm if messages else comm
        self._p2p = messages.p2p if messages else PointToPoint(comm.transport)
        self.queue = background.CallQueue(comm)
        self._monitored_barriers = MonitoredBarriers(store, comm.rank, comm.size)
        self._is_small = comm.size <= collectives.MAX_COMPARED_RANKS
        self.run_even: Callable[..., bool] = _without_kernels
        self._run_uneven: Callable[..., bool] = _without_kernels
        kernels = native.kernels()
        if kernels and comm.dispatch.algorithm == "auto":
            place = (comm.rank, comm.size)
            exchange = functools.partial(collectives.uneven, comm)
            repeat = comm.repeat_rounding if comm.gains_by_rounding else comm.repeat
            self.run_even = functools.partial(
                kernels.run_even, repeat, reductions.NAMES, increment_version, *place
            )
            uneven = functools.partial(kernels.run_uneven, exchange, comm.guard, *place)
            self._run_uneven = lambda as_bytes, arguments: uneven(*arguments, as_bytes)

    def run_even_async(self, kind: str, arguments: Sequence[Any]) -> bool:
        """As `run_even_if_all_come`, with the options of an asynchronous call."""
        opts = arguments[-1]
        if self.queue.overlaps or not getattr(opts, "asyncOp", False):
            return False
        blocking = SimpleNamespace(asyncOp=False)
        if kind in {"allreduce", "reduce", "reduce_scatter"}:
            blocking.reduceOp = opts.reduceOp
        if kind in {"broadcast", "reduce", "gather"}:
            blocking.rootRank = opts.rootRank
        return self.run_even_if_all_come(kind, (*arguments[:-1], blocking))

    def run_even_if_all_come(self, kind: str, arguments: Sequence[Any]) -> bool:
        """As `run_even`, but return False instead of waiting for a rank, and across nodes."""
        memory = None if self.queue.overlaps else self.comm.dispatch.memory
        return memory is not None and memory.await_ranks(0) and self.run_even(kind, arguments)

    def _run(
        self,
        collective: Callable[..., None],
        outputs: list[torch.Tensor],
        inputs: list[torch.Tensor],
        arguments: tuple[Any, ...],
        is_async: bool | None,
        result: Any = None,
    ) -> Work:
        """Run a function of collectives.py on views of the tensors, and return its handle.

        Args:
            is_async: None if the caller has not said. The call then ends at once, with a result.
            result: the tensors of the handle's future; by default the outputs.
        """
        if has_no_values(outputs or inputs):
            raise NoValues
        if is_async:
            call = functools.partial(
                _run_on_views, collective, self.comm, outputs, inputs, arguments
            )
            return self.queue.submit(call, result or list(outputs), (outputs, inputs))
        self.queue.run(_run_on_views, collective, self.comm, outputs, inputs, arguments)
        return COMPLETED if is_async is False else CompletedWork(result or outputs)

    # In-place collectives.

    @backend_call("allreduce_", "all_reduce", kind="allreduce")
    def allreduce(self, tensors: Tensors, opts: Any = None) -> Work:
        """Reduce a tensor over all ranks.

        Programs that call the group directly may pass a tensor and a ReduceOp.
        """
        x = single_tensor(tensors)
        op = _reduce_op(opts)
        is_async = getattr(opts, "asyncOp", True)
        if x.is_sparse:
            return self._allreduce_sparse(x, op, is_async)
        return self._run(collectives.allreduce, [x], [], (operation(op, x.dtype),), is_async)

    def _allreduce_sparse(self, x: torch.Tensor, op: Any, is_async: bool) -> Work:
        call = functools.partial(reductions.reduce_sparse, self.comm, x, op)
        if is_async:
            return self.queue.submit(call, [x])
        self.queue.run(call)
        return COMPLETED

    @backend_call("allreduce_coalesced_", "all_reduce")
    def allreduce_coalesced(self, tensors: Tensors, opts: Any = None) -> Work:
        """Reduce tensors of one dtype by one call."""
        if not tensors:
            raise InvalidCall("allreduce_coalesced expected tensors, got an empty list")
        require_dtype(tensors, tensors[0].dtype)
        op = operation(_reduce_op(opts), tensors[0].dtype)
        increment_version(tensors)
        return self._run(collectives.allreduce_joined, list(tensors), [], (op,), _is_async(opts))

    @backend_call("broadcast_", "broadcast", kind="broadcast")
    def broadcast(self, tensors: Tensors, opts: Any = 0) -> Work:
        """Copy one rank's tensor to all ranks.

        Programs that call the group directly may pass a tensor and the root's rank.
        """
        x = single_tensor(tensors)
        root = getattr(opts, "rootRank", opts)
        outputs, inputs = ([], [x]) if self._is_root(root) else ([x], [])
        return self._run(collectives.broadcast, outputs, inputs, (root,), _is_async(opts), [x])

    @backend_call("reduce_", "reduce", kind="reduce")
    def reduce(self, tensors: Tensors, opts: Any) -> Work:
        """Reduce a tensor to one rank. The other ranks' tensors do not change."""
        x = single_tensor(tensors)
        root = opts.rootRank
        outputs = [x] if self._is_root(root) else []
        arguments = (operation(opts.reduceOp, x.dtype), root)
        return self._run(collectives.reduce, outputs, [x], arguments, _is_async(opts), [x])

    # Collectives with separate inputs and outputs.

    @backend_call("_allgather_base_", "all_gather", 1, kind="allgather")
    def all_gather_single(self, output: torch.Tensor, x: torch.Tensor, opts: Any = None) -> Work:
        """Gather tensors of equal size, concatenated into one tensor."""
        return self._allgather([output], [x], opts)

    @backend_call("allgather_into_tensor_coalesced_", "all_gather", 1)
    def all_gather_single_coalesced(
        self, outputs: Tensors, inputs: Tensors, opts: Any = None
    ) -> Work:
        """Do `all_gather_single` for several pairs of tensors."""
        return self._allgather(list(outputs), list(inputs), opts)

    def _allgather(self, outputs: list[Any], inputs: list[Any], opts: Any) -> Work:
        for output, x in _pairs(outputs, inputs):
            self._require_parts("elements to gather into", output, x)
        increment_version(outputs)
        return self._run(collectives.allgather, outputs, inputs, (), _is_async(opts))

    @backend_call("allgather_", "all_gather", 1, kind="allgather")
    def allgather(self, outputs: Sequence[Tensors], inputs: Tensors, opts: Any = None) -> Work:
        """Gather tensors of any sizes into a list."""
        return self._allgather_into_lists(list(map(list, outputs)), list(inputs), opts)

    @backend_call("allgather_coalesced_", "all_gather", 1)
    def allgather_coalesced(
        self, outputs: Sequence[Tensors], inputs: Tensors, opts: Any = None
    ) -> Work:
        """Do `allgather` for several tensors; `outputs` has a list for each rank."""
        pairs_by_rank = [_pairs(of_rank, inputs) for of_rank in outputs]
        # transposed: for each input, its outputs by rank
        by_input = [[pairs[i][0] for pairs in pairs_by_rank] for i in range(len(inputs))]
        return self._allgather_into_lists(by_input, list(inputs), opts)

    def _allgather_into_lists(self, lists: list[Any], inputs: list[Any], opts: Any) -> Work:
        outputs = self._joined("tensors to gather into", lists, inputs)
        increment_version(outputs)
        collective = collectives.allgather_into_lists
        return self._run(collective, outputs, inputs, (), _is_async(opts), lists)

    @backend_call("gather_", "gather", 1, kind="gather")
    def gather(self, outputs: Sequence[Tensors], inputs: Tensors, opts: Any) -> Work:
        """Gather tensors of equal size on one rank."""
        x = single_tensor(inputs)
        root = opts.rootRank
        parts = []
        if self._is_root(root):
            parts = list(outputs[0])
            require_count("tensors to gather into", len(parts), self.comm.size)
            require_like(parts, x)
            increment_version(parts)
        result = list(map(list, outputs))
        return self._run(collectives.gather, parts, [x], (root,), _is_async(opts), result)

    @backend_call("gather_", "gather", 1)
    def gather_single(self, output: torch.Tensor, x: torch.Tensor, opts: Any) -> Work:
        """Gather tensors of equal size on one rank, concatenated into one tensor."""
        root = opts.rootRank
        outputs = []
        if self._is_root(root):
            outputs = [output]
            self._require_parts("elements to gather into", output, x)
            increment_version(outputs)
        return self._run(collectives.gather, outputs, [x], (root,), _is_async(opts), [output])

    @backend_call("scatter_", "scatter", 1)
    def scatter(self, outputs: Tensors, inputs: Sequence[Tensors], opts: Any) -> Work:
        """Send each rank one of the root's tensors, which may differ in size.

        Under the name "gloo", PyTorch's differentiable all-to-all is a scatter from each rank. So
        in a large group this is no collective, and an empty part costs no message.
        """
        outputs = [single_tensor(outputs)]
        root = opts.rootRank
        is_root = self._is_root(root)
        if self._is_small:
            nothing: list[Any] = [None] * self.comm.size
            received = nothing[:root] + outputs + nothing[root + 1 :]
            sent = inputs if is_root else [nothing]
            if self.queue.if_idle(self._run_uneven, False, (sent, None, [received], None, opts)):
                return COMPLETED
        parts = self._joined("tensors to scatter", inputs, outputs) if is_root else []
        return self._run(collectives.scatter, outputs, parts, (root, self._p2p), _is_async(opts))

    @backend_call("_reduce_scatter_base_", "reduce_scatter", 1, kind="reduce_scatter")
    def reduce_scatter_single(
        self, output: torch.Tensor, x: torch.Tensor, opts: Any = None
    ) -> Work:
        """Reduce a tensor over all ranks; each rank gets its part."""
        self._require_parts("elements to reduce and scatter", x, output)
        return self._reduce_scatter(collectives.reduce_scatter, [output], [x], opts)

    @backend_call("reduce_scatter_tensor_coalesced_", "reduce_scatter", 1)
    def reduce_scatter_single_coalesced(
        self, outputs: Tensors, inputs: Tensors, opts: Any = None
    ) -> Work:
        """Do `reduce_scatter_single` for several pairs of tensors."""
        for output, x in _pairs(outputs, inputs):
            self._require_parts("elements to reduce and scatter", x, output)
        return self._reduce_scatter(collectives.reduce_scatter, list(outputs), list(inputs), opts)

    @backend_call("reduce_scatter_", "reduce_scatter", 1, kind="reduce_scatter")
    def reduce_scatter(self, outputs: Tensors, inputs: Sequence[Tensors], opts: Any = None) -> Work:
        """Reduce and scatter parts that are given as a list and may differ in length."""
        parts = self._joined("tensors to reduce and scatter", inputs, outputs)
        return self._reduce_scatter(collectives.reduce_scatter_lists, list(outputs), parts, opts)

    def _reduce_scatter(
        self, collective: Callable[..., None], outputs: list[Any], inputs: list[Any], opts: Any
    ) -> Work:
        op = _reduce_op(opts)
        operations = [operation(op, x.dtype) for x in outputs]
        increment_version(outputs)
        if _is_async(opts) and self.queue.overlaps:
            # Gloo copies at once, so programs may reuse the input before they wait.
            inputs = [x if hasattr(x, "stays_until_wait") else x.detach().clone() for x in inputs]
        return self._run(collective, outputs, inputs, (operations,), _is_async(opts))

    @backend_call("alltoall_base_", "all_to_all", 1, kind="alltoall")
    def all_to_all_single(
        self,
        output: torch.Tensor,
        x: torch.Tensor,
        output_sizes: Sequence[int],
        sizes: Sequence[int],
        opts: Any = None,
    ) -> Work:
        """Send each rank some rows of `x`: equal parts, or the numbers of rows in `sizes`."""
        if output_sizes or sizes:
            is_collective = self._is_small or self.comm.shares_memory
            operands = (x, sizes, output, output_sizes, opts)
            if is_collective and self.queue.if_idle(self._run_uneven, True, operands):
                return COMPLETED
            require_dtype([output], x.dtype)
            arguments = (self._rows(output, output_sizes), self._rows(x, sizes), self._p2p)
            return self._run(collectives.alltoall_rows, [output], [x], arguments, _is_async(opts))
        require_like([output], x)
        if x.numel() % self.comm.size:
            raise InvalidCall(
                "all_to_all_single without split sizes expected the number of elements to be a "
                f"multiple of {self.comm.size}, got {x.numel()}; for uneven parts, pass "
                "input_split_sizes= and output_split_sizes="
            )
        return self._run(collectives.alltoall, [output], [x], (), _is_async(opts))

    @backend_call("alltoall_", "all_to_all", 1)
    def alltoall(self, outputs: Tensors, inputs: Tensors, opts: Any = None) -> Work:
        """Send each rank a tensor, of any length."""
        operands = ([inputs], None, [outputs], None, opts)
        if self._is_small and self.queue.if_idle(self._run_uneven, True, operands):
            increment_version(outputs)
            return COMPLETED
        require_count("tensors to receive", len(outputs), self.comm.size)
        parts = self._joined("tensors to send", [inputs], [outputs[self.comm.rank]])
        require_dtype(outputs, parts[0].dtype)
        increment_version(outputs)
        return self._run(collectives.exchange, list(outputs), parts, (self._p2p,), _is_async(opts))

    @backend_call("send", "send")
    def send(self, tensors: Tensors, destination: int, tag: int = 0) -> Work:
        """Start to send a tensor."""
        return self._p2p.send(single_tensor(tensors), destination, tag)

    @backend_call("recv_", "recv")
    def recv(self, tensors: Tensors, source: int, tag: int = 0) -> Work:
        """Start to receive a tensor."""
        return self._p2p.receive(single_tensor(tensors), source, tag)

    @backend_call("recv_any_source_", "recvAnySource")
    def recv_anysource(self, tensors: Tensors, tag: int = 0) -> Work:
        """Start to receive a tensor from any rank."""
        return self._p2p.receive(single_tensor(tensors), None, tag)

    @backend_call("barrier", "barrier", None)
    def barrier(self, opts: Any = None) -> Work:
        """Wait until all ranks have arrived, at most for the call's timeout if it has one.

        As over Gloo, a rank arrives after the callbacks of its earlier calls.
        """
        if not _is_async(opts):
            self.queue.wait_for_callbacks()
        limit_s = seconds(getattr(opts, "timeout", None))
        return self._run(_barrier, [], [], (limit_s,), _is_async(opts))

    @backend_call("monitored_barrier_", "monitored_barrier", None)
    def monitored_barrier(
        self, timeout: timedelta | None = None, wait_all_ranks: bool = False
    ) -> None:
        """Implement torch.distributed.monitored_barrier."""
        self._monitored_barriers.wait(timeout, wait_all_ranks)

    def set_timeout(self, timeout: timedelta) -> None:
        """Limit the waits of this group."""
        for comm in (self.comm, self._message_comm):
            comm.limit_waits(min(seconds(timeout) or ENDLESS_S, ENDLESS_S))

    @refusals_as_invalid_call()
    def shutdown(self) -> None:
        """End the group. Collective, except for the default group, whose communicator stays."""
        if isinstance(self.comm, _Destroyed):
            return
        if not self._owns:
            self.enter()
            self._p2p.cancel_receives()
            return
        self.queue.wait()
        self._p2p.cancel_receives()
        ended_groups.add(self._name, self._p2p.transport, self._p2p.balance)
        # The program may keep this object, but not the communicator's memory and files.
        self.queue.close()
        self.run_even = self._run_uneven = _without_kernels
        destroyed: Any = _Destroyed()
        self.comm = self._message_comm = self._p2p = self.queue = destroyed

    abort = shutdown

    def _start_coalescing(self, device: torch.device) -> None:
        """Do nothing: each call starts at once."""

    def _end_coalescing(self, device: torch.device) -> Work:
        """Wait for the calls, whose own handles PyTorch drops."""
        self.queue.wait()
        return COMPLETED

    def enter(self) -> Communicator:
        """Return the communicator for direct calls, after this thread's asynchronous ones."""
        return ready_for_call(self.comm)

    def _is_root(self, root: int) -> bool:
        require_rank("root", root, self.comm.size)
        return root == self.comm.rank

    def _require_parts(self, subject: str, whole: torch.Tensor, part: torch.Tensor) -> None:
        """Raise InvalidCall unless `whole` has a part like this one for each rank."""
        require_dtype([whole], part.dtype)
        require_count(subject, whole.numel(), self.comm.size * part.numel())

    def _joined(self, subject: str, lists: Sequence[Tensors], own: Tensors) -> list[torch.Tensor]:
        """Return the tensors of lists that have a part for each rank.

        own: for each list, a tensor like this rank's part. Raises: InvalidCall.
        """
        joined: list[torch.Tensor] = []
        for parts, x in _pairs(lists, own):
            require_count(subject, len(parts), self.comm.size)
            require_dtype(parts, x.dtype)
            require_like([x], parts[self.comm.rank])
            joined += parts
        return joined

    def _rows(self, x: torch.Tensor, sizes: Sequence[int]) -> list[int]:
        """Return each rank's rows of `x`: `sizes`, or equal parts if that is empty."""
        length = x.shape[0] if x.shape else 0
        rows = list(map(int, sizes)) or [length // self.comm.size] * self.comm.size
        if len(rows) != self.comm.size or sum(rows) != length or min(rows) < 0:
            raise InvalidCall(
                f"expected a split size from 0 for each of {counted(self.comm.size, 'rank')}, with "
                f"the sum {length}, got {short_repr(rows)}"
            )
        return rows

    # The names before PyTorch 2.13.
    _allgather_base = all_gather_single
    allgather_into_tensor_coalesced = all_gather_single_coalesced
    _reduce_scatter_base = reduce_scatter_single
    reduce_scatter_tensor_coalesced = reduce_scatter_single_coalesced
    alltoall_base = all_to_all_single


for _name in CALLED_BY_TORCH:
    exclude_from_tracing(getattr(ProcessGroupHpcai, _name))

versions.adapt(ProcessGroupHpcai)
ddp.adapt(ProcessGroupHpcai)
