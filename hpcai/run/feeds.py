"""The sources of `Run.batches`: hpcai's loader, and any iterable. See also data_loaders.py."""

from __future__ import annotations

import contextlib
import itertools
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from hpcai.comm import votes
from hpcai.core.log import advisory
from hpcai.errors import UsageError
from hpcai.run.job import Job
from hpcai.run.tracked import generators
from hpcai.run.wrapped_loaders import (
    RULE,
    Start,
    WrapperHistory,
    is_data_loader,
    loaders_within,
    set_epoch,
    start_workers,
)

EpochBatches = Iterator[tuple[Any, bool]]
"""This rank's batches, each with whether it is the last of its epoch."""

_END = object()


class BatchFeed(ABC):
    """A loader's batches, epoch after epoch, from a position that checkpoints hold.

    Attributes:
        index: the number of batches that were taken in this epoch.
        batch, steps: the samples of a global batch, and the batches of an epoch; 0 if unknown.
        size: the number of ranks that share a batch.
        is_per_rank: whether the loader's batch is that of one rank, and not the global batch.
    """

    index = batch = steps = 0
    is_per_rank = False

    def __init__(self, loader: Any, job: Job):
        self.loader = loader
        self.size = job.comm.size
        self._warn = job.events.warn_once
        self._batches: EpochBatches | None = None

    @abstractmethod
    def state(self) -> dict[str, Any]:
        """Return the "epoch", the "position" in it and more, as JSON that is equal on all ranks."""

    @abstractmethod
    def from_state(self, state: dict[str, Any]) -> None:
        """Continue from a result of `state`. Collective. Raises: DataError for other data."""

    @abstractmethod
    def _rest_of_epoch(self) -> EpochBatches:
        """Yield the remaining batches. The position moves past each before it is yielded."""

    def begin_epoch(self, epoch: int) -> None:
        """Go to the start of an epoch, as a new feed would. Collective."""
        self.close()
        self.index = 0
        self.from_state(self.state() | {"epoch": epoch, "position": 0})

    def end_epoch(self) -> None:
        """Finish an epoch after the step of its last batch."""
        return

    def take(self) -> tuple[Any, bool]:
        """Return the next batch, and whether it ends its epoch. Collective."""
        self._batches = self._batches or self._rest_of_epoch()
        for batch, is_last in self._batches:
            self.index += 1
            if is_last:
                self.index = 0
                self.close()
            return batch, is_last
        raise UsageError(
            "batches expected a batch on each rank, got none from this "
            f"{type(self.loader).__name__}; give data for at least one batch, and for several "
            "epochs no iterator"
        )

    def close(self) -> None:
        """Drop the epoch's iterator. If the collector did, each worker would take 5 s to end."""
        self._batches = None

    def whole_epoch(self) -> Iterable[tuple[Any, bool]]:
        """Return this rank's batches of an evaluation, each with whether it counts."""
        return ((batch, True) for batch in self.loader)

    def check_resumable(self, is_tracked: bool) -> None:
        """Warn of what training on this feed loses. `is_tracked`: whether its loader is."""
        return

    def plan(self) -> str:
        """Return how the ranks share a step's samples."""
        if not self.batch:
            return "each rank takes its own batches"
        share, rest = divmod(self.batch, self.size)
        more = f" or {share + 1:,}" if rest else ""
        return f"a global batch of {self.batch:,}, {share:,}{more} for each rank"


class LoaderFeed(BatchFeed):
    """An `hpcai.data.loader`, or an object that wraps the loader `inner`."""

    def __init__(self, loader: Any, job: Job, inner: Any):
        super().__init__(loader, job)
        self._inner = inner
        self.size = inner.feed.ranks.size
        self.batch = inner.batch
        self.steps = len(inner)

    def state(self) -> dict[str, Any]:
        """Return the loader's state."""
        return dict(self._inner.state())

    def from_state(self, state: dict[str, Any]) -> None:
        """Move the loader."""
        self._inner.from_state(state)

    def _rest_of_epoch(self) -> EpochBatches:
        inner = self._inner
        if not inner.remaining():
            inner.set_epoch(inner.epoch + 1)
        with generators.seeded(0):  # a DataLoader draws a number whenever it starts
            batches = iter(self.loader)
            batch = next(batches)
        while inner.remaining():
            yield batch, False
            batch = next(batches)
        inner.set_epoch(inner.epoch + 1)
        yield batch, True


