"""The work between steps (evaluation, checkpoints, preemption), and the results of a run."""

from __future__ import annotations

import contextlib
import functools
import math
from collections.abc import Iterator
from time import perf_counter
from typing import Any, NamedTuple

import numpy as np

from hpcai.checkpoint import format, naming, shards
from hpcai.comm import Communicator, votes
from hpcai.core.xp import Array, namespace, to_host, to_library
from hpcai.data import sharding
from hpcai.data.dataset import Dataset
from hpcai.data.spec import DataSpec
from hpcai.errors import RankMismatch
from hpcai.nn.metrics import (
    MAX_LISTED,
    MetricAccumulator,
    RegressionMoments,
    class_metrics,
    regression_metrics,
)
from hpcai.parallel.predictor import BATCH_SIZE, MAX_ELEMENTS, Predictor, Tally
from hpcai.run import signals
from hpcai.strategies.sharded import Sharded, weight_norm
from hpcai.strategies.strategy import get_state
from hpcai.train import early_stopping, guard
from hpcai.train.groups import ModelSettings
from hpcai.train.history import Evaluation
from hpcai.train.options.record import OptionsRecord
from hpcai.train.private import ledger
from hpcai.train.replica import Replica
from hpcai.train.reporting import field_plot, trace
from hpcai.train.sampling import sample_text
from hpcai.train.setup import data
from hpcai.train.training import Training

MAX_MERGED_IN_ORDER = 256
"""Up to this many ranks, rank 0 merges their regression errors in the order of the ranks.

More ranks merge them in a tree.
"""

MAX_RETURNED_RANKS = 1024
"""With more ranks, only summary.json lists each rank's waiting time.

The summary that is broadcast to all ranks then has an empty list.
"""


def after_step(training: Training) -> None:
    """Do the work that is due after a step: evaluate, write a checkpoint, exit on a signal.

    A second call does nothing.

    Evaluations and checkpoints use the parameters on which all replicas agree.
    Collective.
    Raises: Preempted if a signal asked for it; RankMismatch if replicas that should be equal
        differ; NonFiniteError for a queued step.
    """
    step = training.progress.step
    training.job.advance(step, training.summed_votes)
    due = training.is_due(step) or signals.check(training.summed_votes, step)
    if training.queued is not None and (due or training.summed_votes[signals.COMPARE]):
        training.queued.settle()
    if training.guard is not None:
        guard.after_step(training, bool(due))
    with training.replica.together():
        training.job.process_votes()
        if training.summed_votes[signals.COMPARE]:
            training.reporter.compare()
        # Rank 0's clock decides when the ranks next compare their statistics.
        training.replica.votes[signals.COMPARE] = (
            training.comm.rank == 0 and training.reporter.rank_stats.due < perf_counter()
        )
        with training.replica.agreed() if due else contextlib.nullcontext():
            _evaluate_and_checkpoint(training)


def before_first_step(training: Training) -> None:
    """Evaluate a pretrained language model before fine-tuning, as a baseline. Collective."""
    starts_from_weights = training.progress.step == 0 and training.origins.weights
    if not starts_from_weights or not training.dataset.context or training.privacy is not None:
        return
    with training.replica.together(), training.replica.agreed():
        test = evaluate(training.replica, training.device_dataset)
    training.reporter.initial(test.loss, test.accuracy)
    for parent in training.progress.parents:
        if parent["relation"] == "weights" and math.isfinite(test.loss):
            parent["test_loss"] = test.loss


def _evaluate_and_checkpoint(training: Training) -> None:
    """Evaluate if an epoch or the run ends with this step, and write a checkpoint if one is due.

    Collective.
    """
    progress = training.progress
    stopping = training.early_stopping
    checkpoint_steps = training.checkpointing.every_steps
    epoch_ends = progress.step % training.per_epoch == 0
    partial_record = None
    if epoch_ends and progress.samples:  # no samples: the epoch is closed already
        _require_equal_replicas(training)
        epoch_record = _epoch_record(training)
        early_stopping.update_best(progress, epoch_record, stopping)
        _close_epoch(training, epoch_record)
    stops_early = early_stopping.patience_exhausted(progress, stopping)
    run_ends = progress.step == training.total_steps or stops_early
    if run_ends and progress.samples:
        # The run ends within an epoch, which stays open in the checkpoint for a later resume.
        partial_record = _epoch_record(training)
    checkpoint_is_due = checkpoint_steps > 0 and (
        epoch_ends or progress.step % checkpoint_steps == 0
    )
    training.job.conclude_step(
        checkpoint=checkpoint_is_due or early_stopping.just_improved(progress, stopping),
        last=run_ends,
    )
    if partial_record is not None:
        # Only after the checkpoint, which must not count the partial epoch.
        early_stopping.update_best(progress, partial_record, stopping, complete=False)
        _close_epoch(training, partial_record)


