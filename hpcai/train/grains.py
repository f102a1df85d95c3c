"""Gradients that are bit-identical for any number of ranks, computed by grains.

A *grain* is a few neighboring samples of the global batch. Grains are the same for any number of
ranks. Forward and backward run on one grain at a time, so that no floating-point sum depends on the
division among ranks. The gradients of grains are summed as integers (see reduce/reproducible.py).
The unit follows from the largest magnitude in the previous step. If that unit does not fit, all
ranks compute the step again.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from time import perf_counter
from typing import Any

import numpy as np

from hpcai.comm.communicator import Communicator
from hpcai.core.xp import Array, namespace
from hpcai.data import sharding
from hpcai.nn import models
from hpcai.nn.losses import weights_of
from hpcai.nn.sequence import BatchPosition
from hpcai.ops import integers
from hpcai.ops.gpu import payload_launches
from hpcai.reduce import reproducible
from hpcai.strategies.strategy import find_state
from hpcai.strategies.wrappers.compressed import ReproducibleState
from hpcai.train.replica import Replica

MARGIN = 8
"""From step to step the largest magnitude may grow by up to 2**8, or shrink by up to 2**16, before
a step is computed again.
"""

UNITS_IN_ONE = 1 << 1074
"""Every finite f64 is an integer multiple of 1 / UNITS_IN_ONE."""


def sum_into(
    replica: Replica, x: Array, target: Array, batch: int, scale: float, step: int
) -> tuple[list[float], float] | None:
    """Set the replica's gradients to their sums over all grains of all ranks. Collective.

    x, target: this rank's whole grains of a global batch of `batch` samples.

    Returns: a list [loss, votes..., and the weight of the targets if targets have weights], and the
        seconds of communication; None if a gradient is not finite.
    """
    comm = replica.mesh.dp
    kept = find_state(replica.state, ReproducibleState)
    assert kept is not None
    first = sharding.shard_start(batch, comm.rank, comm.size, replica.grain, replica.shares)
    while True:
        exponent = kept.exponent
        guess = 0 if exponent is None else exponent
        sums, losses, largest = _pass(
            replica,
            x,
            target,
            scale,
            BatchPosition(step, first),
            reproducible.unit_for(guess),
            2.0**guess,
        )
        before = perf_counter()
        largest = float(comm.allreduce(np.array([largest]), "max")[0])
        if not math.isfinite(largest):
            return None
        needed = reproducible.exponent_of(largest) + MARGIN
        kept.exponent = needed
        if largest < 2.0**guess and (largest == 0 or needed > guess - 2 * MARGIN):
            break
    comm.allreduce(sums, algorithm=replica.algorithm)
    integers.from_fixed_into(replica.buffers.grads, sums, reproducible.unit_for(guess))
    grains = [target[start : start + replica.grain] for start in range(0, len(x), replica.grain)]
    weights = [weight for grain in grains for weight in weights_of(replica.model.loss, grain)]
    # exact: votes, and numbers that one rank gives
    extra_sums = comm.allreduce(np.array(replica.extra_sums(step))).tolist()
    if replica.model.loss.is_weighted:
        extra_sums.append(exact_sum(comm, weights))
    return [exact_sum(comm, losses), *extra_sums], perf_counter() - before


def exact_sum(comm: Communicator, values: Sequence[float]) -> float:
    """Return the sum of all ranks' values, rounded once as by math.fsum, and so the same however
    they are divided.

    Collective.
    """
    own_finite = 0
    own_others = 0.0
    for value in values:
        if math.isfinite(value):
            numerator, denominator = value.as_integer_ratio()
            own_finite += numerator * (UNITS_IN_ONE // denominator)
        else:
            own_others += value
    finite, others = comm.allreduce_object(
        (own_finite, own_others), lambda a, b: (a[0] + b[0], a[1] + b[1])
    )
    return finite / UNITS_IN_ONE if math.isfinite(others) else others


def _pass(
    replica: Replica,
    x: Array,
    target: Array,
    scale: float,
    moment: BatchPosition,
    unit: int,
    limit: float,
) -> tuple[Array, list[float], float]:
    """Run forward and backward over all grains.

    Return sums in units of 2**unit, losses, and a gradient's largest magnitude.

    A grain's gradients that reach the limit are not added; the step is then computed again, and
    only the magnitude counts.
    """
    grads = replica.buffers.grads
    xp = namespace(replica.buffers.grads)
    sums = xp.zeros(grads.size, np.int64)
    if xp is not np:
        return sums, *_add_on_device(
            sums, grads, _grain_losses(replica, x, target, scale, moment), unit
        )
    losses = list[float]()
    largest = 0.0
    for loss in _grain_losses(replica, x, target, scale, moment):
        size = reproducible.largest_magnitude(grads)
        losses.append(float(loss))
        largest = size if math.isnan(size) else max(largest, size)
        if math.isnan(largest):
            break
        if largest < limit:
            integers.add_fixed_into(sums, grads, unit)
    return sums, losses, largest


def _add_on_device(
    sums: Array, grads: Array, grain_losses: Iterator[Any], unit: int
) -> tuple[list[float], float]:
    """Add every grain's gradients to `sums`; return the losses and the largest magnitude.

    The host waits only in the end.

    Gradients that reach the limit spoil the sums, which the caller then drops.
    """
    xp = namespace(sums)
    losses = []
    largest = xp.zeros(1, np.float64)
    for loss in grain_losses:
        losses.append(loss)
        payload_launches.raise_to_largest_magnitude(largest, grads)
        integers.add_fixed_into(sums, grads, unit)
    numbers = xp.empty(len(losses) + 1, np.float64)
    for i, number in enumerate([*losses, largest[0]]):
        numbers[i] = number
    *own_losses, magnitude = numbers.tolist()
    return own_losses, magnitude


def _grain_losses(
    replica: Replica, x: Array, target: Array, scale: float, moment: BatchPosition
) -> Iterator[Any]:
    """Run forward and backward on one grain at a time, and yield its loss.

    The replica then has the grain's gradients.
    """
    caches = models.caches(replica.model)
    for start in range(0, len(x), replica.grain):
        samples = slice(start, start + replica.grain)
        with np.errstate(all="ignore"):
            here = moment._replace(first=moment.first + start)
            y = models.forward(
                replica.model,
                replica.weights,
                caches,
                x[samples],
                moment=here,
                target=target[samples],
            )
            dy = np.empty_like(y)
            loss, _ = replica.model.loss.in_training(dy, y, x[samples], target[samples], scale)
            replica.gradients.begin()
            models.backward(
                replica.model,
                replica.weights,
                replica.gradients,
                caches,
                dy,
                replica.gradients.filled,
            )
        yield loss
