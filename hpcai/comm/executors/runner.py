"""Runs collectives between nodes: chooses an algorithm, builds its schedule once, executes it.

Every schedule begins with an *opening*, in which the ranks compare the *digest* of their calls: the
hash of a `checks.Key`. The digest also finds the compiled schedule, the *plan*, in the cache. A
*way* says over which link a long call's messages travel (links.py). To *fold* is to reduce
elementwise.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cached_property, partial
from typing import Any

import numpy as np

from hpcai.comm.algorithms import compressed, out_of_place, table
from hpcai.comm.algorithms.compressed import CompressedCall
from hpcai.comm.algorithms.hierarchical import Place
from hpcai.comm.algorithms.schedule import MAY_ROUND, Builder, Call, Pacing, Schedule
from hpcai.comm.base.layout import NodeLayout
from hpcai.comm.base.protocols import Transport
from hpcai.comm.checking import checks
from hpcai.comm.executors import cost_model, links, on_node
from hpcai.comm.executors import native as native_executor
from hpcai.comm.executors.explain import CommLog
from hpcai.comm.executors.links import Links, Way
from hpcai.comm.executors.lossless import LinkCoder
from hpcai.comm.executors.native import NativeExecutor
from hpcai.comm.executors.plan_cache import Plan, PlanCache
from hpcai.comm.executors.python import Buffers, LinkKind, NodeCollective, PythonExecutor, Routine
from hpcai.comm.transport import splitting
from hpcai.comm.transport.mpi.transport import MpiTransport
from hpcai.comm.transport.shared_memory import node as shared_memory
from hpcai.comm.transport.shared_memory.node import DONE, Node
from hpcai.common.xp import Array, accumulation_dtype
from hpcai.ops import native

NOTHING = np.empty(0, np.uint8)
"""Stands for an array that a call does not have."""

F32 = np.dtype(np.float32)

OVERLAPPED = ("allreduce", "reduce_scatter", "allgather")
"""The collectives in which a node works while its messages travel."""

ONLY_COMPARED = 2
"""Added to the first number of a key, so that a call that is only compared has its own digest.

`_run_long` compares a call and then runs it. With one digest, both would get the same plan.
"""

WITH_OUT = 1
"""Changes the digest under which a plan with a source is kept, as in network/python.cpp.