def _epoch_record(training: Training) -> dict[str, Any]:
    """Evaluate the model and return this epoch's record. Collective."""
    test = evaluate(training.replica, training.device_dataset)
    training.last_evaluation = test
    metrics = {"test_loss": test.loss, "test_accuracy": test.accuracy, **test.regression}
    if training.dataset.validates:
        validation = evaluate(training.replica, training.device_dataset.validating)
        metrics |= {"validation_loss": validation.loss, "validation_accuracy": validation.accuracy}
    metrics["weight_norm"] = weight_norm(get_state(training.replica.state, Sharded))
    privacy = training.progress.privacy
    if privacy is not None:
        metrics["loss"] = None  # the training loss is not private
        metrics["epsilon"] = training.comm.on_root(lambda: ledger.statement(privacy)["epsilon"])
    return training.progress.record(metrics)


def _require_equal_replicas(training: Training) -> None:
    """Raise RankMismatch, on all ranks, if replicas that hold the same parameters differ.

    Collective.
    """
    mesh = training.replica.mesh
    if mesh.dp.size == 1 or training.replica.zero or training.guard:
        # With ZeRO each shard is updated by one rank only; --guard has compared the replicas.
        return
    position = mesh.tp.rank, mesh.pp.rank
    checksum = shards.checksum(to_host(training.replica.params).view("u1").data)
    first_ranks: dict[tuple[int, int], int] = {}  # for each position, the first rank seen there
    for (rank_position, _), rank in votes.distinct(mesh.world, (position, checksum)).items():
        first_rank = first_ranks.setdefault(rank_position, rank)
        if rank != first_rank:
            raise RankMismatch(
                f"after step {training.progress.step:,} the parameters of rank {rank} differ from "
                f"those of rank {first_rank}; your own gradients and optimizers must be the same "
                "functions on all ranks, and change only their own output arrays"
            )


def _close_epoch(training: Training, record: dict[str, Any]) -> None:
    training.progress.close_epoch(record)
    training.reporter.epoch(record)


class RunResult(NamedTuple):
    """The results of a run that has ended, on one rank.

    checkpoint: the path of the last checkpoint.
    digest: the digest of its manifest.
    comm: the ranks that continue with their program.
    """

    summary: dict[str, Any]
    history: list[dict[str, Any]]
    checkpoint: str
    digest: str
    dataset: Dataset
    model: ModelSettings
    record: OptionsRecord
    comm: Communicator


def finish(training: Training) -> RunResult:
    """Write and print the results of the whole run. Collective."""
    training.reporter.settle()
    timelines = trace.gather(
        training.replica, all_ranks=training.reporter.files.trace_file is not None
    )
    with training.replica.agreed():
        text = _sample_text(training)
        if training.plan.outputs.plot:
            _plot_field(training)
        metrics = _detailed_metrics(training) | _early_stopping_summary(training)
    last_checkpoint = training.saver.store.path(naming.name_of(training.progress.step))

    def write_results() -> tuple[dict[str, Any], str]:
        """Write the results on rank 0; return the summary and the last checkpoint's digest."""
        summary = training.reporter.finish(timelines, text, metrics)
        if "waiting" in summary and training.comm.size > MAX_RETURNED_RANKS:
            summary = summary | {"waiting": summary["waiting"] | {"waited_s": []}}
        return summary, format.digest(last_checkpoint)

    summary, digest = training.comm.on_root(write_results)
    return RunResult(
        summary=summary,
        history=training.progress.history,
        checkpoint=last_checkpoint,
        digest=digest,
        dataset=training.dataset,
        model=training.model,
        record=training.reporter.record,
        comm=training.comm,
    )


def _plot_field(training: Training) -> None:
    """Draw the first test sample if it is a field. Collective, since ZeRO gathers the weights."""
    spec = DataSpec.of(training.dataset)
    replica = training.replica
    if field_plot.is_field(spec):
        x, target = training.dataset.source(train=False).gather(np.arange(1), replica.params.dtype)
        path = None if replica.mesh.dp.rank else training.folder / field_plot.FILE
        field_plot.plot(_predictor(replica), spec, x, target, path)


def _sample_text(training: Training) -> str:
    """Return the text of --sample-bytes, if any. Collective."""
    sample = training.text_sample
    if sample is None:
        return ""
    tokens = training.tokens or data.load_tokens(sample.data, training.origins)
    context = sample.data.reading.context
    return sample_text(
        _predictor(training.replica),
        tokens,
        training.dataset.classes,
        context,
        sample.tokens,
        sample.seed,
    )


