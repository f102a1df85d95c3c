"""Looks into a batch of any structure: for its digest, and to keep it while a loader reads on.

A digest shows whether a resume has read the same batches again. *Contents* protect a batch from a
loader that reuses its buffers, when `run.ends_epoch` makes the feed fetch the next batch early.
"""

from __future__ import annotations

import collections
import contextlib
import dataclasses
import itertools
import os
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any

import numpy as np

from hpcai.checkpoint.shards import checksum
from hpcai.common.log import advisory
from hpcai.run.tracked import arrays
from hpcai.run.tracked.forgotten import stored_members

DIGESTED_VALUES = 64
DIGESTED_ELEMENTS = 4096
"""A digest reads so many values of a batch, and about so many elements of each array.

A sample will do: another batch differs almost everywhere.
"""

MAX_KEPT_VALUES = 100_000
"""Bounds the walk through a batch, which may be huge or refer to itself."""

Contents = list[tuple[Any, Any]]
"""Arrays, lists and dicts, each with a copy of what it holds."""


@advisory(str)
def digest_of(batch: Any) -> str:
    """Return a digest of a batch, in a time that does not depend on its size."""
    return checksum(ascii([*map(_label, _digested(batch))]).encode())


@advisory(list)
def fields_of(batch: Any) -> list[str]:
    """Return a digest of each array and string. Numbers are left out: `enumerate` adds some."""
    return [_label(value) for value in _digested(batch) if not isinstance(value, int | float)]


def _digested(batch: Any) -> Iterator[Any]:
    """A digest copies nothing, so unlike `contents_of` it can enter objects of any class."""
    return _within(batch, DIGESTED_VALUES, enters=lambda _: True)


def _label(value: Any) -> str:
    """Return what stands for a value in a digest; "" if it may differ between equal batches.

    The `repr` of an unknown object, for example, may hold its address.
    """
    cls: type = type(value)
    # The bytes of an array of objects are addresses.
    if arrays.library_of(cls) and value.dtype != object:
        # Strides along all axes sample the whole array, and only the sample leaves a GPU.
        # With very many axes the root falls to 1, which would read only the first element.
        per_axis = max(2, int(DIGESTED_ELEMENTS ** (1 / max(1, value.ndim))))
        strides = tuple(slice(None, None, 1 + length // per_axis) for length in value.shape)
        with contextlib.suppress(TypeError, RuntimeError, ValueError):  # such as a sparse tensor
            return checksum(arrays.as_bytes(arrays.host(value[strides])))
    if issubclass(cls, os.PathLike) or (cls is str and os.path.isabs(value)):
        return os.path.basename(value)  # each job may stage its files in another directory
    if cls in (str, bytes):
        return ascii(value[:DIGESTED_ELEMENTS])
    return str(value) if issubclass(cls, int | float | np.number) else ""


def contents_of(batch: Any) -> Contents:
    """Return a copy of all that a loader could overwrite in a batch.

    Of other objects only records are entered: a solver or a dataset would be too large to copy.
    """
    values = _within(batch, MAX_KEPT_VALUES, enters=_is_record)
    changeable = (x for x in values if isinstance(x, list | dict) or arrays.library_of(x.__class__))
    return [(value, _copy_of(value)) for value in changeable]


def exchange(contents: Contents) -> Contents:
    """Put the contents back where they have changed. Return what was there, to undo this call.

    It writes in place, since the program already holds these objects. The step sees its own batch,
    and the undo gives the loader back the buffers that it has filled for the next.
    """
    changed = [(value, copy) for value, copy in contents if not _holds(value, copy)]
    replaced = [(value, _copy_of(value)) for value, _ in changed]
    for value, copy in changed:
        if isinstance(value, dict):
            value.clear()
            value.update(copy)
        elif isinstance(value, list):
            value[:] = copy
        elif library := arrays.library_of(value.__class__):
            library.write(value, arrays.host(copy))
    return replaced


def _copy_of(value: Any) -> Any:
    """Copy one level only: the members of a container have their own entries in `Contents`."""
    if isinstance(value, list | dict):
        return dict(value) if isinstance(value, dict) else list(value)
    return arrays.copy_array(value, None)


def _holds(value: Any, copy: Any) -> bool:
    """Return whether a value still has the elements, or the very members, of its copy."""
    if isinstance(value, dict):
        return list(value) == list(copy) and _holds([*value.values()], [*copy.values()])
    if isinstance(value, list):
        # By identity, since `==` on members that are arrays gives no single answer.
        return [*map(id, value)] == [*map(id, copy)]
    try:
        differs = value != copy
        # Only a NaN differs from itself. Writing it back would spoil autograd's saved tensors.
        return not (differs.any() and (differs & ((value == value) | (copy == copy))).any())
    except (TypeError, RuntimeError, ValueError):  # such as a sparse tensor
        return True


def _is_record(value: Any) -> bool:
    """Return whether an object only groups fields, and so is part of the batch and safe to copy."""
    return dataclasses.is_dataclass(value) or isinstance(
        value, SimpleNamespace | collections.UserDict
    )


def _within(batch: Any, limit: int, enters: Callable[[Any], bool]) -> Iterator[Any]:
    """Yield up to `limit` values of a batch, the outer ones first.

    It runs none of their code, since a subclass's methods may read data or draw random numbers.
    """
    found = [batch]
    for value in found:  # which grows meanwhile
        yield value
        # A UserDict is entered by its attributes, so that its inner dict is found and can be kept.
        members = None if isinstance(value, collections.UserDict) else stored_members(value)
        # An array counts by its elements, so a tensor's attributes would only use up the limit.
        if members is None and enters(value) and not arrays.library_of(value.__class__):
            with contextlib.suppress(AttributeError):
                members = [object.__getattribute__(value, "__dict__")]
        found += itertools.islice(members or (), limit - len(found))
