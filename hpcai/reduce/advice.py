"""Predicts the time of each way to reduce a gradient, from measurements on this machine.

For each collective, a curve of seconds over bytes is measured, up to sizes that take a tenth of a
second. Beyond these sizes, a byte costs as much as in the curve's last segment. Coding is timed on
the real sizes, on all ranks at once, with nothing sent. A wire format has a curve of its own, since
its coding overlaps with its transfers.

On several nodes with several ranks, the collectives on a node have their own curves, and payloads
are timed along all rails at once, since the rails share a node's link.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from functools import lru_cache, partial
from time import perf_counter
from typing import Any, NamedTuple

import numpy as np

from hpcai.comm.algorithms.compressed import CompressedCall
from hpcai.comm.base.levels import Levels, layout_of, levels_of
from hpcai.comm.base.timing import Work, local_seconds, seconds_of
from hpcai.comm.communicator import Communicator
from hpcai.comm.executors.cost_model import efficient_bytes
from hpcai.comm.watchdog.background import Background
from hpcai.common.integers import ceil_div
from hpcai.common.xp import Array, namespace, to_library
from hpcai.ops import native, wire
from hpcai.ops.blocks import BLOCK
from hpcai.reduce.buckets.bucket import BucketPart, BucketReducer
from hpcai.reduce.buckets.compression import BUCKET_BYTES
from hpcai.reduce.buckets.counting import Counting, Sent, SilentRank, node_bytes, sent_bytes
from hpcai.reduce.overlap import ThreadWork, exposed_s
from hpcai.reduce.reducers.reducer import Reducer
from hpcai.reduce.reducers.wire import flat_call

KINDS = ("gradient", "allreduce", "allgather", "alltoall")
NODE_KINDS = ("allreduce", "reduce_scatter", "allgather", "broadcast")
MAX_MEASUREMENT_S = 0.1
REPEATS = 5

SAFE_CODECS = ("none", "bf16", "fp8")
"""These cost no accuracy with any optimizer (bench/results/convergence.md)."""

TIMED_ELEMENTS = 1 << 18, 1 << 22
"""The shortest and the longest array with which `fastest_format` measures."""


class TimeCurve(NamedTuple):
    """The seconds of a collective at some sizes of its array, in bytes."""

    sizes: tuple[float, ...]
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
        curves: one for each kind of collective; with two levels also for those within a node
            and along a rail, under keys such as "node allgather". `predict` adds wire formats.
        call_s, byte_s: the seconds of a short all-gather, and for each byte of a long one.
        hidden: always 0; programs may unpack it.
    """

    curves: dict[str, TimeCurve]
    call_s: float = 0.0
    byte_s: float = 0.0
    hidden: float = 0.0


