"""The samples of files as a source for training."""

from __future__ import annotations

from collections.abc import Callable, Generator, Hashable, Sequence
from typing import Any

import numpy as np

from hpcai.core.xp import Array
from hpcai.data import sharding
from hpcai.data.dataset import OrderedSamples
from hpcai.data.loading import columns as forms
from hpcai.data.loading.batches import Decoded, Decoder, OwnFunction
from hpcai.data.loading.feed import Cut, Feed, Share
from hpcai.data.transforms import Transform
from hpcai.errors import DataError

Convert = Callable[[dict[str, Array]], tuple[Array, Array]]


class FileSource(OrderedSamples):
    """The samples of a feed. `take` leaves out the transforms that are for training only."""

    def __init__(self, feed: Feed, steps: Sequence[Transform] = (), workers: int = 2, window: int = 0):
        self.feed = feed
        self.window = window
        self.plain = Decoder(feed.index, [step for step in steps if isinstance(step, OwnFunction) or not step.random])
        self._decoder = Decoder(feed.index, steps)
        self._workers = workers
        self.convert: Convert
        self._batches: Generator[Decoded] | None = None
        self._next: tuple[Any, ...] = ()

    def __len__(self) -> int:
        return self.feed.index.samples

    def values(self, index: Array) -> dict[str, Array]:
        """Return these samples by column."""
        return self.plain.decode(Share(self.feed.peek(index), index, len(index)), 0, 0).values

    def take(self, index: Array) -> tuple[Array, Array]:
        """See Samples."""
        return self._converted(self.values(ids := np.asarray(index, np.int64)), ids)

    def _converted(self, values: dict[str, Array], ids: Array) -> tuple[Array, Array]:
        """Return x and the targets. Raises: DataError, which names the first sample that does not fit."""
        try:
            return self.convert(values)
        except DataError:
            for row, sample in enumerate(ids.tolist()):
                cells = {name: column[row : row + 1] for name, column in values.items()}
                try:
                    self.convert(
                        {name: forms.as_column([*cell]) if cell.dtype == object else cell for name, cell in cells.items()}
                    )
                except DataError as error:
                    raise DataError(f"{self.feed.index.describe(sample)}: {error}") from None
            raise

    def share(self, step: int, batch: int, seed: int, cut: Cut, division: Hashable) -> tuple[Array, Array, Array, int]:
        """See OrderedSamples."""
        epoch, number = divmod(step, sharding.steps_per_epoch(len(self), batch))
        if self._batches is None or not number or self._next != (step, batch, seed, division):
            if self._batches is not None:
                self._batches.close()
            shares = self.feed.shares(seed, epoch, self.window, number * batch, len(self), batch, cut, with_ids=True)
            self._batches = self._decoder.ahead(shares, seed, epoch, self._workers)
        self._next = ()
        decoded = next(self._batches)
        self._next = (step + 1, batch, seed, division)
        return *self._converted(decoded.values, decoded.ids), decoded.ids, decoded.total