class ReplayFeed(BatchFeed):
    """Any iterable, of which each rank has its own. A resume reads its epoch again from the start.

    It reads one batch ahead, and the epoch ends when any rank has no more. `reason` says why the
    ranks do not divide it; it is empty if the program has declared the data as their own.
    """

    is_per_rank = True

    def __init__(self, loader: Any, job: Job, start: tuple[int, int], reason: str):
        super().__init__(loader, job)
        self._comm = job.comm
        self._first_step, self._epoch = start
        self._reason = reason
        self._data_loaders = list(filter(is_data_loader, loaders_within(loader)))
        with contextlib.suppress(Exception):  # an iterable needs no length
            self.steps = len(loader)
        self.steps = job.comm.allreduce(self.steps, "min")
        self._seed = 0
        self._shuffling = []  # the samplers' own generators
        if is_data_loader(loader):
            self.batch = self.size * (loader.batch_size or 0)
        for inner in self._data_loaders:
            self._seed = generators.global_ones()["torch"].initial_seed()
            own: Any = getattr(inner.sampler, "generator", None)
            if hasattr(own, "initial_seed") and not reason:
                self._shuffling.append(own)
        self._setup = [self.size, job.comm.broadcast_object(str(self._seed))]

    def check_resumable(self, is_tracked: bool) -> None:
        """Refuse a tracked loader, and say why the ranks do not divide this one."""
        name = type(self.loader).__name__
        is_list = isinstance(self.loader, Sequence)
        if is_tracked and not is_list:
            raise UsageError(
                f"batches expected a {name} that is not tracked, since it keeps the position "
                "itself; leave it out of track, or take its batches within run.steps"
            )
        if self._reason and (self.size > 1 or not is_list):
            self._warn(
                f"run.batches() cannot shard this {name}, {self._reason}. Each rank trains on "
                "every batch that it loads, and a resume reads the finished batches again to skip "
                "them. If each rank loads its own data, in a repeatable order, give data='own' to "
                "confirm it. Otherwise pass a DataLoader of the same map-style dataset on all "
                "ranks."
            )

    def state(self) -> dict[str, Any]:
        """Return the epoch, and the number of its batches that each of the ranks has taken."""
        return {"epoch": self._epoch, "position": self.index, "setup": self._setup}

    def from_state(self, state: dict[str, Any]) -> None:
        """Skip the batches that were taken, while the generators are as the program seeded them."""
        if state["position"] and not self._has_setup(state.get("setup", self._setup)):
            self._warn(
                "PyTorch's seed or the number of ranks has changed since the checkpoint, and each "
                "rank loads its own batches. The rest of this epoch may repeat or miss samples. "
                "To avoid that, resume with the same torch.manual_seed() and as many ranks as "
                "before."
            )
        self._move_to(state["epoch"], state["position"])

    def _has_setup(self, setup: list[Any]) -> bool:
        return setup == self._setup

    def _move_to(self, epoch: int, position: int) -> None:
        if epoch > self._epoch:
            start_workers(self._data_loaders)
        self._epoch = epoch
        while self._epoch == epoch and self.index < position:
            self.take()

    def _rest_of_epoch(self) -> EpochBatches:
        batch, batches = self._start_epoch()
        is_last = votes.any_true(self._comm, batch is _END)
        while not is_last:
            following = next(batches, _END)
            is_last = self._ends_epoch(following is _END)
            yield batch, is_last
            batch = following

    def _start_epoch(self) -> tuple[Any, Iterator[Any]]:
        """Return the first batch, and an iterator of the others. A shuffle follows the epoch."""
        set_epoch(self.loader, self._epoch)
        with self._seeding():
            batches = iter(self.loader)
            return next(batches, _END), batches

    def _seeding(self) -> contextlib.AbstractContextManager[Any]:
        """Return the context in which DataLoaders draw this epoch's order."""
        if not self._data_loaders:
            return contextlib.nullcontext()
        seeds = [self._seed, *(generator.initial_seed() for generator in self._shuffling)]
        return generators.seeded(*seeds, self._first_step, self._epoch, others=self._shuffling)

    def _ends_epoch(self, has_no_more: bool) -> bool:
        """Return whether any rank has its last batch, and if so count the epoch. Collective."""
        ended = self._comm.allreduce(int(has_no_more))
        if 0 < ended < self.size:
            self._warn(
                "The ranks have different numbers of batches, so an epoch ends after "
                f"{self.index + 1:,} and skips the rest. To train on all samples, give every "
                "rank's loader the same length."
            )
        self._epoch += ended > 0
        return ended > 0


