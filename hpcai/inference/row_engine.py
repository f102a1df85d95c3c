"""Models of rows, such as classifiers: requests that wait are computed together."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from hpcai.core.xp import Array

MAX_BATCH_ROWS = 1024
"""Rows that are computed together; a longer request is computed in several steps."""


class RowModel(NamedTuple):
    """A model of rows, for HTTP. read(inputs): returns the rows in a request's arrays, or raises DataError. inputs, outputs:
    descriptions of the arrays that a request has, and its answer. classes: their names, in the order of probabilities.
    unseen(inputs): returns texts of columns that training had not.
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
    """A request for outputs of rows. outputs: the names of those that are wanted; none: all."""

    rows: Array
    outputs: Collection[str] = ()


class RowOutput(NamedTuple):
    """The answer to a request: arrays by name, with a row for each of the request's rows. Of an output that is not wanted only
    `_finiteness` is left.
    """

    id: int
    outputs: Mapping[str, Array]
    ended: str = "stop"


def _finiteness(y: Array) -> Array:
    """Return 0 for each row of finite numbers, else NaN: a label is wrong if its probabilities are not finite."""
    return np.where(np.isfinite(y.reshape(len(y), -1)).all(1), 0.0, np.nan) if y.dtype.kind == "f" else y


class RowEngine:
    """Computes outputs of rows. compute(x): returns the outputs by name; collective over the ranks that share the model."""

    used = free = 0

    def __init__(self, compute: Callable[[Array], Mapping[str, Array]]):
        self.compute, self._waiting, self._wanted = compute, dict[int, Array](), dict[int, Collection[str]]()
        self._done = dict[int, list[Mapping[str, Array]]]()

    @property
    def busy(self) -> bool:
        """Whether requests wait."""
        return bool(self._waiting)

    def submit(self, id: int, asked: RowRequest | Array) -> None:
        """Take a request; rows alone ask for all outputs."""
        rows, outputs = asked if isinstance(asked, RowRequest) else (asked, ())
        self._waiting[id], self._wanted[id], self._done[id] = rows, outputs, []

    def cancel(self, id: int) -> None:
        """Forget a request."""
        for one in (self._waiting, self._wanted, self._done):
            one.pop(id, None)

    def step(self) -> list[RowOutput]:
        """Compute the next rows, of as many requests as fit, and return what is complete."""
        taken, room = dict[int, Array](), MAX_BATCH_ROWS
        for number, x in self._waiting.items():
            if room:
                taken[number] = x[:room]
                room -= len(taken[number])
        outputs, at = self.compute(np.concatenate([*taken.values()])), 0
        complete = list[RowOutput]()
        for number, x in taken.items():
            wanted, mine = self._wanted[number] or outputs, {name: y[at : at + len(x)] for name, y in outputs.items()}
            self._done[number].append({name: y if name in wanted else _finiteness(y) for name, y in mine.items()})
            at += len(x)
            self._waiting[number] = self._waiting[number][len(x) :]
            if not len(self._waiting[number]):
                parts = self._done[number]
                complete.append(RowOutput(number, {name: np.concatenate([one[name] for one in parts]) for name in outputs}))
                self.cancel(number)
        return complete
