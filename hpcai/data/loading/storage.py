"""Lists and reads files, local or at any URL that fsspec knows.

A request that fails is tried again a few times.
"""

from __future__ import annotations

import collections
import contextlib
import errno
import functools
import glob
import io
import itertools
import os
import random
import re
import stat
import threading
import time
import zlib
from collections.abc import Callable, Iterator
from concurrent import futures
from typing import Any, NamedTuple, TypeVar

from hpcai.common import progress, urls
from hpcai.common.text import counted, one_line
from hpcai.errors import DataError, UsageError

T = TypeVar("T")

ATTEMPTS = 6
FIRST_PAUSE_S = 0.25
"""The longest pause after the first failed attempt. It doubles with each further one."""

REQUEST_BYTES = 16 << 20
"""The maximum size of one request, so that one timeout suits all requests."""

LISTING_TIMEOUTS = 8
"""A listing makes many requests, so it may take this many times as long as one."""

CHECKED_FIRST = 32
CHECKED_EVERY = 16
"""Checking whether a remote file has changed costs a request.

So a rank checks after each of its first CHECKED_FIRST reads, then after one in CHECKED_EVERY.
"""

ARCHIVES_KEPT = 16
"""The maximum number of archives of chained URLs that a rank keeps open."""

ZARR = ".zarr"
"""The suffix of a folder that counts as one file."""

_FILE = "file://"

_CHAIN = re.compile(r"((?:\w+::)*)(.*?)(::(?![0-9a-f:]*\]).*)?", re.DOTALL)
"""A URL's caches, its own part, and its archive, as in simplecache::zip://a.parquet::s3://b/c.zip.
"""

_TRANSIENT_ERRNOS = frozenset(
    (errno.EIO, errno.ESTALE, errno.ETIMEDOUT, errno.EAGAIN, errno.ESHUTDOWN)
)
"""Transient errors of a mounted file system, as when an NFS or Lustre server restarts."""


class StorageError(DataError):
    """Storage does not deliver a file.

    The file itself may be intact, so `skip_broken` does not skip it.
    """


class FoundFile(NamedTuple):
    """A file in storage.

    Attributes:
        version: a number that changes when the file is written; 0 if unknown.
        real: its path with links resolved.
    """

    path: str
    size: int
    version: int = 0
    real: str = ""


class DataFile(NamedTuple):
    """A file of a data set.

    Attributes:
        path: a local path or a URL.
        name: the path below the data set's folder.
        size: in bytes.
        split: the split that the name marks, if any.
        inner: the name without that mark, and without the folders that all files share.
        version: see FoundFile.
    """

    path: str
    name: str
    size: int
    split: str = ""
    inner: str = ""
    version: int = 0

    def marked(self, split: str, inner: str) -> DataFile:
        """Return the file with this split and inner name."""
        return DataFile(self.path, self.name, self.size, split, inner, self.version)

    @property
    def is_remote(self) -> bool:
        """Whether fsspec reads the file."""
        return "://" in self.path

    @property
    def basename(self) -> str:
        """The name without its folders."""
        return self.name.rpartition("/")[2]

    @property
    def folder(self) -> str:
        """The folders of the name, without a trailing slash."""
        return self.name.rpartition("/")[0]


def is_http(path: str) -> bool:
    """Return whether a path is an HTTP URL, in which "?" starts a query and is not a wildcard."""
    return path.startswith(("http://", "https://"))


def _split_chain(url: str) -> tuple[str, str, str]:
    """Split a chained fsspec URL into (caches, the URL proper, archive); see _CHAIN."""
    match = _CHAIN.fullmatch(re.sub(r"(^|::)(zip|tar)::", r"\1\2://::", url))
    assert match
    return match[1], match[2], match[3] or ""


def location(path: str) -> str:
    """Normalize a path or URL to end in the file's name: no query, and an archive as a folder.

    >>> location("zip://a/b.parquet::https://host/c.zip?key=1")
    'https://host/c.zip/a/b.parquet'
    """
    if "://" not in path:
        return path
    caches = ""
    inner_url = path
    if "::" in path:  # one of fsspec's chained URLs
        caches, inner_url, archive = _split_chain(path)
        if archive:
            member = inner_url.partition("://")[2].strip("/")
            return f"{location(archive[2:])}/{member}".rstrip("/")
    if is_http(inner_url):
        inner_url = inner_url.partition("?")[0]
    return caches + inner_url


def join_stores(place: str, entries: list[FoundFile]) -> list[FoundFile]:
    """Return the files found at a place, with one entry for all files of each Zarr store."""
    joined: dict[str, FoundFile] = {}
    for entry in entries:
        stem, is_inside, _ = entry.path.partition(f"{ZARR}/")
        if is_inside and f"{ZARR}/" not in place:
            store = stem + ZARR
            known = joined.get(store) or _found_store(store, 0)
            entry = known._replace(size=known.size + entry.size)
        joined[entry.path] = entry
    return [*joined.values()]


