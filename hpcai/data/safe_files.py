"""Opens data files safely: only regular files, and with limits on decompression."""

from __future__ import annotations

import importlib
import io
import os
import stat
import zipfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, BinaryIO, cast

from hpcai.common import progress
from hpcai.common.memory import available
from hpcai.common.text import printable
from hpcai.errors import DataError

MAX_EXPANSION = 200
"""A compressed file may expand to this many times its size, or to FREE_BYTES if that is more."""

FREE_BYTES = 16 << 20

_MAGIC_NUMBERS = {
    b"\x1f\x8b\x08": "gz",
    **{
        b"BZh%d%b" % (level, block): "bz2"
        for level in range(1, 10)
        for block in (b"1AY&SY", b"\x17rE8P\x90")
    },
    b"\xfd7zXZ\0": "xz",
    b"PK\x03\x04": "zip",
    b"PK\x05\x06": "zip",
    b"\x28\xb5\x2f\xfd": "zstd",
    b"7z\xbc\xaf\x27\x1c": "7z",
    b"Rar!\x1a\x07": "rar",
    b"%PDF-": "PDF",
    b"\x93NUMPY": "npy",
    b"PAR1\x15": "Parquet",
    b"\x89HDF\r\n": "HDF5",
    b"\x89PNG\r\n": "PNG",
    b"\xff\xd8\xff": "JPEG",
    b"\xd0\xcf\x11\xe0": "Excel or Word",
    b"\x7fELF": "program",
    b"SQLite format 3\0": "SQLite",
    b"\xff\xfe\0\0": "UTF-32",
    b"\0\0\xfe\xff": "UTF-32",
    b"\xff\xfe": "UTF-16",
    b"\xfe\xff": "UTF-16",
}
_READERS = {"gz": "gzip", "bz2": "bz2", "xz": "lzma"}
"""The module that reads each compression format. A build of Python may lack some."""

_FILE_TYPES = {stat.S_IFDIR: "a folder", stat.S_IFIFO: "a FIFO", stat.S_IFSOCK: "a socket"}


def open_regular(path: Path) -> BinaryIO:
    """Open a regular file; refuse anything else, such as a FIFO, without waiting for it.

    Raises: DataError.
    """
    try:
        _require_regular(path, os.stat(path).st_mode)
        descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
        try:
            status = os.fstat(descriptor)
            _require_regular(path, status.st_mode)
        except DataError:
            os.close(descriptor)
            raise
        buffer_size = max(status.st_blksize, io.DEFAULT_BUFFER_SIZE)
        return io.BufferedReader(_ReportingFile(descriptor), buffer_size)
    except (OSError, ValueError) as error:  # ValueError: a null character in the name
        reason = getattr(error, "strerror", None) or error
        raise DataError(f"{str(path)!r} cannot be opened: {reason}") from None


class _ReportingFile(io.FileIO):
    """A file whose reads count as progress."""

    def readinto(self, buffer: Any) -> int:
        count = super().readinto(buffer) or 0
        progress.advance(count)
        return count


def _require_regular(path: Path, mode: int) -> None:
    if not stat.S_ISREG(mode):
        file_type = _FILE_TYPES.get(stat.S_IFMT(mode), "a device")
        raise DataError(f"{path} is {file_type}; expected a regular file")


@contextmanager
def opened(path: Path) -> Iterator[BinaryIO]:
    """Yield the content of a file as a stream, to be read once.

    Decompress gz, bz2, xz, and a zip archive of one file.

    The first bytes decide the format, not the file's name. Decompressed content is limited to
    MAX_EXPANSION times the compressed size, and to the available memory.

    Raises: DataError, also from reads within the `with`, for a file that is not regular, damaged,
        truncated, encrypted or beyond the limits.
    """
    with open_regular(path) as file:
        try:
            kind = kind_of(file.read(16))
            file.seek(0)
            if kind == "zip":
                content, begin = _open_only_member(path, file)
                yield bounded(path, file, content, begin)
            elif kind in _READERS:
                yield bounded(path, file, _open_compressed(path, file, kind))
            else:
                yield file
        except MemoryError:
            raise DataError(
                f"{path} does not fit into memory, of which {available():,} bytes are available"
            ) from None
        except OSError as error:
            raise DataError(f"{path} cannot be read: {error.strerror or error}") from None


def read_bytes(path: Path, max_bytes: int | None = None) -> bytes:
    """Return the entire content of a file, decompressed.

    max_bytes: the limit; by default half of the available memory.

    Raises: DataError, as `opened` does, and for longer content.
    """
    limit = "what was expected"
    if max_bytes is None:
        max_bytes = available() // 2
        limit = "the available memory"
    parts = []
    size = 0
    with opened(path) as content:
        while part := content.read(1 << 20):
            size += len(part)
            if size > max_bytes:
                raise DataError(f"{path} holds more than {max_bytes:,} bytes, which is {limit}")
            parts.append(part)
    return b"".join(parts)


