"""Runs collectives between nodes: chooses an algorithm, builds its schedule once, executes it."""

from __future__ import annotations

from functools import partial

import numpy as np

from hpcai.comm import checks, cost_model, links
from hpcai.comm.algorithms import table
from hpcai.comm.algorithms.lossless import LinkCoder
from hpcai.comm.algorithms.schedule import Call
from hpcai.comm.executors import native as native_executor
from hpcai.comm.executors import on_node
from hpcai.comm.executors.native import NativeExecutor
from hpcai.comm.executors.python import LinkKind, NodeCollective, PythonExecutor, Routine
from hpcai.comm.layout import NodeLayout
from hpcai.comm.links import Links, Way
from hpcai.comm.protocols import Transport
from hpcai.comm.transport.mpi.transport import MpiTransport
from hpcai.comm.transport.shared_memory import node as shared_memory
from hpcai.comm.transport.shared_memory.node import DONE, NOT_HERE, Node
from hpcai.core.xp import Array, accumulation_dtype
from hpcai.ops import native

NOTHING = np.empty(0, np.uint8)

ONLY_COMPARED = 2
"""Added to the first number of a key, so that a call that is only compared has its own digest."""

CODED_DIGEST = 0x636F_6465_645F_5F5F
"""Changes the digest of a coded call, so that no rank can mistake a frame for plain bytes."""


