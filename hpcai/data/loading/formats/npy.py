"""Arrays in .npy files, and tokens in .npy or plain .bin files.

Blocks are read by their offsets: unlike the pages of a memory map, they do not add up in the memory
of the process.
"""

from __future__ import annotations

import math
import re
import struct
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.lib import format as npy_format
from numpy.lib.stride_tricks import sliding_window_view

from hpcai.common.integers import ceil_div
from hpcai.common.text import counted
from hpcai.data.loading.columns import FileColumn
from hpcai.data.loading.formats.format import BLOCK_BYTES, FileFormat, FileShard, even_blocks
from hpcai.data.loading.storage import DataFile
from hpcai.errors import DataError, UsageError

TOKENS = "tokens"

_HEADER_BYTES = 1024
_MAGIC = {20240520: "<u2", 20240801: "<u4"}
"""The dtype of a token file of llm.c, by the first i32 of its header.

The third is the number of tokens.
"""

_NUMBER = re.compile(r"(?:^|[-_.])\d+(?:-of-\d+)?$|\d{3,}$")
"""The number of a shard at the end of a name.

A short number needs a separator, as x1 and x2 may be columns.
"""

_MAX_GAP_BYTES = 1 << 16
"""Ranges of a file that are nearer to each other are read in one request."""


class NpyHeader(NamedTuple):
    """An array in a file. offset: of its values."""

    shape: tuple[int, ...]
    dtype: np.dtype
    offset: int
    is_fortran: bool = False


