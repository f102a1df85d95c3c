"""A file of lines that grows while a run goes on. Others may move it away or empty it meanwhile, as logrotate does, and its disk
may be full or away for a while.
"""

from __future__ import annotations

import contextlib
import os
import sys
from pathlib import Path
from typing import BinaryIO

MOST_WAITING = 1 << 26
"""The largest number of bytes that wait for a disk; later lines are dropped."""


class Appended:
    """Lines are added, and written by `flush`. If the file cannot be written, one warning is printed, and they wait for the next
    attempt.
    """

    def __init__(self, path: Path):
        self.path = path
        self._file: BinaryIO | None = None
        self._waiting = bytearray()
        self._warned = self._closed = False

    def open(self) -> None:
        """Open the file, and its folder if it has gone. Raises: OSError."""
        self.path.parent.mkdir(parents=True, exist_ok=True)
        self._file = self.path.open("ab", buffering=0)

    def add(self, lines: bytes) -> None:
        """Add whole lines."""
        if len(self._waiting) < MOST_WAITING:
            self._waiting += lines

    def flush(self) -> None:
        """Hand all waiting lines to the operating system, as many as it accepts."""
        try:
            if self._file is None or not self._is_there(self._file):
                self.let_go()
                self.open()
            assert self._file is not None
            while self._waiting:
                del self._waiting[: self._file.write(self._waiting)]
        except OSError as error:
            if not self._warned:
                said = f"{self.path} cannot be written: {error.strerror or error}; the run continues, and its lines wait"
                print(f"hpcai: warning: {said}", file=sys.stderr, flush=True)
            self._warned = True
            self.let_go()  # a file server that was away refuses what was opened before

    def close(self) -> None:
        """Flush and close. May be called again."""
        if not self._closed:
            self.flush()
            self._waiting.clear()
            self.let_go()
        self._closed = True

    def _is_there(self, file: BinaryIO) -> bool:
        """Whether the path still names the open file."""
        try:
            return os.path.samestat(os.fstat(file.fileno()), self.path.stat())
        except FileNotFoundError:
            return False

    def let_go(self) -> None:
        """Close the file until the next flush."""
        if self._file is not None:
            with contextlib.suppress(OSError):
                self._file.close()
        self._file = None
