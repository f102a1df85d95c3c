"""`Job`: the folder, lock, signals, checkpoints and events of anything that runs for long.

Its *clients* are `Run`, hpcai.train, hpcai.rl and hpcai.recommend. See docs/notes/training.md.

A *start* is one execution of the program, fresh or resumed. *Votes* are flags that each rank sets,
as after a signal, and that every step sums, so that all ranks act after the same step (see
queue/signals.py). A checkpoint that only the clock or a signal asked for has a *mark*, so that it
does not displace those that the user keeps (see checkpoint/retention.py).
"""

from __future__ import annotations

import contextlib
import os
import re
import traceback
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from time import time
from typing import Any, TypeVar

from hpcai.checkpoint import naming
from hpcai.checkpoint.format import CheckpointReader
from hpcai.checkpoint.retention import SIGNALED, TIMED
from hpcai.comm import Communicator, job, machine, name_ranks, timeouts
from hpcai.common import torch_groups
from hpcai.common.xp import Array
from hpcai.errors import (
    CheckpointError,
    DataError,
    HpcaiError,
    Preempted,
    RankFailed,
    StallError,
    UsageError,
)
from hpcai.run.events import Events
from hpcai.run.folder import RunFolder, leave_branch
from hpcai.run.lock import Locks
from hpcai.run.progress_line import ProgressLine
from hpcai.run.queue import signals
from hpcai.run.queue.folder_start import FolderStart, folder_start
from hpcai.run.queue.requeue import RequeueGuard
from hpcai.run.saving import Saver
from hpcai.run.settings import RunSettings, checkpoints_to_keep, folder_of, validate
from hpcai.run.state import RunState

T = TypeVar("T")

HOW_TO_RESUME = (
    "give the run the same directory at each start, and leave resume out. Under Hydra, pass "
    "hydra.run.dir=DIRECTORY"
)

_FLAG = re.compile(
    r"(?<![\w/-])--(run-dir|checkpoint-dir|keep-checkpoints|resume|tensorboard|metrics-[a-z]+)"
    r"(?: (auto|never))?\b"
)
"""Flags in error messages, which are respelled as keywords unless the run is a command's.

The same messages serve commands and `Run`, whose users type run_dir= and not --run-dir.
"""


