"""The records that formats keep of their own shards: files such as state.json, and names such as
00003-of-00008.
"""

from __future__ import annotations

import collections
import json
import os
import re
from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

from hpcai.core.text import one_line
from hpcai.data.loading import lazy_arrow as pa
from hpcai.data.loading.formats import mds
from hpcai.data.loading.formats.arrow import ArrowFiles, Parquet
from hpcai.data.loading.formats.format import FileFormat, unpacked_name
from hpcai.data.loading.storage import DataFile, Storage
from hpcai.errors import DataError

_STATE = "state.json"
_OF_TOTAL = re.compile(r"(.*?)(\d{1,6})([-_]of[-_])(\d{1,6})(?:-[0-9a-f]{16})?(?!\d)([^/]*)")
_NUMBERED = re.compile(r"(.*?)(?<!\d)(\d{1,9})(\.[^/]*)")
_STREAM_END = b"\xff\xff\xff\xff\0\0\0\0"

Entries = dict[str, int | None]
"""The names that a record lists, each with its number of samples if the record states it."""

Exists = Callable[[str], bool]


def _saved_shards(content: bytes, exists: Exists) -> Entries:
    return {entry["filename"]: None for entry in json.loads(content).get("_data_files", ())}


def _saved_splits(content: bytes, exists: Exists) -> Entries:
    if exists(_STATE):
        raise ValueError(
            f"got {_STATE} too, so one data set was saved over another; delete the older one"
        )
    return {f"{split}/{_STATE}": None for split in json.loads(content)["splits"]}


def _cached_shards(content: bytes, exists: Exists) -> Entries:
    """Only the cache of `datasets` has files of these names.

    The counts of a saved set are those from before its filters.
    """
    entries: Entries = {}
    for split, about in (json.loads(content).get("splits") or {}).items():
        stem = f"{about.get('dataset_name')}-{split}"
        lengths = about.get("shard_lengths") or [about.get("num_examples")]
        for number, length in enumerate(lengths):
            entries[
                f"{stem}-{number:05d}-of-{len(lengths):05d}.arrow"
                if len(lengths) > 1
                else f"{stem}.arrow"
            ] = length
    return entries if not exists(_STATE) and any(map(exists, entries)) else {}


def _parquet_files(content: bytes, exists: Exists) -> Entries:
    pa.load()
    footer = pa.parquet.read_metadata(pa.BufferReader(content))
    counts = collections.Counter[str]()
    for group in map(footer.row_group, range(footer.num_row_groups)):
        counts[group.column(0).file_path] += group.num_rows
    return {name: count for name, count in counts.items() if name and not name.startswith("/")}


def _mds_shards(content: bytes, exists: Exists) -> Entries:
    choices = (mds.names_of(entry) for entry in json.loads(content)["shards"])
    return {next(filter(exists, names), names[-1]): None for names in choices}


_READERS: dict[type[FileFormat], dict[str, Callable[[bytes, Exists], Entries]]] = {
    ArrowFiles: {
        _STATE: _saved_shards,
        "dataset_dict.json": _saved_splits,
        "dataset_info.json": _cached_shards,
    },
    Parquet: {"_metadata": _parquet_files},
    mds.Mds: {mds.INDEX: _mds_shards},
}


class ShardRecord(NamedTuple):
    """A file that lists shards.

    folder: that of its name, with the slash. is_deep: whether it speaks for subfolders too.
    """

    file: DataFile
    folder: str
    entries: Entries
    is_deep: bool

    def omits(self, name: str) -> bool:
        """Return whether the record would list a file below its folder if that were a shard, and
        does not.
        """
        subfolder, slash, _ = name.removeprefix(self.folder).partition("/")
        is_listed = name in self.entries or f"{self.folder}{subfolder}/{_STATE}" in self.entries
        return not is_listed and (self.is_deep or not slash)


