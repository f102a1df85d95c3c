"""Mosaic's MDS: an index.json that describes the shards beside it.

A shard has its number of samples, and the offset of each sample and of the end, all u32. A sample
has the sizes of its cells of no fixed size, u32, and then its cells.
"""

from __future__ import annotations

import functools
import hashlib
import json
import math
import struct
from collections.abc import Iterable, Sequence
from itertools import pairwise
from typing import Any

import numpy as np
import xxhash

from hpcai.data.loading import media
from hpcai.data.loading.columns import BrokenCell, FileColumn, Kind, try_decode
from hpcai.data.loading.formats.format import (
    BLOCK_BYTES,
    FileFormat,
    FileShard,
    codec_of,
    compressed,
    even_blocks,
)
from hpcai.data.loading.storage import DataFile, require_within
from hpcai.errors import DataError

INDEX = "index.json"

_DTYPES = {
    8: "u1",
    9: "i1",
    16: "u2",
    17: "i2",
    18: "f2",
    32: "u4",
    33: "i4",
    34: "f4",
    64: "u8",
    65: "i8",
    66: "f8",
}
"""The dtypes of arrays, by the byte that marks them."""

_SCALARS = {np.dtype(code).name for code in _DTYPES.values()}

_KINDS: dict[str, Kind] = {"str": "text", "jpeg": "image", "png": "image"}
_KINDS |= dict.fromkeys(("json", "pil", "ndarray", "str_int", "str_float"), "object")
"""Cells of other encodings stay bytes.

Among them are pickles, since reading a pickle runs its code.
"""

_DECODERS: dict[str, Any] = {
    "str": bytes.decode,
    "json": json.loads,
    "str_int": int,
    "str_float": float,
}


