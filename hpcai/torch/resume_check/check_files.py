"""Keeps the check away from a real run's files, and returns its own to the moment of the save.

The program writes where it always does, since only it knows its paths. Python's audit hook reports
each change of a file before it happens. A new path goes into the *journal*, and is the check's own.
A change of any other file ends the check. Only a known library may change its cache.

A start may train on after its preemption, and replace that checkpoint. So its own files are *kept*
at that moment, as hard links. Each start ends by deleting its own files, lest a real run resume
from them. A start that resumes first gets the kept files back.
"""

from __future__ import annotations

import contextlib
import functools
import os
import re
import shutil
import stat
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple, NoReturn

from hpcai.common import patches
from hpcai.errors import UsageError
from hpcai.run.queue.requeue import TRAINING_EVENT

_WRITING_FLAGS = os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_TRUNC

_NO_WORK = re.compile(r"^/dev/shm/(sem\.|torch_)[^/]*$|^/(proc|sys)/|/__pycache__(/|$)")

_CACHE_VARIABLE = re.compile(r".*_CACHE(_DIR|_HOME)?|HF_HOME|TORCH_(HOME|EXTENSIONS_DIR)")

_CACHING_MODULE = re.compile(
    r"huggingface_hub\.(file_download|_snapshot_download)|datasets\.(builder|load|download)"
    r"|transformers\.dynamic_module_utils|evaluate\.|filelock|matplotlib\.font_manager|triton\."
    r"|torch\.(hub|_inductor|_dynamo\.pgo|utils\.cpp_extension)|cupy\.cuda|numba\.core\.caching"
    r"|fsspec\.implementations\.cache|hpcai\.(comm\.base\.tuning_cache|ops\.gpu\.compiled)"
)
"""How the names of modules begin that keep downloads and compiled kernels for all jobs."""

CALLS_UNDER_WAY_S = 0.2
"""The time in which another rank creates a file that it has just entered into its journal."""

CLOCK_TICK_S = 0.01
"""The longest time for which Linux gives files the same time stamp."""

OTHER_DIRECTORY_ADVICE = (
    "Give the program a new local output directory for the check, or run it in an empty directory"
)


class KeptPath(NamedTuple):
    """A path at the moment of the save. `link` has the file, and is empty for a directory."""

    path: str
    modified_ns: int
    link: str = ""
    size: int = 0