def require_within(start: int, stop: int, size: int) -> None:
    """Raise ValueError for a byte range outside a file of this size, as damaged metadata gives."""
    if not 0 <= start <= stop <= size:
        raise ValueError(f"expected bytes {start:,} to {stop:,}, but the file has {size:,}")


class Storage:
    """Access to files, for several threads at once.

    Attributes:
        timeout_s: the timeout of one request to a URL.
        accepted: by path, a newer version that was found to have the same content.
        has_warned: whether the user has been warned about a modified file.
        identifiers: the variables that have a cf_role which their file does not state.
    """

    identifiers: tuple[str, ...] = ()

    def __init__(self, timeout_s: float = 30.0):
        self.timeout_s = timeout_s
        self.accepted: dict[str, int] = {}
        self.has_warned = False
        self._systems: dict[str, Any] = {}
        self._idle_archives = collections.deque[tuple[str, Any]](maxlen=ARCHIVES_KEPT)
        self._lock = threading.Lock()
        self._remote_reads = itertools.count()

    def __reduce__(self) -> tuple[Any, ...]:
        return Storage, (self.timeout_s,)  # another rank makes its own connections

    def find(self, place: str) -> list[FoundFile]:
        """Return the sorted files at a path, below a folder, or that a pattern matches.

        A local hidden folder is one entry.
        """
        urls.require_no_secret("source", place)
        if "://" not in place:
            return self.retrying(place, lambda: _find_local(place))
        if place.startswith(_FILE):  # fsspec does not follow links
            return [
                entry._replace(path=_FILE + entry.path)
                for entry in self.find(self._locate(place)[1])
            ]
        caches, _, archive = _split_chain(place)

        def list_files() -> list[FoundFile]:
            """List the files at the URL with fsspec, sorted; each must have a size."""
            system, key = self._locate(place)
            is_pattern = "*" in key if is_http(key) else glob.has_magic(key)
            entries = system.glob(key, detail=True) if is_pattern else system.find(key, detail=True)
            files = {
                path: info
                for path, info in entries.items()
                if info.get("type") != "directory" and path[-1:] != "/"
            }
            if not files and not is_pattern and system.isfile(key):
                files = {key: {}}
            found = []
            for path, info in files.items():
                url = caches + system.unstrip_protocol(path) + archive
                info = system.info(path) if info.get("size") is None else info
                if info.get("size") is None:
                    raise StorageError(
                        f"{url}: expected a server that tells the size of its files; download the "
                        "file"
                    )
                found.append(FoundFile(url, info["size"], _remote_version(info)))
            return sorted(found)

        if not archive:
            self._locate(place)  # the imports do not count against the time limit
        return self.retrying(place, list_files, self.timeout_s * LISTING_TIMEOUTS)

    def if_modified(self, file: DataFile, force: bool) -> FoundFile | None:
        """Return a file's current state if it has changed since the listing, else None.

        Args:
            force: whether to check a remote file in any case; see CHECKED_EVERY.
        """
        is_local = not file.is_remote or file.path.startswith(_FILE)

        def stat_file() -> FoundFile:
            if file.path.endswith(ZARR):
                return _found_store(file.path, file.size)
            if is_local:
                return _found_file(file.path, os.stat(file.path.removeprefix(_FILE)), "")
            with self._borrow(file.path) as (system, key):
                info = system.info(key)
            return FoundFile(file.path, info.get("size") or file.size, _remote_version(info))

        if not file.version:
            return None
        if not is_local and not force:
            reads = next(self._remote_reads)
            if reads >= CHECKED_FIRST and reads % CHECKED_EVERY:
                return None
        current = self.retrying(file.path, stat_file, None if is_local else self.timeout_s)
        known_version = self.accepted.get(file.path, file.version)
        if current.size == file.size and current.version == known_version:
            return None
        return current

    def read(self, file: DataFile, start: int = 0, stop: int | None = None) -> bytes:
        """Return a file's bytes from start to stop, by default to its end.

        Raises: StorageError; ValueError for a range that lies outside the file, as a damaged file
            may name.
        """
        stop = file.size if stop is None else stop
        require_within(start, stop, file.size)
        pieces = [
            self._read_range(file, begin, min(begin + REQUEST_BYTES, stop))
            for begin in range(start, stop, REQUEST_BYTES)
        ]
        return b"".join(pieces)

    def _read_range(self, file: DataFile, start: int, stop: int) -> bytes:
        """Read a range of a file's bytes, retrying after transient errors."""

        def request() -> bytes:
            """Make one attempt. A short read raises an OSError that counts as transient."""
            if file.is_remote:
                with self._borrow(file.path) as (system, key):
                    content: bytes = system.cat_file(key, start=start, end=stop)
            else:
                with open(file.path, "rb", buffering=0) as stream:
                    content = os.pread(stream.fileno(), stop - start, start)
            if len(content) != stop - start:
                raise OSError(
                    errno.EIO,
                    f"expected {stop - start:,} bytes from byte {start:,} on, got {len(content):,}",
                )
            return content

        piece = self.retrying(file.path, request, self.timeout_s if file.is_remote else None)
        progress.advance(len(piece))
        return piece

    def retrying(
        self,
        name: str | Callable[[], str],
        request: Callable[[], T],
        timeout_s: float | None = None,
    ) -> T:
        """Return the result of `request`, retrying transient errors with exponential backoff.

        Args:
            name: what is read, or a function that returns that; for messages.
            request: does the reading.
            timeout_s: set for a request to a URL. Then every error is transient, except a missing
                file or permission. Without it only errors with an errno count as the storage's,
                and all others propagate.

        Raises: StorageError.
        """

        def place() -> str:
            return name() if callable(name) else name

        for attempt in range(1, ATTEMPTS + 1):
            try:
                if timeout_s is None:
                    return request()
                with progress.waiting_for(place()):
                    return _call_with_timeout(timeout_s, request)
            except (DataError, UsageError, MemoryError):
                raise
            except Exception as error:
                code = getattr(error, "errno", None)
                if timeout_s is None and code is None:
                    raise
                is_transient = timeout_s is not None or code in _TRANSIENT_ERRNOS
                if isinstance(error, (FileNotFoundError, PermissionError)):
                    is_transient = False
                if not is_transient or attempt == ATTEMPTS:
                    is_absent = isinstance(error, FileNotFoundError)
                    reason = "there is no such file" if is_absent else one_line(error)
                    # aiohttp quotes the URL with its signature, also that of a redirection.
                    reason = re.sub(r"(://[^?\s]*)\?[^\s']*", r"\1", reason)
                    tries = f" in {counted(attempt, 'attempt')}" if attempt > 1 else ""
                    raise StorageError(f"{place()} could not be read{tries}: {reason}") from None
            time.sleep(FIRST_PAUSE_S * 2 ** (attempt - 1) * _JITTER.uniform(0.5, 1))
        raise AssertionError

    @contextlib.contextmanager
    def _borrow(self, url: str) -> Iterator[tuple[Any, str]]:
        """Like `_locate`, but take an archive's file system from a pool, and return it afterwards.

        An archive stays open, since opening reads its directory, and serves one thread at a time.
        """
        _, inner_url, archive = _split_chain(url)
        if not archive:
            yield self._locate(url)
            return
        with self._lock:
            idle = next((pair for pair in self._idle_archives if pair[0] == archive), None)
            if idle:
                self._idle_archives.remove(idle)
        if idle:
            _, system = idle
        else:
            system, _ = self._locate(url)
        yield system, inner_url.partition("://")[2]
        with self._lock:
            self._idle_archives.append((archive, system))

    def _locate(self, url: str) -> tuple[Any, str]:
        """Return fsspec's file system for a URL, and the path in it.

        Raises: UsageError if a package is missing.
        """
        try:
            from fsspec.core import url_to_fs

            scheme = url.partition("://")[0]
            if scheme not in ("s3", "s3a"):
                # An archive has one seek position. fsspec would give a cached one to any thread
                # that gets the identifier of an ended thread.
                is_archive = bool(_split_chain(url)[2])
                secrets = urls.fsspec_options(url)
                return url_to_fs(
                    url, use_listings_cache=False, skip_instance_cache=is_archive, **secrets
                )
            if scheme not in self._systems:  # the library's own retries would multiply with ours
                settings = {"retries": {"total_max_attempts": 1}, "read_timeout": self.timeout_s}
                system = url_to_fs(url, use_listings_cache=False, config_kwargs=settings)[0]
                system.retries = 1
                self._systems[scheme] = system
            return self._systems[scheme], url.partition("://")[2].rstrip("/")
        except (ImportError, ValueError) as error:
            raise UsageError(
                f"{url} cannot be opened: {one_line(error)}; for s3:// pip install s3fs"
            ) from None


