"""A data set: its training, test and validation samples, and the source of each split."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple

import numpy as np

from hpcai.common.text import name_list
from hpcai.common.xp import Array
from hpcai.data.source import ObjectSource, RowSource, SampleSource, TextSource, WindowSource
from hpcai.data.source import Samples as Samples

_COUNT_STEP = 1 << 20
"""The number of values that are counted at a time."""


class Dataset(NamedTuple):
    """Samples as flat rows, with a description of the data.

    Attributes:
        x_train, x_test, x_validation: (n, prod(shape)) u8 or floats; the model sees x * scale +
            shift. For text, the tokens.
        y_train, y_test, y_validation: (n,) i64 labels below `classes`; for regression (classes = 0)
            (n, outputs) f64 targets in units of `target_unit`, which is a tuple for several
            targets, and for a field an array of its shape. Empty for text. Packed text has tokens
            and targets of (n, context) i32 (see common/packing.py). The training text of a private
            run may be separate windows, x_train (n, context + 1).
        context: for text, the number of tokens in a sample; else 0.
        warnings, notes: remarks on the data, which a run prints first.
        encoding: a JSON-able description by which predictions encode new data, such as {"label":
            {"kind": "classes", "values": [...]}}.
        contents: the fingerprint of the data, which checkpoints store.
        samples: objects that produce the training, test and maybe validation samples (see Samples).
            The arrays then have no rows.
        class_weights: (classes,) f64, the weight of each class in the loss.
        features: for sparse samples, the number of features; else 0.
        bytes_a_token: the mean length of a token in the test part; 1 if tokens are bytes.
        sample_weights: (n,) f64 with the mean 1, the weight of each training sample in the loss.
        reading: the rules by which a run has read the data (ReadingRules), which checkpoints store.
    """

    name: str
    x_train: Array
    y_train: Array
    x_test: Array
    y_test: Array
    shape: tuple[int, ...]
    classes: int
    scale: float = 1.0
    shift: float = 0.0
    target_unit: Any = 1.0
    context: int = 0
    warnings: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()
    encoding: dict[str, Any] | None = None
    contents: dict[str, Any] | None = None
    samples: tuple[Any, ...] | None = None
    class_weights: Array | None = None
    x_validation: Array | None = None
    y_validation: Array | None = None
    features: int = 0
    bytes_a_token: float = 1.0
    sample_weights: Array | None = None
    reading: dict[str, Any] | None = None

    def source(self, train: bool = True) -> SampleSource:
        """Return the source of the training or the test samples.

        For the validation samples see `validating`.
        """
        if self.samples:
            samples = self.samples[0 if train else 1]
            if isinstance(samples, SampleSource):
                return samples
            return ObjectSource(samples, None if self.features else self.shape, self.classes)
        x = self.x_train if train else self.x_test
        y = self.y_train if train else self.y_test
        if not self.context:
            return RowSource(x, y, self.shape, self.scale, self.shift)
        if self.is_packed:
            return WindowSource(x, y)
        if x.ndim == 2:
            return WindowSource(x[:, :-1], x[:, 1:])
        return TextSource(x, self.context, train)

    @property
    def is_packed(self) -> bool:
        """Whether a sample packs several token sequences, of which only parts have targets."""
        return bool(self.context) and self.samples is None and self.y_train.ndim == 2

    @property
    def validates(self) -> bool:
        """Whether some samples are held out for validation."""
        return self.x_validation is not None or (self.samples is not None and len(self.samples) > 2)

    @property
    def validating(self) -> Dataset:
        """This data set with its validation samples in place of the test samples."""
        if self.samples is not None:
            train, _test, validation = self.samples[:3]
            return self._replace(samples=(train, validation))
        assert self.x_validation is not None
        assert self.y_validation is not None
        return self._replace(x_test=self.x_validation, y_test=self.y_validation)

    @property
    def outputs(self) -> int:
        """The number of values that a model predicts for a row."""
        return self.classes or int(np.size(self.target_unit))

    @property
    def inputs(self) -> dict[str, Any]:
        """The form of the samples, as JSON, from which inference builds and feeds the model."""
        inputs = {
            "shape": list(self.shape),
            "classes": self.classes,
            "scale": self.scale,
            "shift": self.shift,
            "context": self.context,
            "features": self.features,
            "class_weights": None if self.class_weights is None else self.class_weights.tolist(),
        }
        if not self.classes and self.outputs > 1:
            inputs["targets"] = self.outputs
        if np.ndim(self.target_unit) > 1:
            inputs["target_shape"] = [*self.target_unit.shape]
        if "grid" in (encoding := self.encoding or {}):
            inputs["grid"] = encoding["grid"]
        return inputs

    @property
    def class_names(self) -> list[str]:
        """The names of the classes, or their numbers if the data has no names."""
        label = (self.encoding or {}).get("label") or {}
        names = [str(value) for value in label["values"]] if label.get("kind") == "classes" else []
        return names + [str(i) for i in range(len(names), self.classes)]

    @property
    def target_name(self) -> str:
        """The name of the column that is predicted, if it has one."""
        label = (self.encoding or {}).get("label") or {}
        return str(label.get("name", ""))

    @property
    def train_samples(self) -> int:
        """The number of training samples."""
        return len(self.source())

    @property
    def test_samples(self) -> int:
        """The number of samples for testing."""
        return len(self.source(train=False))

    @property
    def targets_a_sample(self) -> int:
        """The number of predictions per sample."""
        return self.context or 1

    @property
    def unit(self) -> str:
        """The unit in which targets are counted."""
        if not self.context:
            return "samples"
        return "bytes" if self.bytes_a_token == 1 else "tokens"


class Chunk(NamedTuple):
    """Some rows of the data to be predicted, in order.

    Attributes:
        take: take(index) returns (x, target) for rows of this chunk, x as the model takes it;
            target is None without labels.
        unseen: by column, the categories that training did not see.
        numbers: the rows' numbers in the data, if only some rows were selected.
        kept: the cells of the table's columns that go into the output, as Arrow arrays.
        notes: for the user, about rows that were left out.
    """

    rows: int
    take: Callable[[Array], tuple[Array, Array | None]]
    unseen: dict[str, list[str]] = {}
    numbers: Array | None = None
    kept: Mapping[str, Any] = {}
    notes: tuple[str, ...] = ()


ReadChunk = Callable[[], Chunk]
"""Reads a chunk. A rank does not read the chunks of other ranks."""


def merged_unseen(parts: Iterable[Mapping[str, list[str]]]) -> dict[str, list[str]]:
    """Return, by column, the sorted values that training did not see in any of the parts."""
    unseen = dict[str, set[str]]()
    for part in parts:
        for name, values in part.items():
            unseen.setdefault(name, set()).update(values)
    return {name: sorted(values) for name, values in unseen.items()}


def unseen_warnings(unseen: dict[str, list[str]]) -> list[str]:
    """Return a warning for each column with values that training did not see."""
    return [
        f"column {name!r} has values that training did not see, which count as no category: "
        f"{name_list([value or '(missing)' for value in sorted(values)])}"
        for name, values in sorted(unseen.items())
    ]


def take(
    dataset: Dataset, index: Array, rows: Array, train: bool = True, phase: int = 0
) -> tuple[Array, Array]:
    """Return (x, target) of some samples.

    Args:
        index: (b,) i64, the samples' numbers, in the same array library as the data.
        rows: a buffer for x, which also sets its dtype.
        train: whether they are training samples, or else test samples.
        phase: the token of a text at which window 0 begins.
    """
    return dataset.source(train).read(index, rows, phase)


def empty_dataset(name: str, shape: tuple[int, ...], classes: int) -> Dataset:
    """Return a data set whose arrays have no rows, as one with `samples` has."""
    rows = np.zeros((0, int(np.prod(shape))))
    labels = np.zeros(0, np.int64)
    return Dataset(name, rows, labels, rows, labels, shape, classes)


def split_arrays(dataset: Dataset, key: str) -> dict[str, Array]:
    """Return the "x" or the "y" of each split, by the name of its field."""
    names = (f"{key}_{split}" for split in ("train", "test", "validation"))
    return {name: array for name in names if (array := getattr(dataset, name)) is not None}


def map_splits(dataset: Dataset, key: str, convert: Callable[[Array], Any]) -> Dataset:
    """Return a data set with the "x" or the "y" of each split converted."""
    converted = {name: convert(array) for name, array in split_arrays(dataset, key).items()}
    return dataset._replace(**converted)


def constant_score(dataset: Dataset) -> float | None:
    """Return the test score of a baseline that ignores its input.

    That is the accuracy of the most common training label, or for regression the mean squared error
    of the training mean. Return None if the targets are not in memory.
    """
    if not dataset.source().in_memory:
        return None
    if dataset.is_packed:
        train, test = (y[y >= 0] for y in (dataset.y_train, dataset.y_test))
        return float((test == _most_common(train)).mean())
    if dataset.context:
        return float((dataset.x_test == _most_common(dataset.x_train)).mean())
    if dataset.classes:
        return float((dataset.y_test == _most_common(dataset.y_train)).mean())
    return float(np.nanmean((dataset.y_test - np.nan_to_num(dataset.y_train).mean(0)) ** 2))


def _most_common(values: Array) -> int:
    """Return the most common of non-negative integers; of ties the smallest.

    Count in steps, as bincount copies to i64.
    """
    counts = np.zeros(int(values.max()) + 1, np.int64)
    for begin in range(0, len(values), _COUNT_STEP):
        counts += np.bincount(values[begin : begin + _COUNT_STEP], minlength=len(counts))
    return int(counts.argmax())


def hold_out(n: int, fraction: float = 0.2) -> tuple[Array, Array]:
    """Return (train, test) indices of n rows: a fixed shuffle, with its last `fraction` as test."""
    order = np.random.Generator(np.random.Philox(key=[0, n])).permutation(n)
    cut = n - max(1, int(n * fraction))
    return order[:cut], order[cut:]
