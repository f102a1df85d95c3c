"""The base of all feeds, and the feed of hpcai's loader.

A *feed* gives `Run.batches` one interface to every kind of loader: batches, and a position that a
checkpoint can hold. A feed either seeks to that position, or reads the epoch again up to it.
data_loaders.py has the feed of PyTorch's DataLoaders, and replayed_feeds.py those of any iterable.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator
from typing import Any

from hpcai.errors import UsageError
from hpcai.run.job import Job
from hpcai.run.tracked import generators

EpochBatches = Iterator[tuple[Any, bool]]
"""This rank's batches, each with whether it is the last of its epoch."""


class BatchFeed(ABC):
    """A loader's batches, epoch after epoch, from a position that checkpoints hold.

    Attributes:
        index: the number of batches that were taken in this epoch.
        batch, steps: the samples of a global batch, and the batches of an epoch; 0 if unknown.
        size: the number of ranks that share a batch.
        is_per_rank: whether the loader's batch is that of one rank, and not the global batch.
        loss: why the resume would repeat or skip samples, with the cure; None if it is whole.
    """

    index = batch = steps = 0
    is_per_rank = False
    loss: str | None = None

    def __init__(self, loader: Any, job: Job):
        self.loader = loader
        self.size = job.comm.size
        self._job = job
        self._comm = job.comm
        self._warn = job.events.warn_once

    @abstractmethod
    def state(self) -> dict[str, Any]:
        """Return the "epoch", the "position" in it and more, as JSON that is equal on all ranks.

        Equal, since the state goes into the loop's record, of which a checkpoint has one copy.
        """

    @abstractmethod
    def from_state(self, state: dict[str, Any]) -> None:
        """Continue from a result of `state`. Collective. Raises: DataError for other data."""

    @abstractmethod
    def take(self) -> tuple[Any, bool | None]:
        """Return the next batch, and whether it ends its epoch; None if unknown. Collective.

        A feed that cannot seek learns of the end only by fetching, which it leaves to `end_step`.
        """

    @abstractmethod
    def ends_epoch(self) -> bool:
        """Return whether the batch that was taken ends its epoch. Not collective.

        The program may read `run.ends_epoch` on one rank alone, as for logging.
        """

    @abstractmethod
    def end_step(self) -> bool:
        """Return, after a batch's step, whether the epoch has ended. Collective.

        It runs before the step's checkpoint, which must know whether the next epoch has begun.
        """

    @abstractmethod
    def close(self) -> None:
        """Drop the epoch's iterator. If the collector did, each worker would take 5 s to end."""

    def begin_epoch(self, epoch: int) -> None:
        """Go to the start of an epoch, as a new feed would. Collective.

        A resume has a new feed here, so nothing of the epoch before may carry over.
        """
        self.close()
        self.index = 0
        self.from_state(self.state() | {"epoch": epoch, "position": 0})

    def digests(self) -> list[Any]:
        """Return what shows whether a resume reads the same batches, if it reads any again."""
        return []

    def whole_epoch(self) -> Iterable[tuple[Any, bool]]:
        """Return this rank's batches of an evaluation, each with whether it counts.

        A batch that does not count only keeps a rank in step with the others' collectives.
        """
        return ((batch, True) for batch in self.loader)

    def check_resumable(self, tracked: list[Any]) -> None:
        """Warn of what training on this feed loses, or raise UsageError if a resume would be wrong.

        It is apart from the constructor, since an evaluation has no position to lose.
        `tracked` has all objects within the tracked state.
        """
        return

    def plan(self) -> str:
        """Return how the ranks share a step's samples, for the line that a loop prints first."""
        if not self.batch:
            return "each rank takes its own batches"
        share, rest = divmod(self.batch, self.size)
        more = f" or {share + 1:,}" if rest else ""
        return f"a global batch of {self.batch:,}, {share:,}{more} for each rank"

    def _no_batch_error(self) -> UsageError:
        """Return the error for an empty epoch, as an iterator gives once it is used up."""
        return UsageError(
            "batches expected a batch on each rank, got none from this "
            f"{type(self.loader).__name__}; give data for at least one batch, and for several "
            "epochs no iterator"
        )


class SeekingFeed(BatchFeed):
    """A feed that knows an epoch's batches beforehand, and so can begin at any of them."""

    _batches: EpochBatches | None = None

    @abstractmethod
    def _rest_of_epoch(self) -> EpochBatches:
        """Yield the remaining batches. The position moves past each before it is yielded.

        A checkpoint comes while the generator is suspended, and must not repeat the step's batch.
        """

    def take(self) -> tuple[Any, bool]:
        """Return the next batch, and whether it ends its epoch. Collective."""
        # Made at the first batch, so that it begins at the position that `from_state` has set.
        self._batches = self._batches or self._rest_of_epoch()
        for batch, is_last in self._batches:
            self.index += 1
            if is_last:
                self.index = 0
                # The next call begins a new epoch, and this one's workers end at once.
                self.close()
            return batch, is_last
        raise self._no_batch_error()

    def ends_epoch(self) -> bool:
        """Return whether `take` has gone on to the next epoch."""
        return not self.index

    end_step = ends_epoch

    def close(self) -> None:
        """Drop the epoch's iterator."""
        self._batches = None


class LoaderFeed(SeekingFeed):
    """An `hpcai.data.loader`, or an object that wraps the loader `inner`.

    The batches come through the wrapping object, such as a DataLoader, and the position from
    `inner`.
    """

    def __init__(self, loader: Any, job: Job, inner: Any):
        super().__init__(loader, job)
        self._inner = inner
        # The loader may divide its samples among fewer ranks than the run has.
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
        # A stored position may lie just behind an epoch's last batch.
        if not inner.remaining():
            inner.set_epoch(inner.epoch + 1)
        # A DataLoader draws a number whenever it starts. A resume starts it once more, which must
        # not shift the program's generators.
        with generators.branched(inner.epoch):
            batches = iter(self.loader)
            batch = next(batches)
        while inner.remaining():
            yield batch, False
            batch = next(batches)
        inner.set_epoch(inner.epoch + 1)
        # The position is already the next epoch's, for the checkpoint after this step.
        yield batch, True
