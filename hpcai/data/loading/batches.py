"""Decodes and transforms stored rows into the batches that a program gets, on worker threads."""

from __future__ import annotations

import collections
import functools
import itertools
from collections.abc import Generator, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, NamedTuple

import numpy as np

from hpcai.common.xp import Array
from hpcai.data import transforms
from hpcai.data.loading import columns as columnar
from hpcai.data.loading import media
from hpcai.data.loading.columns import MEDIA, BrokenCell, Rows
from hpcai.data.loading.feed import Share
from hpcai.data.loading.index import Broken, SourceIndex
from hpcai.data.loading.reading import INTACT, num_rows, read_block
from hpcai.ops.threads import use_all_cpus

SAMPLE_RATE = "sample_rate"

MIN_AHEAD_BYTES = 16 << 20
"""Batches that are decoded ahead may take an eighth of a rank's memory, or these bytes."""

DECODED_AT_ONCE = 16
"""The number of images or sounds that a pass decodes at a time, to bound its memory."""

EXAMPLE_SAMPLES = 8
"""A rank with an empty first share decodes this many samples to learn the shapes and dtypes."""

EXAMPLE_BLOCKS = 32
"""The maximum number of blocks in which it looks for intact samples."""


class UserFunction(transforms.Transform):
    """A user's plain function as a transform. It gets an RNG, yet also applies in evaluation."""


class Decoded(NamedTuple):
    """This rank's share of a batch.

    Attributes:
        values: the samples, by column.
        ids, total: see Share.
        broken: the samples that were dropped from the share, by number.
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
        return self._finish(self._decode(share, seed, epoch))

    def in_parts(self, rows: Rows, ids: Array) -> Iterator[Decoded]:
        """Yield any number of rows as batches that fit into memory."""
        step = DECODED_AT_ONCE if self.media else len(ids)
        for start in range(0, len(ids), step):
            part = slice(start, start + step)
            share = Share({name: cells[part] for name, cells in rows.items()}, ids[part], total=0)
            yield self.decode(share, seed=0, epoch=0)

    def _decode(self, share: Share, seed: int, epoch: int) -> Decoded:
        """Return the intact samples of a share. Several threads may call this at once."""
        rows, ids, total = share
        broken: dict[int, Broken] = {}
        if INTACT.name in rows and not rows[INTACT.name].all():
            intact = np.flatnonzero(rows[INTACT.name])
            rows = columnar.take_rows(rows, intact)
            ids = ids[intact]
        values = {
            column.name: columnar.from_stored(column, rows[column.name])
            for column in self.index.columns
        }
        if self.media:
            values, broken = self._decode_media(values, ids)
            ids = ids[~np.isin(ids, [*broken])] if broken else ids
        if self.steps and len(ids):
            values = transforms.apply(self.steps, values, transforms.sample_seeds(seed, epoch, ids))
        return Decoded(values, ids, total, broken)

    def _finish(self, batch: Decoded) -> Decoded:
        """Raise the error for a broken sample, and give an empty share its shapes and dtypes.

        Call this in the order of the batches.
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
        """Return a few samples from storage, as a template for empty shares.

        Return None if the columns alone determine the shapes and dtypes, or no sample is intact.
        """
        index = self.index
        has_ragged = any(column.kind in ("list", "object") for column in index.columns)
        if not self.is_slow and not has_ragged:
            return None
        stride = 1 + len(index.rows) // EXAMPLE_BLOCKS
        for block in range(0, len(index.rows), stride):
            rows, _ = next(read_block(index, block))
            for start in range(0, num_rows(rows), EXAMPLE_SAMPLES):
                chosen = np.arange(start, min(start + EXAMPLE_SAMPLES, num_rows(rows)))
                share = Share(
                    columnar.take_rows(rows, chosen), index.starts[block] + chosen, total=0
                )
                example = self._decode(share, seed=0, epoch=0)
                if len(example.ids):
                    return example
        return None

    def _decode_media(self, values: Rows, ids: Array) -> tuple[dict[str, Array], dict[int, Broken]]:
        """Decode the images and sounds, and return the intact samples and the broken ones."""
        results = {}
        broken = {}
        for column in self.media:
            decode = functools.partial(
                _decode_cell, column.kind, self.index.format.options.image_mode
            )
            results[column.name] = [
                columnar.try_decode(decode, content) for content in values[column.name]
            ]
            for sample, result in zip(ids.tolist(), results[column.name], strict=True):
                if isinstance(result, BrokenCell):
                    place = self.index.describe(sample)
                    broken[sample] = Broken(place, result.reason, samples=1)
        if broken:
            intact = ~np.isin(ids, [*broken])
            values = {name: cells[intact] for name, cells in values.items()}
            values |= {
                name: columnar.as_column([*cells])
                for name, cells in values.items()
                if cells.dtype == object
            }
            results = {
                name: [*itertools.compress(cells, intact)] for name, cells in results.items()
            }
        sounds = [column.name for column in self.media if column.kind == "sound"]
        for name, pairs in results.items():
            values[name] = columnar.as_column([array for array, _ in pairs])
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
        # `block_limit` is half of a rank's memory, so this is an eighth.
        limit_bytes = max(MIN_AHEAD_BYTES, self.index.format.options.block_limit // 4)
        waiting = collections.deque[Share]()
        started = collections.deque[Future[Decoded]]()
        pool = ThreadPoolExecutor(workers, "hpcai-decode", use_all_cpus)
        try:
            while True:
                waiting.extend(itertools.islice(shares, workers + 1 - len(waiting) - len(started)))
                # A batch is in memory twice: as cells, and stacked.
                max_batches_ahead = (
                    limit_bytes // (2 * self._largest_bytes) if self._largest_bytes else 0
                )
                while waiting and len(started) <= max_batches_ahead:
                    started.append(pool.submit(self._decode, waiting.popleft(), seed, epoch))
                if not started:
                    return
                batch = self._finish(started.popleft().result())
                batch_bytes = sum(map(_bytes_of, batch.values.values()))
                self._largest_bytes = max(self._largest_bytes, batch_bytes)
                yield batch
        finally:
            pool.shutdown(wait=False, cancel_futures=True)


def _bytes_of(column: Any) -> int:
    """Estimate the bytes of a decoded column. A cell that is not an array counts as a pointer."""
    if isinstance(column, np.ndarray) and column.dtype != object:
        return column.nbytes
    return sum(getattr(cell, "nbytes", 8) for cell in column)


def _decode_cell(kind: str, image_mode: str | None, content: bytes | None) -> tuple[Any, int]:
    """Return a cell's array and its sample rate, which is 0 for an image and for a missing cell."""
    if content is None:
        return None, 0
    if kind == "image":
        return media.image(content, image_mode), 0
    return media.sound(content)