class Prediction(NamedTuple):
    """The predicted cost of one --compress choice, summed over all buckets.

    Attributes:
        name: the reducer's name.
        coding_s: seconds of coding.
        wire_s: seconds of communication that coding does not hide.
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

    def followed_by(self, later: Prediction) -> Prediction:
        """Return the cost of these buckets and later ones, without overlap."""
        return later._replace(
            coding_s=self.coding_s + later.coding_s,
            wire_s=self.wire_s + later.wire_s,
            sent=self.sent + later.sent,
        )


def measure_link(comm: Communicator, largest: int, algorithm: str = "auto") -> LinkModel:
    """Measure the collectives on arrays of up to `largest` bytes.

    The result is the same on all ranks. Collective.

    All-reduces use `algorithm`. Gradients have their own curve, since they are symmetric arrays,
    which are faster on a node.
    """
    allreduce = partial(comm.allreduce, op="mean", algorithm=algorithm)
    curve = partial(_measure_curve, comm, allocate=np.empty, largest=largest)
    curves = {
        "gradient": curve(allreduce, allocate=comm.symmetric_empty),
        "allreduce": curve(allreduce),
        "allgather": curve(lambda x: comm.allgather(x.view(np.uint8))),
        "alltoall": curve(comm.alltoall),
    }
    levels = comm.levels()
    if levels is not None:
        for kind in NODE_KINDS:
            curves[f"node {kind}"] = curve(getattr(levels.node, kind))
        along_rail = curve(lambda x: levels.rail.allgather(x.view(np.uint8)))
        curves |= dict.fromkeys(("rail allgather", "rail alltoall"), along_rail)
    sizes, seconds = curves["allgather"]
    return LinkModel(curves, call_s=seconds[0], byte_s=seconds[-1] / sizes[-1])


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
        bucket_coding_s = _measure_coding(bucket, gradient, comm, counting)
        forms = sorted({call.kind for call in counting.calls} & wire.BITS.keys())
        for form in forms:
            if form not in link.curves:
                link.curves[form] = _measure_format(comm, form, 4 * max(n for n, _ in reducers))
        if levels is None:
            last_s = _calls_s(counting.calls, link)
            sent = sum(sent_bytes(call, comm.size) for call in counting.calls)
        else:
            last_s, sent = _traffic_by_node(counting.calls, link, comm, levels)
        if forms:  # their curves include the coding
            last_s = max(0.0, last_s - bucket_coding_s)
        coding_s += bucket_coding_s
        comm_s += last_s
        total_sent_bytes += sent
    _, first_reducer = reducers[0]
    return Prediction(first_reducer.name, coding_s, comm_s, total_sent_bytes, last_s)


def _traffic_by_node(
    calls: Sequence[Sent], link: LinkModel, comm: Communicator, levels: Levels
) -> list[float]:
    """Return the seconds and the sent bytes of the busiest node. Collective."""
    rail_bytes = sum(node_bytes(call, comm.layout) for call in calls if call.level == "rail")
    world_bytes = sum(node_bytes(call, comm.layout) for call in calls if call.level == "all")
    all_rails_bytes = levels.node.allreduce(float(rail_bytes))
    busy_fraction = all_rails_bytes / (levels.rails * rail_bytes) if rail_bytes else 0.0
    local = np.array([_calls_s(calls, link, busy_fraction), all_rails_bytes + world_bytes])
    return comm.allreduce(local, "max", out=local).tolist()


def _calls_s(calls: Sequence[Sent], link: LinkModel, busy_fraction: float = 1.0) -> float:
    """Return the seconds of a rank's calls. busy_fraction: of the rails, which share a link."""
    seconds = 0.0
    for call in calls:
        kind = call.kind if call.level == "all" else f"{call.level} {call.kind}"
        nbytes = call.nbytes * busy_fraction if call.level == "rail" else call.nbytes
        seconds += link.curves[kind].at(round(nbytes))
    return seconds


def with_overlap(
    predictions: Sequence[Prediction], share: float, backward_s: float
) -> list[Prediction]:
    """Return the predictions for a run that overlaps reductions with the backward pass.

    The last bucket is full only when the backward pass ends, so it is never hidden. Coding takes
    the core from the backward pass, so overlapping these two saves nothing.

    Args:
        predictions: without overlap.
        share: the fraction of a reduction's time that needs no core (see `measure_overlap`).
        backward_s: the seconds of the backward pass.
    """
    overlapped = []
    for prediction in predictions:
        early_s = prediction.wire_s - prediction.last_s
        early = ThreadWork(early_s, busy_s=(1 - share) * early_s)
        overlapped.append(prediction._replace(hidden_s=early_s - exposed_s([early], backward_s)))
    return overlapped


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


@contextmanager
def beside_backward_cores() -> Iterator[None]:
    """Give this thread's kernels the one core that they have while a backward pass runs."""
    if (kernels := native.kernels()) is None:
        yield
        return
    was_solo = kernels.set_solo(True)
    try:
        yield
    finally:
        kernels.set_solo(was_solo)


