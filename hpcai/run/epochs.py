"""`Epochs`: the batches of `Run.batches` and `Run.evaluate`."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Any

import numpy as np

from hpcai.core.text import counted, short_repr
from hpcai.errors import CheckpointError, UsageError
from hpcai.run.data_loaders import feed_of
from hpcai.run.exchange import STOP
from hpcai.run.feeds import BatchFeed
from hpcai.run.job import Job
from hpcai.run.loops import LoopRecord
from hpcai.run.steps import Steps
from hpcai.run.tracked import arrays


class Epochs:
    """The feed of the latest loop over batches. `Run` describes the attributes."""

    def __init__(self, job: Job):
        self.epoch = 0
        self.batch_index = 0
        self.ends_epoch = False
        self._job = job
        self._feed: Any = None
        self._loop: Any = None
        self._plan = ""

    def begin(
        self, loop: LoopRecord, loader: Any, data: str | None, is_new: bool, is_tracked: bool
    ) -> int | None:
        """Give a loop its feed, at its position. Return the step that it ends at. Collective."""
        feed: BatchFeed = self._feed
        if feed and feed.loader is loader:
            self._loop.data = None  # this loop goes on from there
        else:
            start = (loop.first_step, feed.state()["epoch"] if feed else 0)
            self.close()
            feed = self._feed = feed_of(loader, self._job, data, start)
            feed.check_resumable(is_tracked)
        self._loop = loop
        if loop.data is not None:
            if (loop.data.keys() ^ feed.state().keys()) - {"setup"}:
                former = "shared" if "seed" in loop.data else "own"
                raise CheckpointError(
                    "batches expected the kind of loader that the checkpoint's loop had, got "
                    f"another {type(loader).__name__}; give that one with data={former!r}, or "
                    "start afresh with --resume never"
                )
            feed.from_state(loop.data)
        state = feed.state()
        index = loop.batch_index or feed.index or state["position"] // (feed.batch or 1)
        feed.index = index if state["position"] else 0
        if is_new:
            loop.first_epoch = state["epoch"]
        self.epoch = state["epoch"] - loop.first_epoch
        if loop.end is None and self.is_complete(loop):
            loop.end = self._job.step
        if loop.end is not None and not feed.index:  # as after its last batch
            self.epoch = max(0, self.epoch - 1)
        return None if loop.total is None else loop.first_step + loop.total

    def is_complete(self, loop: LoopRecord) -> bool:
        """Return whether the latest loop has made all its steps or epochs."""
        epochs = self._feed.state()["epoch"] - loop.first_epoch
        pairs = zip((self._job.step - loop.first_step, epochs), loop.limits, strict=True)
        return any(limit is not None and done >= limit for done, limit in pairs)

    def batches(self, steps: Steps, total: int | None) -> Iterator[Any]:
        """Print the plan of the loop that has begun, and return its batches. Collective."""
        feed = self._feed
        job = self._job
        self.ends_epoch = False
        if total == job.step:
            return steps.until(total)
        expected = total
        if total is None and feed.steps:
            expected = job.step + (self._loop.epochs - self.epoch) * feed.steps - feed.index
        numbers = steps.until(total, expected)
        if (plan := feed.plan()) != self._plan:
            self._plan = plan
            length = f"; {counted(feed.steps, 'step')} an epoch" if feed.steps else ""
            epoch = "" if self._loop.outer else f"epoch {self.epoch:,}, "
            job.events.say(f"{plan}{length}; from {epoch}batch {feed.index:,}")
        return (self._take(steps) for _ in numbers)

    def _take(self, steps: Steps) -> Any:
        """Return a step's batch, and stop the steps after the last epoch."""
        self.epoch += self.ends_epoch
        self.batch_index = self._feed.index
        batch, self.ends_epoch = self._feed.take()
        if self.ends_epoch and self.epoch + 1 == self._loop.epochs:
            steps.exchange.request(STOP)
        return batch

    def record_position(self, loop: LoopRecord) -> None:
        """Write the feed's position into the record of its loop, for a checkpoint."""
        if loop is self._loop:
            loop.data = self._feed.state()
            loop.batch_index = self._feed.index

    def close(self) -> None:
        """End the feed's workers."""
        if self._feed:
            self._feed.close()
        self._feed = None

    def evaluate(self, loader: Any, function: Callable[[Any], Any], data: str | None) -> Any:
        """Do as `Run.evaluate`."""
        job = self._job
        with job.errors_of_all_ranks():
            job.require_same_call("evaluate")
            parts = (loader, getattr(loader, "batch_sampler", None))
            drops = any(getattr(part, "drop_last", False) for part in parts)
            if drops or (self._feed and self._feed.loader is loader):
                raise UsageError(
                    "evaluate expected a loader of its own with drop_last=False; make another one"
                )
            epoch = self._feed.state()["epoch"] if self._feed else 0  # they may share a data set
            feed = feed_of(loader, job, data, (0, epoch))
        totals: dict[Any, Any] = {}  # each name's sum and count
        for batch, counts in feed.whole_epoch():
            result = function(batch)
            for name, values in (result if isinstance(result, Mapping) else {None: result}).items():
                if not getattr(values, "ndim", 0):
                    raise UsageError(
                        "evaluate expected an array with a value for each sample, got "
                        f"{short_repr(values)}; give a loss reduction='none'"
                    )
                values = arrays.host(values).astype(np.float64, casting="same_kind")
                if counts:
                    totals = _added(totals, {name: np.array([values.sum(), values.size])})
        totals = job.comm.allreduce_object(totals, _added)
        if not totals:
            raise UsageError("evaluate expected a batch, got none; give a loader, not an iterator")
        means = {name: float(total / count) for name, (total, count) in totals.items()}
        return means.get(None, means)


def _added(a: dict[Any, Any], b: dict[Any, Any]) -> dict[Any, Any]:
    return {name: a.get(name, 0) + b.get(name, 0) for name in a | b}
