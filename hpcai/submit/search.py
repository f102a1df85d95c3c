"""Finds a program's own checkpoints by a pattern, and tells which is the newest.

A restart from an older one overwrites the newer, and times mislead: a copy, a `touch` or an
evaluation changes them. So the order follows from

    1. what jobs have seen being written, which the pattern's record keeps,
    2. the numbers within a *series*: the paths that differ only in their digits,
    3. the times.

With --checkpoint-order time, only the record and the times count.

No file of the program is changed.

Terms: a *version* is a checkpoint's time, size and real path, which any write or `touch` changes. A
*fingerprint* is a hash of samples of its data, which a copy shares. Its *content* is the
fingerprint and the relative path. A *place* is an index in the record's order. *Slots* are numbered
files that a program overwrites in turn, so that their numbers tell no order. A *rival* is a
checkpoint that may be newer than the one taken for the newest.
"""

from __future__ import annotations

import hashlib
import itertools
import os
import re
import subprocess
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from hpcai.common import job_record
from hpcai.common.job_record import PatternRecord
from hpcai.submit.globbing import expand, files_below, unless_absent

KEPT_PREFIX = "hpcai-kept-"
"""The folders beside the log with copies of checkpoints that a restart could overwrite."""

SAMPLES = 16
SAMPLE_BYTES = 4096
"""A fingerprint reads so many pieces of a file, since a checkpoint may have terabytes."""

_JOB_FILES = re.compile(
    r"(slurm|pbs)-[\d_]+\.(log|status)|\.(slurm|pbs|checkpoints)-.*|program\.(sbatch|pbs)|\d.*\.OU"
    r"|_hpcai-training-.*"
)
"""The job's own files. They may lie among the checkpoints, but a longer log is no progress."""

_NUMBER = re.compile(r"[0-9]+(?:\.[0-9]+)?")

_BACKUP = re.compile(r"(?<![a-z])(prev|previous|bak|backup|old|copy)(?![a-z])", re.IGNORECASE)
_LATEST = re.compile("last|latest|current", re.IGNORECASE)
"""Names that speak against the times. They lead to a warning and a copy, or break a tie."""


class FoundCheckpoint(NamedTuple):
    """A file or a directory that the pattern matches.

    Attributes:
        version: changes when any of its files does. A link has that of its target.
        main_file, modified_ns: its largest file and that file's time. An evaluation adds a small
            file to a directory, and changes neither.
        numbers: those in its path that are integers in its whole series. A fraction may be a
            simulated time, which rises, or a loss, which falls.
    """

    path: str
    version: str
    main_file: str
    modified_ns: int
    numbers: tuple[int, ...] = ()

    @property
    def series(self) -> str:
        """The path without its numbers. Only within a series are numbers comparable."""
        return _NUMBER.sub("#", self.path)

    @property
    def last_change_ns(self) -> int:
        """The latest time of any of its files."""
        return _time_of(self.version)

    @property
    def fractions(self) -> list[float]:
        """All numbers in the path. They may be losses, so they raise doubts but set no order."""
        return list(map(float, _NUMBER.findall(self.path)))


