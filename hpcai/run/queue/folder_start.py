"""How a start finds its work in a run's folder, for the trainer, fit and Run.

A record beside the checkpoints says whose they are, and moves with them into previous-N. There a
requeue finds the work that another start, or the program's own next stage, has set aside, and
continues it in place. continuation.py decides. Everything here runs on rank 0.
"""

from __future__ import annotations

import collections
import os
from typing import Any, NamedTuple

from hpcai.checkpoint import naming, storage
from hpcai.checkpoint.remote import RemoteStore
from hpcai.common import job_record, log
from hpcai.common.job_record import TrainingRecord
from hpcai.errors import UsageError
from hpcai.run.folder import RECORD_FILE, RunFolder
from hpcai.run.queue import continuation
from hpcai.run.queue.continuation import IN_REQUEUE, VARIABLE

_stages: collections.Counter[str] = collections.Counter()
"""How many runs this process has begun in each place."""


class FolderStart(NamedTuple):
    """What a start does with a folder.

    Attributes:
        named: the folder as the program names it.
        folder: where it runs. Its `resume` is "auto", "never" or a checkpoint.
        record: the one that it writes before its first step.
        continues: the process whose work it continues on evidence; None if there is none.
        may_displace: whether it may set aside the work that it does not continue.
    """

    named: RunFolder
    folder: RunFolder
    record: TrainingRecord
    continues: str | None
    may_displace: bool

    def require_possible(self) -> None:
        """Raise UsageError if the folder has work that this start may neither take nor move.

        A job calls this under the folder's lock, since another start may have come first.
        """
        folder = self.folder
        if self.continues not in (None, _read(folder).process):
            raise UsageError(
                f"expected this job's run in {folder.run_dir}, got that of a start which has come "
                "between; give each experiment its own --run-dir"
            )
        if not self.may_displace:
            folder.require_no_run()

    def write(self, **changes: Any) -> None:
        """Store the record, with these changes. A failure is not worth ending the training for."""
        place = _record_place(self.folder)
        record = self.record._replace(**changes)
        try:
            if path := storage.local(place):
                path.mkdir(parents=True, exist_ok=True)
                job_record.write(path / RECORD_FILE, record)
            else:
                RemoteStore(place).write_file(RECORD_FILE, job_record.text_of(record).encode())
        except OSError as error:
            if record.job and not record.is_finished:
                log.warn(f"{place}/{RECORD_FILE} cannot be written ({error}); a requeue needs it")


def folder_start(folder: RunFolder, stage: Any, may_displace: bool) -> FolderStart:
    """Decide what a start continues.

    Args:
        folder: as the program names it.
        stage: as for `continuation.this_start`.
        may_displace: False refuses a start that has not said what to do with earlier work.
    Raises: UsageError, CheckpointError, OSError.
    """
    place = os.path.abspath(_record_place(folder))
    start = continuation.this_start(stage, _stages[place])._replace(origin=folder.origin)
    _stages[place] += 1
    if folder.resume == "never":
        return FolderStart(folder, folder, start, None, may_displace=True)
    resume = IN_REQUEUE if folder.origin else folder.resume
    is_asked = continuation.is_asked_by_variable(is_strict=folder.resume == IN_REQUEUE)

    present = _read(folder)
    works = {str(folder.run_dir): present}
    if folder.origin:
        # The checkpoint is the user's word too, so the variable continues only what began there.
        is_asked = is_asked and folder.has_unfinished_branch(present.origin)
    elif is_asked and not may_displace and present.lineage == start.process:
        # Nothing of an earlier start was there, so the variable can only mean this process's run.
        resume = "auto"
    if start.restarts or is_asked:
        # The variable means the folder's present program, and no run that the user has left behind.
        aside = {
            path: work
            for path, work in _set_aside(folder).items()
            if work.lineage == present.lineage != "" or continuation.is_requeue(start, work)
        }
        works = aside | works
    if not (may_displace or is_asked or resume == "auto"):
        # A later Run of the program has trained on here, so this one's final state is gone.
        works = {path: work for path, work in works.items() if work.number <= start.number}
    run_dir = continuation.continued_work(start, works, resume, is_asked)

    if run_dir is None and folder.has_unfinished_branch():
        raise UsageError(
            f"expected no unfinished run in {folder.run_dir}, got one that began at "
            f"{folder.resume} too. To continue it, set {VARIABLE}=auto. To begin there again, pass "
            "another --run-dir"
        )
    if run_dir is None:
        fresh = folder if folder.origin else folder._replace(resume="never")
        return FolderStart(folder, fresh, start, None, may_displace or bool(folder.origin))
    work = works[run_dir]
    if work is not present:
        log.notice(f"This run was moved to {run_dir} by a later one, and goes on there.")
    continued = folder._replace(run_dir=run_dir, resume="auto")
    if folder.origin and not continued.open_store().names():  # it has not saved since it began
        continued = continued._replace(resume=folder.resume)
    process = None if resume == "auto" else work.process
    record = continuation.taken_over(start, work)
    return FolderStart(folder, continued, record, process, may_displace=True)


def _set_aside(folder: RunFolder) -> dict[str, TrainingRecord]:
    """Return the records of the folder's previous-N directories, the oldest first."""
    if folder.checkpoint_dir or folder.path is None:  # such checkpoints do not move with a record
        return {}
    paths = [path for path in folder.path.glob("*") if naming.PREVIOUS.fullmatch(path.name)]
    paths.sort(key=lambda path: int(path.name.removeprefix("previous-")))
    runs = [folder._replace(run_dir=path) for path in paths]
    # A start that died before its first checkpoint is set aside too, but has left no work.
    return {str(run.run_dir): _read(run) for run in runs if run.open_store().names()}


def _record_place(folder: RunFolder) -> str:
    """Return the folder or URL of the record, which several run_dirs may share."""
    return str(folder.checkpoint_dir or folder.run_dir)


def _read(folder: RunFolder) -> TrainingRecord:
    """Return a run's record; one without an owner if it has none."""
    place = _record_place(folder)
    if path := storage.local(place):
        return job_record.read_part(path / RECORD_FILE, TrainingRecord())
    store = RemoteStore(place)
    url = store.path(RECORD_FILE)
    return job_record.read_part(url, TrainingRecord(), lambda _: store.read(RECORD_FILE, ""))
