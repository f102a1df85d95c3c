"""The work between steps (evaluation, checkpoints, preemption), and the results of a run."""

from __future__ import annotations

import contextlib
import math
import operator
from time import perf_counter
from typing import Any, NamedTuple

import numpy as np

from hpcai.checkpoint import format, naming, shards
from hpcai.checkpoint.local import LocalStore
from hpcai.comm import Communicator, votes
from hpcai.common import memory
from hpcai.common.xp import namespace, to_host
from hpcai.data.dataset import Dataset
from hpcai.data.encoding.spec import DataSpec
from hpcai.errors import RankMismatch
from hpcai.nn.metrics import (
    MAX_LISTED,
    class_metrics,
)
from hpcai.ops import threads
from hpcai.ops.gpu import device
from hpcai.run.queue import signals
from hpcai.strategies.sharded import Sharded, weight_norm
from hpcai.strategies.strategy import get_state
from hpcai.train import preemptible_work
from hpcai.train.reporting import trace
from hpcai.train.settings import TrainingSettings
from hpcai.train.setup import activations, memory_account
from hpcai.train.setup.memory_account import ACTIVATIONS, CHECKPOINT
from hpcai.train.training import Training

MAX_RETURNED_RANKS = 1024
"""With more ranks, only summary.json lists each rank's waiting time.

The summary that is broadcast to all ranks then has an empty list.
"""


def after_step(training: Training) -> None:
    """Do the work that is due after a step: evaluate, write a checkpoint, exit on a signal.

    A second call only repeats an evaluation of --eval-steps.

    Evaluations and checkpoints use the parameters on which all replicas agree.
    Collective.
    Raises: Preempted if a signal asked for it; RankMismatch if replicas that should be equal
        differ; NonFiniteError for a queued step.
    """
    step = training.progress.step
    training.job.advance(step, training.summed_votes)
    summed = training.summed_votes
    due = training.is_due(step) or summed[signals.CHECKPOINT] or signals.check(summed, step)
    for callback in training.callbacks:
        callback.after_step(bool(due))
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
    starts_from_weights = training.progress.step == 0 and training.settings.weights
    if not starts_from_weights or not training.dataset.context or training.settings.private:
        return
    with training.replica.together(), training.replica.agreed():
        test = preemptible_work.evaluate(training, training.device_dataset)
    training.reporter.initial(test.loss, test.accuracy)
    for parent in training.progress.parents:
        if parent["relation"] == "weights" and math.isfinite(test.loss):
            parent["test_loss"] = test.loss


def _evaluate_and_checkpoint(training: Training) -> None:
    """Evaluate, and write a checkpoint, if these are due after this step. Collective."""
    progress = training.progress
    checkpoint_steps = training.settings.checkpoint_steps
    epoch_ends = progress.step % training.settings.per_epoch == 0
    run_ends = progress.step == training.total_steps
    closes_epoch = epoch_ends and progress.samples > 0  # no samples: it is closed already
    if closes_epoch:
        _require_equal_replicas(training)
        _close_epoch(training, _epoch_record(training), is_complete=True)
    elif progress.samples and not run_ends and training.evaluates_after(progress.step):
        record = _epoch_record(training)
        for callback in training.callbacks:
            callback.after_epoch(record, is_complete=False)
        training.reporter.evaluation(record)

    saves = checkpoint_steps > 0 and (epoch_ends or progress.step % checkpoint_steps == 0)
    for callback in training.callbacks:
        run_ends |= callback.wants_stop()
        saves |= callback.wants_checkpoint()
    # An epoch in which the run ends stays open in the checkpoint, for a later resume.
    partial_record = _epoch_record(training) if run_ends and progress.samples else None
    if closes_epoch and run_ends and isinstance(training.saver.store, LocalStore):
        # If a signal interrupted this evaluation, the step's checkpoint lacks its results. Only a
        # local folder can replace a checkpoint atomically.
        training.job.saved_step = -1
    is_timed = bool(training.summed_votes[signals.CHECKPOINT])
    training.job.conclude_step(checkpoint=saves, last=run_ends, timed=is_timed)
    if partial_record is not None:
        _close_epoch(training, partial_record, is_complete=False)


def _close_epoch(training: Training, record: dict[str, Any], is_complete: bool) -> None:
    for callback in training.callbacks:
        callback.after_epoch(record, is_complete)
    training.progress.close_epoch(record)
    training.reporter.epoch(record)


