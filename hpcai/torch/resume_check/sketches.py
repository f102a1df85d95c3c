"""A *sketch* stands for an optimizer's parameters on all ranks, in 62 numbers.

The first is a digest of all their bits. The others are sums of the elements, each of which goes
into one bucket. Sums are linear, so two sketches are about as far apart as the two sets of weights.
"""

from __future__ import annotations

from typing import Any

import numpy as np
import torch

from hpcai.checkpoint.shards import running_checksum
from hpcai.comm import Communicator
from hpcai.common.xp import Array
from hpcai.run.tracked import arrays

BUCKETS = 61
"""A prime, so that a column of a matrix does not fall into one bucket."""

LENGTH = 1 + BUCKETS


def of_optimizer(optimizer: Any, comm: Communicator) -> Array:
    """Return the sketch of an optimizer's parameters. A rank reads only its shards. Collective."""
    sketch = np.zeros(LENGTH)
    digest = 0
    for values in map(_local_values, _parameters_of(optimizer)):
        # A sum ignores the order, which changes with each start if it comes from a set.
        digest += _digest(values, comm.rank)
        sketch[1:] += _bucket_sums(values.reshape(-1))
    sketch[0] = digest % 2**32  # float64 adds these up without rounding
    return comm.allreduce(sketch, out=sketch)


def is_empty_step(optimizer: Any, comm: Communicator) -> bool:
    """Return whether the learning rates and the gradients are 0 on all ranks. Collective.

    torch.distributed.checkpoint makes such a step to allocate an optimizer's state. It does so at
    each save and load if the optimizer has no state, as plain SGD.
    """
    gradients = [one.grad for one in _parameters_of(optimizer) if one.grad is not None]
    is_empty = (
        bool(gradients)
        and not any(group.get("lr") for group in optimizer.param_groups)
        and not any(_local_values(one).any() for one in gradients)
    )
    return comm.allreduce(int(is_empty)) == comm.size


def _parameters_of(optimizer: Any) -> list[Any]:
    parameters = (one for group in optimizer.param_groups for one in group["params"])
    return [one for one in parameters if not torch.nn.parameter.is_lazy(one)]


def _local_values(tensor: Any) -> Array:
    return arrays.host(tensor.to_dense() if tensor.is_sparse else tensor)


def _digest(values: Array, rank: int) -> int:
    checksum = running_checksum()
    checksum.update(str(rank).encode())  # or ranks that swap their shards would look equal
    checksum.update(arrays.as_bytes(values).data)
    return checksum.intdigest()


def _bucket_sums(values: Array) -> Array:
    if np.iscomplexobj(values):
        values = values.view(values.real.dtype)
    whole_rows = len(values) - len(values) % BUCKETS
    sums = values[:whole_rows].reshape(-1, BUCKETS).sum(0, dtype=np.float64)
    sums[: len(values) - whole_rows] += values[whole_rows:].astype(np.float64)
    # Without its mean, a tensor of ones would outweigh all random weights.
    return sums - sums.mean()


def are_equal(a: Array, b: Array) -> Any:
    """Return whether the weights have the same bits. `a` may be a stack of sketches."""
    return a[..., 0] == b[..., 0]


def is_finite(a: Array) -> Any:
    """Return whether no weight is NaN or infinite. `a` may be a stack of sketches."""
    return np.isfinite(a).all(axis=-1)


def distance(a: Array, b: Array) -> Any:
    """Return an estimate of the weights' Euclidean distance. `a` may be a stack of sketches."""
    return np.linalg.norm(a[..., 1:] - b[..., 1:], axis=-1)


def norm(sketch: Array) -> float:
    """Return an estimate of the weights' Euclidean norm."""
    return float(np.linalg.norm(sketch[1:]))