class OrderedCheckpoints(NamedTuple):
    """The checkpoints that match a pattern.

    Attributes:
        found: the newest last.
        contents: for each, its path from the working directory, after its fingerprint.
        unseen: those whose content no job has seen before.
        reuses_names, is_witnessed: see PatternRecord and `find`.
    """

    found: list[FoundCheckpoint]
    contents: list[str]
    unseen: set[FoundCheckpoint]
    reuses_names: bool
    is_witnessed: bool

    def noted_in(self, record: PatternRecord) -> PatternRecord:
        """Return the record with this order, which later searches trust more than file times."""
        versions = tuple(one.version for one in self.found)
        contents = tuple(self.contents)
        return record._replace(seen=versions, contents=contents, reuses_names=self.reuses_names)

    def rival(self) -> FoundCheckpoint | None:
        """Return a checkpoint that may be newer than the newest, which a restart could replace.

        restart.py copies the rival first, so that a wrong guess about the order loses no work.
        """
        # The order of a checkpoint that the record knows is no guess.
        if not self.found or self.found[-1] not in self.unseen:
            return None
        *others, newest = self.found
        series = [one for one in others if one.series == newest.series]
        rivals = []
        # Numbers and times disagree, and the program has not yet shown whether it uses slots.
        if not self.reuses_names:
            if _may_be_slots([*series, newest]):
                rivals += [one for one in series if one.modified_ns > newest.modified_ns]
            rivals += [one for one in series if one.numbers > newest.numbers]
        # Times may be those of a copy, so a higher fraction (a simulated time) speaks against them.
        if not self.is_witnessed:
            equals = [one for one in series if one.numbers == newest.numbers]
            rivals += [one for one in equals if one.fractions > newest.fractions]
        # A name such as last.pt speaks against the times too. Against a backup it does so even if
        # the times are true, since GROMACS modifies its backup after the checkpoint.
        if not self.is_witnessed or _BACKUP.search(os.path.basename(newest.path)):
            # A checkpoint that the record knows was written earlier, whatever its name says.
            unseen = [one for one in others if one in self.unseen]
            rivals += [
                one for one in unseen if _rank_of_name(one.path) > _rank_of_name(newest.path)
            ]
        return rivals[-1] if rivals else None

    def doubts(self) -> Iterator[str]:
        """Yield what speaks against a restart from the newest checkpoint.

        These are warnings, not errors, since the order is probably right, and a rival is copied.
        Only the first doubt is told.
        """
        *others, newest = self.found
        advice = "If that is wrong, cancel the job, and move the older checkpoints away"
        series = [one for one in others if one.series == newest.series]
        higher = [one for one in series if one.numbers > newest.numbers]
        later = [one for one in others if one.modified_ns > newest.modified_ns]
        # With slots, an older checkpoint with a higher number is normal.
        if higher and not self.reuses_names:
            yield (
                f"{higher[-1].path!r} has a higher number than {newest.path!r}, but a job wrote "
                f"it earlier, so the job resumes from the lower number. {advice}"
            )
        elif later:
            reason = "by its number" if newest in self.unseen else "by the order of writing"
            yield (
                f"{later[-1].path!r} has a later time than {newest.path!r}, as after a copy. The "
                f"job resumes from {newest.path!r}, which is the newest {reason}. If the times "
                "are right, cancel the job, and add --checkpoint-order time"
            )
        elif rival := self.rival():
            yield (
                f"only its time says that {newest.path!r} is newer than {rival.path!r}, and the "
                "job resumes from it. If that is wrong, cancel the job, and let --checkpoints "
                f"match only {rival.path!r}"
            )


