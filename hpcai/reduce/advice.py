"""Predicts the time of each way to reduce a gradient, from measurements on this machine.

For each collective, a curve of seconds over bytes is measured, up to sizes that take a tenth of a
second. Beyond these sizes, a byte costs as much as in the curve's last segment. Coding is timed on
the real sizes, on all ranks at once, with nothing sent. The fraction of coding that overlaps with
communication is measured too, since moving bytes also needs the core.

On several nodes with several ranks, the collectives on a node have their own curves, and payloads
are timed along all rails at once, since the rails share a node's link.
"""

from __future__ import annotations

import statistics
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from time import perf_counter
from typing import NamedTuple

import numpy as np

from hpcai.comm.background import Background
from hpcai.comm.communicator import Communicator
from hpcai.comm.levels import Levels, layout_of, levels_of
from hpcai.core.integers import ceil_div
from hpcai.core.xp import Array
from hpcai.reduce.bucket import BucketPart, BucketReducer
from hpcai.reduce.counting import Counting, Sent, SilentRank, node_bytes, sent_bytes
from hpcai.reduce.reducer import Reducer

KINDS = ("gradient", "allreduce", "allgather", "alltoall")
NODE_KINDS = ("allreduce", "reduce_scatter", "allgather", "broadcast")
MAX_MEASUREMENT_S = 0.1
REPEATS = 5
PART_BYTES = 1 << 18
"""Bytes of each array in the stream of all-gathers that is measured."""


class TimeCurve(NamedTuple):
    """The seconds of a collective at some sizes of its array, in bytes."""

    sizes: tuple[int, ...]
    seconds: tuple[float, ...]

    def at(self, nbytes: int) -> float:
        """Return the seconds for an array of `nbytes` bytes, by linear inter- or extrapolation.

        >>> curve = TimeCurve((0, 100, 200), (1.0, 2.0, 4.0))
        >>> curve.at(50), curve.at(300)
        (1.5, 6.0)
        """
        last = self.sizes[-1]
        if nbytes <= last or len(self.sizes) == 1:
            return float(np.interp(nbytes, self.sizes, self.seconds))
        slope = max(0.0, self.seconds[-1] - self.seconds[-2]) / (last - self.sizes[-2])
        return self.seconds[-1] + slope * (nbytes - last)


class LinkModel(NamedTuple):
    """The measured speed of the connection between ranks.

    Attributes:
        curves: one for each kind of collective; with two levels also for those within a node,
            under keys such as "node allgather".
        call_s: the seconds per call, during which the core is busy.
        byte_s: the seconds per byte.
        hidden: the fraction of the transfer time that can overlap with coding.

    The last three describe `allgather_each`; with two levels, along a rail while all rails send.
    """

    curves: dict[str, TimeCurve]
    call_s: float
    byte_s: float
    hidden: float


class Prediction(NamedTuple):
    """The predicted cost of one --compress choice, summed over all buckets.

    Attributes:
        name: the reducer's name.
        coding_s: seconds of coding that communication does not hide.
        wire_s: seconds of communication.
        sent: bytes that a rank sends; on several nodes, bytes that leave a node.
        last_s: seconds of communication for the last bucket.
        hidden_s: seconds of communication that the backward pass hides (see `with_overlap`).
    """

    name: str
    coding_s: float
    wire_s: float
    sent: float
    last_s: float = 0.0
    hidden_s: float = 0.0

    @property
    def seconds(self) -> float:
        """Return the seconds by which the reduction makes a step longer."""
        return self.coding_s + self.wire_s - self.hidden_s


