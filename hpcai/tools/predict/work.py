"""Divides the parts of some data among the replicas of a model: one replica predicts each part."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np

from hpcai.comm import computing
from hpcai.common.xp import Array
from hpcai.data.dataset import Chunk
from hpcai.data.encoding.preprocessing import class_values, decode_labels, num_outputs, shaped_scale
from hpcai.data.encoding.spec import DataSpec
from hpcai.data.in_memory.arrays import flat_labels
from hpcai.data.table.names import unique_names
from hpcai.errors import HpcaiError, NonFiniteError
from hpcai.nn.metrics import MetricAccumulator
from hpcai.parallel.mesh import replica_mesh
from hpcai.parallel.predictor import BATCH_SIZE, MAX_ELEMENTS, Tally
from hpcai.tools.inference.model import Restored
from hpcai.tools.inference.rows import PartedData
from hpcai.tools.predict.formats import OutputColumn
from hpcai.tools.predict.tally import PartStore, PredictedPart
from hpcai.train.given_order import GivenOrder
from hpcai.train.reporting import field_scores

_NARROW = 1000
"""A target whose mean is this many deviations from 0 is written with all its digits."""


class PredictionJob:
    """Predicts some data with a restored model.

    top: how many classes to list with their probabilities.
    orders: that of each target's cells, if it is not the order of training.
    """

    def __init__(
        self, restored: Restored, data: PartedData, top: int, orders: Sequence[GivenOrder] = ()
    ):
        self.restored = restored
        self.data = data
        self.top = top
        self.orders = orders
        self.comm = restored.mesh.world
        self.replica = replica_mesh(restored.mesh).world
        self.classes = restored.inputs.classes
        self.context = restored.inputs.context
        self.label = restored.encoding.get("label") or {}
        self.field = field_scores.field_of(DataSpec.parse(restored.encoding))
        self._is_narrow = False
        if self.label and not self.classes:
            scale = shaped_scale(self.label)
            self._is_narrow = bool((np.abs(scale.mean) > _NARROW * scale.deviation).any())
        self._empty_outputs = np.zeros((0, self.comm.on_root(self._outputs)), restored.dtype)

    def _outputs(self) -> int:
        """Return the number of outputs. A user's own loss allows any, so such a model is asked."""
        is_open = not self.classes and self.label.get("kind") in (None, "array")
        if is_open and self.restored.encoding.get("own_model") and self.replica.size == 1:
            for read in self.data.parts():
                for x, _ in self._batches(read()):
                    return next(self.restored.predictor.scores(x[:1])).size
        return num_outputs(self.restored.encoding)

    @property
    def empty_columns(self) -> list[OutputColumn]:
        """The output columns, without rows."""
        numbers = np.zeros(0, np.int64) if self.data.numbered else None
        columns = _row_number_column(numbers) + self._columns(self._empty_outputs)
        return _with_kept_columns(self.data.kept, columns)

    def run(self, store: PartStore, done: set[int]) -> int:
        """Predict the parts that are not done, and return the number of all parts. Collective."""
        with computing.extending_waits(self.comm):
            return self.comm.on_all(lambda: self._predict_parts(store, done))

    def _predict_parts(self, store: PartStore, done: set[int]) -> int:
        """Predict the parts that this replica claims, and return the number of all parts."""
        count = 0
        failure = None
        try:
            for number, read in enumerate(self.data.parts()):
                count = number + 1
                if number in done or not store.may_claim(number):
                    continue
                # The replica's first rank claims the part, and all its ranks agree on the outcome.
                failed = store.failed or failure is not None
                claimed = self.replica.rank == 0 and not failed and store.claim(number)
                states = self.replica.allgather_object((failed, claimed))
                if any(rank_failed for rank_failed, _ in states):
                    break
                _, claimed = states[0]
                if not claimed:
                    continue
                part = read()  # all ranks of a replica read alike, and fail alike
                try:
                    self._predict_and_store(store, number, part)
                except (HpcaiError, OSError) as error:
                    # Only this rank of the replica has it, and the others would wait in the next
                    # collective. So it is raised after the loop.
                    failure = error
                    store.fail()
        except (HpcaiError, OSError):
            store.fail()
            raise
        if failure is not None:
            raise failure
        return count

    def _predict_and_store(self, store: PartStore, number: int, part: Chunk) -> None:
        with np.errstate(over="ignore", invalid="ignore"):  # NonFiniteError reports this once
            columns, tally = self._predict(part)
        if columns is not None:
            store.write(PredictedPart(number, columns, tally, part.unseen, part.notes))

    def _predict(self, part: Chunk) -> tuple[list[OutputColumn] | None, Tally]:
        """Return a part's columns and tally. Only one rank of the replica gets columns."""
        mesh = self.restored.mesh
        batch_columns = [self._columns(self._empty_outputs)]
        finite = True

        def keep_columns(y: Array) -> None:
            nonlocal finite
            finite = finite and bool(np.isfinite(y).all())
            if finite and mesh.tp.rank == 0:
                # The scores themselves, rows times classes, may not fit into memory.
                batch_columns.append(self._columns(y))

        metrics = MetricAccumulator(self.restored.model, self.classes, self.context, self.field)
        tally = self.restored.predictor.evaluate(self._batches(part), metrics, keep_columns)
        is_writer = mesh.pp.rank == mesh.pp.size - 1 and mesh.tp.rank == 0
        if not is_writer:
            return None, Tally()
        if not finite:
            raise NonFiniteError(
                f"the model of {self.restored.path} has scores that are not finite: the data's "
                "numbers or the model's parameters are too large; scale the data, or take an "
                "earlier checkpoint"
            )
        columns = _row_number_column(part.numbers)
        for pieces in zip(*batch_columns, strict=True):
            values = np.concatenate([piece.values for piece in pieces])
            columns.append(pieces[0]._replace(values=values))
        return _with_kept_columns(part.kept, columns), tally

    def _batches(self, part: Chunk) -> Iterator[tuple[Array, Array | None]]:
        """Yield a part's rows in batches, which are smaller if there are many classes."""
        max_targets = min(BATCH_SIZE, MAX_ELEMENTS // num_outputs(self.restored.encoding))
        size = max(1, max_targets // (self.context or 1))
        for begin in range(0, part.rows, size):
            x, target = part.take(np.arange(begin, min(begin + size, part.rows)))
            if x.dtype.kind == "f":
                x = x.astype(self.restored.dtype, copy=False)
            yield x, target

    def _columns(self, y: Array) -> list[OutputColumn]:
        """Return the output columns of rows with these scores."""
        return self._class_columns(y) if self.classes else self._regression_columns(y)

    def _regression_columns(self, y: Array) -> list[OutputColumn]:
        values = flat_labels(decode_labels(y.astype(np.float64), 0, self.label))
        named = {"prediction": values}
        if "values" in self.label:
            named = {
                f"prediction_{name}": part
                for name, part in field_scores.by_variable(values, self.label).items()
            }
        for name, order in zip([*named], self.orders, strict=False):
            named[name] = order.applied(named[name])
        return [OutputColumn(name, part, is_narrow=self._is_narrow) for name, part in named.items()]

    def _class_columns(self, logits: Array) -> list[OutputColumn]:
        """Return the predicted class, and with --top the likeliest classes and probabilities."""
        names = class_values(self.label) if "values" in self.label else None

        def class_column(name: str, classes: Array) -> OutputColumn:
            if names is not None:
                # A model of a single class still has two outputs.
                classes = np.minimum(classes, len(names) - 1)
            return OutputColumn(name, classes, names)

        columns = [class_column("prediction", logits.argmax(1))]
        if self.top:
            probs = np.exp(logits - logits.max(1, keepdims=True, initial=-np.inf))
            probs /= probs.sum(1, keepdims=True)
            rows = np.arange(len(probs))
            for place, classes in enumerate(top_classes(probs, self.top).T, 1):
                columns.append(class_column(f"class_{place}", classes))
                columns.append(OutputColumn(f"probability_{place}", probs[rows, classes]))
        return columns


_MIN_CLASSES_PER_TOP_FOR_ARGMAX = 8
"""With fewer classes for each of the `top` places, one sort is used instead of repeated argmax."""


def top_classes(probs: Array, top: int) -> Array:
    """Return the `top` likeliest classes of each row, (rows, min(top, classes)).

    Ties keep their order.

    >>> top_classes(np.array([[0.2, 0.3, 0.2, 0.3]]), 3)
    array([[1, 3, 0]])
    """
    if probs.shape[1] < _MIN_CLASSES_PER_TOP_FOR_ARGMAX * top:
        return np.argsort(-probs, axis=1, kind="stable")[:, :top]
    # Sorting thousands of classes takes ten times as long as repeated argmax.
    best = list[Array]()
    remaining = probs.copy()
    rows = np.arange(len(probs))
    for _ in range(top):
        best.append(remaining.argmax(1))
        remaining[rows, best[-1]] = -1  # below every probability, so not chosen again
    return np.stack(best, 1)


def _with_kept_columns(kept: Mapping[str, Any], columns: list[OutputColumn]) -> list[OutputColumn]:
    """Return the kept columns of the data, followed by the output columns.

    A name that is taken gets a number.
    """
    if not kept:
        return columns
    names = unique_names([*kept, *(column.name for column in columns)])[len(kept) :]
    renamed = [column._replace(name=name) for column, name in zip(columns, names, strict=True)]
    kept_columns = [OutputColumn(name, cells, is_passthrough=True) for name, cells in kept.items()]
    return kept_columns + renamed


def _row_number_column(numbers: Array | None) -> list[OutputColumn]:
    """Return the column of row numbers if only some rows of the data are predicted."""
    return [] if numbers is None else [OutputColumn("row", numbers + 1)]
