"""Standard output and error that never end or block a program.

A terminal may be closed or stopped (Ctrl-S), a log's disk may be full, and a pipe's reader may be
gone or asleep.
"""

from __future__ import annotations

import contextlib
import os
import select
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

WRITE_TIMEOUT_S = 5.0
"""How long a write waits for a pipe or terminal.

After a timeout, writes are dropped without waiting, until the file is writable again.
"""

MAX_WRITE_CHARS = 1024
"""Characters in one write: a writable pipe accepts this many without blocking."""


class _Unfailing:
    """A text file whose writes never fail. Text that the wrapped file does not accept is lost."""

    def __init__(self, file: Any):
        if file is None:  # the stream was closed when Python started
            file = Path(os.devnull).open("w")  # noqa: SIM115
        self._file = file
        self._is_standard = self._file is sys.__stdout__ or self._file is sys.__stderr__
        self._timeout_s = WRITE_TIMEOUT_S

    def __getattr__(self, name: str) -> Any:
        return getattr(self._file, name)

    def write(self, text: str) -> int:
        """Write as much of the text as the file accepts."""
        for start in range(0, len(text), MAX_WRITE_CHARS):
            if self._is_writable():
                with contextlib.suppress(OSError):
                    self._write_piece(text[start : start + MAX_WRITE_CHARS])
        return len(text)

    def _write_piece(self, piece: str) -> None:
        """Write a piece that is short enough not to block, and leave nothing of it in a buffer."""
        file = self._file
        if self._is_standard:
            # Bypass the buffer: if Python cannot flush it at exit, the exit code becomes 120.
            file.flush()
            os.write(file.fileno(), piece.encode(file.encoding, file.errors or "strict"))
        else:
            file.write(piece)
            file.flush()

    def flush(self) -> None:
        """Flush the file, and ignore errors."""
        with contextlib.suppress(OSError):
            self._file.flush()

    def _is_writable(self) -> bool:
        """Wait until the file accepts a write; after a timeout, later calls only poll."""
        try:
            _, ready, _ = select.select([], [self._file], [], self._timeout_s)
        except (OSError, ValueError):  # a file in memory
            return True
        self._timeout_s = WRITE_TIMEOUT_S if ready else 0.0
        return bool(ready)


@contextlib.contextmanager
def ignoring_write_errors(*names: str) -> Iterator[None]:
    """Keep `print` from failing within this context. `names` are "stdout", "stderr" or both.

    >>> with ignoring_write_errors("stdout"):
    ...     print("hello")
    hello
    """
    originals = {}
    for name in names:
        file = getattr(sys, name)
        if not isinstance(file, _Unfailing):  # a rank in another thread may have wrapped it
            originals[name] = file
    for name, file in originals.items():
        setattr(sys, name, _Unfailing(file))
    try:
        yield
    finally:
        for name, file in originals.items():
            setattr(sys, name, file)


def write_stderr(text: str) -> None:
    """Write as much of the text as stderr accepts.

    Unlike `ignoring_write_errors` it leaves sys.stderr alone, so any thread may call it.
    """
    stderr: Any = sys.stderr
    if stderr is None:
        return
    if not isinstance(stderr, _Unfailing):
        stderr = _Unfailing(stderr)
    stderr.write(text)


def flush() -> None:
    """Flush stdout and stderr, before a process exits without cleanup."""
    with ignoring_write_errors("stdout", "stderr"):
        sys.stdout.flush()
        sys.stderr.flush()
