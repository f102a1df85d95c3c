"""A data set in memory: rows for training, rows for testing, and how to turn a row into numbers for a model."""

from __future__ import annotations

from typing import Any, NamedTuple, Protocol

import numpy as np

from hpcai import ops
from hpcai.core.text import counted
from hpcai.core.xp import Array, namespace
from hpcai.errors import DataError
from hpcai.ops.signature import converting, takes


class Dataset(NamedTuple):
    """Samples as flat rows.

    x_*: (n, prod(shape)) u8 or floats; the model sees x * scale + shift. y_*: (n,) i64 labels below `classes`, or for regression
    (classes = 0) (n, 1) f64 targets in units of `target_unit`. For text (context > 0) x_* are tokens, y_* are empty, and a
    sample is a window of `context` tokens; bytes_a_token: their mean length in the test part, 1 if tokens are bytes. notes:
    remarks on the data, which a run prints first. encoding: what predictions need to know of the data, JSON-able: {"label":
    {"kind": "classes", "values": [...]}} and the like (see targets.py, columns.py). contents: the description of the data in a
    checkpoint (see contents.py). samples: objects for training, testing and maybe validation that hand out samples which are not
    in memory (see samples.py); then the arrays have no rows. class_weights: (classes,) f64, by which a loss weighs its targets.
    features: for sparse samples, whose rows are cells (see svmlight.py), how many there are.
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
    target_unit: float = 1.0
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

    @property
    def validates(self) -> bool:
        """Whether some samples are held out for validation."""
        return self.x_validation is not None or (self.samples is not None and len(self.samples) > 2)

    @property
    def validating(self) -> Dataset:
        """This data set, with the samples for validation in place of the samples for testing."""
        if self.samples is not None:
            return self._replace(samples=(self.samples[0], self.samples[2]))
        assert self.x_validation is not None
        assert self.y_validation is not None
        return self._replace(x_test=self.x_validation, y_test=self.y_validation)

    @property
    def outputs(self) -> int:
        """The number of values that a model predicts for a row."""
        return self.classes or 1

    @property
    def inputs(self) -> dict[str, Any]:
        """The form of a sample as the model takes it, JSON-able, so that others than the trainer can build and feed the model."""
        weights = None if self.class_weights is None else self.class_weights.tolist()
        names = ("shape", "classes", "scale", "shift", "context", "features")
        return {name: getattr(self, name) for name in names} | {"shape": list(self.shape), "class_weights": weights}

    @property
    def class_names(self) -> list[str]:
        """The names of classes in the data; where the data have none, the classes' numbers."""
        label = (self.encoding or {}).get("label") or {}
        names = [str(value) for value in label["values"]] if label.get("kind") == "classes" else []
        return names + [str(i) for i in range(len(names), self.classes)]

    @property
    def target_name(self) -> str:
        """The name of the column that is predicted, if it has one."""
        return str(((self.encoding or {}).get("label") or {}).get("name", ""))

    @property
    def train_samples(self) -> int:
        """The number of samples for training. For text one window fewer than fits, so that the first can begin at any `phase`."""
        if self.samples is not None:
            return len(self.samples[0])
        return len(self.x_train) // self.context - 1 if self.context else len(self.x_train)

    @property
    def test_samples(self) -> int:
        """The number of samples for testing."""
        if self.samples is not None:
            return len(self.samples[1])
        return (len(self.x_test) - 1) // self.context if self.context else len(self.x_test)

    @property
    def targets_a_sample(self) -> int:
        """The number of predictions per sample."""
        return self.context or 1

    @property
    def unit(self) -> str:
        """The unit in which targets are counted."""
        return "samples" if not self.context else "bytes" if self.bytes_a_token == 1 else "tokens"


def take(dataset: Dataset, index: Array, rows: Array, train: bool = True, phase: int = 0) -> tuple[Array, Array]:
    """Return (x, target) of the samples `index`, (b,) i64.

    index, rows: in the library of the data. rows: a buffer for x, which also gives its dtype; phase: the token of a text where
    window 0 begins.
    """
    if dataset.samples is not None:
        x, target = take_samples(dataset.samples, index, rows.dtype, train)
        shape = x.shape[1:] if dataset.features else dataset.shape  # sparse samples are as long as the longest of them
        check_batch(x, target, shape, dataset.classes)
        return x, target
    x, y = (dataset.x_train, dataset.y_train) if train else (dataset.x_test, dataset.y_test)
    if dataset.context:
        return windows(x, index, dataset.context, phase)
    if len(x) != len(y):
        raise ValueError(f"take wants a label for each row, got {len(y)} for {len(x)}")
    return batch_into(rows, x, index, dataset), y[index]


@converting
@takes(
    content="u8|u16|u32 n",
    index="i64 b <max(0,(n-phase-1)//context)",
    where={"context >= 1": "windows of 1 token at least", "phase >= 0": "a phase from 0"},
)
def windows(content: Array, index: Array, context: int, phase: int = 0) -> tuple[Array, Array]:
    """Return windows of tokens, and the token after each: two (b, context) i64 arrays. Window i begins at phase + i * context.

    >>> windows(np.frombuffer(b"abcdefg", np.uint8), np.array([1]), 2)
    (array([[ 99, 100]]), array([[100, 101]]))
    """
    xp = namespace(content)
    places = phase + index[:, None] * context + xp.arange(context + 1)
    found = content[places].astype(np.int64)
    return xp.ascontiguousarray(found[:, :-1]), xp.ascontiguousarray(found[:, 1:])


