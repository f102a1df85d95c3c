"""Keeps the results of tokenizing in a folder, where a requeued job finds them.

A file's name is a digest of all that its tokens depend on. It holds a record for each finished
chunk, in order, and is valid up to the first record that fails its checksum. So a writer may be
killed at any time. Two jobs need no lock, since they write the same bytes to the same places.
"""

from __future__ import annotations

import contextlib
import importlib
import os
import struct
import sys
from pathlib import Path

from hpcai.common import log, progress
from hpcai.common.version import __version__
from hpcai.data import safe_files
from hpcai.data.fingerprint import digest_of
from hpcai.data.language.text import TokenizingPlan
from hpcai.errors import DataError

_PATTERN = "[0-9a-f]" * 32 + ".tokens"

_HEADER = struct.Struct("<Q16s")
"""The length and the checksum of a chunk's result, which follows."""


class TokenStore:
    """A folder of tokenized files, which the first write creates."""

    def __init__(self, folder: Path):
        self._folder = folder
        self._files: list[StoredChunks] = []

    def file_for(self, plan: TokenizingPlan) -> StoredChunks:
        """Return the file for a plan's results, which need not exist."""
        self._files.append(StoredChunks(self._folder / f"{_digest(plan)}.tokens"))
        return self._files[-1]

    def remove_created(self) -> None:
        """Remove the files and folders that this object has created."""
        for file in reversed(self._files):
            file.remove_created()

    def remove_unused(self) -> None:
        """Remove the files of other data or settings, if this object was asked for any file."""
        if used := {file.path for file in self._files}:
            with contextlib.suppress(OSError):
                for path in set(self._folder.glob(_PATTERN)) - used:
                    path.unlink()


class StoredChunks:
    """The file with the results of a plan's first chunks. Call `read` once, and then `append`."""

    def __init__(self, path: Path):
        self.path = path
        self._valid_bytes = 0
        self._created: list[Path] = []
        self._has_failed = False

    def read(self, count: int) -> list[bytes]:
        """Return up to `count` results: those before the first missing or damaged one."""
        results: list[bytes] = []
        with (
            contextlib.suppress(DataError, OSError, struct.error),
            safe_files.open_regular(self.path) as file,
        ):
            size = os.fstat(file.fileno()).st_size
            while len(results) < count:
                length, checksum = _HEADER.unpack(file.read(_HEADER.size))
                if length > size:
                    break
                result = file.read(length)
                if len(result) != length or checksum != self._checksum(result):
                    break
                results.append(result)
                self._valid_bytes += _HEADER.size + length
        return results

    def append(self, results: list[bytes]) -> None:
        """Write the next results. If that fails, warn, and write no more."""
        if self._has_failed:
            return
        try:
            with open(self._open_for_writing(), "wb", buffering=1 << 22) as file:
                file.seek(self._valid_bytes)
                for result in results:
                    file.write(_HEADER.pack(len(result), self._checksum(result)) + result)
                    self._valid_bytes += _HEADER.size + len(result)
        except OSError as error:
            self._has_failed = True
            self.remove_created()  # on a full disk, checkpoints need the room more
            log.warn(
                f"the tokens cannot be stored in {self.path.parent} ({error.strerror}), so a "
                "restarted job will tokenize again; make that folder writable, or free some space"
            )

    def remove_created(self) -> None:
        """Remove the file and its empty folders, as far as this object has created them."""
        for path in self._created:
            with contextlib.suppress(OSError):
                if path == self.path:
                    path.unlink()
                else:
                    path.rmdir()

    def _open_for_writing(self) -> int:
        """Return the file's descriptor. Only its owner may read it, as it reveals the data."""
        if not self._valid_bytes:
            paths = (self.path, *self.path.parents)
            self._created = [path for path in paths if not os.path.lexists(path)]
            self.path.parent.mkdir(parents=True, exist_ok=True)
        return os.open(self.path, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW | os.O_NONBLOCK, 0o600)

    def _checksum(self, result: bytes) -> bytes:
        """Return the checksum of the next record, which holds only at this place of this file."""
        return digest_of(f"{self.path.name} {self._valid_bytes}".encode(), result)


def _digest(plan: TokenizingPlan) -> str:
    """Return a digest of a plan's text, tokenizer and settings, and of the software's versions.

    Paths do not count: a resumed run takes its own copies of the tokenizer and the template.
    """
    settings = [plan.settings, __version__, sys.version_info[:2], sys.byteorder]
    for library in ("tokenizers", "jinja2"):
        with contextlib.suppress(ImportError):
            settings.append(importlib.import_module(library).__version__)
    if recipe := plan.tokens.recipe:
        settings.append(recipe._replace(source=digest_of(recipe.source), path=""))
    # The code counts too, since a checkout changes without a new version.
    code = [module.read_bytes() for module in sorted(Path(__file__).parent.glob("*.py"))]
    digest = digest_of(ascii(settings).encode(), *code)
    for chunk in plan.chunks:
        progress.advance()
        digest = digest_of(digest, chunk.content.data)
    return digest.hex()
