"""The work after a step (evaluation, checkpoint, leaving after a signal), and the results at the end of a run."""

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
from hpcai.data.dataset import Dataset, take
from hpcai.errors import RankMismatch
from hpcai.inference.metrics import MAX_LISTED, MetricAccumulator, RegressionMoments, class_metrics, regression_metrics
from hpcai.inference.predictor import BATCH_SIZE, MAX_ELEMENTS, Predictor
from hpcai.inference.sampling import sample_text
from hpcai.strategies.sharded import Sharded, weight_norm
from hpcai.strategies.strategy import find_state
from hpcai.train import early_stopping, guard, signals
from hpcai.train.checkpoints import resume
from hpcai.train.history import Evaluation
from hpcai.train.options.options import Options
from hpcai.train.private import ledger
from hpcai.train.replica import Replica
from hpcai.train.reporting import trace
from hpcai.train.run import TrainingRun, sample_buffer
from hpcai.train.setup import data

MAX_MERGED_IN_ORDER = 256
"""Up to this many ranks, rank 0 merges their regression errors in the order of the ranks. More ranks merge them in a tree."""

MAX_RETURNED_RANKS = 1024
"""With more ranks, only summary.json lists each rank's waiting time; the summary that every rank gets has an empty list."""


def after_step(run: TrainingRun) -> None:
    """Do the work that is due after a step: evaluate an epoch, write a checkpoint, leave. A second call does nothing.

    Evaluations and checkpoints use the parameters on which all replicas agree.
    Collective. Raises: Leave if a signal asked for it; RankMismatch if replicas that should be equal differ;
    NonFiniteError for a queued step.
    """
    due = run.is_due(run.progress.step) or signals.check(run.summed_votes, run.progress.step)
    if run.queued is not None and (due or run.summed_votes[signals.COMPARE]):
        run.queued.settle()
    if run.options.guard:
        guard.after_step(run, bool(due))
    with run.replica.together():
        run.saver.process_votes(run.summed_votes)
        run.reporter.checkpointed(run.saver.durable)
        if run.summed_votes[signals.COMPARE]:
            run.reporter.compare()
        run.replica.votes[signals.COMPARE] = run.comm.rank == 0 and run.reporter.rank_stats.due < perf_counter()
        with run.replica.agreed() if due else contextlib.nullcontext():
            _evaluate_and_checkpoint(run)


def before_first_step(run: TrainingRun) -> None:
    """Evaluate a language model that a fresh run has taken from --weights, so that later losses can be compared. Collective."""
    if run.progress.step or not run.options.weights or not run.dataset.context or run.options.private:
        return
    with run.replica.together(), run.replica.agreed():
        test = evaluate(run.replica, run.placed)
    run.reporter.initial(test.loss, test.accuracy)
    for parent in run.progress.parents:
        if parent["relation"] == "weights" and math.isfinite(test.loss):
            parent["test_loss"] = test.loss


def _evaluate_and_checkpoint(run: TrainingRun) -> None:
    options, progress = run.options, run.progress
    epoch_ends, partial_record = progress.step % run.per_epoch == 0, None
    if epoch_ends and progress.samples:
        _require_equal_replicas(run)
        epoch_record = _epoch_record(run)
        early_stopping.update_best(progress, epoch_record, options)
        _close_epoch(run, epoch_record)
    run_ends = progress.step == run.total or early_stopping.patience_exhausted(progress, options)
    if run_ends and progress.samples:  # the run ends within an epoch: in the checkpoint that epoch is still open
        partial_record = _epoch_record(run)
    leave = None if run_ends else signals.check(run.summed_votes, progress.step)
    due = options.checkpoint_steps and (epoch_ends or progress.step % options.checkpoint_steps == 0)
    if (run_ends or leave or due or early_stopping.just_improved(progress, options)) and run.saved_step < progress.step:
        run.reporter.flush()
        resume.save(options, run.replica, progress, run.saver)
        run.saved_step = progress.step
    if run_ends:
        run.saver.close()
        run.reporter.checkpointed(run.saver.durable)
    if leave and run.saver.finish():  # the failed write was reported already; older checkpoints remain
        leave = signals.check(run.summed_votes, progress.step, written=False)
    if partial_record is not None:
        early_stopping.update_best(progress, partial_record, options, whole=False)  # the checkpoint does not contain this either
        _close_epoch(run, partial_record)
    if leave is not None:
        raise leave


