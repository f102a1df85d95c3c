"""`Steps`: a job's steps, each of which ends with one short all-reduce of votes and metrics.

*Votes* are flags that a rank sets, as after a signal. Summing them lets all ranks save or leave
after the same step (queue/signals.py). A *start* is one execution of the program, fresh or resumed,
and may have several loops. To *conclude* a step is to act on its votes and begin its checkpoint, if
one is due. A *straggler* is a rank for which the others keep waiting.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Generator, Iterator
from functools import partial
from time import monotonic, perf_counter
from typing import Any

from hpcai.checkpoint import naming, retention
from hpcai.comm import Communicator, ending, stacks, stragglers, timeouts, votes
from hpcai.common import torch_groups
from hpcai.errors import RankMismatch, UsageError
from hpcai.run import recovery, step_log
from hpcai.run.exchange import CHECKPOINT, LEFT, STOP, TIMED, StepExchange, StepOutcome
from hpcai.run.job import Job
from hpcai.run.progress_line import ProgressLine
from hpcai.run.queue import signals
from hpcai.run.recovery import StepRecovery
from hpcai.run.settings import DefaultMinutes
from hpcai.run.state import RecoverableState
from hpcai.run.step_log import StepLog

StepFunction = Callable[[int, Communicator], object]
"""Makes one step, given its number and the ranks that are left."""

FIRST_COMPARISON_S = 60.0
"""Ranks look for a straggler after so many seconds of steps, and whenever that time has doubled.

