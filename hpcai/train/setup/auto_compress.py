"""--compress auto: predict the fastest codec for this model from measurements on this machine."""

from __future__ import annotations

import statistics
import sys
from collections.abc import Callable, Sequence
from functools import partial
from time import perf_counter
from typing import Any

import numpy as np

from hpcai import ops
from hpcai.comm import Background, Communicator, has_two_levels, votes
from hpcai.common import arena
from hpcai.common.text import counted
from hpcai.data import sharding
from hpcai.data.dataset import Dataset
from hpcai.errors import UsageError
from hpcai.ops import threads
from hpcai.parallel import gradient_sums
from hpcai.parallel import mesh as meshes
from hpcai.reduce import FOR_SHARDS, BucketCompression, Prediction, advice, bucket_reducers, exact
from hpcai.strategies.sharded import Sharded
from hpcai.strategies.strategy import get_state
from hpcai.strategies.wrappers.compressed import reduce_scaled
from hpcai.train.builders import device
from hpcai.train.builders.parts import build_model, build_reducers, describe_trained
from hpcai.train.options.own_name import is_own_codec
from hpcai.train.replica import Replica, may_overlap_units, new_replica, plan_buckets
from hpcai.train.settings import TrainingSettings
from hpcai.train.setup import memory_check
from hpcai.train.step import cut_micro_batches

CANDIDATES = ("none", "bf16", "int8", "int4", "powersgd:4")
"""What "auto" considers with SGD: codecs that cost no accuracy (bench/results/convergence.md)."""

BACKWARD_FRACTION = 2 / 3
"""Backward's fraction of a step's compute time: it has two matmuls for each one of forward."""

F32_BYTES = 4

WARMUP_STEPS = 2
"""The first timed steps, which do not count."""

TABLE_CODECS = (
    "none",
    "bf16",
    "fp16",
    "fp8",
    "int8",
    "int8sr",
    "int8sum",
    "dynamiq:5",
    "int4",
    "dynamiq:3",
    "sign",
    "topk:0.01",
    "randomk:0.01",
    "powersgd:4",
)


def candidates(settings: TrainingSettings) -> tuple[str, ...]:
    """Return the codecs that keep the accuracy under the run's optimizer."""
    is_sgd = settings.optimizer in ("sgd", "momentum", "nesterov")
    return CANDIDATES if is_sgd else advice.SAFE_CODECS


def choose(settings: TrainingSettings, dataset: Dataset, comm: Communicator) -> str:
    """Return the codec for --compress auto: the resumed run's, else the best prediction.

    Collective.

    Rank 0 prints the codec and the reason on stderr.
    """
    resumed = comm.on_root(lambda: settings.origins.resumed_meta.get("compress"))
    if resumed is not None and is_own_codec(resumed):  # a checkpoint must not choose code to run
        raise UsageError(
            f"--compress auto: the resumed run had a codec of its own; give --compress {resumed}, "
            "or another codec"
        )
    if resumed is not None and (settings.zero < 2 or resumed in FOR_SHARDS):
        reason = "as in the run that is resumed"
        name = resumed
    elif len(comm.layout.nodes) == 1:
        reason = "there is only one " + ("rank" if comm.size == 1 else "node")
        name = "none"
    elif settings.zero or settings.is_half or settings.device != "cpu":
        reason = "the fastest in a trial"
        name = _fastest_in_trial(settings, dataset, comm)
    else:
        replica = new_replica(settings.with_codec("none"), dataset, comm)
        predictions = predicted(settings, replica, candidates(settings))
        del replica  # frees its memory
        best = advice.best(predictions)
        reason = "; ".join(
            f"{prediction.name} {1e3 * prediction.seconds:.2f} ms" for prediction in predictions
        )
        name = best.name
    if comm.rank == 0:
        print(
            f"--compress auto has chosen --compress {name} ({reason}). No action is needed.",
            file=sys.stderr,
        )
    return str(name)


