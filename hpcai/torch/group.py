"""A process group of PyTorch whose collectives are the communicator's.

On a node calls run at once, on the thread that makes them, so a handle is of something that has ended; messages are under way.
PyTorch 2.13 has new names for several collectives; the earlier ones stay, as aliases.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch._C._dynamo import eval_frame
from torch.distributed import ReduceOp, Work

from hpcai.comm import background
from hpcai.comm.communicator import Communicator
from hpcai.torch import background as beside
from hpcai.torch import folds
from hpcai.torch.meeting import monitored_barrier
from hpcai.torch.tensors import array, check, check_number, flat, plain, same_layout, spread
from hpcai.torch.work import NOTHING, TO_ALL, Done, Mail

# Methods that compiled programs call as they are: torch.compile does not look into them.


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
"""The methods of a process group that PyTorch's own C++ calls, also within compiled programs."""


def untraced(method: Any) -> None:
    """As torch.compiler.disable, which takes seconds to import: mark a method, and what it calls, to run as it is."""
    taken: Any = eval_frame
    if hasattr(taken, "set_code_exec_strategy"):  # earlier versions of PyTorch
        skip = taken._FrameAction.SKIP
        taken.set_code_exec_strategy(method.__code__, taken._FrameExecStrategy(skip, skip))


# By what PyTorch knows a process group: its backend, name, description and store.


class Identity(dist.ProcessGroup):
    """A process group that makes no calls."""

    def __init__(self, rank: int, size: int, store: Any):
        super().__init__(rank, size)
        self._store = store
        self._name = self._description = ""

    def getBackendName(self) -> str:
        """The name by which the backend is registered."""
        return "hpcai"

    def setGroupName(self, name: str) -> None:
        """Keep the name by which compiled programs find the group."""
        self._name = name

    def getGroupName(self) -> str:
        """That name."""
        return self._name

    def setGroupDesc(self, description: str) -> None:
        """Keep what the program calls the group."""
        self._description = description

    def getGroupDesc(self) -> str:
        """That text."""
        return self._description

    def get_group_store(self) -> Any:
        """The store of the group."""
        return self._store


Tensors = Sequence[torch.Tensor]

SUM = ReduceOp(ReduceOp.SUM)

TRAVELS_ALONE = 1 << 14
"""So many elements are surely no short message."""


