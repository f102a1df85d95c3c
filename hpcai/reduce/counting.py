"""Communicators that measure reducers: one counts bytes and seconds of collectives, one sends nothing."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from time import perf_counter
from typing import NamedTuple

import numpy as np

from hpcai.comm import pipelined
from hpcai.comm.protocols import Collectives
from hpcai.core.xp import Array


class Sent(NamedTuple):
    """A call of a collective: its kind, the bytes of its array, its seconds, and whether coding went on at the same
    time."""

    kind: str
    nbytes: int
    seconds: float = 0.0
    beside: bool = False


def sent_bytes(sent: Sent, ranks: int) -> float:
    """Return the bytes that each rank sends in this collective, on a ring or pairwise.

    >>> sent_bytes(Sent("allreduce", 1000), 2), sent_bytes(Sent("allgather", 1000), 4)
    (1000.0, 750.0)
    """
    return (2 if sent.kind in ("allreduce", "gradient") else 1) * sent.nbytes * (ranks - 1) / ranks


class _Stopwatch:
    """The seconds of making arrays: first, until an iterable's first; total, for all of them, its end, and other work."""

    def __init__(self) -> None:
        self.first, self.total = 0.0, 0.0

    def each(self, items: Iterable[Array]) -> Iterator[Array]:
        """Yield the items."""
        iterator = iter(items)
        while True:
            begin = perf_counter()
            item = next(iterator, None)
            self.total += perf_counter() - begin
            self.first = self.first or self.total
            if item is None:
                return
            yield item

    def during(self, work: Callable[[Array], Array], x: Array) -> Array:
        """Return work(x), whose time counts too."""
        begin = perf_counter()
        made = work(x)
        self.total += perf_counter() - begin
        return made


class Counting:
    """`comm`, with a list of the calls, and beside_s: the seconds of coding during which a collective is in progress."""

    def __init__(self, comm: Collectives, algorithm: str = "auto", gradient: Array | None = None):
        """algorithm: of all-reduces. gradient: all-reduces of this array or its parts are recorded as kind "gradient"."""
        self.comm, self.rank, self.size = comm, comm.rank, comm.size
        self.algorithm, self.gradient = algorithm, gradient
        self.calls: list[Sent] = []
        self.beside_s = 0.0

    def allreduce(self, x: Array, op: str = "sum", *, algorithm: str = "auto") -> Array:
        """As Communicator.allreduce."""
        begin = perf_counter()
        self.comm.allreduce(x, op, algorithm=self.algorithm)
        plain = self.gradient is not None and np.may_share_memory(x, self.gradient)
        return self._called("gradient" if plain else "allreduce", x, begin)

    def allgather(self, x: Array) -> Array:
        """As Communicator.allgather."""
        begin = perf_counter()
        self.comm.allgather(x)
        return self._called("allgather", x, begin)

    def allgather_each(self, arrays: Iterable[Array]) -> Iterator[Array]:
        """As Communicator.allgather_each; the recorded seconds exclude the time in which arrays are made and used."""
        making = _Stopwatch()
        yield from self._streamed(("allgather",), self.comm.allgather_each(making.each(arrays)), making)

    def exchange_each(self, arrays: Iterable[Array], own: Callable[[Array], Array]) -> Iterator[Array]:
        """As Communicator.exchange_each; the recorded seconds exclude the time in which arrays are made, owned and used."""
        making = _Stopwatch()
        running = self.comm.exchange_each(making.each(arrays), partial(making.during, own))
        yield from self._streamed(("alltoall", "allgather"), running, making)

    def _streamed(self, kinds: tuple[str, ...], running: Iterator[Array], making: _Stopwatch) -> Iterator[Array]:
        """Record the calls of each array. Work on an array is beside the others' way, but for the first's making, the last's use,
        and all work on a single one."""
        taking, count = 0.0, 0
        while True:
            begin, before = perf_counter(), making.total
            x = next(running, None)
            spent = perf_counter() - begin - (making.total - before)
            if x is None:
                break
            self.calls += [Sent(kind, x.nbytes, spent / len(kinds), beside=True) for kind in kinds]
            self.beside_s += taking
            count += 1
            begin = perf_counter()
            yield x
            taking = perf_counter() - begin
        self.beside_s += making.total - making.first if count > 1 else 0.0

    def alltoall(self, x: Array) -> Array:
        """As Communicator.alltoall."""
        begin = perf_counter()
        self.comm.alltoall(x)
        return self._called("alltoall", x, begin)

    def _called(self, kind: str, x: Array, begin: float) -> Array:
        self.calls.append(Sent(kind, x.nbytes, perf_counter() - begin))
        return x


@dataclass
class CostRecord:
    """The cost of one bucket's reductions: their number, seconds of coding, and the calls of the last one."""

    count: int = 0
    coding_s: float = 0.0
    calls: list[Sent] = field(default_factory=list)

    @contextmanager
    def of(self, comm: Collectives, algorithm: str) -> Iterator[Counting]:
        """Record one reduction on `comm`, done in the body."""
        counting, begin = Counting(comm, algorithm), perf_counter()
        yield counting
        self.count += 1
        self.coding_s += perf_counter() - begin - sum(call.seconds for call in counting.calls)
        self.calls = counting.calls


Tally = CostRecord
"""An earlier name of `CostRecord`."""


class SilentRank:
    """One rank that simulates `size` ranks: every other rank is assumed to send this rank's data, and nothing is sent.

    A reducer on this communicator takes only the time of coding on `size` ranks.
    """

    def __init__(self, rank: int, size: int):
        self.rank, self.size = rank, size

    def allreduce(self, x: Array, op: str = "sum", *, algorithm: str = "auto") -> Array:
        """Return x unchanged."""
        return x

    def allgather(self, x: Array) -> Array:
        """Copy this rank's row of x, (P, k), into all rows."""
        x[:] = x[self.rank]
        return x

    def allgather_each(self, arrays: Iterable[Array]) -> Iterator[Array]:
        """Copy this rank's row of each array into all rows."""
        yield from pipelined.allgather_in_turn(self, arrays)

    def exchange_each(self, arrays: Iterable[Array], own: Callable[[Array], Array]) -> Iterator[Array]:
        """Copy this rank's row of each array, and of what `own` makes of it, into all rows."""
        yield from pipelined.exchange_in_turn(self, arrays, own)

    def alltoall(self, x: Array) -> Array:
        """Copy this rank's row of x, (P, k), into all rows."""
        x[:] = x[self.rank]
        return x


Mute = SilentRank
"""An earlier name of `SilentRank`."""