class CheckFiles:
    """One rank's view of the files of a start.

    Args:
        folder: the check's own directory.
        node, nodes: this rank's node, and their number. Each node has a journal of its own, since
            NFS loses lines that several nodes append to one file.
        refuse: ends the check, since the program is about to change this file of somebody else.
    """

    def __init__(self, folder: Path, node: int, nodes: int, refuse: Callable[[str], NoReturn]):
        self._folder = folder
        self._elected = folder / "elected"
        self._journals = [folder / f"journal-{number}" for number in range(nodes)]
        self._journal = self._journals[node]
        self._refuse = refuse
        self._own: set[str] = set()
        self._thread = threading.local()
        self._is_deleting = False
        self._handlers: dict[str, Callable[..., object]] = {
            "open": self._before_open,
            "os.truncate": lambda path, _: self._before_open(path),
            "os.remove": lambda path, at: self._claim(_entry(path, at)),
            "os.rename": self._before_rename,
            "os.mkdir": lambda path, _, at: self._note_if_new(_entry(path, at)),
            "os.link": lambda _, path, __, at: self._note_if_new(_entry(path, at)),
            "os.symlink": lambda _, path, at: self._note_if_new(_entry(path, at)),
            "sqlite3.connect": lambda path: self._note_if_new(_entry(path)),
            TRAINING_EVENT: self._before_training,
        }

    def clear_journals(self) -> list[str]:
        """Begin a start, and return the files of the start before that still exist.

        They are not deleted: what a killed start has left may since have become a real run's.
        """
        self._elected.unlink(missing_ok=True)
        for journal in self._journals:
            journal.touch()
        left = sorted(filter(os.path.isfile, self._read_journals()))
        for journal in self._journals:
            journal.write_bytes(b"")
        return left

    def watch(self) -> None:
        """Look at each change of a file from now on, also in forked workers."""
        sys.addaudithook(self._audit)
        patches.apply(
            "files of the resume check",
            _open_zipfile_writer=functools.partial(self._announcing, 0),
            serialize_file=functools.partial(self._announcing, 1),
            save=functools.partial(self._announcing, 1),
            make_fid=functools.partial(self._announcing, 0),
        )

    def keep(self) -> list[KeptPath]:
        """Keep the own files as they are now. Call it on one rank, while the others wait."""
        kept = []
        with self.unwatched():
            own = self._read_journals()
            for number, path in enumerate(sorted(own)):
                with contextlib.suppress(FileNotFoundError, NotADirectoryError):
                    status = os.lstat(path)
                    if stat.S_ISDIR(status.st_mode):
                        kept.append(KeptPath(path, status.st_mtime_ns))
                    else:
                        link = self._link(path, f"kept-{number}", own)
                        kept.append(KeptPath(path, status.st_mtime_ns, link, status.st_size))
        return kept

    def put_back(self, kept: Sequence[KeptPath]) -> None:
        """Return the kept files to their places. Raises: UsageError, OSError."""
        for one in kept:
            if one.link and os.path.lexists(one.path):
                raise UsageError(
                    f"expected no {one.path}, where the check had saved, but another "
                    f"run has written it since. {OTHER_DIRECTORY_ADVICE}"
                )
        for path, _, link, size in kept:
            self._note_if_new(path)
            if not link:
                os.makedirs(path, exist_ok=True)
                continue
            status = os.lstat(link)
            # A log that was open has grown since. With a further name it may be a real run's.
            if status.st_size > size and status.st_nlink == 1:
                os.truncate(link, size)
            os.rename(link, path)
        _restore_times(kept)

    def discard(self, kept: Sequence[KeptPath]) -> None:
        """Delete the kept files that were not put back."""
        with self.unwatched():
            links = [Path(one.link) for one in kept if one.link]
            for link in links:
                link.unlink(missing_ok=True)
            for store in {link.parent for link in links} - {self._folder}:
                with contextlib.suppress(OSError):
                    store.rmdir()

    def stop_all_ranks(self) -> bool:
        """Forbid all ranks to change files. Return whether this rank is the first to do so."""
        try:
            with self.unwatched():
                self._elected.touch(exist_ok=False)
        except (FileExistsError, FileNotFoundError):
            return False
        time.sleep(CALLS_UNDER_WAY_S)
        return True

    def delete_own(self) -> None:
        """Delete what this start has created. From then on only this thread changes files."""
        self._is_deleting = True
        self._thread.is_unwatched = True
        for path in sorted(self._read_journals(), reverse=True):
            # A directory stays if it holds other files: a real run may have begun in it.
            with contextlib.suppress(OSError):
                (os.rmdir if stat.S_ISDIR(os.lstat(path).st_mode) else os.unlink)(path)

    def left_over(self) -> list[str]:
        """Return the files of unseen writers, for which `delete_own` has left a directory."""
        own = self._read_journals()
        directories = (Path(path) for path in own if not os.path.islink(path))
        inner = (str(path) for directory in directories for path in directory.glob("*"))
        return sorted(path for path in inner if path not in own and not _may_be_cache(path))

    def _link(self, path: str, name: str, own: set[str]) -> str:
        """Keep a file. A copy will not do if a link can: Lightning's record knows its inode."""
        outside = next(parent for parent in Path(path).parents if str(parent) not in own)
        on_its_file_system = outside / f".{self._folder.name}"
        for store in (self._folder, on_its_file_system):
            store.mkdir(exist_ok=True)
            (store / name).unlink(missing_ok=True)
            with contextlib.suppress(OSError):
                os.link(path, store / name, follow_symlinks=False)
                return str(store / name)
        return str(shutil.copy2(path, on_its_file_system / name, follow_symlinks=False))

    @contextlib.contextmanager
    def unwatched(self) -> Iterator[None]:
        """Within this context, this thread changes files for the check and not for the program."""
        was_unwatched = getattr(self._thread, "is_unwatched", False)
        self._thread.is_unwatched = True
        try:
            yield
        finally:
            self._thread.is_unwatched = was_unwatched

    def _audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        handler = self._handlers.get(event)
        if handler and not getattr(self._thread, "is_unwatched", False):
            with self.unwatched():
                handler(*arguments)

    def _announcing(self, position: int, write: Callable[..., Any]) -> Callable[..., Any]:
        """Wrap a function that opens the path at this position in C++ or Rust, unseen by Python."""

        @functools.wraps(write)
        def announce_and_write(*args: Any, **kwargs: Any) -> Any:
            by_keyword = kwargs.get("filename", kwargs.get("path"))
            if args[position + 1 : position + 2] != ("r",):  # h5py also opens files to read them
                self._audit("open", args[position : position + 1] or (by_keyword,))
            return write(*args, **kwargs)

        return announce_and_write

    def _before_training(self, directory: str) -> None:
        if "://" in directory:  # no event tells of remote files
            self._refuse(directory)

    def _before_open(self, name: Any, _mode: Any = None, flags: int = os.O_WRONLY) -> None:
        if not flags & _WRITING_FLAGS or not isinstance(name, str | bytes | os.PathLike):
            return
        path = os.path.realpath(os.fsdecode(name))
        if os.path.lexists(path) and (flags & os.O_EXCL or not os.path.isfile(path)):
            return  # the call fails, or it opens a device or a pipe
        if self._claim(path) and os.path.exists(path) and os.stat(path).st_nlink > 1:
            # The program is about to write into a kept file, so it gets a copy.
            copy = f"{path}.{os.urandom(8).hex()}"
            shutil.copy2(path, copy)
            os.replace(copy, path)

    def _before_rename(self, old_name: Any, new_name: Any, old_at: int, new_at: int) -> None:
        old = _entry(old_name, old_at)
        new = _entry(new_name, new_at)
        if not os.path.lexists(old):
            return
        self._claim(old)
        self._claim(new)
        if not os.path.islink(old):
            for inner in Path(old).glob("**/*"):
                self._claim(str(inner))
                self._note_if_new(os.path.join(new, inner.relative_to(old)))

    def _claim(self, path: str) -> bool:
        """Refuse to change a file of somebody else. Return whether it is the check's own."""
        self._note_if_new(path)
        if _is_shared(path):
            return False
        # In a directory that the check has made, a library may have written unseen.
        candidates = {path, os.path.dirname(path)} if os.path.isfile(path) else {path}
        journals = iter(self._journals)
        while candidates.isdisjoint(self._own):
            journal = next(journals, None)
            if journal is None:
                self._refuse(path)
            self._own |= _paths_in(journal)
        return True

    def _note_if_new(self, path: str) -> None:
        if self._is_deleting:
            threading.Event().wait()  # the process is about to exit
        if _is_shared(path):
            return
        if self._elected.exists() or not self._folder.exists():
            raise PermissionError(f"the resume check has ended, and would leave {path} behind")
        if path in self._own or os.path.lexists(path):
            return
        self._own.add(path)
        with self._journal.open("ab", buffering=0) as journal:
            journal.write(os.fsencode(path) + b"\0")

    def _read_journals(self) -> set[str]:
        return set().union(*map(_paths_in, self._journals))


