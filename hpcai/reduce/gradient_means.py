"""The exact and the compressed mean of many arrays over all ranks.

Both pack the short arrays into flat buffers that they keep.
"""

from __future__ import annotations

import os
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import chain
from math import inf, isfinite, prod
from typing import Any, NamedTuple

import numpy as np

from hpcai.comm import votes
from hpcai.comm.algorithms.compressed import EXACT, CompressedCall, Run
from hpcai.comm.communicator import Communicator
from hpcai.comm.levels import has_two_levels
from hpcai.core import arena, log
from hpcai.core.integers import round_up
from hpcai.core.xp import Array, accumulation_dtype, namespace, to_library
from hpcai.errors import UsageError
from hpcai.ops import native
from hpcai.ops.gpu.memory import address
from hpcai.reduce.compression import BucketCompression, bucket_reducers
from hpcai.reduce.gradient_arrays import GradientSpec, assign
from hpcai.reduce.reproducible import largest_magnitude, largest_on_gpu

F32 = np.dtype(np.float32)

MAX_PACKED_ELEMENTS = 1 << 16
"""A longer array gets its own all-reduce, in place, where two copies would cost more than a call.

It is an estimate.
"""

MAX_PACKED_FOR_WIRE = 1 << 13
"""The same for a wire format, where an array costs no call unless a node must sum it."""

MAX_CODED = 1e30
"""Sums of smaller magnitudes cannot overflow in a wire format."""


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

    Short arrays and the votes share one all-reduce for f64, and one for the other types. Between
    nodes, the long f32 arrays of a CPU share another, where they lie.

    Attributes:
        slots: for each leaf, its place in a buffer; None for a long array.
    """

    def __init__(self, comm: Communicator, specs: Sequence[GradientSpec], xp: Any):
        """Allocate the buffers. Collective."""
        self._comm = comm
        self._long = [
            index for index, spec in enumerate(specs) if prod(spec.shape) > MAX_PACKED_ELEMENTS
        ]
        self._joined: list[int] = []
        if xp is np and _takes_schedules(comm):
            self._joined = [index for index in self._long if specs[index].dtype == F32]
            self._long = [index for index in self._long if specs[index].dtype != F32]
        runs = tuple(((0, prod(specs[index].shape)),) for index in self._joined)
        self._call = CompressedCall(EXACT, runs)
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
        factor = None if weight is None else weight / mean_weight
        for index in self._long:
            self._reduce_long(arrays[index], factor)
        if self._joined:
            with _separate(arrays, self._joined) as separate:
                runs = [np.asarray(separate[index]) for index in self._joined]
                if factor is not None:
                    for run in runs:
                        _scale(run, factor)
                self._comm.compressed_mean(self._call, runs, None)

    def _reduce_long(self, array: Array, factor: float | None) -> None:
        """Replace a long array by the mean of factor * array, in an all-reduce of its own.

        `factor` is this rank's weight over the mean weight; None without weights.
        """
        work = _plain(array, array.dtype if factor is None else accumulation_dtype(array.dtype))
        if factor is not None:
            _scale(work, factor)
        self._comm.allreduce(work, "mean")
        if work is not array:
            array[...] = work


def _takes_schedules(comm: Communicator) -> bool:
    """Return whether every long all-reduce is a schedule between nodes that "auto" chooses."""
    if len(comm.layout.nodes) == 1 or os.environ.get("HPCAI_ALGORITHM"):
        return False
    return not comm.selection().constants.library_byte_s


class _BucketArrays(NamedTuple):
    """Where the arrays of a bucket lie.

    Attributes:
        packed: its slice of the buffer.
        long: the indices of the leaves that stay where they are.
        runs: the positions and lengths of the packed arrays and then of each long one.
    """

    packed: slice
    long: list[int]
    runs: tuple[Run, ...]


class CompressedMean:
    """Averages bucket by bucket in f32, with the reducers that `hpcai.train` uses.

    A wire format codes long arrays where they lie. All other arrays are packed.

    Attributes:
        slots: for each leaf, its place in the buffer; None for a long array.
        size, buckets: the length and the slices of the flat gradient, to which residuals refer.
        reducers: one for each bucket.
        carried: a flat gradient in host memory, which the next compressed mean includes.
    """

    def __init__(
        self,
        comm: Communicator,
        specs: Sequence[GradientSpec],
        xp: Any,
        compression: BucketCompression,
        bucket_bytes: int,
    ):
        """Allocate the buffer and the residuals. Collective."""
        layout = flat_layout(specs)
        self._comm = comm
        self._xp = xp
        self._has_warned = False
        self.size = layout.size
        self.carried: Array | None = None
        self.buckets = arena.buckets(layout, F32.itemsize, bucket_bytes)
        self.reducers = bucket_reducers(compression, layout, self.buckets, comm.size)
        self._is_wire = any(reducer.parts[0].call for reducer in self.reducers)

        longest = MAX_PACKED_ELEMENTS if has_two_levels(comm.layout) else MAX_PACKED_FOR_WIRE
        on_gpu = xp is not np
        packed = flat_layout(
            [
                spec
                for spec in specs
                if not self._is_wire or prod(spec.shape) <= longest or spec.on_gpu != on_gpu
            ]
        )
        self._buffer = comm.symmetric_empty(packed.size, F32, xp)
        self._buffer[:] = 0
        views = arena.views(self._buffer, packed)
        self.slots: list[Any] = [views.get(spec.name) for spec in specs]
        self._long = [index for index, slot in enumerate(self.slots) if slot is None]
        gaps = [index for gap in arena.gaps(packed) for index in range(gap.start, gap.stop)]
        self._gaps = to_library(np.array(gaps, np.int64), xp)

        self._contents = list(self._locate_buckets(layout))
        for reducer, content in zip(self.reducers, self._contents, strict=True):
            (part,) = reducer.parts
            if part.call is None:
                reducer.init(self._buffer[content.packed])
            else:
                part.call = CompressedCall(part.call.form, content.runs)
                reducer.init(xp.broadcast_to(xp.empty(1, F32), (part.where.stop,)))

    def _locate_buckets(self, layout: arena.Layout) -> Iterator[_BucketArrays]:
        """Yield where the arrays of each bucket lie, from the last to the first."""
        starts = [slot.start for slot in layout.slots]
        stop = self._buffer.size
        for bucket in self.buckets:
            packed = []
            long = {}
            for index in range(bisect_left(starts, bucket.start), bisect_left(starts, bucket.stop)):
                position = starts[index] - bucket.start
                length = layout.slots[index].stop - starts[index]
                if self.slots[index] is None:
                    long[index] = ((position, length),)
                else:
                    packed.append((position, round_up(length, arena.ALIGN)))
            start = stop - sum(length for _, length in packed)
            yield _BucketArrays(slice(start, stop), list(long), (tuple(packed), *long.values()))
            stop = start

    def vote(self, arrays: list[Array], weight: float | None, problem: str) -> tuple[float, bool]:
        """Read all gradients once, and tell the other ranks. Collective.

        Args:
            as for `ExactMean.reduce`.
        Returns: this rank's weight over the mean weight, and whether all ranks can compress.
        Raises: UsageError, on all ranks.
        """
        self._buffer[self._gaps] = 0  # decoding may have written to the padding between slots
        nonfinite = not problem and weight != 0 and not self._can_compress(arrays)
        local_votes = np.array(MeanVotes.of_rank(problem, weight, nonfinite), np.float64)
        mean_votes = MeanVotes(*self._comm.allreduce(local_votes, "mean").tolist())
        mean_votes.require_agreement(self._comm, problem)
        return 1.0 if weight is None else weight / mean_votes.weight, not mean_votes.nonfinite

    def _can_compress(self, arrays: list[Array]) -> bool:
        """Return whether this rank's values are finite, and for a wire format not huge."""
        limit = MAX_CODED if self._is_wire else inf
        # What is coded first is read last, so that it is still in the cache.
        order = [index for content in self._contents for index in content.long][::-1]
        runs = chain((_plain(arrays[index], F32) for index in order), [self._buffer])
        if self._xp is np:
            return all(largest_magnitude(run) < limit for run in runs)
        return largest_on_gpu(runs, self._xp) < limit

    def reduce(self, arrays: list[Array], factor: float, compresses: bool) -> None:
        """Replace the slots and the long arrays by the means of `factor` times them. Collective.

        compresses: if False, the means are exact, and the residuals stay as they are.
        """
        with _separate(arrays, self._long) as separate:
            for number, content in enumerate(self._contents):
                targets = [separate[index] for index in content.long]
                runs = [self._buffer[content.packed], *(_plain(target, F32) for target in targets)]
                for run in runs:
                    _scale(run, factor)
                    if not compresses:
                        self._comm.allreduce(run, "mean")
                if compresses:
                    self._compress(number, runs)
                for target, mean in zip(targets, runs[1:], strict=True):
                    if mean is not target:
                        target[...] = mean
        if compresses:
            self.carried = None

    def _compress(self, number: int, runs: list[Array]) -> None:
        """Replace the runs of a bucket by their compressed means. Collective."""
        if self.carried is not None:
            _add_flat(runs, self._contents[number].runs, self.carried[self.buckets[number]])
        reducer = self.reducers[number]
        packed, *apart = runs
        reducer.reduce(packed, self._comm, apart)
        if not self._is_wire and not isfinite(largest_magnitude(packed)):  # the same on all ranks
            reducer.init(packed)  # drops the residuals, which may have overflowed too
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


