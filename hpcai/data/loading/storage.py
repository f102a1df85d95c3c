"""Lists and reads files, local or at any URL that fsspec knows. A request that fails is tried again a few times."""

from __future__ import annotations

import errno
import glob
import io
import os
import queue
import random
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple, TypeVar

from hpcai.core.text import counted, one_line
from hpcai.errors import DataError, UsageError

T = TypeVar("T")

ATTEMPTS = 6
FIRST_PAUSE_S = 0.25
"""The longest pause after the first failed attempt. It doubles with each further one."""

REQUEST_BYTES = 16 << 20
"""The most bytes of one request, so that one time limit suits all requests."""

LISTING_TIMEOUTS = 8
"""A listing makes many requests, so it may take this many times as long as one."""

_PASSING = frozenset((errno.EIO, errno.ESTALE, errno.ETIMEDOUT, errno.EAGAIN, errno.ESHUTDOWN))
"""The errors of a mounted file system that may pass, as when an NFS or Lustre server restarts."""


class StorageError(DataError):
    """Storage does not deliver a file. The file itself may be intact, so `skip_broken` does not skip it."""


class DataFile(NamedTuple):
    """A file of a data set. path: a local path or a URL; name: the path below the data set's folder; size: in bytes.

    split: the split that the name marks, if any; inner: the name without that mark and the folders of all files.
    """

    path: str
    name: str
    size: int
    split: str = ""
    inner: str = ""

    @property
    def is_remote(self) -> bool:
        """Whether fsspec reads the file."""
        return "://" in self.path


def is_http(path: str) -> bool:
    """Return whether a path is a URL in which a question mark begins a query, and is no pattern."""
    return path.startswith(("http://", "https://"))


class Storage:
    """Access to files, for several threads at once. timeout_s: the time limit of one request to a URL."""

    def __init__(self, timeout_s: float = 30.0):
        self.timeout_s = timeout_s
        self._systems: dict[str, Any] = {}

    def __reduce__(self) -> tuple[Any, ...]:
        return Storage, (self.timeout_s,)  # another rank makes its own connections

    def find(self, place: str) -> list[tuple[str, int]]:
        """Return the sorted paths and sizes of the files at a path, below a folder, or that a pattern matches."""
        if "://" not in place:
            matches = [place] if os.path.exists(place) else glob.glob(place, recursive=True)
            return self.retrying(place, lambda: sorted({found for match in matches for found in _walk(match, ())}))
        system, key = self._locate(place)
        prefix = place[: place.rindex("::") + 2] if "::" in place else ""

        def listed() -> list[tuple[str, int]]:
            is_pattern = "*" in key if is_http(key) else glob.has_magic(key)
            entries = system.glob(key, detail=True) if is_pattern else system.find(key, detail=True)
            files = {path: info.get("size") for path, info in entries.items() if info.get("type", "file") == "file"}
            files = {path: size for path, size in files.items() if not path.endswith("/")}
            if not files and not is_pattern and system.isfile(key):
                files = {key: None}
            sizes = {path: system.size(path) if size is None else size for path, size in files.items()}
            return sorted((prefix + system.unstrip_protocol(path), size) for path, size in sizes.items())

        found = self.retrying(place, listed, self.timeout_s * LISTING_TIMEOUTS)
        if unsized := next((path for path, size in found if size is None), None):
            raise StorageError(f"{unsized}: expected a server that tells the size of its files; download the file")
        return found

    def read(self, file: DataFile, start: int = 0, stop: int | None = None) -> bytes:
        """Return a file's bytes from start to stop, by default to its end.

        Raises: StorageError; ValueError for a range that lies outside the file, as a damaged file may name.
        """
        stop = file.size if stop is None else stop
        if not 0 <= start <= stop <= file.size:
            raise ValueError(f"expected bytes {start:,} to {stop:,}, but the file has {file.size:,}")
        pieces = [self._piece(file, begin, min(begin + REQUEST_BYTES, stop)) for begin in range(start, stop, REQUEST_BYTES)]
        return b"".join(pieces)

    def _piece(self, file: DataFile, start: int, stop: int) -> bytes:
        def request() -> bytes:
            if file.is_remote:
                system, key = self._locate(file.path)
                content: bytes = system.cat_file(key, start=start, end=stop)
            else:
                with open(file.path, "rb", 0) as stream:
                    content = os.pread(stream.fileno(), stop - start, start)
            if len(content) != stop - start:
                raise OSError(errno.EIO, f"expected {stop - start:,} bytes from byte {start:,} on, got {len(content):,}")
            return content

        return self.retrying(file.path, request, self.timeout_s if file.is_remote else None)

    def retrying(self, name: str | Callable[[], str], request: Callable[[], T], timeout_s: float | None = None) -> T:
        """Return the result of `request`, which is tried again after errors that may pass.

        timeout_s: for a request to a URL, of which every error may pass but a missing file or permission. Without it only errors
        of the operating system count as the storage's, and all others are raised as they are.
        Raises: StorageError, which begins with the name, or with the result of that function.
        """
        for attempt in range(1, ATTEMPTS + 1):
            try:
                return request() if timeout_s is None else _within(timeout_s, request)
            except (DataError, UsageError, MemoryError):
                raise
            except Exception as error:
                code = getattr(error, "errno", None)
                if timeout_s is None and code is None:
                    raise
                lasts = isinstance(error, (FileNotFoundError, PermissionError)) or (timeout_s is None and code not in _PASSING)
                if lasts or attempt == ATTEMPTS:
                    reason = "there is no such file" if isinstance(error, FileNotFoundError) else one_line(error)
                    tries = f" in {counted(attempt, 'attempt')}" * (attempt > 1)
                    raise StorageError(f"{name() if callable(name) else name} could not be read{tries}: {reason}") from None
            time.sleep(FIRST_PAUSE_S * 2 ** (attempt - 1) * _JITTER.uniform(0.5, 1))
        raise AssertionError

    def _locate(self, url: str) -> tuple[Any, str]:
        """Return fsspec's file system for a URL, and the path in it. Raises: UsageError if a package is missing."""
        try:
            from fsspec.core import url_to_fs

            scheme = url.partition("://")[0]
            if scheme not in ("s3", "s3a"):
                return url_to_fs(url, use_listings_cache=False)
            if scheme not in self._systems:  # the library's own retries would multiply with ours
                settings = {"retries": {"total_max_attempts": 1}, "read_timeout": self.timeout_s}
                system = url_to_fs(url, use_listings_cache=False, config_kwargs=settings)[0]
                system.retries = 1
                self._systems[scheme] = system
            return self._systems[scheme], url.partition("://")[2].rstrip("/")
        except (ImportError, ValueError) as error:
            raise UsageError(f"{url} cannot be opened: {one_line(error)}; for s3:// pip install s3fs") from None


