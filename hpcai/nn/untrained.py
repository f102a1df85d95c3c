"""A model's untrained state: its arrays besides parameters, such as a PyTorch module's buffers."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection, Hashable, Iterator, Mapping
from typing import NamedTuple

import numpy as np

from hpcai.common.xp import Array
from hpcai.nn.models import Model

SETTING = "untrained"
"""The key of a `StateAccess` in a layer's settings."""

SERIALIZED = ":serialized"
"""The name suffix of a value that is stored as bytes, such as a sparse tensor."""

LOSS = "loss"
"""The name prefix of the state of a model's loss."""

FILE_PREFIX = "untrained."
"""The name prefix of untrained state in a file of parameters."""


class StateAccess(NamedTuple):
    """The functions by which hpcai reaches state that another library holds.

    Attributes:
        names: returns the names of all values, also of those that are not set yet.
        read: names -> those of the values that are set. The arrays may share memory with the model.
        write: copies arrays into the model; their shapes may differ from the present ones.
        versions: returns a mark for each value, which changes when the library writes the value.
        transient: returns the names of the values that the library leaves out of its own files.
    """

    names: Callable[[], list[str]]
    read: Callable[[Collection[str]], dict[str, Array]]
    write: Callable[[Mapping[str, Array]], None]
    versions: Callable[[], dict[str, Hashable]]
    transient: Callable[[], list[str]] = list


NO_STATE = StateAccess(names=list, read=lambda names: {}, write=lambda arrays: None, versions=dict)


class ParametersWithState(dict[str, Array]):
    """Trained parameters by name.

    untrained: the model's other state by name, such as a PyTorch module's buffers.
    """

    def __init__(self, trained: Mapping[str, Array], untrained: Mapping[str, Array]):
        super().__init__(trained)
        self.untrained = dict(untrained)


def for_file(parameters: Mapping[str, Array]) -> dict[str, Array]:
    """Return the parameters and their untrained state, if any, by their names in a file."""
    state = parameters.untrained if isinstance(parameters, ParametersWithState) else {}
    return {
        **parameters,
        **{f"{FILE_PREFIX}{name}": _storable(array) for name, array in state.items()},
    }


def _storable(array: Array) -> Array:
    """Return an array in a type that all kinds of files know."""
    if array.dtype.isbuiltin == 2:  # bfloat16, or floats of 8 bits
        return array.astype(np.float32)
    return array.astype(np.complex64) if array.dtype.kind == "c" else array


def separate(arrays: Mapping[str, Array]) -> tuple[dict[str, Array], dict[str, Array]]:
    """Split `ParametersWithState`, or a file's arrays, into parameters and untrained state."""
    if isinstance(arrays, ParametersWithState):
        return dict(arrays), arrays.untrained
    trained = {name: array for name, array in arrays.items() if not name.startswith(FILE_PREFIX)}
    state = {
        name.removeprefix(FILE_PREFIX): array
        for name, array in arrays.items()
        if name not in trained
    }
    return trained, state


def access_of(model: Model) -> StateAccess:
    """Return the access to a model's untrained state."""
    found = (layer.settings[SETTING] for layer in model.layers if SETTING in layer.settings)
    return next(found, NO_STATE)


def fits(name: str, value: Array, other: Array) -> bool:
    """Return whether one value of this name can stand for the other."""
    return name.endswith(SERIALIZED) or value.shape == other.shape


def reconfigured_names(access: StateAccess, stored: Mapping[str, Array]) -> list[str]:
    """Return the names of the values that a model keeps instead of loading the stored ones.

    The program has configured them differently: a mask for a longer context has another shape, and
    a table for another base is transient.
    """
    transient = access.transient()
    kept = []
    for name, current in access.read(stored).items():
        is_reconfigured = not fits(name, current, stored[name]) or (
            name in transient and not np.array_equal(current, stored[name])
        )
        if is_reconfigured:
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
        """Write the arrays into the model, except those smaller than its present values."""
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
