"""Arrays that are read only when they are used, so that an export holds one parameter at a time."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from math import prod
from typing import Any

import numpy as np

from hpcai.common.xp import Array


@dataclass(frozen=True)
class _LazyArray:
    shape: tuple[int, ...]
    dtype: np.dtype
    load: Callable[[], Array]

    @property
    def size(self) -> int:
        return prod(self.shape)

    @property
    def nbytes(self) -> int:
        return self.size * self.dtype.itemsize

    def __array__(self, dtype: Any = None, copy: Any = None) -> Array:
        return np.asarray(self.load(), self.dtype).reshape(self.shape)

    def __getitem__(self, index: Any) -> Any:
        return np.asarray(self)[index]


def lazy_array(shape: tuple[int, ...], dtype: Any, load: Callable[[], Array]) -> Any:
    """Return a stand-in for an array. Indexing and `np.asarray` call `load` each time.

    >>> np.asarray(lazy_array((2, 1), np.float32, lambda: np.arange(2))).tolist()
    [[0.0], [1.0]]
    """
    return _LazyArray(tuple(shape), np.dtype(dtype), load)


def converted(x: Array, shape: tuple[int, ...], dtype: Any) -> Any:
    """Return an array or a lazy one in another shape and dtype, without converting it yet."""
    return lazy_array(shape, dtype, lambda: np.asarray(x))
