"""WebDataset: tar files in which neighbors such as 17.jpg and 17.cls are one sample.

Each extension is a column.
"""

from __future__ import annotations

import collections
import io
import json
import re
import tarfile
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np

from hpcai.common.text import printable
from hpcai.data.loading import lazy_arrow as pa
from hpcai.data.loading import media
from hpcai.data.loading.columns import BrokenCell, FileColumn, from_npy, try_decode
from hpcai.data.loading.formats.format import (
    BLOCK_BYTES,
    FileFormat,
    FileShard,
    codec_of,
    compressed,
)
from hpcai.data.loading.storage import DataFile
from hpcai.errors import DataError

KEY = "__key__"

_MAX_PADDING = 1 << 20
"""The bytes after an archive's last member that must be zeros."""

_CELL_BYTES = 16
"""About the bytes that a member takes in memory beside its content."""

_NAME = re.compile(r"((?:.*/)?[^./][^./]*)\.([^/]+)")

_INTEGERS = (".cls", ".cls2", ".class", ".count", ".index", ".inx", ".id")
"""These have integers, or else names."""

_OBJECTS: dict[str, Any] = {".json": json.loads, ".npy": from_npy}
"""The decoders of other values. Pickles stay bytes, since reading a pickle runs its code."""


class TarSample(NamedTuple):
    """The members of a tar file that form one sample.

    Attributes:
        contents: by extension, the bytes or a BrokenCell; only of the members that were read.
        sizes: by extension, the size of every member.
        end: the offset in the archive at which the sample ends.
    """

    key: str
    contents: dict[str, Any]
    sizes: dict[str, int]
    end: int


class WebDataset(FileFormat):
    """A scan reads every header.

    The layout is the offset of each block; a compressed file is one block.
    """

    name = "WebDataset"
    suffixes = (*compressed(".tar"), ".tgz")
    streams_blocks = True

    def scan(self, shard: FileShard) -> FileShard:
        """See FileFormat."""
        (file,) = shard.files
        names = {KEY: 0}
        rows = [0]
        sizes = [0]
        offsets = [0]
        end_offset = 0
        keys = set[str]()
        integer_counts = collections.Counter[str]()
        other_counts = collections.Counter[str]()
        with self._open(file) as source:
            for sample in _samples(source, lambda name: _suffix(name) in _INTEGERS, has_end=True):
                if end_offset - offsets[-1] >= BLOCK_BYTES and not codec_of(file):
                    rows.append(0)
                    sizes.append(0)
                    offsets.append(end_offset)
                if sample.key in keys:
                    raise DataError(
                        f"{file.path}: expected the files of a sample next to each other, got "
                        f"those of {printable(sample.key)} apart; pack them with tar --sort=name"
                    )
                keys.add(sample.key)
                names.update(sample.sizes)
                for name, content in sample.contents.items():
                    number = try_decode(int, content)
                    counts = (
                        integer_counts
                        if isinstance(number, int) and abs(number) < 2**63
                        else other_counts
                    )
                    counts[name] += 1
                rows[-1] += 1
                sizes[-1] += len(sample.key) + sum(
                    size + _CELL_BYTES
                    for name, size in sample.sizes.items()
                    if self.options.wants(name)
                )
                end_offset = sample.end
        columns = tuple(_column(name, integer_counts[name], other_counts[name]) for name in names)
        return FileShard(shard.files, columns, rows, sizes, [*offsets, end_offset])

    def _open(self, file: DataFile) -> Any:
        source = self.open(file, min_request=4 * BLOCK_BYTES)
        return _DecompressingFile(source, codec) if (codec := codec_of(file)) else source

    def common(self, first: FileColumn, second: FileColumn) -> FileColumn:
        """Return a column of texts, since one shard has names where another has integers."""
        return FileColumn(first.name, "text")

    def as_nullable(self, column: FileColumn) -> FileColumn | None:
        """Return the column, unless it has numbers, which cannot be missing."""
        return None if column.kind == "numbers" else column

    def read_parts(
        self, shard: FileShard, block: int, columns: Sequence[FileColumn]
    ) -> Iterator[dict[str, Any]]:
        """See FileFormat."""
        (file,) = shard.files
        names = {column.name for column in columns}
        if codec_of(file):
            source = self._open(file)
        else:
            start, stop = shard.layout[block : block + 2]
            source = io.BytesIO(self.storage.read(file, start, stop))
        part: list[TarSample] = []
        with source:
            for sample in _samples(source, names.__contains__, has_end=False):
                if part and part[-1].end - part[0].end >= BLOCK_BYTES:
                    yield _values(columns, part)
                    part = []
                part.append(sample)
        yield _values(columns, part)