def call_of(kind: str, x: Array, op: str, root: int, size: int) -> Call:
    """Return the parameters on which the schedule of a collective of `size` ranks depends."""
    # a single fold rounds once anyway
    widens = bool(op) and size > 2 and accumulation_dtype(x.dtype) != x.dtype
    divisor = size if op == "mean" else 1
    return Call(kind, x.size, x.itemsize, widens, divisor, int(root))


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

    def __init__(self, transport: Transport, layout: NodeLayout, memory: Node | None):
        """Collective, unless all ranks share memory. memory: the memory that they share."""
        self.transport = transport
        self.layout = layout
        self.memory = memory
        self.pacing = links.pacing_of(transport)
        self.selection = cost_model.agree(transport, layout) if memory is None else None
        self.node_transport: Transport | None = None
        if memory is None and len(layout.nodes) == 1:
            self.layout = layout.flat
        elif memory is None and layout.largest > 1:
            self._join_node()
        self._shape = table.WorldShape.of(self.layout)
        self._eager_bytes = 0
        if memory is None and layout.size == 2:
            self._eager_bytes = links.eager_bytes(transport)
        self.why_python = native_executor.why_not(transport)
        if self.node_transport is not None and self.memory is None:
            self.why_python = self.why_python or "the ranks of this node share no memory"
        self.executor: NativeExecutor | PythonExecutor
        if isinstance(transport, MpiTransport) and not self.why_python:
            self.executor = NativeExecutor(transport, self.memory)
        else:
            self.executor = PythonExecutor(transport, self._node_collective())
        self._coded_executor = PythonExecutor(
            transport, self._node_collective(), LinkCoder(transport)
        )
        self.links = Links(transport, self.layout, self.executor, self._coded_executor)

    def _join_node(self) -> None:
        """Split off the ranks of this node, and attach their shared memory. Collective."""
        node = self.layout.node_of(self.transport.rank)
        is_alone = len(self.layout.nodes[node]) == 1
        self.node_transport = self.transport.split(None if is_alone else node, self.transport.rank)
        if self.node_transport is not None:
            self.memory = shared_memory.attach(self.node_transport)

    def _node_collective(self) -> NodeCollective | None:
        """Return the function by which a Python executor runs steps on the node, if it has any."""
        if self.memory is not None:
            return partial(on_node.in_memory, self.memory)
        if self.node_transport is not None:
            return partial(on_node.by_messages, self.node_transport)
        return None

    @property
    def waiting_since(self) -> float:
        """As Communicator.waiting_since, for the executor and the node."""
        on_node = self.node_transport if self.memory is None else self.memory.native
        return max(self.executor.waiting_since, 0.0 if on_node is None else on_node.waiting_since)

    @property
    def waited_s(self) -> float:
        """As Communicator.waited_s.

        On one node an opening is a barrier of the communicator's memory, which counts itself.
        """
        if len(self.layout.nodes) == 1:
            return 0.0
        return self.executor.waited_s + self._coded_executor.waited_s

    def limit_waits(self, seconds: float) -> None:
        """Set the timeout of the executor and of the node."""
        node_native = None if self.memory is None else self.memory.native
        for part in (self.executor.native, self.node_transport, node_native):
            if part is not None:
                part.timeout_s = seconds

    def agree(self, key: checks.Key, name: str) -> int:
        """Compare the call `name` with the other ranks' calls. Return DONE, MISMATCH or NESTED."""
        validity, *other_fields = key
        digest = checks.digest((validity + ONLY_COMPARED, *other_fields))
        return self._execute(digest, Call("agree"), NOTHING, "", "", name, Way())

    def run(self, key: checks.Key, kind: str, x: Array, op: str, root: int, algorithm: str) -> int:
        """Compare a collective with the other ranks' calls, and run it on the flat array x.

        Returns: a status, as `agree`.
        """
        call = call_of(kind, x, op, root, self.layout.size)
        if algorithm == "auto":
            algorithm = self.choose(call)
        if algorithm == "mpi" and op == "prod" and x.dtype.kind == "c":
            # a library may round a * b and b * a differently, so that ranks would get different
            # bytes
            algorithm = "ring"
        if algorithm == "mpi" and op in checks.BIT_OPERATIONS:
            algorithm = "ring"
        if links.is_long(call, algorithm):
            return self._run_long(key, call, x, op, algorithm)
        way = Way(has_fast_path=algorithm != "mpi")
        status = self._execute(checks.digest(key), call, x, op, algorithm, kind, way)
        if status == DONE and algorithm == "mpi" and x.size:
            self._run_library(x, op)
        return status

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
        if algorithm == table.SHORT and self._eager_bytes < nbytes <= 2 * self._eager_bytes:
            return "hierarchical"  # it sends halves, which MPI sends eagerly
        return algorithm

    def _run_long(self, key: checks.Key, call: Call, x: Array, op: str, algorithm: str) -> int:
        """Run a long call over the link that `Links` chooses, after any trials that are due."""
        if self.links.is_due(call, x.dtype):
            status = self.agree(key, call.kind)
            if status != DONE:
                return status
            self.links.choose(call, x.dtype)
        way = self.links.way(call, x.dtype, algorithm)
        digest = checks.digest(key)
        if way.link == LinkKind.CODED:
            digest ^= CODED_DIGEST
        status = self._execute(digest, call, x, op, algorithm, call.kind, way)
        if status != DONE:
            return status
        self.links.count(call, x.dtype)
        if way.link == LinkKind.ZERO_COPY:
            # a rank that left the call by an error may have changed bytes that were still in flight
            return self.agree(key, call.kind)
        return DONE

    def _execute(
        self, digest: int, call: Call, x: Array, op: str, algorithm: str, name: str, way: Way
    ) -> int:
        """Run the schedule with this digest, building it first if the executor lacks it.

        Return a status, as `agree`. name: names the call in errors.
        """
        executor = self.links.executor_of(way)
        status = executor.run(digest, x, name)
        if status == NOT_HERE:
            pacing = way.pacing or self.pacing
            schedule = table.build(self.layout, self.transport.rank, call, algorithm, pacing)
            routine = Routine(schedule, x.dtype, checks.FOLD_NAMES[op], way.has_fast_path, way.link)
            executor.add(digest, routine)
            status = executor.run(digest, x, name)
        return status

    def _run_library(self, x: Array, op: str) -> None:
        """Run MPI_Allreduce, and unify NaNs.

        The library may add in another order on each rank, and so produce different NaNs.
        """
        assert isinstance(self.transport, MpiTransport)
        native.in_default_float_mode(self.transport.library_allreduce, x, op)
        if op in ("sum", "mean", "prod") and x.dtype.kind not in "iu":
            native.unify_nans(x)