def find(
    pattern: str, record: PatternRecord, is_witnessed: bool = False, trusts_times: bool = False
) -> OrderedCheckpoints:
    """Return the checkpoints in their order. Raises: OSError.

    is_witnessed: whether the program has only just ended, so that nobody has copied its files.
    trusts_times: whether the user has said that names and contents tell no order.

    Each checkpoint gets a place, a known one from the record. `_in_order` breaks the ties.
    """
    found = matches(pattern)
    # An unchanged checkpoint is not read again. Not strict: a record may have no contents.
    known = dict(zip(record.seen, record.contents, strict=False))
    contents = {one: known.get(one.version) or _content(one) for one in found}
    places = _known_places(contents, record)
    unseen = set(found) - places.keys()
    by_version = {version: place for place, version in enumerate(record.seen)}
    if trusts_times:
        # What the record lacks was written since, whatever its node's clock said.
        new = len(record.seen)
        found.sort(
            key=lambda one: (
                by_version.get(one.version, new),
                one.last_change_ns,
                one.numbers,
                one.path,
            )
        )
        return OrderedCheckpoints(
            found, [contents[one] for one in found], unseen, True, is_witnessed
        )
    known_paths = {content.partition(" ")[2] for content in record.contents}
    # New data under a known path shows slots, but only in a series of several: a lone last.pt is
    # always overwritten.
    overwritten = {one.series for one in unseen if contents[one].partition(" ")[2] in known_paths}
    has_reused = sum(one.series in overwritten for one in found) > len(overwritten)
    # Numbers also tell no order once a job has written a lower one after a higher one.
    recorded = sorted((one for one in found if one.version in by_version), key=places.__getitem__)
    has_fallen = any(
        earlier.numbers > later.numbers
        for series in _by_series(recorded)
        for earlier, later in itertools.pairwise(series)
    )
    # After a fallback a program also overwrites the checkpoint that was skipped, or saves below it.
    reuses_names = record.reuses_names or ((has_reused or has_fallen) and not record.rejected)

    last = len(record.seen) - 1
    usable = (one for one, place in places.items() if one.version not in record.rejected)
    # The record's newest checkpoint; None if it has since been deleted, overwritten or rejected.
    newest = next((one for one in usable if places[one] == last), None)
    # The series that are ordered by time, since their numbers name slots.
    by_times = set()
    for series in _by_series(found):
        # Larger numbers pass for slots only just after a launch, when no copy can have set the
        # times.
        is_ring = reuses_names or _may_be_slots(series, may_be_many=is_witnessed)
        if is_witnessed and not is_ring:
            is_ring = _numbers_fall([one for one in series if one in unseen])
        # Times order slots only if a job wrote them. Otherwise they may be the times of a copy.
        if record.is_running and is_ring:
            by_times.add(series[0].series)
    for one in unseen:
        # What a job has written is newer than the rest, whatever its node's clock said. But unless
        # the job has only just ended, a user may have brought an old milestone back.
        if newest and one.series == newest.series and not is_witnessed:
            # Sharing the newest's place lets the numbers decide between the two.
            places[one] = last + 1 if one.series in by_times else last
        else:
            # What appeared while no job ran, such as a rewritten best.pt, counts as the oldest. But
            # if the record's newest is gone too, a run by hand has probably got further.
            places[one] = last + 1 if record.is_running or not newest else -1

    groups = defaultdict(list)
    for one in found:
        groups[places[one]].append(one)
    ordered = [one for key in sorted(groups) for one in _in_order(groups[key], contents, by_times)]
    in_order = [contents[one] for one in ordered]
    return OrderedCheckpoints(ordered, in_order, unseen, reuses_names, is_witnessed)


def _known_places(
    contents: Mapping[FoundCheckpoint, str], record: PatternRecord
) -> dict[FoundCheckpoint, int]:
    """Return the place in the record's order of each checkpoint that the record knows.

    A checkpoint is known by its version, else by fingerprint and path (it was touched), else by its
    fingerprint alone (it was copied). So neither a touch nor a copy makes an old one the newest.
    """
    by_version = {version: place for place, version in enumerate(record.seen)}
    by_content = {content: place for place, content in enumerate(record.contents)}
    by_fingerprint = {_fingerprint(content): place for content, place in by_content.items()}
    # A series of one has no numbers to tell its versions apart, as with last.pt.
    sizes = Counter(one.series for one in contents)
    newest_rank = _rank_of_name(record.seen[-1]) if record.seen else 0
    # If all checkpoints share a fingerprint, it misses what a step changes. The largest file of a
    # directory may hold only frozen weights.
    is_blind = len(by_fingerprint) == 1 < len(by_content)
    places = {}
    for one, content in contents.items():
        place = by_content.get(content, by_fingerprint.get(_fingerprint(content)))
        if one.version in by_version:
            places[one] = by_version[one.version]
            continue
        # A fingerprint may miss what a step changes, such as a small head on a frozen model. So a
        # file such as last.pt that was rewritten during a job counts as new, if its name outranks
        # the name of the record's newest. Its path must be known: under a new path it is a copy.
        may_be_new = record.is_running and content in by_content and sizes[one.series] == 1
        if place is None or (may_be_new and _rank_of_name(one.path) > newest_rank):
            continue
        is_rewritten = record.is_running and one.modified_ns > _time_of(record.seen[place])
        if not (is_blind and is_rewritten):
            places[one] = place
    return places