_JITTER = random.Random()
"""Spreads the ranks' attempts over time, and leaves the program's own random numbers alone."""


def _call_with_timeout(timeout_s: float, request: Callable[[], T]) -> T:
    """Return the result of a request, or raise TimeoutError.

    A late request keeps running on a daemon thread.
    """
    outcome = futures.Future[T]()

    def work() -> None:
        try:
            outcome.set_result(request())
        except Exception as error:
            outcome.set_exception(error)

    threading.Thread(target=work, name="hpcai-request", daemon=True).start()
    if not futures.wait([outcome], timeout_s).done:
        raise TimeoutError(f"no answer within {timeout_s:g} s")
    return outcome.result()


def _remote_version(info: dict[str, Any]) -> int:
    """Return a checksum of a remote file's ETag or modification time; 0 if it has none."""
    keys = ("ETag", "etag", "CRC", "mtime", "last_modified")
    tag = next((info[key] for key in keys if info.get(key)), "")
    return zlib.crc32(str(tag).strip('"').encode())


def _found_file(path: str, status: os.stat_result, real: str) -> FoundFile:
    if real == path:
        real = path  # one string object in place of two equal ones
    return FoundFile(path, status.st_size, status.st_mtime_ns + status.st_ctime_ns, real)


def _found_store(path: str, size: int) -> FoundFile:
    """Return a Zarr store with the version of its folder, which writing the store anew changes."""
    if "://" in path:
        return FoundFile(path, size)
    return _found_file(path, os.stat(path), "")._replace(size=size)