def _detailed_metrics(training: Training) -> dict[str, Any]:
    """Return the last evaluation's metrics of each class or output, for the summary. Collective."""
    if training.last_evaluation is None and not training.dataset.context:
        # no step was left, or the ranks have changed since
        training.last_evaluation = evaluate(training.replica, training.device_dataset)
    evaluation = training.last_evaluation
    if evaluation is None:
        return {}
    counts = None
    if evaluation.counts is not None:
        counts = training.comm.allreduce(evaluation.counts.copy())
    metrics = class_metrics(counts, training.dataset.class_names)
    if len(evaluation.outputs) > 1:
        metrics = metrics | {"outputs": evaluation.outputs[:MAX_LISTED]}
    return metrics


def _early_stopping_summary(training: Training) -> dict[str, Any]:
    """Return the summary's entries about the best epoch and an early end. Collective."""
    progress = training.progress
    stopping = training.early_stopping
    summary: dict[str, Any] = {}
    if progress.best is not None and early_stopping.metric(stopping, training.dataset.validates):
        summary["best"] = dict(progress.best)
        if stopping.keep_best is not None:
            step = progress.best["step"]
            summary["best"]["checkpoint"] = training.comm.on_root(
                lambda: early_stopping.checkpoint(training.saver.retention, step)
            )
    if early_stopping.patience_exhausted(progress, stopping):
        summary["stopped_early"] = early_stopping.stop_reason(progress)
    first_epoch = progress.omitted_epochs + 1
    overfitting = early_stopping.describe_overfitting(progress.history, stopping, first_epoch)
    if overfitting:
        summary["overfitting"] = overfitting
    return summary


def evaluate(replica: Replica, dataset: Dataset) -> Evaluation:
    """Evaluate the model on the test samples, which are divided among data-parallel ranks.

    Collective.
    """
    mesh = replica.mesh
    metrics = MetricAccumulator(replica.full_model, dataset.classes, dataset.context)
    tally = _predictor(replica).evaluate(_test_batches(replica, dataset), metrics)
    sums = np.array([tally.loss, tally.correct, *metrics.weight])
    if mesh.tp.rank:  # tensor-parallel ranks have the same sums, which must count once
        sums = sums * 0
        tally = Tally(counts=None if tally.counts is None else tally.counts * 0)
    mesh.world.allreduce(sums)
    loss_sum, correct, *weight_sum = map(float, sums)

    targets: float = dataset.test_samples * dataset.targets_a_sample
    weight = weight_sum[0] if weight_sum else targets
    if dataset.is_packed:
        targets = weight
    errors: dict[str, float | None] = {}
    outputs: list[dict[str, float | None]] = []
    if not dataset.classes and metrics.predicts:
        moments = _allreduce_moments(mesh.world, tally.moments)
        errors, outputs = regression_metrics([moments], dataset.target_unit)
    has_accuracy = dataset.classes and replica.full_model.loss.counts
    return Evaluation(
        loss=loss_sum / weight if weight else 0.0,
        accuracy=correct / targets if has_accuracy else None,
        regression=errors,
        outputs=outputs,
        counts=tally.counts,
    )


def _allreduce_moments(
    comm: Communicator, local: RegressionMoments | None
) -> RegressionMoments | None:
    """Return the moments of all ranks' samples. Collective."""
    if comm.size > MAX_MERGED_IN_ORDER:
        return comm.allreduce_object(local, _merge)
    by_rank = comm.gather_object(local)
    return comm.broadcast_object(None if by_rank is None else functools.reduce(_merge, by_rank))


def _merge(a: RegressionMoments | None, b: RegressionMoments | None) -> RegressionMoments | None:
    if a is None or b is None:
        return a or b
    return a.merge(b)


def _test_batches(replica: Replica, dataset: Dataset) -> Iterator[tuple[Array, Array]]:
    """Yield this replica's test samples in batches.

    All replicas get the same number of batches, some of them empty. Collective.
    """
    mesh = replica.mesh
    xp = namespace(replica.params)
    elements = max(math.prod(dataset.shape), dataset.outputs * dataset.targets_a_sample)
    batch_size = max(1, min(BATCH_SIZE // dataset.targets_a_sample, MAX_ELEMENTS // elements))
    start = sharding.shard_start(
        dataset.test_samples, mesh.dp.rank, mesh.dp.size, shares=replica.shares
    )
    stop = sharding.shard_start(
        dataset.test_samples, mesh.dp.rank + 1, mesh.dp.size, shares=replica.shares
    )
    source = dataset.source(train=False)
    buffer = source.new_buffer(batch_size, replica.params.dtype)
    sample_indices = namespace(buffer).arange(start, stop)
    max_samples = int(mesh.dp.allreduce(np.array([len(sample_indices)]), "max")[0])
    for begin in range(0, max_samples, batch_size):
        x, target = source.read(sample_indices[begin : begin + batch_size], buffer)
        x = to_library(x, xp)
        target = to_library(target, xp)
        if mesh.pp.size > 1:  # a pipeline holds several batches at once, and the buffer is reused
            x = x.copy()
        yield x, target


def _predictor(replica: Replica) -> Predictor:
    return Predictor(replica.evaluation, replica.weights, replica.mesh.tp)
