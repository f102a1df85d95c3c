"""Replicas of hpcai.train, for benchmarks that make steps without the training loop."""

from __future__ import annotations

from hpcai.comm.communicator import Communicator
from hpcai.data.dataset import Dataset
from hpcai.train.options.options import Options
from hpcai.train.replica import Replica, new_replica
from hpcai.train.settings import TrainingSettings


def build_replica(options: Options, dataset: Dataset, comm: Communicator) -> Replica:
    """Return a new replica for these options on the ranks of `comm`. Collective."""
    plan = TrainingSettings.of(options, comm.size, dataset.train_samples)
    return new_replica(plan, dataset, comm)
