"""Checkpoints at any URL that fsspec knows, such as an S3 bucket."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from hpcai.checkpoint.naming import MANIFEST, OWN_FILES, in_order, next_previous
from hpcai.common import progress, urls
from hpcai.errors import CheckpointError

BUCKETS = frozenset(("s3", "gs", "gcs", "abfs", "az", "oci", "oss"))
"""URL schemes without folders: making a folder would make a bucket of that name."""

COPIED_BYTES = 1 << 25
"""fsspec takes copies of an object's bytes, so longer objects are written in such pieces."""


class RemoteStore:
    """Checkpoints below a URL that fsspec knows, such as s3://bucket/run.

    S3 needs s3fs, which takes the server's address from $AWS_ENDPOINT_URL.
    """

    def __init__(self, url: str):
        """Raises: CheckpointError if fsspec, or its package for this scheme, is not installed."""
        urls.require_no_secret("checkpoints", url)
        try:
            from fsspec.core import url_to_fs
        except ImportError:
            raise CheckpointError(f"{url} needs fsspec: pip install fsspec") from None
        self.url = url.rstrip("/")
        try:
            self.system, self.root = url_to_fs(self.url, **urls.fsspec_options(self.url))
        except (ImportError, ValueError) as error:
            raise CheckpointError(
                f"{url} cannot be opened: {error}; for s3:// pip install s3fs"
            ) from None

    def names(self) -> list[str]:
        """List the checkpoints that have a manifest."""
        names = in_order(self._list_folder(self.root))
        return [name for name in names if self._exists(name, MANIFEST)]

    def path(self, name: str) -> str:
        """Return the checkpoint's URL, for messages."""
        return f"{self.url}/{name}"

    def files(self, name: str) -> dict[str, int]:
        """List the checkpoint's objects with their sizes in bytes; -1 if one is not a file."""
        entries = self._list_folder(self._key(name))
        return {file: info["size"] if _is_file(info) else -1 for file, info in entries.items()}

    def read(self, name: str, file: str, start: int = 0, stop: int | None = None) -> bytes:
        """Return an object's bytes from start to stop (None: to its end). Raises: OSError."""
        if stop is not None and stop <= start:
            # servers ignore an empty range, and send the whole object
            return b""
        try:
            return self._call("cat_file", self._key(name, file), start=start or None, end=stop)
        except FileNotFoundError:
            raise
        except OSError:
            if self._call("info", self._key(name, file))["size"] <= start:
                # S3 refuses a range that begins at the object's end
                return b""
            raise

    def write(self, name: str, file: str, content: memoryview) -> None:
        """Write an object of the checkpoint under way."""
        if len(content) > COPIED_BYTES:
            with self.writing(name, file) as append:
                for start in range(0, len(content), COPIED_BYTES):
                    append(content[start : start + COPIED_BYTES])
            return
        self._begin(name)
        self._call("pipe_file", self._key(name, file), bytes(content))

    @contextlib.contextmanager
    def writing(self, name: str, file: str) -> Iterator[Callable[[memoryview], None]]:
        """As `write`, in pieces: yield a function that appends one."""
        self._begin(name)
        opened = self._call("open", self._key(name, file), "wb")

        def append(content: memoryview) -> None:
            with self._as_os_error():
                opened.write(bytes(content))

        try:
            yield append
        finally:
            with self._as_os_error():
                opened.close()

    def staged(self, name: str) -> str:
        """Return the name under which `files` and `read` find the checkpoint under way."""
        return name

    def commit(self, name: str, manifest: bytes, superseded: Sequence[str] = ()) -> list[str]:
        """Write the manifest, which makes the checkpoint complete.

        Superseded ones are left to `remove`, so the list is empty.
        """
        self._call("pipe_file", self._key(name, MANIFEST), manifest)
        return []

    def replace_manifest(self, name: str, manifest: bytes) -> None:
        """Write a complete checkpoint's manifest again."""
        self.commit(name, manifest)

    def remove(self, name: str) -> None:
        """Delete a checkpoint, its manifest first."""
        self._delete(name, MANIFEST)
        self.discard(name)

    def set_aside(self, names: list[str]) -> str:
        """Copy checkpoints to previous-N and delete the originals, the newest first.

        Others' objects stay. Returns that URL.
        """
        aside = next_previous(self._list_folder(self.root))
        for name in reversed(in_order(names)):
            self._make_folder(self._key(f"{aside}/{name}"))
            manifest_last = sorted(self._own_files(name), key=lambda file: file == MANIFEST)
            for file in manifest_last:
                copy = self._key(f"{aside}/{name}", file)
                with progress.waiting_for(f"a copy of {file}"):  # one request, however long it is
                    self._call("cp_file", self._key(name, file), copy)
            self.remove(name)
        return self.path(aside)

    def discard(self, name: str | None = None) -> None:
        """Delete the shards without a manifest, of one checkpoint or of all.

        Objects of other programs stay.
        """
        checkpoints = in_order(self._list_folder(self.root)) if name is None else [name]
        for checkpoint in checkpoints:
            shards = self._own_files(checkpoint)
            if shards and MANIFEST not in shards:
                for file in shards:
                    self._call("rm_file", self._key(checkpoint, file))
                if self._has_folders() and not self._list_folder(self._key(checkpoint)):
                    self._call("rmdir", self._key(checkpoint))

    def free_bytes(self) -> None:
        """Return None: fsspec does not tell how much room is left."""

    def probe(self) -> None:
        """Write and delete an object. Raises: OSError."""
        self.write_file(".writable", b"\n")
        self._call("rm_file", self._key(".writable"))

    def write_file(self, file: str, content: bytes) -> None:
        """Write an object beside the checkpoints. Raises: OSError."""
        self._make_folder(self.root)
        self._call("pipe_file", self._key(file), content)

    def _begin(self, name: str) -> None:
        self._delete(name, MANIFEST)  # of an earlier checkpoint of that name
        self._make_folder(self._key(name))

    def _key(self, name: str, file: str = "") -> str:
        return f"{self.root}/{name}/{file}".rstrip("/")

    def _list_folder(self, folder: str) -> dict[str, dict[str, Any]]:
        """Return fsspec's description of each entry of a folder, by name; empty if it is absent."""
        try:
            entries = self._call("ls", folder, detail=True)
        except FileNotFoundError:
            return {}
        return {entry["name"].rstrip("/").rpartition("/")[2]: entry for entry in entries}

    def _own_files(self, name: str) -> list[str]:
        """List the files of a checkpoint whose names hpcai uses."""
        return [file for file in self._list_folder(self._key(name)) if OWN_FILES.fullmatch(file)]

    def _has_folders(self) -> bool:
        protocols = self.system.protocol
        return BUCKETS.isdisjoint([protocols] if isinstance(protocols, str) else protocols)

    def _make_folder(self, folder: str) -> None:
        if self._has_folders():
            self._call("makedirs", folder, exist_ok=True)

    def _delete(self, name: str, file: str) -> None:
        with contextlib.suppress(FileNotFoundError):
            if self._exists(name, file):
                self._call("rm_file", self._key(name, file))

    def _exists(self, name: str, file: str) -> bool:
        """Return whether an object exists. Raises: OSError.

        fsspec's `exists` returns False after any error, so a timeout would hide a checkpoint.
        """
        try:
            self._call("info", self._key(name, file))
        except (FileNotFoundError, NotADirectoryError):
            return False
        return True

    def _call(self, method: str, *arguments: Any, **keywords: Any) -> Any:
        """Call a method of the file system, without its cache of listings.

        Raises: OSError for any failure.

        Use only methods that take a path literally: `rm`, `copy`, `get` and `cat` expand *, ? and
        [...] to other runs' objects.
        """
        self.system.invalidate_cache()
        with self._as_os_error():
            return getattr(self.system, method)(*arguments, **keywords)

    @contextlib.contextmanager
    def _as_os_error(self) -> Iterator[None]:
        try:
            yield
        except OSError:
            raise
        except Exception as error:  # from any library behind fsspec
            raise OSError(f"{self.url}: {type(error).__name__}: {error}") from error


def _is_file(info: dict[str, Any]) -> bool:
    """Return whether fsspec describes a regular file whose size is known."""
    return info.get("type") == "file" and not info.get("islink") and type(info.get("size")) is int
