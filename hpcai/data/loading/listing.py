"""Lists a source's files: each has samples of a split, or is left out for a stated reason."""

from __future__ import annotations

import bisect
import collections
import fnmatch
import functools
import glob
import itertools
import os
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any

from hpcai.common.text import common_prefix, counted, name_list, printable, short_repr
from hpcai.common.urls import require_no_secret
from hpcai.data.loading import partitions, records
from hpcai.data.loading.columns import FileColumn
from hpcai.data.loading.formats import folders, table
from hpcai.data.loading.formats.arrow import Parquet
from hpcai.data.loading.formats.format import (
    ALPHABETICAL,
    BY_NUMBER,
    UNFILTERED,
    FileFormat,
    ReadOptions,
    unpacked_name,
)
from hpcai.data.loading.formats.mds import Mds
from hpcai.data.loading.formats.named_arrays import NamedArrays
from hpcai.data.loading.formats.npy import Npy
from hpcai.data.loading.splits import ALL, CHOICES, NAMED, OTHER, SPLITS, splits_named, with_splits
from hpcai.data.loading.storage import DataFile, FoundFile, Storage, join_stores, location
from hpcai.errors import DataError, UsageError

MAX_RANGE = 1_000_000
"""The maximum length of a range such as {000..999}."""

NAMED_FILES = 3
"""The number of files that a message names for each reason."""

NOTES = "of notes, metadata or caches"
"""The only reason to leave files out that causes no warning."""

_HIDDEN = re.compile(r"/(\.[^/]*|(_temporary|__MACOSX)(?=/)|cache-[0-9a-f]{16}[^/]*\.arrow$)")
"""The names that programs keep for themselves, as macOS, Spark and Hugging Face's `datasets` do."""

_UNDERSCORED = re.compile(r"/(_[^/=]*((?=/)|\.(parquet|arrow|feather)$))")
"""The names that pyarrow and Spark skip."""

_UNFINISHED = re.compile(
    r"(.*)\.(part|partial|incomplete|crdownload|xz|zip|7z|gz|bz2|zstd?|lz4)", re.IGNORECASE
)
"""The name of a file that is still being downloaded, or that is yet to be unpacked."""

_NO_FOLDER_OF_SAMPLES = re.compile(r"latest|last|current|best|.*\.[a-z]\w*", re.IGNORECASE)
"""The name of a link that stands for one of its neighbors, or for a file."""

_TABLE_LOG = re.compile(r"/(_delta_log/|\.hoodie(/|$)|metadata/[^/]*\.metadata\.json$)")
_RANGE = re.compile(r"\{(\d+)\.\.(\d+)\}")
_NUMBER = re.compile(r"[0-9a-f]{20,}|(\d+)(\.\d+|)")
"""A hash, or else a number's integer part and its fraction."""


def listing_like(encoding: Mapping[str, Any] | None) -> str:
    """Return the listing that holds out the same rows as the run of a model, if there is one.

    An encoding that names no listing stands for the alphabetical one.
    """
    return str(encoding.get("listing", ALPHABETICAL)) if encoding else BY_NUMBER


def source_paths(source: Any) -> tuple[str, ...]:
    """Return a source as paths, patterns or URLs. Raises: UsageError."""
    members = source if isinstance(source, (list, tuple)) else [source]
    are_paths = all(isinstance(item, (str, os.PathLike)) and os.fspath(item) for item in members)
    if not members or not are_paths:
        raise UsageError(
            "source: expected a folder, file, pattern or URL, or a list of these, got "
            f"{short_repr(source)}"
        )
    paths = tuple(os.fsdecode(member) for member in members)
    for path in paths:
        require_no_secret("source", path)
    return paths


