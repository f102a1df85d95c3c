"""The evaluation of a replica on held-out samples."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator

import numpy as np

from hpcai.comm import Communicator
from hpcai.common.xp import Array, namespace, to_library
from hpcai.data import sharding
from hpcai.data.dataset import Dataset
from hpcai.data.encoding.spec import DataSpec
from hpcai.nn.metrics import (
    MetricAccumulator,
    RegressionMoments,
    regression_metrics,
)
from hpcai.parallel.predictor import Tally
from hpcai.train.history import Evaluation
from hpcai.train.replica import Replica
from hpcai.train.reporting import field_scores
from hpcai.train.setup.activations import evaluation_batch

MAX_MERGED_IN_ORDER = 256
"""Up to this many ranks, rank 0 merges their regression errors in the order of the ranks.

More ranks merge them in a tree.
"""

MAX_GATHERED_MEANS = 1 << 24
"""The errors of large fields are merged in a tree too, since they have a mean for each cell."""


BetweenBatches = Callable[[float], None]
"""Gets the fraction of an evaluation that is done. All ranks call it, so it may be collective."""


def evaluate(
    replica: Replica, dataset: Dataset, between_batches: BetweenBatches = lambda done: None
) -> Evaluation:
    """Evaluate the model on the test samples, which are divided among data-parallel ranks.

    Collective.
    """
    mesh = replica.mesh
    spec = DataSpec.of(dataset)
    field = field_scores.field_of(spec)
    metrics = MetricAccumulator(replica.full_model, dataset.classes, dataset.context, field)
    tally = replica.predictor.evaluate(_test_batches(replica, dataset, between_batches), metrics)
    sums = np.array([tally.loss, tally.correct, *metrics.weight])
    if mesh.tp.rank:  # tensor-parallel ranks have the same sums, which must count once
        sums = sums * 0
        tally = Tally(counts=None if tally.counts is None else tally.counts * 0)
    mesh.world.allreduce(sums)
    loss_sum, correct, *weight_sum = map(float, sums)

    targets: float = sample_count(replica, dataset) * dataset.targets_a_sample
    weight = weight_sum[0] if weight_sum else targets
    if dataset.is_packed:
        targets = weight
    errors: dict[str, float | None] = {}
    outputs: list[dict[str, float | None]] = []
    moments = None
    if not dataset.classes and metrics.predicts:
        moments = _allreduce_moments(mesh.world, tally.moments, dataset.outputs)
        errors, outputs = regression_metrics([moments], dataset.target_unit)
    has_accuracy = dataset.classes and replica.full_model.loss.counts
    return Evaluation(
        loss=loss_sum / weight if weight else 0.0,
        accuracy=correct / targets if has_accuracy else None,
        regression=errors,
        outputs=outputs,
        counts=tally.counts,
        variables=field_scores.variable_scores(moments, spec),
    )


def _allreduce_moments(
    comm: Communicator, local: RegressionMoments | None, outputs: int = 1
) -> RegressionMoments | None:
    """Return the moments of all ranks' samples. Collective."""
    if comm.size > MAX_MERGED_IN_ORDER or comm.size * outputs > MAX_GATHERED_MEANS:
        return comm.allreduce_object(local, _merge)
    by_rank = comm.gather_object(local)
    return comm.broadcast_object(None if by_rank is None else functools.reduce(_merge, by_rank))


def _merge(a: RegressionMoments | None, b: RegressionMoments | None) -> RegressionMoments | None:
    if a is None or b is None:
        return a or b
    return a.merge(b)


def sample_count(replica: Replica, dataset: Dataset) -> int:
    """Return how many test samples an evaluation takes."""
    return min(dataset.test_samples, replica.settings.eval_samples or dataset.test_samples)


def spread_indices(count: int, total: int) -> Array:
    """Return `count` ascending indices below `total`, the same in every run.

    Each is drawn from its own part of the range, since files are often sorted or periodic.
    """
    parts = np.arange(count + 1)
    length, remainder = divmod(total, count)
    bounds = parts * length + parts * remainder // count
    return np.random.default_rng(0).integers(bounds[:-1], bounds[1:])


def _test_batches(
    replica: Replica, dataset: Dataset, between_batches: BetweenBatches
) -> Iterator[tuple[Array, Array]]:
    """Yield this replica's test samples in batches.

    All replicas get the same number of batches, some of them empty. Collective.
    """
    mesh = replica.mesh
    xp = namespace(replica.params)
    batch_size = evaluation_batch(dataset)
    count = sample_count(replica, dataset)
    start = sharding.shard_start(count, mesh.dp.rank, mesh.dp.size, shares=replica.shares)
    stop = sharding.shard_start(count, mesh.dp.rank + 1, mesh.dp.size, shares=replica.shares)
    source = dataset.source(train=False)
    buffer = source.new_buffer(batch_size, replica.params.dtype)
    if count < dataset.test_samples:
        chosen = spread_indices(count, dataset.test_samples)
        sample_indices = to_library(chosen[start:stop], namespace(buffer))
    else:
        sample_indices = namespace(buffer).arange(start, stop)
    max_samples = mesh.dp.allreduce(len(sample_indices), "max")
    for begin in range(0, max_samples, batch_size):
        if begin and begin % (batch_size * replica.predictor.batches_at_once) == 0:
            between_batches(begin / max_samples)
        x, target = source.read(sample_indices[begin : begin + batch_size], buffer)
        x = to_library(x, xp)
        target = to_library(target, xp)
        if mesh.pp.size > 1:  # a pipeline holds several batches at once, and the buffer is reused
            x = x.copy()
        yield x, target
