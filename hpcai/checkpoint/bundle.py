"""Named arrays of any shapes and dtypes as one array of bytes, for a checkpoint or a broadcast.

The bytes are: the length of a header (8 bytes, little-endian), the header (JSON), and the arrays
one after the other.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from math import prod

import numpy as np

from hpcai.checkpoint.format import CheckpointReader
from hpcai.common.xp import Array
from hpcai.errors import CheckpointError

UNTRAINED = "untrained"
"""The name of the bundle that holds a model's untrained state (see nn/untrained.py)."""

_LENGTH_BYTES = 8


def pack(arrays: Mapping[str, Array]) -> Array:
    """Return the arrays as one, (n,) int8.

    >>> unpack(pack({"mask": np.array([True, False]), "calls": np.array(7)}))
    {'mask': array([ True, False]), 'calls': array(7)}
    """
    entries = [[name, array.dtype.name, array.shape] for name, array in arrays.items()]
    header = json.dumps(entries).encode()
    prefix = np.frombuffer(len(header).to_bytes(_LENGTH_BYTES, "little") + header, np.int8)
    contents = [np.ascontiguousarray(array).reshape(-1).view(np.int8) for array in arrays.values()]
    return np.concatenate([prefix, *contents])


def unpack(bundle: Array) -> dict[str, Array]:
    """Return the arrays of a bundle, as views of it.

    Raises: CheckpointError if `pack` did not make it.
    """
    start = _LENGTH_BYTES + int.from_bytes(bundle[:_LENGTH_BYTES].tobytes(), "little")
    arrays = {}
    try:
        for name, dtype, shape in json.loads(bundle[_LENGTH_BYTES:start].tobytes()):
            stop = start + prod(shape) * np.dtype(dtype).itemsize
            arrays[str(name)] = bundle[start:stop].view(dtype).reshape(shape)
            start = stop
    except (TypeError, ValueError) as error:
        raise CheckpointError(f"the checkpoint's array {UNTRAINED} is corrupt: {error}") from None
    return arrays


def untrained_of(checkpoint: CheckpointReader) -> dict[str, Array]:
    """Return the untrained state of a checkpoint's model by name; empty if it has none.

    Raises: CheckpointError.
    """
    return unpack(checkpoint.read_full(UNTRAINED, 0)) if UNTRAINED in checkpoint.dtypes else {}