The ranks compare the digest without it, since each may or may not have a source.
"""

CODED_DIGEST = 0x636F_6465_645F_5F5F
"""Changes the digest of a coded call, so that no rank can mistake a frame for plain bytes."""


def call_of(kind: str, x: Array, op: str, root: int, size: int) -> Call:
    """Return the parameters on which the schedule of a collective of `size` ranks depends."""
    # 16-bit floats are folded as f32 so that they are rounded once. Two ranks make a single fold,
    # which rounds once anyway. A call without an operation only copies.
    widens = bool(op) and size > 2 and accumulation_dtype(x.dtype) != x.dtype
    divisor = size if op == "mean" else 1
    call = Call(kind, x.size, x.itemsize, widens, divisor)
    if kind in checks.REDUCING:
        # A maximum or a minimum is one of the inputs, so rounding it to 16 bits changes nothing.
        is_exact = op in ("max", "min")
        # These calls have no root. In its place MAY_ROUND lets partial sums travel as 16 bits.
        return call._replace(may_round=widens and (root == MAY_ROUND or is_exact))
    return call._replace(root=int(root))


def _digest_of_comparison(key: checks.Key) -> int:
    validity, *other_fields = key
    return checks.digest((validity + ONLY_COMPARED, *other_fields))


class Runner:
    """Runs this rank's part of the collectives that need messages.

    Attributes:
        layout: the layout that the schedules follow. On a single node without shared memory, each
            rank counts as a node.
        node_transport: among the ranks of this node; None if this rank is alone there, or if there
            is one node.
        memory: the shared memory of this node; None if this rank is alone there, or without any.
        selection: the constants by which "auto" chooses; None if all ranks share memory, where
            only named algorithms need messages.
        why_python: why the Python executor runs the schedules; empty if the native executor does.
        links: chooses how the messages of long calls travel.
    """

    def __init__(
        self, transport: Transport, layout: NodeLayout, memory: Node | None, plans: PlanCache
    ):
        """Collective, unless all ranks share memory. memory: the memory that they share."""
        self.transport = transport
        self.layout = layout
        self.memory = memory
        self._plans = plans
        self._log = CommLog(transport)
        self.pacing = links.pacing_of(transport)
        self.selection = cost_model.agree(transport, layout) if memory is None else None
        self.node_transport: Transport | None = None
        # One node without shared memory: its ranks need messages, as if each were a node.
        if memory is None and len(layout.nodes) == 1:
            self.layout = layout.flat
        elif memory is None and layout.largest > 1:
            self._join_node()
        self._shape = table.WorldShape.of(self.layout)
        self._eager_bytes = 0
        # Only a ring of two ranks sends halves, which `choose` uses to stay below the eager limit.
        # `eager_bytes` is collective, and ranks that share memory make their runners alone.
        if memory is None and layout.size == 2:
            self._eager_bytes = links.eager_bytes(transport)
        self.why_python = native_executor.why_not(transport)
        # The native executor runs a node's steps only in shared memory.
        if self.node_transport is not None and self.memory is None:
            self.why_python = self.why_python or "the ranks of this node share no memory"
        has_two_levels = memory is None and self.layout.largest > 1
        # Overlap changes the steps of a schedule, and only the native executor can run those. So
        # all ranks must have the same executor; `_execute` checks that it is the native one.
        self._overlaps = has_two_levels and transport.agree((int(not self.why_python),))
        self.executor: NativeExecutor | PythonExecutor
        if isinstance(transport, MpiTransport) and not self.why_python:
            self.executor = NativeExecutor(transport, self.memory)
        else:
            self.executor = PythonExecutor(transport, self._node_collective())
        # The lossless codec runs only in Python. It serves slow links, where that costs little.
        self._coded_executor = PythonExecutor(
            transport, self._node_collective(), LinkCoder(transport)
        )
        self.links = Links(transport, self.layout, self.executor, self._coded_executor)

    def _join_node(self) -> None:
        """Split off the ranks of this node, and attach their shared memory. Collective."""
        node = self.layout.node_of(self.transport.rank)
        # A rank that is alone needs no memory, but takes part in the split, which is collective.
        is_alone = len(self.layout.nodes[node]) == 1
        self.node_transport = self.transport.split(None if is_alone else node, self.transport.rank)
        if self.node_transport is not None:
            ranks = range(self.node_transport.size)
            self._domains = splitting.find_domains(self.node_transport, ranks, self.layout.is_whole)
            self.memory = shared_memory.attach(self.node_transport, self._domains)

    def _node_collective(self) -> NodeCollective | None:
        """Return the function by which a Python executor runs steps on the node, if it has any.

        Without shared memory the node's ranks use messages, which give the same bytes.
        """
        if self.memory is not None:
            return partial(on_node.in_memory, self.memory)
        if self.node_transport is not None:
            return partial(on_node.by_messages, self.node_transport, self._domains)
        return None

    def describe(self) -> str:
        """Say which executor runs the schedules, and whether "auto" is tuned."""
        executor = f"Python executor ({self.why_python})" if self.why_python else "native executor"
        return f"{executor}, cost model {self.selection.source}" if self.selection else executor

    @property
    def waiting_since(self) -> float:
        """As Communicator.waiting_since, for the executor and the node."""
        # A rank waits in one of the two at a time, and the other says 0.
        on_node = self.node_transport if self.memory is None else self.memory.native
        return max(self.executor.waiting_since, 0.0 if on_node is None else on_node.waiting_since)

    @property
    def waited_s(self) -> float:
        """As Communicator.waited_s.

        On one node an opening is a barrier of the communicator's memory. That memory counts its
        own waits, which would otherwise count twice.
        """
        if len(self.layout.nodes) == 1:
            return 0.0
        return self.executor.waited_s + self._coded_executor.waited_s

    def limit_waits(self, seconds: float) -> None:
        """Set the timeout of the executor and of the node."""
        # A Python executor has no timeout of its own: it waits in the transport.
        node_native = None if self.memory is None else self.memory.native
        for part in (self.executor.native, self.node_transport, node_native):
            if part is not None:
                part.timeout_s = seconds

    def agree(self, key: checks.Key, name: str) -> int:
        """Compare the call `name` with the other ranks' calls. Return DONE, MISMATCH or NESTED."""
        # The schedule is an opening and nothing else, so it meets that of any other call.
        digest = _digest_of_comparison(key)
        return self._execute(Call("agree"), (NOTHING,), "", "", name, digest, Way())

    def comparison(self, key: checks.Key, name: str) -> Callable[[], int]:
        """Return a function that does what `agree` does, natively if it can."""
        if self.executor.native is None:
            return partial(self.agree, key, name)
        digest = _digest_of_comparison(key)
        return partial(self.executor.native.run, self._opening, digest, (NOTHING,), 0)

    @cached_property
    def _opening(self) -> Any:
        schedule = self.schedule(Call("agree"), "", self.pacing._replace(overlaps=False))
        return self.executor.compile(Routine(schedule, NOTHING.dtype, "sum"))

    def run(
        self,
        key: checks.Key,
        kind: str,
        x: Array,
        op: str,
        root: int,
        algorithm: str,
        source: Array | None = None,
    ) -> int:
        """Compare a collective with the other ranks' calls, and run it.

        x, source: as `flat` and `source` of `Dispatch.run`.
        Returns: a status, as `agree`.
        """
        # With a source, a reduce-scatter's x is only one chunk, but the schedule is for all.
        whole = source if source is not None and kind == "reduce_scatter" else x
        call = call_of(kind, whole, op, root, self.layout.size)
        if algorithm == "auto":
            algorithm = self.choose(call)
        if algorithm == "mpi" and op == "prod" and x.dtype.kind == "c":
            # mpi/reductions.py passes complex numbers as pairs of reals, which suits only sums. And
            # MPI's own complex product may round a * b and b * a differently on two ranks.
            algorithm = "ring"
        # Not every `library_allreduce` has these operations: that of mpi/survivors.py would sum.
        if algorithm == "mpi" and op in checks.BIT_OPERATIONS:
            algorithm = "ring"
        if source is not None and algorithm == "mpi":  # which is called in place
            x[...] = source
            source = None
        arrays = (x,) if source is None else (x, source)
        call = call._replace(has_source=source is not None)
        execute = partial(self._execute, call, arrays, op, algorithm, kind)
        if links.is_long(call, algorithm):
            return self._run_long(key, call, x.dtype, algorithm, execute)
        # For "mpi" the schedule only compares. The fast path would return without calling MPI.
        status = execute(checks.digest(key), Way(has_fast_path=algorithm != "mpi"))
        if status == DONE and algorithm == "mpi" and x.size:
            run_library(self.transport, x, op)
        return status

    def run_compressed(
        self, key: checks.Key, call: CompressedCall, arrays: Buffers, random_key: int
    ) -> int:
        """Compare a call in a wire format with the other ranks' calls, and run it.

        Returns: a status, as `agree`.
        """
        whole = Call(call.kind, sum(call.lengths), F32.itemsize)
        # The links must know whether it is a ring, as the exchange of two nodes is.
        is_ring = len(self.layout.nodes) == 2
        # On more nodes records take rounds with far peers. Plain f32 is a ring only if every array
        # takes one, since TCP connections join only neighbors.
        if call.is_exact and not is_ring:
            is_ring = all(
                self._choose_f32(length) == "hierarchical" for length in set(call.lengths)
            )
        # The name only selects the link. `schedule` builds such a call without regard to it.
        algorithm = "hierarchical" if is_ring else "halving_doubling"
        execute = partial(
            self._execute, call, arrays, "", algorithm, checks.COMPRESSED, random_key=random_key
        )
        if call.is_exact:
            # Plain f32 may take every link, also the lossless codec.
            return self._run_long(key, whole, F32, algorithm, execute)
        if links.is_long(whole, algorithm):
            # Records are bytes in reused memory: neither for the lossless codec nor for zero-copy.
            # A call of no bytes stays below the minimum sizes of both.
            return self._run_long(key, Call(call.kind), NOTHING.dtype, algorithm, execute)
        return execute(checks.digest(key), Way())

    def schedule(
        self, call: Call | CompressedCall, algorithm: str, pacing: Pacing, opens: bool = True
    ) -> Schedule:
        """Return this rank's schedule of a call, for any executor. opens: as for `Builder`."""
        if isinstance(call, CompressedCall):
            if call.is_exact:
                return table.build_joined(
                    self.layout, self.transport.rank, call.lengths, self._choose_f32, pacing
                )
            return compressed.build(self.layout, self.transport.rank, call, pacing, opens)
        if algorithm == "auto":
            # MPI_Allreduce cannot be a step of a schedule.
            algorithm = self.choose(call, with_library=False)
        return table.build(self.layout, self.transport.rank, call, algorithm, pacing, opens=opens)

    def choose(self, call: Call, with_library: bool = True) -> str:
        """Return the algorithm that "auto" stands for.

        with_library: whether that may be MPI_Allreduce.
        """
        assert self.selection is not None
        constants = self.selection.constants
        if not with_library:
            constants = constants._replace(library_call_s=0.0, library_byte_s=0.0)
        algorithm = cost_model.choose_for(call, self._shape, constants)
        nbytes = call.length * call.fold_itemsize
        # Just above MPI's eager limit, one message needs a handshake, but two halves need none.
        if algorithm == table.SHORT and self._eager_bytes < nbytes <= 2 * self._eager_bytes:
            return "hierarchical"  # it sends halves, which MPI sends eagerly
        return algorithm

    def _choose_f32(self, length: int) -> str:
        """Return the algorithm for one of several f32 arrays that share a schedule.

        The shared opening carries no array, so SHORT gives way to the next fewest rounds.
        """
        algorithm = self.choose(Call("allreduce", length, F32.itemsize), with_library=False)
        return "halving_doubling" if algorithm == table.SHORT else algorithm

    def _run_long(
        self,
        key: checks.Key,
        call: Call,
        dtype: np.dtype,
        algorithm: str,
        execute: Callable[[int, Way], int],
    ) -> int:
        """Run a long call over the link that `Links` chooses, after any trials that are due.

        execute(digest, way): runs it.
        """
        # Trials are collective, so the ranks must first know that they all make this call.
        if self.links.is_due(call, dtype):
            status = self.agree(key, call.kind)
            if status != DONE:
                return status
            self.links.choose(call, dtype)
        way = self.links.way(call, dtype, algorithm)
        digest = checks.digest(key)
        if way.link == LinkKind.CODED:
            digest ^= CODED_DIGEST
        status = execute(digest, way)
        if status != DONE:
            return status
        self.links.count(call, dtype)
        # Zero-copy sends read the array itself, so a barrier ends the call:
        if way.link == LinkKind.ZERO_COPY:
            # a rank that left the call by an error may have changed bytes that were still in flight
            return self.agree(key, call.kind)
        return DONE

    def _execute(
        self,
        call: Call | CompressedCall,
        arrays: Buffers,
        op: str,
        algorithm: str,
        name: str,
        digest: int,
        way: Way,
        random_key: int = 0,
    ) -> int:
        """Run the plan with this digest, which is made first if the cache lacks it.

        Return a status, as `agree`. name: names the call in errors.
        """
        executor = self.links.executor_of(way)
        has_source = isinstance(call, Call) and call.has_source
        plan_digest = digest ^ WITH_OUT if has_source else digest
        plan = self._plans.get(plan_digest)
        # Each rank builds and drops its plans alone, so nothing in here may be collective.
        if plan is None:
            # A Python executor, such as the codec's, moves no message during a node's step.
            overlaps = executor.native is not None and self._overlaps and call.kind in OVERLAPPED
            pacing = (way.pacing or self.pacing)._replace(overlaps=overlaps)
            schedule = self.schedule(call, algorithm, pacing)
            temporary_bytes = 0
            if isinstance(call, Call) and has_source:
                place = Place(self.layout, self.transport.rank)
                schedule, temporary_bytes = out_of_place.rewrite(schedule, call, place)
            # The last array has the dtype; the first is None in a compressed call without a
            # residual.
            assert arrays[-1] is not None
            routine = Routine(schedule, arrays[-1].dtype, checks.FOLD_NAMES[op], way.link)
            plan = Plan.of(executor, routine)._replace(details=temporary_bytes)
            # The fast path takes only plain calls, and cannot allocate temporary memory.
            has_fast_path = way.has_fast_path and isinstance(call, Call) and not temporary_bytes
            if has_fast_path and executor.native is not None:
                executor.native.add_fast_path(plan_digest, plan.routine, digest)
            self._plans.keep(plan_digest, plan)
            self._log_plan(call, op, routine.dtype, algorithm, way.link)
        # Allocated for each call, since long partial sums would else stay in the scratch memory.
        if plan.details:
            arrays = (*arrays, np.empty(plan.details, np.uint8))  # out_of_place.TEMPORARY
        return executor.run(plan.routine, digest, arrays, name, random_key)

    def _log_plan(
        self, call: Call | CompressedCall, op: str, dtype: np.dtype, algorithm: str, link: LinkKind
    ) -> None:
        """Tell HPCAI_LOG of a new plan. Repeated calls may skip Python, so they are not logged."""
        over = f"over {links.NAMES[link]}"
        if isinstance(call, CompressedCall):
            way = f"wire format {call.form}, {over}"
            self._log.call(call.kind, "mean", F32, sum(call.lengths) * F32.itemsize, way)
        # A bare comparison, as in a barrier, has no algorithm or bytes to report.
        elif call.kind != "agree":
            way = "MPI_Allreduce" if algorithm == "mpi" else f"algorithm {algorithm}, {over}"
            self._log.call(call.kind, op, dtype, call.array.nbytes, way)


