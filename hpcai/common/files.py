"""Atomic writing of files, and the cache folder."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path


def cache_folder() -> Path:
    """Return $HPCAI_CACHE, else $XDG_CACHE_HOME/hpcai, else ~/.cache/hpcai."""
    base = os.environ.get("HPCAI_CACHE")
    if not base:
        base = os.path.join(os.environ.get("XDG_CACHE_HOME") or "~/.cache", "hpcai")
    return Path(os.path.expanduser(base))


@contextlib.contextmanager
def atomic_write(path: Path) -> Iterator[Path]:
    """Yield an empty temporary file next to `path`, and rename it to `path` after the body.

    An error removes the file.

    The temporary name is random, since processes on other hosts or in containers may have the same
    process id. The file gets the default permissions, even if a library recreates it as private.
    Raises: OSError.
    """
    temporary = path.with_name(f".unfinished-{os.urandom(16).hex()}{path.suffix}")
    temporary.touch()
    mode = temporary.stat().st_mode
    try:
        yield temporary
        if temporary.stat().st_mode != mode:
            temporary.chmod(mode)
        temporary.replace(path)
    except BaseException:
        with contextlib.suppress(OSError):
            temporary.unlink()
        raise


def publish(finished: Path, path: Path) -> None:
    """Rename the finished result of long work to `path`.

    Call it outside of any code that cleans up after errors: `path` may have been taken while the
    work went on, which is no reason to lose the result.

    Raises: OSError, which says where the result is.
    """
    try:
        finished.replace(path)
    except OSError as error:
        raise OSError(
            error.errno,
            f"{path} cannot be written: {error.strerror}. The finished result is in {finished}; "
            "rename that folder",
        ) from None


def write_durably(path: Path, text: str) -> None:
    """Replace a file, so that a node's crash leaves the old text or the new one.

    Raises: OSError.
    """
    with atomic_write(path) as temporary, temporary.open("w") as file:
        file.write(text)
        file.flush()
        os.fsync(file.fileno())
    folder = os.open(path.parent, os.O_RDONLY)
    try:
        os.fsync(folder)
    finally:
        os.close(folder)


def make_numbered_folder(parent: Path, prefix: str) -> Path:
    """Make and return the first of PREFIX1, PREFIX2, ... that does not exist. Raises: OSError."""
    number = 1
    while True:
        folder = parent / f"{prefix}{number}"
        with contextlib.suppress(FileExistsError):  # also if another job has just made it
            folder.mkdir()
            return folder
        number += 1
