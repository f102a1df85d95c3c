"""Checkpoints in a folder, on this machine or on a file system that nodes share.

Files bypass the page cache where possible.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import functools
import mmap
import os
import shutil
import stat
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import numpy as np

from hpcai.checkpoint.naming import MANIFEST, OWN_FILES, in_order, next_previous
from hpcai.common.files import keep_permissions
from hpcai.common.integers import round_up
from hpcai.common.xp import Array

PAGE_BYTES = 4096
"""Direct writes (O_DIRECT) need lengths and addresses that are multiples of this."""

HUGE_PAGE_BYTES = 1 << 21
"""The bytes of a huge page."""


class LocalStore:
    """A folder of checkpoints.

    The files of the last removed checkpoint stay in a hidden folder, and the next checkpoint
    overwrites them, since freeing and allocating blocks costs a file system more than writing them.

    The folder may be a link. Within the folder no link is followed, as its target may be somebody
    else's, and only regular files are opened.
    """

    def __init__(self, folder: Path):
        self.folder = folder

    def names(self) -> list[str]:
        """List the names of all checkpoints, oldest first."""
        try:
            entries = os.scandir(self.folder)
            return in_order(entry.name for entry in entries if entry.is_dir(follow_symlinks=False))
        except (FileNotFoundError, NotADirectoryError):
            return []

    def path(self, name: str) -> str:
        """Return the checkpoint's path, for messages."""
        return str(self.folder / name)

    def files(self, name: str) -> dict[str, int]:
        """List the checkpoint's files with their sizes in bytes; -1 if not a regular file."""
        try:
            with _open_folder(self.folder / name) as folder:
                return {
                    entry.name: _regular_size(entry.stat(follow_symlinks=False))
                    for entry in os.scandir(folder)
                }
        except FileNotFoundError:
            return {}

    def read(self, name: str, file: str, start: int = 0, stop: int | None = None) -> bytes:
        """Return a file's bytes from start to stop (None: to its end). Raises: OSError."""
        # Follow no symbolic link, and do not wait for the writer of a pipe.
        flags = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC
        with _open_folder(self.folder / name) as folder:
            handle = os.open(file, flags, dir_fd=folder)
        with open(handle, "rb") as opened:
            size = _regular_size(os.fstat(handle))
            if size < 0:
                raise OSError(errno.EINVAL, "it is not a regular file", file)
            end = size if stop is None else min(size, stop)
            opened.seek(start)
            return opened.read(max(0, end - start))

    def write(self, name: str, file: str, content: memoryview) -> None:
        """Write a file of the checkpoint under way, in a hidden folder, and sync it."""
        with self.writing(name, file) as append:
            append(content)

    @contextlib.contextmanager
    def writing(self, name: str, file: str) -> Iterator[Callable[[memoryview], None]]:
        """As `write`, in pieces: yield a function that appends one.

        The file gets its name at the end, so that other nodes can tell that it is durable.
        """
        self._staging(name).mkdir(parents=True, exist_ok=True)
        partial = self._staging(name) / f".{file}"
        try:
            with self._writing_over_spare(partial, file) as append:
                yield append
        except OSError:
            _delete(partial)  # at once, since it may have filled the disk that the logs are on
            raise
        partial.rename(partial.with_name(file))

    def staged(self, name: str) -> str:
        """Return the name under which `files` and `read` find the checkpoint under way."""
        return self._staging(name).name

    def commit(self, name: str, manifest: bytes, superseded: Sequence[str] = ()) -> list[str]:
        """Write the manifest, sync, and rename.

        The same sync of the folder also removes superseded checkpoints. Returns the names of those
        that could be removed. An existing checkpoint called `name` is replaced.
        """
        staging = self._staging(name)
        path = self.folder / name
        with self._writing_over_spare(staging / MANIFEST, MANIFEST) as append:
            append(memoryview(manifest))
        _sync_folder(staging)
        replaced = self.folder / f".replaced-{name}" if os.path.lexists(path) else None
        if replaced:
            if not _is_folder(path):
                raise FileExistsError(
                    errno.EEXIST, "something that is not a folder is in the way", str(path)
                )
            for old_file in (*path.iterdir(), path):
                new_file = staging / old_file.relative_to(path)
                if new_file.exists():
                    keep_permissions(old_file, new_file)
            _move(path, replaced)
        try:
            staging.rename(path)
        except OSError:
            if replaced:  # else readers would take an older one until the next `discard`
                replaced.rename(path)
            raise
        removed = []
        for old in superseded:
            with contextlib.suppress(OSError):
                self._drop(old)
                removed.append(old)
        _sync_folder(self.folder)
        if replaced:
            self._delete_replaced(replaced)
        return removed

    def replace_manifest(self, name: str, manifest: bytes) -> None:
        """Write a complete checkpoint's new manifest in a hidden folder, and rename it."""
        staging = self._staging(name)
        self.write(name, MANIFEST, memoryview(manifest))
        keep_permissions(self.folder / name / MANIFEST, staging / MANIFEST)
        (staging / MANIFEST).rename(self.folder / name / MANIFEST)
        _sync_folder(self.folder / name)
        _delete(staging)

    def remove(self, name: str) -> None:
        """Remove a checkpoint.

        That is synced before its files are overwritten, so half a checkpoint is never found.
        """
        self._drop(name)
        _sync_folder(self.folder)

    def set_aside(self, names: list[str]) -> str:
        """Move checkpoints into a new folder previous-N; returns its path.

        The newest goes first: if the process is killed meanwhile, no newer one is found.
        """
        aside = self.folder / next_previous(path.name for path in self.folder.iterdir())
        aside.mkdir()
        for name in reversed(in_order(names)):
            (self.folder / name).rename(aside / name)
        _sync_folder(aside)
        _sync_folder(self.folder)
        return str(aside)

    def discard(self, name: str | None = None) -> None:
        """Delete the files of the unfinished checkpoint `name`.

        None: delete those of all unfinished checkpoints and the spare files, and put a checkpoint
        back if its replacement was not completed.
        """
        if name is not None:
            _delete(self._staging(name))
            return
        for old in self._leftovers(".replaced-"):
            path = self.folder / old.name.removeprefix(".replaced-")
            if not os.path.lexists(path) and _is_folder(old):
                old.rename(path)
        for old in self._leftovers(".replaced-"):
            self._delete_replaced(old)
        for path in (*self._leftovers(".writing-"), self._spare):
            _delete(path)

    def free_bytes(self) -> int | None:
        """Return the file system's free bytes, ignoring quotas; None if it reports no size."""
        folder = self.folder.absolute()
        existing = next(path for path in (folder, *folder.parents) if path.exists())
        status = os.statvfs(existing)
        return status.f_bavail * status.f_frsize if status.f_blocks else None

    def probe(self) -> None:
        """Create and delete a file, and the folder if there was none. Raises: OSError."""
        is_new = not self.folder.exists()
        self.folder.mkdir(parents=True, exist_ok=True)
        trial = self.folder / ".writable"
        with contextlib.suppress(OSError):
            trial.unlink()
        trial.touch(exist_ok=False)
        trial.unlink()
        if is_new:
            self.folder.rmdir()

    @contextlib.contextmanager
    def _writing_over_spare(self, path: Path, file: str) -> Iterator[Callable[[memoryview], None]]:
        """Write and sync a file of the checkpoint under way, over the spare of that name if any."""
        spare = self._spare / file
        with contextlib.suppress(OSError):
            status = spare.lstat()
            # A file with more hard links is somebody's backup too.
            if stat.S_ISREG(status.st_mode) and status.st_nlink == 1:
                spare.rename(path)
        handle = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW | os.O_NONBLOCK, 0o666)
        try:
            yield functools.partial(_append, handle)
            size = os.lseek(handle, 0, os.SEEK_CUR)
            if os.fstat(handle).st_size > size:
                os.ftruncate(handle, size)
            # Overwriting changes no metadata except times.
            getattr(os, "fdatasync", os.fsync)(handle)
        finally:
            os.close(handle)

    def _drop(self, name: str) -> None:
        """Move a checkpoint to the spare folder.

        If it has files of other programs, delete only hpcai's files instead.
        """
        path = self.folder / name
        files = self.files(name)
        own_files = [file for file in files if OWN_FILES.fullmatch(file)]
        has_only_own_files = len(own_files) == len(files)
        if has_only_own_files:
            # This fails if the spare files are another user's, who lets nobody delete them.
            with contextlib.suppress(OSError):
                _move(path, self._spare)
                return
        for file in sorted(own_files, key=lambda file: file != MANIFEST):  # the manifest first
            (path / file).unlink()
        if has_only_own_files:
            path.rmdir()

    def _delete_replaced(self, old: Path) -> None:
        """Delete a replaced checkpoint. Files that others put into it move to the new one."""
        path = self.folder / old.name.removeprefix(".replaced-")
        with contextlib.suppress(OSError):  # the next `discard` tries again
            if _is_folder(old) and _is_folder(path):
                for entry in os.scandir(old):
                    target = path / entry.name
                    if not OWN_FILES.fullmatch(entry.name) and not os.path.lexists(target):
                        os.rename(entry.path, target)
            _delete(old)

    def _leftovers(self, prefix: str) -> list[Path]:
        """Return the hidden folders whose names are `prefix` and a checkpoint's name, by step."""
        names = in_order(path.name.removeprefix(prefix) for path in self.folder.glob(f"{prefix}*"))
        return [self.folder / f"{prefix}{name}" for name in names]

    @property
    def _spare(self) -> Path:
        return self.folder / ".spare"

    def _staging(self, name: str) -> Path:
        return self.folder / f".writing-{name}"


