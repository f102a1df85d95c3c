"""Prints the logs of a running job as they grow.

This serves --follow under both schedulers. The logs are polled, since other nodes write them.
"""

from __future__ import annotations

import os
import re
import stat
import time
from collections.abc import Sequence
from pathlib import Path

POLL_S = 1.0
"""Seconds between two reads of a followed log; the scheduler is asked at every third read."""

READ_BYTES = 1 << 20
"""A followed log is read in pieces of this size, so that a large log does not fill the memory."""


class LogPrinter:
    """Prints new lines of the tasks' logs, each after its task's number if there are several."""

    def __init__(self, logs: Sequence[Path]) -> None:
        # The bytes of each log that are printed. The order of the logs gives the tasks' numbers.
        self._offsets = dict.fromkeys(logs, 0)

    def print_new(self) -> None:
        """Print the complete lines that were added since the last call.

        An incomplete line waits, or another task's output would land in the middle of it.
        """
        for task, (log, offset) in enumerate(self._offsets.items()):
            prefix = f"[{task}] " if len(self._offsets) > 1 else ""
            self._offsets[log] = _print_new(log, offset, prefix)

    def print_for_a_while(self) -> None:
        """Print new lines until it is time to ask the scheduler again.

        The scheduler serves all users, so it is asked less often than the files are read.
        """
        for _ in range(3):
            self.print_new()
            time.sleep(POLL_S)


def status_of(log: Path) -> tuple[str, int | None]:
    """Return the newest job that writes a log, and its exit code if it has left one.

    A job notes both in a file with the suffix .status, since the scheduler does not know which job
    continues a run, and may forget or misreport a result. Without the file: ("", None).
    """
    try:
        job, _, code = log.with_suffix(".status").read_text(encoding="ascii").strip().partition(" ")
    except (OSError, ValueError):
        # ValueError: the file holds bytes that are not ASCII, so no job has written it.
        return "", None
    exit_code = int(code) if code.isdecimal() else None
    # The id becomes an argument of scontrol or qstat, so nothing else may pass for one.
    return (job if re.fullmatch(r"[0-9][\w.@;\[\]-]*", job) else ""), exit_code


def _print_new(log: Path, start: int, prefix: str) -> int:
    """Print the log's complete lines from byte `start`, and return the offset after them."""
    while new_bytes := _read(log, start):
        complete = new_bytes[: new_bytes.rfind(b"\n") + 1]
        if not complete and len(new_bytes) == READ_BYTES:  # a line that is longer than a read
            complete = new_bytes
        if complete:
            # Not splitlines(), which would also split at a progress bar's carriage returns.
            for line in complete.decode("utf-8", "replace").removesuffix("\n").split("\n"):
                print(f"{prefix}{line}", flush=True)
        start += len(complete)
        # A short read has reached the end. Another would return the same incomplete line for ever.
        if len(new_bytes) < READ_BYTES:
            break
    return start


def _read(log: Path, start: int) -> bytes:
    """Return up to READ_BYTES of the log from `start`; nothing of a directory or a pipe."""
    try:
        # A log does not exist until its job starts, so a failure only means "nothing yet".
        # O_NONBLOCK, since even opening a named pipe waits for a writer.
        handle = os.open(log, os.O_RDONLY | os.O_NONBLOCK)
    except OSError:
        return b""
    try:
        is_file = stat.S_ISREG(os.fstat(handle).st_mode)
        return os.pread(handle, READ_BYTES, start) if is_file else b""
    finally:
        os.close(handle)
