"""The communicator: a group of ranks and its collectives.

Each call is checked here and then handed to an algorithm.

Every collective first compares the calls of the ranks (kind, shape, dtype, operation, root and
algorithm). A difference is an error on all ranks that shows both sides, where plain MPI would hang
or return garbage.
"""

from __future__ import annotations

import contextlib
import threading
import warnings
import weakref
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import lru_cache, partial
from typing import Any, NamedTuple, NoReturn, TypeVar, cast

import numpy as np

from hpcai.comm import (
    checks,
    cost_model,
    descriptors,
    habits,
    message,
    mismatch,
    objects,
    operands,
    patience,
    pickles,
    pipelined,
    plans,
    rooted_calls,
    sameness,
    scalars,
    uneven_calls,
    votes,
)
from hpcai.comm.algorithms import schedule
from hpcai.comm.algorithms.compressed import CompressedCall
from hpcai.comm.background import Background, Deferred, Request, of_this_thread
from hpcai.comm.borrowed import BorrowedRequest, BufferedReceive
from hpcai.comm.executors.native import NativeExecutor
from hpcai.comm.gpu import device
from hpcai.comm.gpu.messages import GpuMessages
from hpcai.comm.guard import CallGuard, exclusive, nested_error
from hpcai.comm.launch import identity
from hpcai.comm.levels import Levels, split_levels
from hpcai.comm.plan_cache import PlanCache
from hpcai.comm.protocols import Pending, Transport
from hpcai.comm.runner import NOTHING, Runner
from hpcai.comm.transport import splitting
from hpcai.comm.transport.mpi import handles, ulfm
from hpcai.comm.transport.mpi.transport import MpiTransport
from hpcai.comm.transport.shared_memory import node, staging
from hpcai.comm.transport.threads import ThreadTransport
from hpcai.comm.watchdog import stacks, timeouts
from hpcai.core import eager
from hpcai.core.environment import ALGORITHMS, host_algorithm
from hpcai.core.xp import FOLD_CODES, Array, gpu_of, namespace
from hpcai.errors import HpcaiError, LaunchError, RankFailed, RankMismatch, StallError, UsageError
from hpcai.ops import foreign

T = TypeVar("T")


BARRIER_KEY = checks.key(0, "barrier", None, "", 0, "auto", None)
"""The key of a barrier inside a call."""

COPIED_BYTES = 1 << 16
"""Below this size, copying an array to use the fast path is cheaper than the checked path."""


_chunk_slice = lru_cache(maxsize=256)(schedule.split)
"""`schedule.split` with a cache, which takes a third of the time."""


def _no_fast_path(kind: str, x: Any, op: str, root: int) -> int:
    """Stand in for the fast path where the Python executor runs."""
    return node.NOT_HERE


eager.methods()(Background)
eager.methods()(Request)


class _RootError(NamedTuple):
    """What rank 0 sends in place of the result of its work."""

    error: Exception


def _require_file_descriptors(transport: Transport, is_world: bool) -> None:
    """Raise LaunchError on all ranks if any rank is about to run out of file descriptors."""
    local_shortage = descriptors.shortage(transport.ranks[transport.rank])
    shortage = votes.first(transport, local_shortage)
    if shortage:
        error = LaunchError(shortage)
        error.everywhere = is_world
        raise error


