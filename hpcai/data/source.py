"""Sources: the one way in which training gets the samples of a split.

The source for files is in loading/file_source.py.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

import numpy as np

from hpcai import ops
from hpcai.common.text import counted
from hpcai.common.xp import Array, namespace
from hpcai.data import sharding
from hpcai.errors import DataError
from hpcai.ops import foreign, native
from hpcai.ops.signature import converting, takes

if TYPE_CHECKING:
    from hpcai.comm import Communicator


class Samples(Protocol):
    """The protocol of objects that produce samples on request, for data that is not in memory.

    Every rank has its own object, and asks it for its shard of each batch.
    """

    def __len__(self) -> int:
        """Return the number of samples, which is the same on all ranks."""

    def take(self, index: Array, /) -> tuple[Any, Any]:
        """Return (x, target) of the samples `index`, (b,) i64, with a row for each in that order.

        The same indices give the same samples on every rank.

        Returns:
            x: (b, ...) floats, which become the run's dtype, or integers.
            target: (b,) integers below `classes`, (b, context) tokens, or (b, ...) regression
                targets.
        """


class BatchDivision(NamedTuple):
    """How global batches are drawn and divided into parts. It is equal on all ranks.

    Attributes:
        batch: the size of a global batch.
        seed: determines the order.
        parts: the number of parts.
        unit_samples, shares: see sharding.shard.
    """

    batch: int
    seed: int
    parts: int
    unit_samples: int = 1
    shares: tuple[int, ...] = ()

    def bounds(self, part: int, total: int) -> tuple[int, int]:
        """Return where a part starts and stops in a global batch of `total` samples."""
        start = sharding.shard_start(total, part, self.parts, self.unit_samples, self.shares)
        stop = sharding.shard_start(total, part + 1, self.parts, self.unit_samples, self.shares)
        return min(start, total), min(stop, total)


class SampleSource:
    """The samples of one split, as a model takes them.

    A source defines `__len__` and `read`; the rest has defaults.
    """

    in_memory = False
    """Whether the samples are arrays, so that reading is fast, repeatable and not collective."""

    in_files = False
    """Whether the ranks read the samples from files together.

    Another process gets such a source by pickle.
    """

    def __len__(self) -> int:
        """Return the number of samples, which is the same on all ranks."""
        raise NotImplementedError

    def read(self, index: Array, buffer: Array, phase: int = 0) -> tuple[Array, Array]:
        """Return (x, target) of some samples. Not collective.

        Args:
            index: (b,) i64, in the library of the buffer.
            buffer: see `new_buffer`. x may be a view of it, and has its dtype unless x are
                integers.
            phase: the token of a text at which window 0 begins.
        """
        raise NotImplementedError

    def new_buffer(self, samples: int, dtype: Any) -> Array:
        """Return a buffer for reading this many samples, in the library of the data.

        It is empty if the source needs none.
        """
        return np.empty((0, 0), dtype)

    def gather(self, index: Array, dtype: Any) -> tuple[Array, Array]:
        """As `read`, with a new buffer."""
        return self.read(index, self.new_buffer(len(index), dtype))

    def share(
        self, step: int, division: BatchDivision, part: int, buffer: Array
    ) -> tuple[Array, Array, Array, int]:
        """Return (x, targets, indices, size of the global batch) for a part of a step's batch.

        Collective for files, unless `bind` was told that the ranks are asynchronous.
        """
        batch = sharding.global_batch(
            len(self), division.batch, division.seed, step, namespace(buffer)
        )
        index = sharding.shard(batch, part, division.parts, division.unit_samples, division.shares)
        x, target = self.read(index, buffer, self._phase(step, division))
        return x, target, index, len(batch)

    def _phase(self, step: int, division: BatchDivision) -> int:
        """Return the token at which window 0 begins in a step's epoch; 0 except for a text."""
        return 0

    def bind(self, comm: Communicator, asynchronous: bool = False) -> None:
        """Prepare to give shares to these ranks, which may have changed. Collective.

        The order of the samples stays the same.

        Args:
            asynchronous: whether a rank may ask for any part of any step, without the other ranks.
        """

    def pending_bytes(self) -> int:
        """Estimate the memory that a rank has yet to allocate for these samples."""
        return 0


@dataclass
class RowSource(SampleSource):
    """Flat rows and their targets. A model sees x * scale + shift, in `shape`."""

    x: Array
    y: Array
    shape: tuple[int, ...]
    scale: float
    shift: float
    in_memory = True

    def __len__(self) -> int:
        return len(self.x)

    def read(self, index: Array, buffer: Array, phase: int = 0) -> tuple[Array, Array]:
        """See SampleSource."""
        if len(self.x) != len(self.y):
            raise ValueError(
                f"take expected a label for each row, got {len(self.y)} for {len(self.x)}"
            )
        return batch_into(buffer, self.x, index, self), native.take_rows(self.y, index)

    def new_buffer(self, samples: int, dtype: Any) -> Array:
        """See SampleSource."""
        return namespace(self.x).empty((samples, self.x.shape[-1]), dtype)


@dataclass
class TextSource(SampleSource):
    """The windows of a text.

    For training it has one window fewer than would fit, so the first can begin at any phase.
    """

    tokens: Array
    context: int
    for_training: bool
    in_memory = True

    def __len__(self) -> int:
        unused = self.context if self.for_training else 1
        return max(0, len(self.tokens) - unused) // self.context

    def read(self, index: Array, buffer: Array, phase: int = 0) -> tuple[Array, Array]:
        """See SampleSource."""
        return windows(self.tokens, index, self.context, phase)

    def new_buffer(self, samples: int, dtype: Any) -> Array:
        """See SampleSource."""
        return namespace(self.tokens).empty((0, 0), dtype)

    def _phase(self, step: int, division: BatchDivision) -> int:
        epoch = step // sharding.steps_per_epoch(len(self), division.batch)
        return sharding.phase(self.context, division.seed, epoch)