class Job:
    """What a long job needs besides its steps.

    Attributes:
        comm: the ranks; after a failure, those that go on.
        step: the number of steps that are done, in earlier starts too.
        folder: None if nothing is written.
        origin: the path or URL that `resume` names, or "".
        source: where the checkpoint to resume lies. A requeued job goes on from its own.
        state, new_line: what checkpoints hold, and what makes the progress line. The client sets
            both.
        saved_step: the step of the last checkpoint that was begun.
        reported_step: the step of the last checkpoint that is known to be complete.
        is_concluded: whether the last step is done, with its checkpoint.
    """

    state: RunState
    new_line: Callable[[], ProgressLine]

    def __init__(
        self,
        comm: Communicator,
        settings: RunSettings,
        weights: str = "",
        start: FolderStart | None = None,
    ):
        """Check the settings.

        Args:
            weights: the checkpoint or run from which a fresh start takes its weights.
            start: that of a client which has to know what it resumes before it opens the job.
        """
        self.comm = comm
        self.settings = settings
        with self.errors_of_all_ranks():
            self.settings = validate(settings)
            self._signals = signals.with_sites(self.settings.signals)
            self.folder = folder_of(settings.run_dir, settings.checkpoint_dir, settings.resume)
        # A run that writes nothing may still read a checkpoint, for evaluation.
        self.source = self.folder or RunFolder("", resume=os.fspath(settings.resume))
        self.origin = self.source.origin
        self._start = start
        self._has_record = False
        self.events = Events(None, settings.monitoring, comm)
        self._use_folder(self.folder)
        self.saver: Saver | None = None
        self.step = self.saved_step = self.reported_step = 0
        self.votes = signals.no_votes()
        self.summed_votes: Sequence[float] | Array = signals.no_votes()
        self.recoveries: list[dict[str, Any]] = []
        self.options: dict[str, Any] = {}
        self.has_resumed = False
        self.is_concluded = False
        # Whether the checkpoint of `saved_step` has a mark, which `conclude_step` may remove.
        self._saved_with_mark = False
        location = "" if self.folder is None else str(self.folder.location)
        self._requeue = RequeueGuard(location, HOW_TO_RESUME, comm.rank)
        self._requeue.can_resume = settings.resume != "never"
        # A start at step 0 from the last allocation's weights is progress, and no repetition.
        self._requeue.weights = weights

    @contextlib.contextmanager
    def opened(self) -> Iterator[Job]:
        """Lock the folder, record signals, and check that it can be written. Collective."""
        comm = self.comm
        settings = self.settings
        # NCCL's calls only queue work, so a late rank is met in hpcai's next collective. That wait
        # must last as long as PyTorch's groups allow, also in a program without hpcai.torch.
        timeouts.extend_waits(torch_groups.longest_timeout_s())
        with contextlib.ExitStack() as stack:
            stack.callback(self._release)
            with self.errors_of_all_ranks():
                locations = {} if self.folder is None else self.folder._asdict()
                self.require_same_call("with Run(...)", **locations, **settings.shared())
                if self.folder is not None:
                    # Before the lock, since a signal may come during the wait for it.
                    stack.enter_context(signals.recording(self._signals))
                    if not self._requeue.may_start():
                        # The allocation is ending, and a sweep has caught the last run's Preempted.
                        # No second signal will come, so this run must stop by itself.
                        signals.repeat_last()
                    self._start = self._start or comm.on_root(self._decide)
                    self.source = self._start.folder
                    self._use_folder(self.source)
                    # All ranks get the token, since any may become rank 0 after a failure. The wait
                    # for the lock may outlast the timeout of collectives.
                    self.locks.token = comm.on_root(self._lock, slow=True)
                    comm.on_root(self._start.require_possible)
                    store = self.source.prepare(comm)
                    self.saver = Saver(comm, store, settings.keep_checkpoints, self.votes)
                    # Retention must not delete the checkpoint that `resume` names to make room.
                    self.saver.retention.origin = self.origin
                elif self.origin:
                    comm.on_root(self.source.require_checkpoint)
                comm.on_root(partial(settings.monitoring.require_possible, self.path))
            with self.events.closing(lambda: self.step):
                try:
                    yield self
                except BaseException as error:
                    self._requeue.abandon(error)
                    # Not after a stall or a failed rank: those frames keep buffers alive into which
                    # a late message may still arrive.
                    if isinstance(error, Preempted | CheckpointError | DataError | UsageError):
                        _clear_own_frames(error)
                    if self.saver is not None:
                        # An error may be on this rank only, so nothing collective may follow.
                        self.saver.abandon()
                    raise
            # A run without a folder only evaluates, and must not count as a finished training.
            if self.folder is not None:
                self._requeue.finish()
                # A start that has neither written nor resumed here must not claim what lies here.
                if self._has_record or (self.has_resumed and not self.source.origin):
                    self._write_record(is_finished=True)

    def _decide(self) -> FolderStart:
        assert self.folder is not None
        return folder_start(self.folder, self.options, self.settings.may_displace)

    def _use_folder(self, folder: RunFolder | None) -> None:
        """Write into this folder. A requeue may find its work in another than the named one."""
        self.folder = folder
        self.path = None if folder is None else folder.path
        self.locks = Locks([] if folder is None else folder.local_folders())
        self.events.folder = self.path

    def _write_record(self, is_finished: bool = False) -> None:
        """Say beside the checkpoints whose they are."""
        self._has_record = True
        if self._start is not None and self.comm.rank == 0:
            is_whole = self._requeue.can_resume or self.settings.resume == "never"
            self._start.write(is_finished=is_finished, is_whole=is_whole)

    def resume(self, read: Callable[[CheckpointReader], T]) -> T | None:
        """Return `read` of the checkpoint to resume, and continue after its step.

        Returns None if there is no checkpoint. See RunFolder.read.
        """
        if self.folder is None and not self.origin:
            return None
        found = self.source.read(self.comm, lambda reader: (reader, read(reader)))
        if found is None:
            return None
        reader, result = found
        step = reader.step
        if self.saver is not None:
            keep = self.settings.keep_checkpoints
            self.saver.retention.keep = checkpoints_to_keep(keep, reader.meta)
        self.has_resumed = True
        if self.folder is not None:
            # A run without a folder only evaluates, which says nothing of the job's progress.
            # Without an origin the checkpoint is from this run's own folder, so this run does not
            # repeat the steps that a run in another folder has saved.
            self._requeue.begin(step, has_own_checkpoint=not self.source.origin)
        self.step = self.saved_step = self.reported_step = step
        return result

    @property
    def was_passed(self) -> bool:
        """As `RequeueGuard.was_passed`; on all ranks alike."""
        return self._requeue.was_passed

    def resume_only_if_asked(self, reason: str) -> None:
        """Note that no checkpoint of this run is whole. `reason` ends with the cure."""
        if self.folder is not None and self.settings.resume != "auto":
            self._requeue.resume_only_if_asked(reason)
            if self._has_record:
                self._write_record()

    def open_events(self, remark: str = "") -> None:
        """Open metrics, progress line and sinks. Call it on rank 0.

        `remark` is appended to the line that announces a resume.
        """
        # Later checkpoints are set aside and not deleted, so their metrics are kept too. A fresh
        # start has already moved an earlier run's metrics along with that run's checkpoints.
        names = self.saver.store.names() if self.saver is not None and self.has_resumed else []
        goes_back = any(naming.step_of(name) > self.step for name in names)
        self._open_events(must_write=True, goes_back=goes_back)
        if self.events.line is not None and self.step:
            total = self.events.line.steps
            of_total = "" if total is None else f" of {total:,}"
            self.events.say(f"continuing after step {self.step:,}{of_total}{remark}")

    def _open_events(self, must_write: bool, goes_back: bool = False) -> None:
        """Open the metrics file, the progress line and the sinks, on rank 0.

        With `must_write` a metrics file that cannot be opened is an OSError, else a warning. A
        start can fail at no cost, but a recovery should not end the training over its metrics.
        `goes_back` says that the run resumes an older checkpoint than its newest; see Events.open.
        """
        line = None if self.settings.monitoring.quiet else self.new_line()
        about = {
            "step": self.step,
            "ranks": self.comm.size,
            "machine": machine(),
            "mpi": self.comm.transport.describe(),
        }
        # `hpcai report` finds the metrics by this entry, or by the client's options.
        if self.settings.monitoring.metrics_file is not None and "metrics_file" not in self.options:
            about["metrics_file"] = os.path.abspath(self.settings.monitoring.metrics_file)
        self.events.open(about | {"options": self.options}, line, must_write, goes_back)

    def prepare_checkpoints(self, count: int) -> None:
        """Before the first step, check that `count` checkpoints of the state fit into the store.

        Collective.
        """
        if self.saver is not None:
            self.saver.require_possible(self.state, self.step, count)

    def leave_branch(self) -> None:
        """Before the first step, set aside the checkpoints of later steps, and claim the rest.

        The next resume would otherwise prefer them to the checkpoints that this start writes.
        Collective.
        """
        if self.saver is not None:
            # An object store moves a checkpoint by copying it, which may outlast the timeout.
            self.comm.on_root(partial(leave_branch, self.saver.store, self.step), slow=True)
            self._write_record()

    @contextlib.contextmanager
    def voting(self) -> Iterator[None]:
        """Within this context a signal casts this rank's vote to leave."""
        # Without a folder there is nothing to save, so signals keep their usual meaning.
        if self.folder is None:
            yield
            return
        # The program may have set a handler for one of the site's signals since the run's start.
        # hpcai only borrows those signals, so that handler stays. The signals in the settings are
        # the user's choice for this run, and are taken in any case.
        chosen = self.settings.signals
        names = [name for name in self._signals if name in chosen or not signals.is_taken(name)]
        with signals.voting(self.votes, names, self.comm.rank == 0):
            yield

    def advance(self, step: int, summed_votes: Sequence[float] | Array) -> None:
        """Note that `step` steps are done, and the sums of all ranks' votes in the last of them.

        For the trainer, which sums the votes with its loss and so does not use `Steps`.
        """
        self.step = step
        self.summed_votes = summed_votes

    def process_votes(self) -> None:
        """Advance a checkpoint that is under way, as far as the last step's votes allow.

        Collective.
        """
        # Only the votes tell all ranks how far the background threads have got.
        if self.saver is not None and self.saver.in_flight:
            self.saver.process_votes(self.summed_votes)
        self.report_checkpoint()

    def conclude_step(self, checkpoint: bool, last: bool, timed: bool = False) -> None:
        """Begin a checkpoint if one is due, and complete it after the last step or a signal.

        `checkpoint` says whether one is due, and `last` whether this step was the last. `timed`
        says whether the clock asks for one; if only the clock does, the checkpoint gets a mark. A
        second call for the same step saves nothing again. Collective.

        Raises: Preempted if a signal asked for it; CheckpointError if the last checkpoint cannot be
            written.
        """
        # After the last step a signal is ignored, since a requeue would find nothing left to do.
        preempted = None if last else signals.check(self.summed_votes, self.step)
        self.is_concluded = last
        if self.saver is None:
            return
        self._requeue.begin(0)  # unless it has resumed
        is_asked = checkpoint or last
        if (is_asked or timed or preempted) and self.saved_step < self.step:
            # A resume does not repeat these steps, so their metrics must be in the file first.
            self.events.flush()
            if is_asked:
                self.saver.save(self.state, self.step)
            else:
                self.saver.save(self.state, self.step, SIGNALED if preempted else TIMED)
            self.saved_step = self.step
            self._saved_with_mark = not is_asked
        elif is_asked and self._saved_with_mark:
            # Only after the clock had saved this step did it turn out to end an epoch or the run.
            self.saver.unmark(self.step)
            self._saved_with_mark = False
        if last:
            self.saver.close()
            self.report_checkpoint()
        if preempted is not None:
            # Unlike `close`, `finish` does not raise: the job must be requeued even if this
            # checkpoint fails.
            failure = self.saver.finish()
            if failure:  # it was reported already, and older checkpoints remain
                preempted = signals.check(self.summed_votes, self.step, written=False) or preempted
            self.report_checkpoint()
            if self.settings.resume == "never":  # the variable does not override that
                preempted.args = (str(preempted).replace("HPCAI_RESUME=auto or ", ""),)
            # The exit handler needs these to print one line, and to tell whether all ranks of the
            # job leave or only this run's.
            preempted.run_rank = self.comm.rank
            preempted.run_size = self.comm.size
            raise preempted

    @contextlib.contextmanager
    def joining(self, token: str, step: int) -> Iterator[Job]:
        """Take the place of `opened` on a rank that joins running ranks.

        The running ranks have already locked and checked the folder, and would not join the
        collectives of `opened`. `token` identifies their locks, in case this rank becomes rank 0.
        """
        assert self.folder is not None
        self.locks.token = token
        # Otherwise `conclude_step` would note a start at step 0, which looks like repeated steps.
        self._requeue.begin(step)
        self.step = self.saved_step = self.reported_step = step
        self.saver = Saver(
            self.comm, self.folder.open_store(), self.settings.keep_checkpoints, self.votes
        )
        self.saver.retention.origin = self.origin
        with self.events.closing(lambda: self.step):
            try:
                yield self
            finally:
                self._release()

    def switch_to(self, comm: Communicator, step: int) -> None:
        """Continue with the ranks of `comm`, after `step` steps.

        A new rank 0 takes over locks, files and messages, and writes the missing metrics.
        """
        self.comm = self.events.comm = comm
        self._requeue.switch_to(comm.rank)
        self.step = step
        # The failure may have interrupted a save on some ranks only. So all ranks forget it, and
        # save again if a checkpoint is due; the saver skips one that is complete.
        self.saved_step = 0
        self._saved_with_mark = False
        self.is_concluded = False
        if self.saver is not None:
            self.saver = self.saver.for_new_group(comm)
        # A rank 0 that has survived still has its locks and files.
        if comm.rank == 0 and not self.events.is_open:
            self.locks.take_over()
            self._open_events(must_write=False)
        self.events.flush()

    def note_recovery(self, lost: list[int], before: int, seconds: float) -> None:
        """Record a recovery.

        Args:
            lost: the failed ranks.
            before: the number of ranks before the failure.
            seconds: the time until the survivors continued.
        """
        record = {
            "step": self.step,
            "lost": lost,
            "of": before,
            "ranks": self.comm.size,
            "seconds": seconds,
            "at": time(),
        }
        self.recoveries.append(record)
        self.events.emit("recovery", self.step, record)

    def announce_recovery(self, remark: str = "") -> None:
        """Print a line about the last recovery.

        A timeout starts a recovery too, so there may be no lost rank to name.
        """
        record = self.recoveries[-1]
        if record["lost"]:
            failed = f"{name_ranks(record['lost'])} of {record['of']} failed"
        else:
            failed = "some ranks stalled, but none failed"
        survivors_go = "1 goes" if self.comm.size == 1 else f"{self.comm.size} go"
        self.events.say(
            f"{failed}; {survivors_go} on after step {self.step:,}, "
            f"{1e3 * record['seconds']:.0f} ms later{remark}"
        )

    def report_checkpoint(self) -> None:
        """Report the last complete checkpoint, if it is new.

        The batch job's record gets it too, since a job is requeued only while it makes progress.
        """
        if self.saver is not None and self.saver.durable > self.reported_step:
            self.reported_step = self.saver.durable
            self.events.emit("checkpoint", self.step, {"saved": self.reported_step})
            path = f"{self.source.location}/{naming.name_of(self.reported_step)}"
            self._requeue.note_checkpoint(self.reported_step, path)

    def require_same_call(self, call: str, **values: Any) -> None:
        """Raise UsageError unless all ranks make this call, with these values. Collective.

        A call that only some ranks make is then an error that names it, and not a deadlock.
        """
        self.comm.require_same(
            "all ranks must use a run in the same way", **{"the run's next call": call}, **values
        )

    @contextlib.contextmanager
    def errors_of_all_ranks(self) -> Iterator[None]:
        """Mark the body's errors as raised by all ranks, so that a program ends with one line.

        Flags in their messages are respelled as keywords, unless the run is a command's.
        """
        try:
            yield
        except HpcaiError as error:
            # Other ranks may not have noticed a stall or a failure, and ranks outside this run's
            # communicator know nothing of the error.
            may_be_local = isinstance(error, (StallError, RankFailed))
            error.everywhere = not may_be_local and job.has_all(self.comm)
            if not self.settings.as_command and error.args:
                message, *others = error.args
                error.args = (_FLAG.sub(_as_keyword, str(message)), *others)
            raise

    def _release(self) -> None:
        """Free the folder and what only checkpoints need, since the client may keep the job."""
        vars(self).pop("state", None)  # it may refer to the job, which makes a reference cycle
        if self.saver is not None:
            self.saver.release()
        self.locks.close()

    def _lock(self) -> str:
        """Take the locks on rank 0, and return their token for `on_root` to broadcast."""
        self.locks.take()
        return self.locks.token


def _clear_own_frames(error: BaseException) -> None:
    """Clear the local variables of hpcai's frames in an error's traceback.

    A function that relays an error between ranks holds the error in a variable. That makes a
    reference cycle with the traceback, which would keep the program's frames and models alive.
    """
    for frame, _ in traceback.walk_tb(error.__traceback__):
        # The program's own frames stay, since its handler or debugger may read their variables.
        if frame.f_globals.get("__name__", "").startswith("hpcai."):
            with contextlib.suppress(RuntimeError):  # it is still running
                frame.clear()


def _as_keyword(flag: re.Match[str]) -> str:
    """Respell a match of _FLAG as a keyword: "--resume auto" becomes "resume='auto'"."""
    flag_name, value = flag.groups()
    keyword = flag_name.replace("-", "_")
    return keyword if value is None else f"{keyword}={value!r}"
