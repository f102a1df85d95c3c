"""What strategies/decentralized/test_local_sgd.py shares with other tests."""

import numpy as np

from hpcai.data import sharding
from tests.support.train.loop import final

EXACT = ["--dtype", "f64", "--hidden", "16", "--steps", "50", "--batch", "37"]
"""37 samples on 2 or 3 ranks are uneven shares, as is the tail of each epoch."""


def assert_alike(tmp_path, run, other):
    np.testing.assert_allclose(
        final(tmp_path, run)["params"], final(tmp_path, other)["params"], rtol=1e-12, atol=1e-12
    )


def of_softmax(dataset, where, params, step, rank, ranks):
    """The gradient of one replica's share of a batch of 30."""
    index = sharding.shard(sharding.global_batch(dataset.train_samples, 30, 0, step), rank, ranks)
    x = dataset.x_train[index].reshape(len(index), -1) * dataset.scale + dataset.shift
    shape = where.slots[0].shape
    weight, bias = (params[slot.start : slot.stop].reshape(slot.shape) for slot in where.slots)
    scores = np.exp(x @ (weight if shape[0] == x.shape[1] else weight.T) + bias)
    error = scores / scores.sum(1, keepdims=True) - np.eye(10)[dataset.y_train[index]]
    flat = np.zeros_like(params)
    for slot, values in zip(
        where.slots,
        (x.T @ error if shape[0] == x.shape[1] else error.T @ x, error.sum(0)),
        strict=True,
    ):
        # a replica's gradient stands for all
        flat[slot.start : slot.stop] = values.reshape(-1) * ranks / 30
    return flat