@converting
@takes(
    out="T room k",
    rows="u8|bool|f32|f64 n k",
    index="i64 b <n",
    writes="out",
    where={"b <= room": "room for the batch"},
)
def batch_into(out: Array, rows: Array, index: Array, dataset: Dataset) -> Array:
    """Fill the first len(index) rows of `out` with samples of `rows`, scaled and shifted; returns them as (b, *dataset.shape)."""
    ops.gather_into.trusted(out[: len(index)], rows, index, dataset.scale, dataset.shift)
    return out[: len(index)].reshape(len(index), *dataset.shape)


def constant_score(dataset: Dataset) -> float | None:
    """Return the score on the test rows of a predictor that ignores its input: the accuracy of the commonest training label, or
    for regression the mean squared error of the training mean. None if targets are not in memory.
    """
    if dataset.samples is not None:
        return None
    if dataset.context:
        return float((dataset.x_test == _commonest(dataset.x_train)).mean())
    if dataset.classes:
        return float((dataset.y_test == _commonest(dataset.y_train)).mean())
    return float(((dataset.y_test - dataset.y_train.mean()) ** 2).mean())


def _commonest(values: Array) -> int:
    """Return the commonest of some whole numbers from 0, the least of several. bincount copies what it gets as i64."""
    counts = np.zeros(int(values.max()) + 1, np.int64)
    for begin in range(0, len(values), _COUNTED):
        counts += np.bincount(values[begin : begin + _COUNTED], minlength=len(counts))
    return int(counts.argmax())


_COUNTED = 1 << 20
"""How many values are counted at a time."""


def hold_out(n: int, fraction: float = 0.2) -> tuple[Array, Array]:
    """Return the indices of n rows for training and for testing: a fixed shuffle, whose last `fraction` is for testing."""
    order = np.random.Generator(np.random.Philox(key=[0, n])).permutation(n)
    cut = n - max(1, int(n * fraction))
    return order[:cut], order[cut:]


# Samples that an object hands out on request: data that is not an array in memory.


class Samples(Protocol):
    """The protocol of objects that can be trained on. Every rank has its own object, and asks it for its share of each batch."""

    def __len__(self) -> int:
        """The number of samples, the same on all ranks."""

    def take(self, index: Array, /) -> tuple[Any, Any]:
        """Return (x, target) of the samples with the numbers `index`, (b,) i64: arrays with a row for each sample, in that order.

        x: (b, ...) floats, which become the run's dtype, or integers. target: (b,) whole numbers below `classes`, (b, context)
        tokens, or (b, k) quantities. The same numbers give the same samples on every rank.
        """


def take_samples(samples: tuple[Samples, ...], index: Array, dtype: Any, train: bool = True) -> tuple[Array, Array]:
    """Return (x, target) of the samples `index`: x in `dtype` or i64, target in f64 or i64. Raises: DataError for anything but
    numbers with a row for each sample.
    """
    source = samples[0 if train else 1]
    asked = index if len(index) else np.zeros(1, np.int64)  # a share may be empty, which few objects expect
    x, target = (np.asarray(one) for one in source.take(asked))
    if len(x) != len(asked) or len(target) != len(asked) or x.ndim < 2:
        raise DataError(
            f"take gave x of shape {x.shape} and targets of shape {target.shape} for {counted(len(asked), 'sample')}; "
            f"wanted are ({len(asked)}, ...) and ({len(asked)},) or ({len(asked)}, k)"
        )
    if x.dtype.kind not in "fiub" or target.dtype.kind not in "fiu":
        raise DataError(f"take gave x of {x.dtype} and targets of {target.dtype}; wanted are numbers")
    x = np.ascontiguousarray(x, dtype if x.dtype.kind == "f" else np.int64)
    target = np.ascontiguousarray(target, np.float64 if target.dtype.kind == "f" else np.int64)
    return x[: len(index)], target[: len(index)]


def check_batch(x: Array, target: Array, shape: tuple[int, ...], classes: int) -> None:
    """Raise DataError for samples of a shape other than `shape`, the first sample's, and for labels that are not classes."""
    if len(x) and x.shape[1:] != shape:
        raise DataError(f"take gave samples of shape {x.shape[1:]}, but before of shape {shape}; wanted is one shape")
    if not classes and target.dtype.kind == "i" and target.ndim == 1:
        raise DataError(
            "take gave whole numbers as targets, but the objects have no attribute classes (how many); give it, or floats"
        )
    if classes and (target.dtype.kind != "i" or (target.ndim == 2 and x.dtype.kind == "f")):
        given = f"{target.dtype} of shape {target.shape}"
        raise DataError(f"take gave targets of {given}; wanted are whole numbers from 0 to below the {classes} classes, (b,)")
    if classes and target.dtype.kind == "i" and target.ndim == 1 and len(target):
        lowest, highest = int(target.min()), int(target.max())
        if lowest < 0 or highest >= classes:
            wrong = lowest if lowest < 0 else highest
            raise DataError(f"take gave the label {wrong}; wanted are whole numbers from 0 to below the {classes} classes")
