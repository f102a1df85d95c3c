"""`LoopProgram`: takes the program behind a `Run` from its top back to its checkpoint.

A restart runs the program from its first line. It *catches up* while it passes finished loops,
which yield nothing, and *arrives* at the loop that wrote the checkpoint. The code between the loops
runs again meanwhile, so the state is final only on arrival. A *branch* is a run that begins at
another run's checkpoint (`job.source.origin`). loops.py defines a loop's *place*.

`steps.first < 0` means that this start has made no step yet. A run without `job.folder` saves
nothing, so it gets no warnings about what a resume would do.
"""

from __future__ import annotations

import contextlib
import functools
import json
import math
import os
import weakref
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from types import FrameType
from typing import Any

from hpcai.checkpoint import naming
from hpcai.checkpoint.retention import EARLIER_STEPS
from hpcai.common.log import advisory
from hpcai.common.text import name_list
from hpcai.errors import CheckpointError, RankMismatch, UsageError
from hpcai.reduce import holders
from hpcai.run import migration
from hpcai.run.exchange import LEFT, STOP, StepExchange
from hpcai.run.job import Job
from hpcai.run.loaders.data_loaders import samples_of
from hpcai.run.loaders.epochs import Epochs
from hpcai.run.loops import call_site, gaps
from hpcai.run.loops.breaks import Breaks, is_clean_exit
from hpcai.run.loops.epoch_loop import DECIDE_LATER_ADVICE, EpochItems, EpochLoop
from hpcai.run.loops.file_order import FileOrder
from hpcai.run.loops.loop_record import LoopRecord
from hpcai.run.loops.loops import CHANGED_LOOPS_ADVICE, LoopHistory, contents_of, shortened
from hpcai.run.queue import signals
from hpcai.run.steps import Steps
from hpcai.run.tracked import forgotten, generators
from hpcai.run.tracked.state import TrackedState
from hpcai.run.tracked.variables import of_program

_SKIPPED_LOOP_NOTE = (
    "hpcai: this resume has skipped a loop that was finished; move code that needs the loop's "
    "variables into its last step, as under `if run.ends_epoch`"
)

_SAME_DECISIONS = (
    "\nIf a step decides by a number, as L-BFGS does by the loss of its closure, average it first: "
    'run.comm.allreduce(loss.item(), "mean")'
    "\nIf only some ranks leave the loop by `break`, call run.request_stop() instead"
)

MANY_RECORDS_BYTES = 1 << 20
"""The loops' records get a warning at this size, about a tenth of a manifest's limit."""

_MANY_RECORDS_WARNING = (
    "Each checkpoint lists the finished iterations of your outer loop, and that list has reached 1 "
    "MiB. Checkpoints get slower, and at about ten times this size they fail. For so many "
    "iterations, start a new run whose outer loop is `for item in run.epochs(all_items)`."
)

_finished_folders: set[tuple[str, int]] = set()
"""The checkpoints' location and the rank of each Run that has ended in order in this process.

Folds that share a directory would each resume the first fold's final state; this reveals them.
"""