class Npy(FileFormat):
    """Each file is a column of its name: x-001.npy and y-001.npy are columns x and y of one shard.

    The layout is the header of each file.
    """

    name = "npy"
    skips_unwanted = True
    suffixes: tuple[str, ...] = (".npy",)
    uses_arrow = False

    def shards(self, files: list[DataFile], listed: list[DataFile]) -> list[FileShard]:
        """See FileFormat."""
        groups: dict[tuple[Any, ...], list[DataFile]] = {}
        for file in files:
            column, number = _parse_name(file)
            if self.options.wants(column) and column not in self.options.unread_npy:
                groups.setdefault((file.folder, file.split, number), []).append(file)
        if not groups:
            return super().shards(files, listed)
        # Only shards follow their numbers. Models may know the columns x1, x10, x2 by position.
        position = {file: i for i, file in enumerate(listed)}
        return [
            FileShard(tuple(sorted(group, key=position.__getitem__))) for group in groups.values()
        ]

    def scan(self, shard: FileShard) -> FileShard:
        """See FileFormat."""
        headers = [self.header(file) for file in shard.files]
        counts = [header.shape[0] for header in headers]
        names = [_parse_name(file)[0] for file in shard.files]
        if len(set(counts)) > 1 or len(set(names)) < len(names):
            files = ", ".join(
                f"{file.path} with {counted(count, 'row')}"
                for file, count in zip(shard.files, counts, strict=True)
            )
            raise DataError(
                f"expected the columns of one set of samples, got {files}; name the files, or the "
                "columns"
            )
        columns = tuple(
            FileColumn(name, "numbers", header.dtype.newbyteorder("="), header.shape[1:])
            for name, header in zip(names, headers, strict=True)
        )
        width = sum(column.width for column in columns)
        rows = even_blocks(counts[0], width)
        return FileShard(shard.files, columns, rows, [count * width for count in rows], headers)

    def header(self, file: DataFile) -> NpyHeader:
        """Return a file's header.

        Raises: DataError, and ValueError if the file has another size than that states.
        """
        with self.open(file, min_request=4096) as source:
            version = npy_format.read_magic(source)
            if version == (1, 0):
                shape, is_fortran, dtype = npy_format.read_array_header_1_0(source)
            else:
                shape, is_fortran, dtype = npy_format.read_array_header_2_0(source)
            offset = source.tell()
        if dtype.hasobject or not shape:
            actual = "Python objects" if dtype.hasobject else "a single number"
            raise DataError(
                f"{file.path}: expected rows of numbers, got {actual}; save an array with a "
                "numeric dtype"
            )
        expected = offset + math.prod(shape) * dtype.itemsize
        if file.size != expected:
            advice = "; save one array in each file" if file.size > expected else ""
            raise ValueError(
                f"expected {expected:,} bytes for the shape {shape}, got {file.size:,}{advice}"
            )
        return NpyHeader(shape, dtype, offset, is_fortran)

    def read(self, shard: FileShard, block: int, columns: Sequence[FileColumn]) -> dict[str, Any]:
        """See FileFormat."""
        names = {column.name for column in columns}
        return {
            column.name: self._rows(file, header, block * shard.rows[0], shard.rows[block])
            for file, column, header in zip(shard.files, shard.columns, shard.layout, strict=True)
            if column.name in names
        }

    def _rows(self, file: DataFile, header: NpyHeader, first_row: int, count: int) -> Any:
        """Read `count` rows, starting at row `first_row`."""
        total_rows, *shape = header.shape
        row_elements = math.prod(shape)
        itemsize = header.dtype.itemsize

        def read_elements(start: int, length: int) -> bytes:
            offset = header.offset + start * itemsize
            return self.storage.read(file, offset, offset + length * itemsize)

        if not header.is_fortran:
            values = np.frombuffer(
                read_elements(first_row * row_elements, count * row_elements), header.dtype
            )
            return values.reshape(count, *shape)

        # In Fortran order the rows have one strip of the file per element of a row. Strips that lie
        # close together are read in one request.
        stride = total_rows * itemsize
        gap_bytes = (total_rows - count) * itemsize
        strips_per_read = max(1, BLOCK_BYTES // stride) if gap_bytes <= _MAX_GAP_BYTES else 1
        strips = np.empty((row_elements, count), header.dtype)
        for i in range(0, row_elements, strips_per_read):
            part = strips[i : i + strips_per_read]
            raw = read_elements(i * total_rows + first_row, (len(part) - 1) * total_rows + count)
            part[...] = np.ndarray(part.shape, header.dtype, raw, strides=(stride, itemsize))
        return np.ascontiguousarray(strips.reshape(*reversed(shape), count).T)


def _parse_name(file: DataFile) -> tuple[str, str]:
    """Return the column and the shard's number that a file's name holds.

    >>> names = ("y_.npy", "images-007.npy", "3.npy", "x1.npy")
    >>> [_parse_name(DataFile("", "", 0, "", name)) for name in names]
    [('y', ''), ('images', '007'), ('x', '3'), ('x1', '')]
    """
    stem = file.inner.rpartition("/")[2].rpartition(".")[0].strip("-_.")
    match = _NUMBER.search(stem)
    if not match:
        return stem or "x", ""
    column = stem[: match.start()].strip("-_.")
    return column or "x", match[0].strip("-_.")


class TokenFiles(Npy):
    """Each file is a row of tokens.

    A sample has context + 1 tokens, and begins at the last token of the one before.
    """

    name = "tokens"
    suffixes = (".npy", ".bin")

    def shards(self, files: list[DataFile], listed: list[DataFile]) -> list[FileShard]:
        """See FileFormat."""
        return FileFormat.shards(self, files, listed)

    def scan(self, shard: FileShard) -> FileShard:
        """See FileFormat."""
        (file,) = shard.files
        context = self.options.context
        if context is None:
            raise UsageError(
                f"{file.path}: expected the number of tokens in a sample, as in context=1024"
            )
        is_npy = file.name.lower().endswith(".npy")
        shape, dtype, offset, _ = self.header(file) if is_npy else self._plain_header(file)
        if len(shape) != 1 or dtype.kind not in "ui":
            raise DataError(
                f"{file.path}: expected one row of integers as tokens, got {dtype} of shape {shape}"
            )
        column = FileColumn(TOKENS, "numbers", dtype.newbyteorder("="), (context + 1,))
        rows = even_blocks(max(shape[0] - 1, 0) // context, column.width)
        sizes = [count * column.width for count in rows]
        return FileShard(shard.files, (column,), rows, sizes, layout=(dtype, offset))

    def _plain_header(self, file: DataFile) -> NpyHeader:
        """Describe a .bin file: by its llm.c header, else by the option `token_dtype`."""
        magic = count = 0
        if file.size >= _HEADER_BYTES:
            first_three_int32 = self.storage.read(file, 0, 12)
            magic, _version, count = struct.unpack("<3i", first_three_int32)
        if magic in _MAGIC:
            dtype = np.dtype(_MAGIC[magic])
            offset = _HEADER_BYTES
        elif self.options.token_dtype is None:
            raise UsageError(
                f"{file.path} does not say how wide its tokens are; expected token_dtype, as in "
                "token_dtype='uint16'"
            )
        else:
            dtype = np.dtype(self.options.token_dtype)
            offset = 0
            count = ceil_div(file.size, dtype.itemsize)
            # Small tokens that are read with half their width alternate with zeros.
            probe = self.storage.read(file, 0, min(file.size, 4096) // 16 * 16)
            first_tokens = np.frombuffer(probe, dtype)
            if len(first_tokens) >= 64 and first_tokens[::2].any() and not first_tokens[1::2].any():
                raise DataError(
                    f"{file.path}: expected tokens of {dtype}, but every second one is 0, so they "
                    "seem wider; give another token_dtype, or save them as .npy"
                )
        expected = offset + count * dtype.itemsize
        if file.size != expected:
            raise ValueError(
                f"expected {expected:,} bytes for {count:,} tokens of {dtype}, got {file.size:,}"
            )
        return NpyHeader((count,), dtype, offset)

    def read(self, shard: FileShard, block: int, columns: Sequence[FileColumn]) -> dict[str, Any]:
        """See FileFormat."""
        dtype, offset = shard.layout
        context = shard.columns[0].shape[0] - 1
        start = offset + block * shard.rows[0] * context * dtype.itemsize
        stop = start + (shard.rows[block] * context + 1) * dtype.itemsize
        tokens = np.frombuffer(self.storage.read(shard.files[0], start, stop), dtype)
        windows = sliding_window_view(tokens, context + 1)[::context]
        return {TOKENS: windows.copy()}
