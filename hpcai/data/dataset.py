"""A data set: its training, test and validation samples, and how they become the batches that a model sees."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Mapping
from typing import Any, NamedTuple, Protocol

import numpy as np

from hpcai import ops
from hpcai.core.text import counted, name_list
from hpcai.core.xp import Array, namespace
from hpcai.errors import DataError
from hpcai.ops import foreign
from hpcai.ops.signature import converting, takes

_COUNT_STEP = 1 << 20
"""The number of values that are counted at a time."""


class Samples(Protocol):
    """The protocol of objects that produce samples on request, for data that is not an array in memory.

    Every rank has its own object, and asks it for its shard of each batch.
    """

    def __len__(self) -> int:
        """Return the number of samples, which is the same on all ranks."""

    def take(self, index: Array, /) -> tuple[Any, Any]:
        """Return (x, target) of the samples `index`, (b,) i64: arrays with a row for each sample, in that order.

        x: (b, ...) floats, which become the run's dtype, or integers. target: (b,) integers below `classes`, (b, context) tokens,
        or (b, k) regression targets. The same indices give the same samples on every rank.
        """


class OrderedSamples:
    """The base of Samples that decide their own order, and that the ranks fetch together."""

    gives_integers = False
    """Whether x are whole numbers, which a model gets as they are."""

    def share(
        self, step: int, batch: int, seed: int, cut: Callable[[int], tuple[int, int]], division: Hashable
    ) -> tuple[Array, Array, Array, int]:
        """Return x, the targets and the indices of this rank's share of a step, and the global batch's length. Collective.

        cut(n) returns where the share starts and stops in n samples. division: changes on all ranks if any rank's `cut` does.
        """
        raise NotImplementedError


class Dataset(NamedTuple):
    """Samples as flat rows, with a description of the data.

    Attributes:
        x_train, x_test, x_validation: (n, prod(shape)) u8 or floats; the model sees x * scale + shift. For text, the tokens.
        y_train, y_test, y_validation: (n,) i64 labels below `classes`; for regression (classes = 0) (n, 1) f64 targets in units
            of `target_unit`. Empty for text. A table may have several targets, and then a tuple of units. Packed text has tokens
            and targets of (n, context) i32 (see core/packing.py). The training text of a private run may be separate
            windows, x_train (n, context + 1).
        context: for text, the number of tokens in a sample; else 0.
        warnings, notes: remarks on the data, which a run prints first.
        encoding: a JSON-able description by which predictions encode new data, such as {"label": {"kind": "classes", "values":
            [...]}}.
        contents: the fingerprint of the data, which checkpoints store.
        samples: objects that produce the training, test and maybe validation samples (see Samples). The arrays then have no rows.
        class_weights: (classes,) f64, the weight of each class in the loss.
        features: for sparse samples, the number of features; else 0.
        bytes_a_token: the mean length of a token in the test part; 1 if tokens are bytes.
        sample_weights: (n,) f64 with the mean 1, the weight of each training sample in the loss.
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

    @property
    def is_packed(self) -> bool:
        """Whether the samples are windows with several sequences of tokens, of which only some have targets."""
        return bool(self.context) and self.samples is None and self.y_train.ndim == 2

    @property
    def validates(self) -> bool:
        """Whether some samples are held out for validation."""
        return self.x_validation is not None or (self.samples is not None and len(self.samples) > 2)

    @property
    def validating(self) -> Dataset:
        """This data set with its validation samples in place of the test samples."""
        if self.samples is not None:
            return self._replace(samples=(self.samples[0], self.samples[2]))
        assert self.x_validation is not None
        assert self.y_validation is not None
        return self._replace(x_test=self.x_validation, y_test=self.y_validation)

    @property
    def outputs(self) -> int:
        """The number of values that a model predicts for a row."""
        return self.classes or int(np.size(self.target_unit))

    @property
    def inputs(self) -> dict[str, Any]:
        """The form of the model's samples, JSON-able, from which inference builds and feeds the model."""
        weights = None if self.class_weights is None else self.class_weights.tolist()
        names = ("shape", "classes", "scale", "shift", "context", "features")
        targets = {"targets": self.outputs} if not self.classes and self.outputs > 1 else {}
        return {name: getattr(self, name) for name in names} | {"shape": list(self.shape), "class_weights": weights} | targets

    @property
    def class_names(self) -> list[str]:
        """The names of the classes, or their numbers if the data has no names."""
        label = (self.encoding or {}).get("label") or {}
        names = [str(value) for value in label["values"]] if label.get("kind") == "classes" else []
        return names + [str(i) for i in range(len(names), self.classes)]

    @property
    def target_name(self) -> str:
        """The name of the column that is predicted, if it has one."""
        return str(((self.encoding or {}).get("label") or {}).get("name", ""))

    @property
    def train_samples(self) -> int:
        """The number of training samples. A text has one window fewer than would fit, so the first can begin at any `phase`."""
        if self.samples is not None:
            return len(self.samples[0])
        return len(self.x_train) // self.context - 1 if self.context and self.x_train.ndim == 1 else len(self.x_train)

    @property
    def test_samples(self) -> int:
        """The number of samples for testing."""
        if self.samples is not None:
            return len(self.samples[1])
        return (len(self.x_test) - 1) // self.context if self.context and not self.is_packed else len(self.x_test)

    @property
    def targets_a_sample(self) -> int:
        """The number of predictions per sample."""
        return self.context or 1

    @property
    def unit(self) -> str:
        """The unit in which targets are counted."""
        return "samples" if not self.context else "bytes" if self.bytes_a_token == 1 else "tokens"