class Group(Identity):
    """The process group of a communicator. `comm` is the communicator, for calls beside PyTorch's; `carries` says whether a
    thread carries reductions while the program computes.

    Methods take PyTorch's arguments, as torch.distributed passes them: lists of tensors and an options object.
    """

    def __init__(self, comm: Communicator, store: Any, owns: bool):
        """owns: whether the communicator ends with the group."""
        super().__init__(comm.rank, comm.size, store)
        self.comm, self._owns = comm, owns
        self._mail = Mail(comm.transport, self.entered)
        self.carries = beside.pays(comm)

    # In place.

    def allreduce(self, tensors: Tensors, opts: Any = None) -> Work:
        """Reduce a tensor over all ranks."""
        op = SUM if opts is None else opts.reduceOp
        if getattr(opts, "asyncOp", True):
            return self.beside(lambda: self._allreduce(tensors, op), list(tensors))
        self._allreduce(tensors, op)
        return NOTHING

    def _allreduce(self, tensors: Tensors, op: Any) -> None:
        for x in tensors:
            if x.is_sparse:
                folds.reduce_sparse(self.entered(), x, op)
            elif same_layout(x):
                folds.reduce(self.entered(), x, op)
            else:
                self._in_place(x, lambda there: folds.reduce(self.entered(), there, op))

    def beside(self, call: Callable[[], Any], tensors: Any) -> Work:
        """The handle of a call that writes `tensors`: one that goes on beside computation where ranks span nodes."""
        if self.carries:
            return beside.start(call, tensors)
        call()
        return Done(tensors)

    def allreduce_coalesced(self, tensors: Tensors, opts: Any = None) -> Work:
        """Reduce tensors of one dtype by one call."""
        joined = flat(tensors)
        folds.reduce(self.entered(), joined, opts.reduceOp)
        spread(joined, tensors)
        return Done(list(tensors))

    def broadcast(self, tensors: Tensors, opts: Any) -> Work:
        """Copy a rank's tensor to all."""
        for x in tensors:
            self._in_place(x, lambda there: self.entered().broadcast(array(there), opts.rootRank))
        return Done(list(tensors))

    def reduce(self, tensors: Tensors, opts: Any) -> Work:
        """Reduce a tensor to one rank. The others keep theirs."""
        for x in tensors:
            total = plain(x).clone()
            folds.reduce(self.entered(), total, opts.reduceOp)
            if opts.rootRank == self.comm.rank:
                x.detach().copy_(total)
        return Done(list(tensors))

    # From all to all.

    def all_gather_single(self, output: torch.Tensor, x: torch.Tensor, opts: Any = None) -> Work:
        """Gather equal tensors into one, one behind the other."""
        check_number("elements to gather into", output.numel(), self.comm.size * x.numel())
        self._in_place(output, lambda there: self._gather(there.view(self.comm.size, -1), x))
        return Done([output])

    def all_gather_single_coalesced(self, outputs: Tensors, inputs: Tensors, opts: Any = None) -> Work:
        """`all_gather_single` of several pairs."""
        for output, x in zip(outputs, inputs, strict=True):
            self.all_gather_single(output, x)
        return Done(list(outputs))

    def allgather(self, outputs: Sequence[Tensors], inputs: Tensors, opts: Any = None) -> Work:
        """Gather equal tensors into a list."""
        for several, x in zip(outputs, inputs, strict=True):
            check_number("tensors to gather into", len(several), self.comm.size)
            rows = several[0].new_empty((self.comm.size, x.numel()), device=x.device)
            self._gather(rows, x)
            for row, output in zip(rows, several, strict=True):
                output.detach().copy_(row.view(output.shape))
        return Done([list(several) for several in outputs])

    def allgather_coalesced(self, outputs: Sequence[Tensors], inputs: Tensors, opts: Any = None) -> Work:
        """`allgather` of several tensors; outputs has a list for each rank."""
        return self.allgather([[ranks[i] for ranks in outputs] for i in range(len(inputs))], inputs)

    def gather(self, outputs: Sequence[Tensors], inputs: Tensors, opts: Any) -> Work:
        """Gather equal tensors on one rank."""
        for i, x in enumerate(inputs):
            rows = x.new_empty((self.comm.size, x.numel()))
            self._gather(rows, x)
            if opts.rootRank == self.comm.rank:
                for row, output in zip(rows, outputs[i], strict=True):
                    output.detach().copy_(row.view(output.shape))
        return Done([list(several) for several in outputs])

    def scatter(self, outputs: Tensors, inputs: Sequence[Tensors], opts: Any) -> Work:
        """Give each rank one of a rank's tensors."""
        for i, output in enumerate(outputs):
            rows = output.new_empty((self.comm.size, output.numel()))
            if opts.rootRank == self.comm.rank:
                rows.copy_(torch.stack([plain(x).view(-1) for x in inputs[i]]))
            self._exchange(rows)
            output.detach().copy_(rows[opts.rootRank].view(output.shape))
        return Done(list(outputs))

    def reduce_scatter_single(self, output: torch.Tensor, x: torch.Tensor, opts: Any) -> Work:
        """Reduce a tensor over all ranks; each gets its part."""
        check_number("elements to reduce and scatter", x.numel(), self.comm.size * output.numel())
        there = plain(x)
        rows, mine = there.view(self.comm.size, -1), self.comm.rank
        within = output.untyped_storage().data_ptr() == x.untyped_storage().data_ptr()  # as where the part takes its own place
        if there.data_ptr() == x.data_ptr() and (within or not self._keeps_others(rows, opts.reduceOp)):
            rows = rows.clone()
        own = rows[mine].clone()
        output.detach().copy_(self._reduced_part(rows, opts.reduceOp).view(output.shape))
        rows[mine].copy_(own)
        return Done([output])

    def reduce_scatter_single_coalesced(self, outputs: Tensors, inputs: Tensors, opts: Any) -> Work:
        """`reduce_scatter_single` of several pairs."""
        for output, x in zip(outputs, inputs, strict=True):
            self.reduce_scatter_single(output, x, opts)
        return Done(list(outputs))

    def reduce_scatter(self, outputs: Tensors, inputs: Sequence[Tensors], opts: Any) -> Work:
        """`reduce_scatter_single` of parts that are given as a list, and may differ in length."""
        for output, several in zip(outputs, inputs, strict=True):
            joined = flat(several).clone()
            folds.reduce(self.entered(), joined, opts.reduceOp)
            mine = joined.split([x.numel() for x in several])[self.comm.rank]
            output.detach().copy_(mine.view(output.shape))
        return Done(list(outputs))

    def all_to_all_single(
        self, output: torch.Tensor, x: torch.Tensor, output_sizes: Sequence[int], sizes: Sequence[int], opts: Any = None
    ) -> Work:
        """Send each rank a part of the rows of `x`: equal parts, or as many rows as `sizes` say."""
        if not output_sizes and not sizes:
            output.detach().copy_(x.detach().view(output.shape))
            self._in_place(output, self._exchange)
            return Done([output])
        even = [len(output) // self.comm.size] * self.comm.size, [len(x) // self.comm.size] * self.comm.size
        parts = list(x.detach().split(list(sizes) or even[1]))
        self.alltoall(list(output.detach().split(list(output_sizes) or even[0])), parts)
        return Done([output])

    def alltoall(self, outputs: Tensors, inputs: Tensors, opts: Any = None) -> Work:
        """Send each rank a tensor, of any length."""
        pending: list[Work] = []
        for step in range(self.comm.size):
            source, to = (self.comm.rank - step) % self.comm.size, (self.comm.rank + step) % self.comm.size
            pending += [self._mail.receive(outputs[source], source, TO_ALL), self._mail.send(inputs[to], to, TO_ALL)]
        for work in pending:
            work.wait()
        return Done(list(outputs))

    def send(self, tensors: Tensors, to: int, tag: int = 0) -> Work:
        """Start to send a tensor."""
        return self._mail.send(tensors[0], to, tag)

    def recv(self, tensors: Tensors, source: int, tag: int = 0) -> Work:
        """Start to receive a tensor."""
        return self._mail.receive(tensors[0], source, tag)

    def recv_anysource(self, tensors: Tensors, tag: int = 0) -> Work:
        """Start to receive a tensor from whatever rank."""
        return self._mail.receive(tensors[0], None, tag)

    def barrier(self, opts: Any = None) -> Work:
        """Wait until all ranks have come."""
        self.entered().barrier()
        return NOTHING

    def monitored_barrier(self, timeout: timedelta | None = None, wait_all_ranks: bool = False) -> None:
        """As torch.distributed.monitored_barrier."""
        monitored_barrier(self._store, self.comm.rank, self.comm.size, timeout, wait_all_ranks)

    def set_timeout(self, timeout: timedelta) -> None:
        """Limit the waits of this group."""
        self.comm.limit_waits(timeout.total_seconds())

    def shutdown(self) -> None:
        """End the group. Collective, but for that of all ranks, whose communicator goes on."""
        self.entered()
        if self._owns:
            self._owns = False
            self._mail.transport.free()

    abort = shutdown

    def _start_coalescing(self, device: torch.device) -> None:
        """Nothing: each call runs at once."""

    def _end_coalescing(self, device: torch.device) -> Work:
        """The handle of calls that have ended."""
        return NOTHING

    def entered(self) -> Communicator:
        """The communicator, for a call of this thread: PyTorch's groups may be used by several, one at a time."""
        if background.outstanding:
            beside.settle()
        if self.comm.guard.ident != threading.get_ident():
            self.comm.guard.hand_over()
        return self.comm

    def _in_place(self, x: torch.Tensor, call: Callable[[torch.Tensor], Any]) -> None:
        """Make the call with `x`, or with a copy of it that arrays can show."""
        if same_layout(x):
            call(x)
        else:
            there = plain(x)
            call(there)
            x.detach().copy_(there)

    def _gather(self, rows: torch.Tensor, x: torch.Tensor) -> None:
        check(x)
        if (mine := rows[self.comm.rank]).data_ptr() != x.data_ptr():  # as fully_shard has it
            mine.copy_(x.detach().reshape(-1))
        self.entered().allgather(array(rows))

    def _exchange(self, x: torch.Tensor) -> None:
        self.entered().alltoall(array(x).reshape(self.comm.size, -1))

    def _reduced_part(self, rows: torch.Tensor, op: Any) -> torch.Tensor:
        if name := folds.by_kernels(rows, op):
            self.entered().reduce_scatter(array(rows), name)
        else:
            folds.reduce(self.entered(), rows, op)
        return rows[self.comm.rank]

    def _keeps_others(self, rows: torch.Tensor, op: Any) -> bool:
        """Whether a reduce-scatter leaves the other ranks' rows as they were: in shared memory, but for short messages."""
        return self.comm.shares_memory and rows.numel() >= TRAVELS_ALONE and bool(folds.by_kernels(rows, op))

    _allgather_base = all_gather_single
    allgather_into_tensor_coalesced = all_gather_single_coalesced
    _reduce_scatter_base = reduce_scatter_single
    reduce_scatter_tensor_coalesced = reduce_scatter_single_coalesced
    alltoall_base = all_to_all_single


for _name in CALLED_BY_TORCH:
    untraced(getattr(Group, _name))
