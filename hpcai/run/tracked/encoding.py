"""Trees as JSON, without their arrays' values.

The JSON names no class or function, so reading a checkpoint runs no code, unlike a pickle.

A checkpoint has only two arrays, SHARED and PARTS, so that its manifest grows with neither leaves
nor ranks. The *index* is the JSON that describes each name. A *record* is what one rank has saved
of a per-rank name. An *area* is the range of bytes in which an array's offset counts.
"""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np

from hpcai.common.xp import Array
from hpcai.run.tracked import arrays
from hpcai.run.tracked.kinds import KINDS
from hpcai.run.tracked.tree import ARRAY, PLAIN, StateNode, path_of

SHARED = "state.shared"
"""The checkpoint's array of bytes that all ranks have: arrays, and then the index."""

PARTS = "state.parts"
"""The checkpoint's array of bytes that single ranks have: sharded arrays and per-rank records."""

RECORD = "record"
"""Stands for the record of a rank, in an ArrayAddress."""

MIN_JSON_BYTES = 256
"""JSON is padded to at least this length, so that short texts all have one size (`json_bytes`)."""


class RecordLocation(NamedTuple):
    """The byte offsets in PARTS of one rank's record, which has its arrays and then their JSON.

    It is stored as that rank's row of int64 in the table of records.
    """

    start: int
    json_start: int
    stop: int


TABLE_ROW_BYTES = len(RecordLocation._fields) * np.dtype(np.int64).itemsize


class ArrayAddress(NamedTuple):
    """Where an array is stored.

    Attributes:
        area: SHARED, RECORD or PARTS. In PARTS the array is stored with its sharded axis first.
        at: the offset in bytes. In SHARED and RECORD it counts from the start of the array's name
            or record.
        shape: the shape of the full array, of which a rank may have only a part.
    """

    area: str
    at: int
    dtype: str
    shape: Sequence[int]

    @property
    def nbytes(self) -> int:
        """The bytes of the full array."""
        return math.prod(self.shape) * np.dtype(self.dtype).itemsize

    def view(self, area: Array) -> Array:
        """Return the array, given the bytes of its area."""
        return np.ndarray(self.shape, self.dtype, area[self.at : self.at + self.nbytes].data)


def encode(tree: StateNode, path: str, addresses: dict[str, ArrayAddress]) -> list[Any]:
    """Return a tree as JSON values. `addresses` says where its arrays are, by path."""
    if tree.kind == ARRAY:
        return [ARRAY, addresses[path], tree.traits]
    # Pairs, since the keys of a JSON object can only be strings.
    members = [
        [_encode_plain(key), encode(member, path_of(path, key), addresses)]
        for key, member in tree.members.items()
    ]
    return [tree.kind, _encode_plain(tree.content), members]


def decode(encoded: list[Any], content_at: Callable[[ArrayAddress], Any]) -> StateNode:
    """Return the tree of `encode`, with content_at(address) for each array.

    Libraries, dtypes and kinds are checked here, so that a checkpoint of a newer version is refused
    before anything is restored. The caller gives `content_at`, since only the caller knows where
    the bytes of each area are.

    Raises: ValueError, TypeError or LookupError.
    """
    kind, content, traits_or_members = encoded
    if kind == ARRAY:
        traits = tuple(traits_or_members)
        library_name = traits[0]
        if library_name not in arrays.LIBRARIES:
            raise ValueError(f"an array of {library_name!r}")
        address = ArrayAddress(*content)
        _checked_dtype(address.dtype)  # rejects arrays of Python objects
        return StateNode(ARRAY, content_at(address), traits=traits)
    if kind != PLAIN and kind not in KINDS:
        raise ValueError(f"a value of the kind {kind!r}")
    plain_content = _decode_plain(content)
    members = {_decode_plain(key): decode(member, content_at) for key, member in traits_or_members}
    return StateNode(kind, plain_content, members)


def json_bytes(value: Any) -> Array:
    """Return JSON as bytes.

    The writer reuses its buffer only while all sizes stay the same, and the JSON's length changes
    with every number in it. So spaces pad it to a power of two.
    """
    text = json.dumps(value, separators=(",", ":")).encode()
    power_of_two = 1 << (len(text) - 1).bit_length()
    return np.frombuffer(text.ljust(max(MIN_JSON_BYTES, power_of_two)), np.int8)


def _checked_dtype(name: str) -> np.dtype:
    """Return the dtype of this name. Refuse objects: a file's bytes would be taken for pointers."""
    dtype = np.dtype(name)
    if dtype.hasobject:
        raise ValueError(f"an array of {dtype}")
    return dtype


def _encode_plain(value: Any) -> Any:
    """Return a plain value as JSON data, with a tag for each type that JSON lacks.

    Types must come back exactly: a tuple that returned as a list could be no dict key, and a numpy
    scalar that returned as a float would round differently. A tag's value is the list of
    arguments for its function in _DECODERS.
    """
    # First, since some of numpy's scalars are also instances of float, complex or bytes.
    if isinstance(value, np.generic):
        array = np.asarray(value)
        return {"numpy": [arrays.dtype_name(array.dtype), array.tobytes().hex()]}
    if isinstance(value, list):
        return [_encode_plain(member) for member in value]
    if isinstance(value, tuple):
        return {"tuple": [_encode_plain(member) for member in value]}
    if isinstance(value, complex):
        return {"complex": [value.real, value.imag]}
    if isinstance(value, bytes):
        return {"bytes": [value.hex()]}
    return value


_DECODERS: dict[str, Callable[..., Any]] = {
    "numpy": lambda dtype, digits: np.frombuffer(bytes.fromhex(digits), _checked_dtype(dtype))[0],
    "tuple": lambda *members: tuple(map(_decode_plain, members)),
    "complex": complex,
    "bytes": bytes.fromhex,
}


def _decode_plain(value: Any) -> Any:
    """Return the value that `_encode_plain` encoded. A dict has one key, its type's tag."""
    if isinstance(value, list):
        return [_decode_plain(member) for member in value]
    if isinstance(value, dict):
        ((tag, fields),) = value.items()
        return _DECODERS[tag](*fields)
    return value
