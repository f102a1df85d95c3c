"""--checkpoints: the options for a program with its own checkpoints, and the search for these.

Only names, sizes and times are read. No file of the program is opened or changed.
"""

from __future__ import annotations

import contextlib
import glob
import os
import re
import shlex
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from hpcai.errors import UsageError
from hpcai.submit.request import BatchJob

PLACEHOLDER = "{checkpoint}"

SAVE_SIGNALS = ("USR1", "USR2", "TERM", "INT", "HUP", "QUIT", "ALRM", "URG", "XCPU")

_JOB_FILES = re.compile(
    r"(slurm|pbs)-[\d_]+\.(log|status)|\.(slurm|pbs)-.*|program\.(sbatch|pbs)|\d.*\.OU"
)
"""The job's own files. They may lie among the checkpoints, but a longer log is no progress."""


class FoundCheckpoint(NamedTuple):
    """A file or a directory that the pattern matches."""

    path: str
    modified_ns: int
    version: str
    """Changes when the checkpoint is overwritten. A link has that of its target."""


def find(pattern: str, seen: Sequence[str] = ()) -> list[FoundCheckpoint]:
    """Return the checkpoints, the newest last. With equal times, step-10 comes after step-9.

    seen: the versions that an earlier call returned. All others were written since, and so are
        newer, whatever their node's clock said.
    """
    pattern = os.path.expanduser(pattern)
    paths = {Path(name).absolute() for name in (pattern, *glob.glob(pattern, recursive=True))}
    by_version: dict[str, FoundCheckpoint] = {}
    for path in sorted(paths, key=lambda path: (os.path.realpath(path) != str(path), path)):
        if stats := _file_stats(path):
            modified_ns = max(stat.st_mtime_ns for stat in stats)
            size = sum(stat.st_size for stat in stats)
            version = f"{modified_ns} {size} {os.path.realpath(path)}"
            by_version.setdefault(version, FoundCheckpoint(str(path), modified_ns, version))
    places = {version: place for place, version in enumerate(seen)}

    def order(found: FoundCheckpoint) -> tuple[int, int, str]:
        padded_path = re.sub("[0-9]+", lambda number: number[0].zfill(20), found.path)
        return places.get(found.version, len(seen)), found.modified_ns, padded_path

    return sorted(by_version.values(), key=order)


def are_rewritten(found: Sequence[FoundCheckpoint], seen: Sequence[str]) -> bool:
    """Return whether more checkpoints were overwritten than a "last" and a "best" one."""
    old_paths = {version.split(" ", 2)[-1] for version in seen}
    new_versions = {one.version for one in found}.difference(seen)
    return sum(version.split(" ", 2)[-1] in old_paths for version in new_versions) > 2


def _file_stats(path: Path) -> list[os.stat_result]:
    """Return the status of a file, or of all files below a directory."""
    files = [path]
    if os.path.isdir(path):
        files = [Path(folder, name) for folder, _, names in os.walk(path) for name in names]
    stats = []
    for file in files:
        if not _JOB_FILES.fullmatch(file.name):
            with contextlib.suppress(OSError):  # a dangling link, or just deleted
                stats.append(file.stat())
    return stats


def split_arguments(text: str) -> list[str]:
    """Split --restart-args as a shell would, but expand nothing. Raises: UsageError."""
    try:
        return shlex.split(text)
    except ValueError:
        raise UsageError(
            f"--restart-args: expected words as in a shell, got {text!r}; close its quotes, or put "
            "a backslash before a literal quote or backslash"
        ) from None


def of_task(job: BatchJob, task: int) -> BatchJob:
    """Return the job with a task's values for {task} and {OPTION} in its pattern and restart."""
    values = {"{task}": str(task)}
    for flag in job.tasks[task]:
        name, _, value = flag.removeprefix("--").partition("=")
        values[f"{{{name}}}"] = value
    values.pop(PLACEHOLDER, None)
    names = re.compile("|".join(map(re.escape, values)))
    return job._replace(
        checkpoints=names.sub(lambda name: glob.escape(values[name[0]]), job.checkpoints),
        restart_args=[names.sub(lambda name: values[name[0]], word) for word in job.restart_args],
    )


def check(job: BatchJob) -> list[str]:
    """Return notes on how the job will resume. Raises: UsageError if it could not."""
    if any(PLACEHOLDER in word for word in job.arguments):
        raise UsageError(
            f"expected {PLACEHOLDER} in --restart-args, got it after --; the first start has no "
            f"checkpoint, so move that option, as in --restart-args='--resume {PLACEHOLDER}'"
        )
    patterns = [of_task(job, task).checkpoints for task in range(len(job.tasks))]
    if len(set(patterns)) < len(patterns):
        raise UsageError(
            f"--checkpoints: expected a pattern that differs between the tasks of --sweep, got "
            f"{job.checkpoints!r}; put {{task}} into it, or {{OPTION}} for each swept option"
        )
    notes = []
    if re.search(r"\$[{A-Za-z_]", job.checkpoints):
        notes.append(
            f"warning: --checkpoints {job.checkpoints!r} keeps its $ as text, so it may match "
            "nothing. To expand a variable, put the pattern in double quotes"
        )
    if not glob.has_magic(job.checkpoints) and re.search("[0-9]", Path(job.checkpoints).stem):
        notes.append(
            f"warning: --checkpoints {job.checkpoints!r} matches only this one checkpoint. If "
            "your shell has expanded a *, put the pattern in quotes"
        )
    if not any(PLACEHOLDER in word for word in job.restart_args):
        words = (of_task(job, 0) if job.tasks else job).restart_args
        unknown = re.search(r"\{\w*\}", " ".join(words))
        cause = f"warning: {unknown[0]} in --restart-args stays text, so " if unknown else ""
        notes.append(
            f"{cause}the program must find its newest checkpoint by itself; to pass it, write "
            f"--restart-args='--YOUR-OPTION {PLACEHOLDER}'"
        )
    if found := next(filter(None, map(find, patterns or [job.checkpoints])), None):
        notes.append(
            f"{found[-1].path!r} exists, so the job resumes; to start afresh, move the "
            "checkpoints away"
        )
    return notes
