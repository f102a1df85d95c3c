"""The cost of reducers.

`Counting` records the bytes and seconds of collectives; `SilentRank` sends nothing, to time coding
alone; `bytes_between_nodes` counts what leaves a node, for any layout.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import lru_cache
from time import perf_counter
from typing import Any, Literal, NamedTuple, cast

import numpy as np

from hpcai.comm import taking_out
from hpcai.comm.algorithms import compressed, schedule
from hpcai.comm.algorithms.compressed import CompressedCall
from hpcai.comm.base.layout import NodeLayout
from hpcai.comm.base.levels import Levels, has_two_levels, layout_of, levels_of
from hpcai.comm.base.protocols import Collectives
from hpcai.comm.executors.python import PythonExecutor, Routine
from hpcai.common.xp import Array, namespace
from hpcai.ops import wire
from hpcai.reduce.reducers.codec_table import by_name
from hpcai.reduce.reducers.reducer import Reducer, chunks_of

Level = Literal["all", "node", "rail"]

ALLREDUCES = ("allreduce", "gradient", *wire.BITS)
"""The kinds of `Sent` that are all-reduces."""


class Sent(NamedTuple):
    """The record of one call of a collective.

    Attributes:
        kind: the collective, such as "allreduce"; or the wire format of a compressed one.
        nbytes: the bytes of its array, or of its records.
        seconds: the time that it took, without coding.
        beside: always False; programs may unpack it.
        level: whether all ranks took part, or those of this rank's node or rail.
    """

    kind: str
    nbytes: int
    seconds: float = 0.0
    beside: bool = False
    level: Level = "all"


class ExactCall(NamedTuple):
    """An all-reduce or a reduce-scatter without a wire format. may_round: as for `Call`."""

    kind: str
    length: int
    dtype: np.dtype
    op: str = "sum"
    algorithm: str = "auto"
    may_round: bool = False


def sent_bytes(sent: Sent, ranks: int) -> float:
    """Return the bytes that each rank sends in this collective, on a ring or pairwise.

    >>> sent_bytes(Sent("allreduce", 1000), 2), sent_bytes(Sent("allgather", 1000), 4)
    (1000.0, 750.0)
    """
    passes = 2 if sent.kind in ALLREDUCES else 1
    return passes * sent.nbytes * (ranks - 1) / ranks


def node_bytes(sent: Sent, layout: NodeLayout) -> float:
    """Return the bytes that leave the busiest node in this collective.

    A call along a rail counts for that rail alone.

    >>> two_nodes = NodeLayout.of_sizes([6, 6])
    >>> node_bytes(Sent("allreduce", 1000), two_nodes)
    1000.0
    >>> node_bytes(Sent("allreduce", 1000, level="node"), two_nodes)
    0.0
    """
    if sent.level == "node":
        return 0.0
    if sent.level == "rail" or sent.kind in ALLREDUCES:
        return sent_bytes(sent, len(layout.nodes))
    if sent.kind == "alltoall":
        return max(
            len(ranks) * sent.nbytes * (layout.size - len(ranks)) / layout.size
            for ranks in layout.nodes
        )
    return sent.nbytes * (layout.size - layout.smallest) / layout.size


def bytes_between_nodes(layout: NodeLayout, reducer: Reducer | str, n: int, xp: Any = np) -> float:
    """Return the bytes that leave the busiest node when `layout` reduces n elements of f32.

    Nothing is sent.

    Args:
        layout: which ranks share a node.
        reducer: any reducer, or a name that --compress accepts. For PowerSGD give the reducer,
            which knows the matrices.
        n: the length of the array.
        xp: the array library that the reducer is tried with; cupy for a codec that takes only GPU
            arrays.
    Returns: the bytes of the collectives' arrays, without the headers of messages. An all-reduce of
        m bytes over N nodes counts as 2m(N-1)/N.
    Raises: UsageError (no such name).
    Cost: the coding of one or two ranks; of all ranks of a node for a reducer without `chunks` that
        compresses by node.

    >>> layout, n = NodeLayout.of_sizes([8] * 12), 1 << 20
    >>> round(bytes_between_nodes(layout, "int8", n) / bytes_between_nodes(layout, "none", n), 2)
    0.25
    """
    if isinstance(reducer, str):
        reducer = by_name(reducer, layout.size, feedback=False)
    if len(layout.nodes) == 1:
        return 0.0
    # Simulate the last node, since rank 0 would warn if compression increases the traffic.
    ranks = layout.nodes[-1]
    first_calls = _silent_calls(reducer, n, layout, ranks[0], xp)
    total_bytes = sum(node_bytes(call, layout) for call in first_calls if call.level == "all")
    if not any(call.level == "rail" for call in first_calls):
        return total_bytes
    # Rails whose chunks are equally long send the same bytes, so one of them is simulated.
    chunks = chunks_of(reducer)
    if chunks is None:
        rail_keys = {local_rank: local_rank for local_rank in range(layout.smallest)}
    else:
        by_local_rank = chunks(layout, n).items()
        rail_keys = {local_rank: chunk.stop - chunk.start for local_rank, chunk in by_local_rank}
    calls_by_key = {rail_keys[0]: first_calls}
    for local_rank, key in rail_keys.items():
        if key not in calls_by_key:
            calls_by_key[key] = _silent_calls(reducer, n, layout, ranks[local_rank], xp)
        total_bytes += sum(
            node_bytes(call, layout) for call in calls_by_key[key] if call.level == "rail"
        )
    return total_bytes


def _silent_calls(reducer: Reducer, n: int, layout: NodeLayout, rank: int, xp: Any) -> list[Sent]:
    """Return the calls that `rank` makes to reduce n elements.

    The size of a payload does not depend on the values.
    """
    x = xp.zeros(n, np.float32)
    counting = Counting(SilentRank(rank, layout.size, layout))
    reducer.reduce(x, counting, reducer.init(x))  # only for the calls that it records
    return counting.calls


class Counting:
    """A wrapper of a communicator that records its calls in `calls`.

    Args:
        comm: the communicator to wrap.
        algorithm: used for all-reduces.
        gradient: all-reduces of this array or its parts are recorded as kind "gradient".

    Attributes:
        reductions: the all-reduces and reduce-scatters of all ranks, for `scheduled_bytes`.
    """

    def __init__(self, comm: Collectives, algorithm: str = "auto", gradient: Array | None = None):
        self.comm: Any = comm
        self.rank = comm.rank
        self.size = comm.size
        self.algorithm = algorithm
        self.gradient = gradient
        self.calls: list[Sent] = []
        self.reductions: list[ExactCall | CompressedCall] = []
        self.level: Level = "all"

    @property
    def layout(self) -> NodeLayout:
        """As Communicator.layout."""
        return layout_of(self.comm)

    def levels(self) -> Levels | None:
        """Return this rank's node and rail, which record here too; None with only one level."""
        levels = levels_of(self.comm)
        if levels is None:
            return None
        return levels._replace(
            node=self._on_level(levels.node, "node"),
            rail=self._on_level(levels.rail, "rail"),
        )

    @taking_out
    def allreduce(self, x: Array, op: str = "sum", *, algorithm: str = "auto") -> None:
        """Call Communicator.allreduce and record it."""
        begin = perf_counter()
        self.comm.allreduce(x, op, algorithm=self.algorithm)
        self.reductions.append(ExactCall("allreduce", x.size, x.dtype, op, self.algorithm))
        is_gradient = self.gradient is not None and np.may_share_memory(x, self.gradient)
        self._record("gradient" if is_gradient else "allreduce", x, begin)

    @taking_out
    def allgather(self, x: Array) -> None:
        """Call Communicator.allgather and record it."""
        begin = perf_counter()
        self.comm.allgather(x)
        self._record("allgather", x, begin)

    def reduce_scatter(self, x: Array, op: str = "sum") -> Array:
        """Call Communicator.reduce_scatter and record it."""
        begin = perf_counter()
        chunk: Array = self.comm.reduce_scatter(x, op)
        self.reductions.append(ExactCall("reduce_scatter", x.size, x.dtype, op))
        self._record("reduce_scatter", x, begin)
        return chunk

    def compressed_mean(self, call: CompressedCall, *arguments: Any) -> float:
        """Call Communicator.compressed_mean and record it."""
        begin = perf_counter()
        way = {"by_nccl": True} if self.algorithm == "nccl" else {}
        coding_s: float = self.comm.compressed_mean(call, *arguments, **way)
        seconds = perf_counter() - begin - coding_s
        nbytes = compressed.payload_bytes(self.layout, call)
        kind = call.form if call.kind == "allreduce" else call.kind
        self.calls.append(Sent(kind, nbytes, seconds, level=self.level))
        self.reductions.append(call)
        return coding_s

    @taking_out
    def alltoall(self, x: Array) -> None:
        """Call Communicator.alltoall and record it."""
        begin = perf_counter()
        self.comm.alltoall(x)
        self._record("alltoall", x, begin)

    def broadcast(self, x: Array, root: int = 0) -> Array:
        """Call Communicator.broadcast and record it."""
        begin = perf_counter()
        self.comm.broadcast(x, root)
        return self._record("broadcast", x, begin)

    def _on_level(self, comm: Collectives, level: Level) -> Counting:
        """Return a wrapper of a node or a rail that records its calls here."""
        counting = Counting(comm)
        counting.level = level
        counting.calls = self.calls
        return counting

    def _record(self, kind: str, x: Array, begin: float) -> Array:
        self.calls.append(Sent(kind, x.nbytes, perf_counter() - begin, level=self.level))
        return x


