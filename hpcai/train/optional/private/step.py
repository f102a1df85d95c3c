"""One step of DP-SGD: Poisson sampling, per-sample clipping, and a sum with Gaussian noise.

Only that noisy sum leaves this module. The loss and the size of the batch do not.
Source: Abadi et al., arXiv:1607.00133.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Iterator, Sequence
from time import perf_counter
from typing import NamedTuple

import numpy as np

from hpcai.common.xp import Array
from hpcai.data import sharding
from hpcai.data.dataset import Dataset, take
from hpcai.nn import clipping, memory, models, per_sample
from hpcai.nn.clipping import PerSample
from hpcai.nn.layers import Addends, Params
from hpcai.parallel import tensor
from hpcai.parallel.pipeline import MicroBatch, StepDropped
from hpcai.strategies.strategy import StepReport, Totals
from hpcai.train.optional.private import randomness
from hpcai.train.replica import Replica
from hpcai.train.step import cut_micro_batches, publish_parameters, update


class Mechanism(NamedTuple):
    """The public constants of a step.

    clip: the maximum norm of a sample's gradient.
    batch: the expected number of samples.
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
    comm_started = perf_counter()
    votes = world.allreduce(np.array(replica.extra_sums(step), np.float64), out="new")
    comm_s += perf_counter() - comm_started
    targets = mechanism.batch * dataset.targets_a_sample
    totals = replica.strategy.finalize(replica.state, Totals(0.0, targets, math.nan, comm_s, votes))
    replica.decided = (step, totals)
    replica.updated = False
    update(replica, totals, step, lr)
    report = StepReport(0.0, targets, totals.grad_norm, perf_counter() - started, comm_s, votes)
    return publish_parameters(replica, report)


def noisy_mean_into(
    replica: Replica, dataset: Dataset, batch: Array, mechanism: Mechanism
) -> float:
    """Set the gradients to (sum of clipped gradients + noise) / expected batch size. Collective.

    Args:
        batch: the indices of the samples of all ranks, possibly none.
    Returns: the seconds of the sum over ranks.
    """
    mesh = replica.mesh
    sample_indices = sharding.shard(batch, mesh.dp.rank, mesh.dp.size)
    buffer_rows = 0 if dataset.context else len(sample_indices)
    buffer = memory.empty((buffer_rows, dataset.x_train.shape[-1]), replica.params.dtype)
    x, target = take(dataset, sample_indices, buffer)
    micro_batches = cut_micro_batches(x, target, 0, replica.settings.micro_batches)
    # A pipeline takes all micro-batches at once; otherwise one at a time saves memory.
    groups = (
        [micro_batches] if mesh.pp.size > 1 else [[micro_batch] for micro_batch in micro_batches]
    )
    std = mechanism.noise_multiplier * mechanism.clip / mechanism.batch
    replica.gradients.begin()
    with np.errstate(all="ignore"):  # a sample whose gradient is not finite is left out, silently
        for group_index, group in enumerate(groups):
            drops = replica.should_drop
            if group_index and drops and drops(group_index, len(groups)):
                raise StepDropped
            group_std = std if group_index == 0 else 0.0  # noise is added once
            _add_clipped(replica, group, mechanism, dataset.targets_a_sample, group_std)
    comm_started = perf_counter()
    replica.gradients.finish()
    for bucket in range(len(replica.buckets)):
        replica.strategy.filled(replica.state, bucket)
    return perf_counter() - comm_started


