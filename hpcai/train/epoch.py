"""The work after a step (evaluation, checkpoint, leaving after a signal), and the results at the
end of a run.
"""

from __future__ import annotations

import contextlib
import functools
import math
from collections.abc import Iterator
from time import perf_counter
from typing import Any, NamedTuple

import numpy as np

from hpcai.checkpoint import format, naming, shards
from hpcai.comm import votes
from hpcai.comm.communicator import Communicator
from hpcai.core.xp import Array, namespace, to_host, to_library
from hpcai.data import sharding
from hpcai.data.dataset import Dataset
from hpcai.errors import RankMismatch
from hpcai.inference.metrics import (
    MAX_LISTED,
    MetricAccumulator,
    RegressionMoments,
    class_metrics,
    regression_metrics,
)
from hpcai.inference.predictor import BATCH_SIZE, MAX_ELEMENTS, Predictor
from hpcai.inference.sampling import sample_text
from hpcai.run import signals
from hpcai.strategies.sharded import Sharded, weight_norm
from hpcai.strategies.strategy import find_state
from hpcai.train import early_stopping, guard
from hpcai.train.groups import ModelSettings
from hpcai.train.history import Evaluation
from hpcai.train.options.record import OptionsRecord
from hpcai.train.private import ledger
from hpcai.train.replica import Replica
from hpcai.train.reporting import trace
from hpcai.train.setup import data
from hpcai.train.training import Training

MAX_MERGED_IN_ORDER = 256
"""Up to this many ranks, rank 0 merges their regression errors in the order of the ranks.

More ranks merge them in a tree.
"""

MAX_RETURNED_RANKS = 1024
"""With more ranks, only summary.json lists each rank's waiting time; the summary that every rank
gets has an empty list.
"""


def after_step(training: Training) -> None:
    """Do the work that is due after a step: evaluate an epoch, write a checkpoint, leave.

    A second call does nothing.

    Evaluations and checkpoints use the parameters on which all replicas agree.
    Collective.
    Raises: Preempted if a signal asked for it; RankMismatch if replicas that should be equal
        differ; NonFiniteError for a queued step.
    """
    training.run.advance(training.progress.step, training.summed_votes)
    due = training.is_due(training.progress.step) or signals.check(
        training.summed_votes, training.progress.step
    )
    if training.queued is not None and (due or training.summed_votes[signals.COMPARE]):
        training.queued.settle()
    if training.guard is not None:
        guard.after_step(training, bool(due))
    with training.replica.together():
        training.run.process_votes()
        if training.summed_votes[signals.COMPARE]:
            training.reporter.compare()
        training.replica.votes[signals.COMPARE] = (
            training.comm.rank == 0 and training.reporter.rank_stats.due < perf_counter()
        )
        with training.replica.agreed() if due else contextlib.nullcontext():
            _evaluate_and_checkpoint(training)


def before_first_step(training: Training) -> None:
    """Evaluate a language model that a fresh run has taken from --weights, so that later losses can
    be compared.

    Collective.
    """
    if (
        training.progress.step
        or not training.origins.weights
        or not training.dataset.context
        or training.privacy is not None
    ):
        return
    with training.replica.together(), training.replica.agreed():
        test = evaluate(training.replica, training.placed)
    training.reporter.initial(test.loss, test.accuracy)
    for parent in training.progress.parents:
        if parent["relation"] == "weights" and math.isfinite(test.loss):
            parent["test_loss"] = test.loss


def _evaluate_and_checkpoint(training: Training) -> None:
    progress = training.progress
    stopping = training.early_stopping
    every = training.checkpointing.every_steps
    epoch_ends = progress.step % training.per_epoch == 0
    partial_record = None
    if epoch_ends and progress.samples:
        _require_equal_replicas(training)
        epoch_record = _epoch_record(training)
        early_stopping.update_best(progress, epoch_record, stopping)
        _close_epoch(training, epoch_record)
    run_ends = progress.step == training.total or early_stopping.patience_exhausted(
        progress, stopping
    )
    if run_ends and progress.samples:
        # the run ends within an epoch: in the checkpoint that epoch is still open
        partial_record = _epoch_record(training)
    is_due = every > 0 and (epoch_ends or progress.step % every == 0)
    training.run.conclude_step(
        checkpoint=is_due or early_stopping.just_improved(progress, stopping), last=run_ends
    )
    if partial_record is not None:
        # the checkpoint does not contain this either
        early_stopping.update_best(progress, partial_record, stopping, whole=False)
        _close_epoch(training, partial_record)


def _epoch_record(training: Training) -> dict[str, Any]:
    """Evaluate the model and return this epoch's record. Collective."""
    training.evaluated = test = evaluate(training.replica, training.placed)
    metrics = {"test_loss": test.loss, "test_accuracy": test.accuracy, **test.regression}
    if training.dataset.validates:
        validation = evaluate(training.replica, training.placed.validating)
        metrics |= {"validation_loss": validation.loss, "validation_accuracy": validation.accuracy}
    base = find_state(training.replica.state, Sharded)
    assert base is not None
    metrics["weight_norm"] = weight_norm(base)
    if (privacy := training.progress.privacy) is not None:
        metrics |= {
            "loss": None,
            "epsilon": training.comm.on_root(lambda: ledger.statement(privacy)["epsilon"]),
        }
    return training.progress.record(metrics)