def _epoch_record(training: Training) -> dict[str, Any]:
    """Evaluate the model and return this epoch's record. Collective."""
    test = preemptible_work.evaluate(training, training.device_dataset)
    training.last_evaluation = test
    metrics = {"test_loss": test.loss, "test_accuracy": test.accuracy, **test.regression}
    if training.dataset.validates:
        validation = preemptible_work.evaluate(training, training.device_dataset.validating)
        metrics |= {"validation_loss": validation.loss, "validation_accuracy": validation.accuracy}
    metrics["weight_norm"] = weight_norm(get_state(training.replica.state, Sharded))
    return training.progress.record(metrics)


def _require_equal_replicas(training: Training) -> None:
    """Raise RankMismatch, on all ranks, if replicas that hold the same parameters differ.

    Collective.
    """
    mesh = training.replica.mesh
    if mesh.dp.size == 1 or training.settings.zero or training.settings.guard:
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
    settings: TrainingSettings
    comm: Communicator


def finish(training: Training) -> RunResult:
    """Write and print the results of the whole run. Collective."""
    training.reporter.settle()
    timelines = trace.gather(training.replica, all_ranks=training.settings.trace_file is not None)
    with training.replica.agreed():
        if training.settings.plot:
            _plot_field(training)
        metrics = _detailed_metrics(training)
        for callback in training.callbacks:
            metrics |= callback.summary()
    metrics |= _memory(training)
    metrics["threads"] = sorted(votes.distinct(training.comm, threads.in_use()))
    last_checkpoint = training.saver.store.path(naming.name_of(training.progress.step))

    def write_results() -> tuple[dict[str, Any], str]:
        """Write the results on rank 0; return the summary and the last checkpoint's digest."""
        summary = training.reporter.finish(timelines, metrics.pop("text", ""), metrics)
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
        settings=training.settings,
        comm=training.comm,
    )


def _memory(training: Training) -> dict[str, Any]:
    """Return the largest account of a rank and the highest peak, for the summary. Collective."""
    settings = training.replica.settings
    replica = training.replica
    account = memory_account.counted(replica)
    sample = training.comm.on_root(
        lambda: memory_account.sample_activations(settings, training.dataset)
    )
    account[ACTIVATIONS] = activations.rank_bytes(
        settings, training.dataset, sample, replica.mesh.pp.rank
    )
    xp = namespace(replica.params)
    if xp is np:
        account[CHECKPOINT] = training.saver.image_bytes // training.comm.layout.largest
        # Shared memory counts evenly, although a node's first rank reads all of a checkpoint.
        shared = memory.shared()
        mean_shared = training.comm.allreduce_object(shared, operator.add) // training.comm.size
        peak = memory.peak() - shared + mean_shared
    else:
        peak = device.used_bytes(xp)
    return {
        "memory": training.comm.allreduce_object(account, memory_account.larger),
        # In a private run the peak would tell how many samples a batch had.
        "peak_memory": None if settings.private else training.comm.allreduce_object(peak, max),
    }


def _plot_field(training: Training) -> None:
    """Draw the first test sample if it is a field. Collective, since ZeRO gathers the weights."""
    from hpcai.train.reporting import field_plot  # here, since only --plot needs it

    spec = DataSpec.of(training.dataset)
    replica = training.replica
    if field_plot.is_field(spec):
        source = training.dataset.source(train=False)
        x, target = source.gather(np.arange(1), replica.params.dtype)
        path = None if replica.mesh.dp.rank else training.settings.folder / field_plot.FILE
        field_plot.plot(replica.predictor, spec, x, target, path, getattr(source, "grid", {}))


def _detailed_metrics(training: Training) -> dict[str, Any]:
    """Return the last evaluation's metrics of each class or output, for the summary. Collective."""
    if training.last_evaluation is None and not training.dataset.context:
        # no step was left, or the ranks have changed since
        training.last_evaluation = preemptible_work.evaluate(training, training.device_dataset)
    evaluation = training.last_evaluation
    if evaluation is None:
        return {}
    counts = None
    if evaluation.counts is not None:
        counts = training.comm.allreduce(evaluation.counts, out="new")
    metrics = class_metrics(counts, training.dataset.class_names)
    if len(evaluation.outputs) > 1:
        metrics = metrics | {"outputs": evaluation.outputs[:MAX_LISTED]}
    return metrics | ({"variables": evaluation.variables} if evaluation.variables else {})
