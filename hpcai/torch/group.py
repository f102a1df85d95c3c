"""A PyTorch process group whose collectives run on hpcai's communicator.

On one node, collectives run at once on the calling thread, so their handles are already complete;
only point-to-point messages stay in flight. PyTorch 2.13 has new names for several collectives; the
earlier names stay as aliases.

No call writes its inputs or casts a tensor. The version of an output increases in the calls in
which it does over Gloo.
"""

from __future__ import annotations

import contextlib
import functools
import threading
from collections.abc import Callable, Iterator, Sequence
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch._C._dynamo import eval_frame
from torch.autograd.graph import increment_version
from torch.distributed import ReduceOp, Work

from hpcai.comm import ENDLESS_S, Communicator, outstanding
from hpcai.torch import background, ddp, ended_groups, progress, reductions, versions
from hpcai.torch.barrier import monitored_barrier
from hpcai.torch.calls import InvalidCall, backend_call, refusals_as_invalid_call
from hpcai.torch.tensors import (
    array,
    assign,
    contiguous,
    copy_of,
    empty,
    flatten,
    is_viewable,
    overlap,
    overwrite,
    require_count,
    require_dtype,
    require_like,
    require_rank,
    single_tensor,
    unflatten_into,
    unwrapped,
)
from hpcai.torch.work import COMPLETED, MAX_COMPARED_RANKS, CompletedWork, PointToPoint, seconds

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

LONG_MESSAGE_ELEMENTS = 1 << 14
"""A tensor of at least this many elements is certainly not sent as a short message."""


def ready_for_call(comm: Communicator) -> Communicator:
    """Return the communicator, ready for a call from this thread."""
    if outstanding:
        background.wait_for_submitted()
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


