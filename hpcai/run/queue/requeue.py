"""The contract between a training and its queue, for the trainer, Run, fit, Lightning and Trainer.

An *allocation* is one stay of a batch job on its nodes, and a *requeue* asks for the next. A
program may run several *trainings*, as an ensemble or a sweep does. A program that never resumes
would be requeued for ever, so a job ends after a few *idle* allocations, which got no further.

A training that stops for a signal says so in the job's record (common/job_record.py), and its
process exits with 85, whatever a framework makes of the exception. The record also says whether the
job has got further in this allocation. It has, if it has saved or finished

    a later training, by their number or by a directory in which none had finished,
    a later step of a training that it has resumed, or
    a training that starts from the weights that the last allocation saved.

job.sh decides what follows (submit/decision.py). In any other batch script the exit code must: it
is 2 for a job that gets no further or does not resume, and each signal counts as a time limit.

Nothing here is collective. Every rank reads the record once, before rank 0 writes it, so all come
to the same verdict.
"""

from __future__ import annotations

import atexit
import contextlib
import functools
import hashlib
import os
import re
import signal
import sys
from pathlib import Path
from typing import Any

from hpcai.comm import ending
from hpcai.comm.launch.launcher import launch
from hpcai.common import environment, job_record, log
from hpcai.common.batch_job import batch_job
from hpcai.common.job_record import JobRecord
from hpcai.common.text import counted
from hpcai.errors import HpcaiError, Preempted, UsageError

REQUEUE = 85
"""The exit code by which a job asks for a restart."""

TRAINING_EVENT = "hpcai.training"
"""The audit event by which --check-resume learns where a training is about to save."""

MAX_FINISHED = 1000
"""The record remembers the directories of so many finished trainings, which bounds its size."""

_TIME_STAMP = re.compile(
    r"20[0-9]{2}-[0-9]{2}-[0-9]{2}([-T_:/ .]?[0-9]{2}){0,3}/?|20[0-9]{6}[-T_]?[0-9]{4,}"
)


def without_time(directory: str) -> str:
    """Return a path without its time stamps, which differ at each start of one training.

    >>> without_time("outputs/2027-01-04/09-00-00/fold_1")
    'outputs/fold_1'
    """
    return _TIME_STAMP.sub("", directory)


class _Allocation:
    """What the trainings of this process share.

    Attributes:
        earlier: the record as the last allocation has left it.
        record: the record as it is to be written.
        finished: how many trainings have ended in this allocation.
        has_warned: whether a training has repeated steps.
        stopped: the directory of the training that has stopped for the signal, if one has.
        refusal: why the job is not requeued after that stop, if it is not.
    """

    def __init__(self, path: str):
        self.path = path
        self.earlier = job_record.read(path) if path else JobRecord()
        # A user's own batch script does not clear the last allocation's flags as job.sh does. Clear
        # them here, but without claiming that job.sh supervises the job.
        is_supervised = self.earlier.is_supervised
        self.record = self.earlier.for_new_allocation()._replace(is_supervised=is_supervised)
        if is_supervised and self.earlier.is_preempted:
            # An earlier command of this allocation has stopped, and still needs the requeue.
            self.record = self.earlier._replace(has_begun=False)
        self.finished = 0
        self.has_warned = False
        self.stopped: str | None = None
        self.refusal = ""


# One for each process: a second training must not take this allocation's writes for `earlier`.
_allocation_of = functools.cache(_Allocation)


