"""`Epochs`: the batches of `Run.batches` and `Run.evaluate`.

A *feed* (feeds.py) yields a loader's batches from a position that checkpoints hold. A loop's *plan*
is its global batch, steps of an epoch, ranks and samples; a resume compares plans to notice
changed training. A *flat* loop is one outside of `Run.epochs`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Any

import numpy as np

from hpcai.common.log import advisory
from hpcai.common.text import counted, short_repr
from hpcai.errors import CheckpointError, UsageError
from hpcai.run.exchange import STOP
from hpcai.run.job import Job
from hpcai.run.loaders.data_loaders import feed_of
from hpcai.run.loaders.feeds import BatchFeed
from hpcai.run.loaders.loader_parts import attributes_of, epoch_of, epoch_takers
from hpcai.run.loaders.replayed_feeds import ReplayFeed
from hpcai.run.loaders.wrapped_loaders import WrapperFeed, WrapperHistory
from hpcai.run.loops.epoch_loop import EpochLoop
from hpcai.run.loops.loop_record import LoopRecord
from hpcai.run.queue import continuation
from hpcai.run.steps import Steps
from hpcai.run.tracked import arrays, generators
from hpcai.run.tracked.recovering import loader_within


class Epochs:
    """The feed of the latest loop over batches. `Run` describes the attributes."""

    def __init__(self, job: Job):
        self.batch_index = 0
        self.outer_epoch: int | None = None  # that of `Run.epochs`, unless a loop counts its own
        self.plans: dict[str, list[Any]] = {}  # by a loop's place, as in a checkpoint
        self._saved_plans: dict[str, list[Any]] = {}
        self.fills: str | None = None  # the rule for missing values, unless it is the default
        self.replays = WrapperHistory()
        self._is_last: bool | None = False  # None while only the feed can tell
        self._epoch = 0
        self._highest = 0  # of the epochs that any feed has had
        self._job = job
        self._feed: Any = None
        self._feeds_of_epoch: dict[int, BatchFeed] = {}  # by loop; they may keep their workers
        self._loop: Any = None
        self._outer: EpochLoop | None = None
        self._plan = ""

    @property
    def epoch(self) -> int:
        """As `Run.epoch`: that of `Run.epochs`, unless the loop over batches counts its own."""
        return self._epoch if self.outer_epoch is None else self.outer_epoch

    @property
    def ends_epoch(self) -> bool:
        """As `Run.ends_epoch`. The feed is asked only now, since it may have to read ahead."""
        # The program may ask after `close`, when there is no feed.
        if self._is_last is None and self._feed:
            return self._feed.ends_epoch()
        return bool(self._is_last)

    def resume(self, plans: dict[str, list[Any]], fills: str | None) -> None:
        """Take the plans of a checkpoint, and its rule for missing values if it names one."""
        # `plans` goes into the next checkpoint. Each saved plan is compared once, and then dropped.
        self.plans = dict(plans)
        self._saved_plans = dict(plans)
        self.fills = fills

    def state_of_rank(self) -> dict[str, Any]:
        """Return what this rank's part of a checkpoint holds of the feeds."""
        state = {
            "wrappers": self.replays.state(),
            "digests": self._feed.digests() if self._feed else [],
            "looks_ahead": self.replays.looks_ahead,
            "longest_pass": self.replays.longest_pass,
        }
        # Empty members are left out, and `resume_rank` reads them as empty.
        return {name: value for name, value in state.items() if value}

    def resume_rank(self, read: Callable[[str], Any], has_same_ranks: bool) -> None:
        """Continue from a result of `state_of_rank`. `read(name)` returns one of its members."""
        self.replays.resume(read("wrappers"), has_same_ranks)
        self.replays.saved_digests = read("digests")
        self.replays.looks_ahead = bool(read("looks_ahead"))
        self.replays.longest_pass = read("longest_pass") or 0

    def keep_fill_rule(self, *values: Any) -> None:
        """Let the loaders among these values find missing values by the checkpoint's rule.

        Rules differ in which values of a file count as missing, and a resume must not change the
        data under a run.
        """
        if not self.fills:
            return
        for loader in map(loader_within, values):
            if loader is not None:
                for warning in loader.take_fill_rule(self.fills):
                    self._job.events.warn_once(warning)

    def begin(
        self,
        loop: LoopRecord,
        outer: EpochLoop | None,
        loader: Any,
        data: str | None,
        is_new: bool,
        tracked: list[Any],
    ) -> int | None:
        """Give a loop its feed, at its position. Return the step that it ends at. Collective.

        Args:
            outer: the innermost `Run.epochs` around the loop, if any.
            data: as for `Run.batches`.
            is_new: whether the checkpoint has no record of the loop, so its epochs count from here.
            tracked: all objects within the tracked state.
        """
        # Read first, since making a feed calls `set_epoch`.
        epochs_before = _given_epochs(loader)
        # Consecutive flat loops over one loader share a feed, and so its position and its workers.
        goes_on = outer is None and self._feed and self._feed.loader is loader
        if outer is not None:
            self._choose_feed_in_epoch(loop, outer, loader, data, tracked)
        elif goes_on:
            # This loop's record takes over the position, so a resume moves the feed only once.
            self._loop.data = None
        else:
            # The epochs count on, so that a loader made anew in each epoch does not repeat epoch 0.
            start = (loop.first_step, self._feed.state()["epoch"] if self._feed else 0)
            self.close()
            self._feed = feed_of(loader, self._job, data, start, self.replays, loop.data)
            self._feed.check_resumable(tracked)
        feed: BatchFeed = self._feed
        self._loop = loop
        self._outer = outer
        if loop.data is not None:
            # A state's keys tell the kind of feed, but for "setup", which is optional.
            if (loop.data.keys() ^ feed.state().keys()) - {"setup"}:
                former = "shared" if "seed" in loop.data else "own"
                raise CheckpointError(
                    "batches expected the kind of loader that the checkpoint's loop had, got "
                    f"another {type(loader).__name__}; give that one with data={former!r}, or "
                    "start afresh with --resume never"
                )
            self._epoch = loop.data["epoch"] - loop.first_epoch  # for a loader that reads it
            feed.from_state(loop.data)
        state = feed.state()
        self._warn_of_replaced(epochs_before, state["epoch"])
        # If the record has no `batch_index`, as a new loop's, a continued or replayed feed has
        # counted. Dividing is last, as uneven batches make it wrong.
        index = loop.batch_index or feed.index or state["position"] // (feed.batch or 1)
        feed.index = index if state["position"] else 0
        if is_new:
            loop.first_epoch = state["epoch"]
        self._epoch = state["epoch"] - loop.first_epoch
        # New limits clear the stored `end`, but may be reached already, as with fewer epochs.
        if loop.end is None and self.is_complete(loop):
            loop.end = self._job.step
        # The feed stands at the next epoch, but after a loop `run.epoch` is that of its last batch.
        if loop.end is not None and not feed.index:
            self._epoch = max(0, self._epoch - 1)
        # A finished loop trains no more, so other batches change nothing.
        if loop.end is None:
            if feed.loss:
                self._require_asked(f"This resume may repeat and skip samples: {feed.loss}.")
            # A new loop that continues the same loader has the checkpoint's data.
            self._compare_plans(loop, is_new and not goes_on, tracked)
        return None if loop.total is None else loop.first_step + loop.total

    def _require_asked(self, harm: str) -> None:
        """Refuse a resume that is not whole, unless the user has asked for it. Collective."""
        job = self._job
        # A requeue of a branch has resume=PATH too, but reads the branch's own checkpoint.
        is_asked = job.settings.resume == "auto" or job.source.origin
        if not (is_asked or continuation.is_asked_by_variable()):
            raise CheckpointError(f"{harm} To resume anyway, start with HPCAI_RESUME=auto")
        job.events.warn_once(harm)

    @advisory()
    def _warn_of_replaced(self, given: Mapping[str, int], epoch: int) -> None:
        """Name a part whose epoch is neither an earlier one of the run's, nor the next.

        Such a number is probably the program's own schedule, which the run's `set_epoch`
        overwrites. A wrapper's parts keep the program's numbers, and need no warning.
        """
        self._highest = max(self._highest, epoch)
        for name, number in given.items() if type(self._feed) is not WrapperFeed else ():
            if number > self._highest + 1:
                self._job.events.warn_once(
                    f"run.batches() calls {name}.set_epoch() with the run's epoch, which replaces "
                    "the higher number that it had. If your code sets that number for a schedule, "
                    "the schedule starts again: rename the method, and call it by the new name."
                )

    def _choose_feed_in_epoch(
        self, loop: LoopRecord, outer: EpochLoop, loader: Any, data: str | None, tracked: list[Any]
    ) -> None:
        """Begin the loader anew, whichever loader came before: a resume does not see that one."""
        before = outer.feeds.get(str(loop.number))
        # The kept feeds are known by their loop's number, which another `Run.epochs` uses too.
        if self._outer is not outer:
            self.close()
        feed = self._feeds_of_epoch.get(loop.number)
        # The iterator's position would depend on earlier epochs, which a resume skips.
        if isinstance(loader, Iterator) and feed and feed.loader is loader:
            raise UsageError(
                "batches expected a loader that starts again in each of run.epochs, got the same "
                f"{type(loader).__name__} as before; make it within the epoch, or write one loop"
            )
        if self._feed:
            self._feed.close()
        # A feed that can seek is kept, so that its persistent workers last from epoch to epoch. A
        # replayed feed has noted the loader's length and seed, and so is made anew, as in a resume.
        if not feed or feed.loader is not loader or isinstance(feed, ReplayFeed):
            # The first loop has the order of a flat one, and each further loop has another.
            first_step = outer.record.first_step
            occasion = generators.mixed(first_step, loop.number) if loop.number else first_step
            start = (occasion, 0)
            feed = feed_of(loader, self._job, data, start, self.replays, loop.data or before)
            feed.check_resumable(tracked)
        self._feed = self._feeds_of_epoch[loop.number] = feed
        # A loop that the checkpoint has gets its position in `begin`.
        if loop.data is None:
            # If the last epoch's loop stopped early, the rest of that order is dropped.
            self._feed.begin_epoch(before["epoch"] + bool(before["position"]) if before else 0)

    def _compare_plans(self, loop: LoopRecord, is_new: bool, tracked: list[Any]) -> None:
        """Note a loop's plan, and warn or refuse if the checkpoint has another. Collective.

        is_new: whether the loop may have other data than the checkpoint's.
        """
        feed = self._feed
        samples = feed.state().get("samples", 0)
        # Flat loops share one key, since a checkpoint lies in the latest of them.
        key = "" if self._outer is None else loop.place
        self.plans[key] = [feed.batch, feed.steps, feed.size, samples]
        saved = self._saved_plans.pop(key, None)
        # A new flat loop is another phase, with a plan of its own. Within `Run.epochs` each epoch's
        # loop is new, but continues the same training.
        if saved is None or (is_new and self._outer is None):
            return
        batch, steps, ranks, saved_samples = saved[:4]
        # Within one run a data set may grow. After resume=PATH, another size suggests fine-tuning.
        if is_new and samples != saved_samples and self._job.source.origin:
            self._job.events.warn_once(
                "The checkpoint in resume= was trained on a dataset of another size, but "
                f"run.epochs() continues its loop at epoch {self.epoch:,} and skips the earlier "
                "epochs. To begin at epoch 0, give the loop a new name: run.epochs(N, "
                "name='fine-tuning')."
            )
        # The next epoch has other data, and so rightly other steps. On another number of ranks the
        # change may come from the ranks, and is still warned of.
        if is_new and ranks == feed.size and samples != saved_samples:
            return
        if (batch, steps) == (feed.batch, feed.steps):
            return
        # The advice names the loader's own `batch_size`, if one restores the global batch.
        size, rest = divmod(batch, feed.size if feed.is_per_rank else 1)
        if batch != feed.batch and not rest:
            advice = f"give each rank's loader batch_size={size}"
        elif ranks != feed.size:
            advice = f"resume on {counted(ranks, 'rank')}"
        else:
            advice = "resume with the same data"
        change = (
            f"The checkpoint had {_describe(batch, steps)}, but this start has "
            f"{_describe(feed.batch, feed.steps)}. That changes the training, and shifts a "
            f"learning rate schedule that counts steps. To train as before, {advice}."
        )
        # PyTorch's schedulers count their calls in `last_epoch`, also if each step makes one.
        calls = [attributes_of(one).get("last_epoch", 0) for one in tracked]
        if ranks != feed.size and max(calls, default=0) > feed.state()["epoch"] + 1:
            self._require_asked(change)
        self._job.events.warn_once(change)

    def leave_outer_loop(self) -> None:
        """After `Run.epochs`, leave its loader as a resume that passes it finds it. Collective."""
        if self._feed:
            self._feed.begin_epoch(0)
        self.close()

    def is_complete(self, loop: LoopRecord) -> bool:
        """Return whether the latest loop has made all its steps or epochs.

        A loop that has ended otherwise was stopped, and one that is complete is empty in a resume.
        """
        epochs = self._feed.state()["epoch"] - loop.first_epoch
        pairs = zip((self._job.step - loop.first_step, epochs), loop.limits, strict=True)
        return any(limit is not None and done >= limit for done, limit in pairs)

    def length(self) -> int:
        """Return the batches of the loop that has begun, finished ones included; 0 if unknown.

        So a mean such as `total / len(batches)` is the same with and without a restart.
        """
        # The loop ends at the first of its limits. One that is absent or unknown is None or 0.
        lengths = (self._loop.total, (self._loop.epochs or 0) * self._feed.steps)
        return min(filter(None, lengths), default=0)

    def batches(self, steps: Steps, total: int | None) -> Iterator[Any]:
        """Print the plan of the loop that has begun, and return its batches. Collective."""
        feed = self._feed
        job = self._job
        self._is_last = False
        # A finished loop is empty, and prints nothing.
        if total == job.step:
            return steps.until(total)
        # Only for the progress line: a loop over epochs ends by its data, not by this estimate.
        expected = total
        if total is None and feed.steps:
            expected = job.step + (self._loop.epochs - self._epoch) * feed.steps - feed.index
        numbers = steps.until(total, expected)
        # Only a new plan is printed, and not one line for each epoch.
        if (plan := feed.plan()) != self._plan:
            self._plan = plan
            length = f"; {counted(feed.steps, 'step')} an epoch" if feed.steps else ""
            # Within a plain `for`, the run's count need not be the program's epoch, and would
            # mislead.
            epoch = "" if self._loop.outer else f"epoch {self.epoch:,}, "
            job.events.say(f"{plan}{length}; from {epoch}batch {feed.index:,}")
        return self._one_in_each(numbers, steps)

    def _one_in_each(self, numbers: Iterator[int], steps: Steps) -> Iterator[Any]:
        """Yield one batch in each step. It is taken within the step, so no checkpoint skips it."""
        feed = self._feed
        for _ in numbers:
            yield self._take()
            # Still within the step, so that its vote and its checkpoint know of the epoch's end.
            self._is_last = feed.end_step()
            if self._is_last and self._epoch + 1 == self._loop.epochs:
                # An iterable's length may be unknown, so the last epoch ends the loop by a request.
                steps.exchange.request(STOP)

    def _take(self) -> Any:
        """Return a step's batch."""
        # The epoch advances only now, so that `run.epoch` stays right after an epoch's last batch.
        if self._is_last:
            self._epoch += 1
        self._highest = max(self._highest, self._loop.first_epoch + self._epoch)
        self.batch_index = self._feed.index
        batch, self._is_last = self._feed.take()
        return batch

    def record_position(self, loop: LoopRecord) -> None:
        """Write the feed's position into the record of its loop, for a checkpoint."""
        # The latest loop may be one of `steps`, which the feed's position does not belong to.
        if loop is self._loop and self._feed:
            loop.data = self._feed.state()
            loop.batch_index = self._feed.index

    def close(self) -> None:
        """End the feed's workers, which would otherwise outlive a run that is left in an epoch."""
        if self._feed:
            self._feed.close()
        self._feed = None
        self._feeds_of_epoch = {}

    def evaluate(self, loader: Any, function: Callable[[Any], Any], data: str | None) -> Any:
        """Sum values and counts over the ranks: a mean of means is wrong for uneven batches."""
        job = self._job
        with job.errors_of_all_ranks():
            job.require_same_call("evaluate")
            parts = (loader, getattr(loader, "batch_sampler", None))
            drops = any(getattr(part, "drop_last", False) for part in parts)
            # Every sample must count, and a pass over the training's loader would disturb its
            # position.
            if drops or (self._feed and self._feed.loader is loader):
                raise UsageError(
                    "evaluate expected a loader of its own with drop_last=False; make another one"
                )
            self.keep_fill_rule(loader)
            epoch = self._feed.state()["epoch"] if self._feed else 0  # they may share a data set
            # Step 0, so that an evaluation's seeds do not depend on the step at which it is made.
            feed = feed_of(loader, job, data, (0, epoch), self.replays)
        totals: dict[Any, Any] = {}  # each name's sum and count
        for batch, counts in feed.whole_epoch():
            result = function(batch)
            for name, values in (result if isinstance(result, Mapping) else {None: result}).items():
                # A scalar is a mean over an unknown number of samples, and cannot be weighted.
                if not getattr(values, "ndim", 0):
                    raise UsageError(
                        "evaluate expected an array with a value for each sample, got "
                        f"{short_repr(values)}; give a loss reduction='none'"
                    )
                # float64, since a sum of many 16-bit or 32-bit values loses digits.
                # "same_kind" refuses complex values, and does not drop their imaginary parts.
                values = arrays.host(values).astype(np.float64, casting="same_kind")
                if counts:
                    totals = _added(totals, {name: np.array([values.sum(), values.size])})
        # As objects, since a rank without batches does not know the names.
        totals = job.comm.allreduce_object(totals, _added)
        if not totals:
            raise UsageError("evaluate expected a batch, got none; give a loader, not an iterator")
        means = {name: float(total / count) for name, (total, count) in totals.items()}
        # The name None stands for a function that returns a bare array, which gets a bare mean.
        return means.get(None, means)


@advisory(dict)
def _given_epochs(loader: Any) -> dict[str, int]:
    """Return the epochs that a loader's dataset and samplers have, by the name of their class.

    A DistributedSampler is left out: its epoch only seeds a shuffle, so replacing it loses nothing.
    """
    parts = {type(part).__name__: part for part in epoch_takers(loader)}
    parts.pop("DistributedSampler", None)
    return {name: epoch_of(part) or 0 for name, part in parts.items()}


def _describe(batch: int, steps: int) -> str:
    """Describe a plan for a warning. A feed gives 0 for what it does not know."""
    parts = [f"a global batch of {batch:,}"] if batch else []
    if steps:
        parts.append(f"{counted(steps, 'step')} an epoch")
    return " and ".join(parts) or "batches of unknown size"


def _added(a: dict[Any, Any], b: dict[Any, Any]) -> dict[Any, Any]:
    """Add two dicts of sums. Either may lack names, as that of a rank without batches does."""
    return {name: a.get(name, 0) + b.get(name, 0) for name in a | b}
