"""Dynamic batching for models of rows, such as classifiers: waiting requests are computed in one
batch.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from hpcai.core.xp import Array

MAX_BATCH_ROWS = 1024
"""The most rows in a batch. A longer request takes several steps."""


class RowModel(NamedTuple):
    """A model of rows as the HTTP routes see it.

    read(inputs): returns the rows in a request's arrays, or raises DataError. inputs, outputs: the
    metadata of the arrays of a request and of a response. classes: their names, in the order of the
    probabilities. unseen(inputs): returns, by column, the categories that the training data did not
    have.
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
    """Return 0 for each row of finite numbers, else NaN: a label is wrong if its probabilities are
    not finite.
    """
    return (
        np.where(np.isfinite(y.reshape(len(y), -1)).all(1), 0.0, np.nan)
        if y.dtype.kind == "f"
        else y
    )


class RowEngine:
    """Computes outputs of rows.

    compute(x): returns the outputs by name; collective over the ranks that share the model.
    """

    used = free = 0

    def __init__(self, compute: Callable[[Array], Mapping[str, Array]]):
        self.compute = compute
        self._waiting = dict[int, Array]()
        self._requested = dict[int, Collection[str]]()
        self._done = dict[int, list[Mapping[str, Array]]]()

    @property
    def busy(self) -> bool:
        """Whether a request is waiting."""
        return bool(self._waiting)

    def submit(self, id: int, request: RowRequest | Array) -> None:
        """Add a request. A plain array of rows requests all outputs."""
        rows, outputs = request if isinstance(request, RowRequest) else (request, ())
        self._waiting[id], self._requested[id], self._done[id] = rows, outputs, []

    def cancel(self, id: int) -> None:
        """Drop a request."""
        for by_id in (self._waiting, self._requested, self._done):
            by_id.pop(id, None)

    def step(self) -> list[RowOutput]:
        """Compute one batch with the rows of as many requests as fit, and return the outputs of
        finished requests.
        """
        batch = dict[int, Array]()
        budget = MAX_BATCH_ROWS
        for id, x in self._waiting.items():
            if budget:
                batch[id] = x[:budget]
                budget -= len(batch[id])
        outputs = self.compute(np.concatenate([*batch.values()]))
        offset = 0
        finished = list[RowOutput]()
        for id, x in batch.items():
            requested = self._requested[id] or outputs
            sliced = {name: y[offset : offset + len(x)] for name, y in outputs.items()}
            self._done[id].append(
                {name: y if name in requested else _finiteness(y) for name, y in sliced.items()}
            )
            offset += len(x)
            self._waiting[id] = self._waiting[id][len(x) :]
            if not len(self._waiting[id]):
                parts = self._done[id]
                finished.append(
                    RowOutput(
                        id,
                        {name: np.concatenate([part[name] for part in parts]) for name in outputs},
                    )
                )
                self.cancel(id)
        return finished