_JITTER = random.Random()
"""Spreads the ranks' attempts over time, and leaves the program's own random numbers alone."""


def _within(timeout_s: float, request: Callable[[], T]) -> T:
    """Return the result of a request, or raise TimeoutError. A late request is left to its thread, which holds up no exit."""
    outcome: queue.SimpleQueue[tuple[Any, Exception | None]] = queue.SimpleQueue()

    def work() -> None:
        try:
            outcome.put((request(), None))
        except Exception as error:
            outcome.put((None, error))

    threading.Thread(target=work, name="hpcai-request", daemon=True).start()
    try:
        result, error = outcome.get(timeout=timeout_s)
    except queue.Empty:
        raise TimeoutError(f"no answer within {timeout_s:g} s") from None
    if error is not None:
        raise error
    return result


def _walk(path: str, parents: tuple[str, ...]) -> Iterator[tuple[str, int]]:
    """Yield the path and size of a file, or of each file below a folder that is not hidden. Links are followed, but no loops."""
    if not os.path.isdir(path):
        yield path, os.stat(path).st_size
    elif (real := os.path.realpath(path)) not in parents:
        with os.scandir(path) as entries:
            for entry in entries:
                if entry.name.startswith("."):
                    continue
                if entry.is_dir():
                    yield from _walk(entry.path, (*parents, real))
                else:
                    yield entry.path, entry.stat().st_size if entry.is_file() else 0  # a link may lead nowhere


class RangeFile(io.RawIOBase):
    """A file of a Storage for libraries that read and seek. least: the fewest bytes to request at a time."""

    def __init__(self, storage: Storage, file: DataFile, least: int = 0):
        self._storage, self._file, self._least = storage, file, least
        self._position, self._start, self._held = 0, 0, b""

    def hold(self, start: int, stop: int) -> None:
        """Fetch this range now, in place of the many small requests for its parts."""
        self._start, self._held = start, self._storage.read(self._file, start, stop)

    def read(self, size: int | None = -1) -> bytes:
        """Return the next bytes; fewer only at the file's end."""
        start, end = min(self._position, self._file.size), self._file.size
        stop = end if size is None or size < 0 else min(start + size, end)
        if start < stop and not self._start <= start <= stop <= self._start + len(self._held):
            self.hold(start, min(max(stop, start + self._least), end))
        self._position = stop
        return self._held[start - self._start : stop - self._start] if start < stop else b""

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        """Set and return the position."""
        self._position = offset + (0, self._position, self._file.size)[whence]
        return self._position

    def readable(self) -> bool:
        """Return True."""
        return True

    def seekable(self) -> bool:
        """Return True."""
        return True
