"""One rank's shard of a checkpoint: runs of its flat arrays, as a safetensors file that is made in memory.

The next checkpoint uses the same memory. Arrays are copied into it once, and its bytes are written to disk unchanged. Each run
has a checksum in the manifest, so that a reader can read and check a single run.

A run that is mostly 0 may be stored as its nonzero elements, followed by one bit for each element. The bits have the order of
compressed-tensors' format "sparse-bitmask". For the pattern 2:4 they take as much space as indices would: 4 bits for 4 weights.
"""

from __future__ import annotations

import itertools
import json
from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np
import xxhash

from hpcai.checkpoint.local import ALIGNED, buffer
from hpcai.core.xp import Array, copy_into

LONGEST_BYTES = 1 << 26
"""Longer runs are cut, since a reader must read a whole run to check a part of it."""

MAX_SPARSE_FRACTION = 15 / 16
"""A run is stored with a bitmask if that takes at most this fraction of its bytes."""

_TYPES = {
    "float64": ("F64", 8),
    "float32": ("F32", 4),
    "int64": ("I64", 8),
    "int32": ("I32", 4),
    "float16": ("F16", 2),
    "bfloat16": ("BF16", 2),
    "int8": ("I8", 1),
}
"""For each dtype its name in safetensors, and the bytes of an element."""


class ArrayRun(NamedTuple):
    """Elements of a flat array, from `start`."""

    array: str
    start: int
    values: Array


class StoredRun(NamedTuple):
    """A run in a shard's file: elements `start` to `stop` of an array, from byte `at` of the file, and their checksum.

    nonzero: the number of stored elements, if the run has a bitmask; None: all elements are stored.
    """

    array: str
    start: int
    stop: int
    dtype: str
    at: int
    checksum: str
    nonzero: int | None = None

    @property
    def nbytes(self) -> int:
        """The run's bytes in the file."""
        size, each = self.stop - self.start, itemsize(self.dtype)
        return size * each if self.nonzero is None else nbytes(size, each, self.nonzero)


def checksum(content: Any) -> str:
    """Return the 128 bits of xxh3, as 32 hexadecimal digits."""
    return xxhash.xxh3_128_hexdigest(content)


def itemsize(dtype: str) -> int:
    """Return the bytes of an element of this dtype."""
    return _TYPES[dtype][1]


def header(runs: list[StoredRun]) -> bytes:
    """Return the JSON at the beginning of a file that has these runs one after the other, in this order."""
    tensors, begin = {}, runs[0].at if runs else 0
    for run in runs:
        name, at, end = f"{run.array}/{run.start}", run.at - begin, run.at - begin + run.nbytes
        kind, each = _TYPES[run.dtype]
        if run.nonzero is None:
            tensors[name] = _tensor(kind, run.stop - run.start, at, end)
        else:
            bits = at + run.nonzero * each
            tensors[f"{name}.compressed"] = _tensor(kind, run.nonzero, at, bits)
            tensors[f"{name}.bitmask"] = _tensor("U8", end - bits, bits, end)
    return json.dumps(tensors, separators=(",", ":")).encode()


def _tensor(kind: str, size: int, at: int, end: int) -> dict[str, Any]:
    return {"dtype": kind, "shape": [size], "data_offsets": [at, end]}


