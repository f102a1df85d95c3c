"""`python -m hpcai.submit.restart EVENT RECORD PATTERN [RESTART-ARGS]`: decides on a restart.

job.sh calls it for a program with its own checkpoints, and evaluates the bash that it prints.

    start        an allocation begins: set `resume`, the further arguments of the program
    failure      the program has died at once: set `resume` and `tries_again`, if that may help
    settle       the program is about to be killed: wait while it writes a checkpoint
    preemption   the program was stopped early: end the job unless a requeue is worth it
    time-limit   the same, after a whole allocation
"""

from __future__ import annotations

import os
import shlex
import sys
import time
from collections.abc import Iterator, Sequence

from hpcai.core import job_record
from hpcai.submit import pattern

MAX_IDLE_ALLOCATIONS = 2
"""A preemption may come before the next checkpoint is due, but not so often in a row."""

MAX_FALLBACKS = 2
"""If so many older checkpoints fail too, the cause is not a truncated file."""

SETTLE_S = 2.0
"""Checkpoints that do not change for so long are not being written."""


class Restarts:
    """A job's record and its program's checkpoints. The methods yield lines of bash."""

    def __init__(self, record_path: str, checkpoints: str, arguments: Sequence[str]) -> None:
        self._path = record_path
        self._pattern = checkpoints
        self._arguments = arguments
        self._record = job_record.read(record_path)
        self._found = pattern.find(checkpoints, self._record.seen)
        self._usable = [one for one in self._found if one.version not in self._record.rejected]
        self._has_saved = bool(self._usable) and self._usable[-1].version not in self._record.seen

    def start(self) -> Iterator[str]:
        """Resume from the newest checkpoint. The scheduler may have requeued the job unasked."""
        if self._record.checkpoint and not self._usable:
            yield _give_up(
                f"expected a checkpoint such as {self._record.checkpoint!r}, got none that works; "
                "restore it, or submit again to start afresh"
            )
            return
        self._record = self._record._replace(fallbacks=0)
        yield from self._resume(self._record.starts)

    def fall_back(self) -> Iterator[str]:
        """Resume from the checkpoint before the one with which the program has died."""
        record = self._record
        if self._has_saved or not record.checkpoint:
            return
        *earlier_starts, failed = record.starts
        self._usable = [one for one in self._usable if one.version != failed]
        died = f"the program failed soon after its restart from {record.checkpoint!r}"
        advice = "If that checkpoint is truncated, move it away and submit again"
        if not any(pattern.PLACEHOLDER in word for word in self._arguments):
            yield _say(f"{died}, and --restart-args has no {pattern.PLACEHOLDER}. {advice}")
        elif record.fallbacks and (record.fallbacks >= MAX_FALLBACKS or not self._usable):
            yield _say(f"{died} too. See its error above, and check --restart-args")
        elif not self._usable:
            yield _say(f"{died}, and there is no older one. {advice}")
        else:
            yield _say(f"warning: {died}, which may be truncated; trying the one before")
            rejected = (*record.rejected, failed)
            self._record = record._replace(rejected=rejected, fallbacks=record.fallbacks + 1)
            yield from self._resume(earlier_starts)
            yield "tries_again=1"

    def stop(self, is_time_limit: bool) -> Iterator[str]:
        """End the job if another allocation would only repeat this one."""
        if self._has_saved:
            yield _say(f"the newest checkpoint is {self._usable[-1].path!r}")
            if pattern.are_rewritten(self._found, self._record.seen):
                yield _say(
                    "warning: the program has overwritten several older checkpoints. If it starts "
                    "afresh in each allocation, it never ends: cancel the job, and correct "
                    "--restart-args"
                )
        elif is_time_limit or self._record.idle_allocations + 1 >= MAX_IDLE_ALLOCATIONS:
            yield self._no_progress()
        else:
            yield _say("warning: no new checkpoint; the job ends if its next allocation has none")

    def _resume(self, earlier_starts: Sequence[str]) -> Iterator[str]:
        path, _, version = self._usable[-1] if self._usable else ("", 0, "")
        idle_allocations = earlier_starts.count(version)
        if idle_allocations >= MAX_IDLE_ALLOCATIONS:
            yield self._no_progress()
            return
        record = self._record._replace(
            checkpoint=path,
            idle_allocations=idle_allocations,
            starts=(*earlier_starts, version),
            seen=tuple(one.version for one in self._found),
        )
        job_record.write(self._path, record)
        if path:
            words = [word.replace(pattern.PLACEHOLDER, path) for word in self._arguments]
            yield _say(f"restarting from {path!r}")
            yield f"resume=({shlex.join(words)})"
        else:
            yield _say(f"no checkpoint matches {self._pattern!r} yet; starting afresh")

    def _no_progress(self) -> str:
        return _give_up(
            f"expected a new checkpoint that matches {self._pattern!r} in {os.getcwd()}, got none, "
            "so the job is not requeued; check --checkpoints, let the program save more often, or "
            "give --save-signal or more --time"
        )


def _say(text: str) -> str:
    return f"say {shlex.quote(text)}"


def _give_up(text: str) -> str:
    return f"{_say(f'error: {text}')}; exit 2"


def statements(event: str, record_path: str, checkpoints: str, *arguments: str) -> list[str]:
    """Return the lines of bash for an event."""
    if event == "settle":
        before = None
        while (found := pattern.find(checkpoints)) != before:
            before = found
            time.sleep(SETTLE_S)
        return []
    restarts = Restarts(record_path, checkpoints, arguments)
    try:
        if event == "start":
            return list(restarts.start())
        if event == "failure":
            return list(restarts.fall_back())
        return list(restarts.stop(is_time_limit=event == "time-limit"))
    except OSError as error:
        return [_give_up(f"cannot write the job's record: {error}; make room, and submit again")]


if __name__ == "__main__":
    sys.stdout.buffer.write(os.fsencode("\n".join(statements(*sys.argv[1:]))))
