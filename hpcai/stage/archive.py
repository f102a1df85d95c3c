"""The environment as one tar file on the shared file system, which later jobs use again."""

from __future__ import annotations

import contextlib
import io
import json
import os
import re
import tarfile
import time
from pathlib import Path

from hpcai.common import files, node_disk
from hpcai.errors import DataError
from hpcai.stage import contents
from hpcai.stage.contents import Installation, StagedFile

SIZES = "sizes.json"
"""The file of a copy that lists its files and their sizes; null stands for a link or a folder."""

KEEP_S = 24 * 3600
"""Packing an archive removes those that no job has used for this long."""

ARCHIVE_NAME = re.compile(r"([0-9a-f]{20}|\.unfinished-[0-9a-f]{32})\.tar")
"""Matches our archives, also those that a killed job left unfinished.

With HPCAI_CACHE=$SCRATCH, the folder `environments` may also hold archives of the user.
"""

PACK_WAIT_S = 1800.0

WRITE_BYTES = 4 << 20
"""A shared file system is fast only for large writes."""


def find_or_pack(installation: Installation, listed: list[StagedFile]) -> Path:
    """Return the archive of these entries.

    Raises: OSError; DataError if the environment changes while it is packed.
    """
    key = contents.fingerprint(listed)
    folder = files.cache_folder().absolute() / "environments"
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    path = folder / f"{key}.tar"
    # without a lock, two jobs only do the same work
    with node_disk.locked(folder / "lock", PACK_WAIT_S):
        if path.exists():
            os.utime(path)  # marks it as used, so that `_remove_old` keeps it
            return path
        _remove_old(folder)
        with files.atomic_write(path) as temporary:
            _pack(listed, temporary)
            if contents.fingerprint(contents.entries(installation)) != key:
                raise DataError(f"{installation.prefix} changed while it was packed")
    return path


def _remove_old(folder: Path) -> None:
    for path in folder.iterdir():
        with contextlib.suppress(FileNotFoundError):
            if ARCHIVE_NAME.fullmatch(path.name) and time.time() - path.stat().st_mtime > KEEP_S:
                path.unlink()


def _pack(listed: list[StagedFile], path: Path) -> None:
    """Write the entries into a tar file, with the file SIZES by which a node checks its copy."""
    sizes = {
        entry.name: entry.size if entry.source or entry.text else None
        for entry in listed
        if not entry.is_bytecode
    }
    with (
        open(path, "wb", buffering=WRITE_BYTES) as file,
        tarfile.open(fileobj=file, mode="w") as archive,
    ):
        for entry in (*listed, StagedFile(SIZES, text=json.dumps(sizes))):
            _add(archive, entry)


def _add(archive: tarfile.TarFile, entry: StagedFile) -> None:
    """Add a file, a generated text, a link or a folder to the archive."""
    member = tarfile.TarInfo(entry.name)
    member.mode = 0o700
    member.mtime = int(time.time())
    if entry.source:
        with open(entry.source, "rb") as file:
            status = os.fstat(file.fileno())
            member.size = status.st_size
            member.mode = 0o600 | status.st_mode & 0o100  # private; keeps the owner's execute bit
            # bytecode is valid only beside a source of the same time
            member.mtime = int(status.st_mtime)
            archive.addfile(member, file)
    elif entry.text:
        member.size = len(entry.text)
        archive.addfile(member, io.BytesIO(entry.text.encode("ascii")))
    else:
        member.type = tarfile.SYMTYPE if entry.link else tarfile.DIRTYPE
        member.linkname = entry.link
        archive.addfile(member)
