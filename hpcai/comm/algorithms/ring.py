"""The ring: schedule + fold + transport, as one stream.

A rank sends at each step what it received at the step before, also from the first lap into the second, so an all-reduce is one
stream without a pause. Connections of a rank to its neighbours carry it byte by byte (see transport/tcp_ring.py); over them two
ranks exchange whole arrays instead. Messages carry it in segments: a rank folds segment k of one step while segment k+1 is on its
way, and passes k on at once, so folds overlap with transfers and messages never exceed SEGMENT_BYTES, however long the array.
"""

from __future__ import annotations

import threading
from collections.abc import Iterable, Iterator
from functools import partial
from time import perf_counter

import numpy as np

from hpcai import ops
from hpcai.comm.algorithms import schedule
from hpcai.comm.protocols import Arrival, Pending, RingConnections, Transport
from hpcai.core.xp import Array, accumulation_dtype

SEGMENT_BYTES = 60 << 10
"""The longest message: shorter than those for which MPIs use a handshake over TCP (64 KiB), which waits behind queued data."""

WIDE_ELEMENTS = 1 << 24
"""16-bit arrays are reduced in blocks of this many elements, which bounds the f32 scratch to 64 MiB."""

IN_FLIGHT = 256
"""How many messages are under way at a time in each direction."""

CONNECTED_BYTES = 256 << 10
"""Connections beside MPI carry arrays of which each rank has so many bytes, if they are faster than messages."""

TURNS, LONG_S = 4, 0.02
"""Both ways take so many turns to show which is faster, two if one takes so many seconds: then the link limits both."""

_kept = threading.local()
"""Each thread keeps its scratch between calls: its pages are mapped, and requests on it can be used again."""


def allreduce(x: Array, transport: Transport, op: str = "sum") -> Array:
    """Reduce `x` over all ranks, in place, on a ring (see schedule.py for the two laps).

    Args:   x: (n,) contiguous; f16, bf16, f32, f64, i32, i64; any n >= 0, equal on all ranks. Overwritten.
            op: "sum", "mean", "max", "min". 16-bit values are summed in f32 and rounded once; the mean of integers truncates.
    Returns: x; the same bytes on every rank and from run to run.
    Cost:   2(P-1) messages a segment and 2n(P-1)/P elements sent per rank (16-bit: the first lap carries f32);
            scratch: 256 segments, 15 MiB, at most (16-bit: 4n bytes, 64 MiB at most).
    Source: Patarasuk & Yuan, JPDC 69(2), 2009, doi:10.1016/j.jpdc.2008.09.002.
    """
    beside = connections(transport, x.nbytes)
    for block in blocks(x):
        _finish(stream(block, transport, op, beside=beside))
    return x


def connections(transport: Transport, nbytes: int) -> RingConnections | None:
    """What carries an array of so many bytes: connections along the ring, or messages (None). Collective.

    The first long array has the ranks connect and try both ways. Not to be called while a stream is under way.
    """
    if transport.size == 1 or nbytes < CONNECTED_BYTES * transport.size:
        return None
    return transport.connected(partial(_are_faster, transport))


