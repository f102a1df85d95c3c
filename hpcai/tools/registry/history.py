"""The history of a registry: an append-only log of numbered entries in a hash chain.

Entry N is the file log/N.json. A writer reads all earlier entries, decides what to do, writes the
whole entry to a private file, and gives that file the name N by link(). The file system lets only
one link() create the name. The other writers read the new entry, decide again, and try the next
number. Hence:

* an entry is complete or absent, whenever a writer is killed;
* each decision knows all earlier entries, as if the writers had run one after another;
* some writer always succeeds, and a killed writer leaves no lock behind.

This needs only link() within one file system, which NFS has too. On NFS the reply to link() can get
lost, and the retry then finds the name taken; the file's link count shows that the first attempt
succeeded.

The state is a fold over the entries, so no other file has to change atomically with them. The hash
chain makes the history an audit log: with a noted last hash you can detect that an earlier entry
was changed, removed or inserted. A missing entry is the end of the history only if the folder lists
no later one.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import re
import shutil
import uuid
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, NamedTuple

from hpcai.checkpoint import schema
from hpcai.checkpoint.storage import Readable
from hpcai.errors import CheckpointError

LOG = "log"
"""The folder of a registry for entries."""

WRITING = "writing"
"""The folder for incomplete files."""

FORMAT = 1
"""The format version of entries and of the files that they describe.

An entry without a version has this format.
"""

MAX_ENTRY_BYTES = 1 << 24
"""The limit of an entry's size."""

ENTRY_NAME = re.compile(r"[0-9]{12}\.json")
"""Matches the names from `file_name`."""

NO_HASH = "0" * 64
"""The `previous` hash of the first entry."""


class HistoryEntry(NamedTuple):
    """An entry of the history: its number (from 1), the SHA-256 of its bytes, and its fields."""

    number: int
    hash: str
    fields: dict[str, Any]


START = HistoryEntry(0, NO_HASH, {})
"""A placeholder that precedes the first entry."""


def read_next(store: Readable, last: HistoryEntry) -> HistoryEntry | None:
    """Return the entry that follows `last`; None if there is none yet.

    Raises: CheckpointError if it does not continue the chain; OSError.
    """
    number = last.number + 1
    try:
        raw = store.read(LOG, file_name(number), 0, MAX_ENTRY_BYTES + 1)
    except FileNotFoundError:
        return None
    try:
        fields = json.loads(raw)
        continues_chain = (fields["number"], fields["previous"]) == (number, last.hash)
    except (ValueError, LookupError, TypeError, RecursionError):
        continues_chain = False
    if not continues_chain:
        raise CheckpointError(
            f"the history of {store.path(LOG)} is damaged: {file_name(number)} does not continue "
            "the entry before it; put the folder back from a backup"
        )
    require_known(f"{store.path(LOG)}/{file_name(number)}", fields)
    return HistoryEntry(number, hashlib.sha256(raw).hexdigest(), fields)


def highest_number(names: Iterable[str]) -> int:
    """Return the highest number among the names of entries; 0 if there is none.

    >>> highest_number(["000000000007.json", "000000000002.json", "notes.txt"])
    7
    """
    # Unlike filter(), a generator lets a server's other threads run.
    entries = (name for name in names if ENTRY_NAME.fullmatch(name))
    highest = max(entries, default=file_name(0))
    return int(highest.removesuffix(".json"))


def linked(last: HistoryEntry, fields: Mapping[str, Any]) -> dict[str, Any]:
    """Return all fields of the entry that follows `last`."""
    return {"format": FORMAT, "number": last.number + 1, "previous": last.hash, **fields}


def append(folder: Path, last: HistoryEntry, fields: dict[str, Any]) -> HistoryEntry | None:
    """Write the entry that follows `last`, durably.

    Returns: the entry; None, without any change, if another writer was faster.
    Raises: CheckpointError if `last` is gone, since the new entry would follow a gap; OSError.
    """
    if last.number and not (folder / LOG / file_name(last.number)).exists():
        raise CheckpointError(
            f"the history of {folder} is truncated: expected {file_name(last.number)}, which this "
            "process has read, got no such file; put the folder back from a backup, or start the "
            "process again"
        )
    _restore_writing(folder)
    number = last.number + 1
    raw = json.dumps(linked(last, fields)).encode() + b"\n"
    temporary = folder / WRITING / unique_name()
    target = folder / LOG / file_name(number)
    try:
        write(temporary, raw)
        os.link(temporary, target)
    except FileExistsError:
        # With two links, this link() has succeeded, and NFS has only lost the reply.
        if temporary.stat().st_nlink != 2:  # another writer has taken the number
            return None
    finally:
        with contextlib.suppress(OSError):
            temporary.unlink()
    sync(folder / LOG)
    return HistoryEntry(number, hashlib.sha256(raw).hexdigest(), fields)


def _restore_writing(folder: Path) -> None:
    """Make the folder for incomplete files, for all who may write entries.

    Git, object stores and purges drop empty folders.
    """
    if (folder / LOG).is_dir():
        with contextlib.suppress(FileExistsError):
            (folder / WRITING).mkdir()
            shutil.copymode(folder / LOG, folder / WRITING)


def require_known(path: str, fields: Mapping[str, Any]) -> None:
    """Raise CheckpointError for an entry or a card that a newer version has written."""
    version = fields.get("format", FORMAT)
    if version != FORMAT:
        raise CheckpointError(
            f"{path} was written by a newer version of hpcai, with format "
            f"{schema.describe_json(version)}; update hpcai"
        )


def file_name(number: int) -> str:
    """Return the name of an entry's file."""
    return f"{number:012d}.json"


UNIQUE_NAME = re.compile(r"[0-9a-f]{32}")
"""Matches the names from `unique_name`.

Files with other names are not hpcai's, and `collect` leaves them.
"""


def unique_name() -> str:
    """Return a globally unique name."""
    return uuid.uuid4().hex


def write(path: Path, content: bytes) -> None:
    """Write a new file, durably."""
    with path.open("xb") as file:
        file.write(content)
        file.flush()
        os.fsync(file.fileno())


def sync(folder: Path) -> None:
    """Make the names in a folder durable."""
    handle = os.open(folder, os.O_RDONLY)
    try:
        os.fsync(handle)
    finally:
        os.close(handle)