def measure_link(comm: Communicator, largest: int, algorithm: str = "auto") -> LinkModel:
    """Measure the collectives on arrays of up to `largest` bytes.

    The result is the same on all ranks. Collective.

    All-reduces use `algorithm`. Gradients have their own curve, since they are symmetric arrays,
    which are faster on a node.
    """
    allreduce = partial(comm.allreduce, op="mean", algorithm=algorithm)

    def allgather_bytes(x: Array) -> Array:
        return comm.allgather(x.view(np.uint8))

    curves = {
        "gradient": _measure_curve(comm, allreduce, comm.symmetric_empty, largest),
        "allreduce": _measure_curve(comm, allreduce, np.empty, largest),
        "allgather": _measure_curve(comm, allgather_bytes, np.empty, largest),
        "alltoall": _measure_curve(comm, comm.alltoall, np.empty, largest),
    }
    levels = comm.levels()
    if levels is None:
        return LinkModel(curves, *_measure_stream(comm))
    for kind in NODE_KINDS:
        curves[f"node {kind}"] = _measure_curve(comm, getattr(levels.node, kind), np.empty, largest)
    return LinkModel(curves, *_measure_stream(comm, levels))


def predict(
    reducers: Sequence[tuple[int, Reducer | BucketReducer]], comm: Communicator, link: LinkModel
) -> Prediction:
    """Predict the cost of reducing arrays of these lengths with their reducers.

    Equal on all ranks. Collective.
    """
    coding_s = 0.0
    comm_s = 0.0
    last_s = 0.0
    total_sent_bytes = 0.0
    layout = layout_of(comm)
    levels = levels_of(comm)
    for n, reducer in reducers:
        gradient = np.random.default_rng([comm.rank, n]).standard_normal(n, np.float32)
        if isinstance(reducer, BucketReducer):
            bucket = reducer
        else:
            bucket = BucketReducer([BucketPart(slice(0, n), reducer)])
        counting = Counting(SilentRank(comm.rank, comm.size, layout), gradient=gradient)
        timings = _measure_coding(bucket, gradient, comm, counting)
        if levels is None:
            traffic = _traffic(counting.calls, link, comm.size)
        else:
            traffic = _traffic_by_node(counting.calls, link, comm, levels)
        stream_s = link.byte_s * traffic.streamed_bytes
        coding_s += statistics.median(
            spent_s - link.hidden * min(overlap_s, stream_s) for spent_s, overlap_s in timings
        )
        last_s = traffic.calls_s + stream_s
        comm_s += last_s
        total_sent_bytes += traffic.sent
    _, first_reducer = reducers[0]
    return Prediction(first_reducer.name, coding_s, comm_s, total_sent_bytes, last_s)


class _Traffic(NamedTuple):
    """The communication of one reduction.

    Attributes:
        calls_s: the seconds that coding cannot overlap.
        streamed_bytes: the bytes of the arrays in streams.
        sent: as in `Prediction`.
    """

    calls_s: float
    streamed_bytes: float
    sent: float


def _traffic(calls: Sequence[Sent], link: LinkModel, ranks: int) -> _Traffic:
    """Return the traffic of a rank's calls on one level."""
    streamed_bytes = sum(call.nbytes for call in calls if call.beside)
    sent = sum(sent_bytes(call, ranks) for call in calls)
    return _Traffic(_calls_s(calls, link), streamed_bytes, sent)


def _traffic_by_node(
    calls: Sequence[Sent], link: LinkModel, comm: Communicator, levels: Levels
) -> _Traffic:
    """Return the traffic of the busiest node, from the calls of all ranks. Collective."""
    streamed_bytes = sum(call.nbytes for call in calls if call.beside)
    rail_bytes = sum(node_bytes(call, comm.layout) for call in calls if call.level == "rail")
    world_bytes = sum(node_bytes(call, comm.layout) for call in calls if call.level == "all")
    node_sums = levels.node.allreduce(np.array([streamed_bytes, rail_bytes], np.float64))
    node_streamed_bytes, all_rails_bytes = node_sums
    local = _Traffic(
        calls_s=_calls_s(calls, link),
        streamed_bytes=node_streamed_bytes / levels.rails,
        sent=all_rails_bytes + world_bytes,
    )
    maxima = comm.allreduce(np.array(local, np.float64), "max")
    return _Traffic(*maxima.tolist())


