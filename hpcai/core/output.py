"""Standard output and error that neither end nor halt a program: a terminal may be closed or stopped (Ctrl-S), a log's disk full,
its reader gone or asleep.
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
"""How long a pipe or terminal may take to have room. Until it has, what follows is lost at once."""

PIECE = 1024
"""Characters that are written at a time: a pipe that has room at all has room for as many."""


class _Unfailing:
    """A text file that takes all that is written. What the file behind it does not take is lost."""

    def __init__(self, file: Any):
        self._file = Path(os.devnull).open("w") if file is None else file  # noqa: SIM115 (None: it was closed)
        self._patience_s = WRITE_TIMEOUT_S

    def __getattr__(self, name: str) -> Any:
        return getattr(self._file, name)

    def write(self, text: str) -> int:
        """Write what can be written."""
        for start in range(0, len(text), PIECE):
            if self._has_room():
                with contextlib.suppress(OSError):
                    self._file.write(text[start : start + PIECE])
                    self._file.flush()
        return len(text)

    def flush(self) -> None:
        """Hand on what can be handed on."""
        with contextlib.suppress(OSError):
            self._file.flush()

    def _has_room(self) -> bool:
        try:
            found = bool(select.select([], [self._file], [], self._patience_s)[1])
        except (OSError, ValueError):  # it is in memory
            return True
        self._patience_s = WRITE_TIMEOUT_S if found else 0.0
        return found


@contextlib.contextmanager
def unfailing(*names: str) -> Iterator[None]:
    """Within this context `print` does not fail on these, "stdout" or "stderr".

    >>> with unfailing("stdout"):
    ...     print("said")
    said
    """
    before = {name: getattr(sys, name) for name in names}
    before = {name: file for name, file in before.items() if not isinstance(file, _Unfailing)}  # another rank's, as a thread
    for name, file in before.items():
        setattr(sys, name, _Unfailing(file))
    try:
        yield
    finally:
        for name, file in before.items():
            setattr(sys, name, file)


def flush() -> None:
    """Hand on what was printed, before a process ends at once."""
    with unfailing("stdout", "stderr"):
        sys.stdout.flush()
        sys.stderr.flush()
