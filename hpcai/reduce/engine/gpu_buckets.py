"""The buckets of a group in a wire format on a GPU: one call codes all arrays where they lie."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from math import prod
from operator import attrgetter
from typing import Any

import numpy as np

from hpcai.comm.algorithms.compressed import CompressedCall
from hpcai.comm.communicator import Communicator
from hpcai.comm.gpu.wire_tables import TYPES, WireArray, WireMean
from hpcai.common.xp import Array
from hpcai.reduce.buckets.bucket import BucketReducer
from hpcai.reduce.engine import overlaps
from hpcai.reduce.engine.gradient_arrays import GradientSpec, copy_pairs
from hpcai.reduce.reducers import wire

F32 = np.dtype(np.float32)

ArrayPlaces = dict[int, tuple[int, int]]
"""For the index of each array of a bucket: its run, and its first element there."""

_is_contiguous = attrgetter("flags.c_contiguous")


class GpuBuckets:
    """Averages all arrays of a group. The host never learns whether they were finite.

    Args:
        reducers: of the buckets. They keep the residuals and count the steps.
        places: of each bucket. The other arrays are averaged exactly.

    Attributes:
        means: what a step after the warm-up calls, by whether the ranks have weights.
    """

    def __init__(
        self,
        comm: Communicator,
        specs: Sequence[GradientSpec],
        xp: Any,
        reducers: Sequence[BucketReducer],
        places: Sequence[ArrayPlaces],
        check_finite: bool,
    ):
        self._comm = comm
        self._xp = xp
        self._reducers = reducers
        # Codecs work in f32, so copies of other arrays lose nothing more.
        self._converted = {i for i, x in enumerate(specs) if not x.on_gpu or x.dtype not in TYPES}
        exact = [WireArray(prod(x.shape), x.dtype if x.dtype in TYPES else F32) for x in specs]
        arrays = exact.copy()
        calls: list[CompressedCall] = []
        self._residuals: list[Array | None] = []
        for reducer, of_bucket in zip(reducers, places, strict=True):
            (part,) = reducer.parts
            if part.call is not None and part.size >= reducer.smallest:
                for index, (run, start) in of_bucket.items():
                    arrays[index] = exact[index]._replace(bucket=len(calls), run=run, start=start)
                calls.append(part.call)
                self._residuals.append(part.residual)
        searches = check_finite and any(residual is not None for residual in self._residuals)
        self.means = _with_weighted(WireMean(tuple(calls), tuple(arrays), searches))
        # A warm-up goes bucket by bucket, since an exact mean needs room for all its arrays.
        unplaced = sorted(set(range(len(specs))).difference(*places))
        self._warmup = [
            (indices, _with_weighted(WireMean((), tuple(exact[index] for index in indices))))
            for indices in (*map(list, places), unplaced)
            if indices
        ]

    def mean(
        self,
        arrays: list[Array],
        factor: float | None = None,
        may_overlap: bool = False,
        is_finite: bool = True,
    ) -> None:
        """Replace the arrays by their means. Collective.

        Args:
            factor: this rank's weight over the mean weight, if the ranks have weights.
            is_finite: False if the hosts know that the residuals must stay as they are.
        """
        comm = self._comm
        plain = arrays
        if self._converted or may_overlap or not all(map(_is_contiguous, arrays)):
            plain, copied = self._with_copies(arrays)
        first = self._reducers[0]
        is_weighted = factor is not None
        key = wire.random_key(first.seed, first.steps, comm.rank)
        numbers = key, 1.0 if factor is None else factor
        if first.steps < first.warmup:
            for indices, means in self._warmup:
                members = [plain[index] for index in indices]
                comm.compressed_mean_on_gpu(means[is_weighted], members, *numbers)
        else:
            mean = self.means[is_weighted]
            if first.steps == first.warmup and comm.rank == 0:
                for bucket in mean.calls:
                    wire.warn_of_padding(comm.layout, bucket)
            residuals = self._residuals if is_finite else [None] * len(self._residuals)
            comm.compressed_mean_on_gpu(mean, [*plain, *residuals], *numbers)
        for reducer in self._reducers:
            reducer.steps += 1
        if plain is not arrays:
            copy_pairs(arrays, plain, copied)

    def _with_copies(self, arrays: list[Array]) -> tuple[list[Array], list[int]]:
        """Return arrays that the kernels can take, and the indices of those that are copies."""
        others = [index for index in range(len(arrays)) if index not in self._converted]
        copied = sorted({*self._converted, *overlaps.not_separate(arrays, others)})
        plain = arrays.copy()
        forms = self.means[False].arrays
        for index in copied:
            plain[index] = self._xp.empty(arrays[index].shape, forms[index].dtype)
        copy_pairs(plain, arrays, copied)
        return plain, copied


def _with_weighted(mean: WireMean) -> dict[bool, WireMean]:
    return {False: mean, True: replace(mean, is_weighted=True)}
