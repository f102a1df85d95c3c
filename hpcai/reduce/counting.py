"""The cost of reducers. `Counting` records the bytes and seconds of collectives; `SilentRank` sends nothing, to time coding
alone.
"""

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
    """A call of a collective: its kind, the bytes of its array, its seconds, and whether coding overlapped with it (`beside`)."""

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
    """Times the producer of a stream. first: seconds until the first array. total: all seconds, including `timed_call`."""

    def __init__(self) -> None:
        self.first, self.total = 0.0, 0.0

    def each(self, arrays: Iterable[Array]) -> Iterator[Array]:
        """Yield the arrays, and add up the time that producing them takes."""
        iterator = iter(arrays)
        while True:
            begin = perf_counter()
            array = next(iterator, None)
            self.total += perf_counter() - begin
            self.first = self.first or self.total
            if array is None:
                return
            yield array

    def timed_call(self, work: Callable[[Array], Array], x: Array) -> Array:
        """Return work(x), and add its time."""
        begin = perf_counter()
        output = work(x)
        self.total += perf_counter() - begin
        return output


class Counting:
    """A wrapper of a communicator that records its calls in `calls`. beside_s: the seconds of coding that overlapped with a
    collective.
    """

    def __init__(self, comm: Collectives, algorithm: str = "auto", gradient: Array | None = None):
        """algorithm: used for all-reduces. gradient: all-reduces of this array or its parts are recorded as kind "gradient"."""
        self.comm, self.rank, self.size = comm, comm.rank, comm.size
        self.algorithm, self.gradient = algorithm, gradient
        self.calls: list[Sent] = []
        self.beside_s = 0.0

    def allreduce(self, x: Array, op: str = "sum", *, algorithm: str = "auto") -> Array:
        """Call Communicator.allreduce and record it."""
        begin = perf_counter()
        self.comm.allreduce(x, op, algorithm=self.algorithm)
        is_gradient = self.gradient is not None and np.may_share_memory(x, self.gradient)
        return self._record("gradient" if is_gradient else "allreduce", x, begin)

    def allgather(self, x: Array) -> Array:
        """Call Communicator.allgather and record it."""
        begin = perf_counter()
        self.comm.allgather(x)
        return self._record("allgather", x, begin)

    def allgather_each(self, arrays: Iterable[Array]) -> Iterator[Array]:
        """Call Communicator.allgather_each and record it, without the time of producing and consuming arrays."""
        producer = _Stopwatch()
        yield from self._record_stream(("allgather",), self.comm.allgather_each(producer.each(arrays)), producer)

    def exchange_each(self, arrays: Iterable[Array], own: Callable[[Array], Array]) -> Iterator[Array]:
        """Call Communicator.exchange_each and record it, without the time of `own` and of producing and consuming arrays."""
        producer = _Stopwatch()
        stream = self.comm.exchange_each(producer.each(arrays), partial(producer.timed_call, own))
        yield from self._record_stream(("alltoall", "allgather"), stream, producer)

    def _record_stream(self, kinds: tuple[str, ...], stream: Iterator[Array], producer: _Stopwatch) -> Iterator[Array]:
        """Yield the stream's arrays and record their calls. Work on an array overlaps with the sending of other arrays, except
        for producing the first array and consuming the last one. Nothing overlaps in a stream of one array.
        """
        consume_s, count = 0.0, 0
        while True:
            begin, before = perf_counter(), producer.total
            x = next(stream, None)
            spent = perf_counter() - begin - (producer.total - before)
            if x is None:
                break
            self.calls += [Sent(kind, x.nbytes, spent / len(kinds), beside=True) for kind in kinds]
            self.beside_s += consume_s
            count += 1
            begin = perf_counter()
            yield x
            consume_s = perf_counter() - begin
        self.beside_s += producer.total - producer.first if count > 1 else 0.0

    def alltoall(self, x: Array) -> Array:
        """Call Communicator.alltoall and record it."""
        begin = perf_counter()
        self.comm.alltoall(x)
        return self._record("alltoall", x, begin)

    def _record(self, kind: str, x: Array, begin: float) -> Array:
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
        """Yield `comm` wrapped in `Counting`, and record the body of the `with` statement as one reduction."""
        counting, begin = Counting(comm, algorithm), perf_counter()
        yield counting
        self.count += 1
        self.coding_s += perf_counter() - begin - sum(call.seconds for call in counting.calls)
        self.calls = counting.calls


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
        """Copy this rank's row of each array, and then of the result of `own`, into all rows."""
        yield from pipelined.exchange_in_turn(self, arrays, own)

    def alltoall(self, x: Array) -> Array:
        """Copy this rank's row of x, (P, k), into all rows."""
        x[:] = x[self.rank]
        return x
