"""The history of a registry: numbered entries that are only ever added, each with the hash of the one before.

Entry N is the file log/N.json. Its writer has read all entries before it, decided by them what to do, written the whole entry to
a file of its own, and given it the name N by link(). A file system makes that name for one writer only. So of several writers one
succeeds; the others read its entry, decide anew, and try the next number. Hence:

* an entry is there completely or not at all, whenever a writer is killed;
* each decision was made with all entries before it known, as if writers had come one after another;
* some writer always succeeds, and none holds a lock that a killed one could leave.

It needs no more than link() on one file system, which NFS has too. There the answer to link() can get lost, and the second
attempt then finds the name taken; the file's count of names tells that the first had succeeded.

State is a fold over the entries, so nothing else has to be written in the same instant. The chain of hashes makes the history an
audit log: whoever has noted the last hash will notice if an earlier entry is changed, removed or put between others.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import re
import uuid
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

from hpcai.checkpoint import schema
from hpcai.checkpoint.storage import Readable
from hpcai.errors import CheckpointError

LOG, WRITING = "log", "writing"
"""Folders in a registry: of entries, and of files that are not complete."""

FORMAT = 1
"""The number of the form of entries and of what they describe. Entries without a number have this one."""

LARGEST_BYTES = 1 << 24
"""The limit of an entry's size."""

NOTHING = "0" * 64
"""What the first entry has in place of an earlier one's hash."""


class Entry(NamedTuple):
    """An entry: its number, from 1 on, the SHA-256 of its bytes, and its fields."""

    number: int
    hash: str
    fields: dict[str, Any]


FIRST = Entry(0, NOTHING, {})
"""What is before the first entry."""


def after(place: Readable, last: Entry) -> Entry | None:
    """Return the entry that follows `last`; None if there is none yet.

    Raises: CheckpointError if it does not continue the chain; OSError.
    """
    number = last.number + 1
    try:
        raw = place.read(LOG, file_of(number), 0, LARGEST_BYTES + 1)
    except FileNotFoundError:
        return None
    try:
        fields = json.loads(raw)
        known = fields["number"], fields["previous"]
    except (ValueError, LookupError, TypeError, RecursionError):
        known, fields = (0, ""), {}
    if known != (number, last.hash):
        raise CheckpointError(
            f"the history of {place.path(LOG)} is damaged: {file_of(number)} does not continue the entry before it; "
            "put the folder back from a backup"
        )
    require_known(f"{place.path(LOG)}/{file_of(number)}", fields)
    return Entry(number, hashlib.sha256(raw).hexdigest(), fields)


def add(folder: Path, last: Entry, fields: dict[str, Any]) -> Entry | None:
    """Write the entry that follows `last`, durably. Return None if another writer was faster, and nothing was changed.

    Raises: OSError.
    """
    number = last.number + 1
    raw = json.dumps({"format": FORMAT, "number": number, "previous": last.hash, **fields}).encode() + b"\n"
    mine, there = folder / WRITING / unique(), folder / LOG / file_of(number)
    try:
        write(mine, raw)
        os.link(mine, there)
    except FileExistsError:
        if mine.stat().st_nlink != 2:
            return None
    finally:
        with contextlib.suppress(OSError):
            mine.unlink()
    sync(folder / LOG)
    return Entry(number, hashlib.sha256(raw).hexdigest(), fields)


def require_known(path: str, fields: Mapping[str, Any]) -> None:
    """Raise CheckpointError for an entry or a card that a newer version has written."""
    if (found := fields.get("format", FORMAT)) != FORMAT:
        raise CheckpointError(
            f"{path} was written by a newer version of hpcai, with format {schema.describe_json(found)}; update hpcai"
        )


def file_of(number: int) -> str:
    """Return the name of an entry's file."""
    return f"{number:012d}.json"


UNIQUE = re.compile(r"[0-9a-f]{32}")
"""The names that `unique` gives. Other files in a registry are somebody's, and stay."""


def unique() -> str:
    """Return a name that nobody else has or will have."""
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