def _calls_s(calls: Sequence[Sent], link: LinkModel) -> float:
    """Return the seconds of the blocking calls, and of starting the calls in streams."""
    seconds = 0.0
    for call in calls:
        if call.beside:
            seconds += link.call_s
        else:
            kind = f"node {call.kind}" if call.level == "node" else call.kind
            seconds += link.curves[kind].at(call.nbytes)
    return seconds


def with_overlap(
    predictions: Sequence[Prediction], share: float, backward_s: float
) -> list[Prediction]:
    """Return the predictions for a run that overlaps reductions with the backward pass.

    The last bucket is full only when the backward pass ends, so it is never hidden. Coding takes
    the core from the backward pass, so overlapping these two saves nothing.

    Args:
        predictions: without overlap.
        share: the fraction of the overlapping time that is saved (see `measure_overlap`).
        backward_s: the seconds of the backward pass.
    """
    return [
        prediction._replace(hidden_s=share * min(prediction.wire_s - prediction.last_s, backward_s))
        for prediction in predictions
    ]


def measure_overlap(comm: Communicator, nbytes: int) -> float:
    """Time all-reduces of `nbytes` on a background thread while equally long matrix products run.

    Collective.

    Returns: the saved fraction of the shorter of both times, 0 to 1; the same on all ranks.
    """
    x = comm.symmetric_empty(max(1, nbytes // 4))
    matrix = np.zeros((256, 256), np.float32)
    background = Background()
    _fill(x)
    reducing_s = measure_seconds(comm, partial(comm.allreduce, x, "mean"))
    matmul_s = measure_seconds(comm, lambda: matrix @ matrix)
    matmuls = max(1, round(reducing_s / matmul_s))

    def compute() -> None:
        for _ in range(matmuls):
            matrix @ matrix  # only to keep the core busy

    def both() -> None:
        background.start(comm.allreduce, x, "mean")
        compute()
        background.wait()

    computing_s = measure_seconds(comm, compute)
    both_s = measure_seconds(comm, both)
    saved_s = reducing_s + computing_s - both_s
    return float(np.clip(saved_s / min(reducing_s, computing_s), 0.0, 1.0))


def best(predictions: Sequence[Prediction], gain: float = 1.05) -> Prediction:
    """Return the fastest prediction if it beats the first by a factor of `gain`, else the first."""
    baseline = predictions[0]
    fastest = min(predictions, key=lambda prediction: prediction.seconds)
    return fastest if baseline.seconds > gain * fastest.seconds else baseline


def _fill(x: Array) -> None:
    """Fill x with values like a gradient's. The lossless codec would send zeros in no time."""
    x[...] = np.resize(np.random.default_rng(0).standard_normal(1 << 12, np.float32), x.shape)


def _measure_curve(
    comm: Communicator,
    collective: Callable[[Array], object],
    allocate: Callable[..., Array],
    largest: int,
) -> TimeCurve:
    """Time a collective on arrays that grow fourfold, up to `largest` bytes or MAX_MEASUREMENT_S.

    `allocate(shape, dtype)` creates each array, which has one row for each rank. Collective.
    """
    sizes: list[int] = []
    seconds: list[float] = []
    width = 16
    max_bytes = max(largest, 1024)
    max_width = ceil_div(max_bytes, 4 * comm.size)  # f32 elements of a row
    while True:
        x = allocate((comm.size, width), np.float32)
        _fill(x)
        sizes.append(x.nbytes)
        seconds.append(measure_seconds(comm, partial(collective, x)))
        if x.nbytes >= max_bytes or seconds[-1] > MAX_MEASUREMENT_S:
            return TimeCurve(tuple(sizes), tuple(seconds))
        width = min(4 * width, max(width + 1, max_width))


def _measure_stream(comm: Communicator, levels: Levels | None = None) -> tuple[float, float, float]:
    """Measure `call_s`, `byte_s` and `hidden_fraction` of `LinkModel` on a stream of all-gathers.

    Three streams are timed: long arrays, long arrays with copies, short arrays with copies. The
    copies for an array take about as long as its all-gather. That time is measured on long arrays:
    a curve of small arrays, extended to long arrays, would turn a disturbance of its last points
    into thousands of copies.

    If `levels` is given, the streams run along all rails at once.

    Returns: the seconds per call, the seconds per byte, and the fraction of the transfer time that
        overlaps with the copies, which stand in for coding.
    """
    group = comm if levels is None else levels.rail
    source = np.zeros(4 * PART_BYTES, np.uint8)
    target = np.empty_like(source)
    copy_s = measure_seconds(comm, lambda: np.copyto(target, source))
    part = np.zeros((group.size, PART_BYTES // group.size), np.uint8)
    allgather_s = measure_seconds(comm, partial(group.allgather, part))
    stream_length = int(np.clip(MAX_MEASUREMENT_S / allgather_s, 8, 64))
    copies = max(1, round(allgather_s / copy_s))

    def with_copies(rows: list[Array], copies: int) -> Iterator[Array]:
        for row in rows:
            for _ in range(copies):
                np.copyto(target, source)
            yield row

    def stream_s(row_bytes: int, copies: int) -> float:
        """Return the seconds of a stream of all-gathers, with `copies` copies before each."""
        rows = [
            np.zeros((group.size, row_bytes // group.size), np.uint8) for _ in range(stream_length)
        ]
        return measure_seconds(
            comm, lambda: sum(1 for _ in group.allgather_each(with_copies(rows, copies)))
        )

    copying_s = measure_seconds(
        comm, lambda: sum(1 for _ in with_copies([source] * stream_length, copies))
    )
    calls_s = max(0.0, stream_s(8 * group.size, copies) - copying_s)
    bytes_s = max(1e-9, stream_s(PART_BYTES, 0) - calls_s)
    saved_s = bytes_s + copying_s + calls_s - stream_s(PART_BYTES, copies)
    hidden_fraction = min(1.0, max(0.0, saved_s / min(bytes_s, copying_s)))
    return calls_s / stream_length, bytes_s / (stream_length * PART_BYTES), hidden_fraction


def _measure_coding(
    reducer: BucketReducer, gradient: Array, comm: Communicator, counting: Counting
) -> list[tuple[float, float]]:
    """Time a few reductions that send nothing.

    Return for each the seconds of coding on the slowest rank, and how many of these seconds
    communication could hide. `counting` keeps the calls of the last reduction.
    """
    original = gradient.copy()
    reducer.init(gradient)
    timings = np.zeros((1 + REPEATS, 2))  # the first row is a warm-up
    for timing in timings:
        gradient[:] = original
        counting.calls.clear()
        counting.beside_s = 0.0
        comm.barrier()
        begin = perf_counter()
        reducer.reduce(gradient, counting)
        coding_s = perf_counter() - begin - sum(call.seconds for call in counting.calls)
        timing[:] = (coding_s, counting.beside_s)
    comm.allreduce(timings, "max")
    return [(spent_s, min(spent_s, overlap_s)) for spent_s, overlap_s in timings[1:].tolist()]


def measure_seconds(comm: Communicator, call: Callable[[], object]) -> float:
    """Return the lower quartile of the times of 5 calls (3 if they are slow), after a warm-up.

    The slowest rank's time counts. Disturbances, above all lost packets, only make a call longer.
    """
    times: list[float] = []
    while len(times) <= REPEATS:
        comm.barrier()
        begin = perf_counter()
        call()
        elapsed = np.array([perf_counter() - begin])
        times.append(float(comm.allreduce(elapsed, "max")[0]))
        if len(times) > 3 and sum(times) > 2 * MAX_MEASUREMENT_S:
            break
    after_warmup = sorted(times[1:])
    return after_warmup[len(after_warmup) // 4]
