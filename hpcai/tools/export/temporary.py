"""Removes an unfinished output, which may take as much space as the model."""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
from collections.abc import Iterator
from pathlib import Path

from hpcai.common.handlers import handling


def temporary_path_for(output: Path) -> Path:
    """Return a hidden path beside the output.

    The name is random, since a job in another container may have the same process id.
    """
    return output.with_name(f".{output.name}-{os.urandom(4).hex()}")


@contextlib.contextmanager
def temporary(path: Path) -> Iterator[None]:
    """Remove a file or folder if an error ends this context, or SIGTERM ends the process in it."""

    def remove() -> None:
        shutil.rmtree(path, ignore_errors=True)
        if path.is_file():
            path.unlink()

    def remove_and_exit(number: int, frame: object) -> None:
        remove()
        signal.signal(number, signal.SIG_DFL)
        os.kill(os.getpid(), number)

    # A program's own handler stays.
    has_default_handler = signal.getsignal(signal.SIGTERM) is signal.SIG_DFL
    try:
        with handling({signal.SIGTERM: remove_and_exit} if has_default_handler else {}):
            yield
    except BaseException:
        remove()
        raise