def _epoch_record(run: TrainingRun) -> dict[str, Any]:
    """Evaluate the model and return this epoch's record. Collective."""
    run.evaluated = test = evaluate(run.replica, run.placed)
    metrics = {"test_loss": test.loss, "test_accuracy": test.accuracy, **test.regression}
    if run.dataset.validates:
        validation = evaluate(run.replica, run.placed.validating)
        metrics |= {"validation_loss": validation.loss, "validation_accuracy": validation.accuracy}
    base = find_state(run.replica.state, Sharded)
    assert base is not None
    metrics["weight_norm"] = weight_norm(base)
    if (privacy := run.progress.privacy) is not None:
        metrics |= {"loss": None, "epsilon": run.comm.on_root(lambda: ledger.statement(privacy)["epsilon"])}
    return run.progress.record(metrics)


def _require_equal_replicas(run: TrainingRun) -> None:
    """Raise RankMismatch, on all ranks, if replicas that hold the same parameters differ. Collective."""
    mesh = run.replica.mesh
    if mesh.dp.size == 1 or run.options.zero or run.options.guard:  # one rank updates a shard; the guard has compared more
        return
    position = mesh.tp.rank, mesh.pp.rank
    checksum = shards.checksum(to_host(run.replica.params).view("u1").data)
    first_ranks: dict[tuple[int, int], int] = {}
    for (rank_position, _), rank in votes.distinct(mesh.world, (position, checksum)).items():
        first = first_ranks.setdefault(rank_position, rank)
        if rank != first:
            raise RankMismatch(
                f"after step {run.progress.step:,} the parameters of rank {rank} differ from those of rank {first}; your own "
                "gradients and optimizers must be the same functions on all ranks, and change only their own output arrays"
            )


def _close_epoch(run: TrainingRun, record: dict[str, Any]) -> None:
    run.progress.close_epoch(record)
    run.reporter.epoch(record)


class RunResult(NamedTuple):
    """The results of a run that has ended, on one rank.

    checkpoint: the path of the last checkpoint; digest: of its manifest; comm: of the ranks that continue with their program.
    """

    summary: dict[str, Any]
    history: list[dict[str, Any]]
    checkpoint: str
    digest: str
    dataset: Dataset
    options: Options
    comm: Communicator


def finish(run: TrainingRun) -> RunResult:
    """Write and print the results of the whole run. Collective."""
    options = run.options
    run.reporter.settle()
    timelines = trace.gather(run.replica, all_ranks=bool(options.trace_file))
    with run.replica.agreed():
        text = ""
        if count := options.sample_bytes:
            vocabulary = run.dataset.classes
            tokens = run.tokens or data.tokens_of(options)
            text = sample_text(_predictor(run.replica), tokens, vocabulary, options.context, count, options.seed)
        metrics = _detailed_metrics(run) | _early_stopping_summary(run)
    last = run.saver.store.path(naming.name_of(run.progress.step))

    def write_results() -> tuple[dict[str, Any], str]:
        summary = run.reporter.finish(timelines, text, metrics)
        if "waiting" in summary and run.comm.size > MAX_RETURNED_RANKS:
            summary = summary | {"waiting": summary["waiting"] | {"waited_s": []}}
        return summary, format.digest(last)

    summary, digest = run.comm.on_root(write_results)
    return RunResult(summary, run.progress.history, last, digest, run.dataset, run.options, run.comm)