@habits.advises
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
    ...     return comm.allreduce(x).tolist()
    >>> threads.run(2, program)
    [[3.0, 3.0, 3.0], [3.0, 3.0, 3.0]]
    """

    def __init__(
        self, transport: Transport, parent: Communicator | None = None, number: int | None = None
    ):
        """Make a communicator on a transport. Collective.

        Args:
            transport: moves the bytes between its ranks.
            parent: the communicator from which this one is split.
            number: identifies this one among the children of `parent`. Default: its split count.
        """
        self.transport = transport
        self.rank = transport.rank
        self.size = transport.size
        self._calls = 0
        self._splits = 0
        self.plans = PlanCache()
        self._memory: node.Node | None = None
        self._runner: Runner | None = None
        self._native: Any = None  # the kernels' object with the fast path
        self.path: tuple[int, ...] = ()
        self.family: weakref.WeakSet[Communicator]  # all communicators split from the same world
        if parent is None:
            self.family = weakref.WeakSet()
        else:
            child_number = parent._splits if number is None else number
            self.path = (*parent.path, child_number, transport.ranks[0])
            self.family = parent.family
        self.family.add(self)
        if self.size > 1:
            _require_file_descriptors(transport, is_world=parent is None)
        self.layout = splitting.find_layout(transport)
        if len(self.layout.nodes) == 1:
            self._memory = node.attach(transport)
        if self._memory is not None:
            self._native = self._memory.native
        elif self.size > 1:
            self._native = self.runner.executor.native
        owner = None if parent is None else parent.guard.owner
        ranks_are_threads = isinstance(transport, ThreadTransport)
        self.guard: CallGuard = CallGuard(self._native, owner, ranks_are_threads)
        self._messages: list[message.Message] = []
        self.gpu_messages = GpuMessages(transport, self.layout)
        self._divisors = {"mean": transport.size}
        self._node: Communicator | None = None
        self._levels: Levels | None = None
        self._selection: cost_model.Selection | None = None
        self._device: device.Device | None = None
        self._mpi: Any = None
        self._mixes_gpu_and_host = False  # some ranks pass GPU arrays, and others host arrays
        self._preferred = host_algorithm()
        self._fast_path = _no_fast_path if self._native is None else self._native.try_fast_path

    def __repr__(self) -> str:
        # Programs print this text, so it keeps the released word for a transport.
        wire = type(self.transport).__name__.replace("Transport", "Wire")
        return f"Communicator(rank={self.rank}, size={self.size}, wire={wire})"

    @property
    def runner(self) -> Runner:
        """Internal: runs the collectives that need messages.

        Ranks that share memory create it only when a call asks for such an algorithm by name.
        """
        if self._runner is None:
            self._runner = Runner(self.transport, self.layout, self._memory, self.plans)
        return self._runner

    # Groups and memory.

    @property
    def mpi(self) -> Any:
        """The mpi4py communicator of these ranks, for the program's own MPI calls.

        Those calls never interfere with hpcai's messages. It is the communicator that was passed to
        `hpcai.init`, MPI_COMM_WORLD after `hpcai.init()`, or that of the program's ranks. On a
        communicator from `split` or `group` the first use is collective, and the program may free
        the result.

        Raises: UsageError if the ranks are threads, or if the job encrypts.
        """
        if not isinstance(self.transport, MpiTransport):
            raise UsageError(
                "comm.mpi expected ranks that are MPI processes, got threads; use hpcai.init()"
            )
        if self.transport.route is not None:
            raise identity.refusal(
                "comm.mpi",
                "use the communicator's own calls, or take mpi4py's MPI.COMM_WORLD yourself",
            )
        if self._mpi is None:
            self._mpi = self._duplicate(self.transport)
        self.transport.family.serve_host()
        return self._mpi

    @exclusive
    def _duplicate(self, transport: MpiTransport) -> Any:
        self._agree("mpi")
        return transport.duplicate()

    def split_by_node(self) -> Communicator:
        """Return the communicator of the ranks on this node, the same object at each call.

        The first call is collective.
        """
        return self._node or self._split_by_node()

    @exclusive
    def _split_by_node(self) -> Communicator:
        self._agree("split_by_node")
        self._node = self._split(self.layout.node_of(self.rank), self.rank)
        assert self._node is not None
        return self._node

    def levels(self) -> Levels | None:
        """Return this rank's node and rail as communicators; None if there is only one level.

        The first call is collective.
        """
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
        self._agree("split", problem=problem)
        color = None if color is None else int(color)
        key = self.rank if key is None else int(key)
        return self._split(color, key)

    def _split(self, color: int | None, key: int) -> Communicator | None:
        self._splits += 1
        transport = self.transport.split(color, key)
        return None if transport is None else Communicator(transport, self)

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
        template = None
        if problem is None:
            template = np.broadcast_to(np.empty((), dtype), shape)  # allocates nothing
            if xp is not np:
                on_gpu = device.symmetric_empty(self, xp, template.shape, dtype)
                if on_gpu is not None:
                    return on_gpu
        self._agree("symmetric_empty", template, problem=problem)
        memory = self._memory if self._runner is None else self._runner.memory
        shared = None if memory is None else memory.empty(shape, dtype)
        if shared is None or xp is not np:
            return xp.empty(shape, dtype)
        return shared

    def adopt(self, x: Array) -> Array:
        """Return a *symmetric* copy of `x`, to use in its place if it is reduced repeatedly.

        Collective: every rank passes an array of the same shape and dtype. `x` itself is unchanged
        and may be dropped. As with `symmetric_empty` the copy is an ordinary array where the ranks
        do not share memory. It is C-contiguous and in the library of `x`. That of a JAX array or
        of a CUDA tensor is an ordinary copy.

        Raises: TypeError (not an array, or of objects).
        Cost: a barrier and a copy; later collectives on the copy copy nothing.

        >>> from hpcai.comm import threads
        >>> threads.run(2, lambda comm: comm.allreduce(comm.adopt(np.ones(3))).tolist())
        [[2.0, 2.0, 2.0], [2.0, 2.0, 2.0]]
        """
        if foreign.is_foreign(x):
            return operands.like(self.adopt(operands.readable("adopt", x)), x)
        xp = namespace(x)
        if not isinstance(x, xp.ndarray):
            raise TypeError(f"adopt expected a numpy array, got {type(x).__name__}")
        with gpu_of(x):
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
        previous = self._memory.staged
        self._memory.stage(staging.uniform_limits(limit_bytes))
        try:
            yield
        finally:
            self._memory.stage(previous)

    @property
    def notices_ends(self) -> bool:
        """True if a waiting rank detects that the process of another rank has ended."""
        return self._memory is None or self._memory.notices_ends

    def addresses(self, x: Array) -> list[int] | None:
        """Return the address in this process of each rank's part of the symmetric array `x`.

        Returns: None if `x` is not symmetric.
        """
        if foreign.is_foreign(x):
            x = operands.readable("addresses", x)
        if self._memory is None or namespace(x) is not np:
            return None
        return self._memory.addresses(x)

    def parts(self, x: Array) -> list[Array] | None:
        """Return each rank's part of the symmetric array `x`, as arrays of this process.

        Another rank's writes are visible after a later message from that rank, or a later
        collective. These arrays keep the memory in use, as `x` does.

        Returns: None if `x` is not symmetric.
        """
        if foreign.is_foreign(x):
            parts = self.parts(operands.readable("parts", x))
            return parts and [operands.like(part, x) for part in parts]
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
        return self._calls + (self._native.fast_calls if self._native is not None else 0)

    @property
    def waiting_since(self) -> float:
        """The time.monotonic() at which this rank's current wait began; 0 if it is not waiting."""
        return max(part.waiting_since for part in self._waiting_parts())

    @property
    def waited_s(self) -> float:
        """The total seconds that this rank has waited for other ranks to arrive in collectives.

        Only this communicator counts. The first microseconds of a wait do not, nor does the
        transfer of data by messages. The slowest rank waits least.
        """
        return sum(part.waited_s for part in self._waiting_parts())

    def _waiting_parts(self) -> list[Any]:
        """Return the objects that time this rank's waits: transport, shared memory and runner."""
        node_native = self._memory and self._memory.native
        return [part for part in (self.transport, node_native, self._runner) if part is not None]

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
        seconds = timeouts.set_timeout(seconds)
        for comm in self.family:
            comm.limit_waits(seconds)

    def limit_waits(self, seconds: float) -> None:
        """Set the timeout of this communicator only."""
        self.transport.timeout_s = seconds
        if self._memory is not None:
            self._memory.native.timeout_s = seconds
        if self._runner is not None:
            self._runner.limit_waits(seconds)

    # Collectives on arrays.

    def allreduce(self, x: T, op: Any = "sum", *, out: Any = None, algorithm: str = "auto") -> T:
        """Reduce `x` over all ranks, in place.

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
            out: an array of the shape and dtype of `x`, for the result. `x` is then only read.
            algorithm: "node" (shared memory), "hierarchical" (shared memory on each node, a ring
                between them), "halving_doubling" (the same with log2 N rounds between N nodes),
                "ring" (messages through all ranks), "mpi" for the library's own MPI_Allreduce,
                "nccl" for NVIDIA's library; "auto" is $HPCAI_ALGORITHM if set, else "node" where
                the ranks share memory, else chosen from the layout, the size and the tuning file.
        Returns: `x`, or `out`. For a number or an array of JAX, which cannot change, a new one.
        Raises: TypeError (no plain numpy array, or a dtype that is not listed), ValueError
            (elements overlap, read-only, unknown op or algorithm), RankMismatch (ranks disagree),
            StallError (a rank missed the timeout), RankFailed (a rank ended).
        Cost: node: P reads and P writes of every element in all for symmetric arrays, 3 + P passes
            through the cache for others, 1 barrier for short messages, else 2. Between N nodes:
            2(N-1)/N n elements leave each node.
        """
        if out is not None:
            x = self._copy_to_out("allreduce", out, x)
        if algorithm != "auto" or self._preferred != "auto":
            if algorithm == "auto":
                algorithm = self._preferred
            return self._collective("allreduce", x, op, 0, algorithm)
        # `_collective` is inlined: one more Python call would add a sixth to a short all-reduce.
        try:
            status = self._fast_path("allreduce", x, op, 0)
        except BaseException as error:
            self._note_interruption(error)
            raise
        if status:
            is_vector = isinstance(x, np.ndarray) and x.ndim == 1
            if is_vector and out is None and checks.needs_c_order("allreduce", x):
                self._refuse("allreduce", ValueError(checks.STRIDED_VECTOR))  # programs catch it
            return self._leave_fast_path(status, "allreduce", x, op, 0)
        return x

    def iallreduce(self, x: Array, op: Any = "sum", *, algorithm: str = "auto") -> Request:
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
        if type(x) is not np.ndarray and (borrowed := foreign.borrow(x)):
            request = self.iallreduce(borrowed.view, op, algorithm=algorithm)
            return cast(Request, BorrowedRequest(request, borrowed))
        executor = of_this_thread() if self.transport.serves_threads() else Deferred()
        reduce = partial(self.allreduce, algorithm=algorithm)
        if checks.needs_c_order("allreduce", x):
            reduce = partial(reduce, out=x)  # which may be a strided vector
        return Request(executor, reduce, x, op)

    @exclusive
    def compressed_mean(
        self, call: CompressedCall, runs: Sequence[Array], residual: Array | None, key: int = 0
    ) -> float:
        """Internal: replace a bucket by its mean, which travels in a wire format.

        Args:
            call: describes the bucket; equal on all ranks.
            runs: an f32 array for each of its runs. No two overlap.
            residual: of error feedback, or None. A rank uses it only where it encodes.
            key: of stochastic rounding; 32 bits, which should differ between ranks and calls.
        Returns: the seconds for which this rank has coded; 0 on a GPU.
        """
        kind = checks.COMPRESSED
        x = runs[0]
        if problem := checks.bucket_problem(call, runs, residual):
            self._agree(kind, problem=problem)  # raises on all ranks
        if namespace(x) is not np:
            device.compressed_mean(self, call, runs, residual, key)
            return 0.0
        self._calls += 1
        compared = checks.key(
            self.rank, kind, x, "", call.description, "auto", None, self.guard.thread
        )
        coded_before_s = self.runner.executor.coding_s
        while status := self.runner.run_compressed(compared, call, (residual, *runs), key):
            # It returns only if other ranks passed GPU arrays. They retry through host memory.
            self._handle_failure(status, kind, x, "", call.description, "auto", None)
        return self.runner.executor.coding_s - coded_before_s

    def reduce_scatter(
        self, x: Array, op: Any = "sum", *, out: Any = None, algorithm: str = "auto"
    ) -> Array:
        """Reduce `x` over all ranks and keep only this rank's chunk.

        The rest of `x` is undefined afterwards.

        Args:
            x, op: as for `allreduce`.
            out: an array with as many elements as the chunk, which is written and returned. `x` is
                then only read.
            algorithm: "auto", "node" or "ring".
        Returns: the view `x.reshape(-1)[comm.chunk(x.size)]`. With several axes that are not in C
            order it is a copy, which is read-only in numpy, and comes with a warning in PyTorch.
            Such an array on a GPU needs `out`.
        Raises: as `allreduce`.
        Cost: half of `allreduce`.
        """
        if out is not None:
            return self._reduce_scatter_to_out(out, x, op, algorithm)
        if type(x) is not np.ndarray and (borrowed := foreign.borrow(x)):
            with borrowed.using() as view:
                if not foreign.is_torch(x):
                    return self.reduce_scatter(view, op, algorithm=algorithm)
                self._collective("reduce_scatter", view, op, 0, algorithm)
        else:
            x = view = self._collective("reduce_scatter", x, op, 0, algorithm)
        own_slice = _chunk_slice(view.size, self.size, self.rank)
        axes = view.ndim
        if axes == 1:
            return x[own_slice]
        if axes == 0 and self.size > 1:
            x = self.broadcast(x, self.size - 1)  # completes the sum, which `allgather` will not
            operands.warn(
                "reduce_scatter got a value without axes, which allgather does not change in "
                "place; pass x.reshape(1) to both"
            )
        chunk = x.reshape(-1)[own_slice]
        if not hasattr(view, "flags") or view.flags.c_contiguous:  # JAX has none
            return chunk
        if isinstance(chunk, np.ndarray):
            # a change of the copy would never reach `allgather`
            chunk.flags.writeable = False
        else:
            operands.warn(
                "reduce_scatter returns a copy of the chunk, since x is not in C order, so changes "
                "of it will not reach allgather(x); pass out=, or first write x = x.flatten()"
            )
        return chunk

    def _reduce_scatter_to_out(self, out: T, x: Any, op: Any, algorithm: str) -> T:
        """Run `reduce_scatter` with `out`, in the cheapest way that the arrays allow."""
        target: Any = out
        # A short numpy vector is copied, so that it can take the fast path.
        if (
            type(x) is type(target) is np.ndarray
            and x.ndim == 1
            and x.nbytes < COPIED_BYTES
            and target.flags.writeable
        ):
            chunk = _chunk_slice(x.size, self.size, self.rank)
            if target.shape == (chunk.stop - chunk.start,) and target.dtype == x.dtype:
                target[...] = self._collective("reduce_scatter", x.copy(), op, 0, algorithm)[chunk]
                return out

        try:
            source = operands.readable("reduce_scatter", x)
            chunk = _chunk_slice(source.size, self.size, self.rank)
            shape = operands.chunk_shape(out, source, chunk)
        except operands.PROBLEMS as problem:
            self._refuse("reduce_scatter", problem)

        is_sum_or_mean = type(op) is str and op in ("sum", "mean")
        is_plain = algorithm == "auto" and is_sum_or_mean and source.dtype in FOLD_CODES
        if is_plain and operands.is_plain_pair(out, source):
            self._reduce_scatter_into(target, source, op)
            return out

        with gpu_of(source):
            copy = source.copy()
        operands.release(x)
        reduced = self.reduce_scatter(copy, op, algorithm=algorithm)
        operands.store(out, reduced.reshape(shape))
        return out

    def _reduce_scatter_into(self, out: Array, x: Array, op: str) -> None:
        """As `reduce_scatter`, but write this rank's chunk to `out` and only read `x`.

        The caller checks the arrays.

        Args:
            out: flat array of the chunk's length and dtype, which does not overlap `x`.
            x: flat numpy array of a dtype that the kernels fold.
        """
        is_integer_mean = op == "mean" and x.dtype.kind in "iu"  # its sum may overflow
        if self._memory is None or x.nbytes < COPIED_BYTES or is_integer_mean:
            out[:] = self.reduce_scatter(x.copy(), op)
        else:
            self._reduce_scatter_in_memory(out, x, op)

    def _reduce_scatter_in_memory(self, out: Array, x: Array, op: str) -> None:
        """Reduce-scatter in shared memory, reading `x` and writing this rank's chunk to `out`."""
        self.guard.enter("reduce_scatter")
        try:
            self._run("reduce_scatter", x, x, op, 0, "auto", out.ctypes.data)
        except BaseException as error:
            self.guard.failed(error)
            raise
        finally:
            self.guard.leave()

    def allgather(self, x: Array, out: Any = None, *, algorithm: str = "auto") -> Array:
        """Gather all ranks' chunks of `x`, in place.

        Each rank has written its own chunk, `x.reshape(-1)[comm.chunk(x.size)]`. After
        `reduce_scatter` this completes an allreduce. Row r of a (size, k) array is rank r's chunk,
        also in Fortran order, which costs a copy; to gather the columns of such an array, pass
        `x.T`.

        Args:
            x: array of any dtype without Python objects; equal shape and dtype on all
                ranks.
            out: the full array, with `size` times the elements of `x`. Then `x` is only
                this rank's part.
            algorithm: "auto", "node" or "ring".
        Returns: `x`, or `out`. For a number, the list of all ranks' numbers. An array without axes
            is only read, and gives a new array of all ranks' values.
        Raises: as `allreduce`.
        Cost: between N nodes, n(N-1)/N elements leave each node.
        """
        if out is not None:
            x = self._copy_to_chunk(out, x)
        elif getattr(x, "ndim", 1) == 0 and not scalars.is_number(x):
            return self._allgather_value(x, algorithm)
        if algorithm != "auto":
            return self._checked_collective("allgather", x, "", 0, algorithm)
        try:  # `_collective` is inlined, as in `allreduce`
            status = self._fast_path("allgather", x, "", 0)
        except BaseException as error:
            self._note_interruption(error)
            raise
        return self._leave_fast_path(status, "allgather", x, "", 0) if status else x

    def _allgather_value(self, x: Any, algorithm: str) -> Any:
        """Return all ranks' values of an array without axes, in its library."""
        try:
            values = operands.on_host("allgather", x).repeat(self.size)
        except operands.PROBLEMS as problem:
            self._refuse("allgather", problem)
        return operands.like(self.allgather(values, algorithm=algorithm), x)

    def allgather_each(self, arrays: Iterable[Array]) -> Iterator[Array]:
        """Run `allgather` on several arrays in turn.

        Args:
            arrays: yields arrays in which this rank has written its chunk. Their number, shapes
                and dtypes are equal on all ranks. Array i + 2 may reuse the memory of array i.
        Returns: an iterator over the gathered arrays, in order; it yields array i after taking
            array i + 1.
        Raises: as `allgather`.
        """
        yield from pipelined.allgather_in_turn(self, arrays)

    def exchange_each(
        self, arrays: Iterable[Array], own: Callable[[Array], Array]
    ) -> Iterator[Array]:
        """For each array in turn: `alltoall`, apply `own` to the received rows, and `allgather`.

        Args:
            arrays: yields arrays as for `alltoall`. Their number, shapes and dtypes are equal on
                all ranks. Array i + 2 may reuse the memory of array i.
            own: takes the rows that this rank received, in an array like the sent array, valid
                until its next call. It returns an array in which this rank has written its chunk,
                as for `allgather`; call i + 2 may reuse the array of call i.
        Returns: an iterator over the gathered arrays, in order.
        Raises: as `allgather`.
        """
        yield from pipelined.exchange_in_turn(self, arrays, own)

    def broadcast(self, x: T, root: int = 0, *, out: Any = None, algorithm: str = "auto") -> T:
        """Copy `x` from rank `root` to all ranks, in place.

        Args:
            x: array of any dtype without Python objects; equal shape and dtype on all
                ranks. Or a number on all ranks.
            root: the rank whose values are copied; equal on all ranks.
            out: as for `allreduce`.
            algorithm: "auto", "node" or "ring".
        Returns: as `allreduce`.
        Raises: as `allreduce`; ValueError (root is not a rank).
        Cost: between nodes, at most 2n elements leave a node.
        """
        if out is not None:
            x = self._copy_to_out("broadcast", out, x)
        return self._collective("broadcast", x, "", root, algorithm)

    def alltoall(self, x: Array, out: Any = None) -> Array:
        """Send row r of `x` to rank r and replace it by the row that rank r sends here, in place.

        Args:
            x: array (size, ...) of any dtype without Python objects; equal shape and
                dtype on all ranks.
            out: as for `allreduce`.
        Returns: as `allreduce`.
        Raises: as `allreduce`; ValueError (not one row per rank).
        Cost: x.nbytes (P-1)/P moved per rank; between nodes, one message from each other node.
        """
        if out is not None:
            x = self._copy_to_out("alltoall", out, x)
        return self._collective("alltoall", x, "", 0, "auto")

    def reduce(self, x: T, op: Any = "sum", root: int = 0, *, out: Any = None) -> T | None:
        """Reduce `x` over all ranks, for rank `root` only. `x` is only read.

        Args:
            x, op: as for `allreduce`; an array may have any strides.
            root: the rank that gets the result; equal on all ranks.
            out: on the root, an array of the shape and dtype of `x` for the result, which may be
                `x`; ignored elsewhere.
        Returns: on the root `out`, a new array in the library of `x`, or a number; None on the
            other ranks.
        Raises: as `allreduce`; ValueError (root is not a rank, `out` does not fit).
        Cost: between N nodes, n elements leave each node, along a tree of depth log2 N.

        >>> from hpcai.comm import threads
        >>> threads.run(2, lambda comm: comm.reduce(np.arange(3), root=1))
        [None, array([0, 2, 4])]
        """
        if type(x) is not np.ndarray and out is None and scalars.is_number(x):
            if problem := checks.root_problem("reduce", root, self.size):
                self._refuse("reduce", problem)
            total = self._on_number("reduce", x, op, int(root))
            return cast(T, total) if self.rank == root else None
        result: T | None = self._guarded("reduce", rooted_calls.reduce, x, op, root, out)
        return result

    def gather(self, x: Any, root: int = 0, *, out: Any = None) -> Any:
        """Stack all ranks' `x` on rank `root`. `x` is only read.

        Args:
            x: array of any strides and any dtype without Python objects; equal shape and dtype on
                all ranks. Or a number.
            root: the rank that gets the result; equal on all ranks.
            out: on the root, an array (size, *x.shape) for the result; ignored elsewhere.
        Returns: on the root `out`, a new array in the library of `x`, or a list of numbers; None on
            the other ranks.
        Raises: as `reduce`.
        Cost: the root receives one message from each node, or fewer if they would be short.
        """
        if type(x) is not np.ndarray and out is None and scalars.is_number(x):
            return self.gather_object(x, root)
        return self._guarded("gather", rooted_calls.gather, x, root, out)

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
        return self._guarded("scatter", rooted_calls.scatter, x, root, out)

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
        return self._guarded("allgatherv", uneven_calls.allgatherv, x, out, return_counts)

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
        return self._guarded("alltoallv", uneven_calls.alltoallv, x, counts, out, return_counts)

    def _guarded(self, kind: str, call: Callable[..., Any], *arguments: Any) -> Any:
        """Return `call(self, *arguments)`, as `exclusive` would, but under the name `kind`."""
        if self.size == 1:
            return call(self, *arguments)
        guard = self.guard
        guard.enter(kind)
        try:
            return call(self, *arguments)
        except BaseException as error:
            guard.failed(error)
            raise
        finally:
            guard.leave()

    def isend(self, x: Array, to: int, lane: int = 0) -> Pending:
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
        return self._start_message(message.isend, x, to, lane)

    def irecv(self, x: Array, source: int, lane: int = 0) -> Pending:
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
        return self._start_message(message.irecv, x, source, lane)

    def send(self, x: Array, to: int, lane: int = 0) -> Pending:
        """Send a copy of `x` to rank `to`, and return at once.

        `x` may be changed afterwards, and all ranks may send before they receive.

        Args:
            as for `isend`; `to` may be this rank.
        Returns: the message in flight; you need not wait for it.
        Raises: as `isend`.
        """
        return self._start_message(message.send, x, to, lane)

    def recv(self, x: Array, source: int, lane: int = 0) -> Array:
        """Receive into `x` from rank `source`, and return `x`; for JAX, a new array.

        Arguments and errors as `irecv` and its `wait`.
        """
        request: Any = self.irecv(x, source, lane)
        new = request.wait()
        return x if new is None else new

    def receive(self, x: Array, source: int, lane: int = 0) -> Pending:
        """As `irecv`, but into any dtype and shape with as many bytes as were sent.

        `source` may be this rank.
        """
        return self._start_message(message.receive, x, source, lane)

    def _start_message(
        self, start: Callable[..., message.Message], x: Array, peer: int, lane: int
    ) -> Pending:
        """Start a message, and keep it until it ends: nothing else may keep its array alive."""
        if type(x) is not np.ndarray:
            is_receive = start in (message.irecv, message.receive)
            if not is_receive:
                x = operands.detached(start.__name__, x)
            borrowed = foreign.borrow(x, writable=is_receive)
            if borrowed:
                on_view = self._start_message(start, borrowed.view, peer, lane)
                if not is_receive:
                    # a copy may be queued, and the caller may drop the array
                    borrowed.give_back()
                return BorrowedRequest(on_view, borrowed)
            if foreign.is_jax(x):
                copy = operands.readable(start.__name__, x).copy()
                on_copy = self._start_message(start, copy, peer, lane)
                if is_receive:
                    return BufferedReceive(on_copy, partial(operands.like, copy, x))
                return on_copy
        self.guard.admit(start.__name__)
        message.drop_ended(self._messages)
        if type(x) is np.ndarray:
            started = start(self, x, peer, lane)
        else:
            with gpu_of(x):
                started = start(self, x, peer, lane)
        self._messages.append(started)
        return started

    @exclusive
    def barrier(self) -> None:
        """Wait until every rank has called it.

        Raises: RankMismatch, StallError and RankFailed, as `allreduce`.
        """
        self._agree("barrier")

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
        raw = b""
        try:
            raw = pickles.pickled(value, "allgather_object")
        except UsageError as problem:
            self._agree("allgather_object", problem=problem)  # raises on all ranks
        return objects.allgather(self.transport, self._collective_of("allgather_object"), raw)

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
        collective = self._collective_of("broadcast_object", root)
        return self._unless_failed(objects.broadcast(self.transport, collective, value, int(root)))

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
        collective = self._collective_of("gather_object", root)
        return self._unless_failed(objects.gather(self.transport, collective, value, int(root)))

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
        if not callable(combine):
            problem = TypeError(
                f"allreduce_object expected a function of two values, such as max, got {combine!r}"
            )
            self._agree("allreduce_object", problem=problem)  # raises on all ranks
        collective = self._collective_of("allreduce_object")
        return self._unless_failed(objects.allreduce(self.transport, collective, value, combine))

    def _collective_of(self, call: str, root: int = 0) -> objects.Collective:
        """Begin a call on Python values, and return the function that runs its array collectives.

        This checks the root and counts the call.
        """
        if problem := checks.root_problem(call, root, self.size):
            self._agree(call, problem=problem)  # raises on all ranks
        self._calls += 1
        return partial(self._run_part, call, int(root))

    def _run_part(
        self,
        call: str,
        call_root: int,
        kind: str,
        x: Array,
        op: str = "",
        root: int = 0,
        opens: bool = False,
    ) -> None:
        """Run one array collective of a call on Python values (objects.Collective).

        Args:
            call, call_root: the name and root of the call on Python values.
            kind, x, op, root: of the array collective.
            opens: whether it is the call's first collective, which compares `call` across ranks.
        """
        if self.size == 1:
            return
        if opens:
            key = checks.key(self.rank, call, None, "", call_root, "auto", None, self.guard.thread)
        else:
            key = checks.key(self.rank, kind, x, op, root, "auto", None, self.guard.thread)
        status = self._execute(key, kind, x, op, root, "auto")
        if status != node.DONE:
            self._handle_failure(status, call, None, "", call_root, "auto", None)

    def _unless_failed(self, result: Any) -> Any:
        """Return the result of a call on Python values, or raise the error that replaced it."""
        if type(result) is pickles.Failure:
            self.guard.mark_collective_error(result.error)
            raise result.error
        return result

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
            work = patience.run(self, local_work).result
        if self.size > 1:
            self.guard.admit("on_root")  # an error of earlier calls is not sent as that of `work`
        result: Any = None
        if self.rank == 0:
            guard = self.guard.closed_for("on_root") if self.size > 1 else contextlib.nullcontext()
            try:
                with guard:
                    result = work()
            except Exception as error:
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
            work = patience.run(self, work).result
        # Every rank takes part in one vote, by which the others learn of an error.
        try:
            result = work()
        except (HpcaiError, OSError) as error:
            votes.first(self, pickles.picklable_error(error))
            raise
        except Exception as error:
            # a bug may have ended `work` between its collectives
            with contextlib.suppress(RankMismatch, UsageError):
                votes.first(self, pickles.error_of_rank(error, self.rank))
            raise
        failure = votes.first(self, None)
        if failure is not None:
            raise failure
        return result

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
        sameness.require(self, values, advice)

    @exclusive
    def leave(self) -> None:
        """Declare that this rank calls no more collectives. Collective.

        Raises: RankMismatch if another rank still calls one.
        """
        self._agree("leave")

    def _leave_after_interruption(self) -> bool:
        """If a signal handler interrupted a shared-memory call, wait for all programs to end.

        The call may have been on any rank. The wait uses messages. It lets the handlers finish
        their checkpoints, and the job end with the program's exit code.

        Returns: whether there was such an interruption and all ranks have ended.
        """
        if self._memory is None:
            return False
        _, reason = self._memory.native.first_to_leave()
        if reason != node.INTERRUPTED:
            return False
        self.limit_waits(timeouts.timeout_s())
        with contextlib.suppress(StallError, RankFailed):
            return self.transport.agree(BARRIER_KEY)
        return False

    # Checks, and the dispatch to an algorithm.

    def _copy_to_out(self, kind: str, out: Any, x: Any) -> Any:
        """Copy the input to `out`, and return that."""
        if (
            type(x) is type(out) is np.ndarray
            and x.shape == out.shape
            and x.dtype == out.dtype
            and out.flags.writeable
        ):
            out[...] = x
            return out
        try:
            operands.copy_to_out(kind, out, x)
        except operands.PROBLEMS as problem:
            self._refuse(kind, problem)
        return out

    def _copy_to_chunk(self, out: Any, x: Any) -> Any:
        """Copy the input of an all-gather to this rank's chunk of `out`, and return `out`."""
        is_plain = type(x) is type(out) is np.ndarray and x.dtype == out.dtype and out.flags.carray
        if is_plain and out.shape == (self.size, *x.shape):
            out[self.rank] = x
            return out
        try:
            operands.copy_to_chunk(out, x, self.rank, self.size)
        except operands.PROBLEMS as problem:
            self._refuse("allgather", problem)
        return out

    def _refuse(self, kind: str, problem: Exception) -> NoReturn:
        """Raise this rank's problem with the arguments of a call that has not begun.

        The other ranks raise RankMismatch.
        """
        self._guarded(kind, partial(Communicator._agree, problem=problem), kind)
        raise problem

    def _collective(self, kind: str, x: T, op: str, root: int, algorithm: str) -> T:
        """Run a collective by one native call if the fast path takes it, else with all checks."""
        if algorithm != "auto":
            return self._checked_collective(kind, x, op, root, algorithm)
        try:
            status = self._fast_path(kind, x, op, root)
        except BaseException as error:
            self._note_interruption(error)
            raise
        if status:
            return self._leave_fast_path(status, kind, x, op, root)
        return x

    def _note_interruption(self, error: BaseException) -> None:
        """Close the guard if a signal handler raised `error` inside the fast path, not after it."""
        if self._native is not None and self._native.interrupted:
            self.guard.failed(error)

    def _leave_fast_path(self, status: int, kind: str, x: T, op: str, root: int) -> T:
        """Handle a call that the fast path did not complete: raise, or run it with all checks."""
        if status != node.NOT_HERE:
            self._handle_failure(status, kind, cast(Array, x), op, root, "auto", None)
        return self._checked_collective(kind, x, op, root, "auto")

    def _checked_collective(self, kind: str, x: T, op: str, root: int, algorithm: str) -> T:
        """Run the collective on a number or on an array of any library, and return the result."""
        result: Any = x
        if type(x) is np.ndarray:
            self._on_array(kind, result, op, root, algorithm)
        elif kind in ("allreduce", "broadcast", "allgather") and scalars.is_number(x):
            result = self._on_number(kind, x, op, root, algorithm)
        elif foreign.is_jax(x):
            try:
                copy = operands.readable(kind, x).copy()
            except TypeError as problem:
                self._refuse(kind, problem)
            result = operands.like(self._collective(kind, copy, op, root, algorithm), x)
        elif borrowed := foreign.borrow(x):
            with borrowed.using() as view:
                self._collective(kind, view, op, root, algorithm)
        else:
            with gpu_of(x):
                self._on_array(kind, result, op, root, algorithm)
        return cast(T, result)

    def _on_number(self, kind: str, x: Any, op: Any, root: int, algorithm: str = "auto") -> Any:
        """Run a collective on a number. The algorithm is validated, but has no effect.

        All ranks get the result of a reduction.
        """
        if algorithm not in ALGORITHMS:
            known = ", ".join(ALGORITHMS)
            unknown = ValueError(f"{kind}: unknown algorithm {algorithm!r}; there are {known}")
            self._refuse(kind, unknown)
        if kind == "broadcast":
            return self.broadcast_object(x, root)
        if kind == "allgather":
            return self.allgather_object(x)
        if type(op) is not str:
            op = handles.operation(op, None) or op
        if problem := checks.op_problem(kind, op) or scalars.problem(kind, x, op):
            self._refuse(kind, problem)
        slots = scalars.to_slots(x, op, self.size)
        self._guarded(kind, Communicator._reduce_slots, kind, slots, op, root)
        result = scalars.from_slots(slots, x, op, self.size)
        if result is None:
            return scalars.combine(self.allreduce_object, x, op, self.size)
        return result

    def _reduce_slots(self, kind: str, slots: Array, op: str, root: int) -> None:
        """All-reduce the array that encodes a number (scalars.py), in place."""
        key = ("number", kind, op, root, self.guard.thread)
        plan = self.plans.get(key)
        if plan is None:
            build = plans.in_place(schedule.Call("allreduce", slots.size, slots.itemsize))
            signature = plans.Signature(kind, op=op, root=root)
            folds = (slots.dtype, scalars.fold_of(op))
            plan = plans.make(self, signature, plans.HEADER, build, folds=folds)
            self.plans.keep(key, plan)
        self._calls += 1
        plans.run(self, plan, slots, NOTHING)

    def _on_array(self, kind: str, x: Array, op: str, root: int, algorithm: str) -> None:
        """Check the arguments, compare the call with the other ranks', and run it in place."""
        if type(op) is not str:
            op_name = handles.operation(op, x)  # of an mpi4py operation
            if op_name:
                self._collective(kind, x, op_name, root, algorithm)
                return
        if checks.needs_c_order(kind, x) and not checks.chunk_problem(kind, x):
            in_c_order = x.copy()
            self._collective(kind, in_c_order, op, root, algorithm)
            x[...] = in_c_order
            return
        if self.size > 1:
            self.guard.enter(kind)
        try:
            xp = namespace(x)
            on_gpu = xp is not np
            in_memory = self._memory is not None
            problem = (
                checks.chunk_problem(kind, x)
                or checks.array_problem(kind, x, op)
                or checks.rows_problem(kind, x, self.size)
                or checks.choice_problem(kind, root, algorithm, self.transport, in_memory, on_gpu)
            )
            if problem is not None:
                self._agree(kind, x, op, root, problem, algorithm)  # raises the problem
                return
            if self.size == 1 and op in checks.LOGICAL:
                x[...] = x != 0
            if on_gpu:
                device.collective(self, xp, kind, x, op, root, algorithm)
                return
            if self.size == 1:
                self._agree(kind, x, op, root, None, algorithm)
                return
            # Narrower integers are widened by `reducible_copy`.
            may_overflow = op == "mean" and x.dtype.kind in "iu" and x.itemsize >= 4
            if may_overflow and self._mean_of_large_integers(kind, x, root, algorithm):
                return
            flat = checks.flat(x)
            reducible = checks.reducible_copy(flat, op)
            self._run(kind, x, reducible, op, root, algorithm)
            if reducible is not flat:
                flat[...] = reducible
        except BaseException as error:
            if self.size > 1:
                self.guard.failed(error)
            raise
        finally:
            if self.size > 1:
                self.guard.leave()

    def _mean_of_large_integers(self, kind: str, x: Array, root: int, algorithm: str) -> bool:
        """Take the mean by quotients and remainders if the plain sum may overflow on any rank.

        Returns: whether it did; otherwise `x` is unchanged.
        """
        self._agree(kind, x, "mean", root, None, algorithm)
        with self.guard.nested():
            may_overflow = np.array([checks.may_overflow(x, self.size)], np.int32)
            if not self.allreduce(may_overflow, "max")[0]:
                return False
            sum_up = partial(self._collective, kind, op="sum", root=root, algorithm=algorithm)
            checks.integer_mean_into(checks.flat(x), self.size, sum_up)
            return True

    def _meet(self, kind: str) -> None:
        """Run a host barrier of this node's ranks, inside a call that they have compared."""
        memory = self._memory or self.runner.memory
        assert memory is not None
        status = memory.native.agree(BARRIER_KEY)
        if status == node.DONE:
            return
        if self._memory is None:
            memory.raise_failure(status, kind)
        self._handle_failure(status, kind, None, "", 0, "auto", None)

    def _run(
        self, kind: str, x: Array, flat: Array, op: str, root: int, algorithm: str, out: int = 0
    ) -> None:
        """Compare the call with the other ranks' calls, and run it on `flat`, the elements of `x`.

        out: the address for the result of a reduce-scatter in shared memory; 0 for in place.
        """
        self._calls += 1
        key = checks.key(self.rank, kind, x, op, root, algorithm, None, self.guard.thread)
        status = self._execute(key, kind, flat, op, root, algorithm, out)
        if status != node.DONE:
            self._handle_failure(status, kind, x, op, root, algorithm, None)
            # It has not raised, so other ranks passed GPU arrays. They retry through host memory.
            self._run(kind, x, flat, op, root, algorithm, out)

    def _execute(
        self,
        key: checks.Key,
        kind: str,
        flat: Array,
        op: str,
        root: int,
        algorithm: str,
        out: int = 0,
    ) -> int:
        """Run a collective in shared memory or as a schedule, if all ranks have this key.

        Return its status.
        """
        if self._memory is not None and algorithm in ("auto", "node"):
            kind_code = checks.KINDS.index(kind)
            dtype_code = FOLD_CODES.get(flat.dtype, checks.BYTES)
            divisor = self._divisors.get(op, 1)
            return self._memory.native.collective(
                kind_code, dtype_code, checks.FOLDS[op], divisor, root, flat, key, self.size, out
            )
        return self.runner.run(key, kind, flat, op, root, algorithm)

    def selection(self) -> cost_model.Selection:
        """Return the shape and constants by which "auto" chooses an algorithm over messages.

        The first call is collective.
        """
        if self._selection is None:
            known = None if self._runner is None else self._runner.selection
            self._selection = known or cost_model.agree(self.transport, self.layout)
        return self._selection

    def _agree(
        self,
        kind: str,
        x: Array | None = None,
        op: str = "",
        choice: int | str = 0,
        problem: Exception | None = None,
        algorithm: str = "auto",
    ) -> None:
        """Compare this call with the other ranks' calls.

        All ranks raise if the calls differ or if any rank has a `problem`.

        Args:
            choice: as for `checks.key`.
            problem: the error in this rank's arguments, if any.
        """
        self._calls += 1
        if self.size > 1:
            key = checks.key(self.rank, kind, x, op, choice, algorithm, problem, self.guard.thread)
            if self._memory is not None:
                status = self._memory.native.agree(key)
            else:
                status = self.runner.agree(key, kind)
            if status != node.DONE:
                self._handle_failure(status, kind, x, op, choice, algorithm, problem)
                if problem is None and namespace(x) is np:
                    # Other ranks passed GPU arrays. They compare again, with host copies.
                    self._agree(kind, x, op, choice, problem, algorithm)
        if problem is not None:
            self.guard.mark_collective_error(problem)
            raise problem

    def _handle_failure(
        self,
        status: int,
        kind: str,
        x: Array | None,
        op: str,
        choice: int | str,
        algorithm: str,
        problem: Exception | None,
    ) -> None:
        """Raise the error of a call that ended with this status.

        It returns in two cases. If this rank has a `problem`, the caller raises that. If all ranks
        make the same call, but only some on GPUs, arrays go through host memory from then on,
        including this call's array.
        """
        if status == node.NESTED:
            self._calls -= 1
            raise nested_error(kind, "a collective")
        if status != node.MISMATCH:
            failed_executor = self._memory or self.runner.executor
            assert isinstance(failed_executor, node.Node | NativeExecutor)
            try:
                failed_executor.raise_failure(status, kind)
            except BaseException as error:
                # the fast path has not entered the guard, so record the failure here
                self.guard.failed(error)
                raise
        if problem:
            description = f"{kind}, which failed there: {problem}"
        else:
            description = checks.describe(kind, x, op, choice, self.calls, algorithm)
        if self.guard.thread:
            description += f" on thread {threading.current_thread().name!r}"
        key = checks.key(0, kind, x, op, choice, algorithm, problem, self.guard.thread)
        calls = mismatch.collect(self.transport, description, key)
        self._mixes_gpu_and_host = calls.differ_only_in_devices
        if self._mixes_gpu_and_host or problem is not None:
            return
        if ulfm.enabled() and len(calls.sides) == 1:
            raise RankFailed(
                "all ranks make the same call, but their comparison came out wrong: a rank failed "
                "in it"
            )
        raise RankMismatch(mismatch.report(calls, self.size) + habits.mismatch_advice(calls.sides))

    # Deprecated members that released.txt cannot express, since they differ in more than the name.

    @property
    def node(self) -> Communicator:
        """Deprecated: use `split_by_node()`."""
        return self.split_by_node()

    @property
    def choice(self) -> cost_model.Selection:
        """Deprecated: use `selection()`."""
        return self.selection()

    def empty(self, shape: int | Sequence[int], dtype: Any = np.float32) -> Array:
        """Deprecated: use `symmetric_empty`."""
        warnings.warn(
            "comm.empty is called comm.symmetric_empty now", DeprecationWarning, stacklevel=2
        )
        return self.symmetric_empty(shape, dtype)
