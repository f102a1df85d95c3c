"""One step of synchronous SGD."""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable
from time import perf_counter
from typing import Any

import numpy as np

from hpcai.comm import votes
from hpcai.common.xp import Array
from hpcai.data import sharding
from hpcai.errors import NonFiniteError
from hpcai.nn import losses, models
from hpcai.ops.gpu import device
from hpcai.parallel.pipeline import MicroBatch
from hpcai.parallel.zero import GatheredParameters
from hpcai.run.queue import signals
from hpcai.strategies.strategy import Batch, StepReport, Totals
from hpcai.train import step_sums
from hpcai.train.replica import Replica

StepUpToUpdate = Callable[[Replica, Array, Array, int, int], Totals]
"""A function like `decide_step`: (replica, x, target, batch, step) -> the step's totals."""


def train_step(
    replica: Replica,
    x: Array,
    target: Array,
    batch: int,
    step: int,
    lr: float,
    run_up_to_update: StepUpToUpdate | None = None,
) -> StepReport:
    """Run forward and backward, sum the gradients over ranks, and update the parameters.

    Args:
        x, target: this rank's share of the global batch, possibly empty.
        batch: the number of samples in the global batch.
        step: the step's number, from 0.
        lr: the learning rate.
        run_up_to_update: computes the gradients, sums them over ranks, and returns the step's
            totals; by default `decide_step`. --guard passes a function that also checks them.
    Returns: the step's loss, gradient norm, times and summed votes.
    Raises: NonFiniteError, on all ranks alike, if the loss or a gradient is NaN or infinite.
    """
    report = compute_and_update(replica, x, target, batch, step, lr, run_up_to_update)
    return publish_parameters(replica, report)


def compute_and_update(
    replica: Replica,
    x: Array,
    target: Array,
    batch: int,
    step: int,
    lr: float,
    run_up_to_update: StepUpToUpdate | None = None,
) -> StepReport:
    """Run `train_step`, with the same arguments, up to and including the update. Collective."""
    started = perf_counter()
    totals = (run_up_to_update or decide_step)(replica, x, target, batch, step)
    # If a rank fails from here on, the survivors finish the step from these totals.
    replica.decided = (step, totals)
    replica.updated = False
    update(replica, totals, step, lr)
    return StepReport(
        loss_sum=totals.loss_sum,
        targets=totals.targets,
        grad_norm=totals.grad_norm,
        step_s=perf_counter() - started,
        comm_s=totals.comm_s,
        votes=totals.votes,
    )


def decide_step(replica: Replica, x: Array, target: Array, batch: int, step: int) -> Totals:
    """Compute the gradients and sum them over ranks, and return the step's totals. Collective.

    The parameters do not change yet. After its last sum over ranks a step is *decided*: every rank
    can make the update without the others.

    Raises: NonFiniteError, on all ranks alike.
    """
    targets, scale = targets_and_scale(replica, target, batch, step)

    # Gradients are sums over samples, scaled by the global count, so that every sample has the same
    # weight on any rank. If targets have weights, the total weight of the targets is summed with
    # the loss, and the update divides gradients by it.
    exact_sums = None
    if replica.settings.exact_micro_batch:
        from hpcai.train.optional import fixed_micro_batches

        exact_sums = fixed_micro_batches.sum_into(replica, x, target, batch, scale, step)
    # If an exact sum met a non-finite gradient, the ordinary sum finds out where it came from.
    sums = exact_sums or _sum_into(replica, x, target, batch, scale, step)
    loss_sum, *extra_sums = sums
    if not math.isfinite(loss_sum) and replica.settings.robust:
        from hpcai.strategies.wrappers.robust import finite_sum

        loss_sum = finite_sum(replica.local_loss, replica.mesh.dp)
    factor = 1.0
    if replica.model.loss.is_weighted:
        # A replica's targets stand for those of all.
        weight = extra_sums.pop() * replica.role.groups
        to_weighted_mean = targets / weight if weight else 0.0
        loss_sum *= to_weighted_mean
        if replica.settings.loss_reduction != "sum":
            factor = to_weighted_mean
    if not math.isfinite(loss_sum):
        raise non_finite_loss(replica, x, step, loss_sum)
    unknown_norm = math.nan  # finalize computes it
    comm_s = replica.waits.take_seconds()
    totals = Totals(loss_sum, targets, unknown_norm, comm_s, np.array(extra_sums), factor)
    totals = replica.strategy.finalize(replica.state, totals)
    if (
        replica.settings.exact_micro_batch
        and exact_sums is None
        and math.isfinite(totals.grad_norm)
    ):
        raise NonFiniteError(
            "the gradient of a few samples (see --fixed-micro-batch) was not finite in step "
            f"{step + 1}"
        )
    return totals


