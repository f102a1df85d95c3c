"""Reads or memory-maps the tensors of safetensors files, so that a rank gets only its part.

The format is that of a checkpoint's shards (shards.py): the length of a JSON header, the header,
and the bytes of the tensors.
"""

from __future__ import annotations

import contextlib
import functools
import json
import re
import time
from collections.abc import Iterator
from math import prod
from pathlib import Path
from typing import NamedTuple

import numpy as np

from hpcai.checkpoint import shards
from hpcai.checkpoint.format import REQUEST_BYTES
from hpcai.checkpoint.pretrained.config import MAX_JSON_BYTES, read_object
from hpcai.checkpoint.pretrained.hub import INDEX, WEIGHTS
from hpcai.common import progress
from hpcai.common.xp import Array, bfloat16
from hpcai.errors import CheckpointError

FLOATS = {
    "F64": np.dtype(np.float64),
    "F32": np.dtype(np.float32),
    "F16": np.dtype(np.float16),
    "BF16": bfloat16,
}

FILE_NAME = re.compile(r"\w[\w.-]*\.safetensors")

SETTLED_S = 5.0
"""A file that has changed more recently may change again without getting another time stamp."""

_LENGTH_BYTES = 8
"""A file begins with the length of its header, in this many bytes."""


class StoredTensor(NamedTuple):
    """A tensor in a file. `dtype` is named as in the format, and `at` is its offset in bytes."""

    path: Path
    dtype: str
    shape: tuple[int, ...]
    at: int

    @property
    def nbytes(self) -> int:
        """The tensor's bytes in the file."""
        return prod(self.shape) * FLOATS[self.dtype].itemsize

    def mapped(self) -> Array:
        """Return the tensor, read-only. Raises: CheckpointError."""
        progress.advance()
        with self._explaining_errors():
            return np.asarray(np.memmap(self.path, FLOATS[self.dtype], "r", self.at, self.shape))

    def read(self, start: int, stop: int) -> Array:
        """Return these elements of the flat tensor, by one request. Raises: CheckpointError."""
        values = np.empty(stop - start, FLOATS[self.dtype])
        with self._explaining_errors(), self.path.open("rb") as file:
            file.seek(self.at + start * values.itemsize)
            if file.readinto(values.view(np.uint8).data) != values.nbytes:
                raise ValueError("it is cut short")
        progress.advance(values.nbytes)
        return values

    @contextlib.contextmanager
    def _explaining_errors(self) -> Iterator[None]:
        try:
            yield
        except FileNotFoundError:
            raise CheckpointError(
                f"{self.path} is missing; all nodes must see the model's folder, or HF_HOME"
            ) from None
        except (OSError, ValueError) as error:
            raise CheckpointError(f"{self.path} cannot be read: {error}") from None

    def checksum(self) -> str:
        """Return a checksum of all bytes. A process reads them once while the file stays unchanged.

        Raises: CheckpointError.
        """
        try:
            status = self.path.stat()
        except OSError as error:
            raise CheckpointError(f"{self.path} cannot be read: {error}") from None
        if time.time() - status.st_ctime < SETTLED_S:
            return _checksum(self)
        file_version = (status.st_dev, status.st_ino, status.st_mtime_ns, status.st_ctime_ns)
        return _cached_checksum(self, file_version)


def _checksum(tensor: StoredTensor) -> str:
    digest = shards.running_checksum()
    size = prod(tensor.shape)
    step = REQUEST_BYTES // FLOATS[tensor.dtype].itemsize
    for start in range(0, size, step):
        digest.update(tensor.read(start, min(start + step, size)).view(np.uint8).data)
    return digest.hexdigest()


@functools.lru_cache(maxsize=1 << 14)
def _cached_checksum(tensor: StoredTensor, file_version: tuple[int, ...]) -> str:
    """Return a tensor's checksum. `file_version` is only a part of the cache's key."""
    return _checksum(tensor)


def indexed_files(folder: Path) -> list[str]:
    """Return the names of the files in a folder's index; empty if there is no index.

    Raises: CheckpointError.
    """
    if not (folder / INDEX).is_file():
        return []
    files = read_object(folder / INDEX).get("weight_map")
    if not isinstance(files, dict) or not all(map(_is_file_name, files.values())):
        raise CheckpointError(
            f"{folder / INDEX} is damaged: expected a weight_map with names of safetensors files "
            "in its folder"
        )
    return sorted({*files.values()})


def _is_file_name(value: object) -> bool:
    return isinstance(value, str) and FILE_NAME.fullmatch(value) is not None


def stored_tensors(folder: Path) -> dict[str, StoredTensor]:
    """Return a folder's tensors by name, from the headers of its files. Raises: CheckpointError."""
    files = [WEIGHTS] if (folder / WEIGHTS).is_file() else indexed_files(folder)
    if missing := [file for file in files if not (folder / file).is_file()]:
        raise CheckpointError(
            f"{folder} lacks {missing[0]}, which {INDEX} lists; download the file again"
        )
    paths = [folder / file for file in files]
    if not paths:
        paths = sorted(path for path in folder.glob("*.safetensors") if path.is_file())
    if not paths:
        raise CheckpointError(
            f"{folder} has no safetensors file; transformers write one: "
            "model.save_pretrained(folder)"
        )
    tensors = dict[str, StoredTensor]()
    for path in paths:
        for name, tensor in _read_header(path).items():
            if name in tensors:
                raise CheckpointError(
                    f"{folder} has {name} in both {tensors[name].path.name} and {path.name}; "
                    "expected it in one file"
                )
            tensors[name] = tensor
    return tensors


def _read_header(path: Path) -> dict[str, StoredTensor]:
    """Return the tensors of one file by name. Raises: CheckpointError."""
    tensors = dict[str, StoredTensor]()
    try:
        with path.open("rb") as file:
            size = path.stat().st_size
            header_bytes = int.from_bytes(file.read(_LENGTH_BYTES), "little")
            if header_bytes > min(MAX_JSON_BYTES, size - _LENGTH_BYTES):
                raise ValueError("it has no header")
            header = json.loads(file.read(header_bytes))
        data_start = _LENGTH_BYTES + header_bytes
        for name, entry in header.items():
            if name == "__metadata__":
                continue
            offsets = entry["data_offsets"]
            shape = tuple(entry["shape"])
            dtype = entry["dtype"]
            start, stop = offsets
            are_counts = all(type(n) is int and n >= 0 for n in (start, stop, *shape))
            if not are_counts or data_start + stop > size:
                raise ValueError(f"{name} lies outside its {size:,} bytes")
            if dtype in FLOATS and stop - start != prod(shape) * FLOATS[dtype].itemsize:
                raise ValueError(f"{name} has {stop - start:,} bytes for the shape {shape}")
            tensors[name] = StoredTensor(path, dtype, shape, data_start + start)
    except OSError as error:
        raise CheckpointError(f"{path} cannot be read: {error}") from None
    except (ValueError, TypeError, KeyError, AttributeError, RecursionError) as error:
        raise CheckpointError(f"{path} is damaged: {error}; download the file again") from None
    return tensors
