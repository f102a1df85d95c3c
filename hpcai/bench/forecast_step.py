"""Runs the trainer's step as one rank of a large job, and records its times and collectives."""

from __future__ import annotations

import dataclasses
import functools
import itertools
from collections.abc import Callable
from time import perf_counter
from typing import Any, NamedTuple, cast

import numpy as np

from hpcai.bench.forecast_rank import CallLog, RecordedCall, RecordingRank
from hpcai.comm.algorithms.table import ALGORITHMS, WorldShape
from hpcai.comm.base.layout import NodeLayout
from hpcai.comm.base.timing import slowest
from hpcai.comm.communicator import Communicator
from hpcai.comm.executors.cost_model import Constants
from hpcai.comm.watchdog.background import Background, Deferred
from hpcai.common.choices import OFF, Requirements, allowed, because, other_than, unmet_requirements
from hpcai.common.integers import ceil_div
from hpcai.common.xp import Array
from hpcai.data.dataset import Dataset
from hpcai.errors import UsageError
from hpcai.parallel import mesh
from hpcai.parallel.zero import ShardedGradients
from hpcai.reduce import Reduced, chunks_of
from hpcai.strategies.sharded import Sharded
from hpcai.strategies.strategy import State, find_state, get_state
from hpcai.strategies.wrappers.compressed import CompressionState
from hpcai.train import buckets
from hpcai.train.builders import parts
from hpcai.train.options.compatibility import format_option
from hpcai.train.options.options import Options
from hpcai.train.planning import checks
from hpcai.train.replica import Replica, may_overlap_units, new_replica
from hpcai.train.settings import TrainingSettings
from hpcai.train.setup.auto_compress import BACKWARD_FRACTION
from hpcai.train.step import train_step
from hpcai.train.training import load_batch, sample_buffer

MAX_TIMED_STEPS = 25
TIMED_S = 1.5
"""Steps are timed until they have taken so many seconds. One step that is not timed comes first."""

LR = 1e-9
"""So small that the model stays finite, although its sums lack the other ranks."""

_LEAVE_OUT = "leave it out to forecast the step without it"

MODELED: Requirements = {
    "tp": because(1, "only data parallelism and --zero are modeled"),
    "pp": because(1, "only data parallelism and --zero are modeled"),
    "strategy": because("sync", "only synchronous steps are modeled"),
    "device": because(
        "cpu", "leave it out, and give the time of a step on one GPU as --compute-ms"
    ),
    "compress": because(other_than("auto", "reproducible"), "name another codec, or none"),
    "optimizer": because(other_than("muon"), "its ranks do unequal work; take adamw"),
    "allreduce_algorithm": because(
        ("auto", *(name for name in ALGORITHMS if name != "mpi")), "others have no schedule"
    ),
    "balance": because("equal", "all ranks are taken to be equally fast"),
    "elastic": because("never", _LEAVE_OUT),
    "redundancy": because(0, _LEAVE_OUT),
    **dict.fromkeys(
        ("private", "guard", "robust", "prune", "lora_rank", "dry_run", "find_lr"),
        because(OFF, _LEAVE_OUT),
    ),
}
"""The values of options that a forecast covers."""


class EarlyBucket(NamedTuple):
    """A gradient bucket that a background thread reduces during backward, or a unit of ZeRO.

    Attributes:
        share: its fraction of the gradient, or of all units that are sent.
        ready_s: the compute time until it is full.
    """

    share: float
    ready_s: float
    coding_s: float
    calls: tuple[RecordedCall, ...]


class StepTrace(NamedTuple):
    """What a rank does in a step.

    Attributes:
        computing_s: the time of forward, backward and update.
        backward_end_s: the compute time after which the rank waits for the early buckets.
        coding_s: the time of encoding, decoding and rounding, without that of the early buckets.
        calls: the collectives, without those of the early buckets.
        early: the buckets that are reduced during backward.
    """

    computing_s: float
    backward_end_s: float
    coding_s: float
    calls: tuple[RecordedCall, ...]
    early: tuple[EarlyBucket, ...]

    @property
    def all_coding_s(self) -> float:
        """The seconds of coding on both threads."""
        return self.coding_s + sum(bucket.coding_s for bucket in self.early)

    @property
    def all_calls(self) -> list[RecordedCall]:
        """The collectives of both threads, in order."""
        return [*(call for bucket in self.early for call in bucket.calls), *self.calls]


class RankSpeed(NamedTuple):
    """A rank's cores, and its compute and coding time in a step. None means: measure it."""

    cores: int = 1
    computing_s: float | None = None
    coding_s: float | None = None


def require_modeled(options: Options, ranks: int) -> None:
    """Raise UsageError for options that the trainer refuses or that the forecast cannot model."""
    checks.require_ranks(TrainingSettings.of(options, ranks))
    settings = vars(options) | mesh.sizes(options.mesh, ranks)._asdict()
    for name in unmet_requirements(MODELED, settings):
        expected = allowed(MODELED[name])
        raise UsageError(
            "expected options that a forecast models, got "
            f"{format_option(name, settings[name])}; "
            f"{expected.reason}"
        )


