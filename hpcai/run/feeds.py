"""The sources of `Run.batches`: hpcai's loader, and any iterable. See also data_loaders.py."""

from __future__ import annotations

import contextlib
import itertools
from abc import ABC, abstractmethod
from collections.abc import Iterator, Sized
from typing import Any

from hpcai.comm import Communicator, votes
from hpcai.errors import UsageError
from hpcai.run.tracked import arrays, generators

EpochBatches = Iterator[tuple[Any, bool]]
"""This rank's batches, each with whether it is the last of its epoch."""

_END = object()


class BatchFeed(ABC):
    """A loader's batches, epoch after epoch, from a position that checkpoints hold."""

    def __init__(self, loader: Any):
        self.loader = loader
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

    def take(self) -> tuple[Any, bool]:
        """Return the next batch, and whether it ends its epoch. Collective."""
        self._batches = self._batches or self._rest_of_epoch()
        for batch, is_last in self._batches:
            if is_last:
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

    def steps_until(self, epoch: int) -> int | None:
        """Return about how many batches come before an epoch; None if that is unknown."""
        if not isinstance(getattr(self.loader, "dataset", self.loader), Sized):
            return None
        state = self.state()
        share_done = state["position"] / max(1, state.get("samples", len(self.loader)))
        return max(0, round((epoch - state["epoch"] - share_done) * len(self.loader)))

    def _set_epoch(self, epoch: int) -> None:
        """Tell the epoch to the loader's data set and samplers, if they take it."""
        batch_sampler = getattr(self.loader, "batch_sampler", None)
        sampler = getattr(self.loader if batch_sampler is None else batch_sampler, "sampler", None)
        for part in (getattr(self.loader, "dataset", None), batch_sampler, sampler):
            if set_epoch := getattr(part, "set_epoch", None):
                set_epoch(epoch)


class LoaderFeed(BatchFeed):
    """An `hpcai.data.loader`, or an object that wraps the loader `inner`."""

    def __init__(self, loader: Any, inner: Any):
        super().__init__(loader)
        self._inner = inner

    def state(self) -> dict[str, Any]:
        """Return the loader's state."""
        return self._inner.state()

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

    It reads one batch ahead, and the epoch ends when any rank has no more.
    """

    def __init__(self, loader: Any, comm: Communicator, start: tuple[int, int]):
        super().__init__(loader)
        self._comm = comm
        self._first_step, self._epoch = start
        self._position = 0

    def state(self) -> dict[str, Any]:
        """Return the epoch, and the number of its batches that each rank has taken."""
        return {"epoch": self._epoch, "position": self._position}

    def from_state(self, state: dict[str, Any]) -> None:
        """Skip the batches that were taken, while the generators are as the program seeded them."""
        self._epoch = state["epoch"]
        while self._epoch == state["epoch"] and self._position < state["position"]:
            self.take()

    def _rest_of_epoch(self) -> EpochBatches:
        seeding: Any = contextlib.nullcontext()
        if arrays.is_subclass(type(self.loader), "torch.utils.data", "DataLoader"):
            seed = generators.global_ones()["torch"].initial_seed()
            seeding = generators.seeded(seed, self._first_step, self._epoch)
        self._set_epoch(self._epoch)
        with seeding:
            batches = itertools.chain(self.loader, [_END])
            batch = next(batches)
        if votes.any_true(self._comm, batch is _END):
            return
        for following in batches:
            is_last = votes.any_true(self._comm, following is _END)
            self._epoch += is_last
            self._position = 0 if is_last else self._position + 1
            yield batch, is_last
            batch = following
