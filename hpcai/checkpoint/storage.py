"""Stores of checkpoints: a folder, local or shared by nodes, or any URL that fsspec knows.

A store holds checkpoints by step, each of a few files. `commit` makes a checkpoint complete
atomically. A local store renames the checkpoint's folder. A remote store cannot rename, so it
writes the manifest last and deletes it first.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Protocol

from hpcai.checkpoint import naming
from hpcai.checkpoint.local import LocalStore


class Readable(Protocol):
    """A source from which checkpoints are read, by name. Failures are raised as OSError."""

    def path(self, name: str) -> str:
        """Return the checkpoint's path or URL, for messages."""

    def files(self, name: str) -> dict[str, int]:
        """List a checkpoint's files with their sizes in bytes; -1 for what is not a regular file.

        Empty if it is absent.
        """

    def read(self, name: str, file: str, start: int = 0, stop: int | None = None) -> bytes:
        """Return a file's bytes from start to stop (None: to its end); fewer if it is shorter."""


class Store(Readable, Protocol):
    """A store of checkpoints, by name (`naming.name_of(step)`). Failures are raised as OSError."""

    def names(self) -> list[str]:
        """List the names of all checkpoints, oldest first."""

    def write(self, name: str, file: str, content: memoryview) -> None:
        """Write a file of a checkpoint that is not complete yet. The file is durable on return."""

    def writing(self, name: str, file: str) -> AbstractContextManager[Callable[[memoryview], None]]:
        """As `write`, in pieces: yield a function that appends one."""

    def staged(self, name: str) -> str:
        """Return the name under which `files` and `read` find an incomplete checkpoint."""

    def commit(self, name: str, manifest: bytes, superseded: Sequence[str] = ()) -> list[str]:
        """Make a checkpoint complete, durable on return.

        It replaces an older checkpoint of that name.

        A store may delete superseded checkpoints within the same fsync, and returns their names.
        After a crash either change may have happened without the other, so `superseded` must not
        name all checkpoints.
        """

    def replace_manifest(self, name: str, manifest: bytes) -> None:
        """Replace a complete checkpoint's manifest atomically, durable on return."""

    def remove(self, name: str) -> None:
        """Delete a checkpoint."""

    def set_aside(self, names: list[str]) -> str:
        """Move checkpoints to a new folder, out of sight of `names()`; return its path or URL."""

    def discard(self, name: str | None = None) -> None:
        """Delete the files of the unfinished checkpoint `name`.

        With None, delete those of all unfinished checkpoints, and the files kept for reuse.
        """

    def free_bytes(self) -> int | None:
        """Return how many bytes can still be written here; None if the store does not tell."""

    def probe(self) -> None:
        """Raise an OSError or CheckpointError if nothing can be written here."""


def open_store(where: str | Path) -> Store:
    """Return a LocalStore for a folder, else a RemoteStore.

    Raises: CheckpointError (see RemoteStore).
    """
    folder = local(where)
    if folder is None:
        from hpcai.checkpoint.remote import RemoteStore

        return RemoteStore(str(where))
    return LocalStore(folder)


def local(where: str | Path) -> Path | None:
    """Return the local folder that a path or URL names, with ~ expanded; None for a remote URL.

    >>> local("file:///scratch/run") == local("/scratch/run") == Path("/scratch/run")
    True
    >>> local("s3://bucket/run") is None
    True
    """
    path = str(where).removeprefix("file://").removeprefix("local://")
    return None if "://" in path else Path(os.path.expanduser(path))


def locate(where: str) -> tuple[Store, str]:
    """Return the store and the name of one checkpoint.

    `where` may be a link to the checkpoint; within a store no link is followed.

    >>> store, name = locate("s/run/step-000000020/")
    >>> store.path(name)
    's/run/step-000000020'
    """
    head, name = naming.split(where)
    store = open_store(head)
    if isinstance(store, LocalStore) and (store.folder / name).is_symlink():
        resolved = (store.folder / name).resolve()
        return LocalStore(resolved.parent), resolved.name
    return store, name