class Listing:
    """The files of a source, which one rank lists once. Raises: UsageError, DataError.

    Attributes:
        name: the source, for messages.
        format_class: its format; by default that of the files.
        files: those with samples, each with its split; in the order of the places, and sorted
            within each.
        left_out: all other files, by the reason.
        notes: the left-out files that may be a format's metadata.
        missing: by name, those of `files` that do not exist, each with the reason to expect it.
        counts: by name, a file's number of samples, and the metadata file that states it.
        doubts: warnings about Parquet's _metadata, where it is stale or damaged.
        remarks: the format's warnings, one for each subject.
        partitions: the columns whose values are in folder names.
    """

    def __init__(
        self,
        places: Sequence[str],
        options: ReadOptions,
        storage: Storage,
        format_class: type[FileFormat] | None = None,
    ):
        self.name = places[0] if len(places) == 1 else f"{places[0]} and {len(places) - 1:,} more"
        self.left_out: dict[str, list[DataFile]] = collections.defaultdict(list)
        self.missing: dict[str, str] = {}
        self.counts: dict[str, tuple[int, str]] = {}
        self._options = options
        self._gaps: list[DataFile] = []
        self.places = places
        self.doubts: list[str] = []
        self.remarks: dict[str, str] = {}
        self._root, found = _find(places, storage)
        self._places = {entry.path: place for place, entries in found for entry in entries}
        entries = [entry for _, group in found for entry in group]
        self.files = []
        for entry in entries:
            name = location(entry.path)[len(self._root) :]
            self.files.append(DataFile(entry.path, name, entry.size, version=entry.version))
        self._drop_runs()
        self._choose_format(storage, format_class)
        by_folder = self.format_class.splits_by_folder
        self.partitions: tuple[FileColumn, ...] = ()
        if options.listing == UNFILTERED:
            if self.format_class is Mds:
                self._follow_records(storage)
            self.files = with_splits(self.files, by_folder)
            return
        self._drop_links({entry.path: entry.real for entry in entries if entry.real})
        self._require_available({entry.path for entry in entries if not entry.size})
        if by_folder:
            self.files = folders.at_class_level(with_splits(self.files, by_folder))
            return
        try:
            self._follow_records(storage)
        except DataError as error:
            if options.verify or self.format_class is not Parquet:  # its _metadata is optional
                raise
            self.doubts.append(str(error))
        if unlisted := self.left_out.get("that _metadata does not list"):
            # Dask leaves such files out, and pyarrow reads them.
            self._refuse(
                f"expected only the files that _metadata lists, got {unlisted[0].path} too; to "
                "read all files, give a pattern such as 'FOLDER/**/*.parquet', or else remove the "
                "unlisted ones"
            )
        self._drop_packed_copies()
        self._follow_totals()
        self.files = with_splits(self.files, by_folder)
        self._follow_numbers()
        if self.format_class is NamedArrays:
            self.files = NamedArrays(storage, options).with_inner_splits(self.files)
        self.partitions = partitions.columns_of(self.files)

    def _drop(self, reason: str, applies: Callable[[DataFile], object]) -> None:
        """Move the files to which a test applies from `files` to `left_out`."""
        kept: list[DataFile] = []
        for file in self.files:
            if applies(file):
                self.left_out[reason].append(file)
            else:
                kept.append(file)
        self.files = kept

    def _drop_runs(self) -> None:
        """Leave out the folders of hpcai's own runs, whose metrics would pass for samples."""

        def folders_with(base: str) -> set[str]:
            names = (file.name for file in self.files)
            return {name.removesuffix(base) for name in names if name.endswith(f"/{base}")}

        with_logs = folders_with("metrics.jsonl") | folders_with("events.jsonl")
        runs = tuple(with_logs & folders_with(".lock"))
        if runs:
            self._drop("of training runs", lambda file: file.name.startswith(runs))

    def _has_unnamed_part(self, file: DataFile, pattern: re.Pattern[str]) -> bool:
        """Return whether a component of a file's path matches, and the user did not name it."""
        if not pattern.search(f"/{file.name}"):
            return False
        written = self._places[file.path].split("/")
        actual = location(file.path).split("/")
        common_parts = len(common_prefix([written, actual]))
        unnamed_path = "/".join(["", *actual[common_parts:]])
        for match in pattern.finditer(unnamed_path):
            part = match[1]
            # As in a shell, a wildcard names it only if the first character is spelled out.
            is_named = any(
                wildcard[:1] == part[0] and fnmatch.fnmatchcase(part, wildcard)
                for wildcard in written[common_parts:]
            )
            if not is_named:
                return True
        return False

    def _choose_format(self, storage: Storage, format_class: type[FileFormat] | None) -> None:
        """Set `format_class`, and leave out hidden files, metadata and other formats' files."""
        log = next((file for file in self.files if _TABLE_LOG.search(f"/{file.name}")), None)
        if log:
            raise DataError(
                f"{log.path} is the log of a Hudi, Delta or Iceberg table, whose folder keeps "
                "deleted rows too; expected plain files: give the list of the table's present "
                "files"
            )
        self._drop("hidden", lambda file: self._has_unnamed_part(file, _HIDDEN))
        hidden = self.left_out.pop("hidden", [])
        underscored = {
            file.path for file in self.files if self._has_unnamed_part(file, _UNDERSCORED)
        }
        if format_class is None:
            format_class, matching = table.choose(self.files, self._options, self.name, storage)
        else:
            matching = [
                file
                for file in _ending_in(self.files, format_class.suffixes)
                if not table.is_note(file, format_class)
            ]
        self.format_class = format_class
        if self._options.listing == UNFILTERED:
            underscored.clear()
            matching = _ending_in(self.files, format_class.suffixes) or _ending_in(
                self.files, (".json",)
            )
        names = {file.name for file in matching}
        if self.format_class.splits_by_folder:
            # a class may be named _silence_, so only copies are left out
            suspects = (file for file in matching if file.path in underscored)
            underscored = {
                file.path for file in suspects if re.sub("(?<![^/])_[^/]*/", "", file.name) in names
            }
        if underscored and any(file.path not in underscored for file in matching):
            self._drop(
                "whose name or folder begins with _",
                lambda file: file.path in underscored and file.name in names,
            )
            self._drop(NOTES, lambda file: file.path in underscored)
        self._drop(
            NOTES, lambda file: file.name not in names and table.is_note(file, self.format_class)
        )
        self._other_type = f"that are not {self.format_class.name} of a known type"
        self._drop(self._other_type, lambda file: file.name not in names)
        self.notes = [file for file in self.left_out[NOTES] if file.path not in underscored]
        for file in hidden:
            base = file.basename.lower()
            has_suffix = base.endswith(self.format_class.suffixes)
            has_samples = has_suffix and not base.startswith(("._", "cache-"))
            reason = "that are hidden or temporary" if has_samples else NOTES
            self.left_out[reason].append(file)

    def _drop_links(self, real_paths: dict[str, str]) -> None:
        """Keep one name per split of a file that has symbolic links, if possible its real name."""
        counts = collections.Counter(real_paths.values())
        groups = collections.defaultdict(list)
        for file in self.files:
            real = real_paths.get(file.path, "")
            if counts[real] > 1:
                column = file.basename if self.format_class is Npy else ""
                groups[real, splits_named(file.name), column].append(file)
        links: set[str] = set()
        for (real, _, _), group in groups.items():
            originals = [file for file in group if real.endswith(f"/{file.name}")]
            bases = {file.basename for file in group}
            # Otherwise the links point into a cache that stores equal content once.
            if originals or len(bases) == 1:
                kept = (originals or group)[0]
                links.update(file.path for file in group if file is not kept)
        self._drop("that are links to other files of the source", lambda file: file.path in links)

    def _require_available(self, empty: set[str]) -> None:
        """Refuse files that only stand for samples, such as a link to an unmounted disk.

        empty: the paths that were listed without bytes.
        """
        dangling = {path for path in empty if os.path.islink(path) and not os.path.exists(path)}
        for file in self.files:
            if file.path in dangling and not self._options.resumes:
                self.missing[file.name] = "expected a file, got a link that leads nowhere"
        names = {unpacked_name(file.name) for file in self.files}
        for file in self.left_out.get(self._other_type, ()):
            if file.path in dangling and self._may_be_folder_of_samples(file):
                self._refuse(f"{file.path} is a link that leads nowhere; restore or remove it")
            match = _UNFINISHED.fullmatch(file.name)
            if not match or unpacked_name(match[1]) in names:
                continue
            inner = _ending_in([file._replace(name=match[1])], self.format_class.suffixes)
            if inner and not table.is_note(inner[0], self.format_class):
                self._refuse(
                    f"{file.path}: expected {self.format_class.name}, got a packed or unfinished "
                    "file; unpack or finish it, or choose the other files by a pattern"
                )

    def _may_be_folder_of_samples(self, link: DataFile) -> bool:
        """Return whether a link is named like a year or a split, or lies beside such folders."""
        if _NO_FOLDER_OF_SAMPLES.fullmatch(link.basename):
            return False
        if link.basename[0].isdigit() or splits_named(link.basename):
            return True
        folder = link.name.removesuffix(link.basename)
        return any(fnmatch.fnmatchcase(x.name, f"{glob.escape(folder)}*/*") for x in self.files)

    def _refuse(self, message: str) -> None:
        """Raise DataError, unless the files are those of a resumed run."""
        if not self._options.resumes:
            raise DataError(printable(message))

    def _drop_packed_copies(self) -> None:
        """Of a.jsonl and a.jsonl.gz, keep the name that sorts first."""
        chosen = {
            unpacked_name(file.name): file
            for file in sorted(self.files, key=lambda file: file.name, reverse=True)
        }
        self._drop(
            "that are compressed copies of others",
            lambda file: chosen[unpacked_name(file.name)] is not file,
        )

    def _follow_records(self, storage: Storage) -> None:
        """Apply the format's own lists of shards: drop unlisted files, and note missing ones."""
        present = {file.name: file for file in self.files + self.notes}
        dropped = {file.name for group in self.left_out.values() for file in group}
        names = sorted(present)
        stale: dict[str, str] = {}  # the reason to drop each unlisted file
        for record in records.read(self.format_class, present, storage):
            if record.entries.keys() & stale.keys() and record.file.name in stale:
                continue
            unpacked = set(map(unpacked_name, record.entries))
            reason = f"that {record.file.basename} does not list"
            folder_start = bisect.bisect_left(names, record.folder)
            # The highest code point sorts after every name in the folder.
            folder_stop = bisect.bisect(names, f"{record.folder}\U0010ffff")
            for name in names[folder_start:folder_stop]:
                if record.omits(name):
                    stale[name] = NOTES if unpacked_name(name) in unpacked else reason
            for name, count in record.entries.items():
                if count is not None:
                    self.counts[name] = (count, record.file.path)
            absent = (
                name for name in record.entries if name not in present and name not in dropped
            )
            for file in self._in_scope((record.file, name) for name in absent):
                self._add_missing(file, f"which {record.file.path} lists", example="")
        for reason in sorted(set(stale.values())):
            self._drop(
                reason,
                lambda file, reason=reason: stale.get(file.name) == reason,  # type: ignore[misc]
            )

    def _follow_totals(self) -> None:
        """Note the shards that a series such as 00003-of-00008 lacks."""
        unnamed = [file for file in self.files if self._places[file.path] != location(file.path)]
        present = {file.name for file in unnamed}
        example = functools.cache(lambda file: records.range_from(file.name, present))
        for neighbor, name in records.absent_by_total(unnamed, self._refuse):
            part = neighbor.path.removesuffix(neighbor.name) + example(neighbor)
            for file in self._in_scope([(neighbor, name)]):
                self._add_missing(file, "which the names of the others state", part)

    def _follow_numbers(self) -> None:
        """Note the gaps in a series such as part-00003. Of a folder's shards none may be absent."""
        # Spark marks a complete folder, and writes no file for an empty partition.
        complete = {os.path.dirname(x.path) for x in self.notes if x.basename == "_SUCCESS"}
        for neighbor, name, counts_shards in records.absent_by_number(self.files):
            is_in_folder = location(neighbor.path).startswith(f"{self._places[neighbor.path]}/")
            is_needed = is_in_folder and os.path.dirname(neighbor.path) not in complete
            for file in self._in_scope([(neighbor, name)]):
                if counts_shards and is_needed:
                    ending = unpacked_name(name).rpartition(".")[2]
                    pattern = f"{neighbor.path.removesuffix(neighbor.name)}**/*.{ending}"
                    pattern += name.removeprefix(unpacked_name(name))
                    missing = file._replace(split=neighbor.split)
                    self._add_missing(missing, "which the numbers of the others imply", pattern)
                else:
                    self._gaps.append(file)

    def _in_scope(self, absent: Iterable[tuple[DataFile, str]]) -> list[DataFile]:
        """Return the absent files that the user's path or pattern would have matched.

        Args:
            absent: each absent name, after a neighboring file that exists.
        """
        files = []
        for neighbor, name in absent:
            place = self._places[neighbor.path]
            path = self._root + name
            patterns = (f"{glob.escape(place)}/*", place.replace("**/", "*"), f"{place}/*")
            if any(fnmatch.fnmatchcase(path, pattern) for pattern in patterns):
                self._places[path] = place
                files.append(DataFile(path, name, size=0))
        return files

    def _add_missing(self, file: DataFile, reason: str, example: str) -> None:
        """Note an absent shard, which is broken for those who read its split.

        example: a pattern or a range of shards that exist, if one is known.
        """
        if self._options.resumes and self.format_class is not Mds:
            self._gaps.append(file)
        elif file.name not in self.missing:
            such_as = example and f" such as '{example}'"
            self.missing[file.name] = (
                f"expected this file, {reason}, got none (to take only some shards, name them in a "
                f"list, or by a range or pattern{such_as})"
            )
            self.files.append(file)

    @property
    def splits(self) -> list[str]:
        """The splits that have files, in the order of CHOICES."""
        present = {file.split or OTHER for file in self.files}
        return [split for split in CHOICES if split in present]

    @property
    def named_splits(self) -> list[str]:
        """Those of "train", "test" and "validation" that have files."""
        return [split for split in self.splits if split in NAMED]

    def of_split(self, split: str | None) -> list[DataFile]:
        """Return the files of a split, in the order of their samples.

        Raises: DataError if there are none, or if None would mix training data with other splits.
        """
        files = self._select(split)
        return self._by_number(files) if self._options.listing == BY_NUMBER else files

    def _by_number(self, files: list[DataFile]) -> list[DataFile]:
        """Sort the files of each place so that x_2 comes before x_10."""
        if self.format_class.splits_by_folder:  # as in torchvision; a column names each file
            return files
        by_place = itertools.groupby(files, lambda file: self._places[file.path])
        return [file for _, group in by_place for file in sorted(group, key=_padded_name)]

    def _select(self, split: str | None) -> list[DataFile]:
        if split == ALL:
            return self.files
        for file in self.files:
            if file.split and file.split not in NAMED:
                raise DataError(
                    f"{file.path}: expected a name that marks one split, got {file.split}; name "
                    "its folder as the source"
                )
        named = self.named_splits
        if split is None and {*named} > {"train"}:
            raise DataError(
                f"{self.name} has the splits {name_list(self.splits)}; choose a split, as in "
                "split='train', or read every split with split='all'"
            )
        if split is None:
            return self.files
        wanted = SPLITS.get(split, split)
        if not named and SPLITS.get(os.path.basename(self._root.rstrip("/")).lower()) == wanted:
            return self.files
        if chosen := [file for file in self.files if (file.split or OTHER) == wanted]:
            return chosen
        raise DataError(
            f"{self.name}: expected files or a folder named {split}, got "
            f"{name_list(sorted(named)) or 'no splits'}"
        )

    def warnings(self, splits: Sequence[str | None]) -> Iterator[str]:
        """Yield the warnings for a user who reads these splits."""
        named = self.named_splits
        unmarked = [file for file in self.files if named and not file.split]
        wanted = {SPLITS.get(split or "", split) for split in splits}
        if len(named) > 1 and None in wanted:
            yield f"took the splits {name_list(self.splits)} together; give a split, or 'all'"
        elif unmarked and None in wanted:
            others = describe(unmarked, "of no split")
            yield f"took the split {named[0]} together with {others}; give a split, or 'all'"
        elif unmarked and named[0] in wanted and OTHER not in wanted:
            yield f"skipped {describe(unmarked, 'whose names mark no split')}"
        for reason, group in self.left_out.items():
            if reason != NOTES:
                yield f"skipped {describe(group, reason)}"
        if self._gaps:
            gaps = [*dict.fromkeys(self._gaps)]
            yield f"did not find {describe(gaps, 'that the others imply')}"
        yield from self.doubts[:NAMED_FILES]
        yield from map(printable, self.remarks.values())
        if self.partitions and self.format_class.skips_unwanted:
            keys = name_list([column.name for column in self.partitions])
            yield (
                f"skipped the partitions' columns {keys}, which files of "
                f"{self.format_class.name} cannot have"
            )
        if self.format_class.splits_by_folder and self._options.wants("label"):
            used = {file.split for chosen in splits for file in self._select(chosen)}
            for split in sorted(used):
                yield from folders.class_warnings(self.files, split)