@dataclass
class WindowSource(SampleSource):
    """Separate windows of tokens and their targets, each (n, context), on the host."""

    tokens: Array
    targets: Array
    in_memory = True

    def __len__(self) -> int:
        return len(self.tokens)

    def read(self, index: Array, buffer: Array, phase: int = 0) -> tuple[Array, Array]:
        """See SampleSource."""
        return self.tokens[index].astype(np.int64), self.targets[index].astype(np.int64)


@dataclass
class ObjectSource(SampleSource):
    """The checked results of a `Samples` object.

    shape: of a sample; None for sparse ones, whose length varies.
    """

    samples: Samples
    shape: tuple[int, ...] | None
    classes: int

    def __len__(self) -> int:
        return len(self.samples)

    def read(self, index: Array, buffer: Array, phase: int = 0) -> tuple[Array, Array]:
        """See SampleSource."""
        x, target = take_samples(self.samples, index, buffer.dtype)
        is_column_of_labels = self.classes and target.dtype.kind == "i" and target.shape[1:] == (1,)
        if is_column_of_labels and x.dtype.kind == "f":
            # integers may be tokens, with a target for each
            target = target[:, 0]
        check_batch(x, target, self.shape or x.shape[1:], self.classes)
        return x, target


@converting
@takes(
    content="u8|u16|u32 n",
    index="i64 b <max(0,(n-phase-1)//context)",
    where={"context >= 1": "windows of 1 token at least", "phase >= 0": "a phase from 0"},
)
def windows(content: Array, index: Array, context: int, phase: int = 0) -> tuple[Array, Array]:
    """Return windows of tokens, and the token after each: two (b, context) i64 arrays.

    Window i begins at phase + i * context.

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
def batch_into(out: Array, rows: Array, index: Array, dataset: Any) -> Array:
    """Gather scaled and shifted rows into the start of `out`, and return them as (b, *shape).

    Args:
        dataset: a Dataset or a RowSource, with the `scale`, `shift` and `shape`.
    """
    ops.gather_into.trusted(out[: len(index)], rows, index, dataset.scale, dataset.shift)
    return out[: len(index)].reshape(len(index), *dataset.shape)


def unmasked(where: str, value: Any, impute: Any) -> Any:
    """Replace masked numbers by NaN. Raises: DataError for such numbers without `impute`."""
    if not hasattr(value, "recordmask") or not np.ma.is_masked(value):
        return value
    if not impute or value.dtype.kind not in "buif":
        raise DataError(
            f"{where} has masked values; fill them, leave their rows out, or train with --impute "
            "mean"
        )
    return value.astype(np.float64).filled(np.nan)


def take_samples(
    source: Samples, index: Array, dtype: Any, allows_masks: bool = False
) -> tuple[Array, Array]:
    """Return (x, target) of the samples `index`: x in `dtype` or i64, target in f64 or i64.

    With `allows_masks`, masked numbers become NaN.

    Raises: DataError unless the object returns numbers with a row for each sample.
    """
    # a shard may be empty, which few objects expect
    requested = index if len(index) else np.zeros(1, np.int64)
    batch = (unmasked("a batch of take()", array, allows_masks) for array in source.take(requested))
    x, target = map(foreign.as_numpy, batch)
    if len(x) != len(requested) or len(target) != len(requested) or x.ndim < 2:
        raise DataError(
            f"take() returned x of shape {x.shape} and targets of shape {target.shape} for "
            f"{counted(len(requested), 'sample')}; expected ({len(requested)}, ...) and "
            f"({len(requested)},) or ({len(requested)}, k)"
        )
    if x.dtype.kind not in "fiub" or target.dtype.kind not in "fiub":
        raise DataError(
            f"take() returned x of {x.dtype} and targets of {target.dtype}; expected numbers"
        )
    x = np.ascontiguousarray(x, dtype if x.dtype.kind == "f" else np.int64)
    target = np.ascontiguousarray(target, np.float64 if target.dtype.kind == "f" else np.int64)
    return x[: len(index)], target[: len(index)]


def check_batch(x: Array, target: Array, shape: tuple[int, ...], classes: int) -> None:
    """Raise DataError unless the samples have this shape and the labels fit the classes."""
    if len(x) and x.shape[1:] != shape:
        raise DataError(
            f"take() returned samples of shape {x.shape[1:]}, but before of shape {shape}; "
            "expected one shape"
        )
    are_labels = target.dtype.kind == "i" and target.ndim == 1
    if not classes:
        if are_labels:
            raise DataError(
                "take() returned integer targets; set `.classes` to their number, or return floats"
            )
        return
    if target.dtype.kind != "i" or (target.ndim == 2 and x.dtype.kind == "f"):
        raise DataError(
            f"take() returned targets of {target.dtype} of shape {target.shape}; expected integers "
            f"from 0 to below the {classes} classes, (b,)"
        )
    if are_labels and len(target):
        lowest = int(target.min())
        highest = int(target.max())
        if lowest < 0 or highest >= classes:
            wrong = lowest if lowest < 0 else highest
            raise DataError(
                f"take() returned the label {wrong}; expected integers from 0 to below the "
                f"{classes} classes"
            )
