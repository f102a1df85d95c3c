"""The restarts of a program with its own checkpoints: from which one, and whether it has saved.

A *retry* starts again from the same checkpoint. A *fallback* starts from the one before, and
*rejects* the failed one, which later allocations skip until it is rewritten. search.py defines
*version*, *series* and *rival*.

Each call of supervise.py is a new process, so all state lies in the pattern's record.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator, Sequence
from pathlib import Path

from hpcai.common import files, job_record, job_record_migration
from hpcai.common.job_record import PatternRecord
from hpcai.common.torch_options import PLACEHOLDER
from hpcai.errors import UsageError
from hpcai.submit import answer, search
from hpcai.submit.answer import AnswerLine, say
from hpcai.submit.search import FoundCheckpoint

MAX_FALLBACKS = 2
"""If so many older checkpoints fail too, the cause is not a truncated file."""


class Restarts:
    """A pattern's record and its checkpoints. Raises: UsageError, OSError."""

    def __init__(
        self,
        job_file: str,
        checkpoints: str,
        arguments: Sequence[str],
        has_ended: bool,
        trusts_times: bool,
    ) -> None:
        """Read the record, and search for the checkpoints.

        Args:
            job_file: the path of the job's record, which tells this job from earlier ones.
            checkpoints: the pattern of --checkpoints.
            arguments: the words of --restart-args.
            has_ended: whether the program has only just ended, so that file times are its own.
            trusts_times: whether the user has chosen --checkpoint-order time.
        """
        self._trusts_times = trusts_times
        self._log_dir = os.path.dirname(job_file)
        self._pattern = checkpoints
        self._arguments = arguments
        record = search.read_record(self._log_dir, checkpoints)
        if record.job != job_file:
            # A new job takes the order from the last one, but none of its verdicts: the user may
            # have mended the cause of a failure, or removed the checkpoints to start afresh.
            record = record._replace(checkpoint="", rejected=(), fallen_to=())
            # But a job with a record of its own keeps its order and its rejections. Its program has
            # run since that record was written, so changed files count as its work.
            own = job_record.read_part(job_record_migration.pattern_file(job_file), PatternRecord())
            if own.seen:
                record = own._replace(is_running=True)
        self._listing = search.find(checkpoints, record, has_ended, trusts_times)
        self._record = record._replace(job=job_file)
        self._usable = [one for one in self._listing.found if one.version not in record.rejected]
        self._has_saved = bool(self._usable) and self._usable[-1].version not in record.seen

    @property
    def has_progressed(self) -> bool:
        """Whether the program has saved a new checkpoint that is likely to work.

        After two fallbacks to the same checkpoint, new ones do not count: a program whose saves are
        always truncated would otherwise be requeued again and again.
        """
        return self._has_saved and self._record.fallen_to.count(self._record.version) < 2

    def no_progress(self) -> str:
        """Return the error for a job that gets no further."""
        return (
            f"expected a new checkpoint that matches {self._pattern!r} in {os.getcwd()}, got none "
            "that works, so the job is not requeued; check --checkpoints, let the program save "
            "more often, or give --save-signal or more --time"
        )

    def start(self) -> Iterator[AnswerLine]:
        """Resume from the newest checkpoint. Raises: UsageError if the job's are gone."""
        record = self._record
        # This job has resumed before. To start afresh in silence would hide that its work is gone.
        if record.checkpoint and not self._usable:
            raise UsageError(
                f"expected a checkpoint such as {record.checkpoint!r}, got none that works; "
                "restore it, or submit again to start afresh"
            )
        # The doubts are about the newest checkpoint, and do not apply if that one is rejected.
        if self._usable and self._usable[-1] == self._listing.found[-1]:
            yield from self._warnings()
            if rival := self._listing.rival():
                yield self._keep(rival)
        # Retries and fallbacks are counted for each allocation.
        yield from self._resume(record._replace(fallbacks=0, failures=0))

    def failure(self) -> tuple[str, int, str]:
        """Return `checkpoint`, `failures` and `why_no_fallback` of decision.py, after an error."""
        record = self._record
        # The checkpoint is not to blame if the program has saved since, or did not start from it.
        if self._has_saved or not self._usable or self._usable[-1].version != record.version:
            return "", 0, ""
        advice = "If that checkpoint is truncated, move it away and submit again"
        why_not = ""
        # Without the placeholder the program picks its checkpoint itself, and would pick the same.
        if not any(PLACEHOLDER in word for word in self._arguments):
            why_not = f"--restart-args has no {PLACEHOLDER}. {advice}"
        # Several checkpoints have failed, so the advice to move one away would mislead.
        elif record.fallbacks and (record.fallbacks >= MAX_FALLBACKS or not self._may_go_back()):
            why_not = "from the newer ones too. See its error above, and check --restart-args"
        elif not self._may_go_back():
            why_not = f"only a best checkpoint, or none, comes just before it. {advice}"
        return record.checkpoint, record.failures, why_not

    def retry(self) -> Iterator[AnswerLine]:
        """Start from the same checkpoint after a first failure, and else from the one before."""
        record = self._record
        if not record.failures:
            yield from self._resume(record._replace(failures=1))
            return
        failed = self._usable.pop()
        # A failure does not prove the file damaged, and the program will write that name again.
        yield self._keep(failed)
        # failures=0, since the older checkpoint gets a retry of its own.
        yield from self._resume(
            record._replace(
                rejected=(*record.rejected, failed.version),
                fallen_to=(*record.fallen_to, self._usable[-1].version),
                fallbacks=record.fallbacks + 1,
                failures=0,
            )
        )

    def end(self, is_finished: bool) -> Iterator[AnswerLine]:
        """Record what the program has written, before anybody touches or copies these files."""
        try:
            if self._has_saved:
                yield from self._tell_of_newest()
            # Until the next start, a file that changes is not the program's work (search.find).
            # A finished job leaves the order too, since the next job may add steps to its work.
            job = "" if is_finished else self._record.job
            self._write(self._record._replace(job=job, is_running=False))
        except OSError as error:
            # Only a warning: the next search can still order by numbers and times, and an error
            # would cost the requeue.
            yield say(f"warning: the order of the checkpoints was not recorded: {error}")

    def _tell_of_newest(self) -> Iterator[AnswerLine]:
        """Log the newest checkpoint, and copy a rival that the next start could overwrite."""
        yield say(f"the newest checkpoint is {self._usable[-1].path!r}")
        rival = self._listing.rival()
        if rival and rival in self._usable:  # a rejected one was copied when the job fell back
            yield from self._warnings()
            yield self._keep(rival)

    def _may_go_back(self) -> bool:
        """Return whether there is a checkpoint before the newest, from which to restart.

        A best.pt may be far behind last.pt, and an error is no proof that last.pt is damaged. So
        the job rather fails, unless the user has said that only times count.
        """
        if len(self._usable) < 2:
            return False
        *_, before, newest = self._usable
        # The name may be a directory's, as in best/model.pt beside last/model.pt.
        own_names = set(before.path.split(os.sep)) - set(newest.path.split(os.sep))
        is_best = any(map(search.is_best, own_names))
        return self._trusts_times or before.series == newest.series or not is_best

    def _warnings(self) -> Iterator[AnswerLine]:
        """Yield a line of the log for each doubt that the newest checkpoint is the right one."""
        for doubt in self._listing.doubts():
            yield say(f"warning: {doubt}")

    def _keep(self, one: FoundCheckpoint) -> AnswerLine:
        """Copy a checkpoint that the program may overwrite into a new folder beside the log.

        A hard link would change with the original. If the copy fails, OSError is raised, so that
        the job does not go on without one, and no partial copy is left to pass for a checkpoint.
        """
        folder = files.make_numbered_folder(Path(self._log_dir), search.KEPT_PREFIX)
        copy = folder / os.path.basename(one.path)
        try:
            (shutil.copytree if os.path.isdir(one.path) else shutil.copy2)(one.path, copy)
        except OSError:
            shutil.rmtree(folder, ignore_errors=True)
            raise
        return say(f"the program may overwrite {one.path!r}, so a copy is kept as {str(copy)!r}")

    def _resume(self, record: PatternRecord) -> Iterator[AnswerLine]:
        """Record the start from the newest usable checkpoint, and yield the arguments for it.

        The record is written before the launch, since a job that is killed gets no chance
        afterward.
        """
        path, version, *_ = self._usable[-1] if self._usable else ("", "")
        self._write(record._replace(checkpoint=path, version=version, is_running=True))
        # A first start gets no --restart-args, which would make the program look for a checkpoint.
        if path:
            yield say(f"restarting from {path!r}")
            words = (word.replace(PLACEHOLDER, path) for word in self._arguments)
            yield from answer.add("words", words)
        else:
            yield say(f"no checkpoint matches {self._pattern!r} yet; starting afresh")

    def _write(self, record: PatternRecord) -> None:
        """Store the record with the present order, by which the next search tells what is new."""
        path = search.record_path(self._log_dir, self._pattern)
        job_record.write(path, self._listing.noted_in(record))
