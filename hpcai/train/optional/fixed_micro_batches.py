"""Gradients that are bit-identical for any number of ranks (--compress reproducible).

A fixed micro-batch is a few neighboring samples of the global batch, the same for any number of
ranks. Forward and backward run on one at a time, so that no floating-point sum depends on the
division among ranks. Their gradients are summed in fixed point (see `reduce.reproducible`). Its
unit follows from the largest magnitude in the previous step. If that unit does not fit, all ranks
compute the step again.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np

from hpcai.comm import Communicator
from hpcai.common.integers import ceil_div
from hpcai.common.xp import Array, namespace
from hpcai.data import sharding
from hpcai.nn import models
from hpcai.nn.losses import weights_of
from hpcai.nn.sequence import BatchPosition
from hpcai.ops import integers
from hpcai.ops.gpu import payload_launches
from hpcai.parallel.pipeline import ShouldDrop, StepDropped
from hpcai.reduce import exponent_of, largest_magnitude, unit_for
from hpcai.strategies.strategy import get_state
from hpcai.strategies.wrappers.compressed import ReproducibleState
from hpcai.train.replica import Replica

MARGIN = 8
"""Bits of headroom in the fixed-point range.

From step to step the largest magnitude may grow by up to 2**8, or shrink by up to 2**16, before a
step is computed again.
"""

UNITS_IN_ONE = 1 << 1074
"""Every finite f64 is an integer multiple of 1 / UNITS_IN_ONE."""


def sum_into(
    replica: Replica, x: Array, target: Array, batch: int, scale: float, step: int
) -> list[float] | None:
    """Set the replica's gradients to their sums over all micro-batches of all ranks. Collective.

    Args:
        x, target: this rank's micro-batches of a global batch of `batch` samples.

    Returns: a list [loss, votes..., and the weight of the targets if targets have weights]; None if
        a gradient is not finite.
    """
    comm = replica.mesh.dp
    state = get_state(replica.state, ReproducibleState)
    grads = replica.buffers.grads
    micro_batch_size = replica.settings.exact_micro_batch
    first_sample = sharding.shard_start(
        batch, comm.rank, comm.size, micro_batch_size, replica.shares
    )
    position = BatchPosition(step, first_sample)
    # Repeat until the fixed-point range, taken from the last attempt or step, fits the gradients.
    while True:
        exponent = 0 if state.exponent is None else state.exponent
        unit = unit_for(exponent)
        limit = 2.0**exponent
        passes = _micro_batch_losses(replica, x, target, scale, position)
        if replica.should_drop is not None:
            passes = _unless_dropped(passes, replica.should_drop, _fewest(replica, batch))
        sums = namespace(grads).zeros(grads.size, np.int64)
        if namespace(grads) is np:
            losses, largest = _add_on_host(sums, grads, passes, unit, limit)
        else:
            losses, largest = _add_on_device(sums, grads, passes, unit)
        with replica.waits.waiting():
            largest = float(comm.allreduce(np.array([largest]), "max", out="new")[0])
        if not math.isfinite(largest):
            return None
        state.exponent = exponent_of(largest) + MARGIN
        is_precise = largest == 0 or state.exponent > exponent - 2 * MARGIN
        if largest < limit and is_precise:
            break
    with replica.waits.waiting():
        comm.allreduce(sums, algorithm=replica.settings.allreduce_algorithm)
        integers.from_fixed_into(grads, sums, unit)
        weights: list[float] = []
        for start in range(0, len(x), micro_batch_size):
            weights += weights_of(replica.model.loss, target[start : start + micro_batch_size])
        # These sums are exact in any order: votes, and numbers that only one rank contributes.
        extra_sums = comm.allreduce(np.array(replica.extra_sums(step)), out="new").tolist()
        if replica.model.loss.is_weighted:
            extra_sums.append(exact_sum(comm, weights))
        return [exact_sum(comm, losses), *extra_sums]


def _fewest(replica: Replica, batch: int) -> int:
    """Return the number of micro-batches that every rank has at least."""
    shares = replica.shares or (1,) * replica.mesh.dp.size
    return ceil_div(batch, replica.settings.exact_micro_batch) * min(shares) // sum(shares)


def _unless_dropped(losses: Iterator[Any], should_drop: ShouldDrop, parts: int) -> Iterator[Any]:
    """Yield the losses, and ask after each of the first ones. Collective. Raises: StepDropped."""
    for done, loss in enumerate(losses, 1):
        yield loss
        if done < parts and should_drop(done, parts):
            raise StepDropped


def exact_sum(comm: Communicator, values: Sequence[float]) -> float:
    """Return the sum of all ranks' values, rounded once as by math.fsum. Collective.

    The result does not depend on how the values are divided among ranks.
    """
    # Finite values are summed exactly, as Python integers in units of 1 / UNITS_IN_ONE.
    local_finite = 0
    local_non_finite = 0.0
    for value in values:
        if math.isfinite(value):
            numerator, denominator = value.as_integer_ratio()
            local_finite += numerator * (UNITS_IN_ONE // denominator)
        else:
            local_non_finite += value
    finite, non_finite = comm.allreduce_object(
        (local_finite, local_non_finite), lambda a, b: (a[0] + b[0], a[1] + b[1])
    )
    return finite / UNITS_IN_ONE if math.isfinite(non_finite) else non_finite


def _add_on_host(
    sums: Array, grads: Array, micro_batch_losses: Iterator[Any], unit: int, limit: float
) -> tuple[list[float], float]:
    """Add each micro-batch's gradients to `sums`; return the losses and the largest magnitude.

    The sums are valid only if that magnitude is below `limit`.
    """
    losses = []
    largest = 0.0
    for loss in micro_batch_losses:
        magnitude = largest_magnitude(grads)
        losses.append(float(loss))
        largest = magnitude if math.isnan(magnitude) else max(largest, magnitude)
        if largest < limit:
            integers.add_fixed_into(sums, grads, unit)
    return losses, largest


def _add_on_device(
    sums: Array, grads: Array, micro_batch_losses: Iterator[Any], unit: int
) -> tuple[list[float], float]:
    """Add each micro-batch's gradients to `sums`; return the losses and the largest magnitude.

    The host synchronizes only once, at the end. Gradients that reach the limit spoil the sums,
    which the caller then drops.
    """
    xp = namespace(sums)
    losses = []
    largest = xp.zeros(1, np.float64)
    for loss in micro_batch_losses:
        losses.append(loss)
        payload_launches.raise_to_largest_magnitude(largest, grads)
        integers.add_fixed_into(sums, grads, unit)
    # Pack all results into one array, for a single copy to the host.
    numbers = xp.empty(len(losses) + 1, np.float64)
    for i, number in enumerate([*losses, largest[0]]):
        numbers[i] = number
    *host_losses, magnitude = numbers.tolist()
    return host_losses, magnitude


def _micro_batch_losses(
    replica: Replica, x: Array, target: Array, scale: float, position: BatchPosition
) -> Iterator[Any]:
    """Run forward and backward on one micro-batch at a time, and yield its loss.

    The replica then has the micro-batch's gradients.
    """
    caches = models.caches(replica.model)
    for start in range(0, len(x), replica.settings.exact_micro_batch):
        samples = slice(start, start + replica.settings.exact_micro_batch)
        with np.errstate(all="ignore"):
            micro_batch_position = position._replace(first=position.first + start)
            y = models.forward(
                replica.model,
                replica.weights,
                caches,
                x[samples],
                moment=micro_batch_position,
                target=target[samples],
            )
            dy = np.empty_like(y)
            loss, _ = replica.model.loss.in_training(dy, y, x[samples], target[samples], scale)
            replica.gradients.begin()
            models.backward(replica.model, replica.weights, replica.gradients, caches, dy)
        yield loss
