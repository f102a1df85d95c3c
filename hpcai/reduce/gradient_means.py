"""The exact and the compressed mean of many arrays over all ranks.

Both pack the arrays into flat buffers that they keep.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import isfinite, prod
from typing import Any, NamedTuple

import numpy as np

from hpcai.comm import votes
from hpcai.comm.communicator import Communicator
from hpcai.core import arena, log
from hpcai.core.xp import Array, accumulation_dtype, namespace, to_library
from hpcai.errors import UsageError
from hpcai.reduce.compression import BucketCompression, bucket_reducers
from hpcai.reduce.gradient_arrays import GradientSpec, assign
from hpcai.reduce.reproducible import largest_magnitude

MAX_PACKED_ELEMENTS = 1 << 16
"""A longer array gets its own all-reduce, in place, where two copies would cost more than a call.

It is an estimate.
"""


class MeanVotes(NamedTuple):
    """What the ranks tell each other in each call, as numbers that an all-reduce averages.

    Attributes:
        refused: whether this rank's arguments are invalid.
        weighted: whether this rank gave a weight.
        unweighted: whether it gave none.
        weight: that weight.
        nonfinite: whether a gradient of this rank has a NaN or an infinity.
    """

    refused: float
    weighted: float
    unweighted: float
    weight: float
    nonfinite: float = 0.0

    @classmethod
    def of_rank(cls, problem: str, weight: float | None, nonfinite: bool = False) -> MeanVotes:
        """Return this rank's votes."""
        return cls(
            refused=bool(problem),
            weighted=weight is not None,
            unweighted=weight is None,
            weight=weight or 0.0,
            nonfinite=nonfinite,
        )

    def require_agreement(self, comm: Communicator, problem: str) -> None:
        """Raise UsageError on all ranks if these averaged votes show a mistake on any rank.

        `problem` is this rank's own error message, or empty. Collective if any rank has one.
        """
        if self.refused:
            raise_first_problem(comm, problem)
        if self.weighted and self.unweighted:
            raise UsageError(
                "weight: expected one on all ranks or on none, got one on some; a rank without "
                "samples gives 0"
            )
        if self.weighted and not self.weight:
            raise UsageError(
                "weight: expected one above 0 on some rank, got 0 on all; skip a step without "
                "samples"
            )


VOTE_COUNT = len(MeanVotes._fields)


def raise_first_problem(comm: Communicator, problem: str) -> None:
    """Raise the lowest rank's problem on all ranks, if any rank has one. Collective."""
    message = f"rank {comm.rank}: {problem}" if problem else ""
    first_message = votes.first(comm, message)
    if first_message:
        raise UsageError(first_message)


def flat_layout(specs: Sequence[GradientSpec]) -> arena.Layout:
    """Return the layout of the flat gradient, to which saved residuals refer."""
    return arena.layout({spec.name: spec.shape for spec in specs})


class ExactMean:
    """Averages without compression.

    Short arrays and the votes share one all-reduce for f64, and one for the other types.

    Attributes:
        slots: for each leaf, its place in a buffer; None for a long array.
    """

    def __init__(self, comm: Communicator, specs: Sequence[GradientSpec], xp: Any):
        """Allocate the buffers. Collective."""
        self._comm = comm
        self._long = [
            index for index, spec in enumerate(specs) if prod(spec.shape) > MAX_PACKED_ELEMENTS
        ]
        self._buffers: list[Array] = []
        self.slots: list[Any] = [None] * len(specs)
        for dtype in sorted({accumulation_dtype(spec.dtype) for spec in specs}):
            self._add_buffer(specs, dtype, xp)

    def _add_buffer(self, specs: Sequence[GradientSpec], dtype: np.dtype, xp: Any) -> None:
        """Allocate one symmetric buffer for the small arrays of this dtype, and the votes."""
        size_by_index = {}
        for index, spec in enumerate(specs):
            size = prod(spec.shape)
            if accumulation_dtype(spec.dtype) == dtype and size <= MAX_PACKED_ELEMENTS:
                size_by_index[index] = size
        buffer = self._comm.symmetric_empty(sum(size_by_index.values()) + VOTE_COUNT, dtype, xp)
        buffer[:] = 0
        start = 0
        for index, size in size_by_index.items():
            self.slots[index] = buffer[start : start + size].reshape(specs[index].shape)
            start += size
        self._buffers.append(buffer)

    def reduce(self, arrays: list[Array], weight: float | None, problem: str) -> None:
        """Replace the slots and the long arrays by their means. Collective.

        Args:
            arrays: all leaves; only the long ones, which have no slot, are used.
            weight: this rank's weight in the mean, or None.
            problem: why this rank's arguments are invalid; empty if they are valid.
        Raises: UsageError, on all ranks if any has a problem, before any array changes.
        """
        local_votes = MeanVotes.of_rank(problem, weight)
        mean_weight = 0.0
        # f64 comes last, so the long arrays get the most precise weight
        for buffer in self._buffers:
            values = buffer[:-VOTE_COUNT]
            if weight is not None:
                _scale(values, weight)
            assign(buffer[-VOTE_COUNT:], np.array(local_votes, buffer.dtype))
            self._comm.allreduce(buffer, "mean")
            mean_votes = MeanVotes(*buffer[-VOTE_COUNT:].tolist())
            mean_votes.require_agreement(self._comm, problem)
            mean_weight = mean_votes.weight
            if weight is not None:
                values /= mean_weight
        for index in self._long:
            factor = None if weight is None else weight / mean_weight
            self._reduce_long(arrays[index], factor)

    def _reduce_long(self, array: Array, factor: float | None) -> None:
        """Replace a long array by the mean of factor * array, in an all-reduce of its own.

        `factor` is this rank's weight over the mean weight; None without weights.
        """
        xp = namespace(array)
        dtype = array.dtype if factor is None else accumulation_dtype(array.dtype)
        work = xp.ascontiguousarray(array, dtype)
        if xp is np and not work.flags.aligned:
            work = work.copy()
        if factor is not None:
            _scale(work, factor)
        self._comm.allreduce(work, "mean")
        if work is not array:
            array[...] = work