def _reduce_op(op: Any) -> Any:
    """Return a ReduceOp for a ReduceOp or for one of its constants, which have another type."""
    return ReduceOp(op) if isinstance(op, ReduceOp.RedOpType) else op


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
        self.p2p = PointToPoint(self.comm.transport, functools.partial(ready_for_call, world))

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
        uses_thread: whether a background thread runs reductions while the program computes.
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
        self._p2p = messages.p2p if messages else PointToPoint(comm.transport, self.enter)
        self.uses_thread = background.should_overlap(comm)

    # In-place collectives.

    @backend_call("allreduce_", "all_reduce")
    def allreduce(self, tensors: Tensors, opts: Any = None) -> Work:
        """Reduce a tensor over all ranks.

        Programs that call the group directly may pass a tensor and a ReduceOp.
        """
        x = single_tensor(tensors)
        op = SUM
        if opts is not None:
            op = getattr(opts, "reduceOp", None) or _reduce_op(opts)
        if getattr(opts, "asyncOp", True):
            return self.submit(lambda: self._allreduce(x, op), [x])
        self._allreduce(x, op)
        return COMPLETED

    def _allreduce(self, x: torch.Tensor, op: Any) -> None:
        if x.is_sparse:
            reductions.reduce_sparse(self.enter(), x, op)
        elif is_viewable(x):
            reductions.reduce(ready_for_call(self.comm), x, op)
        else:
            self._in_place(x, lambda buffer: reductions.reduce(self.enter(), buffer, op))

    def submit(self, call: Callable[[], Any], tensors: Any) -> Work:
        """Run a call that writes `tensors`, and return its handle.

        Across nodes the call overlaps with computation.
        """
        if self.uses_thread:
            return background.start(call, tensors)
        call()
        return CompletedWork(tensors)

    @backend_call("allreduce_coalesced_", "all_reduce")
    def allreduce_coalesced(self, tensors: Tensors, opts: Any = None) -> Work:
        """Reduce tensors of one dtype by one call."""
        if not tensors:
            raise InvalidCall("allreduce_coalesced expected tensors, got an empty list")
        require_dtype(tensors, tensors[0].dtype)
        flat = flatten(tensors)
        reductions.reduce(self.enter(), flat, SUM if opts is None else opts.reduceOp)
        unflatten_into(flat, tensors)
        increment_version(tensors)
        return CompletedWork(list(tensors))

    @backend_call("broadcast_", "broadcast")
    def broadcast(self, tensors: Tensors, opts: Any = 0) -> Work:
        """Copy one rank's tensor to all ranks.

        Programs that call the group directly may pass a tensor and the root's rank.
        """
        x = single_tensor(tensors)
        root = getattr(opts, "rootRank", opts)
        is_root = self._is_root(root)
        buffer = x if is_viewable(x) else contiguous(x)
        self.enter().broadcast(array(buffer), root)
        if buffer is not x and not is_root:
            overwrite(x, buffer)
        return CompletedWork([x])

    @backend_call("reduce_", "reduce")
    def reduce(self, tensors: Tensors, opts: Any) -> Work:
        """Reduce a tensor to one rank. The other ranks' tensors do not change."""
        x = single_tensor(tensors)
        self._reduce_to(opts.rootRank, x, x, opts.reduceOp)
        return CompletedWork([x])

    # Collectives with separate inputs and outputs.

    @backend_call("_allgather_base_", "all_gather", 1)
    def all_gather_single(self, output: torch.Tensor, x: torch.Tensor, opts: Any = None) -> Work:
        """Gather tensors of equal size, concatenated into one tensor."""
        self._gather_into(output, x)
        return CompletedWork([output])

    @backend_call("allgather_into_tensor_coalesced_", "all_gather", 1)
    def all_gather_single_coalesced(
        self, outputs: Tensors, inputs: Tensors, opts: Any = None
    ) -> Work:
        """Do `all_gather_single` for several pairs of tensors."""
        for output, x in _pairs(outputs, inputs):
            self._gather_into(output, x)
        return CompletedWork(list(outputs))

    @backend_call("allgather_", "all_gather", 1)
    def allgather(self, outputs: Sequence[Tensors], inputs: Tensors, opts: Any = None) -> Work:
        """Gather tensors of any sizes into a list."""
        for by_rank, x in _pairs(outputs, inputs):
            self._gather_into_list(by_rank, x)
        return CompletedWork([list(by_rank) for by_rank in outputs])

    @backend_call("allgather_coalesced_", "all_gather", 1)
    def allgather_coalesced(
        self, outputs: Sequence[Tensors], inputs: Tensors, opts: Any = None
    ) -> Work:
        """Do `allgather` for several tensors; `outputs` has a list for each rank."""
        pairs_by_rank = [_pairs(of_rank, inputs) for of_rank in outputs]
        # transposed: for each input, its outputs by rank
        by_input = [[pairs[i][0] for pairs in pairs_by_rank] for i in range(len(inputs))]
        for by_rank, x in _pairs(by_input, inputs):
            self._gather_into_list(by_rank, x)
        return CompletedWork(by_input)

    @backend_call("gather_", "gather", 1)
    def gather(self, outputs: Sequence[Tensors], inputs: Tensors, opts: Any) -> Work:
        """Gather tensors of equal size on one rank."""
        x = single_tensor(inputs)
        by_rank: Tensors = []
        if self._is_root(opts.rootRank):
            by_rank = outputs[0]
            require_count("tensors to gather into", len(by_rank), self.comm.size)
            require_like(by_rank, x)
        self._gather_to(opts.rootRank, by_rank, x)
        return CompletedWork([list(by_rank) for by_rank in outputs])

    @backend_call("gather_", "gather", 1)
    def gather_single(self, output: torch.Tensor, x: torch.Tensor, opts: Any) -> Work:
        """Gather tensors of equal size on one rank, concatenated into one tensor."""
        if self._is_root(opts.rootRank):
            require_dtype([output], x.dtype)
            require_count("elements to gather into", output.numel(), self.comm.size * x.numel())
        self._gather_to(opts.rootRank, [output], x)
        return CompletedWork([output])

    @backend_call("scatter_", "scatter", 1)
    def scatter(self, outputs: Tensors, inputs: Sequence[Tensors], opts: Any) -> Work:
        """Send each rank one of the root's tensors, which may differ in size.

        Under the name "gloo", PyTorch's differentiable all-to-all is a scatter from each rank. So
        in a large group this is no collective, and an empty part costs no message.
        """
        output = single_tensor(outputs)
        parts: Tensors = []
        if self._is_root(opts.rootRank):
            parts = inputs[0]
            require_count("tensors to scatter", len(parts), self.comm.size)
            require_dtype(parts, output.dtype)
        if self.comm.size <= MAX_COMPARED_RANKS:  # the communicator compares root and dtype
            self.enter().broadcast(array(empty([0], output.dtype)), opts.rootRank)
        self._p2p.exchange({opts.rootRank: output}, dict(enumerate(parts)))
        return CompletedWork([output])

    @backend_call("_reduce_scatter_base_", "reduce_scatter", 1)
    def reduce_scatter_single(
        self, output: torch.Tensor, x: torch.Tensor, opts: Any = None
    ) -> Work:
        """Reduce a tensor over all ranks; each rank gets its part."""
        self._reduce_scatter(output, x, SUM if opts is None else opts.reduceOp)
        return CompletedWork([output])

    @backend_call("reduce_scatter_tensor_coalesced_", "reduce_scatter", 1)
    def reduce_scatter_single_coalesced(
        self, outputs: Tensors, inputs: Tensors, opts: Any = None
    ) -> Work:
        """Do `reduce_scatter_single` for several pairs of tensors."""
        for output, x in _pairs(outputs, inputs):
            self._reduce_scatter(output, x, SUM if opts is None else opts.reduceOp)
        return CompletedWork(list(outputs))

    @backend_call("reduce_scatter_", "reduce_scatter", 1)
    def reduce_scatter(self, outputs: Tensors, inputs: Sequence[Tensors], opts: Any = None) -> Work:
        """Reduce and scatter parts that are given as a list and may differ in length."""
        for output, parts in _pairs(outputs, inputs):
            require_count("tensors to reduce and scatter", len(parts), self.comm.size)
            require_dtype(parts, output.dtype)
            require_like([output], parts[self.comm.rank])
            op = SUM if opts is None else opts.reduceOp
            if all(x.numel() == output.numel() for x in parts):
                self._reduce_scatter(output, flatten(parts), op)
                continue
            own = empty(output.shape, output.dtype)  # the output may be one of the parts
            for root, x in enumerate(parts):
                self._reduce_to(root, own, x, op)
            assign(output, own)
        return CompletedWork(list(outputs))

    @backend_call("alltoall_base_", "all_to_all", 1)
    def all_to_all_single(
        self,
        output: torch.Tensor,
        x: torch.Tensor,
        output_sizes: Sequence[int],
        sizes: Sequence[int],
        opts: Any = None,
    ) -> Work:
        """Send each rank some rows of `x`: equal parts, or the numbers of rows in `sizes`."""
        require_dtype([output], x.dtype)
        if output_sizes or sizes:
            parts = self._split_rows(contiguous(x), sizes)
            self._in_place(
                output,
                lambda buffer: self._p2p.exchange(self._split_rows(buffer, output_sizes), parts),
            )
            return CompletedWork([output])
        require_like([output], x)
        if x.numel() % self.comm.size:
            raise InvalidCall(
                "all_to_all_single without split sizes expected the number of elements to be a "
                f"multiple of {self.comm.size}, got {x.numel()}; for uneven parts, pass "
                "input_split_sizes= and output_split_sizes="
            )
        if is_viewable(output) and is_viewable(x):
            array(output)[:] = array(x)
        else:
            overwrite(output, unwrapped(x))
        self._in_place(output, self._alltoall_in_place)
        return CompletedWork([output])

    @backend_call("alltoall_", "all_to_all", 1)
    def alltoall(self, outputs: Tensors, inputs: Tensors, opts: Any = None) -> Work:
        """Send each rank a tensor, of any length."""
        require_count("tensors to send", len(inputs), self.comm.size)
        require_count("tensors to receive", len(outputs), self.comm.size)
        require_dtype([*outputs, *inputs], inputs[0].dtype)
        self._p2p.exchange(dict(enumerate(outputs)), dict(enumerate(inputs)))
        increment_version(outputs)
        return CompletedWork(list(outputs))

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
        """Wait until all ranks have arrived, at most for the call's timeout if it has one."""
        with waits_limited(self.enter(), seconds(getattr(opts, "timeout", None))):
            self.comm.barrier()
        return COMPLETED

    @backend_call("monitored_barrier_", "monitored_barrier", None)
    def monitored_barrier(
        self, timeout: timedelta | None = None, wait_all_ranks: bool = False
    ) -> None:
        """Implement torch.distributed.monitored_barrier."""
        monitored_barrier(self._store, self.comm.rank, self.comm.size, timeout, wait_all_ranks)

    def set_timeout(self, timeout: timedelta) -> None:
        """Limit the waits of this group."""
        for comm in (self.comm, self._message_comm):
            comm.limit_waits(min(seconds(timeout) or ENDLESS_S, ENDLESS_S))

    @refusals_as_invalid_call()
    def shutdown(self) -> None:
        """End the group. Collective, except for the default group, whose communicator stays."""
        self.enter()  # waits for this thread's background calls
        self._p2p.cancel_receives()
        if self._owns:
            self._owns = False
            ended_groups.add(self._name, self._p2p.transport, self._p2p.balance)

    abort = shutdown

    def _start_coalescing(self, device: torch.device) -> None:
        """Do nothing: each call runs at once."""

    def _end_coalescing(self, device: torch.device) -> Work:
        """Return a finished handle."""
        return COMPLETED

    def enter(self) -> Communicator:
        """Return the communicator, ready for a call from this thread.

        Several threads may use a PyTorch group, one at a time.
        """
        return ready_for_call(self.comm)

    def _is_root(self, root: int) -> bool:
        require_rank("root", root, self.comm.size)
        return root == self.comm.rank

    def _in_place(self, x: torch.Tensor, call: Callable[[torch.Tensor], Any]) -> None:
        """Run the call on `x`, or on a contiguous copy that is then copied back."""
        if is_viewable(x):
            call(x)
        else:
            buffer = contiguous(x)
            call(buffer)
            overwrite(x, buffer)

    def _gather(self, flat: torch.Tensor, x: torch.Tensor) -> None:
        """Gather into a viewable tensor that has a part for each rank."""
        source = x if is_viewable(x) else contiguous(x)
        gathered = array(flat)
        local = array(source)
        rank = self.comm.rank
        # fully_shard passes this rank's part of the output as the input.
        is_in_place = source.data_ptr() == flat.data_ptr() + rank * local.nbytes
        if not is_in_place:
            gathered[rank * local.size : (rank + 1) * local.size] = local
        self.enter().allgather(gathered)

    def _gather_to(self, root: int, outputs: Tensors, x: torch.Tensor) -> None:
        """Fill the root's outputs, one after the other, with the elements of all ranks' `x`."""
        source = contiguous(x)
        rows = self.enter().gather(array(source), root)
        if rows is not None and rows.size:
            unflatten_into(torch.frombuffer(rows.view("u1"), dtype=x.dtype), outputs)
            increment_version(outputs)

    def _reduce_to(self, root: int, output: torch.Tensor, x: torch.Tensor, op: Any) -> None:
        """Reduce `x` over all ranks, into the root's output."""
        is_root = self._is_root(root)
        kernel_op = reductions.kernel_op(x, op)
        total = contiguous(x) if kernel_op and (output is x or not is_root) else copy_of(x)
        if kernel_op:
            self.enter().reduce(array(total), kernel_op, root, out=array(total))
        else:
            reductions.reduce(self.enter(), total, op)
        if is_root:
            overwrite(output, total)

    def _gather_into(self, output: torch.Tensor, x: torch.Tensor) -> None:
        require_dtype([output], x.dtype)
        require_count("elements to gather into", output.numel(), self.comm.size * x.numel())
        self._in_place(output, lambda buffer: self._gather(buffer, x))
        increment_version(output)

    def _gather_into_list(self, by_rank: Tensors, x: torch.Tensor) -> None:
        require_count("tensors to gather into", len(by_rank), self.comm.size)
        require_dtype(by_rank, x.dtype)
        require_like([by_rank[self.comm.rank]], x)
        sizes = [part.numel() for part in by_rank]
        flat = empty([sum(sizes)], x.dtype)
        if len(set(sizes)) == 1:
            self._gather(flat, x)
        else:
            source = contiguous(x)
            _, counts = self.enter().allgatherv(array(source), out=array(flat), return_counts=True)
            sent = (counts * array(flat).itemsize // x.element_size()).tolist()
            if sent != sizes:
                raise InvalidCall(f"invalid tensor size: expected the sizes {sent}, got {sizes}")
        unflatten_into(flat, by_rank)
        increment_version(by_rank)

    def _alltoall_in_place(self, x: torch.Tensor) -> None:
        elements = array(x)
        self.enter().alltoall(elements.reshape(self.comm.size, elements.size // self.comm.size))

    def _split_rows(self, x: torch.Tensor, sizes: Sequence[int]) -> dict[int, torch.Tensor]:
        """Return each rank's rows of `x`: as many as in `sizes`, or equal parts if it is empty."""
        sizes = list(sizes) or [len(x) // self.comm.size] * self.comm.size
        require_count("split sizes", len(sizes), self.comm.size)
        require_count("rows in the split sizes", sum(sizes), len(x))
        ranks = [rank for rank, rows in enumerate(sizes) if self._p2p.sends(rows)]
        parts = x.detach().split([sizes[rank] for rank in ranks])
        return dict(zip(ranks, parts, strict=False))

    def _reduce_scatter(self, output: torch.Tensor, x: torch.Tensor, op: Any) -> None:
        """Reduce `x` over all ranks, and write this rank's equal part of it to `output`."""
        require_dtype([output], x.dtype)
        require_count("elements to reduce and scatter", x.numel(), self.comm.size * output.numel())
        kernel_op = reductions.kernel_op(x, op)
        if not kernel_op:  # no kernel has this operation and dtype, so reduce everything
            total = copy_of(x)
            reductions.reduce(self.enter(), total, op)
            assign(output, total.view(self.comm.size, output.numel())[self.comm.rank])
            return
        source = x if is_viewable(x) else contiguous(x)
        is_direct = is_viewable(output) and not overlap(output, source)
        part = output if is_direct else empty(output.shape, output.dtype)
        self.enter().reduce_scatter(array(source), kernel_op, out=array(part))
        if not is_direct:
            overwrite(output, part)
        increment_version(output)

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