class StepRehearsal:
    """Rank 0's replica in a job of this shape.

    samples: the largest share of a batch, for which all ranks wait.
    overlaps: whether the trainer reduces buckets on a thread there.
    """

    def __init__(
        self,
        settings: TrainingSettings,
        dataset: Dataset,
        shape: WorldShape,
        constants: Constants,
        speed: RankSpeed,
    ):
        """constants: by which the trainer chooses its buckets and the thread."""
        self._settings = settings.replace(compress_warmup_steps=0)
        self._dataset = dataset
        self._speed = speed
        self._log = CallLog()
        rank = RecordingRank(shape, constants, self._log)
        self.replica = new_replica(self._settings, dataset, cast(Communicator, rank))
        self.samples = ceil_div(settings.batch, shape.ranks)
        self.overlaps = _overlaps(settings, self.replica, constants, speed.cores)
        self._clock = _StepClock(self._log, get_state(self.replica.state, Sharded).setup.units)
        if isinstance(gradients := self.replica.gradients, ShardedGradients):
            gradients.transfers.executor = cast(Background, self._clock) if self.overlaps else None
        self.replica.executor = self._clock if self.overlaps else Deferred()
        strategy = self.replica.strategy
        self.replica.strategy = strategy._replace(
            filled=functools.partial(self._clock.reduce, strategy.filled)
        )
        _log_busy_rails(self.replica, rank.layout, self._log)

    def trace(self, comm: Communicator) -> StepTrace:
        """Make some steps, and return the one of median length. Collective.

        comm: the real ranks. All compute at once, as they would in a run, and the slowest one's
        step counts.
        """
        x, target = self._batch(comm)
        step = functools.partial(self._step, x, target)
        step(0)  # loads kernels, and finds the state that a user's model writes
        is_coding_timed = self._speed.coding_s is None and self._settings.compress != "none"
        is_timed = self._speed.computing_s is None or is_coding_timed
        trace = _median_step(step, comm) if is_timed else step(1)
        if self._speed.computing_s is not None:
            trace = _with_computing(trace, self._speed.computing_s, self.replica.settings)
        if self._speed.coding_s is not None:
            trace = with_coding(trace, self._speed.coding_s)
        elif not is_timed:
            trace = with_coding(trace, 0.0)
        return trace

    def _batch(self, comm: Communicator) -> tuple[Array, Array]:
        """Return a rank's samples, repeated if the dataset is too small.

        The batch is empty if the user gave the compute time.

        Collective.
        """
        # Split the batch over the real ranks of `comm`, not over those of the imagined job.
        role = self.replica.role._replace(portion=(comm.rank, comm.size))
        reader = dataclasses.replace(
            self.replica,
            strategy=self.replica.strategy._replace(role=lambda state: role),
            settings=self._settings.replace(batch=self.samples * comm.size),
        )
        buffer = sample_buffer(self._dataset, self.samples, reader)
        first_step = 0
        x, target, _ = load_batch(self._dataset, reader, first_step, buffer)
        is_timed = self._speed.computing_s is None and len(x) > 0
        sample_indices = np.arange(self.samples if is_timed else 0) % max(1, len(x))
        return x[sample_indices], target[sample_indices]

    def _step(self, x: Array, target: Array, step: int) -> StepTrace:
        """Run one training step, and return its times and collectives."""
        self._clock.begin()
        train_step(self.replica, x, target, self._settings.batch, step, LR)
        return self._clock.end()


class _StepClock(Deferred):
    """Divides the time of a step.

    As a replica's executor it reduces early buckets at once, and notes when they were full.
    """

    def __init__(self, log: CallLog, gradient_buckets: list[slice]):
        super().__init__()
        self._log = log
        self._lengths = [bucket.stop - bucket.start for bucket in gradient_buckets]
        self.begin()

    def begin(self) -> None:
        """Start a step."""
        self._log.calls.clear()
        self._early: list[EarlyBucket] = []
        self._coding_s = 0.0
        self._backward_end_s = 0.0
        self._start_s = self._now()

    def reduce(self, filled: Callable[[State, int], None], state: State, bucket: int) -> None:
        """Call a strategy's `filled`, and count its time as coding."""
        start_s = self._now()
        filled(state, bucket)
        self._coding_s += self._now() - start_s

    def start(self, call: Callable[..., Any], *arguments: Any) -> None:
        """Reduce an early bucket now, by call(*arguments), and record it as an EarlyBucket.

        The last argument is its index. Its collectives move from the log into that record.
        """
        ready_s = self._computing_s()
        coding_before_s = self._coding_s
        first_call = len(self._log.calls)
        call(*arguments)
        bucket = EarlyBucket(
            share=self._lengths[arguments[-1]] / sum(self._lengths),
            ready_s=ready_s,
            coding_s=self._coding_s - coding_before_s,
            calls=tuple(self._log.calls[first_call:]),
        )
        self._early.append(bucket)
        del self._log.calls[first_call:]

    def wait(self) -> None:
        """Note that backward has ended."""
        self._backward_end_s = self._computing_s()

    def end(self) -> StepTrace:
        """Return the step since `begin`."""
        coding_s = self._coding_s - sum(bucket.coding_s for bucket in self._early)
        shares = max(1.0, sum(bucket.share for bucket in self._early))  # units travel repeatedly
        return StepTrace(
            computing_s=self._computing_s(),
            backward_end_s=self._backward_end_s,
            coding_s=coding_s,
            calls=tuple(self._log.calls),
            early=tuple(bucket._replace(share=bucket.share / shares) for bucket in self._early),
        )

    def _now(self) -> float:
        """Return the time on a clock that stops while calls are being recorded."""
        return perf_counter() - self._log.spent_s

    def _computing_s(self) -> float:
        return self._now() - self._start_s - self._coding_s