class RequeueGuard:
    """Keeps the job's record for one training.

    Args:
        directory: where it saves; empty if that is not known yet.
        how_to_resume: advice for a program that begins anew after a requeue.
        rank: this process's rank in the training. Of several trainings side by side, the record
            follows the one on the job's first ranks.

    Attributes:
        can_resume: False if it never resumes, or only if asked. Its job is then not requeued.
        weights: the checkpoint or run from whose weights it starts, if any.
    """

    def __init__(self, directory: str = "", how_to_resume: str = "", rank: int | None = None):
        sys.audit(TRAINING_EVENT, directory)
        # A training on other ranks gets a record without a file, so that the file has one writer.
        # `rank` is None for Lightning, Trainer and `signals.recording`, which act for the job.
        is_followed = rank in (None, launch().rank)
        self._allocation = _allocation_of(environment.value_of("JOB_FILE") if is_followed else "")
        self._is_root = is_followed and launch().rank == 0
        # Absolute, since `begin` compares the directory with that of another allocation. `abspath`
        # would break a URL.
        # `abspath` would also turn "", an unknown directory, into the working directory.
        is_local = directory and "://" not in directory
        self._directory = os.path.abspath(directory) if is_local else directory
        # Without time stamps, so that a directory which each start names anew, as Hydra's, is known
        # again. 12 digits tell MAX_FINISHED directories apart, and keep the record small.
        self._digest = hashlib.sha256(os.fsencode(without_time(directory))).hexdigest()[:12]
        self._how_to_resume = how_to_resume
        self._began: int | None = None
        self._saved = 0
        self._is_repeating = False
        self.can_resume = True
        self.weights = ""

    @property
    def refusal(self) -> str:
        """Why the job is not requeued after a stop of any of the process's trainings, if so."""
        return self._allocation.refusal

    def may_start(self) -> bool:
        """Return False if the allocation is ending, as when a sweep goes on after an exception.

        The scheduler signals only once, so a further training would run until it is killed. But a
        program that takes its stopped training up again withdraws the request for a requeue.

        From here on the record says that a training has begun, so that no exit code passes for its
        end: mpirun may end with 0 when all ranks are lost.
        """
        allocation = self._allocation
        if allocation.stopped is not None:
            # "" is a stop whose directory was not known, so this training may be the stopped one.
            # Without a job file, as in a start by hand, the signal need not have announced an end.
            if allocation.path and allocation.stopped not in ("", self._directory):
                return False
            self.withdraw()
        self._update(has_begun=True, has_finished=False, can_resume=self.can_resume)
        return True

    def switch_to(self, rank: int) -> None:
        """Note this process's rank after a failure, since a new rank 0 takes the record over."""
        self._is_root = rank == 0

    def begin(self, step: int, has_own_checkpoint: bool = False) -> None:
        """Note the training's first step, and warn if it repeats steps.

        Only the first call acts, so a client may call begin(0) without asking if it has resumed.
        """
        if self._began is not None:
            return
        self._began = self._saved = step
        allocation = self._allocation
        earlier = allocation.earlier
        is_same_directory = earlier.directory == self._directory
        # The record has the steps of the training that was stopped, which say nothing of another
        # training, such as an earlier or a later member of an ensemble.
        # `has_own_checkpoint`: the training has resumed from its own directory, and not from a path
        # in `resume`. It then continues its own work, although it may begin at the stopped
        # training's first step: run A ends at step 10, run B branches from there and is stopped,
        # and after the requeue A resumes at step 10. Without the flag A would seem to repeat B.
        is_other_training = not is_same_directory and (
            has_own_checkpoint or self._digest in earlier.finished
        )
        # After the stopped training has got further or has finished, the next one rightly begins at
        # step 0.
        is_later = allocation.record.has_progressed or allocation.finished > earlier.training
        # A program that does not resume begins at 0, or at the same checkpoint as last time.
        is_back = step < earlier.saved and step in (0, earlier.began)
        self._is_repeating = is_back and not (is_other_training or is_later or self._is_warm())
        if self._is_repeating and not allocation.has_warned:
            allocation.has_warned = True
            self._warn(
                f"this job saved {earlier.checkpoint or earlier.directory} before it was requeued, "
                f"but this training begins at step {step:,}, so it repeats finished steps. If that "
                f"goes on, the job is not requeued. To resume, {self._how_to_resume}"
            )
        # Without a record, only the scheduler's count of restarts hints at repeated steps. Only
        # the first training is judged, since an ensemble's next member rightly begins at step 0.
        if not (step or allocation.path or allocation.finished) and batch_job().restarts:
            self._warn(
                "this job was requeued, but its training begins at step 0. If it had saved a "
                f"checkpoint, it now repeats finished steps. To resume, {self._how_to_resume}"
            )
        # A program that begins above step 0 in the same directory does resume: its newest
        # checkpoint may only have been damaged. So it keeps the usual number of idle allocations.
        has_repeated = self._is_repeating and not (step and is_same_directory)
        # With this flag one idle allocation ends the job, so it is set only if no other training
        # has finished here.
        self._change(has_repeated=has_repeated and not allocation.finished)

    def resume_only_if_asked(self, reason: str) -> None:
        """Say that a resume would skip a hook or a sample, or drop state, and forbid a requeue.

        HPCAI_RESUME=auto is the user's word that such a resume is good enough.
        """
        if self.can_resume and os.environ.get("HPCAI_RESUME") != "auto":
            self.can_resume = False
            self._update(can_resume=False)
            self._warn(
                f"{reason}. So a signal saves a checkpoint, but a job is not requeued. To resume "
                "anyway, start with HPCAI_RESUME=auto"
            )

    def note_checkpoint(self, step: int, path: str) -> None:
        """Record a complete checkpoint.

        A checkpoint alone is no progress, since a program that begins anew saves in every
        allocation too. The module's docstring lists what counts.
        """
        # The checkpoint from which the training began, or one that is reported again, shows no new
        # work.
        if self._began is None or step <= self._saved:
            return
        self._saved = step
        allocation = self._allocation
        earlier = allocation.earlier
        number = allocation.finished
        if self._is_repeating:
            # A resume that fell back, as behind a damaged checkpoint, must pass the step that was
            # saved. A training from step 0 may pass it by mere luck, which does not count. Nor does
            # one that branches anew from the same checkpoint in each allocation (`has_repeated`).
            is_further = (
                not allocation.record.has_repeated and 0 < self._began < earlier.saved < step
            )
        else:
            # A resumed training gets further with any new step. One from step 0 does only if no
            # earlier allocation has saved it: it is a later training, or this is its first save.
            is_first_save = number == earlier.training and not earlier.saved
            is_further = bool(self._began) or number > earlier.training or is_first_save
        if is_further or self._is_warm():
            self._note_progress()
            self._change(training=number)  # a restart may skip its finished trainings
        # An earlier member of an ensemble must not take the place of the one that was stopped.
        # But a record without a saved step has no place to lose.
        if number >= allocation.record.training or not allocation.record.saved:
            self._change(directory=self._directory, checkpoint=path, began=self._began, saved=step)
        self._write()

    def finish(self) -> None:
        """Note that the training has ended, so that the program's next one may begin at step 0."""
        allocation = self._allocation
        finished = allocation.record.finished
        # A program that has caught Preempted has not finished, and its request must stay.
        if allocation.stopped is not None:
            return
        # A restart passes through its finished trainings again, which is no progress.
        is_later = allocation.finished >= allocation.earlier.training
        # A run that has neither resumed nor made a step has not begun, and is no progress either.
        # `is_later` counts new trainings that reuse a finished one's directory.
        if self._began is not None and (self._digest not in finished or is_later):
            self._note_progress()
        allocation.finished += 1
        # Forget the finished training's steps, or the next one would seem to repeat them.
        if allocation.finished > allocation.record.training:
            self._change(
                directory="", checkpoint="", began=0, saved=0, training=allocation.finished
            )
        # The dict drops duplicates and keeps the order, so the limit forgets the oldest digests.
        finished = tuple(dict.fromkeys((*finished, self._digest)))[-MAX_FINISHED:]
        self._update(has_finished=True, has_repeated=False, finished=finished)
        if allocation.finished == 1:
            atexit.register(self._note_handlers)

    def _note_handlers(self) -> None:
        """Note whether a handler of the program's own may have ended it, before its last stage."""
        handlers = map(signal.getsignal, (signal.SIGUSR1, signal.SIGTERM))
        modules = [str(getattr(one, "__module__", "")) for one in handlers if callable(one)]
        if not all(module.startswith("hpcai.") for module in modules):
            self._update(has_own_handler=True)

    @property
    def was_passed(self) -> bool:
        """Whether the program had gone on to a later training before it was requeued."""
        earlier = self._allocation.earlier
        return self._digest in earlier.finished and earlier.directory not in ("", self._directory)

    def abandon(self, error: BaseException) -> None:
        """Note that an exception has left the training.

        The program's own exception, as of a pruned trial, is no interruption, and the program's
        exit code says what follows. hpcai's errors and Ctrl-C leave an unfinished training.
        """
        if isinstance(error, Preempted):
            self.conclude(error)
        elif not isinstance(error, HpcaiError | KeyboardInterrupt):
            self._update(has_begun=False, is_resumable=True)

    def stop(self) -> str:
        """Ask for another allocation, after a signal. Return the reason if the job gets none."""
        allocation = self._allocation
        # Nested contexts each call this, but an allocation must be counted once.
        if allocation.stopped is None:
            # job.sh counts idle allocations itself, since it can tell a preemption from a time
            # limit.
            if not allocation.record.is_supervised:
                if not allocation.record.has_progressed:
                    self._change(idle_allocations=allocation.earlier.idle_allocations + 1)
                allocation.refusal = self._why_refused()
            self._change(is_preempted=not allocation.refusal)
            self._change(can_resume=self.can_resume, has_finished=False)
            # Before `stopped` is set, which ends all writing.
            self._write()
            allocation.stopped = self._directory
        # Frameworks turn Preempted into exit code 1, which would not be requeued.
        ending.replace_failure_code(UsageError.exit_code if allocation.refusal else REQUEUE)
        return allocation.refusal

    def conclude(self, preempted: Preempted) -> None:
        """Call `stop` for a preemption. If the job is not requeued, make the error say why.

        Ctrl-C raises Preempted too, but with another exit code, and asks for no requeue.
        """
        if preempted.exit_code == REQUEUE and (reason := self.stop()):
            preempted.args = (reason,)
            preempted.exit_code = UsageError.exit_code

    def withdraw(self) -> None:
        """Take back the request for another allocation.

        The program trains on, so a later error must exit with 1 again, and not as a preemption.
        """
        self._allocation.stopped = None
        ending.replace_failure_code(1)
        self._allocation.refusal = ""
        self._update(is_preempted=False, has_begun=False)

    def _is_warm(self) -> bool:
        """Return whether the training starts from the weights that the last allocation saved.

        Such a program begins at step 0 in every allocation, and still gets further.
        """
        saved = self._allocation.earlier.checkpoint
        # `realpath("")` is the working directory, within which most checkpoints lie.
        if not (self.weights and saved):
            return False
        # `weights` may name the checkpoint, or the run's folder above it.
        return Path(os.path.realpath(saved)).is_relative_to(os.path.realpath(self.weights))

    def _why_refused(self) -> str:
        """Return why the job gets no further allocation; "" if it gets one.

        One idle allocation may be bad luck, as a slow start. A program that has begun anew will do
        so again, so its limit is lower (see `JobRecord.max_idle_allocations`).
        """
        record = self._allocation.record
        if not self.can_resume and batch_job().id:
            return (
                "a signal has stopped the training, which does not resume by itself, so the job is "
                "not requeued. To continue, start it with HPCAI_RESUME=auto, and without "
                'resume="never"'
            )
        if record.idle_allocations < record.max_idle_allocations:
            return ""
        if record.has_repeated:
            return (
                f"expected the program to resume, but it began at step {self._began or 0:,} again, "
                f"so the job is not requeued; {self._how_to_resume}"
            )
        allocations = counted(record.idle_allocations, "allocation")
        return (
            f"expected the job to get further, got {allocations} in a row that did not, so it is "
            "not requeued. Give it more time than its start takes, and check that its checkpoints "
            "are written and resumed"
        )

    def _note_progress(self) -> None:
        """Note that the job has got further. Only idle allocations in a row count against it."""
        self._change(has_progressed=True, has_repeated=False, idle_allocations=0)

    def _change(self, **fields: Any) -> None:
        """Change the record that all trainings of the process share, in memory until `_write`."""
        self._allocation.record = self._allocation.record._replace(**fields)

    def _update(self, **fields: Any) -> None:
        """Change the record, and correct its file. Without a file, none need be left behind."""
        self._change(**fields)
        if os.path.exists(self._allocation.path):
            self._write()

    def _write(self) -> None:
        """Store the record, on one rank.

        After a stop the file stays as it is, so that code which runs on cannot undo the request.
        """
        allocation = self._allocation
        if allocation.path and self._is_root and allocation.stopped is None:
            with contextlib.suppress(OSError):  # the exit code still asks for the requeue
                job_record.write(allocation.path, allocation.record)

    def _warn(self, text: str) -> None:
        """Warn on one rank, since all ranks come to the same verdict."""
        if self._is_root:
            log.warn(text)
