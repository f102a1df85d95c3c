"""`python -m hpcai.submit.restart EVENT JOB-FILE PATTERN COMMAND [RESTART-ARGS]`.

job.sh calls it to decide on the restart of a program with its own checkpoints, and evaluates the
bash that it prints.

    start        an allocation begins: set `resume`, the further arguments of the program
    failure      the program has died at once: set `resume` and `tries_again`, if that may help
    writing      the program is about to be killed: read the files that are open for writing, and
                 print a checkpoint that it is writing, if any
    preemption   the program was stopped early: end the job unless a requeue is worth it
    time-limit   the same, after a whole allocation
    error        the program has failed for good: record the order for the next job
    finished     the program has ended with 0: delete the record
"""

from __future__ import annotations

import os
import shlex
import shutil
import sys
import time
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

from hpcai.core import files, job_record
from hpcai.core.job_record import PatternRecord
from hpcai.errors import UsageError
from hpcai.submit import search
from hpcai.submit.pattern import PLACEHOLDER
from hpcai.submit.search import FoundCheckpoint

MAX_IDLE_ALLOCATIONS = 2
"""A preemption may come before the next checkpoint is due, but not so often in a row."""

MAX_FALLBACKS = 2
"""If so many older checkpoints fail too, the cause is not a truncated file."""

RETRY_PAUSE_S = 10
"""Time for a passing cause to pass, such as a GPU that the job before still holds."""

SETTLE_S = 2.0
"""Checkpoints that do not change for so long, and are not open, are not being written."""


class Restarts:
    """A job's record and its program's checkpoints. The methods yield lines of bash."""

    def __init__(
        self, job_file: str, checkpoints: str, command: str, arguments: Sequence[str]
    ) -> None:
        self._log_dir = os.path.dirname(job_file)
        self._pattern = checkpoints
        self._arguments = arguments
        self._command = search.digest_of(command)
        record = search.read_record(self._log_dir, checkpoints)
        if record.job != job_file:
            of_0_7 = job_record.read_part(f"{job_file}.pattern", PatternRecord())
            record = of_0_7._replace(job=job_file) if of_0_7.starts else _inherited(record)
        self._listing = search.find(checkpoints, record)
        self._record = record._replace(job=job_file)
        self._usable = [one for one in self._listing.found if one.version not in record.rejected]
        self._has_saved = bool(self._usable) and self._usable[-1].version not in record.seen

    def start(self) -> Iterator[str]:
        """Resume from the newest checkpoint. The scheduler may have requeued the job unasked."""
        record = self._record
        if record.checkpoint and record.starts and not self._usable:
            yield _give_up(
                f"expected a checkpoint such as {record.checkpoint!r}, got none that works; "
                "restore it, or submit again to start afresh"
            )
            return
        if self._usable and self._usable[-1] == self._listing.found[-1]:
            yield from self._warnings()
            if rival := self._listing.rival():
                yield self._keep(rival)
        self._record = record._replace(fallbacks=0, failures=0, command=self._command)
        yield from self._resume(record.starts)

    def fall_back(self) -> Iterator[str]:
        """Try the failed restart again, and then the checkpoint before it, if that is safe."""
        record = self._record
        if self._has_saved or not record.checkpoint:
            return
        *earlier_starts, version = record.starts
        died = f"the program failed soon after its restart from {record.checkpoint!r}"
        advice = "If that checkpoint is truncated, move it away and submit again"
        failed = next((one for one in self._usable if one.version == version), None)
        if failed is None:
            yield _say(f"{died}, which has changed since. See the program's error above")
            return
        before = self._before(failed)
        if not record.failures:
            yield _say(f"warning: {died}; trying the same again, since the error may pass")
            self._record = record._replace(failures=1)
            yield f"shielded sleep {RETRY_PAUSE_S}"
        elif not any(PLACEHOLDER in word for word in self._arguments):
            yield _say(f"{died}, and --restart-args has no {PLACEHOLDER}. {advice}")
            return
        elif record.fallbacks and (record.fallbacks >= MAX_FALLBACKS or not before):
            yield _say(f"{died} too. See its error above, and check --restart-args")
            return
        elif not before:
            yield _say(f"{died}, and no lower number of its series comes just before it. {advice}")
            return
        else:
            yield _say(f"warning: {died} twice, so it may be truncated; trying the one before")
            yield self._keep(failed)  # an error is no proof, and the program will write that name
            self._usable = self._usable[: self._usable.index(before) + 1]
            rejected = (*record.rejected, version)
            fallbacks = record.fallbacks + 1
            self._record = record._replace(rejected=rejected, fallbacks=fallbacks, failures=0)
        yield from self._resume(earlier_starts)
        yield "tries_again=1"

    def stop(self, is_time_limit: bool) -> Iterator[str]:
        """End the job if another allocation would only repeat this one."""
        if self._has_saved:
            yield _say(f"the newest checkpoint is {self._usable[-1].path!r}")
            if self._has_rewritten_several():
                yield _say(
                    "warning: the program has overwritten several older checkpoints. If it starts "
                    "afresh in each allocation, it never ends: cancel the job, and correct "
                    "--restart-args"
                )
            yield from self.note_order()
        elif is_time_limit or self._record.idle_allocations + 1 >= MAX_IDLE_ALLOCATIONS:
            yield self._no_progress()
        else:
            yield _say("warning: no new checkpoint; the job ends if its next allocation has none")

    def note_order(self) -> Iterator[str]:
        """Record what the program has written, before anybody touches or copies these files."""
        if not self._has_saved:
            return
        try:
            if rival := self._listing.rival(is_witnessed=True):
                yield from self._warnings()
                yield self._keep(rival)
            self._write(self._record)
        except OSError as error:
            yield _say(f"warning: the order of the checkpoints was not recorded: {error}")

    def _before(self, failed: FoundCheckpoint) -> FoundCheckpoint | None:
        """Return the checkpoint just before this one, if it has a lower number of the same series.

        From any other, such as best.pt, the program could overwrite a newer one, such as last.pt.
        """
        *earlier, _ = self._usable[: self._usable.index(failed) + 1]
        if earlier and earlier[-1].series == failed.series and earlier[-1].numbers < failed.numbers:
            return earlier[-1]
        return None

    def _warnings(self) -> Iterator[str]:
        for doubt in self._listing.doubts(self._record, self._command):
            yield _say(f"warning: {doubt}")

    def _keep(self, one: FoundCheckpoint) -> str:
        """Copy a checkpoint beside the log. A hard link would change with it. Raises: OSError."""
        folder = files.make_numbered_folder(Path(self._log_dir), search.KEPT_PREFIX)
        copy = folder / os.path.basename(one.path)
        try:
            (shutil.copytree if os.path.isdir(one.path) else shutil.copy2)(one.path, copy)
        except OSError:
            shutil.rmtree(folder, ignore_errors=True)
            raise
        return _say(f"the program may overwrite {one.path!r}, so a copy is kept as {str(copy)!r}")

    def _has_rewritten_several(self) -> bool:
        """Return whether more checkpoints were overwritten than a "last" and a "best" one."""
        old_paths = {version.split(" ", 2)[-1] for version in self._record.seen}
        new_versions = {one.version for one in self._listing.found}.difference(self._record.seen)
        return sum(version.split(" ", 2)[-1] in old_paths for version in new_versions) > 2

    def _resume(self, earlier_starts: Sequence[str]) -> Iterator[str]:
        path, version, *_ = self._usable[-1] if self._usable else ("", "")
        idle_allocations = earlier_starts.count(version)
        if idle_allocations >= MAX_IDLE_ALLOCATIONS:
            yield self._no_progress()
            return
        starts = (*earlier_starts, version)
        self._write(
            self._record._replace(checkpoint=path, idle_allocations=idle_allocations, starts=starts)
        )
        if path:
            words = [word.replace(PLACEHOLDER, path) for word in self._arguments]
            yield _say(f"restarting from {path!r}")
            yield f"resume=({shlex.join(words)})"
        else:
            yield _say(f"no checkpoint matches {self._pattern!r} yet; starting afresh")

    def _write(self, record: PatternRecord) -> None:
        path = search.record_path(self._log_dir, self._pattern)
        job_record.write(path, self._listing.noted_in(record))

    def _no_progress(self) -> str:
        return _give_up(
            f"expected a new checkpoint that matches {self._pattern!r} in {os.getcwd()}, got none, "
            "so the job is not requeued; check --checkpoints, let the program save more often, or "
            "give --save-signal or more --time"
        )


