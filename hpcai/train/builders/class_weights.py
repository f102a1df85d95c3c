"""Turn --class-weights into a weight for each class, and put the weights into the model's loss."""

from __future__ import annotations

import math
from functools import partial
from typing import Any

import numpy as np

from hpcai.comm import Communicator, WorkGroup, votes
from hpcai.common.text import counted, did_you_mean, name_list
from hpcai.common.xp import Array
from hpcai.data import sharding
from hpcai.data.dataset import Dataset
from hpcai.data.safe_files import printable
from hpcai.errors import DataError, UsageError
from hpcai.nn import losses
from hpcai.nn.external_model import is_external
from hpcai.nn.models import Model

COUNT_BATCH = 1024
"""The number of samples that are read at a time to count labels that are not in memory."""

COUNT_ELEMENTS = 1 << 22
"""The maximum number of elements of those samples."""


def resolve(requested: str | tuple[Any, ...], dataset: Dataset, comm: Communicator) -> Dataset:
    """Return the data set with the class weights of --class-weights. Collective.

    Raises: UsageError, on all ranks alike.
    """
    if not dataset.classes or dataset.context:
        raise UsageError(
            f"--class-weights are for classes, but the targets of {dataset.name} are not classes; "
            "leave them out"
        )
    if requested == "balanced":
        return dataset._replace(class_weights=balanced(_counts(dataset, comm)))
    assert not isinstance(requested, str)
    return dataset._replace(class_weights=_per_class(requested, dataset.class_names))


def balanced(counts: Array) -> Array:
    """Return (classes,) f64 weights that balance these (classes,) counts of training labels.

    A weight is n / (classes * count), as in scikit-learn's compute_class_weight. Classes without a
    label get the weight 1 and are not counted in `classes`.

    >>> balanced(np.array([3, 1]))
    array([0.66666667, 2.        ])
    """
    present = counts > 0
    return np.where(present, counts.sum() / (present.sum() * np.maximum(counts, 1)), 1.0)


def with_weighted_loss(model: Model, dataset: Dataset) -> Model:
    """Return the model with the data's class or sample weights in its loss.

    Raises: UsageError for a loss that takes none.
    """
    loss = model.loss
    weights = dataset.class_weights
    if dataset.sample_weights is not None:
        is_cross_entropy = loss.evaluate is losses.unweighted
        is_squared_error = loss.name == "mean_squared_error" and not is_external(model)
        if loss.is_weighted or not (is_cross_entropy or is_squared_error):
            raise UsageError(
                "--weight-column is for nn.softmax_cross_entropy and nn.mean_squared_error; model "
                f"{model.name} has a loss of its own ({loss.name}): leave it out"
            )
        return model._replace(loss=losses.with_sample_weights(loss))
    if loss.weights is not None and (weights is None or not np.array_equal(loss.weights, weights)):
        raise UsageError(
            f"the loss of model {model.name} already has class weights; leave these or "
            "--class-weights out"
        )
    if loss.weights is None and loss.evaluate is not losses.unweighted:
        raise UsageError(
            f"--class-weights are for nn.softmax_cross_entropy; model {model.name} has a loss of "
            f"its own ({loss.name}): leave them out, and apply weights in that loss"
        )
    return model if weights is None else model._replace(loss=losses.softmax_cross_entropy(weights))


def _per_class(requested: tuple[Any, ...], names: list[str]) -> Array:
    """Return (classes,) f64 weights, from weights in class order or from (name, weight) pairs."""
    if not isinstance(requested[0], tuple):
        if len(requested) != len(names):
            raise UsageError(
                f"--class-weights has {counted(len(requested), 'weight')} for "
                f"{counted(len(names), 'class', 'classes')} ({name_list(names)}); give one for "
                "each, in that order, or NAME=W,..."
            )
        return np.array(requested, np.float64)
    index_of = {name: i for i, name in enumerate(names)}
    weights = np.ones(len(names))
    for name, weight in requested:
        if name not in index_of:
            raise UsageError(
                f"--class-weights names {printable(name)!r}, which is not a class of the "
                f"data{did_you_mean(name, names)}; classes are {name_list(names)}"
            )
        weights[index_of[name]] = weight
    if not weights.any():
        raise UsageError(
            "--class-weights gives all classes the weight 0; give at least one class a larger "
            "weight"
        )
    return weights


def _counts(dataset: Dataset, comm: Communicator) -> Array:
    """Return (classes,) int64 counts of training samples.

    If samples are not in memory, each rank reads its shard. Collective.
    """
    if dataset.source().in_memory:
        return np.bincount(dataset.y_train, minlength=dataset.classes)
    start = sharding.shard_start(dataset.train_samples, comm.rank, comm.size)
    stop = sharding.shard_start(dataset.train_samples, comm.rank + 1, comm.size)
    counts = np.zeros(dataset.classes, np.int64)
    count_local_labels = partial(_count_into, counts, dataset, np.arange(start, stop))
    if dataset.source().in_files:
        # Only for files: users' objects may call collectives, which on_all does not allow.
        WorkGroup(comm).on_all(count_local_labels, "counting the classes")
        return comm.allreduce(counts, out=counts)
    failure = None
    try:
        count_local_labels()
    except Exception as error:
        failure = error
    first_failure = votes.first(
        comm, None if failure is None else f"{type(failure).__name__}: {failure}"
    )
    if failure is not None:
        raise failure
    if first_failure:
        raise DataError(f"another rank could not count the classes: {first_failure}")
    return comm.allreduce(counts, out=counts)


def _count_into(counts: Array, dataset: Dataset, index: Array) -> None:
    """Read the training samples with these indices in batches, and add their labels to `counts`."""
    source = dataset.source()
    batch = COUNT_BATCH
    if not dataset.features:
        batch = max(1, min(COUNT_BATCH, COUNT_ELEMENTS // math.prod(dataset.shape)))
    for begin in range(0, len(index), batch):
        _, target = source.gather(index[begin : begin + batch], np.float32)
        if target.ndim != 1:
            raise DataError(
                "--class-weights balanced: expected one class for each sample, got targets of "
                f"shape {target.shape}"
            )
        counts += np.bincount(target, minlength=dataset.classes)