def read(
    form: type[FileFormat], files: dict[str, DataFile], storage: Storage
) -> Iterator[ShardRecord]:
    """Yield the records among these files by name, the topmost first.

    Raises: DataError for a damaged one.
    """
    readers = _READERS.get(form, {})

    def record_of(file: DataFile) -> ShardRecord:
        base = file.name.rpartition("/")[2]
        folder = file.name.removesuffix(base)
        content = storage.read(file)
        try:
            entries = readers[base](content, lambda name: folder + name in files)
        except (ValueError, LookupError, TypeError, AttributeError, OSError) as error:
            raise DataError(
                f"{file.path}: expected the index of {form.name} shards: {one_line(error)}"
            ) from None
        is_deep = any("/" in name for name in entries)
        return ShardRecord(
            file, folder, {folder + name: count for name, count in entries.items()}, is_deep
        )

    found = [file for name, file in files.items() if name.rpartition("/")[2] in readers]
    found.sort(key=lambda file: file.name.count("/"))
    return (record for record in map(record_of, found) if record.entries)


def absent_by_total(files: Iterable[DataFile]) -> Iterator[tuple[DataFile, str]]:
    """Yield each name that a series such as a-00000-of-00008 lacks, after a file of the series.

    Raises: DataError for a series that was written twice.
    """
    series: dict[tuple[str, str], dict[int, tuple[DataFile, re.Match[str]]]] = (
        collections.defaultdict(dict)
    )
    for file in files:
        if match := _OF_TOTAL.fullmatch(unpacked_name(file.name)):
            members = series[match[1], match[5]]
            twin, _ = members.setdefault(int(match[2]), (file, match))
            first, first_match = next(iter(members.values()))
            if twin is not file or int(first_match[4]) != int(match[4]):
                raise DataError(
                    "expected the shards of one series, got "
                    f"{(first if twin is file else twin).path} and {file.path}; delete the older "
                    "series, or choose one by a pattern"
                )
    bases = collections.Counter(
        os.path.basename(match[0]) for members in series.values() for _, match in members.values()
    )
    for members in series.values():
        file, match = next(iter(members.values()))
        total = int(match[4])
        numbers = range(1, total + 1) if total in members else range(total)
        is_unique = all(bases[os.path.basename(member[0])] == 1 for _, member in members.values())
        for name in (
            _renumbered(file.name, match, number) for number in numbers if number not in members
        ):
            if not (is_unique and bases[os.path.basename(unpacked_name(name))]):
                # folders may divide one series among them
                yield file, name


def absent_by_number(files: list[DataFile]) -> Iterator[tuple[DataFile, str]]:
    """As `absent_by_total`, for a few gaps in a series such as a-000, a-001.

    Splits may divide one series among them.
    """
    series: dict[tuple[str, str], list[tuple[int, DataFile]]] = collections.defaultdict(list)
    for file in files:
        if (match := _NUMBERED.fullmatch(unpacked_name(file.inner))) and not re.search(
            "=|[-_]of[-_]", file.name
        ):
            series[match[1], match[3]].append((int(match[2]), file))
    for pairs in series.values():
        members = dict(pairs)
        if len(members) < len(pairs):
            # each split counts for itself, and `shard` writes no empty shard of a small one
            members = {number: file for number, file in pairs if file.split == "train"}
        first = min(members, default=2)
        if (
            first <= 1
            and max(members) < 2 * len(members)
            and (match := _NUMBERED.fullmatch(members[first].name))
        ):
            gaps = (number for number in range(first, max(members)) if number not in members)
            yield from ((members[first], _renumbered(match[0], match, number)) for number in gaps)


def _renumbered(name: str, match: re.Match[str], number: int) -> str:
    return f"{match[1]}{number:0{len(match[2])}}{name[match.end(2) :]}"


def require_stream_end(reader: FileFormat, file: DataFile) -> None:
    """Raise ValueError for an Arrow stream without its end marker.

    The marker is optional, but `datasets` writes it.
    """
    if isinstance(reader, ArrowFiles) and (reader.options.verify or _OF_TOTAL.fullmatch(file.name)):
        end = reader.storage.read(file, max(0, file.size - len(_STREAM_END)))
        if not end.endswith((_STREAM_END, b"ARROW1")):
            raise ValueError(
                "expected the marker at the end of an Arrow stream, got none; the file is cut, or "
                "was not closed"
            )
