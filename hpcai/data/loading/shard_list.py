"""The shards of a source in flat arrays, which the ranks of a node can share."""

from __future__ import annotations

import functools
import pickle
from collections.abc import Iterable, Iterator
from typing import Any

import numpy as np

from hpcai.common.xp import Array
from hpcai.data.loading.columns import FileColumn
from hpcai.data.loading.formats.format import FileShard

UNPACKED_KEPT = 16
"""The number of shards that a rank keeps as objects."""

Variants = list[tuple[FileColumn, ...]]


class ShardList:
    """A list of shards that holds each as a pickle.

    Args:
        variants: the distinct tuples of columns that the shards have.
        content: the pickles, u8.
        offsets: where each pickle starts, followed by the end of the last.
    """

    def __init__(self, variants: Variants, content: Array, offsets: Array):
        self._parts = variants, content, offsets
        self._length = len(offsets) - 1
        self._unpack = functools.lru_cache(UNPACKED_KEPT)(functools.partial(_unpack, *self._parts))

    @classmethod
    def of(cls, shards: Iterable[FileShard]) -> ShardList:
        """Return the list of these shards."""
        variants: dict[tuple[FileColumn, ...], int] = {}
        content = bytearray()
        offsets = [0]
        for shard in shards:
            variant = variants.setdefault(shard.columns, len(variants))
            content += pickle.dumps((variant, shard._replace(columns=())), 5)
            offsets.append(len(content))
        return cls(list(variants), np.frombuffer(content, np.uint8), np.array(offsets, np.int64))

    def __reduce__(self) -> tuple[Any, ...]:
        return ShardList, self._parts

    def __len__(self) -> int:
        return self._length

    def __getitem__(self, number: int) -> FileShard:
        return self._unpack(int(number))

    def __iter__(self) -> Iterator[FileShard]:
        return map(self._unpack, range(self._length))


def _unpack(variants: Variants, content: Array, offsets: Array, number: int) -> FileShard:
    """Return a shard from its pickle, with its columns restored. See ShardList."""
    shard: FileShard
    # `of` made these bytes, not a file
    variant, shard = pickle.loads(content[offsets[number] : offsets[number + 1]].data)
    return shard._replace(columns=variants[variant])
