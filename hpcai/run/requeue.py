"""The contract between a training and its queue, for the trainer, Run, fit, Lightning and Trainer.

A training that stops for a signal says so in the job's record (core/job_record.py), and its process
exits with 85, whatever a framework makes of the exception. But a job that gets no further must not
use up its allocations: it exits with 2.

Nothing here is collective. Every rank reads the record once, before rank 0 writes it, so all come
to the same verdict.
"""

from __future__ import annotations

import contextlib
import functools
import os

from hpcai.comm import job
from hpcai.comm.launch.launcher import launch
from hpcai.core import environment, job_record, log
from hpcai.core.batch_job import batch_job
from hpcai.core.job_record import JobRecord
from hpcai.core.text import counted
from hpcai.errors import Preempted, UsageError

REQUEUE = 85
"""The exit code by which a job asks for a restart."""

MAX_IDLE_ALLOCATIONS = 3
"""A job ends after so many allocations in a row without a new checkpoint. One may be bad luck."""


class _Allocation:
    """What the trainings of this process share.

    Attributes:
        earlier: the record of the last allocation, until a training has resumed from it.
        idle_allocations: how many in a row have got no further, this one included.
        has_begun: whether any training has.
        stopped: the directory of the training that has stopped for the signal, if one has.
        refusal: why the job is not requeued after that stop, if it is not.
    """

    def __init__(self, path: str):
        self.path = path
        self.earlier = job_record.read(path) if path else JobRecord()
        self.idle_allocations = self.earlier.idle_allocations + 1
        self.has_begun = False
        self.stopped: str | None = None
        self.refusal = ""


_allocation_of = functools.cache(_Allocation)


class RequeueGuard:
    """Keeps the job's record for one training.

    Args:
        directory: where it saves; empty if that is not known yet.
        how_to_resume: advice for a program that begins anew after a requeue.
        rank: this process's rank in the training. Of several trainings side by side, the record
            follows the one on the job's first ranks.
    """

    def __init__(self, directory: str = "", how_to_resume: str = "", rank: int | None = None):
        is_followed = rank in (None, launch().rank)
        self._allocation = _allocation_of(environment.value_of("JOB_FILE") if is_followed else "")
        self._is_root = is_followed and launch().rank == 0
        is_local = directory and "://" not in directory
        self._directory = os.path.abspath(directory) if is_local else directory
        self._how_to_resume = how_to_resume
        self._record: JobRecord | None = None
        self._restarted_without_resume = False
        self._never_resumes = False

    def may_start(self) -> bool:
        """Return False if the allocation is ending, as when a sweep goes on after an exception.

        A program that takes its stopped training up again withdraws the request for a requeue.
        """
        allocation = self._allocation
        if allocation.stopped is None:
            return True
        if allocation.path and allocation.stopped not in ("", self._directory):
            return False
        self.withdraw()
        return True

    def begin(self, step: int, has_own_checkpoint: bool = False) -> None:
        """Note the training's first step, and warn if it repeats steps. It acts once."""
        if self._record is not None:
            return
        self._record = JobRecord(directory=self._directory, began=step, saved=step)
        allocation = self._allocation
        earlier = allocation.earlier
        is_same_directory = earlier.directory == self._directory
        is_other_training = has_own_checkpoint and not is_same_directory
        if step < earlier.saved and step in (0, earlier.began) and not is_other_training:
            self._restarted_without_resume = True
            # In the same directory, the newest checkpoint may only have been damaged.
            self._never_resumes = not (step and is_same_directory)
            self._warn(
                f"this job saved {earlier.checkpoint or earlier.directory} before it was requeued, "
                f"but this training begins at step {step:,}, so it repeats finished steps. If that "
                f"goes on, the job is not requeued. To resume, {self._how_to_resume}"
            )
        elif is_same_directory or step == earlier.saved:
            allocation.earlier = JobRecord()
        if not (step or allocation.path or allocation.has_begun) and batch_job().restarts:
            self._warn(
                "this job was requeued, but its training begins at step 0. If it had saved a "
                f"checkpoint, it now repeats finished steps. To resume, {self._how_to_resume}"
            )
        allocation.has_begun = True

    def note_checkpoint(self, step: int, path: str) -> None:
        """Record a complete checkpoint."""
        if self._record is None or step <= self._record.saved:
            return
        self._record = self._record._replace(checkpoint=path, saved=step)
        if not self._restarted_without_resume:
            self._allocation.idle_allocations = 0
        self._write(self._record)

    def finish(self) -> None:
        """Note that the training has ended, so that the program's next one may begin at step 0."""
        # A sweep may have given up its stopped trial, and yet gets further.
        if self._restarted_without_resume:
            self._allocation.earlier = JobRecord()
            self._allocation.idle_allocations = 0
        if os.path.exists(self._allocation.path):
            self._write(self._allocation.earlier._replace(is_preempted=False, is_refused=False))

    def stop(self) -> str:
        """Ask for another allocation, after a signal. Return the reason if the job gets none."""
        allocation = self._allocation
        idle = allocation.idle_allocations
        record = self._record or allocation.earlier
        reason = ""
        if self._never_resumes:
            reason = (
                f"expected the program to resume, but it began at step {record.began:,} again, so "
                f"the job is not requeued; {self._how_to_resume}"
            )
        elif idle >= MAX_IDLE_ALLOCATIONS:
            reason = (
                f"expected the job to get further, got {counted(idle, 'allocation')} in a row that "
                "did not, so it is not requeued. Give it more time than its start takes, and check "
                "that its checkpoints are written and resumed"
            )
        if allocation.stopped is None:
            record = record._replace(is_preempted=not reason, is_refused=bool(reason))
            self._write(record._replace(idle_allocations=idle))
            allocation.stopped = self._directory
            allocation.refusal = reason
        job.replace_failure_code(UsageError.exit_code if allocation.refusal else REQUEUE)
        return allocation.refusal

    def conclude(self, preempted: Preempted) -> None:
        """Call `stop` for this error, and let it tell if the job is not requeued."""
        if preempted.exit_code == REQUEUE and (reason := self.stop()):
            preempted.args = (reason,)
            preempted.exit_code = UsageError.exit_code

    def withdraw(self) -> None:
        """Take back the request for another allocation."""
        self._allocation.stopped = None
        job.replace_failure_code(1)
        self.finish()

    def _write(self, record: JobRecord) -> None:
        allocation = self._allocation
        if allocation.path and self._is_root and allocation.stopped is None:
            with contextlib.suppress(OSError):  # the exit code remains
                job_record.write(allocation.path, record)

    def _warn(self, text: str) -> None:
        if self._is_root:
            log.warn(text)
