"""Turns rows as the loader holds them into the batches that a program gets: decodes and transforms
them, ahead and on threads.
"""

from __future__ import annotations

import collections
import functools
import itertools
from collections.abc import Generator, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, NamedTuple

import numpy as np

from hpcai.core.xp import Array
from hpcai.data import transforms
from hpcai.data.loading import columns as forms
from hpcai.data.loading import media
from hpcai.data.loading.columns import MEDIA, BrokenCell, Rows
from hpcai.data.loading.feed import Share
from hpcai.data.loading.index import Broken, SourceIndex
from hpcai.data.loading.reading import INTACT, count_of, read_block

SAMPLE_RATE = "sample_rate"

MIN_AHEAD_BYTES = 16 << 20
"""Batches that are decoded ahead may take an eighth of a rank's memory, or these bytes."""

EXAMPLE_SAMPLES = 8
"""The samples from which a rank that has had none learns the form of a share."""

EXAMPLE_BLOCKS = 32
"""The most blocks in which it looks for intact ones."""


class OwnFunction(transforms.Transform):
    """A user's plain function as a transform. It gets random numbers, and is applied in tests too."""


class Decoded(NamedTuple):
    """This rank's share of a batch.

    ids, total: see Share; broken: the samples that the share lacks, by number.
    """

    values: dict[str, Array]
    ids: Array
    total: int
    broken: dict[int, Broken]


class Decoder:
    """Decodes the rows of an index, and applies transforms. No method calls MPI."""

    def __init__(self, index: SourceIndex, steps: Sequence[transforms.Transform]):
        self.index = index
        self.steps = steps
        self.media = [column for column in index.columns if column.kind in MEDIA]
        self.is_slow = bool(self.media or steps)
        """Whether the work is worth a thread. Only such work needs the samples' numbers."""
        self._empty: dict[str, Array] | None = None
        self._largest_bytes = 0

    def decode(self, share: Share, seed: int, epoch: int) -> Decoded:
        """Return a share as a batch.

        An empty one has the columns, shapes and dtypes of the first that had samples.

        Raises: DataError for a broken sample unless the options skip it, and as transforms do.
        """
        return self._finished(self._decode(share, seed, epoch))

    def _decode(self, share: Share, seed: int, epoch: int) -> Decoded:
        """Return the intact samples of a share. Several threads may call this at once."""
        rows, ids, total = share
        broken: dict[int, Broken] = {}
        if INTACT.name in rows and not rows[INTACT.name].all():
            intact = np.flatnonzero(rows[INTACT.name])
            rows = forms.taken(rows, intact)
            ids = ids[intact]
        values = {
            column.name: forms.cells_of(column, rows[column.name]) for column in self.index.columns
        }
        if self.media:
            values, broken = self._with_media(values, ids)
            ids = ids[~np.isin(ids, [*broken])] if broken else ids
        if self.steps and len(ids):
            values = transforms.apply(self.steps, values, transforms.sample_seeds(seed, epoch, ids))
        return Decoded(values, ids, total, broken)

    def _finished(self, batch: Decoded) -> Decoded:
        """Raise the error for a broken sample, and give an empty share its form.

        Batches come here in their order.
        """
        if batch.broken and not self.index.format.options.skip_broken:
            raise next(iter(batch.broken.values())).error()
        if self._empty is None:
            example = batch if len(batch.ids) else self._example() or batch
            self._empty = {
                name: np.asarray(cells)[:0].copy() for name, cells in example.values.items()
            }
        return batch if len(batch.ids) else batch._replace(values=dict(self._empty))

    def _example(self) -> Decoded | None:
        """Return a few samples from storage; None if the columns alone tell the form of a share, or
        none is intact.
        """
        index = self.index
        if not self.is_slow and all(
            column.kind not in ("list", "object") for column in index.columns
        ):
            return None
        for block in range(0, len(index.rows), 1 + len(index.rows) // EXAMPLE_BLOCKS):
            rows, _ = next(read_block(index, block))
            for start in range(0, count_of(rows), EXAMPLE_SAMPLES):
                chosen = np.arange(start, min(start + EXAMPLE_SAMPLES, count_of(rows)))
                example = self._decode(
                    Share(forms.taken(rows, chosen), index.starts[block] + chosen, 0), 0, 0
                )
                if len(example.ids):
                    return example
        return None

    def _with_media(self, values: Rows, ids: Array) -> tuple[dict[str, Array], dict[int, Broken]]:
        """Return the batch with its images and sounds decoded, and without the samples that are
        broken.
        """
        results = {}
        broken = {}
        for column in self.media:
            decode = functools.partial(_decoded, column.kind, self.index.format.options.image_mode)
            results[column.name] = [
                forms.decoded(decode, content) for content in values[column.name]
            ]
            for sample, result in zip(ids.tolist(), results[column.name], strict=True):
                if isinstance(result, BrokenCell):
                    broken[sample] = Broken(self.index.describe(sample), result.reason, 1)
        if broken:
            intact = ~np.isin(ids, [*broken])
            values = {name: cells[intact] for name, cells in values.items()}
            values |= {
                name: forms.as_column([*cells])
                for name, cells in values.items()
                if cells.dtype == object
            }
            results = {
                name: [*itertools.compress(cells, intact)] for name, cells in results.items()
            }
        sounds = [column.name for column in self.media if column.kind == "sound"]
        for name, pairs in results.items():
            values[name] = forms.as_column([array for array, _ in pairs])
            if name in sounds:
                rate_column = SAMPLE_RATE if name == sounds[0] else f"{name}_{SAMPLE_RATE}"
                values[rate_column] = np.array([rate for _, rate in pairs], np.int64)
        return values, broken

    def ahead(
        self, shares: Iterator[Share], seed: int, epoch: int, workers: int
    ) -> Generator[Decoded]:
        """Yield the batches of these shares. Each worker decodes one ahead, if memory allows.

        Only this thread advances `shares`, and equally far on all ranks.
        """
        if not workers or not self.is_slow:
            yield from (self.decode(share, seed, epoch) for share in shares)
            return
        limit = max(MIN_AHEAD_BYTES, self.index.format.options.block_limit // 4)
        waiting = collections.deque[Share]()
        started = collections.deque[Future[Decoded]]()
        pool = ThreadPoolExecutor(workers, "hpcai-decode")
        try:
            while True:
                waiting.extend(itertools.islice(shares, workers + 1 - len(waiting) - len(started)))
                # as cells, and stacked
                allowed = limit // (2 * self._largest_bytes) if self._largest_bytes else 0
                while waiting and len(started) <= allowed:
                    started.append(pool.submit(self._decode, waiting.popleft(), seed, epoch))
                if not started:
                    return
                batch = self._finished(started.popleft().result())
                self._largest_bytes = max(
                    self._largest_bytes, sum(map(_bytes_of, batch.values.values()))
                )
                yield batch
        finally:
            pool.shutdown(wait=False, cancel_futures=True)


def _bytes_of(column: Any) -> int:
    if isinstance(column, np.ndarray) and column.dtype != object:
        return column.nbytes
    return sum(getattr(cell, "nbytes", 8) for cell in column)


def _decoded(kind: str, image_mode: str | None, content: bytes | None) -> tuple[Any, int]:
    """Return a cell's array and its sample rate, which is 0 for an image and for a missing cell."""
    if content is None:
        return None, 0
    return (media.image(content, image_mode), 0) if kind == "image" else media.sound(content)
