"""`Run`: the loop of a long job, with its folder, checkpoints, signals, events and recovery."""

from __future__ import annotations

import contextlib
import math
import os
import re
import sys
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from functools import cached_property, partial
from pathlib import Path
from time import monotonic, perf_counter, time
from types import FrameType, TracebackType
from typing import TYPE_CHECKING, Any, TypeVar

from hpcai.checkpoint.format import CheckpointReader
from hpcai.comm import Communicator, job, machine, name_ranks, timeouts, votes
from hpcai.core import eager
from hpcai.core.arguments import integer, require
from hpcai.core.log import warn
from hpcai.core.output import ignoring_write_errors
from hpcai.core.text import name_list, short_repr
from hpcai.core.xp import Array
from hpcai.errors import (
    CheckpointError,
    HpcaiError,
    RankFailed,
    RankMismatch,
    StallError,
    UsageError,
)
from hpcai.monitor import Sink
from hpcai.run import call_site, exchange, recovery, settings, signals, step_log
from hpcai.run.events import Events
from hpcai.run.exchange import StepExchange, StepOutcome
from hpcai.run.folder import RunFolder, leave_branch
from hpcai.run.lock import Locks
from hpcai.run.loops import LoopHistory, LoopRecord
from hpcai.run.progress_line import ProgressLine
from hpcai.run.recovery import StepRecovery
from hpcai.run.saving import Saver
from hpcai.run.settings import RunSettings
from hpcai.run.signals import no_votes
from hpcai.run.sinks import Monitoring
from hpcai.run.state import RecoverableState, RunState
from hpcai.run.step_log import StepLog

if TYPE_CHECKING:
    from hpcai.run.feeds import BatchFeed
    from hpcai.run.tracked.forgotten import ForgottenState
    from hpcai.run.tracked.state import TrackedState

T = TypeVar("T")

StepFunction = Callable[[int, Communicator], object]
"""Makes one step, given its number and the ranks that are left."""

_FLAG = re.compile(
    r"(?<![\w/-])--(run-dir|checkpoint-dir|keep-checkpoints|resume|tensorboard|metrics-[a-z]+)"
    r"(?: (auto|never))?\b"
)
"""Flags in error messages, which are respelled as keywords unless the run is a command's."""

_SKIPPED_LOOP = (
    "hpcai: this resume has skipped a loop that was finished; move code that needs the loop's "
    "variables into its last step, as under `if run.ends_epoch`"
)

_SAME_DECISIONS = (
    "\nIf a step decides by a number, as L-BFGS does by the loss of its closure, average it first: "
    'run.comm.allreduce(loss.item(), "mean")'
)


