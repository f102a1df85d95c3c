"""A model's untrained state: arrays that it computes with besides its parameters, such as a PyTorch
module's buffers.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection, Hashable, Iterator, Mapping
from typing import NamedTuple

import numpy as np

from hpcai.core.xp import Array
from hpcai.nn.models import Model

SETTING = "untrained"
"""The key of a `StateAccess` in a layer's settings."""

SERIALIZED = ":serialized"
"""Ends the name of a value that is no plain array, such as a sparse tensor. Its array holds bytes.
"""

LOSS = "loss"
"""Begins the names of the state of a model's loss."""

IN_FILES = "untrained."
"""Begins the names of untrained state in a file of parameters."""


class StateAccess(NamedTuple):
    """The functions by which hpcai reaches state that another library holds.

    names(): of all values, also of those that are not set yet.
    read(names): returns those of these values that are set. The arrays may share memory with the
    model. write(arrays): copies these values into the model; their shapes may differ from the
    present ones.
    versions(): returns a mark for each value, which changes when the library writes the value.
    transient(): the names of the values that the library leaves out of a model's own files.
    """

    names: Callable[[], list[str]]
    read: Callable[[Collection[str]], dict[str, Array]]
    write: Callable[[Mapping[str, Array]], None]
    versions: Callable[[], dict[str, Hashable]]
    transient: Callable[[], list[str]] = list


NO_STATE = StateAccess(list, lambda names: {}, lambda arrays: None, dict)


class ParametersWithState(dict[str, Array]):
    """Trained parameters by name.

    untrained: the model's other state by name, such as a PyTorch module's buffers.
    """

    def __init__(self, trained: Mapping[str, Array], untrained: Mapping[str, Array]):
        super().__init__(trained)
        self.untrained = dict(untrained)


def for_file(parameters: Mapping[str, Array]) -> dict[str, Array]:
    """Return the parameters, and the untrained state if they bring any along, by their names in a
    file.
    """
    state = parameters.untrained if isinstance(parameters, ParametersWithState) else {}
    return {
        **parameters,
        **{f"{IN_FILES}{name}": _storable(array) for name, array in state.items()},
    }


def _storable(array: Array) -> Array:
    """Return an array in a type that all kinds of files know."""
    if array.dtype.isbuiltin == 2:  # bfloat16, or floats of 8 bits
        return array.astype(np.float32)
    return array.astype(np.complex64) if array.dtype.kind == "c" else array


def separate(arrays: Mapping[str, Array]) -> tuple[dict[str, Array], dict[str, Array]]:
    """Return the trained parameters and the untrained state of `ParametersWithState`, or of the
    arrays of a file.
    """
    if isinstance(arrays, ParametersWithState):
        return dict(arrays), arrays.untrained
    trained = {name: array for name, array in arrays.items() if not name.startswith(IN_FILES)}
    return trained, {
        name.removeprefix(IN_FILES): array for name, array in arrays.items() if name not in trained
    }


def access_of(model: Model) -> StateAccess:
    """Return the access to a model's untrained state."""
    found = (layer.settings[SETTING] for layer in model.layers if SETTING in layer.settings)
    return next(found, NO_STATE)


def fits(name: str, first: Array, second: Array) -> bool:
    """Return whether one value of this name can stand for the other."""
    return name.endswith(SERIALIZED) or first.shape == second.shape


def own_settings(access: StateAccess, stored: Mapping[str, Array]) -> list[str]:
    """Return the names of the values that a model keeps although the weights that it takes have
    others.

    Its program has built them otherwise: a mask for a longer context has another shape, a table for
    another base is transient.
    """
    transient = access.transient()
    kept = []
    for name, own in access.read(stored).items():
        if not fits(name, own, stored[name]) or (
            name in transient and not np.array_equal(own, stored[name])
        ):
            kept.append(name)
    return kept


def copied(access: StateAccess, names: Collection[str]) -> dict[str, Array]:
    """Return copies of these values."""
    return {name: array.copy() for name, array in access.read(names).items()}


@contextlib.contextmanager
def preserved(access: StateAccess) -> Iterator[None]:
    """Undo all changes of the state when the context ends. Cost: a copy of the state."""
    before = copied(access, access.names())
    try:
        yield
    finally:
        access.write(before)


@contextlib.contextmanager
def substituted(access: StateAccess, values: Mapping[str, Array]) -> Iterator[None]:
    """Within this context the model has these values.

    No value shrinks: a cache may have grown, and its owner knows its size.
    """

    def write(arrays: Mapping[str, Array]) -> None:
        sizes = {
            name: array.size
            for name, array in access.read(arrays).items()
            if not name.endswith(SERIALIZED)
        }
        access.write(
            {name: array for name, array in arrays.items() if array.size >= sizes.get(name, 0)}
        )

    before = copied(access, values)
    write(values)
    try:
        yield
    finally:
        write(before)
