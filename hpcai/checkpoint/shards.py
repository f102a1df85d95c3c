"""A checkpoint's shard: one safetensors file with the runs of flat arrays of a node's ranks.

The header lists the runs with their checksums, so that a reader can read and check a single run.
That list is a text in the header's metadata. A reader rebuilds the whole header from it and
compares the two, so it never parses JSON from a shard.

A run that is mostly 0 may be stored as its nonzero elements, followed by one bit for each element.
The bits have the order of compressed-tensors' format "sparse-bitmask". For the pattern 2:4 they
take as much space as indices would: 4 bits for 4 weights.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

import numpy as np
import xxhash

from hpcai.checkpoint.local import PAGE_BYTES
from hpcai.common.integers import ceil_div
from hpcai.common.xp import Array

MAX_RUN_BYTES = 1 << 26
"""No run is longer, since a reader must read a whole run to check a part of it."""

MAX_HEADER_BYTES = 1 << 26
"""The limit of a header, which takes about 160 bytes for each run."""

NO_CHECKSUM = "0" * 32
"""Stands for a checksum that is not known yet."""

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


LENGTH_BYTES = 8
_LIST_BEGINS = b'{"__metadata__":{"runs":"'
_NUMBER = "(0|[1-9][0-9]{0,15})"
_LISTED_RUN = re.compile(
    r"([a-z][a-z0-9_.]{0,149})"  # array
    f" {_NUMBER} {_NUMBER} {_NUMBER}"  # layout, start, stop
    f" ({'|'.join(_TYPES)})"  # dtype
    r" ([0-9a-f]{32})"  # checksum
    f"(?: {_NUMBER})?"  # nonzero
)
_NUMBERED = re.compile(r"(memory|residual|replica\..+)\.([0-9]+)")


class ArrayRun(NamedTuple):
    """Elements of a flat array, from `start`."""

    array: str
    start: int
    values: Array


class StoredRun(NamedTuple):
    """A run in a shard's file: the elements `start` to `stop` of an array.

    Attributes:
        at: the run's offset in the file, in bytes.
        checksum: the checksum of its bytes.
        nonzero: the number of stored elements, if the run has a bitmask; None if all are stored.
        layout: the index of the flat layout in the manifest.
    """

    array: str
    start: int
    stop: int
    dtype: str
    at: int
    checksum: str
    nonzero: int | None = None
    layout: int = 0

    @property
    def nbytes(self) -> int:
        """The run's bytes in the file."""
        size = self.stop - self.start
        if self.nonzero is None:
            return size * itemsize(self.dtype)
        return nbytes(size, itemsize(self.dtype), self.nonzero)


def checksum(content: Any) -> str:
    """Return the 128 bits of xxh3, as 32 hexadecimal digits."""
    return xxhash.xxh3_128_hexdigest(content)


def running_checksum() -> xxhash.xxh3_128:
    """Return an object whose `hexdigest` is the `checksum` of all that its `update` has got."""
    return xxhash.xxh3_128()


def itemsize(dtype: str) -> int:
    """Return the bytes of an element of this dtype."""
    _, element_bytes = _TYPES[dtype]
    return element_bytes


def name_and_copy(array: str) -> tuple[str, int | None]:
    """Split NAME.NUMBER, the name of one rank's or node's copy of an array, into these two.

    For any other array, return its name and None.

    >>> name_and_copy("replica.params.12"), name_and_copy("reducer.0.1")
    (('replica.params', 12), ('reducer.0.1', None))
    """
    numbered = _NUMBERED.fullmatch(array)
    return (numbered[1], int(numbered[2])) if numbered else (array, None)


