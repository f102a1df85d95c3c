"""The check that all ranks have the same values.

Ranks compare digests, so its cost does not grow with the values or ranks.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Mapping, Set
from typing import Any, NamedTuple, Protocol

import numpy as np

from hpcai.comm.base import pickles, votes
from hpcai.common.text import short_repr
from hpcai.errors import UsageError
from hpcai.ops import foreign


class Comparers(votes.Voters, Protocol):
    """The part of a communicator that the check needs."""

    def broadcast_object(self, value: Any) -> Any:
        """As Communicator.broadcast_object."""


class ValueDigest(NamedTuple):
    """A value as ranks compare it, and as a message shows it."""

    digest: str
    shown: str


ABSENT = ValueDigest("", "nothing")

_COMPARED_BY_REPR = (bool, int, float, complex, str, bytes, range, slice, np.dtype)


def require(comm: Comparers, values: Mapping[str, Any], advice: str = "") -> None:
    """Raise UsageError on all ranks if a value differs from rank 0's. Collective."""
    if problem := difference(comm, values):
        raise UsageError(f"{problem}; {advice}" if advice else problem)


def difference(comm: Comparers, values: Mapping[str, Any]) -> str:
    """Describe the first difference between rank 0 and another rank. Collective.

    Returns: the same text on all ranks, about the lowest rank that differs; empty if none does.
    """
    try:
        local = {name: _digest_of(name, value) for name, value in values.items()}
        problem = ""
    except UsageError as error:
        local = {}
        problem = str(error)
    on_root = comm.broadcast_object(local)
    return votes.first(comm, problem or _first_difference(on_root, local, comm.rank)) or ""


def _first_difference(
    on_root: dict[str, ValueDigest], local: dict[str, ValueDigest], rank: int
) -> str:
    """Describe the first value that differs from rank 0's; empty if none does."""
    for name in on_root | local:
        expected = on_root.get(name, ABSENT)
        got = local.get(name, ABSENT)
        if expected.digest == got.digest:
            continue
        if expected.shown == got.shown:
            return (
                f"{name}: expected the same on all ranks, got {expected.shown} with other contents "
                f"on rank {rank} than on rank 0"
            )
        return (
            f"{name}: expected the same on all ranks, got {expected.shown} on rank 0 and "
            f"{got.shown} on rank {rank}"
        )
    return ""


def _digest_of(name: str, value: Any) -> ValueDigest:
    """Return a value's digest and its text. Raises: UsageError if it cannot be compared."""
    try:
        digest = _hash(_canonical(value).encode(errors="backslashreplace"))
    except (TypeError, RecursionError, UsageError) as error:
        raise UsageError(
            f"{name}: expected a value that ranks can compare, got {type(value).__name__}: {error}"
        ) from None
    if _is_array(value):
        return ValueDigest(digest, f"an array {tuple(value.shape)} of {value.dtype}")
    return ValueDigest(digest, short_repr(value))


def _canonical(value: Any) -> str:
    """Return a text that is equal for equal values, whatever the order of their dicts and sets."""
    if isinstance(value, (np.number, np.bool_, np.str_)):
        return repr(value.item())
    if value is None or isinstance(value, _COMPARED_BY_REPR):
        return repr(value)
    if isinstance(value, os.PathLike):
        return repr(os.fspath(value))
    if isinstance(value, Mapping):
        items = [(_canonical(key), _canonical(member)) for key, member in value.items()]
        return f"dict{sorted(items)}"
    if isinstance(value, Set):
        return f"set{sorted(map(_canonical, value))}"
    if isinstance(value, (list, tuple)):
        return f"[{', '.join(map(_canonical, value))}]"
    if hasattr(value, "recordmask"):  # a masked array, whose hidden values do not count
        return f"masked{_canonical([value.filled(0), np.ma.getmaskarray(value)])}"
    if _is_array(value):
        return _canonical_array(value)
    return _hash(pickles.pickled(value, "require_same"))


def _is_array(value: Any) -> bool:
    return (
        hasattr(type(value), "__dlpack__") and hasattr(value, "shape") and hasattr(value, "dtype")
    )


def _canonical_array(value: Any) -> str:
    """Return a text with an array's shape, its dtype and the hash of its elements."""
    if foreign.is_torch(value):
        value = foreign.Borrowed(value, writable=False).view
    array = foreign.as_numpy(value)
    if array.dtype.hasobject:
        return _canonical(array.tolist())
    contents = np.ascontiguousarray(array).reshape(-1).view(np.uint8)
    return f"array({array.shape}, {array.dtype}, {_hash(contents.data)})"


def _hash(contents: bytes | memoryview) -> str:
    return hashlib.sha256(contents).hexdigest()[:32]