def fastest_format(
    comm: Communicator,
    elements: int,
    xp: Any,
    dtype: Any,
    prepare: Callable[[str, int], Work],
    overlaps: bool,
) -> str:
    """Time the caller's reduction with each of SAFE_CODECS, and return the best. Collective.

    Args:
        elements: of a bucket.
        dtype: in which they travel without compression.
        prepare: `prepare(codec, n)` returns the reduction of a step, on n synthetic elements.
        overlaps: whether steps will make that call beside the backward pass.
    """
    shortest, longest = TIMED_ELEMENTS
    if xp is not np:  # in shorter arrays than a GPU's buckets, launches would hide the gain
        from hpcai.comm.gpu.device import device_of  # here, since ranks on CPUs need none of it

        bucket_bytes = efficient_bytes(comm.layout, device_of(comm, xp).constants)
        longest = max(longest, int(min(bucket_bytes, BUCKET_BYTES)) // 4)
    n = int(np.clip(elements, shortest, longest))

    def finish(reduce: Work) -> None:
        reduce()
        if xp is not np:
            xp.cuda.get_current_stream().synchronize()

    predictions = []
    for name in SAFE_CODECS:
        if wire.BITS.get(name) == 8 * np.dtype(dtype).itemsize:  # saves nothing
            continue
        with beside_backward_cores() if overlaps else nullcontext():
            seconds = measure_seconds(comm, partial(finish, prepare(name, n)))
        predictions.append(Prediction(name, 0.0, seconds, 0.0))
    return best(predictions).name


def synthetic_gradient(allocate: Callable[..., Array], n: int, dtype: Any) -> Array:
    """Return `allocate(n, dtype)`, filled with values like a gradient's."""
    x = allocate(n, dtype)
    _fill(x)
    return x


def _fill(x: Array) -> None:
    """Fill x with values like a gradient's. The lossless codec would send zeros in no time."""
    values = np.random.default_rng(0).standard_normal(1 << 12, np.float32)
    x[...] = to_library(np.resize(values.astype(x.dtype), x.shape), namespace(x))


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


def _measure_format(comm: Communicator, form: str, largest: int) -> TimeCurve:
    """Time the mean in a wire format, by the bytes of its records. Collective."""

    @lru_cache(maxsize=1)
    def operands(n: int) -> tuple[CompressedCall, Array | None]:
        return flat_call(form, (), n), None if form in wire.STOCHASTIC else np.zeros(n, np.float32)

    def mean(x: Array) -> None:
        call, residual = operands(x.size)
        comm.compressed_mean(call, [x], residual)

    sizes, seconds = _measure_curve(comm, mean, comm.symmetric_empty, largest)
    ratio = wire.record_bytes(form) / (4 * BLOCK)
    return TimeCurve(tuple(ratio * nbytes for nbytes in sizes), seconds)


def _measure_coding(
    reducer: BucketReducer, gradient: Array, comm: Communicator, counting: Counting
) -> float:
    """Return the slowest rank's median seconds of coding, in a few reductions that send nothing.

    `counting` keeps the calls of the last reduction.
    """
    original = gradient.copy()
    reducer.init(gradient)
    times = []
    for _ in range(1 + REPEATS):  # the first is a warm-up
        gradient[:] = original
        counting.calls.clear()
        seconds = local_seconds(comm, lambda: reducer.reduce(gradient, counting), 1, perf_counter)
        times.append(seconds - sum(call.seconds for call in counting.calls))
    return float(np.median(comm.allreduce(np.array(times[1:]), "max", out="new")))


def measure_seconds(comm: Communicator, call: Work, count: int = 1) -> float:
    """Return the lower quartile of the times of 5 calls (3 if they are slow), after a warm-up.

    The slowest rank's time counts. Disturbances, above all lost packets, only make a call longer.

    count: each time is the mean of so many calls in a row.
    """
    times: list[float] = []
    while len(times) <= REPEATS:
        times.append(seconds_of(comm, call, count))
        if len(times) > 3 and count * sum(times) > 2 * MAX_MEASUREMENT_S:
            break
    after_warmup = sorted(times[1:])
    return after_warmup[len(after_warmup) // 4]
