"""`LoopProgram`: takes the program behind a `Run` from its top back to its checkpoint."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from types import FrameType
from typing import Any

from hpcai.checkpoint import naming
from hpcai.core.text import name_list
from hpcai.errors import RankMismatch, UsageError
from hpcai.run import call_site, signals, step_log
from hpcai.run.data_loaders import samples_of
from hpcai.run.epochs import Epochs
from hpcai.run.exchange import StepExchange
from hpcai.run.job import Job
from hpcai.run.loops import CHANGED_LOOPS, LoopHistory, LoopRecord
from hpcai.run.steps import Steps
from hpcai.run.tracked import forgotten, generators
from hpcai.run.tracked.state import TrackedState

_SKIPPED_LOOP = (
    "hpcai: this resume has skipped a loop that was finished; move code that needs the loop's "
    "variables into its last step, as under `if run.ends_epoch`"
)

_SAME_DECISIONS = (
    "\nIf a step decides by a number, as L-BFGS does by the loss of its closure, average it first: "
    'run.comm.allreduce(loss.item(), "mean")'
)

_RUNS_AGAIN = (
    "a resume runs the code between loops again, with the checkpoint's state; save and decide "
    "there only `if not run.is_catching_up`, or write one loop: run.batches(loader, epochs=N)"
)


class LoopProgram:
    """The tracked state and the loops of a user's program. Its methods are collective.

    Attributes:
        entered: the stack of `with Run`.
        unread: the restored names whose values the program has not taken, each with whether its
            arrays differ from the program's own.
        has_guard: whether the program has read `Run.is_catching_up`.
    """

    def __init__(self, job: Job, epochs: Epochs):
        self._job = job
        self._epochs = epochs
        self._warn = job.events.warn_once
        self._forgotten: forgotten.ForgottenState | None = None
        self.steps = Steps(job, self._after_step)
        self.loops = LoopHistory(self._warn)
        self.tracked = job.state = TrackedState(job.comm, self._resume, self._about, self._warn)
        self.entered: call_site.CallStack = {}
        self.unread: dict[str, bool] = {}
        self.has_guard = False

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Enclose the body of `with Run`."""
        job = self._job
        with job.opened():
            with self.steps.ending(), contextlib.closing(self._epochs):
                try:
                    yield
                except BaseException as error:
                    self._after_error(error)
                    raise
                self._end_in_order()
            if job.folder is not None:
                signals.pass_on(job.votes, job.settings.signals)

    def track(self, state: dict[str, Any], caller: FrameType) -> None:
        """Add and restore the new names, and replace the values of the known ones."""
        tracked = self.tracked
        if not state:
            raise UsageError(
                "track expected state by name, as in run.track(params=params), got none"
            )
        new = {name: value for name, value in state.items() if tracked.is_new(name, value)}
        if new and self.steps.is_in_step:
            raise UsageError(
                f"track expected new names before a loop, got {name_list(list(new))} in step "
                f"{self._job.step:,}"
            )
        if new:
            self._job.require_same_call(f"track({', '.join(sorted(new))})")
            replaced = tracked.add(new)
            if replaced and forgotten.discards_result(caller):
                self.unread |= replaced
        for name in state.keys() - new.keys():
            value = state[name]
            if self.loops.calls:
                self.require_read([name])
            # Between finished loops the checkpoint's values stay, except for counters.
            is_repeated = self.loops.is_catching_up and self.loops.calls and type(value) is not int
            if not is_repeated or tracked.equals(name, value):
                tracked.replace(name, value)
            elif forgotten.discards_result(caller):
                self._warn(
                    f"{name} keeps the checkpoint's value between finished loops; if the next "
                    f"loop uses it, write {name} = run.track({name}={name})"
                )

    def require_read(self, names: Iterable[str]) -> None:
        """Raise UsageError if one of these names gets a value that ignores the restored one."""
        if unread := self.unread.keys() & names:
            with self._job.errors_of_all_ranks():
                raise UsageError(_not_taken(min(unread)))

    def require_positions(self, positions: dict[str, Any]) -> Iterator[int]:
        """Yield nothing, but check at a loop's first step that no tracked loader has moved."""
        with self._job.errors_of_all_ranks():
            for name, position in self.tracked.loader_positions().items():
                if position != positions.get(name, position):
                    raise UsageError(
                        f"{name}: expected a batch to be taken within its step, got one before "
                        "it, which a resume would skip; write zip(run.steps(...), "
                        f"{name}.endless()), in this order"
                    )
        yield from ()

    def begin(
        self, loop: LoopRecord, caller: FrameType, loader: Any = None, data: str | None = None
    ) -> int | None:
        """Record a loop, and end a resume at the checkpoint's. Return the step that it ends at."""
        job = self._job
        loops = self.loops
        tracked = self.tracked
        site = job.comm.on_root(lambda: call_site.of_loop(caller, self.entered))
        loop.place = loop.name or site.place
        loop.outer = site.outer
        loop.labels = site.labels
        resumption = tracked.resumption()
        if resumption is not None and not loops.calls:
            lengths = {name: len(loader) for name, loader in tracked.loaders().items()}
            loops.require_same_epochs(loop, resumption.saved.about.get("batches", {}), lengths)
            if loop.has_batches:
                self._check_first_batches(loader)
        may_save = loops.calls and not loop.name and forgotten.saves_files(caller)
        if (may_save or loop.place in loops.called) and job.folder and not self.has_guard:
            self._warn(_RUNS_AGAIN)

        saved = loops.begin(loop, site.former_place)
        kept = tracked.begin_loop(is_finished=loops.is_catching_up)
        total = loop.total
        if loop.has_batches and (saved or not loops.is_catching_up):
            is_tracked = any(loader is other for other in kept)
            total = self._epochs.begin(loop, loader, data, not saved, is_tracked)
        if loops.is_catching_up:
            return job.step
        if resumption is not None or not loop.number:
            self._arrive(loop, site, caller, kept)
        if loop.has_ended(job.step):
            return job.step
        follows_a_loop = (loop.number or loop.outer) and (not saved or saved.has_ended(job.step))
        if follows_a_loop and self.steps.first < 0:
            tracked.leave_finished_epochs()
        return total

    def _arrive(
        self, loop: LoopRecord, site: call_site.LoopSite, caller: FrameType, kept: list[Any]
    ) -> None:
        """Complete the state at the checkpoint's loop, or at the first loop of a fresh run."""
        job = self._job
        has_data = loop.has_batches or forgotten.has_loader(kept)
        may_skip_batches = job.has_resumed and not has_data and not loop.has_ended(job.step)
        # A program that skips to its place in an epoch needs that epoch's shuffle again.
        is_epoch = loop.outer and any((loop.total or 1) % n == 0 for n in site.sliced_epochs)
        shuffling = [generators.global_ones()["torch"]] if may_skip_batches and is_epoch else []
        put_back = generators.keep(shuffling)
        self.tracked.seal(call_site.variables_of(caller), is_branch=bool(job.source.origin))
        put_back()
        if may_skip_batches and self.tracked.implicit.streams.members and forgotten.zips(caller):
            self._warn(
                "if this loop shuffles with a global generator and skips the finished batches "
                "itself, a resume may draw other numbers; loop over run.batches(loader), or "
                "shuffle with np.random.default_rng(epoch)"
            )
        if loop.number:  # drop what the code between finished loops has logged and requested
            self.steps.exchange = StepExchange(job.votes)
        if job.comm.rank == 0 and job.folder:
            self._forgotten = forgotten.ForgottenState(caller, kept, has_data)

    def _check_first_batches(self, loader: Any) -> None:
        """Let an evaluation, and a branch with another number of samples, begin at epoch 0."""
        job = self._job
        ahead = self.loops.ahead
        if job.source.origin:
            samples = job.comm.broadcast_object(samples_of(loader))
            counts = [saved.data.get("samples") for saved in ahead if saved.data]
            if job.folder is None or samples not in counts:
                ahead.clear()
        elif not any(saved.has_batches for saved in ahead):
            self._warn(
                "the checkpoint's steps were not made by run.batches, which therefore makes all "
                "its epochs; give it only those that are left"
            )

    def _resume(self, read: Callable[..., Any]) -> Any:
        """Read the checkpoint as `Job.resume` does, and take its loops."""
        job = self._job
        saved = job.resume(read)
        if saved is None:
            return None
        records = saved.about.get("loops", [])
        self.loops.resume(records, job.step, is_branch=bool(job.source.origin))
        if records and "lines" in records[-1] and not records[-1]["has_batches"]:
            # Only its summary tells that a run of version 0.3 has ended in order.
            summary = Path(saved.path).parent.parent / "summary.json"
            if job.comm.on_root(lambda: step_log.read_summary(summary)).get("steps") == job.step:
                self.loops.ahead[-1].end = None
        return saved

    def _about(self) -> dict[str, Any]:
        """Return what a checkpoint says about the program."""
        records = self.loops.records
        self._epochs.record_position(records[-1])
        return {"origin": self._job.origin, "loops": [vars(loop).copy() for loop in records]}

    def _after_step(self, made: int, is_last: bool) -> None:
        """Note the end of a loop. After its first steps, find faults now and not minutes later."""
        job = self._job
        loop = self.loops.records[-1]
        if is_last and not loop.has_ended(job.step):
            loop.end = job.step
        if made > 2:
            return
        self.tracked.after_early_step(job.step - self.steps.first, is_saved=job.saver is not None)
        for name in filter(self.unread.get, self.unread):
            self._warn(_not_taken(name))
        if self._forgotten is not None:
            for warning in self._forgotten.warnings(self.tracked.values):
                self._warn(warning)
            self._forgotten = None

    def _after_error(self, error: BaseException) -> None:
        """Add advice to an error of the program. Not collective."""
        has_skipped = self._job.has_resumed and self.loops.calls and self.steps.first < 0
        if isinstance(error, RankMismatch) and self.steps.is_in_step:
            error.args = (f"{error}{_SAME_DECISIONS}", *error.args[1:])
        elif has_skipped and isinstance(error, NameError | ZeroDivisionError | IndexError):
            error.add_note(_SKIPPED_LOOP)
        elif isinstance(error, SystemExit) and not self.loops.is_catching_up:
            self._end_in_order()

    def _end_in_order(self) -> None:
        """Say why no step was made, and let a new start continue stopped steps. Not collective."""
        job = self._job
        if not self.loops.calls:
            return
        if self.loops.is_catching_up:
            with job.errors_of_all_ranks():
                self.loops.require_reached()
            self._warn(
                "no step was made: the program has ended before the loop in which it made step "
                f"{job.step:,}; {CHANGED_LOOPS}"
            )
            return
        loop = self.loops.records[-1]
        is_stopped = loop.end and not (loop.has_batches and self._epochs.is_complete(loop))
        if self.steps.first < 0 and (is_stopped or job.source.origin):
            self._warn(
                f"no step was made: the last loop has ended after step {job.step:,}; give it more "
                "steps or epochs to continue"
            )
        if is_stopped and not loop.has_batches and job.saver and job.comm.rank == 0:
            with contextlib.suppress(FileNotFoundError):  # a branch that has made no step
                job.saver.retention.amend(naming.name_of(job.step), _reopen_last_loop)


def _reopen_last_loop(meta: dict[str, Any]) -> None:
    meta["state"]["loops"][-1]["end"] = None


def _not_taken(name: str) -> str:
    return (
        f"{name} cannot be restored in place, and the program has not taken its restored value; "
        f"before the steps, write {name} = run.track({name}={name})"
    )