def _plain(array: Array, dtype: np.dtype) -> Array:
    """Return the array itself if it is aligned, in C order and of this dtype; else such a copy."""
    xp = namespace(array)
    plain: Array = xp.ascontiguousarray(array, dtype)
    return plain.copy() if xp is np and not plain.flags.aligned else plain


@contextmanager
def _separate(arrays: list[Array], indices: list[int]) -> Iterator[dict[int, Array]]:
    """Yield these arrays such that each is aligned, in C order, and shares no memory with another.

    Tied weights may share it. Copies that this takes are written back in the end.
    """
    is_on_host = bool(indices) and namespace(arrays[indices[0]]) is np
    address_of = native.address if is_on_host else address
    separate = {}
    end = 0
    for start, index in sorted((address_of(arrays[index]), index) for index in indices):
        array = arrays[index]
        if start >= end and start % array.itemsize == 0 and array.flags.c_contiguous:
            separate[index] = array
            end = start + array.nbytes
        else:
            separate[index] = array.copy()
    yield separate
    for index in indices:
        if separate[index] is not arrays[index]:
            arrays[index][...] = separate[index]


def _add_flat(runs: list[Array], places: Sequence[Run], flat: Array) -> None:
    """Add its parts of a bucket's flat array to each run."""
    for run, place in zip(runs, places, strict=True):
        if place:
            values = np.concatenate([flat[start : start + length] for start, length in place])
            run += to_library(values, namespace(run)).reshape(run.shape)