def _detailed_metrics(run: TrainingRun) -> dict[str, Any]:
    """Return the last evaluation's metrics of each class or output, for the summary. Collective."""
    if run.evaluated is None and not run.dataset.context:  # no step was left, or the ranks have changed since
        run.evaluated = evaluate(run.replica, run.placed)
    if (evaluation := run.evaluated) is None:
        return {}
    per_output = {"outputs": evaluation.outputs[:MAX_LISTED]} if len(evaluation.outputs) > 1 else {}
    total = None if evaluation.counts is None else run.comm.allreduce(evaluation.counts.copy())
    return class_metrics(total, run.dataset.class_names) | per_output


def _early_stopping_summary(run: TrainingRun) -> dict[str, Any]:
    """Return the summary's entries about the best epoch and an early end. Collective."""
    progress, options = run.progress, run.options
    summary: dict[str, Any] = {}
    if progress.best is not None and early_stopping.metric(options, run.dataset.validates):
        summary["best"] = dict(progress.best)
        if options.keep_best is not None:
            step = progress.best["step"]
            summary["best"]["checkpoint"] = run.comm.on_root(lambda: early_stopping.checkpoint(run.saver.retention, step))
    if early_stopping.patience_exhausted(progress, options):
        summary["stopped_early"] = early_stopping.stop_reason(progress)
    if better := early_stopping.better_epoch(progress.history, options, progress.omitted_epochs + 1):
        summary["overfitting"] = better
    return summary


def evaluate(replica: Replica, dataset: Dataset) -> Evaluation:
    """Evaluate the model on the test samples, which are divided among data-parallel ranks. Collective."""
    mesh, metrics = replica.mesh, MetricAccumulator(replica.whole, dataset.classes, dataset.context)
    tally = _predictor(replica).evaluate(_test_batches(replica, dataset), metrics)
    sums = np.array([tally.loss, tally.correct, *metrics.weight]) * (mesh.tp.rank == 0)
    mesh.world.allreduce(sums)
    targets: float = dataset.test_samples * dataset.targets_a_sample
    weight = float(sums[2]) if len(metrics.weight) else targets
    errors, outputs = dict[str, float | None](), list[dict[str, float | None]]()
    if not dataset.classes and metrics.predicts:
        errors, outputs = regression_metrics([_merged_moments(mesh.world, tally.moments)], dataset.target_unit)
    targets = weight if dataset.is_packed else targets
    accuracy = float(sums[1]) / targets if dataset.classes and replica.whole.loss.counts else None
    return Evaluation(float(sums[0]) / weight if weight else 0.0, accuracy, errors, outputs, tally.counts)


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
    """Yield this replica's test samples in batches. All replicas get as many batches, some of them empty. Collective."""
    mesh, xp = replica.mesh, namespace(replica.params)
    elements = max(math.prod(dataset.shape), dataset.outputs * dataset.targets_a_sample)
    size = max(1, min(BATCH_SIZE // dataset.targets_a_sample, MAX_ELEMENTS // elements))
    start = sharding.shard_start(dataset.test_samples, mesh.dp.rank, mesh.dp.size, shares=replica.shares)
    stop = sharding.shard_start(dataset.test_samples, mesh.dp.rank + 1, mesh.dp.size, shares=replica.shares)
    index = namespace(dataset.x_test).arange(start, stop)
    longest = int(mesh.dp.allreduce(np.array([len(index)]), "max")[0])
    buffer = sample_buffer(dataset, size, replica)
    for begin in range(0, longest, size):
        x, target = (to_library(array, xp) for array in take(dataset, index[begin : begin + size], buffer, train=False))
        yield x.copy() if mesh.pp.size > 1 else x, target  # a pipeline holds several batches at once


def _predictor(replica: Replica) -> Predictor:
    return Predictor(replica.evaluation, replica.weights, replica.mesh.tp)