Each comparison gathers from all ranks and may print a notice, so a long run makes only a few.
"""


class Steps:
    """Counts, reports and saves the steps of `Run`, hpcai.rl and hpcai.recommend.

    Args:
        after_step: is called before a step's checkpoint, with the number of steps that the loop has
            made in this start, and whether it ends. Only a loop's first two steps and its last are
            sure to call it.

    Attributes:
        exchange: takes the requests and the logged values of a step.
        first: the first step of this start; -1 before it.
        is_in_epoch: whether loops lie within `Run.epochs`. The checkpoint of their last step then
            waits for the end of the epoch or for the next loop, and so includes the code between.
        is_followed: whether another loop of the epoch is expected to follow the present one, which
            then has a checkpoint of its own end.
        iterator: what the program takes the present loop's items from.
        was_left: whether the program has left the latest loop, as by `break`.
        was_left_late: whether the code after that loop had run before the run learned of it.
        failed_step: the last step that an exception has left, perhaps half made.
    """

    def __init__(self, job: Job, after_step: Callable[[int, bool], None] = lambda *_: None):
        self.job = job
        self.exchange = StepExchange(job.votes)
        self.first = -1
        self.is_in_step = False
        self.is_in_epoch = False
        self.is_followed = False
        self.iterator: Iterator[Any] = iter(())
        self.was_left = self.was_left_late = False
        self.failed_step = -1
        self._loop_end_step = -1  # of the checkpoint of `save_loop_end`
        self._after_step = after_step
        self.owes_checkpoint = False
        self._log = StepLog(job.events)
        self._reset_waits()
        self._has_begun = False
        self._outcome: StepOutcome | None = None
        self._recovery: StepRecovery | None = None
        self._open_loop = contextlib.ExitStack()

    @contextlib.contextmanager
    def ending(self) -> Iterator[Steps]:
        """After the body, complete the last checkpoint and write the summary. Collective.

        After an error in the body it makes no collective call, since the other ranks may not have
        the error and would not join.
        """
        with self._open_loop:
            yield self
        with self.job.errors_of_all_ranks():
            # After an elastic loop a rank may still fail here, which must not fail a finished run.
            # A loop that an error has left is not finished, so a failure then ends the job.
            if self._recovery is not None and self.job.is_concluded:
                self._recovery.survive(self._end, partial(self._recover, is_concluded=True))
            else:
                self._end()

    def release(self) -> None:
        """Drop the callbacks and the recovery, which refer to the client, after the job's end.

        These reference cycles would keep the client's model alive until a full garbage collection.
        """
        del self._after_step
        self._recovery = None
        self.is_in_step = False
        self.iterator = iter(())

    def until(self, total: int | None, expected: int | None = None) -> Iterator[int]:
        """Begin a loop as `Run.steps`. The progress line shows `expected` as its end."""
        job = self.job
        # A loop that the program has left is a suspended generator, which still holds the signal
        # handlers of `voting`. Closing it here does not rely on the garbage collector.
        self._open_loop.close()
        self._total = math.inf if total is None else total
        self._first_of_loop = job.step
        # `_remaining` would take the last loop's outcome for a step that is still to conclude.
        self._outcome = self._recovery = None
        job.is_concluded = self.was_left = self.was_left_late = False
        self.failed_step = -1
        self.prepare(expected, makes_step=job.step < self._total)
        return self._open_loop.enter_context(contextlib.closing(self._remaining()))

    def prepare(self, expected: int | None, makes_step: bool) -> None:
        """Open the outputs; before this start's first step, check that checkpoints fit. Collective.

        A start without steps needs no room, and must not set later checkpoints aside.
        """
        job = self.job
        job.new_line = partial(ProgressLine, expected, 0, unit="steps")
        makes_first_step = self.first < 0 and makes_step
        with job.errors_of_all_ranks():
            if makes_first_step and job.saver is not None:
                job.prepare_checkpoints(job.saver.checkpoints_to_fit(job.step))
            if not self._has_begun:
                job.comm.on_root(self._open_files)
                self._has_begun = True
            elif job.events.line is not None:
                # All loops share the first loop's progress line, but each has its own end.
                job.events.line.steps = expected
            if makes_first_step:
                self.first = job.step
                if own_exit := ending.rank_exit():
                    own_exit.stragglers.timer = None  # else `hpcai torch` would repeat the report
                # After the checks, so that a start which is refused moves no checkpoint.
                job.leave_branch()
                self._schedule_checkpoint()

    def require_between_steps(self, call: str) -> None:
        """Raise UsageError if a step is under way, or an exception has left it half made."""
        if self.is_in_step:
            raise UsageError(
                f"{call} expected the steps before to have ended, got a call within step "
                f"{self.job.step:,}, or after an exception has left it; `break` ends a loop early, "
                "and run.evaluate validates within a step"
            )

    def leave(self, is_late: bool = False) -> None:
        """Count the step that the program has left, and end its loop as a stop does. Collective."""
        if self.is_in_step:
            self.was_left_late = is_late
            self.exchange.request(LEFT)
            next(self.iterator, None)

    def save_loop_end(self) -> None:
        """Save the end of a loop within an epoch, before the code that follows it. Collective."""
        job = self.job
        if job.saver is not None and job.saved_step < job.step:
            job.events.flush()
            # With the mark, it displaces no checkpoint that the user keeps.
            job.saver.save(job.state, job.step, "" if self.owes_checkpoint else retention.TIMED)
            job.saved_step = self._loop_end_step = job.step

    def vote_after_epoch(self, counts_as_step: bool) -> bool:
        """Sum what was logged, requested and signaled since the last step. Collective.

        The code after an epoch's loop belongs to no step, so it needs an all-reduce of its own. An
        epoch without a loop `counts_as_step`, since checkpoints are named by their step.

        Returns: whether a rank has requested a stop.
        """
        job = self.job
        if counts_as_step:
            self.prepare(None, makes_step=True)
        # Between loops a signal is only recorded. `voting` turns it into a vote for this sum.
        with job.voting():
            job.summed_votes, means = self.exchange.sum(job.comm)
        if counts_as_step:
            job.step += 1
            self._log.release()
            # Held, so that `add` below puts the epoch's values into this line.
            self._log.end_step(job.step, {}, holds=True)
            self._time_step()
        # No loop has followed after all, and the epoch's checkpoint needs this step's name.
        if job.saver is not None and self._loop_end_step == job.step:
            job.saver.finish()
            remove = partial(job.saver.store.remove, naming.name_of(job.step))
            job.comm.on_root(partial(retention.try_or_warn, remove), slow=True)
            job.saved_step = self._loop_end_step = -1
        self._log.add(means)
        self._require_all_left()
        self._process_votes()
        # Each epoch ends with a checkpoint, so that a resume does not repeat the code after its
        # loop.
        self.owes_checkpoint = True
        return bool(job.summed_votes[STOP])

    def conclude_between_steps(self, last: bool) -> None:
        """Write the checkpoint that is owed, and leave if a signal has asked for it. Collective.

        Within `Run.epochs` the checkpoint of a loop's last step is *owed* until this call, so that
        it includes the code after the loop.
        """
        self._log.release()
        self.job.conclude_step(checkpoint=last or self.owes_checkpoint, last=last)
        if self.owes_checkpoint:
            self._schedule_checkpoint()
        self.owes_checkpoint = False
        self._start_clocks()

    def repeat(self, step: StepFunction, total: int | None, elastic: bool | None) -> None:
        """Make a loop as `Run.repeat`."""
        job = self.job
        with job.errors_of_all_ranks():
            is_elastic = self._is_elastic(elastic)
        numbers = self.until(total, total)
        if not is_elastic:
            self.iterator = numbers
            for number in numbers:
                step(number, job.comm)
            return
        assert isinstance(job.state, RecoverableState)
        step_recovery = self._recovery = StepRecovery(job.comm, job.state)

        def make_steps() -> None:
            # A failure ends the generator, so each attempt needs a new one in place of `numbers`.
            self.iterator = self._remaining()
            for number in self.iterator:
                step_recovery.before_step(number)
                step(number, job.comm)
                # Failed waits' arrays had to stay alive until a step was done (see Membership).
                step_recovery.membership.given_up.clear()

        with job.voting():  # also during a recovery
            step_recovery.survive(make_steps, self._recover)

    def _open_files(self) -> None:
        """Open the outputs on rank 0; a fresh job or a branch first moves earlier files aside."""
        job = self.job
        # An earlier run's later checkpoints would otherwise be resumed in place of this run's.
        folder = job.folder
        if folder is not None and (not job.has_resumed or folder.is_branch()):
            has_moved = folder.set_aside()
            if has_moved and not job.settings.monitoring.quiet:
                folder.announce_aside(
                    "--resume auto" if job.settings.as_command else "resume='auto'"
                )
        job.open_events()

    def _remaining(self) -> Generator[int, None, None]:
        """Yield the loop's remaining steps, during which signals cast votes."""
        job = self.job
        with job.voting(), job.errors_of_all_ranks(), self._watched():
            if self._outcome is not None:  # a failure may have interrupted the work after a step
                self._conclude_step()
            elif self.is_in_epoch and job.step >= self._total:
                # No step is left, and the checkpoint waits for the epoch's remaining code.
                job.is_concluded = True
            else:  # a signal may have come in the last step of the loop before
                self.conclude_between_steps(last=job.step >= self._total)
            self._start_clocks()
            # The next step that needs `_conclude_step` without a vote; infinite if there is none.
            due_step = 0.0
            while not job.is_concluded:
                self.is_in_step = True
                yield job.step
                # Only a request, since the ranks' clocks differ and all must save the same step.
                if monotonic() >= self._checkpoint_due_time:
                    self.exchange.request(TIMED)
                self._count_step(self.exchange.sum(job.comm))
                # Most steps have no vote and no checkpoint, and skip this work to stay cheap.
                if job.step >= due_step or any(job.summed_votes):
                    due_step = self._conclude_step()

    @contextlib.contextmanager
    def _watched(self) -> Iterator[None]:
        """Show the step to the watchdog, which warns if it stalls in another library."""
        # None between steps, where a long wait for a checkpoint is no stalled step.
        stacks.details["step"] = lambda: self.job.step if self.is_in_step else None
        try:
            yield
        finally:
            stacks.details.pop("step", None)

    def _count_step(self, outcome: StepOutcome) -> None:
        """Count one more step as done, keep its summed votes, and report its logged means."""
        job = self.job
        # Kept for a recovery, in which ranks that missed this all-reduce get its outcome.
        self._outcome = outcome
        self.is_in_step = False
        job.summed_votes, means = outcome
        job.step += 1
        # The last line of an epoch's loop waits for values that are logged after the loop.
        self._log.end_step(job.step, means, holds=self.is_in_epoch and self._is_last())
        self._time_step()

    def _reset_waits(self) -> None:
        """Begin to measure waits anew, as after a recovery, which renumbers the ranks.

        Only rank 0 asks for comparisons, since each rank's clock would ask in a different step.
        """
        self._waits = stragglers.WaitTimer(self.job.comm)
        self._comparison_due_s = FIRST_COMPARISON_S if self.job.comm.rank == 0 else math.inf

    def _start_clocks(self) -> None:
        """Restart the step's timers, so that checkpoints and code between loops do not count."""
        self._log.start_clock()
        self._waits.start_lap()

    def _time_step(self) -> None:
        """Count a step's waits, and vote for comparing them if that is due."""
        waits = self._waits
        waits.end_step()
        if waits.spent_s > self._comparison_due_s:
            self._comparison_due_s = 2 * waits.spent_s
            # A comparison is collective, so all ranks must first learn of it by the next step's
            # sum.
            self.exchange.request(signals.COMPARE)

    def _process_votes(self) -> None:
        """Advance a checkpoint; name a straggler if that is due or the job leaves. Collective."""
        job = self.job
        job.process_votes()
        # A preempted run never reaches `_end`, which names the straggler otherwise.
        if job.summed_votes[signals.COMPARE] or job.summed_votes[signals.LEAVE]:
            self._name_straggler()

    def _name_straggler(self) -> dict[str, Any] | None:
        """Log the straggler if there is one, and return its summary, on rank 0. Collective."""
        self._waits.settle()
        waiting = self._waits.summary
        if waiting is None or not waiting["significant"]:
            return None
        if torch_groups.longest_timeout_s():  # a rank that waits for NCCL would seem slow
            return None
        self.job.events.erase_line()
        stragglers.announce(waiting, self.job.settings.monitoring.quiet)
        return waiting

    def _is_last(self) -> bool:
        summed = self.job.summed_votes
        return self.job.step >= self._total or bool(summed[STOP] or summed[LEFT])

    def _require_all_left(self) -> None:
        """Note whether the program has left the loop. Raises: RankMismatch if some ranks have."""
        job = self.job
        left = int(job.summed_votes[LEFT])
        if 0 < left < job.comm.size:
            raise RankMismatch(
                f"expected all {job.comm.size} ranks to leave the loop after step {job.step:,}, or "
                f"none, got {left}; call run.request_stop() instead of `break`, on any rank"
            )
        self.was_left = bool(left)

    def _conclude_step(self) -> float:
        """Process votes and checkpoints. Return the next step that needs this without a vote."""
        job = self.job
        self._require_all_left()
        made = job.step - self._first_of_loop
        interval = job.settings.checkpoint_steps or math.inf
        is_last = self._is_last()
        is_timed = bool(job.summed_votes[TIMED])
        is_due = bool(job.summed_votes[CHECKPOINT]) or job.step % interval == 0
        is_due |= is_timed and not self._marks_timed()
        # Before the checkpoint, which must record that the loop has ended.
        self._after_step(made, is_last)
        self._process_votes()
        if is_last and self.is_in_epoch:
            # Checkpoints are named by their step, and the one after the epoch's remaining code
            # needs this step's name.
            job.is_concluded = True
            self.owes_checkpoint = is_due
            if self.is_followed:
                self.save_loop_end()
            return 0
        job.conclude_step(is_due, is_last, is_timed)
        if is_due or is_last or is_timed:
            self._schedule_checkpoint()
        self._start_clocks()
        # The second step must come here too, since `after_step` checks the state after early steps.
        # It checks again after 16, 128, 1,024, ... steps, since the first update may come late.
        next_check = self.first + 8 * (job.step - self.first)
        return (
            0 if made == 1 else min(self._total, next_check, (job.step // interval + 1) * interval)
        )

    def _marks_timed(self) -> bool:
        """Return whether the clock's checkpoints are extras, which displace no kept one.

        With slow steps, the default 10 minutes would otherwise push out the checkpoints that the
        user keeps by steps or epochs. The clock's checkpoints do count as kept if the user chose
        the minutes, or if they are the only ones.
        """
        settings = self.job.settings
        has_series = bool(settings.checkpoint_steps) or self.is_in_epoch
        return has_series and isinstance(settings.checkpoint_minutes, DefaultMinutes)

    def _schedule_checkpoint(self) -> None:
        """Restart the clock. The minutes limit the distance from any checkpoint, timed or not."""
        minutes = self.job.settings.checkpoint_minutes or math.inf
        self._checkpoint_due_time = monotonic() + 60 * minutes

    def _is_elastic(self, elastic: bool | None) -> bool:
        """Return whether `repeat` continues without failed ranks. Collective.

        Raises: UsageError if it must and cannot.
        """
        self.job.require_same_call("repeat", elastic=elastic)
        # None means: survive failures where that is possible, and make no error otherwise.
        if elastic is not None and not elastic:
            return False
        # If one rank cannot survive failures, none may try, since an elastic loop has other
        # collectives.
        reason = votes.first(self.job.comm, recovery.why_impossible(self.job.comm))
        if reason and elastic:
            raise UsageError(f"elastic: {reason}")
        return not reason

    def _recover(self, is_concluded: bool = False) -> None:
        """Continue with the survivors of a failure, after the last step that any has seen end.

        `is_concluded`: the failure came in `_end`, after the loop's last step and its checkpoint.
        """
        job = self.job
        start_time = perf_counter()
        former_size = job.comm.size
        assert self._recovery is not None
        with job.errors_of_all_ranks():
            regrouped = self._recovery.regroup(job.comm, job.step, self._outcome)
        job.switch_to(regrouped.comm, job.step)
        # `switch_to` has cleared the flag, but a failure during `_end` must repeat no step.
        job.is_concluded = is_concluded
        self.is_in_step = False
        # Drop the interrupted step's values. The ranks may also differ in the names they know.
        self.exchange = StepExchange(job.votes)
        self._reset_waits()
        if regrouped.outcome is not None and regrouped.step > job.step:
            # Another rank has seen the end of a step that this rank has not.
            self._count_step(regrouped.outcome)
        job.note_recovery(regrouped.lost, former_size, perf_counter() - start_time)
        job.announce_recovery()

    def _end(self) -> None:
        """Wait for all ranks, complete the last checkpoint, and write the summary."""
        job = self.job
        comm = job.comm
        timeout_s = comm.transport.timeout_s
        # A program that survives failures keeps its timeout, by which it notices a frozen rank.
        # So does a rank that has left its loop early, since the others may still be in a step.
        if job.is_concluded and not ending.survives_failures():
            comm.limit_waits(timeouts.ENDLESS_S)  # rank 0 may evaluate for any time
        try:
            # This also is the barrier at which the other ranks wait for rank 0.
            job.require_same_call("the end of its with block", step=job.step)
        finally:
            comm.limit_waits(timeout_s)
        # A run without a loop has opened no outputs, and has no steps to summarize.
        if not self._has_begun:
            return
        # Values that were logged after the last step, such as a test loss, go into the summary.
        _, final_means = self.exchange.sum(comm)
        self._log.add(final_means)
        self._log.release()
        if job.saver is not None and not job.is_concluded:
            # The program has caught an exception. A checkpoint under way is completed, but no new
            # one is begun, since the state may be that of half a step.
            job.saver.close()
            job.report_checkpoint()
            if job.step > job.saved_step or self.is_in_step:
                job.events.warn(
                    f"An exception has left step {job.step:,} half made, so it was not saved. A "
                    f"resume continues after step {job.reported_step:,}."
                )
        # Only a start without steps: otherwise `conclude_step` has seen to the last checkpoint.
        elif job.saver is not None and self.first < 0:
            job.saver.unmark(job.step)  # the resumed checkpoint has become the final one
        waiting = self._name_straggler()
        comm.on_root(partial(self._write_summary, waiting))

    def _write_summary(self, waiting: dict[str, Any] | None) -> None:
        """Close the metrics file, write summary.json, and emit the "end" event. On rank 0.

        `waiting` is what `_name_straggler` has returned: the ranks' waits, if one rank is slow.
        """
        job = self.job
        # First, so that a sink finds all steps in the file when it gets the "end" event.
        job.events.close_metrics()
        path = None if job.path is None else job.path / "summary.json"
        earlier = {} if path is None else step_log.read_summary(path)
        summary = self._log.summary(job.step, job.comm, earlier)
        summary["options"] = job.options
        if waiting is not None:
            summary["waiting"] = waiting
        if job.recoveries:
            summary["recoveries"] = job.recoveries
        if path is not None:
            try:
                step_log.write_summary(path, summary)
            except OSError as error:
                # The training is done, so a full disk should not make the run fail over its
                # summary.
                if not retention.lacks_room(error):
                    raise
                job.events.warn(
                    f"{path} was not written, since the disk or its quota is full. To get it, free "
                    "some space and resume the run."
                )
        job.events.emit("end", job.step, summary)
