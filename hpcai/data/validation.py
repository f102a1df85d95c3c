"""Holds out training samples for validation.

A run chooses its best checkpoint and its end by these, not by the test samples.

The split depends only on the seed, so it is the same on any number of ranks and after a resume. It
is stratified, as with sklearn's train_test_split(stratify=y): every class gives the same fraction,
and keeps at least one sample for training.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np

from hpcai.common.text import counted
from hpcai.common.xp import Array
from hpcai.data.dataset import Dataset
from hpcai.errors import DataError
from hpcai.ops import random

STREAM = 2**63
"""The seed's random stream that draws the split; the streams of epochs have smaller numbers."""


class Validation(NamedTuple):
    """How to hold out validation samples.

    Attributes:
        fraction: the part of the training samples to hold out, above 0 and below 1.
        seed: draws these samples.
    """

    fraction: float
    seed: int


def validation_split(
    n: int, validation: Validation, labels: Array | None = None
) -> tuple[Array, Array]:
    """Split n samples, and return the sorted indices for training and for validation.

    Args:
        labels: (n,) or (n, 1); if they have few distinct values, each gives the same fraction.

    Raises: DataError if either part would be empty.

    >>> train, validation = validation_split(10, Validation(0.2, 0), np.arange(10) % 2)
    >>> len(train), sorted((validation % 2).tolist())
    (8, [0, 1])
    """
    count = round(n * validation.fraction)
    if not 0 < count < n:
        raise DataError(
            f"--validation {validation.fraction:g} of {counted(n, 'training sample')} is {count}; "
            "expected at least one, and not all"
        )
    order = random.generator(validation.seed, STREAM).permutation(n)
    if labels is not None and np.shape(labels)[1:] == (1,):
        labels = labels[:, 0]
    strata = np.zeros(n) if labels is None else labels
    values, group, sizes = np.unique(strata, return_inverse=True, return_counts=True)
    if len(values) * 2 > n:  # regression targets, or texts that name single samples
        group = np.zeros(n, np.int64)
        sizes = np.array([n])
    ranked = order[np.argsort(group[order], kind="stable")]
    ends = np.cumsum(sizes)
    chosen = [
        ranked[end - quota : end] for end, quota in zip(ends, _quotas(sizes, count), strict=True)
    ]
    held = np.sort(np.concatenate(chosen))
    return np.setdiff1d(np.arange(n), held, assume_unique=True), held


def _quotas(sizes: Array, count: int) -> Array:
    """Apportion `count` among groups by largest remainder, leaving each at least one sample."""
    exact = sizes * (count / sizes.sum())
    quotas = np.minimum(np.floor(exact).astype(np.int64), sizes - 1)
    order = np.argsort(quotas - exact, kind="stable")
    while quotas.sum() < count and (quotas < sizes - 1).any():
        # one pass, unless many groups have one sample each
        with_room = order[(quotas < sizes - 1)[order]]
        quotas[with_room[: count - quotas.sum()]] += 1
    return quotas


def split(dataset: Dataset, validation: Validation | None) -> Dataset:
    """Hold out some training samples for validation; of a text, its tail.

    Call this only if no scale was fitted on the training rows. Tables and arrays split before they
    fit their scales.
    """
    if validation is None or dataset.validates:
        return dataset
    if dataset.samples is not None:
        train, held = validation_split(dataset.train_samples, validation)
        train_samples, test_samples, *_ = dataset.samples
        return dataset._replace(
            samples=(Subset(train_samples, train), test_samples, Subset(train_samples, held))
        )
    if dataset.context:
        return _split_text(dataset, validation)
    labels = dataset.y_train if dataset.classes else None
    train, held = validation_split(dataset.train_samples, validation, labels)
    x = dataset.x_train
    y = dataset.y_train
    return dataset._replace(
        x_train=x[train], y_train=y[train], x_validation=x[held], y_validation=y[held]
    )


def _split_text(dataset: Dataset, validation: Validation) -> Dataset:
    """Hold out the end of the training text for validation."""
    n = len(dataset.x_train)
    context = dataset.context
    cut = n - round(n * validation.fraction)
    if n - cut < context + 1 or cut < 2 * context:
        raise DataError(
            f"--validation {validation.fraction:g} leaves {cut:,} bytes for training and "
            f"{n - cut:,} for validation; --context {context} needs {2 * context:,} and "
            f"{context + 1:,} at least"
        )
    no_labels = np.zeros(0, np.int64)
    return dataset._replace(
        x_train=dataset.x_train[:cut], x_validation=dataset.x_train[cut:], y_validation=no_labels
    )


def split_off_validation(dataset: Dataset, count: int) -> Dataset:
    """Return the data set with its last `count` test rows as validation rows."""
    if not count:
        return dataset
    x = dataset.x_test
    y = dataset.y_test
    return dataset._replace(
        x_test=np.ascontiguousarray(x[:-count]),
        y_test=y[:-count],
        x_validation=x[-count:],
        y_validation=y[-count:],
    )


class Subset:
    """Selected samples of an object that produces samples. index: their indices in `source`."""

    def __init__(self, source: Any, index: Array):
        self.source = source
        self.index = index

    def __len__(self) -> int:
        return len(self.index)

    def take(self, index: Array) -> tuple[Any, Any]:
        """Return (x, target) of these samples of the subset."""
        return self.source.take(self.index[index])
