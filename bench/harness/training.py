"""Replicas of hpcai.train, for benchmarks that make steps without the training loop."""

from __future__ import annotations

from hpcai.comm.communicator import Communicator
from hpcai.data.dataset import Dataset
from hpcai.train.options.options import Options
from hpcai.train.planning import from_options
from hpcai.train.replica import Replica, new_replica


def build_replica(options: Options, dataset: Dataset, comm: Communicator) -> Replica:
    """Return a new replica for these options on the ranks of `comm`. Collective."""
    plan = from_options.plan_of(options, dataset, comm.size)
    return new_replica(plan, dataset, comm)