class CompressedMean:
    """Averages one flat f32 gradient, bucket by bucket, with the reducers that `hpcai.train` uses.

    Attributes:
        slots: for each leaf, its place in the flat gradient.
        buckets: the slices of the flat gradient.
        reducers: one for each bucket.
    """

    def __init__(
        self,
        comm: Communicator,
        specs: Sequence[GradientSpec],
        xp: Any,
        compression: BucketCompression,
        bucket_bytes: int,
    ):
        """Allocate the flat gradient and the residuals. Collective."""
        layout = flat_layout(specs)
        self._comm = comm
        self.flat = comm.symmetric_empty(layout.size, np.float32, xp)
        self.flat[:] = 0
        self.slots: list[Any] = list(arena.views(self.flat, layout).values())
        self.buckets = arena.buckets(layout, self.flat.itemsize, bucket_bytes)
        self.reducers = bucket_reducers(compression, layout, self.buckets, comm.size)
        for bucket, reducer in zip(self.buckets, self.reducers, strict=True):
            reducer.init(self.flat[bucket])
        gaps = [index for gap in arena.gaps(layout) for index in range(gap.start, gap.stop)]
        self._gaps = to_library(np.array(gaps, np.int64), xp)
        self._has_warned = False

    def weigh(self, weight: float | None, problem: str) -> bool:
        """Scale the slots so that their plain mean is the weighted mean. Collective.

        Args:
            weight: this rank's weight in the mean, or None.
            problem: why this rank's arguments are invalid; empty if they are valid.
        Returns: whether the gradients of all ranks are finite.
        Raises: UsageError, on all ranks.
        """
        self.flat[self._gaps] = 0  # decoding may have written to the padding between slots
        nonfinite = weight != 0 and not _is_finite(self.flat)
        local_votes = np.array(MeanVotes.of_rank(problem, weight, nonfinite), np.float64)
        mean_votes = MeanVotes(*self._comm.allreduce(local_votes, "mean").tolist())
        mean_votes.require_agreement(self._comm, problem)
        if weight is not None:
            _scale(self.flat, weight / mean_votes.weight)
        return not mean_votes.nonfinite

    def reduce_exactly(self) -> None:
        """Replace the slots by their exact means, without changing the residuals. Collective."""
        self._comm.allreduce(self.flat, "mean")

    def reduce(self) -> None:
        """Replace the slots, which are finite, by their compressed means. Collective."""
        for bucket, reducer in zip(self.buckets, self.reducers, strict=True):
            values = self.flat[bucket]
            reducer.reduce(values, self._comm)
            if not _is_finite(values):  # the same on all ranks
                reducer.init(values)  # drops the residuals, which may have overflowed too
                self._warn_of_overflow(reducer.parts[0].reducer.name)

    def _warn_of_overflow(self, name: str) -> None:
        if self._comm.rank == 0 and not self._has_warned:
            log.warn(
                f"finite gradients overflowed in {name}, so a bucket's residuals were dropped; "
                "scale the gradients down"
            )
        self._has_warned = True


def _scale(x: Array, factor: float) -> None:
    """Multiply x by `factor` in place. A factor of 0 also clears NaN: that rank has no samples."""
    if factor == 0:
        x[...] = 0
    elif factor != 1:
        x *= factor


def _is_finite(x: Array) -> bool:
    return isfinite(largest_magnitude(x))
