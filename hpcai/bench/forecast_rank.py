"""Rank 0 of an imagined job: a communicator that sends nothing, and records its calls."""

from __future__ import annotations

import pickle
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from time import perf_counter
from typing import Any, NamedTuple, TypeVar

import numpy as np

from hpcai.comm import taking_out, threads
from hpcai.comm.algorithms import schedule, to_owners
from hpcai.comm.algorithms.compressed import CompressedCall
from hpcai.comm.algorithms.schedule import Call
from hpcai.comm.algorithms.table import WorldShape
from hpcai.comm.base.levels import Levels, has_two_levels
from hpcai.comm.communicator import Communicator
from hpcai.comm.executors import cost_model
from hpcai.comm.executors.cost_model import Constants
from hpcai.common.xp import Array, accumulation_dtype
from hpcai.reduce import SilentRank

T = TypeVar("T")


class RecordedCall(NamedTuple):
    """A collective of a step.

    Attributes:
        shape: that of its communicator: all ranks, a node or a rail.
        algorithm: the one that the caller named, or "auto".
        sharers: how many such calls share a node's link, as those along the rails of a codec do.
    """

    call: Call | CompressedCall
    shape: WorldShape
    algorithm: str = "auto"
    sharers: float = 1.0


@dataclass
class CallLog:
    """The calls of a rank on all its communicators.

    Attributes:
        spent_s: the seconds of standing in for the other ranks, which do not count as computing.
        busy_rails: how many rails send while this rank's rail does.
    """

    calls: list[RecordedCall] = field(default_factory=list)
    spent_s: float = 0.0
    busy_rails: float = 1.0


class RecordingRank(SilentRank):
    """The part of `Communicator` that data-parallel training uses.

    All other ranks are taken to have this rank's values.
    """

    waited_s = 0.0

    def __init__(
        self, shape: WorldShape, constants: Constants, log: CallLog, is_rail: bool = False
    ):
        """constants: by which the trainer chooses its buckets."""
        super().__init__(0, shape.ranks, shape.layout())
        self.shape = shape
        self.log = log
        self.gains_by_rounding = to_owners.needs_rounding(self.layout)
        self.transport = threads.alone().transport
        self._constants = constants
        self._is_rail = is_rail
        self._levels: Levels | None = None

    def selection(self) -> cost_model.Selection:
        """As Communicator.selection."""
        return cost_model.Selection(self.shape, self._constants, "forecast")

    def levels(self) -> Levels | None:
        """Return this rank's node and rail, which record in the same log."""
        if self._levels is None and has_two_levels(self.layout):
            nodes = self.shape.nodes
            rail = RecordingRank(
                WorldShape(nodes, 1, nodes), self._constants, self.log, is_rail=True
            )
            self._levels = Levels(self.split_by_node(), rail, self.shape.per_node, nodes, self.size)
        return self._levels

    def split_by_node(self) -> RecordingRank:
        """As Communicator.split_by_node."""
        per_node = self.shape.per_node
        return RecordingRank(
            self.shape._replace(nodes=1, ranks=per_node), self._constants, self.log
        )

    def group(self, ranks: Sequence[int]) -> Communicator:
        """Return the communicator of a mesh's axis that has only this rank."""
        assert list(ranks) == [self.rank]
        return threads.alone()

    def chunk(self, n: int, rank: int | None = None) -> slice:
        """As Communicator.chunk."""
        return schedule.split(n, self.size, self.rank if rank is None else rank)

    def symmetric_empty(
        self, shape: int | Sequence[int], dtype: Any = np.float32, xp: Any = np
    ) -> Array:
        """Return zeros, since no other rank fills its part."""
        return xp.zeros(shape, dtype)

    @taking_out
    def allreduce(self, x: Array, op: str = "sum", *, algorithm: str = "auto") -> None:
        """Record an all-reduce."""
        with self._recording("allreduce", x, op, algorithm=algorithm):
            pass

    def reduce_scatter(self, x: Array, op: str = "sum") -> Array:
        """Record a reduce-scatter."""
        with self._recording("reduce_scatter", x, op):
            return super().reduce_scatter(x, op)

    def reduce_rounding(self, kind: str, x: Array, op: str, algorithm: str = "auto") -> None:
        """Record a reduction that may round partial sums to 16 bits."""
        with self._recording(kind, x, op, algorithm, may_round=True):
            pass

    @taking_out
    def allgather(self, x: Array) -> None:
        """Record an all-gather."""
        with self._recording("allgather", x):
            super().allgather(x)

    def compressed_mean(
        self, call: CompressedCall, runs: Sequence[Array], residual: Array | None, key: int = 0
    ) -> float:
        """Record a call in a wire format, and do this rank's coding."""
        start_s = perf_counter()
        coding_s = super().compressed_mean(call, runs, residual, key)
        if self.size > 1:
            self.log.calls.append(RecordedCall(call, self.shape))
        self.log.spent_s += perf_counter() - start_s - coding_s
        return coding_s

    @taking_out
    def alltoall(self, x: Array) -> None:
        """Record an all-to-all."""
        with self._recording("alltoall", x):
            super().alltoall(x)

    def broadcast(self, x: Array, root: int = 0) -> Array:
        """Record a broadcast. Its root changes no cost."""
        with self._recording("broadcast", x):
            return x

    def allgather_object(self, value: T) -> list[T]:
        """Record an all-gather of pickles."""
        self._record_pickles("allgather", value, self.size)
        return [value] * self.size

    def broadcast_object(self, value: T, root: int = 0) -> T:
        """Record a broadcast of a pickle."""
        self._record_pickles("broadcast", value, 1)
        return value

    def allreduce_object(self, value: T, combine: Callable[[T, T], T]) -> T:
        """Record an all-reduce as long as a pickle."""
        self._record_pickles("allreduce", value, 1)
        return value

    def on_root(self, work: Callable[[], T]) -> T:
        """Return work(). No step calls it."""
        return work()

    on_all = on_root

    def _record_pickles(self, kind: str, value: object, count: int) -> None:
        """Log a collective whose size is `count` pickles of `value`."""
        if self.size > 1:
            call = Call(kind, count * len(pickle.dumps(value)))
            self.log.calls.append(RecordedCall(call, self.shape))

    @contextmanager
    def _recording(
        self, kind: str, x: Array, op: str = "", algorithm: str = "auto", may_round: bool = False
    ) -> Iterator[None]:
        """Log a collective on `x`, for which the body of the `with` stands in.

        The time of the body is added to `log.spent_s`, so that it does not count as computing. `op`
        is empty for collectives that do not reduce.
        """
        start_s = perf_counter()
        yield
        if self.size > 1:
            widens = bool(op) and self.size > 2 and accumulation_dtype(x.dtype) != x.dtype
            sharers = self.log.busy_rails if self._is_rail else 1.0
            call = Call(kind, x.size, x.itemsize, widens, may_round=may_round)
            self.log.calls.append(RecordedCall(call, self.shape, algorithm, sharers))
        self.log.spent_s += perf_counter() - start_s