@contextlib.contextmanager
def _open_folder(folder: Path) -> Iterator[int]:
    """Open a folder that is not a link, and yield its descriptor."""
    handle = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC)
    try:
        yield handle
    finally:
        os.close(handle)


def _is_folder(path: Path) -> bool:
    """Return whether the path is a folder, and not a link to a folder."""
    return path.is_dir() and not path.is_symlink()


def _regular_size(status: os.stat_result) -> int:
    """Return the bytes of a regular file; -1 for anything else."""
    return status.st_size if stat.S_ISREG(status.st_mode) else -1


def buffer(nbytes: int) -> Array:
    """Return a page-aligned u8 array of at least `nbytes` for direct writes.

    It uses huge pages where available, since the kernel looks up each page that goes to disk.
    """
    size = max(HUGE_PAGE_BYTES, round_up(nbytes, HUGE_PAGE_BYTES))
    mapped = mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
    with contextlib.suppress(OSError, AttributeError):
        mapped.madvise(mmap.MADV_HUGEPAGE)
    return np.frombuffer(mapped, np.uint8)


def _append(handle: int, content: memoryview) -> None:
    """Write at a file's present position.

    Whole pages bypass the page cache if the file system allows it; that takes a fifth of the
    processor time, which training steps need.
    """
    aligned_bytes = len(content) // PAGE_BYTES * PAGE_BYTES
    written = _write_direct(handle, content[:aligned_bytes]) if aligned_bytes else 0
    while written < len(content):
        written += os.write(handle, content[written:])