def _restore_times(kept: Sequence[KeptPath]) -> None:
    """Give the paths their times again, since programs take the newest for their checkpoint.

    A ctime cannot be set. So the paths are touched in their order, each in a tick of its own.
    """
    previous_ns = 0
    for one in sorted(kept, key=lambda one: one.modified_ns):
        time.sleep(min((one.modified_ns - previous_ns) / 1e9, CLOCK_TICK_S))
        with contextlib.suppress(PermissionError):  # some file systems set no times
            os.utime(one.path, ns=(one.modified_ns, one.modified_ns), follow_symlinks=False)
        previous_ns = one.modified_ns


def _paths_in(journal: Path) -> set[str]:
    return set(os.fsdecode(journal.read_bytes()).split("\0")[:-1])


def _entry(name: Any, directory_fd: int = -1) -> str:
    """Return the absolute path of a directory's entry, which may itself be a symbolic link."""
    start = f"/proc/self/fd/{directory_fd}" if directory_fd >= 0 else os.curdir
    parent, last = os.path.split(os.path.join(start, os.fsdecode(name)).rstrip("/"))
    return os.path.normpath(os.path.join(os.path.realpath(parent), last))


def _is_shared(path: str) -> bool:
    """Return whether the file that this thread is about to change holds no work of a run."""
    if path.endswith(".lock") and os.path.isfile(path) and not os.path.getsize(path):
        return True
    if Path(path).is_socket():  # a loader's workers make one each, and delete it later
        return True
    # The place alone proves nothing, since a cache's variable may name the parent of all runs.
    callers = (frame.f_globals.get("__name__", "") for frame, _ in traceback.walk_stack(None))
    is_cache = any(map(_CACHING_MODULE.match, callers)) and _may_be_cache(path)
    return is_cache or bool(_NO_WORK.search(path))


def _may_be_cache(path: str) -> bool:
    """Return whether a path lies where libraries keep their caches."""
    caches = [f"~/{name}" for name in (".cache", ".triton", ".cupy")]
    caches += [value for name, value in os.environ.items() if _CACHE_VARIABLE.fullmatch(name)]
    resolved = (os.path.realpath(os.path.expanduser(cache)) for cache in caches if cache)
    return "/__pycache__" in path or any(map(Path(path).is_relative_to, resolved))
