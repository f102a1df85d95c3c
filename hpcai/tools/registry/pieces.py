"""Checks a version's bytes piece by piece: once by all ranks together, and again at every read.

pieces.json lists the SHA-256 of each piece of all other files. Its own SHA-256 is the version's
digest, which the history and the signature contain. So trust in either is enough to check any
single piece. Ranks can therefore divide the work regardless of file sizes, and a reader gets only
checked bytes: `CheckedFiles` hashes the very bytes that it returns, so it also detects a file that
changed after the first check.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from hpcai.checkpoint.format import DamagedFile
from hpcai.checkpoint.local import LocalStore
from hpcai.checkpoint.storage import Readable
from hpcai.comm import READING, Communicator, WorkGroup
from hpcai.common.integers import ceil_div
from hpcai.errors import CheckpointError

FILE = "pieces.json"

PIECE_BYTES = 1 << 24
"""The length of a piece. A reader must read and check a whole piece even for a few bytes."""

CHUNK_BYTES = 1 << 20
"""Bytes of a local file that are read and hashed at a time: less than a core's cache."""

MAX_FILE_BYTES = 1 << 28
"""The limit of the size of pieces.json."""


class Pieces(NamedTuple):
    """The content of pieces.json.

    Attributes:
        length: of a piece, in bytes.
        files: for each file by name, its size and the SHA-256 of each of its pieces.
    """

    length: int
    files: dict[str, tuple[int, list[str]]]

    def to_bytes(self) -> bytes:
        """Return the bytes of pieces.json."""
        return json.dumps({"piece_bytes": self.length, "files": self.files}).encode() + b"\n"

    def spans(self) -> Iterator[tuple[str, int]]:
        """Yield the file name and the index of each piece."""
        return ((file, i) for file, (_, digests) in self.files.items() for i in range(len(digests)))


def digest(raw: Any) -> str:
    """Return the SHA-256 of bytes."""
    return hashlib.sha256(raw).hexdigest()


def read(store: Readable, name: str, expected_digest: str) -> tuple[Pieces, int]:
    """Return a version's pieces and the size of pieces.json, after checking that file's SHA-256.

    Raises: CheckpointError.
    """
    try:
        raw = store.read(name, FILE, 0, MAX_FILE_BYTES)
    except OSError as error:
        raise CheckpointError(
            f"{store.path(name)} is incomplete: {FILE} cannot be read ({error.strerror or error})"
        ) from None
    if digest(raw) != expected_digest:
        raise CheckpointError(f"{store.path(name)} is not what was registered: {FILE} has changed")
    fields = json.loads(raw)
    files = {file: (size, digests) for file, (size, digests) in fields["files"].items()}
    return Pieces(fields["piece_bytes"], files), len(raw)


def require_files(store: Readable, name: str, expected: Mapping[str, int]) -> None:
    """Raise CheckpointError unless a version has exactly the expected regular files and sizes.

    Reads no content.
    """
    try:
        actual = store.files(name)
    except OSError as error:
        raise CheckpointError(
            f"{store.path(name)} cannot be read ({error.strerror or error})"
        ) from None
    for file in sorted({*actual, *expected}):
        if actual.get(file) == expected.get(file):
            continue
        if file not in actual:
            problem = "is missing"
        elif actual[file] == -1:  # the size that a store lists for anything else
            problem = "is not a regular file"
        elif file not in expected:
            problem = "was added"
        else:
            problem = "has another size"
        raise CheckpointError(f"{store.path(name)} is not what was registered: {file} {problem}")


class CheckedFiles:
    """A readable store of one version's files, which checks each piece before returning any of it.

    Raises: OSError from a read, if the bytes differ.
    """

    def __init__(self, store: Readable, pieces: Pieces):
        self.store = store
        self.pieces = pieces
        self._cached: tuple[Any, bytes] = (None, b"")  # the key and the bytes of the last piece

    def path(self, name: str) -> str:
        """Return the version's path or URL, for messages."""
        return self.store.path(name)

    def files(self, name: str) -> dict[str, int]:
        """List the version's files with their sizes in bytes, as they were registered."""
        return {file: size for file, (size, _) in self.pieces.files.items()}

    def read(self, name: str, file: str, start: int = 0, stop: int | None = None) -> bytes:
        """Return a file's bytes from start to stop (None: to its end)."""
        size, _ = self.pieces.files[file]
        piece_bytes = self.pieces.length
        stop = size if stop is None else min(stop, size)
        if start >= stop:
            return b""
        first_piece = start // piece_bytes
        parts = [self.piece(name, file, i) for i in range(first_piece, ceil_div(stop, piece_bytes))]
        joined = b"".join(parts) if len(parts) > 1 else parts[0]
        first_piece_offset = first_piece * piece_bytes
        return joined[start - first_piece_offset : stop - first_piece_offset]

    def compare(self, name: str, file: str, number: int) -> None:
        """Compare a piece with its digest, without keeping it. Raises: OSError if it differs."""
        start, stop = self._span(file, number)
        chunk_bytes = CHUNK_BYTES if isinstance(self.store, LocalStore) else self.pieces.length
        piece_hash = hashlib.sha256()
        for offset in range(start, stop, chunk_bytes):
            piece_hash.update(self.store.read(name, file, offset, min(offset + chunk_bytes, stop)))
        self._require_digest(file, number, piece_hash.hexdigest())

    def piece(self, name: str, file: str, number: int) -> bytes:
        """Return a checked piece.

        The last piece is cached, since the next read often needs adjacent bytes.
        """
        key = (name, file, number)
        cached_key, raw = self._cached
        if cached_key != key:
            raw = self.store.read(name, file, *self._span(file, number))
            self._require_digest(file, number, digest(raw))
            self._cached = (key, raw)
        return raw

    def _span(self, file: str, number: int) -> tuple[int, int]:
        size, _ = self.pieces.files[file]
        start = number * self.pieces.length
        return start, min(start + self.pieces.length, size)

    def _require_digest(self, file: str, number: int, actual: str) -> None:
        _, digests = self.pieces.files[file]
        if actual != digests[number]:
            start, _ = self._span(file, number)
            raise DamagedFile(f"{file} differs from what was registered, after byte {start:,}")


def check(files: CheckedFiles, name: str, comm: Communicator) -> None:
    """Read and compare all pieces, each on one rank. Collective.

    Raises: the same CheckpointError on all ranks.
    Cost: each rank reads and hashes 1/size of the bytes.
    """

    def compare() -> None:
        """Check this rank's pieces, dealt round-robin. Raises: CheckpointError if one differs."""
        for i, (file, number) in enumerate(files.pieces.spans()):
            if i % comm.size == comm.rank:
                try:
                    files.compare(name, file, number)
                except OSError as error:
                    raise CheckpointError(
                        f"{files.path(name)} is not what was registered: {error}"
                    ) from None

    WorkGroup(comm).on_all(compare, READING)