def _in_order(
    group: Iterable[FoundCheckpoint], contents: Mapping[FoundCheckpoint, str], by_times: set[str]
) -> list[FoundCheckpoint]:
    """Sort checkpoints that share a place, the newest last.

    Numbers order a series, but only times can compare two series. So each series' times are sorted
    and reassigned in the order of its numbers, and then all checkpoints are sorted by time.

    by_times: the series whose numbers tell no order.
    """
    times: dict[FoundCheckpoint, int] = {}
    for series in _by_series(group):
        # Times decide where the integers are equal, as between loss-0.9 and loss-0.2.
        series.sort(key=lambda one: (one.numbers, one.modified_ns))
        if series[0].series in by_times:
            # The sort is stable, so numbers still order equal times.
            series.sort(key=lambda one: one.modified_ns)
        times.update(zip(series, sorted(one.modified_ns for one in series), strict=True))
    first_times: dict[str, int] = {}  # a copy is as old as its original
    for one in sorted(times, key=times.__getitem__):
        first_times.setdefault(_fingerprint(contents[one]), times[one])

    def age(one: FoundCheckpoint) -> tuple[object, ...]:
        first_time = first_times[_fingerprint(contents[one])]
        # A copy sorts beside its original, and after it. Times may be equal, as on a file system
        # with a coarse clock; then last.pt beats best.pt, and a higher number a lower one. The path
        # comes last, so that every search gives the same order.
        return first_time, times[one], _rank_of_name(one.path), one.numbers, one.path

    return sorted(times, key=age)


def _by_series(found: Iterable[FoundCheckpoint]) -> Iterable[list[FoundCheckpoint]]:
    """Group checkpoints by series, since numbers compare only within one."""
    groups = defaultdict(list)
    for one in found:
        groups[one.series].append(one)
    return groups.values()


def _with_numbers(series: Sequence[FoundCheckpoint]) -> Iterator[FoundCheckpoint]:
    """Fill in `numbers`, from the positions at which every path of the series has an integer.

    That takes the whole series: in 0.5, 1, 1.5 the 1 is no step number.
    """
    rows = [_NUMBER.findall(one.path) for one in series]
    # Not strict: a path with a literal # shares a series with paths that have a number there.
    are_integers = [all(map(str.isdecimal, column)) for column in zip(*rows, strict=False)]
    for one, row in zip(series, rows, strict=True):
        yield one._replace(numbers=tuple(map(int, itertools.compress(row, are_integers))))


def _may_be_slots(series: Sequence[FoundCheckpoint], may_be_many: bool = True) -> bool:
    """Return whether the numbers may name files that take turns, as restart.1 and restart.2.

    Slots have small numbers, and steps soon have large ones. Single digits always qualify, and with
    `may_be_many` so do numbers up to the count of files, as in a ring of twelve.
    """
    highest = max(9, len(series)) if may_be_many else 9
    columns = zip(*(one.numbers for one in series), strict=False)
    # A number that all paths share, such as a date or a seed, tells nothing about slots.
    return all(len(set(column)) == 1 or max(column) <= highest for column in columns)


def _numbers_fall(series: Sequence[FoundCheckpoint]) -> bool:
    """Return whether the program has written a lower number after a higher one.

    A number may be a falling temperature, or a time of day. A `touch` gives the same modification
    times, but leaves the times of creation in the numbers' order. Where the file system does not
    keep those, the modification times count, and the higher number is a rival.
    """
    by_numbers = sorted(series, key=lambda one: (one.numbers, one.modified_ns))
    return any(
        lower.modified_ns > higher.modified_ns
        and not 0 < _created_ns(lower.main_file) <= _created_ns(higher.main_file)
        for lower, higher in itertools.pairwise(by_numbers)
    )


def _created_ns(file: str) -> int:
    """Return a file's birth time, which os.stat lacks on Linux; 0 if it is not known."""
    with unless_absent():  # a container may lack the command
        done = subprocess.run(["stat", "-Lc", "%.9W", file], capture_output=True, check=False)
        return int(re.sub(rb"\D", b"", done.stdout) or 0)
    return 0


def _time_of(version: str) -> int:
    return int(version.partition(" ")[0])


def is_best(path: str) -> bool:
    """Return whether a name says that a metric has chosen the checkpoint, as best.pt does."""
    return "best" in os.path.basename(path).lower()