@dataclass
class CostRecord:
    """The cost of one bucket's reductions.

    Attributes:
        count: the number of reductions.
        coding_s: their total seconds of coding.
        calls, reductions: those of `Counting` in the last one.
    """

    count: int = 0
    coding_s: float = 0.0
    calls: list[Sent] = field(default_factory=list)
    reductions: list[ExactCall | CompressedCall] = field(default_factory=list)

    @contextmanager
    def of(self, comm: Collectives, algorithm: str) -> Iterator[Counting]:
        """Yield `comm` wrapped in `Counting`, and record the `with` block as one reduction."""
        counting = Counting(comm, algorithm)
        begin = perf_counter()
        yield counting
        self.count += 1
        self.coding_s += perf_counter() - begin - sum(call.seconds for call in counting.calls)
        self.calls = counting.calls
        self.reductions = counting.reductions


class SilentRank:
    """A communicator that simulates `size` ranks and sends nothing.

    Every other rank is assumed to send this rank's data. A reducer on this communicator takes only
    the time of coding on `size` ranks.
    """

    def __init__(self, rank: int, size: int, layout: NodeLayout | None = None):
        """layout: the layout of the simulated ranks; by default they share one node."""
        self.rank = rank
        self.size = size
        self.layout = layout or NodeLayout.of_sizes([size])
        self._scattered: tuple[Array, Array] | None = None  # rows, and their values before

    def levels(self) -> Levels | None:
        """Return this rank's node and rail, which are silent too; None with only one level."""
        if not has_two_levels(self.layout):
            return None
        node, local_rank = self.layout.locate(self.rank)
        nodes = len(self.layout.nodes)
        on_node = SilentRank(local_rank, len(self.layout.nodes[node]))
        return Levels(on_node, SilentRank(node, nodes), self.layout.smallest, nodes, self.size)

    def reduce_scatter(self, x: Array, op: str = "sum") -> Array:
        """Return this rank's chunk of x, unchanged."""
        return x.reshape(-1)[schedule.split(x.size, self.size, self.rank)]

    def broadcast(self, x: Array, root: int = 0) -> Array:
        """Return x unchanged."""
        return x

    @taking_out
    def allreduce(self, x: Array, op: str = "sum", *, algorithm: str = "auto") -> None:
        """Leave x unchanged."""

    @taking_out
    def allgather(self, x: Array) -> None:
        """Copy this rank's row of x, (P, k), into all rows. A flat array stays unchanged.

        After an `alltoall` of x the other ranks return the rows that they were sent, since their
        chunks may have other lengths.
        """
        if self._scattered is not None and self._scattered[0] is x:
            _, sent = self._scattered
            sent[self.rank] = x[self.rank]
            x[:] = sent
        elif x.ndim > 1:
            x[:] = x[self.rank]

    @taking_out
    def alltoall(self, x: Array) -> None:
        """Copy this rank's row of x into all rows."""
        self._scattered = x, x.copy()
        x[:] = x[self.rank]

    def compressed_mean(
        self, call: CompressedCall, runs: Sequence[Array], residual: Array | None, key: int = 0
    ) -> float:
        """Run only the coding steps of this rank's schedule, on a CPU; return their seconds."""
        executor = PythonExecutor(cast(Any, None), on_node=None)  # its zeros stand for messages
        if namespace(runs[0]) is np:
            routine = _coding_routine(self.layout, self.rank, call)
            executor.run(routine, 1, (residual, *runs), call.kind, key)
        return executor.coding_s


@lru_cache(maxsize=256)
def _coding_routine(layout: NodeLayout, rank: int, call: CompressedCall) -> Routine:
    whole = compressed.build(layout, rank, call, opens=False)
    return Routine(whole._replace(steps=[s for s in whole.steps if isinstance(s, schedule.Code)]))
