"""Reads the formats' own lists of shards: files like state.json, and names like 00003-of-00008."""

from __future__ import annotations

import collections
import json
import math
import os
import re
from collections.abc import Callable, Container, Iterable, Iterator
from typing import NamedTuple

from hpcai.common.text import one_line
from hpcai.data.loading import lazy_arrow as pa
from hpcai.data.loading.formats import mds
from hpcai.data.loading.formats.arrow import ArrowFiles, Parquet
from hpcai.data.loading.formats.format import FileFormat, unpacked_name
from hpcai.data.loading.storage import DataFile, Storage
from hpcai.errors import DataError

_STATE = "state.json"
_OF_TOTAL = re.compile(
    r"(?P<prefix>.*)(?<!\d)(?P<number>\d{1,6})(?i:of|[-_. ]of[-_. ])(?P<total>\d{1,6})"
    r"(?:-[0-9a-f]{16})?(?!\d)(?P<suffix>[^/]*)"
)
"""The name of a file or a folder that states its number and the total.

In run1_OF12 the word belongs to the second number alone, which is a version.
"""

_YEAR = re.compile(r"(19|20)\d\d")
_NUMBERED = re.compile(r"(?P<prefix>.*?)(?<!\d)(?P<number>\d{1,9})(?P<suffix>\.[^/]*)")
_BEFORE_A_TIME = re.compile(
    r"((?<!\d)(19|20)\d\d(\D?\d\d){0,3}"
    r"|(?<![a-z])([dfht]|it|iter|(time)?step|time"
    r"|hour|day|doy|week|month|year|epoch|frame))\W?_?$",
    re.IGNORECASE,
)
"""The end of a prefix whose number is a date or a step, of which any may be absent."""

_STREAM_END = b"\xff\xff\xff\xff\0\0\0\0"

Entries = dict[str, int | None]
"""The names that a record lists, each with its number of samples if the record states it."""

Exists = Callable[[str], bool]


def _saved_shards(content: bytes, exists: Exists) -> Entries:
    """Read the state.json of a data set that Hugging Face's `datasets` saved."""
    return {entry["filename"]: None for entry in json.loads(content).get("_data_files", ())}


def _saved_splits(content: bytes, exists: Exists) -> Entries:
    """Read a dataset_dict.json, which lists the splits; each has its own state.json."""
    if exists(_STATE):
        raise ValueError(
            f"got {_STATE} too, so one data set was saved over another; delete the older one"
        )
    return {f"{split}/{_STATE}": None for split in json.loads(content)["splits"]}


def _cached_shards(content: bytes, exists: Exists) -> Entries:
    """Read the dataset_info.json in the cache of Hugging Face's `datasets`.

    A saved data set has that file too, but with counts from before its filters, so it is ignored.
    """
    entries: Entries = {}
    for split, about in (json.loads(content).get("splits") or {}).items():
        stem = f"{about.get('dataset_name')}-{split}"
        lengths = about.get("shard_lengths") or [about.get("num_examples")]
        for number, length in enumerate(lengths):
            series = f"-{number:05d}-of-{len(lengths):05d}" if len(lengths) > 1 else ""
            entries[f"{stem}{series}.arrow"] = length
    return entries if not exists(_STATE) and any(map(exists, entries)) else {}


def _parquet_files(content: bytes, exists: Exists) -> Entries:
    """Read a Parquet _metadata file, which has the row groups of all files."""
    pa.load()
    footer = pa.parquet.read_metadata(pa.BufferReader(content))
    counts = collections.Counter[str]()
    for group in map(footer.row_group, range(footer.num_row_groups)):
        counts[group.column(0).file_path] += group.num_rows
    return {name: count for name, count in counts.items() if name and not name.startswith("/")}


def _mds_shards(content: bytes, exists: Exists) -> Entries:
    """Read an MDS index.json. Of a shard's plain and compressed name, take one that exists."""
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

    Attributes:
        folder: the folder of `file`, with a trailing slash.
        is_deep: whether it covers subfolders too.
    """

    file: DataFile
    folder: str
    entries: Entries
    is_deep: bool

    def omits(self, name: str) -> bool:
        """Return whether this record covers a file's folder, but does not list the file."""
        subfolder, slash, _ = name.removeprefix(self.folder).partition("/")
        is_listed = name in self.entries or f"{self.folder}{subfolder}/{_STATE}" in self.entries
        return not is_listed and (self.is_deep or not slash)


def read(
    format_class: type[FileFormat], files: dict[str, DataFile], storage: Storage
) -> Iterator[ShardRecord]:
    """Yield the records among these files by name, the topmost first.

    Raises: DataError for a damaged one.
    """
    readers = _READERS.get(format_class, {})

    def record_of(file: DataFile) -> ShardRecord:
        """Read and parse a record. Its entries get the record's folder as a prefix."""
        folder = file.name.removesuffix(file.basename)
        content = storage.read(file)
        try:
            entries = readers[file.basename](content, lambda name: folder + name in files)
        except (ValueError, LookupError, TypeError, AttributeError, OSError) as error:
            raise DataError(
                f"{file.path}: expected the index of {format_class.name} shards: {one_line(error)}"
            ) from None
        is_deep = any("/" in name for name in entries)
        full_names = {folder + name: count for name, count in entries.items()}
        return ShardRecord(file, folder, full_names, is_deep)

    found = [file for file in files.values() if file.basename in readers]
    found.sort(key=lambda file: file.name.count("/"))
    return (record for record in map(record_of, found) if record.entries)