class _DecompressingFile(io.RawIOBase):
    """Decompresses a file for tarfile, which seeks backward only into the latest header."""

    def __init__(self, source: Any, codec: str):
        self._stream = pa.CompressedInputStream(source, codec)
        self._buffer = bytearray()
        self._start = 0
        self._position = 0

    def read(self, size: int = -1) -> bytes:
        """Return the next `size` bytes. The buffer keeps one tar record before the position."""
        while self._start + len(self._buffer) < self._position + size:
            piece = self._stream.read(BLOCK_BYTES)
            if not piece:
                break
            consumed = min(
                len(self._buffer), max(0, self._position - self._start - tarfile.RECORDSIZE)
            )
            del self._buffer[:consumed]
            self._start += consumed
            self._buffer += piece
        start = self._position - self._start
        content = bytes(memoryview(self._buffer)[start : start + size])
        self._position += len(content)
        return content

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        self._position = offset if whence == io.SEEK_SET else self._position + offset
        return self._position

    def close(self) -> None:
        self._stream.close()


def _samples(source: Any, reads: Callable[[str], bool], has_end: bool) -> Iterator[TarSample]:
    """Yield the samples of a tar file.

    Args:
        source: the open file.
        reads: tells whether to read the members with an extension.
        has_end: whether the source includes the archive's end marker.
    """
    key = ""
    contents: dict[str, Any] = {}
    sizes: dict[str, int] = {}
    end = 0
    with tarfile.open(fileobj=source, mode="r:") as archive:
        while (member := archive.next()) is not None:
            archive.members.clear()  # type: ignore[attr-defined]  # it would keep every header
            match = _NAME.fullmatch(member.name)
            if member.isdir() or match is None or member.name.startswith("__MACOSX"):
                continue
            if match[1] != key and sizes:
                yield TarSample(key, contents, sizes, end)
                contents = {}
                sizes = {}
            key = match[1]
            name = match[2].lower()
            if not member.isreg() or member.issparse():
                contents[name] = BrokenCell(
                    f"expected a plain file at {member.name}, got a link or a sparse file"
                )
            elif name in sizes:
                contents[name] = BrokenCell(f"expected each file once, got {member.name} twice")
            elif reads(name):
                contents[name] = source.read(member.size)
            sizes[name] = member.size
            end = archive.offset
        # tarfile silently stops at a damaged header, and after the first of two joined archives.
        source.seek(archive.offset)
        rest = source.read(_MAX_PADDING)
        has_more_data = rest.count(0) < len(rest)
        lacks_end_marker = has_end and len(rest) < tarfile.BLOCKSIZE
        if has_more_data or lacks_end_marker:
            raise ValueError(
                f"expected a header or the archive's end at byte {archive.offset:,}; the file is "
                "cut or damaged"
            )
    if sizes:
        yield TarSample(key, contents, sizes, end)


def _suffix(name: str) -> str:
    return f".{name.rpartition('.')[2]}"


def _column(name: str, integers: int, others: int) -> FileColumn:
    """Return the column of an extension.

    integers, others: how many of its members hold an integer, and how many do not.
    """
    suffix = _suffix(name)
    if suffix in _INTEGERS:
        # a few others among integers are broken samples
        has_names = others > (0 if suffix == ".class" else integers)
        if has_names:
            return FileColumn(name, "text")
        return FileColumn(name, "numbers", np.dtype(np.int64))
    if suffix in media.IMAGE_SUFFIXES:
        return FileColumn(name, "image")
    if suffix in media.SOUND_SUFFIXES:
        return FileColumn(name, "sound")
    if name == KEY or suffix in (".txt", ".text", ".transcript"):
        return FileColumn(name, "text")
    return FileColumn(name, "object" if suffix in _OBJECTS else "bytes")


def _values(columns: Sequence[FileColumn], samples: list[TarSample]) -> dict[str, Any]:
    """Return the cells of these samples by column, with their keys."""
    keys = {KEY: [sample.key for sample in samples]}
    return keys | {
        column.name: [_cell(column, sample) for sample in samples]
        for column in columns
        if column.name != KEY
    }


def _cell(column: FileColumn, sample: TarSample) -> Any:
    """Decode a sample's member. A missing one gives None, or for numbers a BrokenCell."""
    content = sample.contents.get(column.name)
    if content is None:
        if column.kind == "numbers":
            return BrokenCell(f"expected a file {sample.key}.{column.name}")
        return None
    if column.kind == "object":
        return try_decode(_OBJECTS[_suffix(column.name)], content)
    if column.kind == "numbers":
        return try_decode(int, content)
    return try_decode(bytes.decode, content) if column.kind == "text" else content