def _overlaps(
    settings: TrainingSettings, replica: Replica, constants: Constants, cores: int
) -> bool:
    """Return whether `new_replica` would overlap on a rank with this many cores."""
    if not parts.overlaps(settings, replica.mesh):
        return False
    if settings.zero > 1:
        return may_overlap_units(settings, len(replica.mesh.world.layout.nodes))
    sent_bytes = [replica.buffers.grads[bucket].nbytes for bucket in replica.buckets]
    gain_s = buckets.overlap_gain_s(
        sent_bytes, replica.mesh.world.layout, constants, spare_core=cores > 1
    )
    return settings.overlap == "always" or gain_s > 0


def _log_busy_rails(replica: Replica, layout: NodeLayout, log: CallLog) -> None:
    """Let each reducer that compresses by node tell the log how many rails share the link.

    Rank 0 sees only its own.
    """

    def with_logging(reduce: Callable[..., Reduced], rails: float) -> Callable[..., Reduced]:
        @functools.wraps(reduce)
        def logged(*arguments: Any) -> Reduced:
            log.busy_rails = rails
            return reduce(*arguments)

        return logged

    compression = find_state(replica.state, CompressionState)
    if not compression:
        return
    for bucket in compression.reducers:
        for part in bucket.parts:
            reducer = part.reducer
            chunks = chunks_of(reducer)
            if chunks is None:
                continue
            length = part.where.stop - part.where.start
            # a fraction, since the last rail takes the rest
            rails = length / chunks(layout, length)[0].stop
            part.reducer = reducer._replace(
                reduce=with_logging(reducer.reduce, rails),
                keep=with_logging(reducer.keep, rails) if reducer.keep else None,
            )


def _median_step(step: Callable[[int], StepTrace], comm: Communicator) -> StepTrace:
    """Time some steps, and return the slowest rank's trace of the median step. Collective.

    step: runs the step with this number, and returns its trace.
    """
    traces: list[StepTrace] = []
    slowest_s: list[float] = []
    while len(traces) < MAX_TIMED_STEPS and sum(slowest_s) < TIMED_S:
        comm.barrier()
        traces.append(step(len(traces) + 1))
        slowest_s.append(slowest(comm, _busy_s(traces[-1])))
    median_index = int(np.argsort(slowest_s)[(len(traces) - 1) // 2])
    _, slowest_rank = comm.allreduce_object((_busy_s(traces[median_index]), comm.rank), max)
    return comm.broadcast_object(traces[median_index], slowest_rank)


def _busy_s(trace: StepTrace) -> float:
    return trace.computing_s + trace.all_coding_s


def _with_computing(trace: StepTrace, computing_s: float, settings: TrainingSettings) -> StepTrace:
    """Return the trace with this time of computing.

    The last micro-batch's backward ends it, and fills buckets evenly. ZeRO 2 sends during every
    backward, and ZeRO 3 all the time.
    """
    sending_s = computing_s if settings.zero == 3 else BACKWARD_FRACTION * computing_s
    if settings.zero < 2:
        sending_s /= settings.micro_batches
    filled_fractions = itertools.accumulate(bucket.share for bucket in trace.early)
    early = [
        bucket._replace(ready_s=computing_s - sending_s * (1 - filled_fraction))
        for bucket, filled_fraction in zip(trace.early, filled_fractions, strict=True)
    ]
    return trace._replace(computing_s=computing_s, backward_end_s=computing_s, early=tuple(early))


def with_coding(trace: StepTrace, coding_s: float) -> StepTrace:
    """Return the trace with this time of coding, which the buckets share by their lengths."""
    early = tuple(bucket._replace(coding_s=bucket.share * coding_s) for bucket in trace.early)
    return trace._replace(coding_s=coding_s - sum(bucket.coding_s for bucket in early), early=early)