class Chunk(NamedTuple):
    """Some rows of the data to be predicted, in order.

    Attributes:
        take: take(index) returns (x, target) for rows of this chunk, x as the model takes it; target is None without labels.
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


def take(dataset: Dataset, index: Array, rows: Array, train: bool = True, phase: int = 0) -> tuple[Array, Array]:
    """Return (x, target) of the samples `index`, (b,) i64.

    index, rows: arrays of the same library as the data. rows: a buffer for x, which also sets its dtype. phase: the token of a
    text at which window 0 begins.
    """
    if dataset.samples is not None:
        x, target = take_samples(dataset.samples, index, rows.dtype, train)
        shape = x.shape[1:] if dataset.features else dataset.shape  # sparse samples are as long as the longest of them
        check_batch(x, target, shape, dataset.classes)
        return x, target
    x, y = (dataset.x_train, dataset.y_train) if train else (dataset.x_test, dataset.y_test)
    if dataset.is_packed:
        return x[index].astype(np.int64), y[index].astype(np.int64)
    if dataset.context and x.ndim == 2:
        return x[index, :-1].astype(np.int64), x[index, 1:].astype(np.int64)
    if dataset.context:
        return windows(x, index, dataset.context, phase)
    if len(x) != len(y):
        raise ValueError(f"take expected a label for each row, got {len(y)} for {len(x)}")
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
    positions = phase + index[:, None] * context + xp.arange(context + 1)
    tokens = content[positions].astype(np.int64)
    return xp.ascontiguousarray(tokens[:, :-1]), xp.ascontiguousarray(tokens[:, 1:])


@converting
@takes(
    out="T capacity k",
    rows="u8|bool|f32|f64 n k",
    index="i64 b <n",
    writes="out",
    where={"b <= capacity": "a buffer that holds the batch"},
)
def batch_into(out: Array, rows: Array, index: Array, dataset: Dataset) -> Array:
    """Fill the first len(index) rows of `out` with scaled and shifted samples, and return them as (b, *dataset.shape)."""
    ops.gather_into.trusted(out[: len(index)], rows, index, dataset.scale, dataset.shift)
    return out[: len(index)].reshape(len(index), *dataset.shape)


def constant_score(dataset: Dataset) -> float | None:
    """Return the test score of a predictor that ignores its input: the accuracy of the most common training label, or for
    regression the mean squared error of the training mean. None if the targets are not in memory.
    """
    if dataset.samples is not None:
        return None
    if dataset.is_packed:
        train, test = (y[y >= 0] for y in (dataset.y_train, dataset.y_test))
        return float((test == _most_common(train)).mean())
    if dataset.context:
        return float((dataset.x_test == _most_common(dataset.x_train)).mean())
    if dataset.classes:
        return float((dataset.y_test == _most_common(dataset.y_train)).mean())
    return float(((dataset.y_test - dataset.y_train.mean()) ** 2).mean())


def _most_common(values: Array) -> int:
    """Return the most common of non-negative integers; of ties the smallest. Count in steps, as bincount copies to i64."""
    counts = np.zeros(int(values.max()) + 1, np.int64)
    for begin in range(0, len(values), _COUNT_STEP):
        counts += np.bincount(values[begin : begin + _COUNT_STEP], minlength=len(counts))
    return int(counts.argmax())


def hold_out(n: int, fraction: float = 0.2) -> tuple[Array, Array]:
    """Return the indices of n rows for training and for testing: a fixed shuffle, whose last `fraction` is for testing."""
    order = np.random.Generator(np.random.Philox(key=[0, n])).permutation(n)
    cut = n - max(1, int(n * fraction))
    return order[:cut], order[cut:]


def take_samples(samples: tuple[Samples, ...], index: Array, dtype: Any, train: bool = True) -> tuple[Array, Array]:
    """Return (x, target) of the samples `index`: x in `dtype` or i64, target in f64 or i64.

    Raises: DataError unless the object returns numbers with a row for each sample.
    """
    source = samples[0 if train else 1]
    requested = index if len(index) else np.zeros(1, np.int64)  # a shard may be empty, which few objects expect
    x, target = (foreign.as_numpy(array) for array in source.take(requested))
    if len(x) != len(requested) or len(target) != len(requested) or x.ndim < 2:
        raise DataError(
            f"take gave x of shape {x.shape} and targets of shape {target.shape} for {counted(len(requested), 'sample')}; "
            f"expected ({len(requested)}, ...) and ({len(requested)},) or ({len(requested)}, k)"
        )
    if x.dtype.kind not in "fiub" or target.dtype.kind not in "fiu":
        raise DataError(f"take gave x of {x.dtype} and targets of {target.dtype}; expected numbers")
    x = np.ascontiguousarray(x, dtype if x.dtype.kind == "f" else np.int64)
    target = np.ascontiguousarray(target, np.float64 if target.dtype.kind == "f" else np.int64)
    return x[: len(index)], target[: len(index)]


def check_batch(x: Array, target: Array, shape: tuple[int, ...], classes: int) -> None:
    """Raise DataError for samples whose shape is not `shape`, that of the first sample, and for labels that are not classes."""
    if len(x) and x.shape[1:] != shape:
        raise DataError(f"take gave samples of shape {x.shape[1:]}, but before of shape {shape}; expected one shape")
    if not classes and target.dtype.kind == "i" and target.ndim == 1:
        raise DataError(
            "take gave whole numbers as targets, but the objects have no attribute classes (how many); give it, or floats"
        )
    if classes and (target.dtype.kind != "i" or (target.ndim == 2 and x.dtype.kind == "f")):
        actual = f"{target.dtype} of shape {target.shape}"
        raise DataError(f"take gave targets of {actual}; expected whole numbers from 0 to below the {classes} classes, (b,)")
    if classes and target.dtype.kind == "i" and target.ndim == 1 and len(target):
        lowest, highest = int(target.min()), int(target.max())
        if lowest < 0 or highest >= classes:
            wrong = lowest if lowest < 0 else highest
            raise DataError(f"take gave the label {wrong}; expected whole numbers from 0 to below the {classes} classes")