class ShardBuffer:
    """A shard's file in memory."""

    def __init__(self) -> None:
        self._memory = np.empty(0, np.uint8)
        self._runs: list[StoredRun] = []
        self._begin = self._size = 0

    def fill(
        self,
        runs: list[ArrayRun],
        copy: Callable[[Array, Array], None] = copy_into,
        memory: Callable[[int], Array] = buffer,
        sparse: bool = False,
    ) -> None:
        """Build the file from the arrays' current values, which copy(into, values) copies.

        memory: allocates an array of at least so many bytes; called if the previous file's memory is too short. sparse: store
        runs that are mostly 0 with a bitmask; this needs numpy arrays.
        """
        runs = sorted((part for run in runs for part in _cut(run)), key=lambda run: -run.values.itemsize)  # aligns all runs
        contents = [(sparse and packed(run.values)) or (run.values, None) for run in runs]
        offsets = list(itertools.accumulate((content.nbytes for content, _ in contents), initial=0))
        at = offsets.pop()
        stored = [
            StoredRun(run.array, run.start, run.start + run.values.size, str(run.values.dtype), offset, "", count)
            for run, (_, count), offset in zip(runs, contents, offsets, strict=True)
        ]
        text = header(stored)
        text += b" " * (-len(text) % 8)
        text += b" " * (-(8 + len(text) + at) % ALIGNED // 8 * 8)  # to whole pages, which bypass the page cache
        self._begin, self._size = 8 + len(text), 8 + len(text) + at
        if self._size > self._memory.size:
            self._memory = memory(self._size)
        self._memory[: self._begin] = np.frombuffer(len(text).to_bytes(8, "little") + text, np.uint8)
        self._runs = [run._replace(at=self._begin + run.at) for run in stored]
        for (content, _), run in zip(contents, self._runs, strict=True):
            copy(self._memory[run.at : run.at + content.nbytes].view(content.dtype), content)

    def sparse(self) -> ShardBuffer:
        """Return a file of the same runs, in which runs that are mostly 0 have a bitmask."""
        shard = ShardBuffer()
        parts = [(run, self._memory[run.at : run.at + run.nbytes].view(run.dtype)) for run in self._runs]
        shard.fill([ArrayRun(run.array, run.start, values) for run, values in parts], sparse=True)
        return shard

    @property
    def content(self) -> memoryview:
        """The file's bytes."""
        return self._memory.data[: self._size]

    def describe(self) -> dict[str, Any]:
        """Return the shard's entry in the manifest: bytes, the header's length and checksum, and each run with its checksum."""
        checksums = [checksum(self.content[run.at : run.at + run.nbytes]) for run in self._runs]
        runs = [
            [*run[:5], digest, *([] if run.nonzero is None else [run.nonzero])]
            for run, digest in zip(self._runs, checksums, strict=True)
        ]
        return {"bytes": self._size, "header": [self._begin, checksum(self.content[: self._begin])], "runs": runs}


def _cut(run: ArrayRun) -> list[ArrayRun]:
    """Cut a run into runs of LONGEST_BYTES at most; none if it is empty."""
    step = max(1, LONGEST_BYTES // run.values.itemsize)
    return [ArrayRun(run.array, run.start + i, run.values[i : i + step]) for i in range(0, run.values.size, step)]


def nbytes(size: int, itemsize: int, count: int) -> int:
    """Return the bytes of a run with `count` nonzero elements of `size`. The bitmask is padded to whole elements, so that later
    runs are aligned.

    >>> nbytes(64, 4, 32), nbytes(65, 4, 0)
    (136, 12)
    """
    return itemsize * (count + -(-size // (8 * itemsize)))


def packed(values: Array) -> tuple[Array, int] | None:
    """Return a run's bytes with a bitmask, and its number of nonzero elements; None if there are too few zeros. values: a numpy
    array.

    -0.0 counts as nonzero, so that all bits are restored.
    """
    nonzero = values.view(f"u{values.itemsize}") != 0
    count = int(np.count_nonzero(nonzero))
    size = nbytes(values.size, values.itemsize, count)
    if size > MAX_SPARSE_FRACTION * values.nbytes:
        return None
    content, bits = np.zeros(size, np.uint8), np.packbits(nonzero, bitorder="little")
    kept = count * values.itemsize
    content[:kept] = values[nonzero].view(np.uint8)
    content[kept : kept + bits.size] = bits
    return content, count


def unpacked(raw: bytes, size: int, dtype: np.dtype, count: int) -> Array:
    """Return the elements of a run. Raises: ValueError if its bits are not those of `count` elements."""
    nonzero = np.unpackbits(np.frombuffer(raw, np.uint8, offset=count * dtype.itemsize), count=size, bitorder="little")
    if np.count_nonzero(nonzero) != count:
        raise ValueError
    values = np.zeros(size, dtype)
    values[nonzero.view(bool)] = np.frombuffer(raw, dtype, count)
    return values
