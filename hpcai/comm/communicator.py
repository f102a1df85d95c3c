"""The communicator: a group of ranks and its collectives.

A call tries the kernels' fast path. Otherwise calls/ checks it, and executors/dispatch.py runs it.

Every collective first compares the calls of the ranks (kind, shape, dtype, operation, root and
algorithm). A difference is an error on all ranks that shows both sides, where plain MPI would hang
or return garbage.

The *fast path* is one call into C++ that checks plain arguments and runs the collective. It returns
a *status*: 0 if it is done, NOT_HERE if Python must take the call, or a failure. The *guard*
(watchdog/guard.py) refuses nested calls and those of a second thread; `@exclusive` enters it.
`dispatch.agree` is the comparison of calls. It also takes a rank's `problem`, an invalid argument:
a rank that raised by itself would leave the others waiting.
"""

from __future__ import annotations

import contextlib
import math
import weakref
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Literal, NamedTuple, TypeVar, cast, overload

import numpy as np

from hpcai.comm.algorithms import schedule, to_owners
from hpcai.comm.base import descriptors, pickles, same_values, votes
from hpcai.comm.base.layout import NodeLayout
from hpcai.comm.base.levels import Levels, split_levels
from hpcai.comm.base.protocols import Pending, Transport
from hpcai.comm.calls import arrays, message, objects, operands, rooted_calls, scalars, uneven_calls
from hpcai.comm.calls.borrowed import BorrowedRequest
from hpcai.comm.calls.in_place import IN_PLACE, Immutable, InPlace
from hpcai.comm.checking import checks, hints
from hpcai.comm.checking.checks import CallRecord
from hpcai.comm.executors import cost_model, explain
from hpcai.comm.executors.dispatch import BARRIER, Dispatch
from hpcai.comm.gpu.messages import GpuMessages
from hpcai.comm.launch import identity
from hpcai.comm.transport.mpi.transport import MpiTransport
from hpcai.comm.transport.shared_memory import staging
from hpcai.comm.transport.shared_memory.node import NOT_HERE, Node
from hpcai.comm.watchdog import heartbeat, stacks, timeouts
from hpcai.comm.watchdog.background import Background, Deferred, Request, of_this_thread
from hpcai.comm.watchdog.guard import CallGuard, exclusive
from hpcai.common import eager
from hpcai.common.xp import Array, gpu_of, namespace, subclass_problem
from hpcai.errors import LaunchError, UsageError
from hpcai.ops import foreign

if TYPE_CHECKING:
    from hpcai.comm.algorithms.compressed import CompressedCall
    from hpcai.comm.executors.runner import Runner
    from hpcai.comm.gpu.wire_tables import WireMean

T = TypeVar("T")
V = TypeVar("V", bound=Immutable)

# torch.compile must not trace into calls that communicate; see common/eager.py.
eager.methods()(Background)
eager.methods()(Request)


class _RootError(NamedTuple):
    """What rank 0 sends in place of the result of its work.

    The wrapper tells a raised error from an exception that the work returns as its result.
    """

    error: Exception


def _require_file_descriptors(transport: Transport, is_world: bool) -> None:
    """Raise LaunchError on all ranks if any rank is about to run out of file descriptors.

    A communicator opens files for its shared memory. A rank that failed there would leave the
    others waiting, so all ranks check first.
    """
    local_shortage = descriptors.shortage(transport.ranks[transport.rank])
    shortage = votes.first(transport, local_shortage)
    if shortage:
        error = LaunchError(shortage)
        # Ranks can end together, without an abort, only if the whole job raises the error.
        error.everywhere = is_world
        raise error