def _ending_in(files: list[DataFile], suffixes: tuple[str, ...]) -> list[DataFile]:
    return [file for file in files if file.name.lower().endswith(suffixes)]


def _padded_name(file: DataFile) -> str:
    """Return a file's name with zeros before its numbers, so that they sort by value."""
    return _NUMBER.sub(
        lambda match: match[1].zfill(20) + match[2] if match[1] else match[0], file.name
    )


def files_by_split(
    place: str, suffixes: Sequence[str], rule: str = BY_NUMBER, resumes: bool = False
) -> tuple[dict[str, list[str]], list[str]]:
    """Return the tables with these suffixes by split (or under "all"), and warnings about others.

    Raises: UsageError, DataError.
    """
    format_class = type(
        "Tables",
        (FileFormat,),
        {"name": "tables", "suffixes": tuple(suffixes), "skips_unwanted": True},
    )
    options = ReadOptions(block_limit=0, listing=rule, resumes=resumes)
    listing = Listing([place], options, Storage(), format_class)
    for file in listing.files:
        if file.name in listing.missing:
            raise DataError(printable(f"{file.path}: {listing.missing[file.name]}"))
    splits = each_split(listing) if listing.files else []
    paths = {split or ALL: [file.path for file in listing.of_split(split)] for split in splits}
    return paths, list(listing.warnings(splits))