def header(runs: Sequence[StoredRun]) -> bytes:
    """Return the header of a file that has these runs one after the other, with its length first.

    Their positions and checksums do not change its length, and it pads the file to whole pages,
    which bypass the page cache.
    """
    listed = ",".join(map(_format_run, runs))
    entries = {"__metadata__": {"runs": listed}} | tensors(runs)
    text = json.dumps(entries, separators=(",", ":")).encode()
    # Pad with spaces: to a multiple of 8 bytes, then in steps of 8 toward a whole last page.
    text += b" " * (-len(text) % 8)
    file_bytes = LENGTH_BYTES + len(text) + sum(run.nbytes for run in runs)
    page_padding = -file_bytes % PAGE_BYTES
    text += b" " * (page_padding // 8 * 8)
    return len(text).to_bytes(LENGTH_BYTES, "little") + text


def read_header(raw: bytes) -> list[StoredRun]:
    """Return the runs, with their offsets, of a file whose header is exactly these bytes.

    Raises: ValueError unless `header` has made them.
    """
    begin = LENGTH_BYTES + len(_LIST_BEGINS)
    end = raw.index(b'"', begin)
    runs = []
    for text in raw[begin:end].decode("ascii").split(","):
        fields = _LISTED_RUN.fullmatch(text)
        if fields is None:
            raise ValueError("not a run")
        array, layout, start, stop, dtype, digest, nonzero = fields.groups()
        run = StoredRun(
            array,
            int(start),
            int(stop),
            dtype,
            at=0,
            checksum=digest,
            nonzero=None if nonzero is None else int(nonzero),
            layout=int(layout),
        )
        if not has_possible_length(run):
            raise ValueError("a run of an impossible length")
        runs.append(run)
    if header(runs) != raw:
        raise ValueError("not the header of its runs")
    return with_offsets(runs, len(raw))


def has_possible_length(run: StoredRun) -> bool:
    """Return whether a writer can have made a run of this many elements and nonzero elements."""
    size = run.stop - run.start
    return 0 < size * itemsize(run.dtype) <= MAX_RUN_BYTES and (run.nonzero or 0) <= size


def with_offsets(runs: Iterable[StoredRun], at: int) -> list[StoredRun]:
    """Return the runs with their offsets if they lie one after the other from byte `at`."""
    in_file = []
    for run in runs:
        in_file.append(run._replace(at=at))
        at += run.nbytes
    return in_file


def tensors(runs: Iterable[StoredRun]) -> dict[str, Any]:
    """Return the entries of safetensors for runs that lie one after the other.

    A tensor is called ARRAY/START[@LAYOUT].
    """
    entries = {}
    for run in with_offsets(runs, 0):
        name = f"{run.array}/{run.start}"
        if run.layout:
            name += f"@{run.layout}"
        dtype, element_bytes = _TYPES[run.dtype]
        end = run.at + run.nbytes
        if run.nonzero is None:
            entries[name] = _tensor_entry(dtype, run.stop - run.start, run.at, end)
        else:
            mask_start = run.at + run.nonzero * element_bytes
            entries[f"{name}.compressed"] = _tensor_entry(dtype, run.nonzero, run.at, mask_start)
            entries[f"{name}.bitmask"] = _tensor_entry("U8", end - mask_start, mask_start, end)
    return entries


def _format_run(run: StoredRun) -> str:
    text = f"{run.array} {run.layout} {run.start} {run.stop} {run.dtype} {run.checksum}"
    return text if run.nonzero is None else f"{text} {run.nonzero}"


def _tensor_entry(dtype: str, size: int, at: int, end: int) -> dict[str, Any]:
    return {"dtype": dtype, "shape": [size], "data_offsets": [at, end]}


def nbytes(size: int, itemsize: int, count: int) -> int:
    """Return the bytes of a run with `count` nonzero elements of `size`.

    The bitmask is padded to whole elements, so that later runs are aligned.

    >>> nbytes(64, 4, 32), nbytes(65, 4, 0)
    (136, 12)
    """
    mask_elements = ceil_div(size, 8 * itemsize)
    return itemsize * (count + mask_elements)


def pack_sparse(values: Array) -> tuple[Array, int] | None:
    """Pack a numpy array as its nonzero elements and a bitmask.

    -0.0 counts as nonzero, so that all bits are restored.

    Returns: the bytes and the number of nonzero elements; None if there are too few zeros.
    """
    nonzero = values.view(f"u{values.itemsize}") != 0
    count = int(np.count_nonzero(nonzero))
    size = nbytes(values.size, values.itemsize, count)
    if size > MAX_SPARSE_FRACTION * values.nbytes:
        return None
    content = np.zeros(size, np.uint8)
    bits = np.packbits(nonzero, bitorder="little")
    value_bytes = count * values.itemsize
    content[:value_bytes] = values[nonzero].view(np.uint8)
    content[value_bytes : value_bytes + bits.size] = bits
    return content, count


def unpack_sparse(raw: bytes | memoryview, size: int, dtype: np.dtype, count: int) -> Array:
    """Return the `size` elements of a run that `pack_sparse` packed, `count` of them nonzero.

    Raises: ValueError if its bits are not those of `count` elements.
    """
    mask_bytes = np.frombuffer(raw, np.uint8, offset=count * dtype.itemsize)
    nonzero = np.unpackbits(mask_bytes, count=size, bitorder="little")
    if np.count_nonzero(nonzero) != count:
        raise ValueError
    values = np.zeros(size, dtype)
    values[nonzero.view(bool)] = np.frombuffer(raw, dtype, count)
    return values
