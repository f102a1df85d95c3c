"""An append-only file of lines.

It tolerates being moved or emptied, as by logrotate, and a disk that is full or unavailable for a
while.
"""

from __future__ import annotations

import contextlib
import os
from pathlib import Path
from typing import BinaryIO

from hpcai.common import files, log

MAX_BUFFERED_BYTES = 1 << 26
"""At most this many bytes are buffered for an unavailable disk; later lines are dropped."""


class AppendFile:
    """Buffers lines and writes them in `flush`.

    If the file cannot be written, one warning is printed, and the lines stay buffered for the next
    attempt.
    """

    def __init__(self, path: Path):
        self.path = path
        self._file: BinaryIO | None = None
        self._buffer = bytearray()
        self._warned = False
        self._closed = False

    def open(self) -> None:
        """Open the file, and create its folder if it is missing. Raises: OSError."""
        self.path.parent.mkdir(parents=True, exist_ok=True)
        files.create_successor(self.path)
        self._file = self.path.open("ab", buffering=0)

    def add(self, lines: bytes) -> None:
        """Buffer complete lines. They are dropped if the buffer is full."""
        if len(self._buffer) < MAX_BUFFERED_BYTES:
            self._buffer += lines

    def flush(self) -> None:
        """Pass as many buffered lines to the operating system as it accepts."""
        try:
            if self._file is None or not self._is_current(self._file):
                self.release()
                self.open()
            assert self._file is not None
            while self._buffer:
                written = self._file.write(self._buffer)
                del self._buffer[:written]
        except OSError as error:
            if not self._warned:
                log.warn(
                    f"{self.path} cannot be written: {error.strerror or error}; the run continues, "
                    "and its lines wait"
                )
            self._warned = True
            self.release()  # after an outage, a file server rejects old file handles

    def close(self) -> None:
        """Flush and close. May be called again."""
        if not self._closed:
            self.flush()
            self._buffer.clear()
            self.release()
        self._closed = True

    def _is_current(self, file: BinaryIO) -> bool:
        """Return whether the path still names the open file."""
        try:
            return os.path.samestat(os.fstat(file.fileno()), self.path.stat())
        except FileNotFoundError:
            return False

    def release(self) -> None:
        """Close the file until the next flush."""
        if self._file is not None:
            with contextlib.suppress(OSError):
                self._file.close()
        self._file = None
