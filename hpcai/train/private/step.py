"""One step of DP-SGD: a Poisson sample, each sample's gradient clipped, the sum with Gaussian
noise, divided by a constant.

Only that noisy sum leaves this module. The loss and the size of the batch do not.
Source: Abadi et al., arXiv:1607.00133.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from time import perf_counter
from typing import NamedTuple

import numpy as np

from hpcai.core.xp import Array
from hpcai.data import sharding
from hpcai.data.dataset import Dataset, take
from hpcai.nn import clipping, memory, models, per_sample
from hpcai.nn.clipping import PerSample
from hpcai.parallel import tensor
from hpcai.parallel.pipeline import MicroBatch
from hpcai.strategies.strategy import StepReport, Totals
from hpcai.train.private import randomness
from hpcai.train.replica import Replica
from hpcai.train.step import cut_micro_batches, publish_parameters, update


class Mechanism(NamedTuple):
    """The public constants of a step.

    clip: the limit of a sample's gradient norm. batch: the expected number of samples.
    """

    sample_rate: float
    noise_multiplier: float
    clip: float
    batch: int


def private_step(
    replica: Replica, dataset: Dataset, mechanism: Mechanism, step: int, lr: float
) -> StepReport:
    """Draw a batch, and update the parameters with its noisy gradient. Collective.

    The report has the loss 0 and the expected number of targets.
    """
    started = perf_counter()
    world = replica.mesh.world
    batch = world.on_root(
        lambda: randomness.poisson_sample(dataset.train_samples, mechanism.sample_rate)
    )
    comm_s = noisy_mean_into(replica, dataset, batch, mechanism)
    before = perf_counter()
    votes = world.allreduce(np.array(replica.extra_sums(step), np.float64))
    comm_s += perf_counter() - before
    targets = mechanism.batch * dataset.targets_a_sample
    totals = replica.strategy.finalize(replica.state, Totals(0.0, targets, math.nan, comm_s, votes))
    replica.decided = (step, totals)
    replica.updated = False
    update(replica, totals, step, lr)
    return publish_parameters(
        replica, StepReport(0.0, targets, totals.grad_norm, perf_counter() - started, comm_s, votes)
    )


def noisy_mean_into(
    replica: Replica, dataset: Dataset, batch: Array, mechanism: Mechanism
) -> float:
    """Set the replica's gradients to (the sum of the clipped gradients of `batch` + noise) / the
    expected size of a batch.

    batch: the indices of the samples of all ranks, possibly none. Collective.
    Returns: the seconds of the sum over ranks.
    """
    mesh = replica.mesh
    index = sharding.shard(batch, mesh.dp.rank, mesh.dp.size)
    rows = memory.empty(
        (0 if dataset.context else len(index), dataset.x_train.shape[-1]), replica.params.dtype
    )
    micros = cut_micro_batches(*take(dataset, index, rows), 0, replica.micro_batches)
    deviation = mechanism.noise_multiplier * mechanism.clip / mechanism.batch
    replica.gradients.begin()
    with np.errstate(all="ignore"):  # a sample whose gradient is not finite is left out, silently
        for number, group in enumerate(
            [micros] if mesh.pp.size > 1 else [[micro] for micro in micros]
        ):
            _add_clipped(
                replica, group, mechanism, dataset.targets_a_sample, 0.0 if number else deviation
            )
    before = perf_counter()
    replica.gradients.finish()
    for bucket in range(len(replica.buckets)):
        replica.strategy.filled(replica.state, bucket)
    return perf_counter() - before


def _add_clipped(
    replica: Replica,
    micros: Sequence[MicroBatch],
    mechanism: Mechanism,
    targets: int,
    deviation: float,
) -> None:
    """Add the clipped gradients of micro-batches that pass through the model together, and noise of
    this deviation, once.

    targets: of a sample, whose loss is their mean. Collective.
    """
    model = replica.model
    sink = replica.gradients
    if (external := per_sample.external(model)) is not None:
        (micro,), params, grads = micros, replica.weights[0], sink[0]
        external.sum_into(
            grads,
            params,
            micro.x,
            micro.target,
            mechanism.clip,
            1 / mechanism.batch,
            randomness.secret_number(),
        )
        _finish_layer(replica, 0, grads, deviation)
        return
    for number, gradients in enumerate(_per_sample_gradients(replica, micros, targets)):
        weights = (
            clip_factors(replica, gradients, len(micros[number].x), mechanism.clip)
            / mechanism.batch
        )
        for i, layer in reversed(list(enumerate(model.layers))):
            if layer.parameters and layer.shares_parameters_with is None:
                grads = sink[i]
                for key, out in grads.items():
                    clipping.sum_into(out, gradients.pop(f"{layer.name}.{key}", []), weights)
                _finish_layer(replica, i, grads, 0.0 if number else deviation)


def _per_sample_gradients(
    replica: Replica, micros: Sequence[MicroBatch], targets: int
) -> list[dict[str, PerSample]]:
    """Run forward and backward; return each micro-batch's per-sample gradients of this rank's
    parameters.

    Collective.

    Dropout gets a secret in place of the step's number. With known masks, a sample would change the
    gradients of the samples after it, whose positions in the batch it shifts.
    """
    split = tensor.split(replica.mesh.tp)
    layers = replica.model.layers
    passes = replica.pipeline.deferred(
        micros, replica.weights, 1 / targets, randomness.secret_number()
    )
    return [
        per_sample.gradients(
            [
                per_sample.LayerPass(layers[i], caches[i], dy, len(micro.x), split)
                for i, dy in deferred
            ]
        )
        if len(micro.x)
        else {}
        for micro, (caches, deferred) in zip(micros, passes, strict=True)
    ]


def clip_factors(
    replica: Replica, gradients: dict[str, PerSample], samples: int, limit: float
) -> Array:
    """Return the factor for each sample's gradient, whose norm spans the parameters of all stages
    and parts.

    Collective.
    """
    mesh = replica.mesh
    squares = np.zeros(samples)
    parameters = models.parameters(replica.model) if mesh.tp.rank else {}
    for name, terms in gradients.items():
        if not mesh.tp.rank or parameters[name].whole is not None:
            # the first rank counts the arrays that all have
            squares += clipping.squared_norms(terms)
    for axis in (mesh.tp, mesh.pp):
        if samples and axis.size > 1:
            axis.allreduce(squares)
    return clipping.factors(squares, limit)


def _finish_layer(replica: Replica, i: int, grads: dict[str, Array], deviation: float) -> None:
    """Add noise to this rank's chunk of layer i's gradients, so that each element of the sum over
    ranks has noise once.
    """
    mesh = replica.mesh
    for key, out in grads.items() if deviation else ():
        chunk = out.reshape(-1)[mesh.dp.chunk(out.size)]
        if mesh.tp.size > 1 and replica.model.layers[i].parameters[key].whole is None:
            # copies must stay equal
            chunk += mesh.tp.broadcast(randomness.add_noise_into(np.zeros_like(chunk), deviation))
        else:
            randomness.add_noise_into(chunk, deviation)
    replica.gradients.filled(i)
