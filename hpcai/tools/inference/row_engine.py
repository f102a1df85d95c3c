"""Dynamic batching for models of rows, such as classifiers: waiting requests share one batch."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from hpcai.common.xp import Array

MAX_BATCH_ROWS = 1024
"""The maximum number of rows in a batch. A longer request takes several steps."""


class RowModel(NamedTuple):
    """A model of rows as the HTTP routes see it.

    Attributes:
        name: of the model.
        version: of the model.
        read: returns the rows in a request's arrays, or raises DataError.
        inputs: the metadata of a request's arrays.
        outputs: the metadata of a response's arrays.
        classes: their names, in the order of the probabilities.
        unseen: returns, by column, a request's categories that the training data did not have.
    """

    name: str
    version: str
    read: Callable[[Mapping[str, Array]], Array]
    inputs: Sequence[dict[str, Any]]
    outputs: Sequence[dict[str, Any]]
    classes: Sequence[str] = ()
    unseen: Callable[[Mapping[str, Array]], dict[str, list[str]]] = lambda inputs: {}


def tensor_metadata(name: str, datatype: str, *shape: int) -> dict[str, Any]:
    """Describe an array as the Open Inference Protocol does; -1: any length."""
    return {"name": name, "datatype": datatype, "shape": [*shape]}


class RowRequest(NamedTuple):
    """A request for the outputs of some rows.

    outputs: the names of the requested outputs; empty means all.
    """

    rows: Array
    outputs: Collection[str] = ()


class RowOutput(NamedTuple):
    """The outputs of a request by name, a row for each input row.

    Outputs that were not requested hold only `_finiteness`.
    """

    id: int
    outputs: Mapping[str, Array]
    ended: str = "stop"


def _finiteness(y: Array) -> Array:
    """Return 0 for each row of finite numbers, else NaN.

    This stands in for an output that was not requested: a label is wrong if its probabilities are
    not finite.
    """
    if y.dtype.kind != "f":
        return y
    return np.where(has_answer(y), 0.0, np.nan)


def has_answer(y: Array) -> Any:
    """Return whether each row is finite. NaN among numbers is a masked cell of a field."""
    cells = tuple(range(1, y.ndim))
    return ~(np.isinf(y).any(cells) | np.isnan(y).all(cells))


class RowEngine:
    """Computes outputs of rows.

    compute(x): returns the outputs by name; collective over the ranks that share the model.
    """

    # The pages of the KV cache, which the server's metrics ask of every engine.
    used = 0
    free = 0

    def __init__(self, compute: Callable[[Array], Mapping[str, Array]]):
        self.compute = compute
        self._waiting = dict[int, RowRequest]()  # with the rows that are left
        self._done = dict[int, list[Mapping[str, Array]]]()

    @property
    def busy(self) -> bool:
        """Whether a request is waiting."""
        return bool(self._waiting)

    def submit(self, id: int, request: RowRequest | Array) -> None:
        """Add a request. A plain array of rows requests all outputs."""
        self._waiting[id] = request if isinstance(request, RowRequest) else RowRequest(request)
        self._done[id] = []

    def cancel(self, id: int) -> None:
        """Drop a request."""
        self._waiting.pop(id, None)
        self._done.pop(id, None)

    def step(self) -> list[RowOutput]:
        """Compute one batch of as many waiting rows as fit; return the requests that finish."""
        batch = dict[int, Array]()
        free_rows = MAX_BATCH_ROWS
        for id, request in self._waiting.items():
            if free_rows:
                batch[id] = request.rows[:free_rows]
                free_rows -= len(batch[id])
        outputs = self.compute(np.concatenate([*batch.values()]))
        row_offset = 0
        finished = list[RowOutput]()
        for id, x in batch.items():
            request = self._waiting[id]
            requested = request.outputs or outputs
            part = {}
            for name, y in outputs.items():
                rows = y[row_offset : row_offset + len(x)]
                part[name] = rows if name in requested else _finiteness(rows)
            self._done[id].append(part)
            row_offset += len(x)
            if len(x) < len(request.rows):
                self._waiting[id] = request._replace(rows=request.rows[len(x) :])
            else:
                parts = self._done[id]
                joined = {name: np.concatenate([part[name] for part in parts]) for name in outputs}
                finished.append(RowOutput(id, joined))
                self.cancel(id)  # drops the finished request's state
        return finished