def absent_by_total(
    files: Iterable[DataFile], report: Callable[[str], None]
) -> Iterator[tuple[DataFile, str]]:
    """Yield (a file of the series, name) for each name that a series like a-00000-of-00008 lacks.

    report: gets a message for a series that seems to be written twice.
    """
    all_series = _series_with_totals(files, report)
    in_group = collections.defaultdict(list)
    for members in all_series:
        for number, (_, match) in members.items():
            for group in _groups_of(match):
                in_group[group].append(number)
    # A group in which no number repeats is one series.
    wider = {group: {*each} for group, each in in_group.items() if len({*each}) == len(each)}
    for members in all_series:
        file, match = next(iter(members.values()))
        found = max([members, *(wider.get(group, ()) for group in _groups_of(match))], key=len)
        total = int(match["total"])
        if len(found) < total:
            numbers = range(1, total + 1) if total in found else range(total)
            yield from ((file, _renumbered(file.name, match, n)) for n in numbers if n not in found)


def _groups_of(match: re.Match[str]) -> list[tuple[str, ...]]:
    """Return the groups of names that may be one series with this one.

    Several folders may divide a series, and names may have an id before or after their number.
    """
    folder, stem = os.path.split(match["prefix"])
    parts = (stem, match["suffix"]), (folder, stem, ""), (folder, "", match["suffix"])
    return [(match["total"], *part) for part in parts]


_Series = dict[int, tuple[DataFile, re.Match[str]]]
"""The files of a series by number, each with the match of its name."""


def _series_with_totals(files: Iterable[DataFile], report: Callable[[str], None]) -> list[_Series]:
    """Group the files with names like a-00000-of-00008 into series."""
    series: dict[tuple[str, str], _Series] = collections.defaultdict(dict)
    for file in files:
        match = _OF_TOTAL.match(unpacked_name(file.name))
        if not match or (number := int(match["number"])) > int(match["total"]):
            continue
        if _YEAR.fullmatch(match["total"]) and len(match["number"]) < 4:  # week_12_of_2023
            continue
        members = series[match["prefix"], match["suffix"]]
        other = None  # a file that cannot be in one series with this one
        if number in members and members[number][1][0] != match[0]:  # not in one shard's folder
            other, _ = members[number]
        elif members:
            first_file, first_match = next(iter(members.values()))
            if int(first_match["total"]) != int(match["total"]):
                other = first_file
        if other is not None:
            report(
                f"expected the shards of one series, got {other.path} and {file.path}; delete the "
                "older series, or choose one by a pattern"
            )
        else:
            members[number] = (file, match)
    return list(series.values())


def range_from(name: str, present: Container[str]) -> str:
    """Return a name with the range of the shards that follow it without a gap; "" without a total.

    >>> range_from("a-00-of-04.tar", {"a-00-of-04.tar", "a-01-of-04.tar", "a-03-of-04.tar"})
    'a-{00..01}-of-04.tar'
    """
    match = _OF_TOTAL.match(name)
    if not match:
        return ""
    first = match["number"]
    last = int(first)
    while _renumbered(name, match, last + 1) in present:
        last += 1
    return f"{match['prefix']}{{{first}..{last:0{len(first)}}}}{name[match.end('number') :]}"


def absent_by_number(files: list[DataFile]) -> Iterator[tuple[DataFile, str, bool]]:
    """Like `absent_by_total`, for a few gaps in a series such as a-000, a-001.

    Splits may divide one series among them. The third value says whether the numbers count shards.
    """
    series: dict[tuple[str, str], list[tuple[int, DataFile]]] = collections.defaultdict(list)
    for file in files:
        match = _NUMBERED.fullmatch(unpacked_name(file.inner))
        if match and "=" not in file.name and not _OF_TOTAL.match(file.name):
            series[match["prefix"], match["suffix"]].append((int(match["number"]), file))
    for pairs in series.values():
        members = dict(pairs)
        if len(members) < len(pairs):
            # Each split has its own numbers, and `shard` writes no empty shard of a small one.
            members = {number: file for number, file in pairs if file.split == "train"}
        if not members:
            continue
        first = min(members)
        last = max(members)
        is_mostly_complete = first <= 1 and last < 2 * len(members)
        match = _NUMBERED.fullmatch(members[first].name)
        if is_mostly_complete and match:
            counts_shards = _counts_shards(match, sorted(members))
            for number in range(first, last):
                if number not in members:
                    yield members[first], _renumbered(match[0], match, number), counts_shards


def _counts_shards(first: re.Match[str], numbers: list[int]) -> bool:
    """Return whether numbers have leading zeros, and are no dates and no steps."""
    prefix = first["prefix"]
    digits = len(first["number"])
    if digits > 1 and re.search(r"(?i)(part|shard|chunk)\W?_?$", prefix):
        return True
    may_be_day = digits == 2 and not os.path.basename(prefix)
    stride = math.gcd(*(number - numbers[0] for number in numbers))
    return digits > 1 and stride == 1 and not may_be_day and not _BEFORE_A_TIME.search(prefix)


def _renumbered(name: str, match: re.Match[str], number: int) -> str:
    """Return a name with another shard number, of as many digits, in place of the matched one."""
    digits = len(match["number"])
    return f"{match['prefix']}{number:0{digits}}{name[match.end('number') :]}"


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
