"""The samples of files as a source for training."""

from __future__ import annotations

import functools
from collections.abc import Callable, Generator, Sequence
from typing import Any, TypeVar

import numpy as np

from hpcai.comm import Communicator, WorkGroup, votes
from hpcai.common import log
from hpcai.common.xp import Array
from hpcai.data import sharding
from hpcai.data.loading import columns as columnar
from hpcai.data.loading import order
from hpcai.data.loading.batches import Decoded, Decoder, UserFunction
from hpcai.data.loading.feed import Feed, Share, ShareBounds
from hpcai.data.loading.index import SourceIndex
from hpcai.data.loading.store import release_freed_memory
from hpcai.data.source import BatchDivision, SampleSource, take_samples
from hpcai.data.transforms import Transform
from hpcai.errors import DataError

T = TypeVar("T")

Convert = Callable[[dict[str, Array]], tuple[Array, Array]]


class FileSource(SampleSource):
    """The samples of a feed. Only `share` applies the transforms that are for training.

    Attributes:
        steps: all transforms.
        window: about the number of samples that are shuffled together; 0 for none.
        plain: decodes samples without the transforms that are for training only.
        convert: returns x and the targets for samples by column.
        gives_integers: whether x are integers, which a model gets as they are.
    """

    in_files = True
    gives_integers = False
    convert: Convert

    def __init__(
        self, feed: Feed, steps: Sequence[Transform] = (), workers: int = 2, window: int = 0
    ):
        self.feed = feed
        self.steps = steps
        self.window = window
        eval_steps = [step for step in steps if isinstance(step, UserFunction) or not step.random]
        self.plain = Decoder(feed.index, eval_steps)
        self._decoder = Decoder(feed.index, steps)
        self._workers = workers
        self._may_cache = feed.caches
        self._is_asynchronous = False
        self._batches: Generator[Decoded] | None = None
        self._next: tuple[int, int, BatchDivision] | None = None
        self._order: _EpochOrder | None = None

    def __getstate__(self) -> dict[str, Any]:
        """Return the state without ranks and samples.

        The copy reads from storage until it is bound.
        """
        return vars(self) | {
            "feed": (self.feed.index, self.feed.memory, self.feed.lent),
            "_batches": None,
            "_order": None,
        }

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state)
        index, memory, lent = state["feed"]
        self.feed = Feed(index, WorkGroup(), memory, False, lent)

    def __len__(self) -> int:
        return self.feed.index.samples

    @property
    def grid(self) -> dict[str, Any]:
        """The coordinates of each variable's cells, if the files name their dims."""
        return getattr(self.feed.index.shards[0].layout, "grid", {})

    def values(self, index: Array) -> dict[str, Array]:
        """Return these samples by column."""
        share = Share(self.feed.peek(index), index, len(index))
        return self.plain.decode(share, seed=0, epoch=0).values

    def take(self, index: Array) -> tuple[Array, Array]:
        """See Samples."""
        ids = np.asarray(index, np.int64)
        return self.encoded(self.convert, self.values(ids), ids)

    def read(self, index: Array, buffer: Array, phase: int = 0) -> tuple[Array, Array]:
        """See SampleSource."""
        return take_samples(self, index, buffer.dtype)

    def encoded(
        self, encode: Callable[[dict[str, Array]], T], values: dict[str, Array], ids: Array
    ) -> T:
        """Return encode(values) for the samples `ids`.

        Raises: DataError, which names the first sample that does not fit.
        """
        try:
            return encode(values)
        except DataError:
            # Encode the samples one by one, to find the one at fault.
            for row, sample in enumerate(ids.tolist()):
                cells = {name: column[row : row + 1] for name, column in values.items()}
                try:
                    for name, cell in cells.items():
                        if cell.dtype == object:
                            cells[name] = columnar.as_column([*cell])
                    encode(cells)
                except DataError as error:
                    raise DataError(f"{self.feed.index.describe(sample)}: {error}") from None
            raise  # no single sample fails, so the batch's error stands

    def share(
        self, step: int, division: BatchDivision, part: int, buffer: Array
    ) -> tuple[Array, Array, Array, int]:
        """See SampleSource."""
        fetch = self._fetch_alone if self._is_asynchronous else self._fetch_together
        epoch, step_in_epoch = divmod(step, sharding.steps_per_epoch(len(self), division.batch))
        start = step_in_epoch * division.batch
        decoded = fetch(epoch, start, division, functools.partial(division.bounds, part))
        x, target = self.encoded(self.convert, decoded.values, decoded.ids)
        if x.dtype.kind == "f":
            x = x.astype(buffer.dtype, copy=False)
        return x, target, decoded.ids, decoded.total

    def _fetch_together(
        self, epoch: int, start: int, division: BatchDivision, share_bounds: ShareBounds
    ) -> Decoded:
        """Return the batch at `start`, reading ahead while steps are consecutive."""
        if self._batches is None or self._next != (epoch, start, division):
            self._close()
            shares = self.feed.shares(
                division.seed,
                epoch,
                self.window,
                start,
                len(self),
                division.batch,
                share_bounds,
                with_ids=True,
            )
            self._batches = self._decoder.ahead(shares, division.seed, epoch, self._workers)
        self._next = None  # an error ends the generator
        decoded = next(self._batches)
        self._next = (epoch, start + division.batch, division)
        if start + division.batch >= len(self) and not self.feed.caches:
            self._close()  # the evaluation needs the last window's memory
            release_freed_memory()
        return decoded

    def _fetch_alone(
        self, epoch: int, start: int, division: BatchDivision, share_bounds: ShareBounds
    ) -> Decoded:
        """Return the batch at `start` without other ranks, for an asynchronous strategy."""
        if self._order is None or (self._order.seed, self._order.epoch) != (division.seed, epoch):
            self._order = _EpochOrder(self.feed.index, division.seed, epoch, self.window)
        total = min(division.batch, len(self) - start)
        ids = self._order.ids(start + np.arange(*share_bounds(total)))
        share = Share(self.feed.peek(ids, keep=True), ids, total)
        return self._decoder.decode(share, division.seed, epoch)

    def pending_bytes(self) -> int:
        """See SampleSource."""
        if self.feed.is_loaded or not self.feed.caches:
            return 0
        return self.feed.index.size // self.feed.ranks.size

    def release(self) -> None:
        """Free the samples now, which cycles of references would keep. All ranks must call it."""
        self._close()
        self.feed.release()

    def _close(self) -> None:
        if self._batches is not None:
            self._batches.close()
        self._batches = None

    def bind(self, comm: Communicator, asynchronous: bool = False) -> None:
        """See SampleSource.

        Asynchronous ranks serve no other node, so each node caches all samples if it can.
        """
        self._close()
        self._is_asynchronous = asynchronous
        readers = comm.split_by_node() if asynchronous and len(comm.layout.nodes) > 1 else comm
        if self.feed.ranks.comm is not readers:
            self.feed.release()
            self.feed = Feed(
                self.feed.index,
                WorkGroup(readers),
                self.feed.memory,
                self._may_cache,
                self.feed.lent,
            )
        if not asynchronous:
            return
        store = self.feed.cache() if readers is comm else comm.on_all(self.feed.cache)
        is_cached = votes.all_true(comm, store is not None and store.is_shared)
        if not is_cached and comm.rank == 0:
            log.warn(
                f"{self.feed.index.name} is not cached on each node, so with an asynchronous "
                "strategy each rank reads most of it in every epoch; allow more memory, or take a "
                "synchronous strategy"
            )


class _EpochOrder:
    """The order that `Feed.shares` gives an epoch, for any positions."""

    def __init__(self, index: SourceIndex, seed: int, epoch: int, window: int):
        self.seed = seed
        self.epoch = epoch
        windows = order.windows(index.rows, index.sizes, seed, epoch, window, index.size + 1)
        self._stops = np.array([part.stop for part in windows])

        @functools.lru_cache(maxsize=2)
        def lookup(number: int) -> Callable[[Array], Array]:
            """Return a function that maps the positions within a window to sample numbers."""
            window = windows[number]
            permute = order.permutation(window.stop - window.start, seed, window.stream)
            to_index_ids = order.numbering(index.starts, window.blocks)
            return lambda positions: to_index_ids(permute(positions - window.start))

        self._lookup = lookup

    def ids(self, positions: Array) -> Array:
        """Return the samples at these positions."""
        ids = np.empty_like(positions)
        windows = np.searchsorted(self._stops, positions, "right")
        for window in np.unique(windows).tolist():
            inside = windows == window
            ids[inside] = self._lookup(window)(positions[inside])
        return ids