def targets_and_scale(replica: Replica, target: Array, batch: int, step: int) -> tuple[int, float]:
    """Return the number of targets in a global batch, and the factor of the loss's gradient."""
    is_sequence = target.ndim == 2 and target.dtype.kind == "i"
    targets = batch * target.shape[1] if is_sequence else batch
    normalizer = 1.0 if replica.settings.loss_reduction == "sum" else 1.0 / targets
    return targets, replica.strategy.scale(replica.state, step) * normalizer


def update(replica: Replica, totals: Totals, step: int, lr: float) -> None:
    """Update the parameters, or this rank's share of them, in a decided step.

    Not collective unless it raises.
    """
    replica.snapshot.wait_before_change()
    started = perf_counter()
    replica.strategy.update(replica.state, totals, step, lr)
    replica.updated = True
    replica.update_s = perf_counter() - started


def publish_parameters(replica: Replica, report: StepReport) -> StepReport:
    """Exchange what ranks need after the update, and add its time to the report. Collective."""
    started = perf_counter()
    with replica.waits.waiting():
        replica.strategy.publish(replica.state)
        replica.untrained.after_step()
    step_s = report.step_s + perf_counter() - started
    # What a GPU has not finished yet counts in the next step, which waits for it.
    comm_s = report.comm_s + replica.waits.take_seconds()
    return report._replace(step_s=step_s, comm_s=min(comm_s, step_s))


def _sum_into(
    replica: Replica, x: Array, target: Array, batch: int, scale: float, step: int
) -> list[float]:
    """Compute the gradients, and sum them over data-parallel ranks. Collective.

    With ZeRO each rank gets only its shard of the sums.

    Returns: a list [loss, votes..., and the weight of the targets if targets have weights].
    """
    mesh = replica.mesh
    buckets = replica.buckets
    unreduced = list(range(len(buckets)))
    try:
        with replica.waits.collecting():
            loss = forward_and_backward(replica, Batch(step, x, target, batch), scale, unreduced)
        replica.local_loss = float(loss)
        weights = _local_weights(replica, target)
        with replica.waits.waiting():
            replica.executor.wait()
    except BaseException as error:
        replica.executor.abandon(error)
        raise
    with replica.waits.waiting():
        if weights and replica.settings.robust:
            from hpcai.strategies.wrappers.robust import bounded_weight

            weights = [bounded_weight(weights[0], mesh.dp)]
        # The votes are read this late so that a signal during the step needs no further step.
        return _reduce_rest(replica, unreduced, replica.extra_sums(step), weights)