class LoopProgram:
    """The tracked state and the loops of a user's program. Its methods are collective.

    Attributes:
        entered: the stack of `with Run`.
        unread: the restored names whose values the program has not taken, each with whether its
            arrays differ from the program's own.
        passed_step: `Run.step` in a gap to which a resume has rewound; else None.
        outer: the open loops of `Run.epochs`, the outermost first.
        epoch_items: the results of `Run.epochs` that the program still has.
    """

    def __init__(self, job: Job, epochs: Epochs):
        self._job = job
        self._epochs = epochs
        self._warn = job.events.warn_once
        self._latest: Any = None  # the record of the latest loop over steps or batches
        self.outer: list[EpochLoop] = []
        self.epoch_items: weakref.WeakSet[EpochItems] = weakref.WeakSet()
        self.steps = Steps(job, self._after_step)
        self.loops = LoopHistory(self._warn, is_saved=job.folder is not None)
        self._file_order: FileOrder | None = None
        self.tracked = job.state = TrackedState(job.comm, self._resume, self._about, self._warn)
        self.tracked.implicit.of_feeds = epochs.state_of_rank
        self.forgotten = forgotten.ForgottenState(self.tracked, self._warn)
        self.entered: call_site.CallStack = {}
        self.unread: dict[str, bool] = {}
        self.breaks = Breaks(self.steps)
        self.gaps = gaps.Gaps(job, self.tracked)
        self.passed_step: int | None = None
        self._calls: gaps.Calls = ()  # of the latest loop

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Enclose the body of `with Run`."""
        job = self._job
        self.forgotten.entered = self.entered
        if job.folder:
            holders.is_in_step = lambda: self.steps.is_in_step
        with contextlib.closing(self), job.opened():
            closing = contextlib.closing
            # The feed's workers end first. The wrappers' history outlives `ending`, which may still
            # write a checkpoint that holds it.
            with closing(self._epochs.replays), self.steps.ending(), closing(self._epochs):
                clean_exit = yield from self._body()
                self.breaks.catch_up()
                for outer in self.outer:
                    outer.is_left = True
                self._close_left_loops()
                self._end_in_order()
            # A run without a folder catches no signals, and leaves no state for a later run.
            if job.folder is not None:
                signals.pass_on(job.votes, job.settings.signals)
                _finished_folders.add(self._folder_key())
        if clean_exit:
            raise SystemExit(0)

    def _body(self) -> Generator[None, None, bool]:
        """Yield to the program. Return whether it has left a loop by `sys.exit(0)`."""
        try:
            yield
        except BaseException as error:
            # After its loops, a rank may exit while others go on, and would not join the run's end.
            is_in_loop = (self.steps.is_in_step or self.outer) and not self.loops.is_catching_up
            if not (is_in_loop and is_clean_exit(error)):
                self._after_error(error)
                raise
            self.steps.failed_step = -1
            self.steps.leave(is_late=True)
            return True
        return False

    def close(self) -> None:
        """Break the reference cycles through this object and the program's frames. Not collective.

        The garbage collector may not run for many runs, each of whose models would stay in memory.
        """
        for outer in self.outer:
            outer.release()
        for items in self.epoch_items:
            items.caller = None
        if self._job.folder:
            holders.is_in_step = bool
            holders.unclaimed.clear()
        self._file_order = None
        self.steps.release()
        self.tracked.release()

    def track(self, state: dict[str, Any], caller: FrameType) -> None:
        """Add and restore the new names, and replace the values of the known ones."""
        tracked = self.tracked
        if not state:
            raise UsageError(
                "track expected state by name, as in run.track(params=params), got none"
            )
        new = {name: value for name, value in state.items() if tracked.is_new(name, value)}
        # A resume must restore every name before its first step.
        if new and self.steps.is_in_step:
            raise UsageError(
                f"track expected new names before a loop, got {name_list(list(new))} in step "
                f"{self._job.step:,}"
            )
        # Code after a `break` lies outside of that loop, so a resume does run it.
        for outer in (outer for outer in self.outer if not outer.is_left):
            outer.names |= new.keys()
            outer.tracked_in_epoch |= state.keys()
        if new:
            self._job.require_same_call(f"track({', '.join(sorted(new))})")
            replaced = tracked.add(new)
            found = of_program(self.entered)
            self.forgotten.tracked_variables.note_call(list(new), caller, found)
            if self.outer:  # the checkpoint includes what the code before the epoch's loop does
                tracked.note_restored()
            # Immutable values are restored only by being returned, so a bare `run.track(x=x)`
            # leaves the program with its initial value.
            if replaced and forgotten.discards_result(caller):
                self.unread |= replaced
        for name in state.keys() - new.keys():
            value = state[name]
            # Before the first loop a new value may be meant, as a changed setting is. So only later
            # ones are refused here, or dropped below.
            if self.loops.calls:
                self.require_read([name])
            # Between finished loops the checkpoint's values stay, or `lr = run.track(lr=lr / 2)`
            # would halve twice. But an int is taken for the counter of a plain `for`, which must
            # advance through the skipped loops, as in `epoch = run.track(epoch=epoch)`.
            # `Run.epochs` starts at the checkpoint's epoch, so there an int is state like any
            # other: `hits = run.track(hits=0)` must not reset the count in mid-epoch.
            is_counter = type(value) is int and not self.outer
            is_repeated = self.loops.is_catching_up and self.loops.calls and not is_counter
            if not is_repeated or tracked.equals(name, value):
                tracked.replace(name, value)

    def require_read(self, names: Iterable[str]) -> None:
        """Raise UsageError if one of these names gets a value that ignores the restored one.

        The new value would stem from the initial one, and silently overwrite the training so far.
        """
        if unread := self.unread.keys() & names:
            with self._job.errors_of_all_ranks():
                # `min`, since a set's order differs between processes, and all must name the same.
                raise UsageError(_not_taken(min(unread)))

    def require_positions(self, positions: dict[str, Any]) -> Iterator[int]:
        """Yield nothing, but check at a loop's first step that no tracked loader has moved.

        `zip(loader, run.steps(...))` takes each batch before its step, so a checkpoint would count
        a batch that was never trained. This is a generator so that the check runs after `zip` has
        taken that batch.
        """
        with self._job.errors_of_all_ranks():
            for name, position in self.tracked.loader_positions().items():
                if position != positions.get(name, position):
                    raise UsageError(
                        f"{name}: expected a batch to be taken within its step, got one before "
                        "it, which a resume would skip; write zip(run.steps(...), "
                        f"{name}.endless()), in this order"
                    )
        yield from ()

    @property
    def epoch(self) -> int:
        """As `Run.epoch`. Within a step, `batches(epochs=N)` may count epochs of its own."""
        # A loop that `break` has left stays in `outer` until the next collective call.
        running = [outer for outer in self.outer if not outer.is_left]
        return running[-1].done if running and not self.steps.is_in_step else self._epochs.epoch

    def rounds_around(self, caller: FrameType) -> list[int]:
        """Return the counters of the plain loops around a call of `Run.epochs`, for a resume."""
        if self._job.folder and self._job.comm.on_root(lambda: forgotten.counts_epochs(caller)):
            raise UsageError(
                "expected `for item in run.epochs(...)`, got enumerate() or zip() around it, which "
                "would start again after a resume; use run.epoch as the index, and put zip inside: "
                "run.epochs(zip(a, b))"
            )
        # Rank 0's answer, since the records must be equal on all ranks.
        return list(self._job.comm.on_root(lambda: call_site.of_loop(caller, self.entered)).outer)

    def last_end(self) -> int:
        """Return the step that the total of the next loop must exceed; -1 if any total will do."""
        # An epoch's loops are not in the history, so the run's step is the bound. Not while
        # catching up: the restored step already lies beyond the totals of the finished loops.
        if self.outer and not self.loops.is_catching_up:
            return self._job.step
        return self.loops.last_end()

    def begin(
        self, loop: LoopRecord, caller: FrameType, loader: Any = None, data: str | None = None
    ) -> int | None:
        """Record a loop, and end a resume at the checkpoint's. Return the step that it ends at.

        `loader` and `data` are as for `Run.batches`. The result is None if the end is not known.
        """
        job = self._job
        loops = self.loops
        saved, site = self._record(loop, caller, loader)
        outer = self.outer[-1] if self.outer else None
        self._pass_gap(loop, saved, caller, gaps.calls_of(caller, self.entered))
        kept = self._note_state(loop, is_finished=loops.is_catching_up)
        self._epochs.keep_fill_rule(loader, *self.tracked.values.values())
        self._latest = loop
        self._epochs.outer_epoch = None if outer is None else outer.done
        total = loop.total
        # A finished loop gets its feed too, since later loops may continue its loader or iterator.
        # A round that the first start never made gets none.
        if loop.has_batches and (saved or not loops.is_catching_up):
            total = self._epochs.begin(loop, outer, loader, data, not saved, kept)
        # Ending at the present step makes the loop empty.
        if loops.is_catching_up:
            return job.step
        has_data = loop.has_batches or forgotten.has_loader(kept)
        self._arrive(loop, site, caller, has_data)
        if loop.has_ended(job.step):
            return job.step
        # A checkpoint at an epoch's last batch has tracked loaders just before the epoch's end. The
        # resume has skipped the loop that would move them on, so this one would get no batch. Under
        # a counter or `Run.epochs`, even the first loop that is called may follow that one. An
        # unfinished loop moves its loaders itself, as does any loop that this start has run.
        is_later = loop.number or loop.outer or outer is not None
        if is_later and (not saved or saved.has_ended(job.step)) and self.steps.first < 0:
            self.tracked.leave_finished_epochs()
        return total

    def each_epoch(
        self, record: LoopRecord, items: Sequence[Any], caller: FrameType, calls: gaps.Calls
    ) -> Iterator[Any]:
        """Yield the unfinished items of `Run.epochs`."""
        job = self._job
        with job.errors_of_all_ranks():
            outer = self._begin_epochs(record, items, caller, calls)
        del caller  # that frame may hold this generator
        try:
            # A loop that has ended is not in `outer`, and so yields nothing.
            while outer in self.outer:
                self._mark(f"{record.place}/")
                self._epochs.outer_epoch = outer.done
                yield outer.begin_epoch()
                with job.errors_of_all_ranks():
                    self.breaks.catch_up()
                    self._after_epoch(outer)
        except GeneratorExit:  # `break`, or an error of one rank
            outer.is_left = True
            # The `break` has ended this loop. A pending request would stop the enclosing one too.
            self.steps.exchange.withdraw(STOP)
            self._note_end_of_epochs(outer)
            if hasattr(outer, "caller"):  # else the run has ended
                self.breaks.end_now(self._close_left_loops)
            raise

    def _pass_gap(
        self,
        loop: LoopRecord,
        saved: LoopRecord | None,
        caller: FrameType,
        calls: gaps.Calls,
        inner: Sequence[LoopRecord] = (),
    ) -> None:
        """Keep the checkpoint from before a new loop's gap, or rewind to the following gap.

        `inner` has the checkpoint's loops within this one.
        """
        outer = self.outer[-1] if self.outer else None
        is_first_of_epoch = outer is not None and not loop.number
        before = outer.calls if outer and is_first_of_epoch else self._calls
        self._calls = calls
        is_new = saved is None and not self.loops.is_catching_up
        # Before an epoch's `steps`, the program may need the present state to find its batches.
        if is_new and before and (loop.has_batches or not is_first_of_epoch):
            self.gaps.keep_for(loop, gaps.code_between(before, calls), caller, self._records())
            self.steps.owes_checkpoint |= loop.follows_code
        ahead = inner or (outer.ahead if outer else self.loops.ahead)
        following = ahead[0] if ahead and self.loops.is_catching_up else None
        self.gaps.rewind(following, calls)
        # A program that skips its finished batches by `islice` counts them by `run.step`.
        is_shown = following and following.number and "islice" not in caller.f_code.co_names
        is_guarded = following and not following.follows_code and gaps.has_guard(calls)
        self.passed_step = (
            following.first_step if following and is_shown and not is_guarded else None
        )
        self.gaps.note_values()
        if outer is not None:
            is_called_later = not outer.last_count and gaps.calls_later_loop(calls, outer.calls)
            outer.is_followed = is_called_later or loop.number + 1 < outer.last_count

    def _records(self) -> list[LoopRecord]:
        """Return the records that a checkpoint holds, also those of the open epochs."""
        return [*self.loops.records, *(loop for outer in self.outer for loop in outer.loops)]

    def _mark(self, place: str) -> None:
        """Note the global generators at a place; a resume first puts back those saved for it.

        So the code before an epoch's loop draws the same shuffle or split again.
        """
        resumption = self.tracked.resumption()
        self.tracked.implicit.mark(place, None if resumption is None else resumption.saved)

    def _note_end_of_epochs(self, outer: EpochLoop) -> None:
        """Note the generators, so that the code after `Run.epochs` draws alike in a resume.

        The end of a nested `Run.epochs` is one more place within the enclosing epoch.
        """
        # A slice, since the list is empty if the generator is closed only after the run's end.
        if self.outer[:1] == [outer]:
            self.tracked.implicit.end_epochs()
        else:
            self.tracked.implicit.mark(outer.record.place, None)

    def _note_state(self, loop: LoopRecord, is_finished: bool) -> list[Any]:
        """Tell the tracked state of a loop's start, and return all objects within that state."""
        kept = self.tracked.begin_loop(is_finished, is_in_epoch=bool(self.outer))
        for one in kept:
            if hasattr(type(one), "unsaved_state") and one.unsaved_state():
                self._job.resume_only_if_asked(one.unsaved_state())
        # A finished loop makes no step, so nothing can be lost in it.
        if self._job.folder and not is_finished:
            has_data = loop.has_batches or bool(self.outer) or forgotten.has_loader(kept)
            has_data |= loop.kind == "epochs"
            self.forgotten.begin_loop(kept, has_data, bool(self.outer), self._job.step)
        # The code after a skipped loop must draw as if the loop's steps had drawn before it.
        if is_finished and self.outer:
            self._mark(loop.place)
        return kept

    def _record(
        self, loop: LoopRecord, caller: FrameType, loader: Any = None
    ) -> tuple[LoopRecord | None, call_site.LoopSite]:
        """Add a loop to those of its epoch, or of the program. Return the checkpoint's record."""
        job = self._job
        loops = self.loops
        self._close_left_loops()
        self.steps.require_between_steps(loop.kind)
        self._epochs.replays.watch_saved()
        loop.first_step = job.step
        # Within an epoch the order identifies a loop, so no frame is inspected.
        if self.outer:
            for outer in self.outer:
                outer.tracked_before_loop = set(outer.tracked_in_epoch)
            saved = self.outer[-1].begin(loop)
            loops.is_catching_up = bool(self.outer[-1].ahead)
            if saved is not None and saved.limits != loop.limits:
                self._warn(
                    "The length of this epoch's inner loop has changed since the checkpoint, from "
                    f"{saved.call} to {loop.call}. The new length applies. If you meant that, no "
                    "action is needed. Otherwise compute the length from run.epoch, and not from "
                    "run.step."
                )
            return saved, call_site.LoopSite()

        resumption = self.tracked.resumption()
        # Only the first loop: its total is compared with the first record's, and its data decide
        # whether a branch drops the records.
        if resumption is not None and not loops.calls:
            lengths = {name: len(loader) for name, loader in self.tracked.loaders().items()}
            loops.require_same_epochs(loop, resumption.saved.about.get("batches", {}), lengths)
            if loop.has_batches:
                self._check_first_batches(loop, loader)
        if loop.kind == "epochs":
            # `Run.epochs` is known by its name or its order, so that it resumes after any edit.
            number = sum(place.startswith("epochs ") for place in loops.called)
            loop.place = loop.name or f"epochs {number + 1}"
            return loops.begin(loop, ""), call_site.LoopSite()

        # Rank 0's site, since ranks may loop over different files, but must have equal records.
        site = job.comm.on_root(lambda: call_site.of_loop(caller, self.entered))
        loop.place = loop.name or site.place
        loop.outer = list(site.outer)
        loop.labels = [shortened(label) for label in site.labels]
        # Files are read only if a checkpoint will store their digests, or has some to compare.
        if loop.paths and (job.folder or loops.ahead):
            loops.contents |= contents_of(loop.paths, job.comm)
        # `begin` removes the records that it passes, and FileOrder needs to know which those were.
        ahead = loops.ahead.copy()
        saved = loops.begin(loop, site.place)
        if self._file_order is not None:
            self._file_order.check(loop, saved, ahead)
        return saved, site

    def _begin_epochs(
        self, record: LoopRecord, items: Sequence[Any], caller: FrameType, calls: gaps.Calls
    ) -> EpochLoop:
        """Record a call of `Run.epochs`, and open it unless it has ended."""
        job = self._job
        loops = self.loops
        saved, site = self._record(record, caller)
        # A name identifies the loop in any iteration; the order of unnamed loops may have shifted.
        rounds = zip(saved.outer, record.outer, strict=False) if saved and not record.name else ()
        if any(then != now for then, now in rounds):
            raise CheckpointError(
                "expected the iteration of the outer `for` in which the checkpoint called "
                "run.epochs(), got another, whose epochs would be skipped; remove the code that "
                "skips finished iterations, or give each call a name="
            )
        outer = EpochLoop(record, items, caller)
        # Ranks may have items of their own, and the checkpoint has only rank 0's digest.
        job.comm.on_root(outer.require_same_items)
        is_finished = loops.is_catching_up
        # The program now asks for no more epochs than are done, so there is no next item.
        if outer.done >= len(items) and record.end is None:
            record.end = job.step
        is_open = record.end is None and not loops.is_catching_up
        # The checkpoint lies within an epoch, so the resume arrives only at that epoch's loop.
        if is_open and outer.ahead:
            loops.is_catching_up = True
        else:
            # This start may never run the epochs that have tracked these names.
            self.tracked.optional |= outer.names
        self._pass_gap(record, saved, caller, calls, outer.ahead if is_open else ())
        outer.calls = calls
        self._note_state(record, is_finished)
        if not loops.is_catching_up:
            # `has_data`: the loop itself skips the finished epochs.
            self._arrive(record, site, caller, has_data=True)
        # Whether this start makes a step shows only within the epoch, whose loops may be finished.
        self.steps.prepare(None, makes_step=False)
        # After a loop that a resume skips, `run.epoch` is its last epoch, as in the first start.
        self._epochs.outer_epoch = max(0, outer.done - 1)
        if is_open:
            self.outer.append(outer)
            self.steps.is_in_epoch = True
        return outer

    def _after_epoch(self, outer: EpochLoop) -> None:
        """End an epoch whose body has ended, with a checkpoint."""
        self.steps.require_between_steps("epochs")
        # Nested `Run.epochs` that the body has left by `break` end first.
        while self.outer[-1] is not outer:
            self._end_epoch(is_left=True)
        # A resume between two epochs would not run the code that tracks these names, so the
        # checkpoint is left to the start of the next epoch's loop. Epochs without loops cannot wait
        # for one.
        waits_for_loop = bool(outer.names and outer.loops)
        has_ended = self._end_epoch(is_left=False)
        if not (has_ended or waits_for_loop):
            self.steps.conclude_between_steps(last=False)
        # No step is under way. If a `break` follows, the ranks must wait at the run's end without a
        # timeout, as after any finished loop.
        self._job.is_concluded = True

    def _end_epoch(self, is_left: bool) -> bool:
        """Count the epoch of the innermost `Run.epochs`. Return whether that loop has ended.

        `is_left`: the program has left the loop by `break`, so it ends whatever items remain.
        """
        outer = self.outer[-1]
        # Without a loop, no checkpoint lies in the middle of the epoch.
        if outer.loops and (missing := outer.names - outer.tracked_before_loop):
            self._warn(
                f"This epoch did not track {name_list(sorted(missing))} before its inner loop, so "
                "a resume in the middle of an epoch cannot restore that state. Pass it to "
                "run.track() before run.epochs(), or at the start of every epoch."
            )
        outer.end_epoch()
        if is_left:
            self.steps.exchange.request(LEFT)
        self.tracked.implicit.forget_marks(f"{outer.record.place}/")
        # Checkpoints are named by their step, so an epoch without loops must count as one.
        is_stopped = self.steps.vote_after_epoch(counts_as_step=not outer.has_loops)
        if is_left and is_stopped:  # the request came after the `break`
            # The stop is meant for the enclosing loop, but the vote above has used it up.
            self.steps.exchange.request(STOP)
        if not outer.has_loops:
            self.gaps.note_rebound()
        # As for ordinary steps, the first two show whether gradients accumulate.
        if not outer.has_loops and self._job.step - self.steps.first <= 2:
            self.tracked.implicit.after_early_step()
        # The next epoch gives these names new values, so their variables may serve other ends.
        self.forgotten.tracked_variables.forget(outer.tracked_before_loop)
        # After a `break`, the code that follows the loop has run, and may have done the same.
        if self._job.folder and not is_left:
            self.forgotten.check()
        self.tracked.implicit.live.end_epoch(outer.holder_count)
        if not (is_left or is_stopped or outer.done == len(outer.items)):
            return False
        outer.record.end = self._job.step
        outer.write_record()
        # After a `break`, `each_epoch` has noted the generators before later code drew from them.
        if not is_left:
            self._note_end_of_epochs(outer)
        self.outer.pop().release()
        if not self.outer:
            self.steps.is_in_epoch = False
            self._epochs.leave_outer_loop()
            self.steps.conclude_between_steps(last=True)
        # A nested loop leaves its checkpoint to the enclosing epoch, unless another loop follows.
        elif self.outer[-1].is_followed:
            self.steps.save_loop_end()
        self._job.is_concluded = True
        return True

    def _close_left_loops(self) -> None:
        """End the `Run.epochs` that were left by `break`, with a checkpoint."""
        # A resume that has not arrived has nothing new to save.
        while any(outer.is_left for outer in self.outer) and not self.loops.is_catching_up:
            self.breaks.catch_up()
            # An epoch without loops is a step, which an exception leaves half made.
            if self.steps.failed_step == self._job.step and not self.outer[-1].has_loops:
                self.steps.is_in_step = True
                self._job.is_concluded = False
            if self.steps.is_in_step:
                return
            self._end_epoch(is_left=True)

    def _arrive(
        self, loop: LoopRecord, site: call_site.LoopSite, caller: FrameType, has_data: bool
    ) -> None:
        """Complete the state, if this is the checkpoint's loop or the first of a fresh run.

        `has_data`: checkpoints hold a position in the data, so the program need not skip batches.
        """
        job = self._job
        is_later = bool(loop.number or self.outer)
        if self.tracked.resumption() is None:
            return
        may_skip_batches = job.has_resumed and not has_data and not loop.has_ended(job.step)
        # A program that skips to its place in an epoch needs that epoch's shuffle again. Its loop
        # lies in a `for`, and its total is whole epochs, as in steps((epoch + 1) * len(loader)).
        is_epoch = loop.outer and any((loop.total or 1) % n == 0 for n in site.sliced_epochs)
        shuffling = [generators.global_ones()["torch"]] if may_skip_batches and is_epoch else []
        # So PyTorch's generator stays as the program has seeded it, although `seal` restores it.
        put_back = generators.keep(shuffling)
        variables = call_site.variables_of(caller)
        # Of variables with one name, the innermost function's wins: the loop uses that one.
        for outer in reversed(self.outer):
            variables = call_site.variables_of(outer.caller) | variables
        # Before the first loop a new value may be meant. A program that drops the result of `track`
        # may read the name by `run[name]`, and `require_read` refuses the others.
        exempt = {*self.unread, *self.forgotten.tracked_variables.read_by_name}
        variables = {name: x for name, x in variables.items() if is_later and name not in exempt}
        self.tracked.seal(variables, bool(job.source.origin))
        put_back()
        # If the loops never drew from the global generators, the resume has changed no shuffle.
        if may_skip_batches and self.tracked.implicit.streams.members and forgotten.zips(caller):
            self._warn(
                "This loop uses zip() or islice(). If you do that to skip finished batches, a "
                "resume may repeat or miss shuffled samples: write `for batch in "
                "run.batches(loader)` instead, which skips them for you. If you skip no batches, "
                "no action is needed."
            )
        if is_later:  # drop what the code between finished loops has logged and requested
            self.steps.exchange = StepExchange(job.votes)

    def _folder_key(self) -> tuple[str, int]:
        """Return the key in `_finished_folders`. It has the rank, since ranks may be threads."""
        return os.path.abspath(self._job.source.location), self._job.comm.rank

    def _check_first_batches(self, loop: LoopRecord, loader: Any) -> None:
        """Let an evaluation, and a branch with another number of samples, begin at epoch 0.

        Both have other data than the checkpoint's loop, whose position would make them skip
        batches. An evaluation is a run without a folder.
        """
        job = self._job
        ahead = self.loops.ahead
        if job.source.origin:
            # Rank 0's count, since ranks with data of their own must still decide alike.
            samples = job.comm.broadcast_object(samples_of(loader))
            counts = [saved.data.get("samples") for saved in ahead if saved.data]
            if job.folder is None or samples not in counts:
                ahead.clear()
        elif not any(saved.kind == loop.kind for saved in ahead):
            self._warn(
                f"The checkpoint was written without run.{loop.kind}(), so all epochs will run "
                f"again. Pass only the remaining number of epochs to run.{loop.kind}()."
            )

    def _resume(self, read: Callable[..., Any]) -> Any:
        """Read the checkpoint as `Job.resume` does, and take its loops."""
        job = self._job
        saved = job.resume(read)
        if saved is None:
            return None
        migration.migrate(saved, job.comm)
        about = saved.about
        self._epochs.resume(about["plans"], about.get("fills"))
        self.gaps.has_overflowed = about["has_overflowed"]
        self.gaps.rebound = set(about["rebound"])
        self._epochs.replays.stored_rule = about["wrapper_rule"]
        read_member = functools.partial(self.tracked.implicit.saved_member, saved)
        self._epochs.resume_rank(read_member, saved.ranks == job.comm.size)
        # A stop that the program's next training has followed was no time budget, and stays.
        if job.was_passed and about["loops"] and not job.source.origin:
            last = about["loops"][-1]
            if last["end"] is None and not last["has_batches"] and job.step != last["total"]:
                last["end"] = job.step
        self.loops.resume(about, job.step, is_branch=bool(job.source.origin))
        # A branch may well train on other files.
        if not job.source.origin:
            self._file_order = FileOrder(self.loops, job.comm, self._warn)
        return saved

    def _about(self) -> dict[str, Any]:
        """Return what a checkpoint says about the program."""
        self._epochs.record_position(self._latest)
        # The innermost first, since an epoch's record copies those of the loops within it.
        for outer in reversed(self.outer):
            outer.write_record()
        records = self.loops.records
        paths = [path for loop in records for path in loop.paths]
        fills = {"fills": self._epochs.fills} if self._epochs.fills else {}
        of_loops = {
            "loops": [vars(loop).copy() for loop in records],
            "merged_loops": self.loops.counted.state(records),
            "contents": {path: self.loops.contents.get(path, "") for path in paths},
        }
        self._warn_of_size(of_loops)
        return fills | {
            **of_loops,
            EARLIER_STEPS: gaps.steps_to_keep(self._records()),
            "has_overflowed": self.gaps.has_overflowed,
            "rebound": sorted(self.gaps.rebound),
            "origin": self._job.origin,
            "plans": dict(self._epochs.plans),
            "wrapper_rule": self._epochs.replays.rule,
        }

    @advisory()
    def _warn_of_size(self, of_loops: dict[str, Any]) -> None:
        """Warn long before the records outgrow a manifest, which would make checkpoints fail."""
        # Only rank 0 prints warnings, so the others need not serialize the records.
        if self._job.comm.rank == 0 and len(json.dumps(of_loops)) > MANY_RECORDS_BYTES:
            self._warn(_MANY_RECORDS_WARNING)

    def _after_step(self, made: int, is_last: bool) -> None:
        """Note the end of a loop. After its first steps, find faults now and not minutes later."""
        job = self._job
        loop = self._latest
        # A stop or the end of the data has ended the loop, which a resume cannot see by the total.
        if is_last and not loop.has_ended(job.step):
            loop.end = job.step
        loop.was_left = self.steps.was_left
        self.gaps.note_rebound()
        # The second step comes here for `after_early_step`, and is to cost no other collective.
        is_due = job.step % (job.settings.checkpoint_steps or math.inf) == 0
        needs_check = made != 2 or is_last or is_due or any(job.summed_votes)
        # The code that follows a loop may have reused a variable.
        if job.folder and needs_check and (made == 1 or not self.steps.was_left_late):
            self.forgotten.check()
        self.steps.is_followed = bool(self.outer) and self.outer[-1].is_followed
        if is_last and self.outer:
            # The checkpoint comes after the rest of the epoch, when another loop may have the feed.
            self._epochs.record_position(loop)
            self._epochs.replays.end_pass()
            self.tracked.implicit.mark(loop.place, None)
        # Two steps, since the first may also shuffle, and so is not typical.
        if made > 2:
            return
        self.tracked.after_early_step(job.step - self.steps.first, is_saved=job.saver is not None)
        # Only where the restored arrays differ does ignoring them lose any training.
        for name in filter(self.unread.get, self.unread):
            self._warn(_not_taken(name))

    def _after_error(self, error: BaseException) -> None:
        """Add advice to an error of the program. Not collective."""
        # After a step of this start, the loop's variables are set, and an error has other causes.
        has_skipped = self._job.has_resumed and self.loops.calls and self.steps.first < 0
        if isinstance(error, RankMismatch):
            # Ranks that have left the loop raise it only at their next call, so it must end them.
            error.everywhere = False
        if isinstance(error, RankMismatch) and self.steps.is_in_step:
            # Ranks that branch on their own loss make different collective calls.
            error.args = (f"{error}{_SAME_DECISIONS}", *error.args[1:])
        elif has_skipped and isinstance(error, NameError | ZeroDivisionError | IndexError):
            # A skipped loop leaves its variables unset, its counts at 0 and its lists empty.
            error.add_note(_SKIPPED_LOOP_NOTE)
        elif isinstance(error, SystemExit) and not self.loops.is_catching_up:
            # `sys.exit` is an orderly end too, as after a time budget. While catching up,
            # `_end_in_order` could replace the program's exit by a CheckpointError.
            self._end_in_order()

    def _end_in_order(self) -> None:
        """Say why no step was made, and let a new start continue stopped steps. Not collective."""
        job = self._job
        # A run that only reads its state has no record, and was not meant to make a step.
        if not self.loops.calls:
            return
        if self.loops.is_catching_up:
            with job.errors_of_all_ranks():
                self.loops.require_reached()
                if self.outer and job.folder:
                    raise CheckpointError(
                        f"expected the program to reach the loop of step {job.step:,}, got its "
                        f"end; {DECIDE_LATER_ADVICE}"
                    )
                self.gaps.rewind(None)
                self.passed_step = None
            self._warn(
                "No step was made: the resumed program ended before the loop that saved the "
                f"checkpoint at step {job.step:,}. The program must reach that loop again: "
                f"{CHANGED_LOOPS_ADVICE}."
            )
            return
        loop = self.loops.records[-1]
        is_stopped = loop.end and not self._is_complete(loop)
        # With resume=PATH, the program has asked for a finished state.
        if self.steps.first < 0 and self._folder_key() in _finished_folders and not job.origin:
            self._warn(
                "No step was made: an earlier hpcai.Run of this program has finished in "
                f"{job.source.run_dir}, and this one has resumed its final state. Give each fold "
                "or trial a directory of its own, or loop over run.epochs(folds) in one Run."
            )
        # Restarting a complete run is normal. A stopped run or a new branch is expected to train.
        if self.steps.first < 0 and (is_stopped or job.source.origin):
            self._warn(
                "No step was made: the checkpoint's training had already ended, after step "
                f"{job.step:,}. If you want to train further, pass more steps or epochs to "
                "run.steps(), run.batches() or run.epochs()."
            )
        # A stop followed by an orderly end is taken for a time budget, which the next start
        # continues. The manifest itself must say so: a URL has no summary that could. A stop of
        # `batches` or `epochs`, and a `break`, are taken for early stopping, and stay.
        is_budget = is_stopped and not (loop.has_batches or loop.was_left)
        if is_budget and job.saver and job.comm.rank == 0:
            with contextlib.suppress(FileNotFoundError):  # a branch that has made no step
                job.saver.retention.amend(naming.name_of(job.step), _reopen_last_loop)

    def _is_complete(self, loop: LoopRecord) -> bool:
        """Return whether a loop has reached its limits. Only a stop gives `steps` an `end`."""
        if loop.kind == "epochs":
            return (loop.data or {})["done"] >= loop.epochs
        return loop.has_batches and self._epochs.is_complete(loop)


def _reopen_last_loop(meta: dict[str, Any]) -> None:
    """Edit a manifest so that the next start continues the stopped last loop."""
    meta["state"]["loops"][-1]["end"] = None


def _not_taken(name: str) -> str:
    return (
        f"{name} cannot be restored in place, and the program ignores the value that run.track() "
        f"returns. A resume therefore starts with the initial {name}. Before the loop, write "
        f"`{name} = run.track({name}={name})`."
    )