class Run:
    """Gives your own training loop checkpoints, preemption and metrics.

    The checkpoints resume on any number of ranks. A `Run` is a context manager. All ranks enter it,
    and make the same calls of `track`, `batches`, `steps` and `repeat`.

    Args:
        run_dir: the folder of checkpoints, metrics.jsonl, events.jsonl and summary.json; one run at
            a time may use it. A URL gets only the checkpoints. None: nothing is written, and
            signals keep their meaning; with `resume`, that reads a checkpoint for evaluation.
        comm: the ranks, as for `hpcai.fit`; by default those of `hpcai.init()`.
        resume: "auto" continues from the newest intact checkpoint, if there is one; "never" moves
            an earlier run's files to previous-N; or the path or URL of a checkpoint. A restart
            with the same path continues this run, unless that has ended or has a NaN.
        checkpoint_steps, checkpoint_minutes: the longest distance between checkpoints; None: no
            limit. The end of the steps and a signal write one too.
        checkpoint_dir: a folder or URL for the checkpoints, in place of run_dir/checkpoints.
        keep_checkpoints: how many of the newest checkpoints stay.
        signals: those on which the run writes a checkpoint and ends with exit code 85. Ctrl-C does
            so with code 130.
        metrics_file, metrics_textfile, metrics_port, tensorboard, sinks: as for `hpcai.fit`.
        quiet: print no progress.
        as_command: errors name these settings as flags, such as --run-dir.
    Raises: UsageError; on entering, FolderTaken and CheckpointError, on all ranks.

    >>> import numpy as np, tempfile
    >>> from hpcai.comm import threads
    >>> with tempfile.TemporaryDirectory() as folder:
    ...     for total in (2, 5):
    ...         with Run(folder, threads.alone(), quiet=True) as run:
    ...             counts = run.track(counts=np.zeros(2))
    ...             for step in run.steps(total):
    ...                 counts += 1
    >>> counts
    array([5., 5.])
    """

    def __init__(
        self,
        run_dir: str | Path | None,
        comm: Any = None,
        *,
        resume: str | Path = "auto",
        checkpoint_steps: int | None = None,
        checkpoint_minutes: float | None = 10.0,
        checkpoint_dir: str | Path | None = None,
        keep_checkpoints: int = 2,
        signals: Sequence[str] = ("USR1", "TERM"),
        metrics_file: str | Path | None = None,
        metrics_textfile: str | Path | None = None,
        metrics_port: int | str | None = None,
        tensorboard: bool = False,
        sinks: Sequence[Sink] = (),
        quiet: bool = False,
        as_command: bool = False,
    ):
        self.comm: Communicator = job.default(comm)
        """The ranks; after a failure, those that go on."""
        self.step = 0
        """The number of steps that are done, in earlier starts too."""
        self.epoch = 0
        """In a loop over `batches`, the epoch of the batch, from 0."""
        self.ends_epoch = False
        """In a loop over `batches`, whether the batch is the last of its epoch."""
        self._as_command = as_command
        with self._errors_of_all_ranks():
            monitoring = Monitoring(
                metrics_file, metrics_textfile, metrics_port, tensorboard, sinks, quiet
            )
            requested = RunSettings(
                checkpoint_steps, checkpoint_minutes, keep_checkpoints, signals, monitoring
            )
            self.settings = settings.validate(requested)
            self.folder = settings.folder_of(run_dir, checkpoint_dir, resume)
        self.path = None if self.folder is None else self.folder.path
        self._source = self.folder or RunFolder("", resume=os.fspath(resume))
        self._origin = self._source.origin

        self.votes = no_votes()
        self.locks = Locks([] if self.folder is None else self.folder.local_folders())
        self.events = Events(self.path, monitoring, lambda: self.comm)
        self.saver: Saver | None = None
        self.saved_step = 0
        self.recoveries: list[dict[str, Any]] = []
        self.options: dict[str, Any] = {}
        self.new_line: Callable[[], ProgressLine] = partial(ProgressLine, None, 0, unit="steps")
        # Restored names whose values the program has not taken, and whether their arrays differ.
        self._unread: dict[str, bool] = {}
        self.state: RunState | None = None  # a client's own state, in place of the tracked one

        self._exchange = StepExchange(self.votes)
        self._outcome: StepOutcome | None = None
        self._summed_votes: Sequence[float] | Array = no_votes()
        self._recovery: StepRecovery | None = None
        self._log: StepLog | None = None
        self._loop: Generator[int, None, None] | None = None
        self._loops = LoopHistory()
        self._feed: BatchFeed | None = None  # of the latest loop over batches
        self._feeding: LoopRecord | None = None  # that loop
        self._forgotten: ForgottenState | None = None
        self._stack: contextlib.ExitStack | None = None
        self._checkpoint_due_time = math.inf  # in seconds of time.monotonic
        self._first_step = -1  # the first step of this start; -1 before it
        self._first_step_of_loop = -1
        self._next_due_step: float = 0  # after this step, work is due even without a vote
        self._reported_step = 0  # the step of the last checkpoint that was reported as complete
        self._entered: call_site.CallStack = {}
        self._has_resumed = False
        self._is_advanced = True  # False while a step is under way
        self._is_concluded = False  # whether the last step is done, with its checkpoint

    def __enter__(self) -> Run:
        """Lock the run's folder, record signals, and check that it can be written. Collective."""
        with contextlib.ExitStack() as stack, self._errors_of_all_ranks():
            if self._entered:
                raise UsageError(
                    "expected a new Run, got one that was entered before; a new Run resumes from "
                    "its checkpoint"
                )
            self._entered = call_site.stack_of(sys._getframe(1))
            stack.callback(self.locks.close)
            locations = {} if self.folder is None else self.folder._asdict()
            self._require_same_call("with Run(...)", **locations, **self.settings.shared())
            if self.folder is not None:
                stack.enter_context(signals.recording(self.settings.signals))
                self.locks.token = self.comm.on_root(self._lock, slow=True)
                if self._origin:
                    self._source = self.comm.on_root(self.folder.after_restart)
                store = self._source.prepare(self.comm)
                self.saver = Saver(self.comm, store, self.settings.keep_checkpoints, self.votes)
            elif self._origin:
                self.comm.on_root(self._source.require_checkpoint)
            self.comm.on_root(partial(self.settings.monitoring.require_possible, self.path))
            stack.enter_context(self.events.closing(lambda: self.step))
            self._stack = stack.pop_all()  # on success the cleanups wait for __exit__
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        """Complete the last checkpoint, write the summary and release the folder. Collective.

        After an error in the body it only cleans up, without collectives.
        """
        stack = self._stack
        self._stack = None
        assert stack is not None
        if self._loop is not None:
            self._loop.close()
        self._close_feed()
        if isinstance(error, RankMismatch) and self.state is None and not self._is_advanced:
            error.args = (f"{error}{_SAME_DECISIONS}", *error.args[1:])
        has_skipped = self._has_resumed and self._loops.calls and self._first_step < 0
        if has_skipped and isinstance(error, NameError | ZeroDivisionError | IndexError):
            error.add_note(_SKIPPED_LOOP)
        if error is not None:
            if self.saver is not None:
                self.saver.abandon()
                is_clean_exit = isinstance(error, SystemExit) and not error.code
                is_in_step = self._log is not None and not self._is_advanced
                if is_clean_exit and is_in_step:
                    self._warn_of_unsaved_steps(self._reported_step)
            stack.__exit__(kind, error, trace)
            return
        with stack, self._errors_of_all_ranks():
            if self._recovery is not None and self._is_concluded:
                self._end_elastic(self._recovery)
            elif self._log is not None or self.state is None:
                self._end()
            if self.folder is not None and self.state is None:
                signals.pass_on(self.votes, self.settings.signals)

    def track(self, **state: Any) -> Any:
        """Name state that checkpoints hold, and restore it if the run resumes.

        Collective for a new name.

        Call it before a loop. A loop that makes new values in place of changing them, as with
        JAX, calls it again in every step with the new values; that costs nothing.

        Args:
            state: by name: arrays of numpy, cupy, PyTorch or JAX; nests of dicts, lists and tuples
                with arrays, numbers and texts; a GradientReducer; a loader; objects with
                `state_dict` and `load_state_dict`. State must be equal on all ranks, unless it is
                wrapped in `hpcai.sharded` or `hpcai.per_rank`.
        Returns: the value; for several names, a tuple of their values. What can be changed is
            restored in place, and returned itself.
        Raises: UsageError (state that cannot be saved, or differs between ranks), CheckpointError
            (the checkpoint has other names or shapes), on all ranks.
        """
        tracked = self._tracked
        # The fast path, for a loop that passes new values of known names in every step.
        if not self._is_advanced and state and state.keys() <= tracked.values.keys():
            if self._unread:
                self._require_read(state)
            for name, value in state.items():
                tracked.replace(name, value)
        else:
            self._track_before_steps(state, caller=sys._getframe(1))
        values = [tracked.values[name] for name in state]
        return values[0] if len(values) == 1 else tuple(values)

    def __getitem__(self, name: str) -> Any:
        """Return the present value of a tracked name. Raises: KeyError."""
        self._unread.pop(name, None)
        return self._tracked.values[name]

    def steps(self, total: int | None = None) -> Iterator[int]:
        """Yield the numbers of the steps that are left, from `step` up to total - 1. Collective.

        Between two steps the ranks agree on signals, write checkpoints in the background and report
        the logged values. After the last step a checkpoint is complete. A step that is left by
        `break` does not count; see `request_stop`.

        Args:
            total: the steps of the whole run; None: until `request_stop`.
        Raises: Preempted after a signal, with which a program ends with exit code 85; UsageError,
            CheckpointError; on all ranks.
        Cost: one short all-reduce in each step.
        """
        with self._errors_of_all_ranks():
            total = self._begin_steps("steps", total, sys._getframe(1))
        self._loop = self._steps_with_signals(total, self._loader_positions())
        return self._loop

    def batches(
        self, loader: Any, epochs: int | None = None, *, steps: int | None = None
    ) -> Iterator[Any]:
        """Yield this rank's share of each batch that is left, one in each step. Collective.

        It is `steps` for data in epochs: checkpoints hold the position, so that each sample comes
        once an epoch, on any number of ranks. `epoch` and `ends_epoch` tell where the batch is.

        Args:
            loader: a DataLoader of PyTorch, or an `hpcai.data.loader`. The ranks divide each batch
                among them; with a DistributedSampler, `batch_size` is that of one rank. Other
                iterables get a warning, since they can only be read again up to their position.
            epochs, steps: how many this loop makes, whichever ends first; by default one epoch.
        Raises: as `steps`; DataError if the data have changed within an epoch.
        """
        if epochs is None and steps is None:
            epochs = 1
        with self._errors_of_all_ranks():
            total = self._begin_steps("batches", steps, sys._getframe(1), loader, epochs)
        self._loop = self._steps_with_signals(total, {})
        return self._with_batches(self._loop, epochs)

    @property
    def is_catching_up(self) -> bool:
        """Whether a resumed program has yet to reach the loop of its checkpoint.

        So it is true in code between loops that an earlier start has run already.
        """
        return self._loops.is_catching_up

    def repeat(
        self, step: StepFunction, total: int | None = None, *, elastic: bool | None = None
    ) -> None:
        """Call step(number, comm) as in a loop over `steps`, and go on without ranks that fail.

        Collective.

        After a failure the tracked state is that of the end of a step, reducers and loaders work on
        the ranks that are left, and the function gets their communicator. It reads state that it
        replaces by `run[name]`.

        Args:
            elastic: True requires mpirun --with-ft ulfm; False ends the job at a failure; None
                survives where that is possible.
        Raises: as `steps`; RanksLost, with exit code 85, if the failed ranks had the only copy of
            some state.
        Cost: where it survives failures, a copy of the tracked state in each step.
        """
        with self._errors_of_all_ranks():
            if not callable(step):
                raise UsageError(
                    "repeat expected a function of the step's number and a communicator, got "
                    f"{short_repr(step)}"
                )
            is_elastic = self._is_elastic(elastic)
            total = self._begin_steps("repeat", total, sys._getframe(1))
        with self.voting():
            if is_elastic:
                self._repeat_elastic(step, total)
            else:
                for number in self._managed_steps(total):
                    step(number, self.comm)

    @eager.function
    def log(self, **values: Any) -> None:
        """Report numbers of this step, such as its loss.

        Not collective: each name gets its mean over all ranks that log it.

        They appear in the progress line, metrics.jsonl, the report, TensorBoard and Prometheus.
        Numbers that are logged after the last step appear in summary.json.

        Args:
            values: by name: numbers, or arrays of one element.
        Raises: UsageError.
        """
        if self._stack is None:
            raise _not_open_error("log")
        self._exchange.log(values)

    def print(self, *values: object) -> None:
        """Print values as a line on rank 0's stdout, without disturbing the progress line.

        Other ranks print nothing. Nor does a resume between the loops that it passes.
        """
        if self.comm.rank == 0 and not (self.is_catching_up and self._loops.calls):
            self.events.erase_line()
            with ignoring_write_errors("stdout"):
                print(*values, flush=True)

    def request_checkpoint(self) -> None:
        """Request a checkpoint after this step. Any rank may call it."""
        self._exchange.request(exchange.CHECKPOINT)

    def request_stop(self) -> None:
        """End this loop after this step, with a checkpoint. Any rank may call it.

        A restart skips the loop, unless it is the last one and is given another total.
        """
        self._exchange.request(exchange.STOP)

    # For clients with a `state`, votes or reports of their own. docs/notes/training.md describes
    # them.

    def resume(self, read: Callable[[CheckpointReader], T]) -> T | None:
        """Return `read` of the checkpoint to resume, and continue after its step.

        Returns None if there is no checkpoint. See RunFolder.read.
        """
        if self.folder is None and not self._origin:
            return None
        found = self._source.read(self.comm, lambda reader: (reader, read(reader)))
        if found is None:
            return None
        reader, result = found
        step = reader.step
        if reader.kind == "state":
            self._loops.resume(reader.meta["state"].get("loops", []))
        self._has_resumed = True
        self.step = self.saved_step = self._reported_step = step
        return result

    def open_events(self, remark: str = "") -> None:
        """Open metrics, progress line and sinks. Call it on rank 0.

        `remark` is appended to the line that announces a resume.
        """
        self._open_events(must_write=True)
        if self.events.line is not None and self.step:
            total = self.events.line.steps
            of_total = "" if total is None else f" of {total:,}"
            self.events.say(f"continuing after step {self.step:,}{of_total}{remark}")

    def _open_events(self, must_write: bool) -> None:
        """Open the metrics file, the progress line and the sinks, on rank 0.

        With `must_write` a metrics file that cannot be opened is an OSError, else a warning.
        """
        line = None if self.settings.monitoring.quiet else self.new_line()
        about = {
            "step": self.step,
            "ranks": self.comm.size,
            "machine": machine(),
            "mpi": self.comm.transport.describe(),
        }
        if self.settings.monitoring.metrics_file is not None and "metrics_file" not in self.options:
            about["metrics_file"] = os.path.abspath(self.settings.monitoring.metrics_file)
        self.events.open(about | {"options": self.options}, line, must_write)

    def prepare_checkpoints(self, count: int) -> None:
        """Before the first step, check that `count` checkpoints of the state fit into the store.

        Collective.
        """
        if self.saver is not None:
            self.saver.require_possible(self._saved_state(), self.step, count)

    def leave_branch(self) -> None:
        """Before the first step, set aside the checkpoints of later steps. Collective."""
        if self.saver is not None:
            self.comm.on_root(partial(leave_branch, self.saver.store, self.step), slow=True)

    @contextlib.contextmanager
    def voting(self) -> Iterator[None]:
        """Within this context a signal casts this rank's vote to leave."""
        if self.folder is None:
            yield
            return
        with signals.voting(self.votes, self.settings.signals, self.comm.rank == 0):
            yield

    def remaining_steps(self, total: int | None) -> Iterator[int]:
        """Yield `step` until it is `total` or the last one was concluded.

        The run ends each step for which the client has not called `advance`.
        """
        end = math.inf if total is None else total
        while self.step < end and not self._is_concluded:
            self._is_advanced = False
            yield self.step
            if self._is_advanced:
                continue
            if monotonic() >= self._checkpoint_due_time:
                self.request_checkpoint()
            outcome = self._exchange.sum(self.comm)
            summed_votes, _ = outcome
            self._complete_step(outcome)
            if self.step >= self._next_due_step or any(summed_votes):
                self._conclude_managed_step(end)

    def advance(self, step: int, summed_votes: Sequence[float] | Array) -> None:
        """Note that `step` steps are done, and the sums of all ranks' votes in the last of them."""
        self.step = step
        self._summed_votes = summed_votes
        self._is_advanced = True

    def process_votes(self) -> None:
        """Advance a checkpoint that is under way, as far as the last step's votes allow.

        Collective.
        """
        if self.saver is not None and self.saver.in_flight:
            self.saver.process_votes(self._summed_votes)
        self._report_checkpoint()

    def conclude_step(self, checkpoint: bool, last: bool) -> None:
        """Begin a checkpoint if one is due, and complete it after the last step or a signal.

        `checkpoint` says whether one is due, and `last` whether this step was the last. A second
        call does nothing. Collective.

        Raises: Preempted if a signal asked for it; CheckpointError if the last checkpoint cannot be
            written.
        """
        preempted = None if last else signals.check(self._summed_votes, self.step)
        self._is_concluded = last
        if self.saver is None:
            return
        if (checkpoint or last or preempted) and self.saved_step < self.step:
            self.events.flush()
            self.saver.save(self._saved_state(), self.step)
            self.saved_step = self.step
            self._schedule_checkpoint()
        if last:
            self.saver.close()
            self._report_checkpoint()
        if preempted is not None:
            failure = self.saver.finish()
            if failure:  # it was reported already, and older checkpoints remain
                preempted = signals.check(self._summed_votes, self.step, written=False) or preempted
            self._report_checkpoint()
            preempted.run_rank = self.comm.rank
            preempted.run_size = self.comm.size
            raise preempted

    @contextlib.contextmanager
    def joining(self, token: str, step: int) -> Iterator[Run]:
        """Take the place of `with run` on a rank that joins running ranks.

        `token` is the token of their locks.
        """
        assert self.folder is not None
        self.locks.token = token
        self.step = self.saved_step = self._reported_step = step
        self.saver = Saver(
            self.comm, self.folder.open_store(), self.settings.keep_checkpoints, self.votes
        )
        with contextlib.closing(self.locks), self.events.closing(lambda: self.step):
            yield self

    def switch_to(self, comm: Communicator, step: int) -> None:
        """Continue with the ranks of `comm`, after `step` steps.

        A new rank 0 takes over locks, files and messages, and writes the missing metrics.
        """
        self.comm = comm
        self.step = step
        self.saved_step = 0  # all write a checkpoint that is due now, unless it exists
        self._is_advanced = True
        self._is_concluded = False
        self._exchange = StepExchange(self.votes)
        if self.saver is not None:
            self.saver = self.saver.for_new_group(comm)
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
        """Print a line about the last recovery."""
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

    @cached_property
    def _tracked(self) -> TrackedState:
        # Imported here: it brings 40 modules that clients with their own state do not need.
        from hpcai.run.tracked.state import TrackedState

        return TrackedState(self.comm, self.resume, self._about)

    def _about(self) -> dict[str, Any]:
        """Return what a checkpoint of tracked state says about the run."""
        if self._feed is not None and self._feeding is self._loops.records[-1]:
            self._feeding.data = self._feed.state()
        return {
            "origin": self._origin,
            "loops": [vars(loop).copy() for loop in self._loops.records],
        }

    def _saved_state(self) -> RunState:
        return self._tracked if self.state is None else self.state

    def _loader_positions(self) -> dict[str, Any]:
        return self._tracked.loader_positions() if self.state is None else {}

    def _lock(self) -> str:
        self.locks.take()
        return self.locks.token

    def _require_same_call(self, call: str, **values: Any) -> None:
        """Raise UsageError unless all ranks make this call, with these values. Collective."""
        self.comm.require_same(
            "all ranks must use a run in the same way", **{"the run's next call": call}, **values
        )

    def _track_before_steps(self, state: dict[str, Any], caller: FrameType) -> None:
        """Add and restore the new names, and replace the values of the known ones.

        `caller` is the frame that called `track`; it tells whether the program takes the result.
        """
        tracked = self._tracked
        new = {name: value for name, value in state.items() if tracked.is_new(name, value)}
        with self._errors_of_all_ranks():
            if self._stack is None:
                raise _not_open_error("track")
            if not state:
                raise UsageError(
                    "track expected state by name, as in run.track(params=params), got none"
                )
            if new and not self._is_advanced:
                raise UsageError(
                    f"track expected new names before a loop, got {name_list(list(new))} "
                    f"in step {self.step:,}"
                )
            if new:
                self._require_same_call(f"track({', '.join(sorted(new))})")
                replaced = tracked.add(new)
                if replaced and call_site.discards_result(caller):
                    self._unread |= replaced
            if self._log is not None:
                self._require_read(state.keys() - new.keys())
            # Between finished loops the program gets the checkpoint's values, but for its counters.
            is_repeated = self.is_catching_up and self._loops.calls
            takes_saved = is_repeated and not call_site.discards_result(caller)
            for name in state.keys() - new.keys():
                if not takes_saved or type(state[name]) is int:
                    tracked.replace(name, state[name])

    def _require_read(self, names: Iterable[str]) -> None:
        """Raise UsageError if the program never took the restored value of one of these names.

        Such a program has started from scratch instead of resuming.
        """
        with self._errors_of_all_ranks():
            unread = self._unread.keys() & names
            if unread:
                name = min(unread)
                raise UsageError(
                    f"{name} cannot be restored in place, and the program did not take its "
                    f"restored value; before the steps, write {name} = run.track({name}={name})"
                )

    def _check_steps_call(self, call: str, total: int | None, epochs: int | None) -> None:
        """Raise UsageError unless a loop may begin with these limits. Collective."""
        if self._stack is None:
            raise _not_open_error(call)
        self._require_same_call(
            f"{call}({total})", **({"epochs": epochs} if call == "batches" else {})
        )
        limits = {"steps" if call == "batches" else "total": total, "epochs": epochs}
        require(**{name: (limit, integer()) for name, limit in limits.items() if limit is not None})
        if not self._is_advanced:
            raise UsageError(
                f"{call} expected the steps before to have ended, got a call within a step, or "
                f"after a break from step {self.step:,}; run.request_stop() ends a loop early"
            )
        if call != "batches" and total is not None and total <= self._loops.last_end():
            raise UsageError(
                f"{call} expected the steps of the whole run, more than the "
                f"{self._loops.last_end():,} of the call before, got {total:,}; add them up, or "
                "for epochs use run.batches(loader, epochs)"
            )

    def _begin_steps(
        self,
        call: str,
        total: int | None,
        caller: FrameType,
        loader: Any = None,
        epochs: int | None = None,
    ) -> int | None:
        """Check a loop's call and the state, and open the run's files. Collective.

        `call` is "steps", "repeat" or "batches". Returns the step before which the loop ends.
        """
        self._check_steps_call(call, total, epochs)
        if self._loop is not None:
            self._loop.close()
        total, epochs = (None if limit is None else int(limit) for limit in (total, epochs))
        site = self.comm.broadcast_object(call_site.of_loop(caller, self._entered))
        loop = LoopRecord(call == "batches", total, epochs, *site)
        if self.state is None:
            self._begin_tracked(loop, caller, loader)
        else:
            self._loops.begin(loop, self.step)
        if call == "repeat":  # its function may read a name in any step
            self._unread = dict.fromkeys(self._unread, False)
        total, expected = self._end_of(loop)
        self.new_line = partial(ProgressLine, expected, 0, unit="steps")
        self._first_step_of_loop = self.step
        self._is_concluded = False
        self._outcome = None
        self._recovery = None
        makes_first_step = self._first_step < 0 and (total is None or self.step < total)
        if makes_first_step:
            self.prepare_checkpoints(1)
        if self._log is None:
            self.comm.on_root(self._open_files)
            self._log = StepLog(self.events)
        elif self.events.line is not None:
            self.events.line.steps = expected
        if makes_first_step:
            self._first_step = self.step
            self.leave_branch()
            self._schedule_checkpoint()
        return total

    def _begin_tracked(self, loop: LoopRecord, caller: FrameType, loader: Any) -> None:
        """Record a loop, and end a resume if it is the checkpoint's loop. Collective."""
        from hpcai.run.tracked.forgotten import ForgottenState, keep_shuffle

        tracked = self._tracked
        resumption = tracked.resumption()
        if resumption is not None and not self._loops.calls:
            lengths = resumption.saved.about.get("batches", {})
            self._loops.require_same_epochs(loop, lengths, tracked.loader_lengths())
            if loop.has_batches:
                self._check_first_batches(loader)
        saved = self._loops.begin(loop, self.step)
        variables = call_site.variables_of(caller)
        kept = tracked.begin_loop(variables, is_finished=self.is_catching_up)
        if loop.has_batches:
            self._open_feed(loop, loader, saved is None, any(loader is other for other in kept))
        if self.is_catching_up or (resumption is None and loop.number):
            return
        total = loop.total or 0
        is_in_epoch = loop.outer and not loop.has_batches and self.step < total
        put_back = keep_shuffle(variables.values(), kept, total if is_in_epoch else 0)
        tracked.seal(variables, is_branch=bool(self._source.origin))
        put_back()
        if loop.number:  # drop what the code between finished loops has logged and requested
            self._exchange = StepExchange(self.votes)
        if self.comm.rank == 0 and self.folder is not None:
            self._forgotten = ForgottenState(caller, kept, loop.has_batches)
            if saved is not None and (warning := loop.warning_after(saved, self.step)):
                warn(warning)

    def _check_first_batches(self, loader: Any) -> None:
        """Handle a resumed program whose first loop has batches that the checkpoint's had not."""
        from hpcai.run.data_loaders import samples_of

        if self.folder is None:  # an evaluation
            self._loops.ahead.clear()
        elif self._source.origin:  # perhaps a fine-tuning
            self._loops.forget_batches(self.comm.broadcast_object(samples_of(loader)))
        elif self.comm.rank == 0 and not any(saved.has_batches for saved in self._loops.ahead):
            warn(
                "the checkpoint's steps were not made by run.batches, which "
                "therefore makes all its epochs; give it only those that are left"
            )

    def _open_feed(self, loop: LoopRecord, loader: Any, is_new: bool, is_tracked: bool) -> None:
        """Give a loop over batches its feed, at its position. Collective."""
        from hpcai.run.data_loaders import feed_of

        if self._feed is not None and self._feeding is not None and self._feed.loader is loader:
            self._feeding.data = None  # this loop goes on from there
        else:
            epoch = 0 if self._feed is None else self._feed.state()["epoch"]
            self._close_feed()
            self._feed = feed_of(loader, self.comm, (loop.first_step, epoch), is_tracked)
        self._feeding = loop
        state = self._feed.state()
        if is_new:
            loop.first_epoch = state["epoch"]
        elif loop.data is not None:
            if loop.data.keys() != state.keys():
                raise CheckpointError(
                    "batches expected the kind of loader that the checkpoint's loop had, got "
                    f"another {type(loader).__name__}; give that one, on as many ranks as then"
                )
            self._feed.from_state(loop.data)
        self.epoch = self._feed.state()["epoch"] - loop.first_epoch

    def _close_feed(self) -> None:
        if self._feed is not None:
            self._feed.close()
        self._feed = None

    def _end_of(self, loop: LoopRecord) -> tuple[int | None, int | None]:
        """Return the step before which a loop ends at the latest, and the one that is expected."""
        if self.is_catching_up or loop.end is not None:
            return self.step, None
        if not loop.has_batches:
            return loop.total, loop.total
        assert self._feed is not None
        total = None if loop.total is None else loop.first_step + loop.total
        if loop.is_complete(self.step, self.epoch):
            loop.end = total = self.step
        if total is None and loop.epochs is not None:
            left = self._feed.steps_until(loop.first_epoch + loop.epochs)
            return None, left and self.step + left
        return total, total

    def _with_batches(self, steps: Iterator[int], epochs: int | None) -> Iterator[Any]:
        """Yield a batch in each step, and stop the steps after the last epoch."""
        self.ends_epoch = False
        for _ in steps:
            assert self._feed is not None
            self.epoch += self.ends_epoch
            batch, self.ends_epoch = self._feed.take()
            if self.ends_epoch and self.epoch + 1 == epochs:
                self.request_stop()
            yield batch

    def _open_files(self) -> None:
        """Open the run's outputs on rank 0; a fresh run first moves earlier files aside."""
        if self.folder is not None and not self._has_resumed:
            self.folder.require_free()
            if self.folder.set_aside() and not self.settings.monitoring.quiet:
                self.folder.announce_aside("--resume auto" if self._as_command else "resume='auto'")
        self.open_events()

    def _steps_with_signals(
        self, total: int | None, positions: dict[str, Any]
    ) -> Generator[int, None, None]:
        """Yield the remaining steps, during which signals cast votes.

        `positions` are those of the tracked loaders when the program called `steps`.
        """
        with self._errors_of_all_ranks():
            for name, position in self._loader_positions().items():
                if position != positions.get(name, position):
                    raise UsageError(
                        f"{name}: expected a batch to be taken within its step, got one before "
                        "it, which a resume would skip; write zip(run.steps(...), "
                        f"{name}.endless()), in this order"
                    )
        with self.voting():
            yield from self._managed_steps(total)

    def _managed_steps(self, total: int | None) -> Iterator[int]:
        """Yield the remaining steps of a client that leaves votes and reports to the run."""
        assert self._log is not None
        self._next_due_step = 0
        with self._errors_of_all_ranks():
            if self._outcome is not None:
                # A failure may have interrupted the work after the last step.
                self._conclude_managed_step(math.inf if total is None else total)
            elif total is not None and self.step >= total:
                self.conclude_step(checkpoint=True, last=True)
            else:  # a signal may have come in the last step of the call before
                self.conclude_step(checkpoint=False, last=False)
            self._log.start_clock()
            yield from self.remaining_steps(total)

    def _complete_step(self, outcome: StepOutcome) -> None:
        """Count one more step as done, keep its summed votes, and report its logged means."""
        assert self._log is not None
        self._outcome = outcome
        self._summed_votes, means = outcome
        self._is_advanced = True
        self.step += 1
        self._log.end_step(self.step, means)

    def _conclude_managed_step(self, total: float) -> None:
        """Process votes and checkpoints after a step, and note when that is next due."""
        assert self._log is not None
        summed_votes = self._summed_votes
        interval_steps = self.settings.checkpoint_steps
        if self.step <= self._first_step_of_loop + 2 and self.state is None:
            self._check_early_step()
        is_last = self.step >= total or bool(summed_votes[exchange.STOP])
        loop = self._loops.records[-1]
        if is_last and (loop.has_batches or self.step < total):
            loop.end = self.step
        ends_interval = interval_steps is not None and self.step % interval_steps == 0
        is_due = bool(summed_votes[exchange.CHECKPOINT]) or ends_interval
        self.process_votes()
        self.conclude_step(is_due, is_last)
        if self.step == self._first_step_of_loop + 1:
            self._next_due_step = 0
        elif interval_steps is None:
            self._next_due_step = total
        else:
            next_checkpoint_step = (self.step // interval_steps + 1) * interval_steps
            self._next_due_step = min(total, next_checkpoint_step)
        self._log.start_clock()

    def _check_early_step(self) -> None:
        """Find faults of the program's state now, and not minutes later. Collective."""
        self._require_read(name for name, differs in self._unread.items() if differs)
        if self.saver is not None:
            self._tracked.after_early_step(is_first=self.step == self._first_step + 1)
        if self._forgotten is not None:
            for warning in self._forgotten.warnings(self._tracked.values):
                self.events.warn(warning)
            self._forgotten = None

    def _schedule_checkpoint(self) -> None:
        minutes = self.settings.checkpoint_minutes
        self._checkpoint_due_time = math.inf if minutes is None else monotonic() + 60 * minutes

    def _report_checkpoint(self) -> None:
        """Report the last complete checkpoint, if it is new."""
        if self.saver is not None and self.saver.durable > self._reported_step:
            self._reported_step = self.saver.durable
            self.events.emit("checkpoint", self.step, {"saved": self._reported_step})

    def _is_elastic(self, elastic: bool | None) -> bool:
        """Return whether `repeat` continues without failed ranks. Collective.

        Raises: UsageError if it must and cannot.
        """
        self._require_same_call("repeat", elastic=elastic)
        if elastic is not None and not elastic:
            return False
        reason = votes.first(self.comm, recovery.why_impossible(self.comm))
        if reason and elastic:
            raise UsageError(f"elastic: {reason}")
        return not reason

    def _repeat_elastic(self, step: StepFunction, total: int | None) -> None:
        """Call `step` for each remaining step, and continue among the survivors of a failure."""
        state = self._saved_state()
        assert isinstance(state, RecoverableState)
        step_recovery = self._recovery = StepRecovery(self.comm, state)

        def make_steps() -> None:
            for number in self._managed_steps(total):
                step_recovery.before_step(number)
                step(number, self.comm)
                # Failed waits' arrays had to stay alive until a step was done (see Membership).
                step_recovery.membership.given_up.clear()

        step_recovery.survive(make_steps, partial(self._recover, step_recovery))

    def _recover(self, step_recovery: StepRecovery) -> None:
        """Continue with the survivors of a failure, after the last step that any has seen end."""
        start_time = perf_counter()
        former_size = self.comm.size
        with self._errors_of_all_ranks():
            regrouped = step_recovery.regroup(self.comm, self.step, self._outcome)
        self.switch_to(regrouped.comm, self.step)
        if regrouped.outcome is not None and regrouped.step > self.step:
            # Another rank has seen the end of a step that this rank has not.
            self._complete_step(regrouped.outcome)
        self.note_recovery(regrouped.lost, former_size, perf_counter() - start_time)
        self.announce_recovery()

    def _end_elastic(self, step_recovery: StepRecovery) -> None:
        """End a run whose steps and last checkpoint are complete, also if a rank fails now."""

        def recover() -> None:
            self._recover(step_recovery)
            self._is_concluded = True

        step_recovery.survive(self._end, recover)

    def _end(self) -> None:
        """Complete the last checkpoint, and write the summary. Collective."""
        self._wait_at_end()
        if self._log is None:
            return
        if self._first_step < 0 and (reason := self._loops.why_no_step(self.step, self.epoch)):
            self.events.warn(f"no step was made: {reason}")
        elif self._first_step < 0 and self._source.origin and self.state is None:
            self.events.warn(f"no step was made: {self._origin} has them all; give a larger total")
        _, final_means = self._exchange.sum(self.comm)
        self._log.latest.update(final_means)
        if self.saver is not None and not self._is_concluded:
            self.saver.close()
            self._report_checkpoint()
            if self.step > self.saved_step or not self._is_advanced:
                self._warn_of_unsaved_steps(self.saved_step)
        self.comm.on_root(partial(self._write_summary, self._log))

    def _warn_of_unsaved_steps(self, saved_step: int) -> None:
        self.events.warn(
            f"the loop was left in step {self.step:,}, which has no checkpoint, so a resume "
            f"continues after step {saved_step:,}; run.request_stop() ends the steps with a "
            "checkpoint"
        )

    def _wait_at_end(self) -> None:
        """Wait for all ranks.

        After the last checkpoint some may work on for any time, as when only rank 0 evaluates.
        """
        timeout_s = self.comm.transport.timeout_s
        if self._is_concluded and not job.survives_failures():
            self.comm.limit_waits(timeouts.ENDLESS_S)
        try:
            self._require_same_call("the end of its with block", step=self.step)
        finally:
            self.comm.limit_waits(timeout_s)

    def _write_summary(self, log: StepLog) -> None:
        """Close the metrics file, write summary.json, and emit the "end" event. On rank 0."""
        self.events.close_metrics()
        path = None if self.path is None else self.path / "summary.json"
        earlier = {} if path is None else step_log.read_summary(path)
        summary = log.summary(self.step, self.comm, earlier)
        summary["options"] = self.options
        if self.recoveries:
            summary["recoveries"] = self.recoveries
        if path is not None:
            step_log.write_summary(path, summary)
        self.events.emit("end", self.step, summary)

    @contextlib.contextmanager
    def _errors_of_all_ranks(self) -> Iterator[None]:
        """Mark the body's errors as raised by all ranks, so that a program ends with one line.

        Flags in their messages are respelled as keywords, unless the run is a command's.
        """
        try:
            yield
        except HpcaiError as error:
            may_be_local = isinstance(error, (StallError, RankFailed))
            error.everywhere = not may_be_local and job.has_all(self.comm)
            if not self._as_command and error.args:
                message, *others = error.args
                error.args = (_FLAG.sub(_as_keyword, str(message)), *others)
            raise


def _as_keyword(flag: re.Match[str]) -> str:
    """Respell a match of _FLAG as a keyword: "--resume auto" becomes "resume='auto'"."""
    flag_name, value = flag.groups()
    keyword = flag_name.replace("-", "_")
    return keyword if value is None else f"{keyword}={value!r}"


def _not_open_error(call: str) -> UsageError:
    return UsageError(
        f"{call} expected a run that is open, got one outside its block; write `with "
        "hpcai.Run(...) as run:`"
    )