def _fastest_in_trial(settings: TrainingSettings, dataset: Dataset, comm: Communicator) -> str:
    """Time an average bucket with each safe codec, without allocating the model. Collective."""
    model = describe_trained(settings, build_model(settings, dataset))
    xp = device.library(settings, comm)
    mesh = meshes.mesh(comm, settings.axes)
    plan = plan_buckets(settings, model, mesh, xp)
    overlaps = plan.overlaps and len(plan.units) > 1
    if settings.zero > 1:
        overlaps &= may_overlap_units(settings, len(comm.layout.nodes))
    elements = model.layout.size // max(1, len(plan.units))
    prepare = partial(_prepare_trial, settings, comm, xp)
    return advice.fastest_format(comm, elements, xp, settings.storage_dtype, prepare, overlaps)


def _prepare_trial(
    settings: TrainingSettings, comm: Communicator, xp: Any, codec: str, n: int
) -> Callable[[], object]:
    """Return a step's reduction of a bucket of n synthetic elements. Collective."""
    algorithm = settings.allreduce_algorithm
    symmetric = partial(comm.symmetric_empty, xp=xp)
    is_whole = settings.zero < 2
    is_rounded = settings.is_half and (is_whole or codec == "none")
    x = advice.synthetic_gradient(xp.empty if is_rounded else symmetric, n, np.float32)
    stored = symmetric(n, settings.storage_dtype) if is_rounded else x

    def sum_exactly() -> None:
        if is_rounded:
            ops.cast_into(stored, x)
        if settings.zero:
            gradient_sums.reduce_scatter(comm, stored)
        else:
            gradient_sums.allreduce(comm, stored, algorithm)

    if codec == "none":
        return sum_exactly
    compression = BucketCompression(
        lambda name: codec,
        min_elements=0,
        error_feedback=is_whole and not settings.no_error_feedback,
        is_sharded=settings.zero > 0,
    )
    layout = arena.layout({"gradients": (n,)})
    (reducer,) = bucket_reducers(compression, layout, [slice(0, n)], comm.size)
    reducer.init(x, comm=comm)

    def compress() -> None:
        if is_whole and settings.storage_dtype == np.float16:
            reduce_scaled(reducer, x, 1.0, comm, comm, algorithm)
        else:
            reducer.reduce_and_record(x, comm, algorithm)
        if is_rounded:
            ops.cast_into(stored, x)

    return compress


def predicted(
    settings: TrainingSettings, baseline: Replica, names: tuple[str, ...]
) -> list[Prediction]:
    """Predict, for each codec, how much longer the exchange of gradients makes a step.

    Collective; the same on all ranks.

    With overlap, the time that backward hides is subtracted, and measuring that time changes the
    replica's parameters.

    Args:
        baseline: a replica without compression.
        names: the codecs.
    """
    comm = baseline.mesh.world
    largest_bytes = max(F32_BYTES * (bucket.stop - bucket.start) for bucket in baseline.buckets)
    link = advice.measure_link(comm, largest_bytes, settings.allreduce_algorithm)
    compression = settings.replace(compress_warmup_steps=0)
    sizes = [bucket.stop - bucket.start for bucket in baseline.buckets]
    exact_sums: Sequence[Any] = [exact()] * len(sizes)

    def predict(name: str, which: slice, link: advice.LinkModel) -> Prediction:
        reducers = build_reducers(compression.with_codec(name), baseline.model, baseline.buckets)
        buckets = list(zip(sizes, reducers or exact_sums, strict=True))
        return advice.predict(buckets[which], comm, link)._replace(name=name)

    overlaps = isinstance(baseline.executor, Background) and len(sizes) > 1
    if overlaps and not votes.all_true(comm, threads.team.threads == 1):
        # Backward keeps the rank's threads until the last bucket is full.
        with advice.beside_backward_cores():
            early_link = advice.measure_link(comm, largest_bytes, settings.allreduce_algorithm)
            early = [predict(name, slice(-1), early_link) for name in names]
        last = [predict(name, slice(-1, None), link) for name in names]
        predictions = list(map(Prediction.followed_by, early, last))
    else:
        predictions = [predict(name, slice(None), link) for name in names]
    if not overlaps:
        return predictions
    backward_s = BACKWARD_FRACTION * computing_s(baseline, steps=5)
    return advice.with_overlap(predictions, advice.measure_overlap(comm, largest_bytes), backward_s)