def run_library(transport: Transport, x: Array, op: str) -> None:
    """Run MPI_Allreduce, and unify NaNs.

    The library may add in another order on each rank, and so produce different NaNs.
    """
    assert isinstance(transport, MpiTransport)
    # A program may have set its processor to flush subnormal numbers, which must not change a sum.
    native.in_default_float_mode(transport.library_allreduce, x, op)
    # For "max" and "min" floats travel as integers, which give equal NaNs (mpi/reductions.py).
    if op in ("sum", "mean", "prod") and x.dtype.kind not in "iu":
        native.unify_nans(x)


Build = Callable[[Runner], Schedule]


def built_by(algorithm: Callable[..., None], *arguments: Any) -> Build:
    """Return a `Build` that calls `algorithm(builder, layout, rank, *arguments)`.

    Building is put off, since a single rank needs no schedule and has no runner.
    """

    def build(runner: Runner) -> Schedule:
        builder = Builder(runner.pacing)
        algorithm(builder, runner.layout, runner.transport.rank, *arguments)
        # A `reduce` that must widen takes an all-reduce instead (calls/rooted_calls.py).
        return builder.finish(widens=False)

    return build


def ordinary(call: Call) -> Build:
    """Return the `Build` of an ordinary collective.

    Calls such as `scatter` and `alltoallv` run one as a phase, for their header or counts.
    """

    def on_one_node(builder: Builder, layout: NodeLayout, rank: int) -> None:
        # The node's collective compares the calls itself, so it needs no opening.
        builder.on_node(call.kind, call.array, call.itemsize, range(layout.size), call.root)
        builder.check()

    def build(runner: Runner) -> Schedule:
        if len(runner.layout.nodes) == 1:
            return built_by(on_one_node)(runner)
        return runner.schedule(call, "auto", runner.pacing)

    return build
