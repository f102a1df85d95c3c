"""Expands a pattern of paths as bash does.

Python's glob will not do. It takes an I/O error for an empty directory, so that a program would
start afresh over its checkpoints. And its ** follows links, which never ends if they form loops.
"""

from __future__ import annotations

import contextlib
import errno
import fnmatch
import glob
import os
import signal
import stat
import threading
from collections.abc import Iterator, Sequence
from pathlib import Path

_ABSENT = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.EACCES, errno.ENAMETOOLONG, errno.ENXIO)


@contextlib.contextmanager
def unless_absent() -> Iterator[None]:
    """Skip the rest of the block if a file is gone or not the user's.

    Files come and go while a program rotates its checkpoints. Other errors, such as a stale NFS
    handle, may be temporary and are raised: they must not look like a missing checkpoint.
    """
    try:
        yield
    except OSError as error:
        if error.errno not in _ABSENT:
            raise


@contextlib.contextmanager
def within(seconds: float) -> Iterator[None]:
    """Raise TimeoutError in a search that takes longer, as ** through a data set may.

    A signal ends the search even inside a call that waits for the file system.
    """

    def interrupt(*_: object) -> None:
        raise TimeoutError(
            f"the search for --checkpoints took over {seconds:.0f} s; let the pattern begin with "
            "the directory of the checkpoints"
        )

    # Only the main thread may set a signal handler, so other threads search without a limit.
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    handler = signal.signal(signal.SIGALRM, interrupt)
    # A process has only one such timer, so a timer of the caller is put back afterward.
    outer_timer = signal.setitimer(signal.ITIMER_REAL, seconds)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, handler)
        signal.setitimer(signal.ITIMER_REAL, *outer_timer)


def expand(pattern: str) -> Iterator[Path]:
    """Yield the paths that match; those without a wildcard at their end may not exist."""
    path = Path(pattern)
    for match in _expand(Path(path.anchor), path.parts[bool(path.anchor) :], set()):
        # As in bash, a final slash matches only directories. Path has dropped that slash.
        if not pattern.endswith("/") or match.is_dir():
            yield match


def _expand(folder: Path, parts: Sequence[str], entered: set[tuple[str, int]]) -> Iterator[Path]:
    """Yield the paths below `folder` that match the remaining `parts` of a pattern.

    `entered` has each real directory that was searched, with the number of parts left there. It
    keeps ** out of loops of links.
    """
    if not parts:
        yield folder
        return
    first, *rest = parts
    # A plain name needs no listing, which is slow in a large directory, or may be forbidden.
    if not glob.has_magic(first):
        yield from _expand(folder / first, rest, entered)
        return
    # A link may lead to the checkpoints on another file system, so follow each one, but only once.
    place = (os.path.realpath(folder), len(rest))
    if first == "**" and place in entered:
        return
    entered.add(place)
    if first == "**":
        # ** also matches no directory at all.
        yield from _expand(folder, rest, entered)
    for entry in _entries(folder):
        # As in bash, a wildcard matches no hidden name.
        if entry.name.startswith(".") and not first.startswith("."):
            continue
        path = folder / entry.name
        if first != "**":
            if fnmatch.fnmatchcase(entry.name, first):
                yield from _expand(path, rest, entered)
        elif _is_folder(path):
            # A link back to the project would make the pattern match its other runs.
            if not Path(place[0]).is_relative_to(os.path.realpath(path)):
                yield from _expand(path, parts, entered)
        # A final ** matches files too.
        elif not rest:
            yield path


def files_below(path: Path) -> Iterator[Path]:
    """Yield the path itself if it is no directory, and else all files below it.

    A checkpoint may be one file or a directory, and callers treat both alike.
    """
    if not _is_folder(path):
        yield path
        return
    for entry in _entries(path):
        # A link to a directory may form a loop, or lead out of the checkpoint.
        if not (entry.is_symlink() and _is_folder(path / entry.name)):
            yield from files_below(path / entry.name)


def _is_folder(path: Path) -> bool:
    with unless_absent():  # os.path.isdir would hide any error
        return stat.S_ISDIR(path.stat().st_mode)
    return False


def _entries(folder: Path) -> list[os.DirEntry[str]]:
    """List a directory with links last, so that ** reaches a directory by its real name first."""
    with unless_absent(), os.scandir(folder) as entries:
        return sorted(entries, key=lambda entry: (entry.is_symlink(), entry.name))
    return []