def computing_s(replica: Replica, steps: int = 12) -> float:
    """Return the largest `local_compute_s` of all ranks. Collective."""
    return replica.mesh.world.allreduce_object(local_compute_s(replica, steps), max)


def local_compute_s(replica: Replica, steps: int = 12) -> float:
    """Return the median seconds of forward, backward and optimizer on this rank's samples.

    Changes the replica's parameters and optimizer state. Collective.
    """
    comm = replica.mesh.world
    batch = replica.settings.full_batch
    sample_indices = sharding.shard(np.arange(batch), comm.rank, comm.size)
    x, target = replica.dataset.source().gather(sample_indices, replica.params.dtype)
    times_s = []
    tiny_lr = 1e-6  # only the update's time matters
    base = get_state(replica.state, Sharded)
    for step in range(steps):
        comm.barrier()
        started = perf_counter()
        replica.pipeline.run(
            replica.plan,
            cut_micro_batches(x, target, 0, replica.settings.micro_batches),
            replica.weights,
            replica.gradients,
            1.0 / batch,
            step,
        )
        base.optimizer.update(
            replica.params, replica.buffers.grads, replica.buffers.optimizer, step, tiny_lr, 1.0
        )
        times_s.append(perf_counter() - started)
    return statistics.median(times_s[WARMUP_STEPS:])


def table(settings: TrainingSettings, dataset: Dataset, comm: Communicator) -> str:
    """Return a Markdown table with the predicted cost of each codec. Collective.

    `python -m hpcai.doctor --compress` prints it.

    Raises: UsageError for another dtype than f32, a mesh or ZeRO, and if memory is too small.
    """
    require_plain(settings)
    memory_check.require(settings, dataset, comm)
    baseline = new_replica(settings.with_codec("none"), dataset, comm)
    compute_s = computing_s(baseline)
    predictions = predicted(settings, baseline, TABLE_CODECS)
    sender = "node" if has_two_levels(comm.layout) else "rank"
    lines = [
        f"{baseline.model.name} on {dataset.name}, batch {settings.batch} on "
        f"{counted(comm.size, 'rank')}: {baseline.buffers.grads.nbytes:,} bytes of gradient in "
        f"{counted(len(baseline.buckets), 'bucket')}; forward, backward and optimizer take "
        f"{1e3 * compute_s:.2f} ms",
        "",
        f"| --compress | sent by a {sender} | coding | transport | of that hidden by backward | "
        "step | speed |",
        "|---|---|---|---|---|---|---|",
    ]
    for prediction in predictions:
        step_s = compute_s + prediction.seconds
        baseline_step_s = compute_s + predictions[0].seconds
        lines.append(
            f"| {prediction.name} | {prediction.sent:,.0f} B | {1e3 * prediction.coding_s:.2f} ms "
            f"| {1e3 * prediction.wire_s:.2f} ms | {1e3 * prediction.hidden_s:.2f} ms | "
            f"{1e3 * step_s:.2f} ms | {baseline_step_s / step_s:.2f}x |"
        )
    best = advice.best(
        [candidate for candidate in predictions if candidate.name in candidates(settings)]
    )
    if best.name == "none":
        recommendation = "do not compress: no codec that keeps the accuracy is faster"
    else:
        recommendation = f"--compress {best.name}"
    return "\n".join([*lines, "", f"advice: {recommendation}"])


def require_plain(settings: TrainingSettings) -> None:
    """Raise UsageError for settings that the predictions do not cover."""
    if settings.dtype != "f32":
        raise UsageError(f"predictions are only for f32; leave --dtype {settings.dtype} out")
    if settings.axes.tp * settings.axes.pp > 1 or settings.zero:
        raise UsageError("predictions are only for data parallelism; leave --mesh and --zero out")