class WrapperFeed(ReplayFeed):
    """An iterable that holds DataLoaders. `rule`: the release by whose rule this epoch began."""

    def __init__(
        self, loader: Any, job: Job, start: tuple[int, int], reason: str, history: WrapperHistory
    ):
        super().__init__(loader, job, start, reason)
        self.rule = RULE
        self._history = history
        self._key = str(self._first_step)  # a resume gives the same, and each loop another
        self._start = Start.FIRST

    def begin_epoch(self, epoch: int) -> None:
        """Also note that the program's code has run since the last pass."""
        super().begin_epoch(epoch)
        self._start = Start.EPOCH

    def close(self) -> None:
        """Also end the pass."""
        if self._batches is not None:
            super().close()
            self._history.end_passes()
        self.rule = RULE

    def _has_setup(self, setup: list[Any]) -> bool:
        """Only the order of 0.6 follows PyTorch's seed."""
        return setup == self._setup if self._history.stored_rule == "0.6" else setup[0] == self.size

    def _move_to(self, epoch: int, position: int) -> None:
        self._epoch = epoch
        if position:
            self.rule = self._history.stored_rule
            self._start = Start.REPLAY
            with self._history.replaying(self._key):
                super()._move_to(epoch, position)
        self._start = Start.NEXT

    def _start_epoch(self) -> tuple[Any, Iterator[Any]]:
        one = self._history.begin(self._key, self.loader, self._epoch, self._start)
        with self._seeding() if self.rule == "0.6" else contextlib.nullcontext():
            batches = one.batches(self.loader)
            return next(batches, _END), batches


class PreparedFeed(ReplayFeed):
    """A loader that accelerate has divided. It reads ahead itself, and its steps see its flags."""

    def __init__(self, loader: Any, job: Job, start: tuple[int, int]):
        super().__init__(loader, job, start, "")
        shuffling = getattr(loader, "synchronized_generator", None)
        self._shuffling = [] if shuffling is None else [shuffling]
        if loader.batch_sampler is not None:
            with contextlib.suppress(AttributeError, TypeError):  # a sampler without a batch_size
                self.batch = loader.total_batch_size

    def from_state(self, state: dict[str, Any]) -> None:
        """Skip the batches that were taken, and warn if they end within an accumulation."""
        super().from_state(state)
        self._warn_within_accumulation()

    @advisory()
    def _warn_within_accumulation(self) -> None:
        if self.index % self.loader.gradient_state.num_steps:
            self._warn(
                "The run resumes in the middle of a gradient accumulation, but "
                "accelerator.accumulate() counts from 0 again, so the optimizer would step at "
                "other batches. Before that call, write `accelerator.step = run.batch_index`."
            )

    def end_epoch(self) -> None:
        """Tell accelerate that the loop has ended."""
        self.loader.end()

    def _rest_of_epoch(self) -> EpochBatches:
        self.loader.set_epoch(self._epoch)
        first, others = self._start_epoch()
        if not votes.any_true(self._comm, first is _END):
            for batch in itertools.chain([first], others):
                yield batch, self._ends_epoch(self.loader.end_of_dataloader)
