"""Keeps a command's outputs from replacing a file of its data, or becoming one."""

from __future__ import annotations

import os
from collections.abc import Sequence
from fnmatch import fnmatch
from pathlib import Path
from typing import TYPE_CHECKING

from hpcai.common import files, urls
from hpcai.data import sources
from hpcai.errors import UsageError

if TYPE_CHECKING:
    from hpcai.data.loading.index import SourceIndex

SHARD_LISTS = ("state.json", "dataset_dict.json", "dataset_info.json", "index.json")
"""The files without samples that the loader reads in a source's folder."""


def data_files(data: str, folder: str | None) -> list[Path]:
    """Return the files of a data set by its name; for the loader's sources only their place.

    Raises: UsageError, DataError.
    """
    spec = sources.with_kind(data, "csv") or data
    if sources.uses_loader(spec):
        return [Path(urls.local_path(sources.place_of(spec, folder)))]
    if sources.form_of(spec) == "table":
        tables, _ = sources.table_files(spec, Path(folder) if folder else None, resumes=True)
        return [path for split in tables.values() for path in split]
    return list(sources.files(spec, Path(folder) if folder else None))


def require_outside(outputs: Sequence[files.Named], data: object, folder: str | None) -> None:
    """Raise UsageError if an output is a file of the data, or would be one of their tables.

    data: a name as for --data, or an object. Sources of the loader also need `require_unlisted`.
    Raises: also DataError, if the data do not exist.
    """
    if not isinstance(data, str):
        encoding = getattr(data, "encoding", None)  # xarray notes there which file it has opened
        source = encoding.get("source") if isinstance(encoding, dict) else None
        files.require_distinct(outputs, [("--data", source)])
        return
    files.require_distinct(outputs, [("--data", path) for path in data_files(data, folder)])
    spec = sources.with_kind(data, "csv") or data
    if sources.form_of(spec) == "table":
        _require_unmatched(outputs, sources.place_of(spec, folder), sources.require(spec).suffixes)


def require_unlisted(outputs: Sequence[files.Named], index: SourceIndex) -> None:
    """Raise UsageError if an output is a file of a loader's source, or would be one next time."""
    # Links may lead into the source from anywhere. The sizes spare a system call for each file.
    sizes = {os.path.getsize(path) for _, path in outputs if path and os.path.isfile(path)}
    listed = (file for shard in index.shards for file in shard.files) if sizes else ()
    # The places too, since an archive has another size than its members.
    inputs = [*index.places, *(file.path for file in listed if file.size in sizes)]
    files.require_distinct(outputs, [("--data", urls.local_path(url)) for url in inputs])
    for place in index.places:
        _require_unmatched(outputs, urls.local_path(place), index.format.suffixes)


def _require_unmatched(outputs: Sequence[files.Named], place: str, suffixes: Sequence[str]) -> None:
    """Raise UsageError if a listing of this folder or pattern would read an output."""
    root = Path(os.path.realpath(os.path.expanduser(place)))
    for option, name in outputs:
        if not name:
            continue
        path = Path(os.path.realpath(name))
        if "**" in place:
            is_within = fnmatch(str(path), str(root).replace("**/", "*"))
        else:
            is_within = any(part == root or part.match(str(root)) for part in (path, *path.parents))
        if is_within and _is_read(path, suffixes):
            raise UsageError(
                f"{option} {name} would be among the files of the data; write it to another folder"
            )


def _is_read(path: Path, suffixes: Sequence[str]) -> bool:
    """Return whether a file is read if it lies in the folder of a source with these suffixes."""
    # here, since one file needs none of the loader's modules
    from hpcai.data.loading.formats import format, table
    from hpcai.data.loading.storage import DataFile

    if table.is_note(DataFile(str(path), path.name, size=0), format.FileFormat):
        return path.name in SHARD_LISTS and path.exists()
    return path.name.lower().endswith(tuple(suffixes))