def _write_direct(handle: int, content: memoryview) -> int:
    """Write past the page cache, and return the bytes written; 0 if that is not possible."""
    direct = getattr(os, "O_DIRECT", 0)
    written = 0
    try:
        fcntl.fcntl(handle, fcntl.F_SETFL, direct)
        while written < len(content) and written % PAGE_BYTES == 0:
            written += os.write(handle, content[written:])
    except OSError as error:
        if error.errno != errno.EINVAL:
            raise
    fcntl.fcntl(handle, fcntl.F_SETFL, 0)  # the caller writes the rest through the page cache
    return written


def _move(path: Path, to: Path) -> None:
    """Rename a folder; delete what an earlier process left under the new name."""
    try:
        path.rename(to)
    except OSError as error:
        if error.errno not in (errno.EEXIST, errno.ENOTEMPTY, errno.ENOTDIR):
            raise
        _delete(to)
        path.rename(to)


def _delete(path: Path) -> None:
    """Delete a folder with its content, or unlink anything else. Errors are ignored."""
    with contextlib.suppress(OSError):
        if _is_folder(path):
            shutil.rmtree(path, ignore_errors=True)
        else:
            path.unlink(missing_ok=True)


def _sync_folder(folder: Path) -> None:
    handle = os.open(folder, os.O_RDONLY)
    try:
        os.fsync(handle)
    finally:
        os.close(handle)