def each_split(listing: Listing) -> Sequence[str | None]:
    """Return the named splits of a source, or else None for all of it."""
    return listing.named_splits or [None]


def describe(files: Sequence[DataFile], reason: str) -> str:
    """Return the number of files, the reason, and the first paths."""
    examples = ", ".join(file.path for file in files[:NAMED_FILES])
    return printable(f"{counted(len(files), 'file')} {reason}, as {examples}")


def _find(places: Sequence[str], storage: Storage) -> tuple[str, list[tuple[str, list[FoundFile]]]]:
    """Return the folder of all places, and the location of each place with its files.

    Raises: DataError.
    """
    seen: set[str] = set()
    found = []
    roots = []
    for place in (expanded for pattern in places for expanded in _expand_range(pattern)):
        place = place.rstrip("/") if "://" in place else os.path.abspath(os.path.expanduser(place))
        entries = join_stores(place, storage.find(place))
        paths = [
            entry.path
            for entry in entries
            if entry.real or not os.path.basename(entry.path).startswith(".")
        ]
        if not paths:
            raise DataError(
                f"{place}: no files found; expected a file, a folder with files, or a pattern that "
                "matches files"
            )
        for path in paths:
            if path in seen:
                raise DataError(f"expected each file once, got {path} twice")
        seen.update(paths)
        place = location(place)
        ends = [location(paths[0]), location(paths[-1])]
        is_folder = ends[0].startswith(f"{place}/")
        root = f"{place}/" if is_folder else _common_folder(ends)
        roots.append(root)
        found.append((place, [entry for entry in entries if location(entry.path).startswith(root)]))
    return _common_folder(roots), found


def _common_folder(paths: list[str]) -> str:
    """Return the longest beginning of all paths that ends in a slash.

    os.path.commonpath would damage URLs.
    """
    common = common_prefix(paths)
    return common[: common.rfind("/") + 1]


def _expand_range(place: str) -> list[str]:
    """Expand a brace range.

    >>> _expand_range("a-{08..10}.tar")
    ['a-08.tar', 'a-09.tar', 'a-10.tar']
    """
    match = _RANGE.search(place)
    if match is None:
        return [place]
    numbers = range(int(match[1]), int(match[2]) + 1)
    if not 0 < numbers.stop - numbers.start <= MAX_RANGE:
        raise UsageError(
            f"{place}: expected a range of 1 to {MAX_RANGE:,} rising numbers, got {match[0]}"
        )
    prefix = place[: match.start()]
    suffix = place[match.end() :]
    digits = len(match[1])
    return [f"{prefix}{number:0{digits}}{suffix}" for number in numbers]