def _require_equal_replicas(training: Training) -> None:
    """Raise RankMismatch, on all ranks, if replicas that hold the same parameters differ.

    Collective.
    """
    mesh = training.replica.mesh
    if mesh.dp.size == 1 or training.replica.zero or training.guard:
        # one rank updates a shard; the guard has compared more
        return
    position = mesh.tp.rank, mesh.pp.rank
    checksum = shards.checksum(to_host(training.replica.params).view("u1").data)
    first_ranks: dict[tuple[int, int], int] = {}
    for (rank_position, _), rank in votes.distinct(mesh.world, (position, checksum)).items():
        first = first_ranks.setdefault(rank_position, rank)
        if rank != first:
            raise RankMismatch(
                f"after step {training.progress.step:,} the parameters of rank {rank} differ from "
                f"those of rank {first}; your own gradients and optimizers must be the same "
                "functions on all ranks, and change only their own output arrays"
            )


def _close_epoch(training: Training, record: dict[str, Any]) -> None:
    training.progress.close_epoch(record)
    training.reporter.epoch(record)


class RunResult(NamedTuple):
    """The results of a run that has ended, on one rank.

    checkpoint: the path of the last checkpoint; digest: of its manifest; comm: of the ranks that
    continue with their program.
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
        text = _sampled_text(training)
        metrics = _detailed_metrics(training) | _early_stopping_summary(training)
    last = training.saver.store.path(naming.name_of(training.progress.step))

    def write_results() -> tuple[dict[str, Any], str]:
        summary = training.reporter.finish(timelines, text, metrics)
        if "waiting" in summary and training.comm.size > MAX_RETURNED_RANKS:
            summary = summary | {"waiting": summary["waiting"] | {"waited_s": []}}
        return summary, format.digest(last)

    summary, digest = training.comm.on_root(write_results)
    return RunResult(
        summary,
        training.progress.history,
        last,
        digest,
        training.dataset,
        training.model,
        training.reporter.record,
        training.comm,
    )


def _sampled_text(training: Training) -> str:
    """Return the text of --sample-bytes, if any. Collective."""
    sample = training.text_sample
    if sample is None:
        return ""
    tokens = training.tokens or data.tokens_of(sample.data, training.origins)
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
    if training.evaluated is None and not training.dataset.context:
        # no step was left, or the ranks have changed since
        training.evaluated = evaluate(training.replica, training.placed)
    if (evaluation := training.evaluated) is None:
        return {}
    per_output = {"outputs": evaluation.outputs[:MAX_LISTED]} if len(evaluation.outputs) > 1 else {}
    total = None if evaluation.counts is None else training.comm.allreduce(evaluation.counts.copy())
    return class_metrics(total, training.dataset.class_names) | per_output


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
    if better := early_stopping.better_epoch(
        progress.history, stopping, progress.omitted_epochs + 1
    ):
        summary["overfitting"] = better
    return summary


def evaluate(replica: Replica, dataset: Dataset) -> Evaluation:
    """Evaluate the model on the test samples, which are divided among data-parallel ranks.

    Collective.
    """
    mesh = replica.mesh
    metrics = MetricAccumulator(replica.whole, dataset.classes, dataset.context)
    tally = _predictor(replica).evaluate(_test_batches(replica, dataset), metrics)
    sums = np.array([tally.loss, tally.correct, *metrics.weight]) * (mesh.tp.rank == 0)
    mesh.world.allreduce(sums)
    targets: float = dataset.test_samples * dataset.targets_a_sample
    weight = float(sums[2]) if len(metrics.weight) else targets
    errors = dict[str, float | None]()
    outputs = list[dict[str, float | None]]()
    if not dataset.classes and metrics.predicts:
        errors, outputs = regression_metrics(
            [_merged_moments(mesh.world, tally.moments)], dataset.target_unit
        )
    targets = weight if dataset.is_packed else targets
    accuracy = float(sums[1]) / targets if dataset.classes and replica.whole.loss.counts else None
    return Evaluation(
        float(sums[0]) / weight if weight else 0.0, accuracy, errors, outputs, tally.counts
    )


def _merged_moments(comm: Communicator, own: RegressionMoments | None) -> RegressionMoments | None:
    """Return the moments of all ranks' samples. Collective."""
    if comm.size > MAX_MERGED_IN_ORDER:
        return comm.allreduce_object(own, _merge)
    by_rank = comm.gather_object(own)
    return comm.broadcast_object(None if by_rank is None else functools.reduce(_merge, by_rank))


def _merge(a: RegressionMoments | None, b: RegressionMoments | None) -> RegressionMoments | None:
    if a is None or b is None:
        return a or b
    return a.merge(b)


def _test_batches(replica: Replica, dataset: Dataset) -> Iterator[tuple[Array, Array]]:
    """Yield this replica's test samples in batches.

    All replicas get as many batches, some of them empty. Collective.
    """
    mesh = replica.mesh
    xp = namespace(replica.params)
    elements = max(math.prod(dataset.shape), dataset.outputs * dataset.targets_a_sample)
    size = max(1, min(BATCH_SIZE // dataset.targets_a_sample, MAX_ELEMENTS // elements))
    start = sharding.shard_start(
        dataset.test_samples, mesh.dp.rank, mesh.dp.size, shares=replica.shares
    )
    stop = sharding.shard_start(
        dataset.test_samples, mesh.dp.rank + 1, mesh.dp.size, shares=replica.shares
    )
    source = dataset.source(train=False)
    buffer = source.new_buffer(size, replica.params.dtype)
    index = namespace(buffer).arange(start, stop)
    longest = int(mesh.dp.allreduce(np.array([len(index)]), "max")[0])
    for begin in range(0, longest, size):
        x, target = (
            to_library(array, xp) for array in source.read(index[begin : begin + size], buffer)
        )
        # a pipeline holds several batches at once
        yield x.copy() if mesh.pp.size > 1 else x, target


def _predictor(replica: Replica) -> Predictor:
    return Predictor(replica.evaluation, replica.weights, replica.mesh.tp)