class Mds(FileFormat):
    """A scan reads nothing beyond the index.

    The layout is the shard's entry there; a compressed shard is one block.

    A shard's hash is checked when the shard is read as one block, and by `verify`.
    """

    name = "MDS"
    suffixes = compressed(".mds")

    def shards(self, files: list[DataFile], listed: list[DataFile]) -> list[FileShard]:
        """See FileFormat.

        Shards keep the order of the nearest index, which the listing has checked.
        Raises: DataError.
        """
        entries: dict[str, tuple[int, Any]] = {}
        indexes = [file for file in listed if file.basename == INDEX]
        folders = dict.fromkeys(file.folder for file in files)
        for index in sorted(indexes, key=lambda file: len(file.name)):
            for position, entry in enumerate(json.loads(self.storage.read(index))["shards"]):
                for name in names_of(entry):
                    entries[index.name.removesuffix(INDEX) + name] = (position, entry)
        if stray := next((file for file in files if file.name not in entries), None):
            raise DataError(
                f"{stray.path}: expected {INDEX} beside the MDS shards; name the whole folder"
            )
        order = {folder: position for position, folder in enumerate(folders)}

        def sort_key(file: DataFile) -> tuple[int, int]:
            position_in_index, _ = entries[file.name]
            return order[file.folder], position_in_index

        return [
            FileShard((file,), layout=entries[file.name][1]) for file in sorted(files, key=sort_key)
        ]

    def scan(self, shard: FileShard) -> FileShard:
        """See FileFormat."""
        (file,) = shard.files
        entry = shard.layout
        count = entry["samples"]
        size = entry["raw_data"]["bytes"]
        expected = entry["zip_data"]["bytes"] if codec_of(file) else size
        if file.size != expected:
            actual = f"{file.size:,}" if file.size else "none"
            raise ValueError(f"expected {expected:,} bytes, as {INDEX} says, got {actual}")
        if not 0 <= count <= size // 4:  # each sample has a u32 offset
            raise ValueError(f"expected fewer samples in {size:,} bytes, got {count:,}")
        rows = [count] if codec_of(file) else even_blocks(count, size / max(count, 1))
        columns = tuple(map(_column, entry["column_names"], entry["column_encodings"]))
        layout = {
            key: entry[key]
            for key in ("column_names", "column_encodings", "column_sizes", "samples")
        }
        layout["hashes"] = entry["raw_data"].get("hashes") or {}
        if self.options.verify and len(rows) > 1:
            pieces = (
                self.storage.read(file, start, min(start + BLOCK_BYTES, size))
                for start in range(0, size, BLOCK_BYTES)
            )
            _require_hash(pieces, layout["hashes"])
        sizes = [size * part // max(count, 1) for part in rows]
        return FileShard(shard.files, columns, rows, sizes, layout)

    def read(self, shard: FileShard, block: int, columns: Sequence[FileColumn]) -> dict[str, Any]:
        """See FileFormat."""
        (file,) = shard.files
        entry = shard.layout
        count = shard.rows[block]
        first_sample = block * shard.rows[0]
        shard_bytes = None
        if len(shard.rows) == 1:
            shard_bytes = self.unpacked(file) if codec_of(file) else self.storage.read(file)
            _require_hash([shard_bytes], entry["hashes"])

        def read_range(start: int, stop: int) -> bytes:
            if shard_bytes is None:
                return self.storage.read(file, start, stop)
            require_within(start, stop, len(shard_bytes))
            return shard_bytes[start:stop]

        # A u32 with the number of samples precedes the u32 offsets; take `count` + 1 of those.
        offsets = np.frombuffer(
            read_range(4 + 4 * first_sample, 8 + 4 * (first_sample + count)), "<u4"
        ).tolist()
        content = read_range(offsets[0], offsets[-1])
        fixed_sizes = entry["column_sizes"]
        head = struct.Struct(f"<{sum(not size for size in fixed_sizes)}I")
        split = functools.partial(_cells, head, fixed_sizes)
        samples = [
            try_decode(split, content[start - offsets[0] : stop - offsets[0]])
            for start, stop in pairwise(offsets)
        ]
        values = {}
        for column in columns:
            i = entry["column_names"].index(column.name)
            cells = [sample if isinstance(sample, BrokenCell) else sample[i] for sample in samples]
            values[column.name] = self._values(entry["column_encodings"][i], cells)
        return values

    def _values(self, encoding: str, cells: list[Any]) -> Any:
        """Decode the cells of a column with this MDS encoding."""
        column = _column("", encoding)
        decode = _DECODERS.get(encoding, bytes)
        if column.kind == "numbers":
            if BrokenCell not in map(type, cells):
                numbers = np.frombuffer(b"".join(cells), column.dtype)
                return numbers.reshape(len(cells), *column.shape)
            decode = functools.partial(np.ndarray, column.shape, column.dtype)
        elif encoding == "pil":
            media.require("image", encoding)
            decode = self._image
        elif encoding.startswith("ndarray"):
            decode = functools.partial(_array, dtype=encoding.partition(":")[2])
        return [try_decode(decode, cell) for cell in cells]

    def _image(self, cell: bytes) -> Any:
        """Decode a "pil" cell: three u32 (12 bytes), then Pillow's mode, then the raw pixels."""
        width, height, mode_length = struct.unpack_from("<3I", cell)
        mode = cell[12 : 12 + mode_length].decode()
        pixels = cell[12 + mode_length :]
        return media.raw_image((width, height), mode, pixels, self.options.image_mode)


def names_of(entry: Any) -> list[str]:
    """Return the names of the plain and the compressed file of a shard in an index."""
    return [entry[form]["basename"] for form in ("raw_data", "zip_data") if entry.get(form)]


def _require_hash(pieces: Iterable[bytes], hashes: dict[str, str]) -> None:
    """Raise ValueError unless the pieces have the fastest of these hashes."""
    supported = hashes.keys() & {*hashlib.algorithms_guaranteed, *xxhash.algorithms_available}
    if not supported:
        return
    name = max(supported)  # xxh, the fastest, sorts last
    if name.startswith("xxh"):
        state = getattr(xxhash, name)()
    else:
        state = hashlib.new(name, usedforsecurity=False)
    for piece in pieces:
        state.update(piece)
    if state.hexdigest() != hashes[name]:
        raise ValueError(
            f"expected the {name} {hashes[name]}, as {INDEX} says, got {state.hexdigest()}"
        )


def _cells(head: struct.Struct, fixed_sizes: list[int | None], sample: bytes) -> list[bytes]:
    """Split a sample into its cells. `head` unpacks the sizes of those without a fixed size."""
    variable_sizes = iter(head.unpack_from(sample))
    cells = []
    offset = head.size
    for size in fixed_sizes:
        size = size or next(variable_sizes)
        cells.append(sample[offset : offset + size])
        offset += size
    if offset != len(sample):
        raise ValueError(f"expected a sample of {len(sample):,} bytes, got {offset:,}")
    return cells


def _column(name: str, encoding: str) -> FileColumn:
    """Return the column for an MDS encoding, such as "int" or "ndarray:float32:28,28"."""
    kind, *details = encoding.split(":")
    if kind == "int" or kind in _SCALARS:
        return FileColumn(name, "numbers", np.dtype("int64" if kind == "int" else kind))
    if kind == "ndarray" and len(details) == 2 and details[0] in _SCALARS:
        return FileColumn(
            name, "numbers", np.dtype(details[0]), tuple(map(int, details[1].split(",")))
        )
    return FileColumn(name, _KINDS.get(kind, "bytes"))


def _array(cell: bytes, dtype: str) -> Any:
    """Return an array that states its shape and, unless the encoding does, its dtype."""
    if not dtype:
        dtype = _DTYPES[cell[0]]
        cell = cell[1:]
    # One byte holds the number of axes, and in its low 2 bits log2 of the bytes of each extent.
    ndim = cell[0] >> 2
    extent_bytes = 1 << (cell[0] & 3)
    shape = np.frombuffer(cell, f"<u{extent_bytes}", ndim, 1).tolist()
    return (
        np.frombuffer(cell, dtype, math.prod(shape), 1 + ndim * extent_bytes).reshape(shape).copy()
    )