def _are_faster(transport: Transport, made: RingConnections) -> bool:
    """Whether connections carry an all-reduce faster than messages, for the slowest rank. The same on all ranks."""
    x, least = np.zeros(CONNECTED_BYTES * transport.size // 4, np.float32), np.full(2, np.inf)
    for turn in range(TURNS):
        times = np.zeros(2)
        for i, beside in enumerate((made, None)):
            begin = perf_counter()
            _finish(stream(x, transport, "sum", beside=beside))
            times[i] = perf_counter() - begin
        _finish(stream(times, transport, "max"))
        least = np.minimum(least, times) if turn > 1 else times  # the first turn does not count: MPI may connect there
        if turn and least.min() > LONG_S:
            break
    return bool(least[0] < least[1])


def stream(
    x: Array, transport: Transport, op: str, divisor: int = 0, lane: int = 0, beside: RingConnections | None = None
) -> Iterator[Pending]:
    """`allreduce` of one block as a generator: it yields what it waits for, so that the caller can do other work.

    divisor: of a mean, if it is not the number of ranks. lane: 0 or 1; two streams may run at a time, one in each lane.
    beside: the connections that carry it; None: messages do.
    """
    if beside is not None and transport.size == 2:
        yield from beside.carry(x, _exchange(x, transport, op, divisor or 2), lane)
        return
    first, folded = _folding_lap(x, transport, op, divisor or transport.size, True, beside)
    _, copied = _copying_lap(x, transport, beside)
    yield from _stream(transport, first, folded + copied, lane, beside)


def _exchange(x: Array, transport: Transport, op: str, divisor: int) -> list[Arrival]:
    """The arrivals where two ranks send each other all of `x` and both reduce it: as many bytes as in two laps, without a wait
    between these, and 16-bit values travel as they are. The owner of a chunk has the first operand, as in the laps.
    """
    verb, divisor = ("sum", divisor) if op == "mean" else (op, 1)
    chunks = [x[schedule.split(x.size, 2, chunk)] for chunk in range(2)]
    return [Arrival(one, verb, divisor, None, False, 1 if chunk == transport.rank else 2) for chunk, one in enumerate(chunks)]


def _finish(running: Iterator[Pending]) -> None:
    for pending in running:
        pending.wait()


def reduce_scatter(x: Array, transport: Transport, op: str = "sum") -> Array:
    """The first lap alone: rank r's chunk of `x` is reduced over all ranks, the rest of `x` is left undefined.

    Arguments as `allreduce`. Returns the rank's own chunk, a view. Cost: n(P-1)/P elements sent per rank.
    """
    beside = connections(transport, x.nbytes)
    _finish(_stream(transport, *_folding_lap(x, transport, op, transport.size, False, beside), 0, beside))
    return x[schedule.split(x.size, transport.size, transport.rank)]


def allgather(x: Array, transport: Transport) -> Array:
    """The second lap alone: every rank gives its own chunk of `x` and receives the others', in place.

    Any dtype. Cost: n(P-1)/P elements sent per rank.
    """
    beside = connections(transport, x.nbytes)
    _finish(_stream(transport, *_copying_lap(x, transport, beside), 0, beside))
    return x


def allgather_each(arrays: Iterable[Array], transport: Transport) -> Iterator[Array]:
    """`allgather` of several arrays in turn; the next array is taken and its transfer started before an array is yielded."""
    before: tuple[Array, Iterator[Pending]] | None = None
    beside: RingConnections | None = None
    for i, x in enumerate(arrays):
        beside = connections(transport, x.nbytes) if i == 0 else beside
        running = _stream(transport, *_copying_lap(x.reshape(-1), transport, beside), i % 2, beside)
        next(running, None)  # begun: its first messages are on their way
        if before is not None:
            _finish(before[1])
            yield before[0]
        before = x, running
    if before is not None:
        _finish(before[1])
        yield before[0]


def broadcast(x: Array, transport: Transport, root: int = 0) -> Array:
    """Copy `x` from `root` to all ranks, in place, along a chain: each rank passes a segment on while the next arrives.

    Any dtype. Cost: n elements received and sent per rank, P-1+k message times for k segments.
    """
    beside = connections(transport, x.nbytes)
    place, right, left = (
        (transport.rank - root) % transport.size,
        (transport.rank + 1) % transport.size,
        (transport.rank - 1) % transport.size,
    )
    if beside is not None:
        _finish(beside.carry(None, [Arrival(x, forward=place < transport.size - 1)]) if place else beside.carry(x, []))
        return x
    pieces = segments(x, -(-x.nbytes // SEGMENT_BYTES))
    receives: list[Pending] = []
    sends: list[Pending] = []
    for i, piece in enumerate(pieces):
        if place > 0:
            receives += [transport.receive(ahead, left) for ahead in pieces[len(receives) : i + IN_FLIGHT]]
            receives[i].wait()
        if place < transport.size - 1:
            sends.append(transport.send(piece, right))
    for pending in sends:
        pending.wait()
    return x


def _folding_lap(
    x: Array, transport: Transport, op: str, divisor: int, forward: bool, beside: RingConnections | None
) -> tuple[list[Array], list[Arrival]]:
    """The reduce-scatter: the segments to send first, and the arrivals. With `forward` reduced segments go on into lap two.

    16-bit values travel and are folded as f32, and are rounded once, after the mean's division, when a segment is reduced.
    """
    narrow = accumulation_dtype(x.dtype) != x.dtype
    acc = ops.cast_into.unchecked(np.empty(x.shape, np.float32), x) if narrow else x
    verb, divisor = ("sum", divisor) if op == "mean" else (op, 1)
    steps = schedule.reduce_scatter(transport.rank, transport.size)
    count = 1 if beside is not None else _segment_count(x, transport)
    arrivals = [Arrival(piece, verb) for step in steps[:-1] for piece in _pieces(acc, transport, step.receive, count)]
    for step in steps[-1:]:
        for wide, result in zip(
            _pieces(acc, transport, step.receive, count), _pieces(x, transport, step.receive, count), strict=True
        ):
            arrivals.append(Arrival(wide, verb, divisor, result if narrow else None, forward))
    return _pieces(acc, transport, steps[0].send, count) if steps else [], arrivals


def _copying_lap(x: Array, transport: Transport, beside: RingConnections | None) -> tuple[list[Array], list[Arrival]]:
    """The all-gather: the segments to send first, and the arrivals."""
    steps = schedule.allgather(transport.rank, transport.size)
    count = 1 if beside is not None else _segment_count(x, transport)
    arrivals = [
        Arrival(piece, forward=step is not steps[-1]) for step in steps for piece in _pieces(x, transport, step.receive, count)
    ]
    return _pieces(x, transport, steps[0].send, count) if steps else [], arrivals


def _stream(
    transport: Transport, first: list[Array], arrivals: list[Arrival], lane: int, beside: RingConnections | None
) -> Iterator[Pending]:
    """Send the segments of `first`; receive the arrivals in turn and send on those that go on. Yields what to wait for."""
    if beside is None:
        yield from _by_messages(transport, first, arrivals, lane)
    else:
        yield from beside.carry(first[0], arrivals, lane)


def _by_messages(transport: Transport, first: list[Array], arrivals: list[Arrival], lane: int) -> Iterator[Pending]:
    """`_stream` in messages.

    A segment of the second lap is received into memory from which a segment of the first lap was sent: that send must have ended.
    """
    right, left = (transport.rank + 1) % transport.size, (transport.rank - 1) % transport.size
    folds = sum(bool(arrival.op) for arrival in arrivals)
    buffers = scratch(lane, min(IN_FLIGHT, folds), max((arrival.target.nbytes for arrival in arrivals), default=0))
    outgoing = list(first)
    sends: list[Pending] = []
    receives: list[Pending] = []

    def send(limit: int) -> None:
        while len(sends) < min(limit, len(outgoing)):
            sends.append(transport.send(outgoing[len(sends)], right, lane))

    def landing(i: int) -> Array:
        target = arrivals[i].target
        return buffers[i % IN_FLIGHT][: target.nbytes].view(target.dtype) if arrivals[i].op else target

    for at, arrival in enumerate(arrivals):
        send(at + IN_FLIGHT)
        while len(receives) < min(at + IN_FLIGHT, len(arrivals)):
            i = len(receives)
            if folds and i >= folds:
                if i > at and not (i - folds < len(sends) and sends[i - folds].done()):
                    break
                yield from _until_done(sends[i - folds])
            receives.append(transport.receive(landing(i), left, lane))
        yield from _until_done(receives[at])
        if arrival.op:
            _fold(arrival, landing(at))
        if arrival.forward:
            outgoing.append(arrival.result)
    send(len(outgoing))
    for pending in sends:
        yield from _until_done(pending)


def _fold(arrival: Arrival, came: Array) -> None:
    ops.fold_into.unchecked(arrival.target, came, arrival.op)
    if arrival.divisor > 1:
        ops.divide_into.unchecked(arrival.target, arrival.divisor)
    if arrival.rounded is not None:
        ops.cast_into.unchecked(arrival.rounded, arrival.target)


def _until_done(pending: Pending) -> Iterator[Pending]:
    while not pending.done():
        yield pending


def scratch(lane: int, count: int, nbytes: int) -> list[Array]:
    """`count` buffers of at least `nbytes` bytes each, kept for this thread and lane."""
    room = -(-nbytes // 64) * 64
    kept: dict[int, Array] = _kept.__dict__.setdefault("lanes", {})
    if lane not in kept or kept[lane].size < count * room:
        kept[lane] = np.empty(count * room, np.uint8)
    return [kept[lane][k * room : (k + 1) * room] for k in range(count)]


def _segment_count(x: Array, transport: Transport) -> int:
    """Into how many segments each chunk of `x` is cut, in both laps: enough for the longest chunk in the dtype of the folds."""
    return max(1, -(-(-(-x.size // transport.size) * accumulation_dtype(x.dtype).itemsize) // SEGMENT_BYTES))


def _pieces(x: Array, transport: Transport, chunk: int, count: int) -> list[Array]:
    return segments(x[schedule.split(x.size, transport.size, chunk)], count)


def segments(x: Array, count: int) -> list[Array]:
    """`x` cut into `count` contiguous pieces."""
    return [x[schedule.split(x.size, count, k)] for k in range(count)]


def blocks(x: Array) -> list[Array]:
    """`x` in one block; a long 16-bit array in blocks of at most WIDE_ELEMENTS, which bounds the f32 scratch."""
    if x.dtype.itemsize != 2 or x.size <= WIDE_ELEMENTS:
        return [x]
    return segments(x, -(-x.size // WIDE_ELEMENTS))
