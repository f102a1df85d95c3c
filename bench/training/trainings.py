"""A training run on real data that a benchmark advances step by step.

It has no evaluation, reports or checkpoints.
"""

from __future__ import annotations

import functools

import numpy as np

from bench.harness.training import build_replica
from hpcai.comm.communicator import Communicator
from hpcai.data import sharding, sources
from hpcai.data.dataset import Dataset, take
from hpcai.train.options.parser import parse
from hpcai.train.step import train_step


@functools.cache
def _dataset(spec: str, context: int) -> Dataset:
    return sources.load(spec, context=context)


class Training:
    """The replica that these options of hpcai.train describe, at a constant rate.

    Batches depend only on the seed.
    """

    def __init__(self, flags: str, comm: Communicator):
        self.options = parse(flags.split())
        self.comm = comm
        self.dataset = _dataset(self.options.data, self.options.context or 128)
        self.replica = build_replica(self.options, self.dataset, comm)
        self.steps = 0
        self._rng = np.random.default_rng(self.options.seed)

    def step(self) -> float:
        """Make a step on a random batch, and return its mean loss. Collective."""
        options = self.options
        dataset = self.dataset
        index = sharding.shard(
            self._rng.integers(0, dataset.train_samples, options.batch),
            self.comm.rank,
            self.comm.size,
        )
        rows = np.empty(
            (0 if dataset.context else len(index), dataset.x_train.shape[-1]),
            self.replica.params.dtype,
        )
        report = train_step(
            self.replica, *take(dataset, index, rows), options.batch, self.steps, options.lr or 0.01
        )
        self.steps += 1
        return report.loss_sum / report.targets
