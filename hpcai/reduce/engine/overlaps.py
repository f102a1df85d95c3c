"""Finds gradients that share memory, as those of tied weights do.

That is fine if they do so on all ranks. Otherwise two means would differ where a rank has room for
only one.
"""

from __future__ import annotations

import functools
from operator import attrgetter
from types import SimpleNamespace
from typing import NamedTuple

import numpy as np

from hpcai.common.xp import Array
from hpcai.ops import native
from hpcai.ops.gpu.memory import address, extent


class _Footprint(NamedTuple):
    """Where the elements of an array lie, in bytes."""

    start: int
    shape: tuple[int, ...]
    strides: tuple[int, ...]
    itemsize: int

    def template(self) -> Array:
        """Return an array for `np.shares_memory`, whose elements must never be read."""
        data = ((1 << 40) + self.start, True)  # numpy takes no null pointer
        fields = {"shape": self.shape, "strides": self.strides, "typestr": f"V{self.itemsize}"}
        return np.asarray(SimpleNamespace(__array_interface__={"data": data, **fields}))


class OverlapFinder:
    """Examines named arrays step after step. Their shapes and dtypes must stay the same."""

    def __init__(self, names: list[str], on_gpu: bool):
        self._names = names
        self._on_gpu = on_gpu
        self._starts: list[int] = []
        self._strides: list[tuple[int, ...]] = []
        self._found: dict[str, str] = {}

    def find(self, arrays: list[Array]) -> dict[str, str]:
        """Return "a and b" -> how they overlap, for each pair of arrays that share memory."""
        if not self._on_gpu and len({id(x) for x in arrays if x.base is None}) == len(arrays):
            return {}  # each owns its memory
        if self._on_gpu:
            starts = [address(x) if isinstance(x, np.ndarray) else x.data.ptr for x in arrays]
        else:
            starts = list(map(native.address, arrays))
        strides = [x.strides for x in arrays]
        if strides != self._strides:
            self._extents = np.array([extent(x) for x in arrays]).T
        elif starts == self._starts:
            return self._found
        self._starts = starts
        self._strides = strides
        self._found = {}
        for cluster in _clusters(*(self._extents + starts)):
            origin = starts[cluster[0]]  # so that the cache also serves arrays that have moved
            footprints = tuple(
                _Footprint(starts[i] - origin, arrays[i].shape, strides[i], arrays[i].itemsize)
                for i in cluster
            )
            self._found |= _overlaps(tuple(self._names[i] for i in cluster), footprints)
        return self._found


def not_separate(arrays: list[Array], indices: list[int]) -> list[int]:
    """Return the indices of arrays that are not aligned and in C order, or overlap an earlier one.

    Tied weights overlap. All are on the host, or all on a GPU.
    """
    is_on_host = bool(indices) and isinstance(arrays[indices[0]], np.ndarray)
    address_of = native.address if is_on_host else attrgetter("data.ptr")
    found = []
    end = 0
    for start, index in sorted([(address_of(arrays[index]), index) for index in indices]):
        array = arrays[index]
        if start >= end and start % array.itemsize == 0 and array.flags.c_contiguous:
            end = start + array.nbytes
        else:
            found.append(index)
    return found


def byte_range(x: Array) -> tuple[int, int]:
    """Return the address of an array's first byte, and the one after its last."""
    start = native.address(x) if type(x) is np.ndarray else address(x)
    below, above = (0, x.nbytes) if x.flags.c_contiguous else extent(x)
    return start + below, start + above


def shares_memory(*pair: Array) -> bool:
    """Return whether two arrays of numpy or cupy have a byte in common."""
    a, b = (_Footprint(address(x), x.shape, x.strides, x.itemsize).template() for x in pair)
    return bool(np.shares_memory(a, b))


def _clusters(starts: Array, stops: Array) -> list[list[int]]:
    """Return the indices of each set of two or more ranges that intersect."""
    order = starts.argsort()
    is_apart = starts[order[1:]] >= np.maximum.accumulate(stops[order[:-1]])
    if is_apart.all():
        return []
    bounds = np.flatnonzero(np.concatenate([[True], is_apart, [True]]))
    are_several = np.flatnonzero(np.diff(bounds) > 1)
    return [sorted(order[bounds[i] : bounds[i + 1]].tolist()) for i in are_several]


@functools.lru_cache(maxsize=1024)
def _overlaps(names: tuple[str, ...], footprints: tuple[_Footprint, ...]) -> dict[str, str]:
    """As `OverlapFinder.find`. Arrays that interleave, as columns do, share nothing."""
    templates = [footprint.template() for footprint in footprints]
    found = {}
    for i, a in enumerate(footprints):
        for j, b in enumerate(footprints[i + 1 :], i + 1):
            if np.shares_memory(templates[i], templates[j]):
                views = f"views {b.start - a.start} bytes apart, strides {a.strides}, {b.strides}"
                found[f"{names[i]} and {names[j]}"] = "the same array" if a == b else views
    return found
