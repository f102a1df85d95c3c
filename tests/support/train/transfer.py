"""What train/state/test_transfer.py shares with other tests."""

import numpy as np

from hpcai.reduce.reducers.combine import ErrorFeedbackState, total_residual
from hpcai.strategies.strategy import find_state
from hpcai.strategies.wrappers.compressed import CompressionState


def part_of_the_mean(replica):
    """Return this rank's residual in units of the mean gradient."""
    flat = np.zeros(replica.params.size)
    comm = replica.mesh.dp
    for bucket, reducer in zip(
        replica.buckets, find_state(replica.state, CompressionState).reducers, strict=True
    ):
        for part in reducer.parts:
            flat[bucket][part.where] = (
                total_residual(ErrorFeedbackState(part.residual, part.state), comm) / comm.size
            )
    return flat