def _rank_of_name(path: str) -> int:
    """Return 1 for a name such as last.pt, -1 for one such as best.pt or a backup's, and else 0.

    A best checkpoint or a backup may be written last and still hold an earlier step.
    """
    name = os.path.basename(path)
    if _BACKUP.search(name) or is_best(path):
        return -1
    return 1 if _LATEST.search(name) else 0


def _fingerprint(content: str) -> str:
    """Return the part of a content (see `_content`) that a copy under another path shares."""
    return content.partition(" ")[0]


def matches(pattern: str) -> list[FoundCheckpoint]:
    """Return the checkpoints in no order of age. A link and its target count once."""
    # The pattern is given in quotes, so no shell has expanded its ~.
    pattern = os.path.expanduser(pattern)
    # The pattern is also tried as a plain path, since a name such as a[1] does not match itself.
    paths = {path.absolute() for path in (Path(pattern), *expand(pattern))}
    by_version: dict[str, FoundCheckpoint] = {}
    # Real paths before links, so that a checkpoint keeps the name with its number.
    for path in sorted(paths, key=lambda path: (os.path.realpath(path) != str(path), path)):
        # ** may reach restart.py's copies, which must not compete with their originals. A user who
        # names such a folder in the pattern wants to resume from the copy.
        is_kept_copy = KEPT_PREFIX in str(path) and KEPT_PREFIX not in pattern
        # A match without files is no checkpoint: an empty directory, or a dangling link.
        if not is_kept_copy and (stats := _file_stats(path)):
            modified_ns = max(stat.st_mtime_ns for stat in stats.values())
            size = sum(stat.st_size for stat in stats.values())
            version = f"{modified_ns} {size} {os.path.realpath(path)}"
            # Sorted, so that among files of equal size every search fingerprints the same one.
            main_file = max(sorted(stats), key=lambda file: stats[file].st_size)
            one = FoundCheckpoint(str(path), version, str(main_file), stats[main_file].st_mtime_ns)
            by_version.setdefault(version, one)
    return [one for series in _by_series(by_version.values()) for one in _with_numbers(series)]


def _file_stats(path: Path) -> dict[Path, os.stat_result]:
    """Return the status of a file, or of all files below a directory.

    A directory's own time does not change when a file in it is rewritten. A file that vanishes
    meanwhile is skipped, since the program may be deleting old checkpoints.
    """
    stats = {}
    for file in files_below(path):
        with unless_absent():
            if not is_of_job(file):
                stats[file] = file.stat()
    return stats


def is_of_job(file: Path) -> bool:
    """Return whether a file is hpcai's or the scheduler's, and so no part of a checkpoint."""
    return bool(_JOB_FILES.fullmatch(file.name))


def _content(one: FoundCheckpoint) -> str:
    """Return a fingerprint, which a copy shares, and the path, which a moved project keeps."""
    pieces = [os.fsencode(one.version)]  # for a file that is gone, or that the user may not read
    with unless_absent():
        size = os.path.getsize(one.main_file)
        last = max(0, size - SAMPLE_BYTES)
        # Spread over the whole file, since checkpoints of one model may begin alike.
        offsets = [last * index // (SAMPLES - 1) for index in range(SAMPLES)]
        # The pattern may match a named pipe. Opening it must not block, and its size of 0 skips
        # pread, which fails on a pipe.
        with open(os.open(one.main_file, os.O_RDONLY | os.O_NONBLOCK), "rb") as file:
            samples = [os.pread(file.fileno(), SAMPLE_BYTES, at) for at in offsets if size]
        pieces = [str(size).encode(), *samples]
    return f"{hashlib.sha256(b''.join(pieces)).hexdigest()[:24]} {os.path.relpath(one.path)}"


def record_path(log_dir: str, pattern: str) -> Path:
    """Return the path of a pattern's record. All jobs with this pattern and log_dir share it."""
    # Relative to the logs, so that a project that is moved as a whole finds its record.
    digest = hashlib.sha256(os.fsencode(os.path.relpath(pattern, log_dir or "."))).hexdigest()
    return Path(log_dir, f".checkpoints-{digest[:16]}")


def read_record(log_dir: str, pattern: str) -> PatternRecord:
    """Return a pattern's record. Raises: UsageError if it is damaged."""
    return job_record.read_part(record_path(log_dir, pattern), PatternRecord())