@hints.advises
@eager.methods(but=("chunk", "staged_up_to"))
@stacks.communicator
class Communicator:
    """A group of ranks.

    `hpcai.init()` returns the communicator of all ranks; `split` makes smaller communicators.

    Threads of a program may call one at a time: while one thread calls, the others compute or wait
    for it. Calls raise UsageError while another thread makes calls, in a forked child, within
    another call (as from a signal handler), while a `Background` runs this thread's calls, and
    after a call was interrupted half-way, as by a signal handler's exception or a StallError.
    `rank`, `size` and `chunk` need no other rank and always work. If one rank passes an invalid
    argument to a collective, that rank raises the argument's error, and the other ranks raise
    RankMismatch.

    >>> from hpcai.comm import threads
    >>> def program(comm):
    ...     x = np.full(3, comm.rank + 1.0)
    ...     comm.allreduce(x)
    ...     return x.tolist()
    >>> threads.run(2, program)
    [[3.0, 3.0, 3.0], [3.0, 3.0, 3.0]]
    """

    def __init__(
        self,
        transport: Transport,
        parent: Communicator | None = None,
        number: int = 0,
        is_node: bool = False,
        is_flat: bool = False,
    ):
        """Make a communicator on a transport. Collective.

        Args:
            transport: moves the bytes between its ranks.
            parent: the communicator from which this one is split.
            number: identifies this one among the children of `parent`.
            is_node: whether this is the `split_by_node` of `parent`.
            is_flat: whether each rank counts as a node.
        """
        self.transport = transport
        self.rank = transport.rank
        self.size = transport.size
        self._splits = 0
        # A child keeps its parent's owner, even if another thread makes the split.
        self.dispatch: Dispatch = Dispatch(
            transport, None if parent is None else parent.guard.owner
        )
        # Names this communicator alike on all its ranks, so that the watchdog can compare their
        # counts of calls. The first rank tells apart the groups of one split.
        self.path: tuple[int, ...] = ()
        self.family: weakref.WeakSet[Communicator]  # all communicators split from the same world
        if parent is None:
            self.family = weakref.WeakSet()
        else:
            self.path = (*parent.path, number, transport.ranks[0])
            self.family = parent.family
        self.family.add(self)
        if self.size > 1:
            # A single rank opens no shared memory, and leaves no other rank waiting.
            _require_file_descriptors(transport, is_world=parent is None)
        # Groups of a mesh must round like their siblings, so only the whole job and its nodes may
        # fold in the order of their NUMA domains; see `splitting.find_domains`.
        is_whole = parent is None or (
            parent.layout.is_whole and (is_node or self.size == parent.size)
        )
        self.dispatch.connect(is_whole, is_flat)
        self.layout: NodeLayout = self.dispatch.layout
        self.gains_by_rounding = to_owners.needs_rounding(self.layout)
        # Versions and placement are logged once for a job, and thread ranks have no placement.
        if parent is None and isinstance(transport, MpiTransport):
            explain.start(transport, self.layout)
        self.dispatch.log_transports()
        self.guard: CallGuard = self.dispatch.guard
        self.messages: list[message.Message] = []
        self.newly_sent_bytes = 0  # see `unreceived.count`
        self.mailbox: Any = None  # until the first message; see `message.mailbox`
        self._sent = message.SendRequest(self)
        self.gpu_messages = GpuMessages(transport, self.layout)
        self.program_mpi: Any = None  # see `mpi`
        self._node: Communicator | None = None
        self._levels: Levels | None = None
        self._selection: cost_model.Selection | None = None
        # Kept here, since each attribute lookup counts in a short collective.
        self._preferred = self.dispatch.algorithm
        self._fast_path = self.dispatch.fast_path
        self._fast_chunk = self.dispatch.fast_chunk

    def __repr__(self) -> str:
        transport = type(self.transport).__name__
        return f"Communicator(rank={self.rank}, size={self.size}, transport={transport})"

    @property
    def runner(self) -> Runner:
        """Internal: see Dispatch.runner."""
        return self.dispatch.runner

    # Groups and memory.

    @property
    def _memory(self) -> Node | None:
        return self.dispatch.memory

    @property
    def mpi(self) -> Any:
        """The mpi4py communicator of these ranks, for the program's own MPI calls.

        Those calls never match hpcai's messages, nor advance an `irecv` of more than 8 KiB. It is
        the communicator that was passed to `hpcai.init`, MPI_COMM_WORLD after `hpcai.init()`, or
        that of the program's ranks. On a communicator from `split` or `group` the first use is
        collective, and the program may free the result.

        Raises: UsageError if the ranks are threads, or if the job encrypts.
        """
        if not isinstance(self.transport, MpiTransport):
            raise UsageError(
                "comm.mpi expected ranks that are MPI processes, got threads; use hpcai.init()"
            )
        # The job encrypts, and the program's own MPI calls would bypass TLS.
        if self.transport.route is not None:
            raise identity.refusal(
                "comm.mpi",
                "use the communicator's own calls, or take mpi4py's MPI.COMM_WORLD yourself",
            )
        if self.program_mpi is None:
            self.program_mpi = self._duplicate(self.transport)
        # Another rank may need this rank's own MPI requests to move before it can come to a
        # collective, so from here on waits make MPI progress often.
        self.transport.family.serve_host()
        return self.program_mpi

    @exclusive
    def _duplicate(self, transport: MpiTransport) -> Any:
        """Return a duplicate of MPI's communicator, whose messages never match hpcai's.

        The comparison turns a rank that makes another call into an error, where MPI would hang.
        """
        self.dispatch.agree(CallRecord("mpi"))
        return transport.duplicate()

    def split_by_node(self) -> Communicator:
        """Return the communicator of the ranks on this node, the same object at each call.

        The first call is collective.
        """
        return self._node or self._split_by_node()

    @exclusive
    def _split_by_node(self) -> Communicator:
        """Make the node's communicator. Only this first call is collective and guarded."""
        self.dispatch.agree(CallRecord("split_by_node"))
        self._node = self._split(self.layout.node_of(self.rank), self.rank, is_node=True)
        assert self._node is not None
        return self._node

    def levels(self) -> Levels | None:
        """Return this rank's node and rail as communicators; None if there is only one level.

        The first call is collective.
        """
        # Cached, so that later calls need no other rank, and make no new communicators.
        if self._levels is None:
            self._levels = split_levels(self)
        return self._levels

    @exclusive
    def split(self, color: int | None, key: int | None = None) -> Communicator | None:
        """Split the ranks into groups, one for each color. Collective over this communicator.

        Args:
            color: an integer from 0 to 2**31 - 1, or None for a rank that joins no group; True and
                False are 1 and 0.
            key: an integer of 32 bits; a group's ranks are ordered by (key, rank). Default: the
                rank.
        Returns: the communicator of the ranks with the same color; None where color is None.
        Raises: ValueError (color or key is out of range).
        """
        problem = checks.split_problem(color, key)
        self.dispatch.agree(CallRecord("split", problem=problem))
        color = None if color is None else int(color)
        key = self.rank if key is None else int(key)
        return self._split(color, key)

    def _split(self, color: int | None, key: int, is_node: bool = False) -> Communicator | None:
        # Ranks that join no group count too, so that the next split has one number on all ranks.
        self._splits += 1
        transport = self.transport.split(color, key)
        return None if transport is None else Communicator(transport, self, self._splits, is_node)

    def group(self, ranks: Sequence[int], tag: int = 0) -> Communicator:
        """Make a communicator of some ranks.

        Only the members call it, whereas all ranks call `split`.

        Args:
            ranks: the members' ranks in this communicator, in their new order; this rank must be
                among them.
            tag: from 0 to 32767, equal on the members. Groups that several threads make at once
                need different tags.
        Returns: the communicator of these ranks.
        Raises: ValueError (no such ranks or tag; this rank is not a member).
        """
        # No `agree` here: the ranks outside of the group make no call to compare with.
        if problem := checks.group_problem(ranks, tag, self.rank, self.size):
            raise problem
        self.guard.check("group")
        members = [int(rank) for rank in ranks]
        transport = self.transport.among(members, int(tag))
        # Groups have negative numbers, to tell them from splits.
        return Communicator(transport, parent=self, number=-1 - int(tag))

    @exclusive
    def symmetric_empty(
        self, shape: int | Sequence[int], dtype: Any = np.float32, xp: Any = np
    ) -> Array:
        """Return an uninitialized *symmetric* array, which all ranks of the node can address.

        If the ranks share memory, collectives on it and on its slices copy nothing.

        Collective: every rank makes one of the same shape and dtype. Its memory is freed when the
        array and all its views are gone on all ranks, which may be after the communicator.

        Args:
            shape: a length or a sequence of lengths, at most 32.
            dtype: any dtype of fixed size without Python objects.
            xp: the array's library: numpy, or cupy for an array on this rank's GPU.
        Returns: an array in the node's shared memory; an ordinary array where there is none, or,
            with a warning, where it has run out.
        Raises: ValueError (negative lengths, 2**40 bytes or more), TypeError (dtype of objects or
            without bytes).
        """
        problem = checks.empty_problem(shape, dtype) or checks.library_problem(xp)
        # The ranks compare shape and dtype before they allocate, so a template stands for the
        # array.
        template = None
        if problem is None:
            template = checks.template(shape, dtype)
            if xp is not np:
                # Imported late, so that a run on CPUs does not load the GPU's collectives.
                from hpcai.comm.gpu import device

                on_gpu = device.symmetric_empty(self, xp, template.shape, dtype)
                # None: other ranks ask for a host array, so this rank must join their call below.
                if on_gpu is not None:
                    return on_gpu
        self.dispatch.agree(CallRecord("symmetric_empty", template, problem=problem))
        memory = self.dispatch.node_memory
        shared = None if memory is None else memory.empty(shape, dtype)
        # An ordinary array gives the same results, only with copies. A rank that asked for cupy has
        # joined the collective allocation only for the other ranks' sake.
        if shared is None or xp is not np:
            return xp.empty(shape, dtype)
        return shared

    def adopt(self, x: Any) -> Any:
        """Return a *symmetric* copy of `x`, to use in its place if it is reduced repeatedly.

        Collective: every rank passes an array of the same shape and dtype. `x` itself is unchanged
        and may be dropped. As with `symmetric_empty` the copy is an ordinary array where the ranks
        do not share memory. It is C-contiguous and in the library of `x`. That of a JAX array or
        of a CUDA tensor is an ordinary copy.

        Raises: TypeError (not an array, or of objects).
        Cost: a barrier and a copy; later collectives on the copy copy nothing.

        >>> from hpcai.comm import threads
        >>> threads.run(2, lambda comm: comm.adopt(np.ones(3)).tolist())
        [[1.0, 1.0, 1.0], [1.0, 1.0, 1.0]]
        """
        # An array of PyTorch or JAX is adopted as a view, and returned in its own library.
        if foreign.is_foreign(x):
            return operands.like(self.adopt(operands.readable("adopt", x)), x)
        xp = namespace(x)
        if not isinstance(x, xp.ndarray):
            raise TypeError(f"adopt expected a numpy array, got {type(x).__name__}")
        if problem := subclass_problem(x):
            raise TypeError(f"adopt {problem}")
        with gpu_of(x):
            # cupy allocates on the current GPU, which need not be that of `x`.
            symmetric = self.symmetric_empty(x.shape, x.dtype, xp)
            symmetric[...] = x
        return symmetric

    @property
    def shares_memory(self) -> bool:
        """True if all ranks address each other's memory, so that collectives need no messages."""
        return self._memory is not None

    @property
    def has_cross_memory_attach(self) -> bool:
        """True if the ranks can also access each other's private memory (cross-memory attach)."""
        return self._memory is not None and self._memory.has_cross_memory_attach

    @property
    def staged_bytes(self) -> staging.Limits:
        """The sizes up to which ordinary arrays are staged through shared segments.

        They are zero if the ranks do not share memory.
        """
        return staging.uniform_limits(0) if self._memory is None else self._memory.staged

    @contextlib.contextmanager
    def staged_up_to(self, limit_bytes: int) -> Iterator[None]:
        """Within this context, stage ordinary arrays up to this size through shared segments.

        The limit must be equal on all ranks. See shared_memory/staging.py.

        Raises: ValueError where the ranks do not share memory.
        """
        if self._memory is None:
            raise ValueError("staged_up_to is for ranks that share memory")
        # Sizes that tuning has left to MPI would take neither of the two ways that the limit
        # selects.
        without_mpi = self._memory.ways._replace(mpi_sizes=())
        with self._memory.trying(staging.uniform_limits(limit_bytes), without_mpi):
            yield

    @property
    def notices_ends(self) -> bool:
        """True if a waiting rank detects that the process of another rank has ended."""
        # Unless all ranks share memory, it is left to MPI to report an ended rank.
        return self._memory is None or self._memory.notices_ends

    def addresses(self, x: Any) -> list[int] | None:
        """Return the address in this process of each rank's part of the symmetric array `x`.

        Returns: None if `x` is not symmetric.
        """
        if foreign.is_foreign(x):
            x = operands.readable("addresses", x)
        # The node's shared memory knows only host arrays; a GPU's are mapped in gpu/peers.py.
        if self._memory is None or namespace(x) is not np:
            return None
        return self._memory.addresses(x)

    def parts(self, x: Any) -> list[Any] | None:
        """Return each rank's part of the symmetric array `x`, as arrays of this process.

        Another rank's writes are visible after a later message from that rank, or a later
        collective. These arrays keep the memory in use, as `x` does.

        Returns: None if `x` is not symmetric.
        """
        if foreign.is_foreign(x):
            parts = self.parts(operands.readable("parts", x))
            return parts and [operands.like(part, x) for part in parts]
        # The node's shared memory knows only host arrays; a GPU's are mapped in gpu/peers.py.
        if self._memory is None or namespace(x) is not np:
            return None
        return self._memory.parts(x)

    def chunk(self, n: int, rank: int | None = None) -> slice:
        """Return the slice of n elements that `reduce_scatter` leaves with `rank`.

        Chunks are contiguous, in rank order, and differ in length by one element at most. The
        default is this rank.

        Raises: ValueError (n is negative or not an integer; there is no such rank).
        """
        rank = self.rank if rank is None else rank
        if not checks.is_integer(n) or n < 0:
            raise ValueError(f"chunk expected a number of elements from 0, got {n!r}")
        if not checks.is_integer(rank) or not 0 <= rank < self.size:
            raise ValueError(f"chunk expected a rank from 0 to {self.size - 1}, got {rank!r}")
        return schedule.split(int(n), self.size, int(rank))

    # Waiting.

    @property
    def calls(self) -> int:
        """The number of collectives that this rank has called on this communicator."""
        return self.dispatch.calls

    @property
    def waiting_since(self) -> float:
        """The time.monotonic() at which this rank's current wait began; 0 if it is not waiting."""
        # A rank waits in one part at a time, and the other parts say 0.
        return max(part.waiting_since for part in self.dispatch.waiting_parts)

    @property
    def waited_s(self) -> float:
        """The total seconds that this rank has waited for other ranks to arrive in collectives.

        Only this communicator counts. The first microseconds of a wait do not, nor does the
        transfer of data by messages. The slowest rank waits least.
        """
        return sum(part.waited_s for part in self.dispatch.waiting_parts)

    def missing(self) -> list[int] | None:
        """Return the ranks that this rank is waiting for. May be called on any thread.

        Returns: None without shared memory, where only watchdog/watch.py can find them.
        """
        return None if self._memory is None else self._memory.native.missing()

    def set_timeout(self, seconds: float) -> None:
        """Set how long this rank waits for other ranks in a call before StallError ends the job.

        The timeout applies to this communicator and to all that were or will be split from the same
        world. By default it is $HPCAI_TIMEOUT_S, else 300 s.

        Args:
            seconds: above 0, 1e7 at most.
        Raises: UsageError (other values).
        """
        # The module's value serves later communicators, and the loop those that exist.
        seconds = timeouts.set_timeout(seconds)
        for comm in self.family:
            comm.limit_waits(seconds)

    def limit_waits(self, seconds: float) -> None:
        """Set the timeout of this communicator only."""
        self.dispatch.limit_waits(seconds)

    # Collectives on arrays.

    @overload
    def allreduce(  # type: ignore[overload-overlap]
        self, x: V, op: Any = "sum", *, out: None = None, algorithm: str = "auto"
    ) -> V: ...
    @overload
    def allreduce(
        self, x: object, op: Any = "sum", *, out: None = None, algorithm: str = "auto"
    ) -> InPlace: ...
    @overload
    def allreduce(
        self, x: T, op: Any = "sum", *, out: T | Literal["new"], algorithm: str = "auto"
    ) -> T: ...
    def allreduce(
        self, x: Any, op: Any = "sum", *, out: Any = None, algorithm: str = "auto"
    ) -> Any:
        """Reduce `x` over all ranks, in place unless `out` is given.

        Every rank gets the same bytes, and the same input gives the same bytes again.

        Args:
            x: array of any shape, copied unless it is contiguous; f16, bf16, f32, f64, complex64,
                complex128, or signed or unsigned integers; equal shape, order and dtype on all
                ranks. A bool array takes "max" (or) and "min" (and). Or a number of Python or
                numpy: its type may differ between ranks, and integers never overflow.
            op: "sum", "mean", "prod", "max", "min"; for integers and bools the bitwise "band",
                "bor", "bxor", and the logical "land", "lor", "lxor", which give 0 or 1; or mpi4py's
                operation of such a name, as MPI.SUM. Complex numbers have no "max" and "min".
                16-bit floats are summed in f32 and rounded once; integer means truncate. The mean
                of integers is right also where their sum would overflow, which wraps as numpy's
                does; a float sum that overflows gives an infinite mean. A NaN on any rank gives
                NaN, also for "max" and "min".
            out: an array of the shape and dtype of `x` for the result, or "new" for a new array in
                the library of `x`. Unless `out` is `x`, `x` is then only read.
            algorithm: "node" (shared memory), "hierarchical" (shared memory on each node, a ring
                between them), "halving_doubling" (the same with log2 N rounds between N nodes),
                "ring" (messages through all ranks), "mpi" for the library's own MPI_Allreduce,
                "nccl" for NVIDIA's library; "auto" is $HPCAI_ALGORITHM if set, else chosen from
                the layout, the size and the tuning file: untuned, "node" where ranks share memory.
        Returns: `out`. Without it, a constant whose every use raises TypeError; but for a number or
            an array of JAX, which cannot change, a new one.
        Raises: TypeError (no plain numpy array, or a dtype that is not listed), ValueError
            (elements overlap, read-only, unknown op or algorithm), RankMismatch (ranks disagree),
            StallError (a rank missed the timeout), RankFailed (a rank ended).
        Cost: node: P reads and P writes of every element in all for symmetric arrays, 3 + P passes
            through the cache for others, 1 barrier for short messages, else 2. Between N nodes:
            2(N-1)/N n elements leave each node.
        """
        if algorithm == "auto":
            algorithm = self._preferred
        # The inlined call below knows neither a named algorithm nor a second array.
        if algorithm != "auto" or (out is not None and out is not x):
            result = self.collective("allreduce", x, op, 0, algorithm, out)
            return IN_PLACE if out is None and not operands.is_immutable(x) else result
        # `collective` is inlined: one more Python call would add a sixth to a short all-reduce.
        try:
            status = self._fast_path("allreduce", x, op, 0)
        except BaseException as error:
            self.dispatch.note_interruption(error)
            raise
        if status:
            # A Python number, such as a loss, is frequent, and skips the tests for arrays.
            if type(x) in (float, int):
                return scalars.collective(self, "allreduce", x, op, 0)
            on_gpu = self.dispatch.repeat_on_gpu
            if not (on_gpu and status == NOT_HERE and on_gpu("allreduce", x, op, 0, "auto", None)):
                result = self._checked(status, "allreduce", x, op, 0, algorithm, out)
                if operands.is_immutable(x):
                    return result
        return IN_PLACE if out is None else x

    def collective(self, kind: str, x: T, op: Any, root: int, algorithm: str, out: Any = None) -> T:
        """Internal: run an ordinary collective, by the fast path if possible; return its result."""
        # `out=x` means in place; but the `out` of a reduce-scatter has room for one chunk only.
        second = None if out is x and kind != "reduce_scatter" else out
        # The fast path does not enter the guard. So if a signal handler raises within it, the guard
        # must be told that this rank has left a call half-way.
        try:
            status = self._fast_path(kind, x, op, root, second) if algorithm == "auto" else NOT_HERE
        except BaseException as error:
            self.dispatch.note_interruption(error)
            raise
        if status:
            on_gpu = self.dispatch.repeat_on_gpu
            if not (on_gpu and status == NOT_HERE and on_gpu(kind, x, op, root, algorithm, second)):
                return self._checked(status, kind, x, op, root, algorithm, out)
        return x if out is None else out

    def repeat(self, kind: str, x: Any, op: Any, root: int, out: Any) -> bool:
        """Internal: run a collective if the kernels need no checks in Python, and say whether."""
        # For callers with a slow way of their own, which they take after False. A reduce or a
        # gather needs a plan that Python has made, so only its repetitions can skip Python.
        path = self.dispatch.rooted_path if kind in {"reduce", "gather"} else self._fast_path
        try:
            status = path(kind, x, op, root, out)
        except BaseException as error:
            self.dispatch.note_interruption(error)
            raise
        return not status or self.dispatch.complete(status, kind, x, op, root, out)

    def reduce_rounding(
        self, kind: str, x: Array, op: str, out: Array | None = None, algorithm: str = "auto"
    ) -> None:
        """Internal: an all-reduce or a reduce-scatter that may round partial sums to 16 bits."""
        # `allreduce` promises to round once, so it may have to send partial sums as f32. Gradients
        # can bear more roundings, and save a third of the bytes. The request travels in place of
        # the root, so the fast path and the comparison of calls need no further argument.
        # $HPCAI_ALGORITHM names only an all-reduce's algorithm.
        if algorithm == "auto" and kind == "allreduce":
            algorithm = self._preferred
        self.collective(kind, x, op, self._rounding(x, op), algorithm, out)

    def repeat_rounding(self, kind: str, x: Array, op: str, root: int, out: Any) -> bool:
        """Internal: as `repeat`, with the reductions of `reduce_rounding`."""
        # Only a reduction has no root, whose place the request can take. A broadcast needs its own.
        if x.itemsize == 2 and kind in checks.REDUCING:
            root = self._rounding(x, op)
        return self.repeat(kind, x, op, root, out)

    def _rounding(self, x: Array, op: str) -> int:
        """Return MAY_ROUND where that saves bytes and keeps a mean in range; else 0."""
        # Only 16-bit floats are widened, so other dtypes have no f32 bytes to save.
        if not self.gains_by_rounding or x.itemsize != 2 or x.dtype.kind in "iu":
            return 0
        # With unequal groups, the rounded parts of the largest f16 can add up to infinity. A mean
        # of finite values must stay finite; a sum need not, and bf16 has f32's range.
        if op == "mean" and x.dtype == np.float16 and not to_owners.has_equal_groups(self.layout):
            return 0
        # "max" and "min" need no request: rounding cannot change them (see `runner.call_of`).
        return schedule.MAY_ROUND if op in ("sum", "mean") else 0

    def _checked(
        self, status: int, kind: str, x: T, op: Any, root: int, algorithm: str, out: Any
    ) -> T:
        """Handle a call that the fast path did not complete: raise, or run it with all checks."""
        if self.dispatch.complete(status, kind, x, op, root, out):
            return x if out is None else out
        result: T = out
        is_own_out = out is x and kind != "reduce_scatter" and not operands.is_immutable(x)
        if out is None or is_own_out:
            result = arrays.in_place(self, kind, x, op, root, algorithm)
        elif operands.is_new(out):
            result = arrays.to_new(self, kind, x, op, root, algorithm)
        else:
            arrays.to_out(self, kind, x, op, root, algorithm, out)
        return result

    def iallreduce(self, x: Any, op: Any = "sum", *, algorithm: str = "auto") -> Request:
        """Start an `allreduce` on a background thread, so that this thread can compute meanwhile.

        Several may be in flight, also on other communicators; they run in the order in which they
        were started. Until they are waited for, other calls of this thread on communicators raise
        UsageError. Where MPI serves the main thread only (below MPI_THREAD_SERIALIZED), `wait` or
        `done` runs them.

        Args:
            x, op, algorithm: as for `allreduce`; do not use `x` before `wait`.
        Returns: a request, whose `wait()` returns `x`.
        Raises: by `wait`, as `allreduce`.
        """
        # A tensor of another library is reduced as a view, which the request holds until `wait`.
        if type(x) is not np.ndarray and (borrowed := foreign.borrow(x)):
            request = self.iallreduce(borrowed.view, op, algorithm=algorithm)
            return cast(Request, BorrowedRequest(request, borrowed))
        executor = of_this_thread() if self.transport.serves_threads() else Deferred()
        out = None if operands.is_immutable(x) else x
        return Request(executor, partial(self.allreduce, out=out, algorithm=algorithm), x, op)

    @exclusive
    def compressed_mean(
        self,
        call: CompressedCall,
        runs: Sequence[Array],
        residual: Array | None,
        key: int = 0,
        by_nccl: bool = False,
    ) -> float:
        """Internal: replace a bucket by its mean, which travels in a wire format.

        Args:
            call: describes the bucket; equal on all ranks.
            runs: an array for each of its runs, of f32, or on a GPU of 16 bits. No two overlap.
            residual: of error feedback, or None. A rank uses it only where it encodes.
            key: of stochastic rounding; 32 bits, which should differ between ranks and calls.
            by_nccl: whether NCCL must carry the records of GPU arrays; equal on all ranks.
        Returns: the seconds for which this rank has coded; 0 on a GPU.
        """
        # The kernels trust their arguments, so an array that does not fit would crash them.
        self.dispatch.check(checks.COMPRESSED, checks.bucket_problem(call, runs, residual))
        if namespace(runs[0]) is not np:
            from hpcai.comm.gpu.doors import compressed_mean

            compressed_mean(self, call, runs, residual, key, by_nccl)
            return 0.0
        record = CallRecord(checks.COMPRESSED, runs[0], "", call.description)
        # Nothing is encoded or sent, so the node sums the arrays where they lie, without a
        # schedule.
        if call.is_exact and self.shares_memory:
            self.dispatch.run_list(record, tuple(runs))
            return 0.0
        executor = self.dispatch.runner.executor
        # Coding is interleaved with the transfers, so only the executor can time it.
        coded_before_s = executor.coding_s
        self.dispatch.run_compressed(record, call, (residual, *runs), key)
        return executor.coding_s - coded_before_s

    @exclusive
    def compressed_mean_on_gpu(
        self, mean: WireMean, arrays: list[Any], key: int, factor: float
    ) -> None:
        """Internal: as `compressed_mean`, for several buckets; see `wire_mean` in gpu/doors.py."""
        from hpcai.comm.gpu.doors import wire_mean

        wire_mean(self, mean, arrays, key, factor)

    def reduce_scatter(
        self, x: Any, op: Any = "sum", *, out: Any = None, algorithm: str = "auto"
    ) -> Any:
        """Reduce `x` over all ranks and keep only this rank's chunk.

        The rest of `x` is undefined afterwards.

        Args:
            x, op: as for `allreduce`.
            out: an array with as many elements as the chunk, which is written and returned, or
                "new". `x` is then only read.
            algorithm: "auto", "node", "ring", or "nccl" on GPUs.
        Returns: the view `x.reshape(-1)[comm.chunk(x.size)]`. With several axes that are not in C
            order it is a read-only copy, in PyTorch an inference tensor. Such an array on a GPU
            needs `out`.
        Raises: as `allreduce`.
        Cost: half of `allreduce`.
        """
        if out is not None:
            return self.collective("reduce_scatter", x, op, 0, algorithm, out)
        # The kernels return the chunk's view themselves, which saves a short call the slicing in
        # Python. An integer in its place is a status.
        try:
            chunk = (
                self._fast_chunk("reduce_scatter", x, op, 0) if algorithm == "auto" else NOT_HERE
            )
        except BaseException as error:
            self.dispatch.note_interruption(error)
            raise
        if type(chunk) is not int:
            return chunk
        on_gpu = self.dispatch.repeat_on_gpu
        may_repeat = chunk == NOT_HERE and getattr(x, "ndim", 0) != 0  # a value has no chunk
        if on_gpu and may_repeat and on_gpu("reduce_scatter", x, op, 0, algorithm, None):
            return x.reshape(-1)[arrays.chunk_slice(math.prod(x.shape), self.size, self.rank)]
        self.dispatch.complete(chunk, "reduce_scatter", x, op, 0, None)  # raises if it has failed
        return arrays.reduce_scatter(self, x, op, algorithm)

    @overload
    def allgather(self, x: Immutable, out: None = None, *, algorithm: str = "auto") -> Any: ...
    @overload
    def allgather(self, x: object, out: None = None, *, algorithm: str = "auto") -> InPlace: ...
    @overload
    def allgather(self, x: T, out: T | Literal["new"], *, algorithm: str = "auto") -> T: ...
    def allgather(self, x: Any, out: Any = None, *, algorithm: str = "auto") -> Any:
        """Gather all ranks' chunks of `x` in place, or with `out` all ranks' `x`.

        In place, each rank has written its own chunk, `x.reshape(-1)[comm.chunk(x.size)]`. After
        `reduce_scatter` this completes an allreduce. Row r of a (size, k) array is rank r's chunk,
        also in Fortran order, which costs a copy; to gather the columns of such an array, pass
        `x.T`.

        Args:
            x: array of any dtype without Python objects; equal shape and dtype on all
                ranks.
            out: the full array, with `size` times the elements of `x`, or "new" for a new array
                (size, *x.shape). Unless `out` is `x`, `x` is then only this rank's part.
            algorithm: "auto", "node", "ring", or "nccl" on GPUs.
        Returns: as `allreduce`. For a number, the list of all ranks' numbers. An array without axes
            is only read, and gives a new array of all ranks' values.
        Raises: as `allreduce`.
        Cost: between N nodes, n(N-1)/N elements leave each node.
        """
        # An array without axes, such as a loss, has no room for the other ranks' values, unless
        # `out` has. A numpy number has no axes either, but must give a list, as Python's do.
        if getattr(x, "ndim", 1) == 0 and not scalars.is_number(x):
            if out is None:
                return arrays.allgather_value(self, x, algorithm)
            if out is x:
                x = x[...]  # a second view, so that `out` is checked for room
        result = self.collective("allgather", x, "", 0, algorithm, out)
        return IN_PLACE if out is None and result is x else result

    def broadcast(self, x: T, root: int = 0, *, out: Any = None, algorithm: str = "auto") -> T:
        """Copy `x` from rank `root` to all ranks, in place.

        Args:
            x: array of any dtype without Python objects; equal shape and dtype on all
                ranks. Or a number on all ranks.
            root: the rank whose values are copied; equal on all ranks.
            out: as for `allreduce`.
            algorithm: "auto", "node" or "ring".
        Returns: `x`, or `out`. For a number or an array of JAX, a new one.
        Raises: as `allreduce`; ValueError (root is not a rank).
        Cost: between nodes, at most 2n elements leave a node.
        """
        return self.collective("broadcast", x, "", root, algorithm, out)

    @overload
    def alltoall(self, x: V, out: None = None) -> V: ...  # type: ignore[overload-overlap]
    @overload
    def alltoall(self, x: object, out: None = None) -> InPlace: ...
    @overload
    def alltoall(self, x: T, out: T | Literal["new"]) -> T: ...
    def alltoall(self, x: Any, out: Any = None) -> Any:
        """Send row r of `x` to rank r and replace it by the row that rank r sends here, in place.

        Args:
            x: array (size, ...) of any dtype without Python objects; equal shape and
                dtype on all ranks.
            out: as for `allreduce`.
        Returns: as `allreduce`.
        Raises: as `allreduce`; ValueError (not one row per rank).
        Cost: x.nbytes (P-1)/P moved per rank; between nodes, one message from each other node.
        """
        result = self.collective("alltoall", x, "", 0, "auto", out)
        return IN_PLACE if out is None and result is x else result

    def reduce(self, x: T, op: Any = "sum", root: int = 0, *, out: Any = None) -> T | None:
        """Reduce `x` over all ranks, for rank `root` only. `x` is only read.

        Args:
            x, op: as for `allreduce`; an array may have any strides.
            root: the rank that gets the result; equal on all ranks.
            out: on the root, an array of the shape and dtype of `x` for the result, which may be
                `x`; ignored elsewhere. With a number, all ranks pass one, or none.
        Returns: on the root `out`, a new array in the library of `x`, or a number; None on the
            other ranks.
        Raises: as `allreduce`; ValueError (root is not a rank, `out` does not fit).
        Cost: between N nodes, n elements leave each node, along a tree of depth log2 N.

        >>> from hpcai.comm import threads
        >>> threads.run(2, lambda comm: comm.reduce(np.arange(3), root=1))
        [None, array([0, 2, 4])]
        """
        if self.repeat("reduce", x, op, root, out):
            return out if self.rank == root else None
        if operands.is_new(out):
            out = None
        # The test of the type comes first, since it is the cheapest and settles most calls. With
        # `out`, a number counts as an array without axes, so that the result has a dtype.
        if type(x) is not np.ndarray and out is None and scalars.is_number(x):
            # Numbers take an all-reduce, which would accept any root.
            if problem := checks.root_problem("reduce", root, self.size):
                self.dispatch.refuse("reduce", problem)
            total = scalars.collective(self, "reduce", x, op, int(root))
            return total if self.rank == root else None
        return self.dispatch.guarded(
            "reduce", rooted_calls.to_root, self, "reduce", x, op, root, out
        )

    def gather(self, x: Any, root: int = 0, *, out: Any = None) -> Any:
        """Stack all ranks' `x` on rank `root`. `x` is only read.

        Args:
            x: array of any strides and any dtype without Python objects; equal shape and dtype on
                all ranks. Or a number.
            root: the rank that gets the result; equal on all ranks.
            out: on the root, an array (size, *x.shape) for the result; ignored elsewhere. With a
                number, all ranks pass one, or none.
        Returns: on the root `out`, a new array in the library of `x`, or a list of numbers; None on
            the other ranks.
        Raises: as `reduce`.
        Cost: the root receives one message from each node, or fewer if they would be short.
        """
        if self.repeat("gather", x, "", root, out):
            return out if self.rank == root else None
        if operands.is_new(out):
            out = None
        # The same test as in `reduce`.
        if type(x) is not np.ndarray and out is None and scalars.is_number(x):
            # As objects, numbers keep their types, which may differ between ranks.
            return self.gather_object(x, root)
        return self.dispatch.guarded(
            "gather", rooted_calls.to_root, self, "gather", x, "", root, out
        )

    def scatter(self, x: Any, root: int = 0, *, out: Any = None) -> Any:
        """Give row r of the root's `x` to rank r. `x` is only read.

        Args:
            x: on the root, an array (size, ...) of any strides and any dtype without Python
                objects. It is ignored on the other ranks, which may pass None: they learn the shape
                and the dtype from the root.
            root: equal on all ranks.
            out: an array of the shape and dtype of a row, for the result.
        Returns: `out`, or a new array in the library of the root's `x`.
        Raises: as `reduce`; ValueError (not one row per rank).
        Cost: a short `broadcast`, and the messages of `gather`.

        >>> from hpcai.comm import threads
        >>> x = np.arange(4).reshape(2, 2)
        >>> threads.run(2, lambda comm: comm.scatter(x if comm.rank == 0 else None))
        [array([0, 1]), array([2, 3])]
        """
        # No fast path: only the root knows the shape and the dtype, and must tell the others first.
        return self.dispatch.guarded("scatter", rooted_calls.scatter, self.dispatch, x, root, out)

    def allgatherv(self, x: Any, *, out: Any = None, return_counts: bool = False) -> Any:
        """Concatenate all ranks' `x` along the first axis. `x` is only read.

        The length of that axis may differ between ranks, and may be 0. A number or an array
        without axes is one row.

        Args:
            x: array of any strides and any dtype without Python objects; equal dtype and other axes
                on all ranks.
            out: an array of the result's shape and dtype.
            return_counts: also return a numpy array with the number of rows from each rank.
        Returns: `out`, or a new array in the library of `x`; with `return_counts`, that and the
            counts.
        Raises: as `allreduce`; ValueError (`out` does not fit).
        Cost: an `allgather` of the counts; then every element enters each other node once.

        >>> from hpcai.comm import threads
        >>> def program(comm):
        ...     return comm.allgatherv(np.full(comm.rank, comm.rank), return_counts=True)
        >>> threads.run(3, program)[0]
        (array([1, 2, 2]), array([0, 1, 2]))
        """
        # The counts and the data are two phases. One guard spans both, so no call comes between.
        return self.dispatch.guarded(
            "allgatherv",
            uneven_calls.exchange,
            self.dispatch,
            "allgatherv",
            x,
            None,
            out,
            return_counts,
        )

    def alltoallv(
        self, x: Any, counts: Any, *, out: Any = None, return_counts: bool = False
    ) -> Any:
        """Send the first counts[0] rows of `x` to rank 0, the next counts[1] to rank 1, and so on.

        `x` is only read.

        Args:
            x, out, return_counts: as for `allgatherv`.
            counts: a sequence or an array with an integer from 0 for each rank; they sum to len(x).
        Returns: as `allgatherv`: the rows for this rank, in the order of their senders.
        Raises: as `allgatherv`; ValueError (no first axis, no such counts).
        Cost: an `alltoall` of the counts; then at most one message from each other node.

        >>> from hpcai.comm import threads
        >>> threads.run(2, lambda comm: comm.alltoallv(np.arange(3) + 10 * comm.rank, [1, 2]))
        [array([ 0, 10]), array([ 1,  2, 11, 12])]
        """
        # As in `allgatherv`, one guard spans the counts and the data.
        return self.dispatch.guarded(
            "alltoallv",
            uneven_calls.exchange,
            self.dispatch,
            "alltoallv",
            x,
            counts,
            out,
            return_counts,
        )

    def isend(self, x: Any, to: int, lane: int = 0) -> Pending:
        """Start to send `x` to rank `to`. Messages are not compared with other ranks' calls.

        Args:
            x: array of any dtype without Python objects, 2**30 bytes at most; do not
                change it before `wait()`.
            to: another rank.
            lane: 0 or 1; messages from one rank to another arrive in order within a lane.
        Returns: the message in flight, with `wait()` and `done()`.
        Raises: ValueError (no other rank, no lane, too long), TypeError (dtype of
            objects, no plain array).
        """
        self.guard.admit("isend")
        # Programs need not wait for their sends, so each start drops a few that have ended.
        if self.messages:
            message.drop_ended(self.messages)
        # The mailbox is the kernels' fast path. It returns True if the message has ended, and then
        # one shared request serves; a false value leaves the message to Python.
        transfer = self.mailbox and self.mailbox.send(x, to, lane)
        if transfer is True:
            return self._sent
        if transfer:
            return message.NativeRequest(self, transfer, to, "a send")
        return message.begin(self, message.isend, x, to, lane)

    def irecv(self, x: Any, source: int, lane: int = 0) -> Pending:
        """Start to receive into `x` from rank `source`.

        Args:
            x: writeable array of the sender's shape and dtype; it holds the values
                after `wait()`. For an array of JAX, `wait()` returns a new one.
            source: another rank.
            lane: 0 or 1, as the sender's.
        Returns: the message in flight, with `wait()` and `done()`.
        Raises: as `isend`; ValueError (read-only); by `wait`, RankMismatch if the sender's array
            has another dtype or shape.
        """
        return message.begin(self, message.irecv, x, source, lane)

    def send(self, x: Any, to: int, lane: int = 0) -> Pending:
        """Send a copy of `x` to rank `to`, and return at once.

        `x` may be changed afterwards, and all ranks may send before they receive. Each copy stays
        until it is received, and above 128 MiB of them the rank warns. `isend(x, to).wait()` waits
        for a slower receiver instead.

        Args:
            as for `isend`; `to` may be this rank.
        Returns: the message in flight; you need not wait for it.
        Raises: as `isend`.
        """
        return message.begin(self, message.send, x, to, lane)

    def recv(self, x: Any, source: int, lane: int = 0) -> Any:
        """Receive into `x` from rank `source`, and return `x`; for JAX, a new array.

        Arguments and errors as `irecv` and its `wait`.
        """
        transfer = False
        # The mailbox takes the next message at once, which must not overtake an earlier `irecv`.
        if self.mailbox and not self.transport.expected:
            self.guard.admit("irecv")
            try:
                transfer = self.mailbox.receive(x, source, lane)
            except BaseException:
                # A signal handler has raised, but the posted receive still takes the next header.
                # Its array must be taken too, or the next receive would read that as a header.
                if self.mailbox.unfinished:
                    message.continue_receive(self, self.mailbox.unfinished, x, source, lane)
                raise
            if transfer is True:
                return x
        request: Any = message.continue_receive(self, transfer, x, source, lane)
        new = request.wait()
        return x if new is None else new

    def receive(self, x: Any, source: int, lane: int = 0) -> Pending:
        """As `irecv`, but into any dtype and shape with as many bytes as were sent.

        `source` may be this rank.
        """
        return message.begin(self, message.receive, x, source, lane)

    @exclusive
    def barrier(self) -> None:
        """Wait until every rank has called it.

        Raises: RankMismatch, StallError and RankFailed, as `allreduce`.
        """
        # The comparison of calls already waits for every rank.
        self.dispatch.agree(BARRIER)

    # Collectives on Python values.

    @exclusive
    def allgather_object(self, value: T) -> list[T]:
        """Gather a small Python value of every rank on all ranks.

        Args:
            value: any picklable value; less than 2 GiB over all ranks.
        Returns: the ranks' values, in rank order.
        Raises: UsageError (not picklable, too long, or cannot be unpickled here).
        Cost: every rank holds P values. `allreduce_object` and `gather_object` avoid that.
        """
        return objects.allgather(self.dispatch, value)

    @exclusive
    def broadcast_object(self, value: T, root: int = 0) -> T:
        """Copy a Python value from rank `root` to all ranks.

        Args:
            value: on the root, any picklable value, of any size; ignored on the other ranks.
            root: equal on all ranks.
        Returns: a copy of the root's value, also on the root.
        Raises: UsageError (not picklable, on all ranks; cannot be unpickled here), ValueError (root
            is not a rank).
        Cost: one `broadcast` for a pickle of up to 248 bytes, else two.
        """
        return objects.broadcast(self.dispatch, value, root)

    @exclusive
    def gather_object(self, value: T, root: int = 0) -> list[T] | None:
        """Gather a Python value of every rank on rank `root`.

        Args:
            value: any picklable value.
            root: equal on all ranks.
        Returns: on the root, the ranks' values in rank order; None on the other ranks.
        Raises: as `broadcast_object`.
        Cost: a rank receives from at most log2 P ranks, and passes their pickles on.
        """
        return objects.gather(self.dispatch, value, root)

    @exclusive
    def allreduce_object(self, value: T, combine: Callable[[T, T], T]) -> T:
        """Combine a Python value of every rank.

        All ranks get the same result, also of a sum of floats.

        Args:
            value: any picklable value.
            combine: an associative function of two values, equal on all ranks. It gets copies,
                those of the lower ranks first, and makes no calls on this communicator.
        Returns: the combined value. Its rounding depends on the number of ranks, and not on their
            nodes.
        Raises: the error of `combine`, on all ranks; UsageError as `broadcast_object`; TypeError
            (no function).
        Cost: a rank combines at most log2 P times. `max` and `min` of integers, and `operator.and_`
            and `or_` of bools, take one short `allreduce`.

        >>> from hpcai.comm import threads
        >>> threads.run(3, lambda comm: comm.allreduce_object({comm.rank % 2}, set.union))
        [{0, 1}, {0, 1}, {0, 1}]
        """
        return objects.allreduce(self.dispatch, value, combine)

    def on_root(self, work: Callable[[], T], *, slow: bool = False) -> T:
        """Run `work` on rank 0 only, as to read or write a file once. Collective.

        Args:
            work: a function without arguments, with a picklable result. It makes no calls on this
                communicator.
            slow: whether it may take longer than the timeout. It then runs on a thread. Equal on
                all ranks.
        Returns: its result, on all ranks.
        Raises: the error of `work`, on all ranks; HpcaiError on the others if that error cannot be
            pickled.
        """
        if slow:
            # Wait for the work with a heartbeat; `.result` then returns its value, or raises.
            local_work = work if self.rank == 0 else lambda: cast(T, None)
            work = heartbeat.run(self, local_work).result
        # A single rank needs no guard here or below: no other rank waits for its broadcast.
        if self.size > 1:
            self.guard.admit("on_root")  # an error of earlier calls is not sent as that of `work`
        result: Any = None
        if self.rank == 0:
            # The other ranks are already in the broadcast below, and would take a collective within
            # `work` for its result.
            guard = self.guard.closed_for("on_root") if self.size > 1 else contextlib.nullcontext()
            try:
                with guard:
                    result = work()
            except Exception as error:
                # The other ranks wait for a result. Rank 0 raises the original, with its traceback.
                self.broadcast_object(_RootError(pickles.picklable_error(error)))
                raise
        result = self.broadcast_object(result)
        if type(result) is _RootError:
            raise result.error
        return result

    def on_all(self, work: Callable[[], T], *, slow: bool = False) -> T:
        """Run `work` on every rank, and raise on all ranks if it fails on any. Collective.

        Args:
            work: a function without arguments. If it calls collectives, it must fail on all of
                their ranks or on none.
            slow: as for `on_root`; `work` then calls no collectives.
        Returns: this rank's result of `work`.
        Raises: the error of `work`; ranks on which `work` succeeded raise the error of the lowest
            failed rank.

        >>> from hpcai.comm import threads
        >>> threads.run(2, lambda comm: comm.on_all(lambda: comm.rank))
        [0, 1]
        """
        if slow:
            # Wait for the work with a heartbeat; `.result` then returns its value, or raises.
            work = heartbeat.run(self, work).result
        return votes.on_all(self, work)

    def require_same(self, advice: str = "", /, **values: Any) -> None:
        """Check that all ranks have the same values, such as settings or initial parameters.

        Collective.

        Args:
            advice: the end of the error's message.
            values: by their names in that message: numbers, strings, arrays, containers of them, or
                any picklable value. Arrays must have the same bits. The order of a dict or set does
                not count.
        Raises: UsageError, on all ranks, which shows the first value that differs between rank 0
            and another rank.
        Cost: one pass over the values, a broadcast of their digests, and one short `allreduce`.

        >>> from hpcai.comm import threads
        >>> threads.run(2, lambda comm: comm.require_same(n=8 << comm.rank))
        Traceback (most recent call last):
        hpcai.errors.UsageError: n: expected the same on all ranks, got 8 on rank 0 and 16 on rank 1
        """
        same_values.require(self, values, advice)

    @exclusive
    def leave(self) -> None:
        """Declare that this rank calls no more collectives. Collective.

        Raises: RankMismatch if another rank still calls one.
        """
        # As a compared call, this gives a rank that still waits in a collective an error at once,
        # and not at its timeout.
        self.dispatch.agree(CallRecord("leave"))

    def selection(self) -> cost_model.Selection:
        """Return the shape and constants by which "auto" chooses an algorithm over messages.

        The first call is collective.
        """
        if self._selection is None:
            # The runner has agreed on one already, unless the ranks share memory or there is one
            # rank.
            known = None if self._memory or self.size == 1 else self.runner.selection
            self._selection = known or cost_model.agree(self.transport, self.layout)
        return self._selection