def _inherited(record: PatternRecord) -> PatternRecord:
    """Return what a new job takes from the last one: the order, but none of its verdicts."""
    return record._replace(checkpoint="", starts=(), idle_allocations=0, rejected=())


def being_written(checkpoints: str, open_files: Iterable[str]) -> str:
    """Return a checkpoint that changes, or has one of these files; "" if there is none."""
    before = set(search.matches(checkpoints))
    places = {Path(os.path.realpath(one.path)): one.path for one in before}
    for file in map(Path, open_files):
        for place in (file, *file.parents):
            if place in places and not search.is_of_job(file):
                return places[place]
    time.sleep(SETTLE_S)
    return next((one.path for one in set(search.matches(checkpoints)) ^ before), "")


def _say(text: str) -> str:
    return f"say {shlex.quote(text)}"


def _give_up(text: str) -> str:
    return f"{_say(f'error: {text}')}; exit 2"


def statements(
    event: str, job_file: str, checkpoints: str, command: str, *arguments: str
) -> list[str]:
    """Return the lines of bash for an event."""
    try:
        if event == "finished":
            search.record_path(os.path.dirname(job_file), checkpoints).unlink(missing_ok=True)
            return []
        restarts = Restarts(job_file, checkpoints, command, arguments)
        if event == "start":
            return list(restarts.start())
        if event == "failure":
            return list(restarts.fall_back())
        if event == "error":
            return list(restarts.note_order())
        return list(restarts.stop(is_time_limit=event == "time-limit"))
    except UsageError as error:
        return [_give_up(str(error))]
    except OSError as error:
        advice = "the checkpoints are untouched. If the disk is full, make room; then submit again"
        return [_give_up(f"{error}; {advice}")]


if __name__ == "__main__":
    if sys.argv[1] == "writing":
        answer = being_written(sys.argv[3], os.fsdecode(sys.stdin.buffer.read()).splitlines())
    else:
        answer = "\n".join(statements(*sys.argv[1:]))
    sys.stdout.buffer.write(os.fsencode(answer))