def forward_and_backward(replica: Replica, batch: Batch, scale: float, unreduced: list[int]) -> Any:
    """Compute this rank's gradients, and return the sum of its losses. Collective.

    The sum is a number, or on a GPU a 0-d array.

    Args:
        unreduced: the indexes of the buckets to reduce. Those whose reduction has started are
            removed from the list.
    """

    def reduce_filled(layer: int) -> None:
        """Start to reduce the buckets, except the last, that backward has filled by this layer."""
        while len(unreduced) > 1 and replica.buckets[unreduced[0]].start >= replica.starts[layer]:
            replica.executor.start(reduce_bucket, replica, unreduced.pop(0))

    # Buckets are cut from the end of the gradient, as backward fills it, and are reduced as soon as
    # they are full. The last one has no computation to overlap with, so the caller reduces it.
    on_layer_done = reduce_filled if replica.mesh.only_dp else lambda layer: None
    first_sample = sharding.shard_start(batch.samples, *replica.role.portion, shares=replica.shares)
    with np.errstate(all="ignore"):  # a later check reports overflow
        micro_batches = cut_micro_batches(
            batch.x, batch.target, first_sample, replica.settings.micro_batches, batch.spans
        )
        loss, _ = replica.pipeline.run(
            replica.plan,
            micro_batches,
            replica.weights,
            replica.gradients,
            scale,
            batch.step,
            on_layer_done,
            should_drop=replica.should_drop,
        )
    return loss


def _local_weights(replica: Replica, target: Array) -> list[float]:
    """Return [this rank's part of the targets' weight], or [] if targets have no weights."""
    if not replica.model.loss.is_weighted:
        return []
    if replica.mesh.tp.rank or replica.mesh.pp.rank:  # all ranks of a model have the same targets
        return [0.0]
    return losses.weights_of(replica.model.loss, target)


def _reduce_rest(
    replica: Replica, unreduced: list[int], extra_sums: list[float], weights: list[float]
) -> list[float]:
    """Reduce the remaining buckets; return the sums [loss, *extra_sums, *weights]. Collective."""
    group = replica.role.group
    prefix = replica.prefix
    if prefix is not None:
        step_sums.pack(prefix.array, replica.local_loss, extra_sums[: signals.COUNT], weights)
    for i in unreduced:
        reduce_bucket(replica, i)
    # The prefix has no room for the timings of --balance.
    if prefix is not None and len(extra_sums) == signals.COUNT:
        if not prefix.in_bucket:
            group.allreduce(prefix.array)
        sums = step_sums.unpack(prefix.array, bool(weights))
        if sums is not None:
            return sums
    # tensor-parallel ranks all have the sum
    loss = replica.local_loss if replica.mesh.tp.rank == 0 else 0.0
    values = np.array([loss, *extra_sums, *weights])
    group.allreduce(values)
    total: list[float] = values.tolist()
    return total


def reduce_bucket(replica: Replica, i: int) -> None:
    """Tell the strategy that bucket `i` of the gradients is full.

    May be called on a thread of its own.
    """
    device.use_device_of(replica.params)
    replica.snapshot.wait_before_change()
    replica.strategy.filled(replica.state, i)


def cut_micro_batches(
    x: Array, target: Array, first: int, count: int, spans: Array | None = None
) -> list[MicroBatch]:
    """Cut a rank's samples into `count` micro-batches; some may be empty.

    first: the index of the first sample in the global batch.
    """
    bounds = [len(x) * i // count for i in range(count + 1)]
    return [
        MicroBatch(
            x[start:stop],
            target[start:stop],
            first + start,
            None if spans is None else spans[start:stop],
        )
        for start, stop in itertools.pairwise(bounds)
    ]


def non_finite_loss(replica: Replica, x: Array, step: int, loss: float) -> NonFiniteError:
    """Return an error that names the first layer, on any rank, whose output is not finite.

    If ranks have only parts of the model, the error names no layer. Collective.
    """
    message = f"the loss became {loss} in step {step + 1}"
    if not replica.mesh.only_dp or isinstance(replica.weights, GatheredParameters):
        return NonFiniteError(message)
    group = replica.role.group
    layer = models.first_non_finite(replica.model, replica.weights, models.caches(replica.model), x)
    origin = votes.first(group, (group.rank, layer) if layer else None)
    rank, where = origin or (0, f"the loss ({replica.model.loss.name})")
    return NonFiniteError(
        f"{message}; it was first produced by {where} on rank {group.transport.ranks[rank]}"
    )