def kind_of(first: bytes) -> str:
    """Return the format of a file by its first 16 bytes; empty if they are unknown.

    >>> kind_of(b"%PDF-1.7"), kind_of(b"a,b,c")
    ('PDF', '')
    """
    return next((kind for begin, kind in _MAGIC_NUMBERS.items() if first.startswith(begin)), "")


def _open_compressed(path: Path, file: BinaryIO, kind: str) -> BinaryIO:
    try:
        return cast(BinaryIO, importlib.import_module(_READERS[kind]).open(file))
    except ImportError:
        raise DataError(
            f"{path} is {kind}, which this Python was built without; decompress it first"
        ) from None


def _open_only_member(path: Path, file: BinaryIO) -> tuple[BinaryIO, int]:
    """Return the only file of a zip archive, and the byte at which it begins.

    Metadata that macOS adds does not count.
    """
    with reporting_damage(path):
        archive = zipfile.ZipFile(file)
        members = [
            member
            for member in archive.infolist()
            if not member.is_dir() and not _is_macos_metadata(member.filename)
        ]
        if len(members) != 1:
            names = ", ".join(repr(member.filename) for member in members[:3])
            examples = f" ({names}, ...)" if names else ""
            raise DataError(f"{path} holds {len(members)} files{examples}; expected one")
        (member,) = members
        where = f"{path}: {member.filename!r} in it"
        content = open_member(where, archive, member, "extract it and give the file itself")
        return content, member.header_offset


def open_member(where: str, archive: zipfile.ZipFile, member: zipfile.ZipInfo, advice: str) -> Any:
    """Open a file in a zip archive. Raises: DataError, which ends with the advice."""
    if member.flag_bits & 1:  # the flag of encryption
        raise DataError(f"{where} is encrypted; {advice}")
    try:
        return archive.open(member)
    except RuntimeError as error:  # also if this Python lacks the method
        raise DataError(f"{where} is compressed in an unknown way ({error}); {advice}") from None


def _is_macos_metadata(name: str) -> bool:
    parts = name.split("/")
    return parts[0] == "__MACOSX" or parts[-1] == ".DS_Store"


@contextmanager
def reporting_damage(path: Path | str) -> Iterator[None]:
    """Turn errors within the `with` into DataError.

    For damaged data, decompressors raise almost any exception, including struct.error, ValueError
    and UnicodeDecodeError. A library's deprecation, which `python -W error` raises, is no damage.
    """
    try:
        yield
    except (DataError, MemoryError, DeprecationWarning, FutureWarning):
        raise
    except Exception as error:
        reason = printable(" ".join(str(error).split())[:100]) or type(error).__name__
        raise DataError(f"{path} is damaged or truncated ({reason}); get the file again") from None


def bounded(path: Path, file: BinaryIO, content: BinaryIO, begin: int = 0) -> BinaryIO:
    """Return a reader of `content` with the limits of `opened`.

    content: the decompressed bytes of `file` from byte `begin`.
    """
    return cast(BinaryIO, io.BufferedReader(_BoundedStream(path, file, content, begin), 1 << 16))


class _BoundedStream(io.RawIOBase):
    """A decompressed stream that raises DataError once it has expanded too much."""

    def __init__(self, path: Path, file: BinaryIO, content: BinaryIO, begin: int):
        self.path = path
        self.file = file
        self.content = content
        self.begin = begin
        self.size = 0
        self.max_bytes = available()

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: bytearray) -> int:  # type: ignore[override]
        """Read decompressed bytes, and return their number. Raises: DataError beyond the limits."""
        with reporting_damage(self.path):
            part = self.content.read(len(buffer))
        self.size += len(part)
        if self.size > self.max_bytes:
            raise DataError(
                f"{self.path} expands to more than {self.max_bytes:,} bytes, the available memory; "
                "take a part of it, or more memory"
            )
        compressed = max(1, self.file.tell() - self.begin)
        if self.size > max(FREE_BYTES, MAX_EXPANSION * compressed):
            raise DataError(
                f"{self.path} expands to more than {MAX_EXPANSION} times its size ({self.size:,} "
                f"bytes from {compressed:,} so far); if that is right, decompress it and give the "
                "file itself"
            )
        buffer[: len(part)] = part
        return len(part)


def expand_user(path: Path) -> Path:
    """Return the path with ~ replaced by the home folder.

    Raises: DataError if there is no such user.
    """
    try:
        return path.expanduser()
    except RuntimeError:
        raise DataError(
            f"{path}: there is no user {path.parts[0][1:]}; write ./{path} if the file is called so"
        ) from None


def first_existing(paths: Sequence[Path]) -> Path | None:
    """Return the first of these paths that exists; None if none does.

    Raises: DataError if a path cannot be examined.
    """
    for path in paths:
        try:
            path.stat()
            return path
        except (FileNotFoundError, NotADirectoryError):
            continue
        except (OSError, ValueError) as error:  # ValueError: a null character in the name
            reason = getattr(error, "strerror", None) or error
            raise DataError(f"{str(path)!r} cannot be looked at: {reason}") from None
    return None