def _find_local(place: str) -> list[FoundFile]:
    """Return the local files at a path, below a folder or matching a pattern, sorted."""
    resolve = functools.cache(os.path.realpath)
    found: set[FoundFile] = set()
    paths = [place] if os.path.exists(place) else glob.glob(place, recursive=True)
    for path in paths:
        folder, _, name = path.rstrip("/").rpartition("/")
        status = os.lstat(path)
        real = f"{resolve(folder or '/').rstrip('/')}/{name}"
        if stat.S_ISLNK(status.st_mode):
            status = os.stat(path)
            real = _link_target(real, resolve)
        if stat.S_ISDIR(status.st_mode):
            found.update(_walk(path, real, (), resolve))
        else:
            found.add(_found_file(path, status, real))
    return sorted(found)


def _link_target(link: str, resolve: Callable[[str], str]) -> str:
    """Return the real path of a link, in fewer requests than realpath makes.

    resolve: gives the real path of a folder.
    """
    folder, name = os.path.split(os.path.join(os.path.dirname(link), os.readlink(link)))
    target = os.path.normpath(os.path.join(resolve(folder), name))
    return os.path.realpath(target) if os.path.islink(target) else target


def _walk(
    folder: str, real_folder: str, parents: tuple[str, ...], resolve: Callable[[str], str]
) -> Iterator[FoundFile]:
    """Yield each file below a folder. Links are followed, but no loops."""
    if real_folder in parents:
        return
    with os.scandir(folder) as entries:
        for entry in entries:
            real = f"{real_folder.rstrip('/')}/{entry.name}"
            if entry.is_symlink():
                real = _link_target(real, resolve)
            if entry.name.startswith("."):
                yield FoundFile(entry.path, size=0)
            elif entry.is_dir():
                yield from _walk(entry.path, real, (*parents, real_folder), resolve)
            elif entry.is_file():
                yield _found_file(entry.path, entry.stat(), real)
            else:  # a link may lead nowhere
                yield FoundFile(entry.path, size=0)


class RangeFile(io.RawIOBase):
    """A seekable file object over a Storage, with a read buffer.

    Args:
        min_request: the minimum number of bytes to request at a time.
    """

    def __init__(self, storage: Storage, file: DataFile, min_request: int = 0):
        self._storage = storage
        self._file = file
        self._min_request = min_request
        self._position = 0
        self._start = 0
        self._buffer = b""

    def hold(self, start: int, stop: int) -> None:
        """Fetch this range now, in place of the many small requests for its parts."""
        self._buffer = self._storage.read(self._file, start, stop)
        self._start = start

    def read(self, size: int | None = -1) -> bytes:
        """Return the next bytes; fewer only at the file's end."""
        start = min(self._position, self._file.size)
        end = self._file.size
        stop = end if size is None or size < 0 else min(start + size, end)
        is_buffered = self._start <= start and stop <= self._start + len(self._buffer)
        if start < stop and not is_buffered:
            self.hold(start, min(max(stop, start + self._min_request), end))
        self._position = stop
        return self._buffer[start - self._start : stop - self._start] if start < stop else b""

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        """Set and return the position."""
        origins = (0, self._position, self._file.size)  # of SEEK_SET, SEEK_CUR and SEEK_END
        self._position = offset + origins[whence]
        return self._position

    def readable(self) -> bool:
        """Return True."""
        return True

    def seekable(self) -> bool:
        """Return True."""
        return True
