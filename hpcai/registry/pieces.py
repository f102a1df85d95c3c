"""The bytes of a version, in pieces that are checked one by one: by all ranks together, and again whenever something is read.

pieces.json lists the SHA-256 of each piece of each other file. Its own SHA-256 is the version's digest, which the history has,
and a signature too. So whoever trusts one of them can check any piece alone. Hence ranks share the work whatever files there are,
and a reader gets no byte that was not checked: `Checked` compares the bytes that it returns, not those that lay there earlier.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from hpcai.checkpoint.local import Local
from hpcai.checkpoint.storage import Readable
from hpcai.comm.communicator import Communicator
from hpcai.errors import CheckpointError

FILE = "pieces.json"

PIECE_BYTES = 1 << 24
"""The length of pieces. A reader has to read and check a whole piece for a few bytes of it."""

PART_BYTES = 1 << 20
"""How much of a local file is read and hashed at a time: less than a core's cache."""

LARGEST_BYTES = 1 << 28
"""The limit of the size of pieces.json."""


class Pieces(NamedTuple):
    """The length of pieces, and for each file by name its size and the SHA-256 of each of its pieces."""

    length: int
    files: dict[str, tuple[int, list[str]]]

    def written(self) -> bytes:
        """Return the bytes of pieces.json."""
        return json.dumps({"piece_bytes": self.length, "files": self.files}).encode() + b"\n"

    def spans(self) -> Iterator[tuple[str, int]]:
        """Yield each piece as its file's name and its number there."""
        return ((file, i) for file, (_, digests) in self.files.items() for i in range(len(digests)))


def digest(raw: Any) -> str:
    """Return the SHA-256 of bytes."""
    return hashlib.sha256(raw).hexdigest()


def read(place: Readable, name: str, wanted: str) -> tuple[Pieces, int]:
    """Return the list of a version's pieces and the size of its file, whose SHA-256 has to be `wanted`.

    Raises: CheckpointError.
    """
    try:
        raw = place.read(name, FILE, 0, LARGEST_BYTES)
    except OSError as error:
        raise CheckpointError(f"{place.path(name)} is not whole: {FILE} cannot be read ({error.strerror or error})") from None
    if digest(raw) != wanted:
        raise CheckpointError(f"{place.path(name)} is not what was registered: {FILE} has changed")
    fields = json.loads(raw)
    files = {file: (size, digests) for file, (size, digests) in fields["files"].items()}
    return Pieces(fields["piece_bytes"], files), len(raw)


def require_files(place: Readable, name: str, wanted: Mapping[str, int]) -> None:
    """Raise CheckpointError if a version has not exactly these files, regular ones of these sizes. Reads no content."""
    try:
        there = place.files(name)
    except OSError as error:
        raise CheckpointError(f"{place.path(name)} cannot be read ({error.strerror or error})") from None
    for file in sorted({*there, *wanted}):
        if there.get(file) != wanted.get(file):
            said = "is missing" if file not in there else "was added" if file not in wanted else "has another size"
            said = "is no regular file" if there.get(file) == -1 else said
            raise CheckpointError(f"{place.path(name)} is not what was registered: {file} {said}")


class Checked:
    """The files of one version, in a place like any other. What is read is compared with the digests of its pieces first.

    Raises, when it is read: OSError for bytes that differ.
    """

    def __init__(self, place: Readable, pieces: Pieces):
        self.place, self.pieces = place, pieces
        self._last: tuple[Any, bytes] = (None, b"")

    def path(self, name: str) -> str:
        """Return the version's path or URL, for messages."""
        return self.place.path(name)

    def files(self, name: str) -> dict[str, int]:
        """List the version's files with their sizes in bytes, as they were registered."""
        return {file: size for file, (size, _) in self.pieces.files.items()}

    def read(self, name: str, file: str, start: int = 0, stop: int | None = None) -> bytes:
        """Return a file's bytes from start to stop (None: to its end)."""
        size, length = self.pieces.files[file][0], self.pieces.length
        stop = size if stop is None else min(stop, size)
        if start >= stop:
            return b""
        parts = [self.piece(name, file, i) for i in range(start // length, -(-stop // length))]
        first = start // length * length
        return b"".join(parts)[start - first : stop - first] if len(parts) > 1 else parts[0][start - first : stop - first]

    def compare(self, name: str, file: str, number: int) -> None:
        """Compare a piece with its digest, without keeping it. Raises: OSError if it differs."""
        start, stop = self._span(file, number)
        part = PART_BYTES if isinstance(self.place, Local) else self.pieces.length
        found = hashlib.sha256()
        for at in range(start, stop, part):
            found.update(self.place.read(name, file, at, min(at + part, stop)))
        self._require(file, number, found.hexdigest())

    def piece(self, name: str, file: str, number: int) -> bytes:
        """Return a piece, checked. The last one is kept, since a reader often wants its neighbour's bytes next."""
        if self._last[0] != (name, file, number):
            raw = self.place.read(name, file, *self._span(file, number))
            self._require(file, number, digest(raw))
            self._last = (name, file, number), raw
        return self._last[1]

    def _span(self, file: str, number: int) -> tuple[int, int]:
        start = number * self.pieces.length
        return start, min(start + self.pieces.length, self.pieces.files[file][0])

    def _require(self, file: str, number: int, found: str) -> None:
        if found != self.pieces.files[file][1][number]:
            raise OSError(f"{file} differs from what was registered, after byte {self._span(file, number)[0]:,}")


def check(place: Checked, name: str, comm: Communicator) -> None:
    """Read and compare all pieces, each on one rank. Collective. Raises: CheckpointError, on all ranks alike.

    Cost: a rank reads and hashes its share of the bytes.
    """

    def compare() -> None:
        for i, (file, number) in enumerate(place.pieces.spans()):
            if i % comm.size == comm.rank:
                try:
                    place.compare(name, file, number)
                except OSError as error:
                    raise CheckpointError(f"{place.path(name)} is not what was registered: {error}") from None

    comm.on_all(compare)