def _add_clipped(
    replica: Replica,
    micro_batches: Sequence[MicroBatch],
    mechanism: Mechanism,
    targets: int,
    std: float,
) -> None:
    """Add the clipped gradients of micro-batches that run together, and noise once. Collective.

    Args:
        targets: the number of targets of a sample, whose loss is their mean.
        std: the standard deviation of the noise.
    """
    model = replica.model
    external = per_sample.external(model)
    if external is not None:  # a user's model, which clips its per-sample gradients itself
        (micro_batch,) = micro_batches
        params = replica.weights[0]
        with _adding(replica, 0, std) as grads:
            external.sum_into(
                grads,
                params,
                micro_batch.x,
                micro_batch.target,
                mechanism.clip,
                1 / mechanism.batch,
                randomness.secret_number(),
            )
        return
    for micro_batch_index, gradients in enumerate(
        _per_sample_gradients(replica, micro_batches, targets)
    ):
        factors = clip_factors(
            replica, gradients, len(micro_batches[micro_batch_index].x), mechanism.clip
        )
        weights = factors / mechanism.batch
        for i, layer in reversed(list(enumerate(model.layers))):
            if layer.parameters and layer.shares_parameters_with is None:
                layer_std = std if micro_batch_index == 0 else 0.0  # noise is added once
                with _adding(replica, i, layer_std) as grads:
                    for key, out in grads.items():
                        clipping.sum_into(out, gradients.pop(f"{layer.name}.{key}", []), weights)


def _per_sample_gradients(
    replica: Replica, micro_batches: Sequence[MicroBatch], targets: int
) -> list[dict[str, PerSample]]:
    """Run forward and backward, and return each micro-batch's per-sample gradients. Collective.

    Dropout gets a secret in place of the step's number. With known masks, a sample would change the
    gradients of the samples after it, whose positions in the batch it shifts.
    """
    split = tensor.split(replica.mesh.tp)
    layers = replica.model.layers
    passes = replica.pipeline.deferred(
        micro_batches, replica.weights, 1 / targets, randomness.secret_number(), replica.should_drop
    )
    gradients: list[dict[str, PerSample]] = []
    for micro_batch, (caches, deferred) in zip(micro_batches, passes, strict=True):
        samples = len(micro_batch.x)
        if not samples:
            gradients.append({})
            continue
        layer_passes = [
            per_sample.LayerPass(layers[i], caches[i], dy, samples, split) for i, dy in deferred
        ]
        gradients.append(per_sample.gradients(layer_passes))
    return gradients


def clip_factors(
    replica: Replica, gradients: dict[str, PerSample], samples: int, limit: float
) -> Array:
    """Return the factor that clips each sample's gradient. Collective.

    The norm spans the parameters of all pipeline stages and tensor-parallel parts.
    """
    mesh = replica.mesh
    squares = np.zeros(samples)
    parameters = models.parameters(replica.model) if mesh.tp.rank else {}
    for name, terms in gradients.items():
        if not mesh.tp.rank or parameters[name].full_shape is not None:
            # the first rank counts the arrays that all have
            squares += clipping.squared_norms(terms)
    for axis in (mesh.tp, mesh.pp):
        if samples and axis.size > 1:
            axis.allreduce(squares)
    return clipping.factors(squares, limit)


@contextlib.contextmanager
def _adding(replica: Replica, i: int, std: float) -> Iterator[Params]:
    """Yield arrays for a term of layer i's gradients; then add noise, and add it to the step's.

    A rank adds noise to its chunk, so each element of the sum over ranks has noise once.

    std: the standard deviation of the noise; 0 to add none.
    """
    mesh = replica.mesh
    grads = sums = replica.gradients[i]
    if isinstance(sums, Addends):
        grads = {key: memory.empty(view.shape, view.dtype) for key, view in sums.items()}
    yield grads
    if std:
        for key, out in grads.items():
            chunk = out.reshape(-1)[mesh.dp.chunk(out.size)]
            if mesh.tp.size > 1 and replica.model.layers[i].parameters[key].full_shape is None:
                # The tensor-parallel copies of this parameter must get the same noise.
                chunk += mesh.tp.broadcast(randomness.add_noise_into(np.zeros_like(chunk), std))
            else:
                randomness.add_noise_into(chunk, std)
    if grads is not sums:
        for key, view in sums.items():
            view += grads[key]
