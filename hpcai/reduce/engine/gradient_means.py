"""`GradientGroup`: the mean of many arrays over all ranks, in few collectives."""

from __future__ import annotations

import operator
import os
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from itertools import accumulate
from math import prod
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from hpcai.comm import gpu_streams, name_ranks
from hpcai.comm.algorithms.compressed import EXACT, CompressedCall
from hpcai.comm.base import votes
from hpcai.comm.base.levels import has_two_levels
from hpcai.comm.communicator import Communicator
from hpcai.common import arena
from hpcai.common.integers import round_up
from hpcai.common.xp import Array, accumulation_dtype, namespace, to_library
from hpcai.errors import UsageError
from hpcai.ops import foreign
from hpcai.reduce.buckets import residuals
from hpcai.reduce.buckets.bucket import can_compress
from hpcai.reduce.buckets.compression import BucketCompression, bucket_reducers
from hpcai.reduce.buckets.residuals import ResidualSpan
from hpcai.reduce.engine.gradient_arrays import GradientArrays, GradientSpec, assign
from hpcai.reduce.engine.overlaps import OverlapFinder, not_separate
from hpcai.reduce.engine.started import ONE_ORDER_ADVICE, require_same_parameter

if TYPE_CHECKING:
    from hpcai.reduce.engine.gpu_buckets import ArrayPlaces, GpuBuckets

F32 = np.dtype(np.float32)

MAX_PACKED_ELEMENTS = 1 << 16
"""A longer array gets its own all-reduce, in place, where two copies would cost more than a call.

It is an estimate.
"""

MAX_PACKED_PER_ROUND = 3 << 13
"""The same for f32 between nodes of one rank, where such an array only adds its rounds to a call.

It was measured on two nodes. More nodes need more rounds, so their limit is higher.
"""

MAX_PACKED_ON_NODE = 1 << 15
"""The same for f32 among ranks that share memory, where the longer arrays make one call, as a list.

For a shorter array, checking and weighting it costs more than packing; measured on two ranks.
"""

MIN_LIST_ELEMENTS = 1 << 18
"""A shorter list is packed too, which saves a call."""

MAX_PACKED_FOR_WIRE = 1 << 13
"""The same for a wire format, where an array costs no call unless a node must sum it."""

MAX_PACKED_ON_GPU = 1 << 22
"""The same on a GPU without a codec, where one kernel packs all arrays, and a call costs more."""

OVERLAP_ADVICE = "arrays must share memory alike on all ranks; first assign x = x.copy()"


class MeanVotes(NamedTuple):
    """What the ranks tell each other in each call, as numbers that an all-reduce averages.

    Attributes:
        unusual: whether this rank's arguments are invalid, or its arrays overlap in a new way or
            belong to another parameter.
        weighted: whether this rank gave a weight.
        unweighted: whether it gave none.
        weight: that weight.
        nonfinite: whether a gradient of this rank has a NaN or an infinity.
    """

    unusual: float
    weighted: float
    unweighted: float
    weight: float
    nonfinite: float

    def require_valid_weights(self, comm: Communicator, weight: float | None) -> None:
        """Raise UsageError if these averaged votes show a mistake in the weights. Collective."""
        if self.weighted and self.unweighted:
            ranks = sorted(
                comm.allreduce_object([] if weight is None else [comm.rank], operator.add)
            )
            raise UsageError(
                f"pass weight= on every rank or on none; only {name_ranks(ranks)} passed it. A "
                "rank without samples passes weight=0"
            )
        if self.weighted and not self.weight:
            raise UsageError(
                "weight: expected a positive weight on at least one rank, got 0 on all ranks; "
                "skip the step if no rank has samples"
            )


VOTE_COUNT = len(MeanVotes._fields)


class InvalidGradients(UsageError, ValueError):
    """Gradients that cannot be averaged. Handlers for a collective's refusals catch it too."""


def raise_first_problem(comm: Communicator, problem: str) -> None:
    """Raise the lowest rank's problem on all ranks, if any rank has one. Collective."""
    message = f"rank {comm.rank}: {problem}" if problem else ""
    first_message = votes.first(comm, message)
    if first_message:
        raise InvalidGradients(first_message)


def flat_layout(specs: Sequence[GradientSpec]) -> arena.Layout:
    """Return the layout of the flat gradient, to which saved residuals refer."""
    return arena.layout({spec.name: spec.shape for spec in specs})


class GradientGroup:
    """Arrays that are averaged together, after one vote on mistakes, weights and NaN.

    Short arrays are packed into buffers, and long ones stay where they lie. Short host arrays
    without a codec travel with the votes. On a node, those of medium length make one call, as a
    *list*. Arrays with a codec form buckets. In a wire format on a GPU nothing is packed, and one
    call takes all arrays.

    Attributes:
        layout: of the flat gradient, to which residuals refer. The buckets come first.
        reducers: one for each bucket.
        gpu_buckets: makes that call; None on a host, and for other codecs.
    """

    def __init__(
        self,
        comm: Communicator,
        specs: Sequence[GradientSpec],
        xp: Any,
        compression: BucketCompression,
        bucket_bytes: int,
        check_finite: bool = True,
    ):
        """Allocate the buffers and the residuals. Collective."""
        self.specs = specs
        self._comm = comm
        self._xp = xp
        self._check_finite = check_finite
        self._sizes = [prod(spec.shape) for spec in specs]
        on_gpu = any(spec.on_gpu for spec in specs)
        self._finder = OverlapFinder([spec.name for spec in specs], on_gpu)
        self._overlaps: dict[str, str] = {}  # as all ranks have last agreed
        self._parameter: Any = None  # likewise; see GradientArrays
        self._slots: list[Any] = [None] * len(specs)
        self._buffers: list[Array] = []
        self._tensor_views = foreign.TensorViews()
        self._unplaced: list[ResidualSpan] | None = None
        coded: list[int] = []
        exact: list[int] = []
        for index, spec in enumerate(specs):
            (exact if compression.codec_of(spec.name) == "none" else coded).append(index)
        self.layout = flat_layout([specs[index] for index in coded + exact])
        layout = flat_layout([specs[index] for index in coded])
        self._buckets = arena.buckets(layout, F32.itemsize, bucket_bytes)
        self.reducers = bucket_reducers(compression, layout, self._buckets, comm.size)
        self._is_wire = all(reducer.is_wire for reducer in self.reducers)
        self.gpu_buckets: GpuBuckets | None = None
        if self.reducers and self._is_wire and xp is not np:
            self._plan_exact([])
            self._plan_gpu_buckets(dict(zip(coded, layout.slots, strict=True)))
        else:
            self._plan_exact(exact)
            self._plan_buckets(dict(zip(coded, layout.slots, strict=True)))
        # Calls may come on different streams, and share the buffers and the residuals.
        self._last_use = None if xp is np else gpu_streams.LastUse(dict(vars(self)))

    def _pack(
        self, indices: list[int], dtype: np.dtype, extra: int = 0, lengths: Sequence[int] = ()
    ) -> Array:
        """Return a new buffer with a slot for each of these arrays, and `extra` elements more.

        lengths: of the slots, if some have padding.
        """
        lengths = lengths or [self._sizes[index] for index in indices]
        buffer = self._comm.symmetric_empty(sum(lengths) + extra, dtype, self._xp)
        buffer[:] = 0
        for index, start in zip(indices, accumulate(lengths, initial=0), strict=False):
            slot = buffer[start : start + self._sizes[index]]
            self._slots[index] = slot.reshape(self.specs[index].shape)
        self._buffers.append(buffer[: sum(lengths)])
        return buffer

    def _plan_exact(self, indices: list[int]) -> None:
        """Decide how the arrays without a codec travel. Collective."""
        short = defaultdict[np.dtype, list[int]](list)
        on_gpu = defaultdict[np.dtype, list[int]](list)
        self._joined: list[int] = []
        self._long: list[int] = []
        joins = bool(indices) and self._xp is np and _takes_schedules(self._comm)
        layout = self._comm.layout
        longest_f32 = MAX_PACKED_ELEMENTS
        if joins and layout.largest == 1:
            longest_f32 = min(longest_f32, MAX_PACKED_PER_ROUND * (layout.size - 1).bit_length())
        self._listed = self._for_list(indices)
        listed = set(self._listed)
        for index in indices:
            spec = self.specs[index]
            if spec.on_gpu:  # the votes stay on the host, which would else wait to read them
                is_packed = self._sizes[index] <= MAX_PACKED_ON_GPU
                (on_gpu[spec.dtype] if is_packed else self._long).append(index)
                continue
            # The votes need the precision of a long array too, for its weight.
            with_votes = short[accumulation_dtype(spec.dtype)]
            if index in listed:
                continue
            if self._sizes[index] <= (longest_f32 if spec.dtype == F32 else MAX_PACKED_ELEMENTS):
                with_votes.append(index)
            else:
                (self._joined if joins and spec.dtype == F32 else self._long).append(index)
        self._with_votes = [self._pack(short[dtype], dtype, VOTE_COUNT) for dtype in sorted(short)]
        self._on_gpu = [self._pack(members, dtype) for dtype, members in on_gpu.items()]
        self._joined_call, self._listed_call = (
            CompressedCall(EXACT, tuple(((0, self._sizes[index]),) for index in members))
            for members in (self._joined, self._listed)
        )

    def _for_list(self, indices: list[int]) -> list[int]:
        """Return the arrays that a node sums as a list.

        Longer ones keep their own calls, which may use cross-memory attach or symmetric memory.
        """
        if self._xp is not np:
            return []
        dispatch = self._comm.dispatch
        if dispatch.memory is None or dispatch.algorithm != "auto":
            return []
        listed = [
            index
            for index in indices
            if self.specs[index].dtype == F32
            and MAX_PACKED_ON_NODE < self._sizes[index] <= MAX_PACKED_ELEMENTS
        ]
        return listed if sum(self._sizes[index] for index in listed) >= MIN_LIST_ELEMENTS else []

    def _packed_lengths(self, coded: dict[int, arena.Slot]) -> dict[int, int]:
        """Return the padded length of each array with a codec that a CPU packs.

        Only a wire format takes arrays that are not packed.
        """
        has_node = has_two_levels(self._comm.layout)
        longest = MAX_PACKED_ELEMENTS if has_node else MAX_PACKED_FOR_WIRE
        return {
            index: round_up(self._sizes[index], arena.ALIGN)
            for index in coded
            if not self._is_wire or self._sizes[index] <= longest
        }

    def _init_reducers(
        self, coded: dict[int, arena.Slot], lengths: dict[int, int]
    ) -> list[ArrayPlaces]:
        """Give each bucket its runs: one of its packed arrays, and one for each other array."""
        indices = {slot.name: index for index, slot in coded.items()}
        all_places = []
        for bucket, reducer in zip(self._buckets, self.reducers, strict=True):
            packed: list[tuple[int, int]] = []
            apart = []
            places = {}
            packed_length = 0
            for index in map(indices.__getitem__, reducer.names):
                position = coded[index].start - bucket.start
                if index in lengths:
                    places[index] = 0, packed_length
                    packed.append((position, lengths[index]))
                    packed_length += lengths[index]
                else:
                    apart.append(((position, self._sizes[index]),))
                    places[index] = len(apart), 0
            # It has the bucket's length, and takes no memory.
            x = self._xp.broadcast_to(self._xp.zeros(1, F32), (bucket.stop - bucket.start,))
            reducer.init(x, (tuple(packed), *apart) if apart else (), self._comm)
            all_places.append(places)
        return all_places

    def _plan_gpu_buckets(self, coded: dict[int, arena.Slot]) -> None:
        """Take the CPU's runs, on which the bits depend, although a GPU packs nothing."""
        from hpcai.reduce.engine.gpu_buckets import GpuBuckets  # ranks on CPUs need none of it

        places = self._init_reducers(coded, self._packed_lengths(coded))
        self.gpu_buckets = GpuBuckets(
            self._comm, self.specs, self._xp, self.reducers, places, self._check_finite
        )
        self._apart = list(range(len(self.specs)))
        self._padding = np.empty(0, np.int64)

    def _plan_buckets(self, coded: dict[int, arena.Slot]) -> None:
        """Make the buffer of the arrays with a codec, and cut it into the buckets."""
        lengths = self._packed_lengths(coded)
        self._contents: list[_BucketArrays] = []
        self._apart = [index for index in coded if index not in lengths]
        if not coded:
            return
        self._coded = self._pack(list(lengths), F32, lengths=list(lengths.values()))
        padding = [
            position
            for index, end in zip(lengths, accumulate(lengths.values()), strict=True)
            for position in range(end - lengths[index] + self._sizes[index], end)
        ]
        self._padding = to_library(np.array(padding, np.int64), self._xp)
        stop = self._coded.size  # the first bucket is the last in memory
        for places in self._init_reducers(coded, lengths):
            x = self._coded[stop - sum(lengths.get(index, 0) for index in places) : stop]
            stop -= x.size
            self._contents.append(_BucketArrays(x, [i for i in places if i not in lengths]))

    def reduce_views(self, arrays: list[Array]) -> bool:
        """As `reduce`, for views that hpcai has laid out itself, and which need no vote.

        Return False on all ranks, with nothing done, unless they take a wire format on a GPU.
        """
        if self.gpu_buckets is None or self._unplaced is not None:
            return False
        self.gpu_buckets.mean(arrays)
        return True

    def reduce(
        self, gradients: GradientArrays | None, weight: float | None = None, problem: str = ""
    ) -> None:
        """Replace the arrays by their means. Collective.

        Args:
            weight: this rank's weight in the mean, or None.
            problem: why this rank has no valid gradients, if it has none.
        Raises: UsageError, on all ranks if any has a problem, before any array changes.
        """
        if self._last_use is None:
            self._reduce(gradients, weight, problem)
            return
        with self._last_use:
            if gradients is not None:
                gradients.view_tensors(self._tensor_views, self.specs)
            self._reduce(gradients, weight, problem)

    def _reduce(self, gradients: GradientArrays | None, weight: float | None, problem: str) -> None:
        arrays = []
        try:
            if gradients is not None:
                gradients.pack(self._slots, self.specs)
                arrays = gradients.arrays
        except UsageError as error:  # this rank still votes, which tells the others
            problem = str(error)
        means = self._vote(arrays, weight, problem, gradients and gradients.parameter)
        assert gradients is not None
        is_finite = not means[-1].nonfinite
        if self.gpu_buckets is None:
            self._reduce_in_turn(arrays, weight, means, is_finite)
            gradients.unpack(self._slots)
        else:
            factor = None if weight is None else weight / means[-1].weight
            self.gpu_buckets.mean(arrays, factor, bool(self._overlaps), is_finite)
        if self._unplaced is not None and is_finite:
            self._deliver(self._unplaced, arrays)
            self._unplaced = None

    def _reduce_in_turn(
        self, arrays: list[Array], weight: float | None, means: list[MeanVotes], is_finite: bool
    ) -> None:
        """Average what has not traveled with the votes: the list, long arrays, and each bucket."""
        factor = 1.0 if weight is None else weight / means[-1].weight
        # Memory that arrays share must keep its input until all of them have read it.
        listed = [arrays[i].copy() if self._overlaps else arrays[i] for i in self._listed]
        if listed:
            self._reduce_list(listed, weight, means[0].weight)

        for array in (*self._on_gpu, *map(arrays.__getitem__, self._long)):
            dtype = array.dtype if weight is None else accumulation_dtype(array.dtype)
            with _scaled([array], dtype, factor) as (run,):
                self._comm.allreduce(run, "mean")
        if self._joined or self.reducers:
            with _separate(arrays, self._joined + self._apart) as separate:
                if self._joined:
                    with _scaled([separate[index] for index in self._joined], F32, factor) as runs:
                        self._comm.compressed_mean(self._joined_call, runs, None)
                for reducer, (packed, apart) in zip(self.reducers, self._contents, strict=True):
                    with _scaled([packed, *map(separate.get, apart)], F32, factor) as (x, *runs):
                        reducer.reduce(x, self._comm, runs, is_finite)
        if self._overlaps:
            for index, mean in zip(self._listed, listed, strict=True):
                arrays[index][...] = mean

    def _reduce_list(self, arrays: list[Array], weight: float | None, mean_weight: float) -> None:
        """Average the listed arrays. They are weighted as packed ones, and so get the same bits."""
        with _scaled(arrays, F32, 1.0 if weight is None else weight) as runs:
            self._comm.compressed_mean(self._listed_call, runs, None)
            if weight is not None:
                for run in runs:
                    run /= mean_weight

    def _vote(
        self, arrays: list[Array], weight: float | None, problem: str, parameter: Any
    ) -> list[MeanVotes]:
        """Average the votes, and the short arrays that travel with them. Collective.

        Returns: the votes' means in each dtype of those arrays, the most precise last.
        """
        if self.reducers and self._padding.size:
            self._coded[self._padding] = 0  # decoding may have written there
        nonfinite = self.has_state and not problem and weight != 0 and self._finds_nonfinite(arrays)
        overlaps = {} if problem else self._finder.find(arrays)
        unusual = bool(problem) or overlaps != self._overlaps or parameter is not self._parameter
        # The fields of MeanVotes; numpy reads a plain tuple much faster.
        own = (unusual, weight is not None, weight is None, weight or 0, nonfinite)
        means = []
        for buffer in self._with_votes or [np.empty(VOTE_COUNT)]:  # f64 comes last
            if weight is not None:
                _scale(buffer[:-VOTE_COUNT], weight)
            tail = buffer[-VOTE_COUNT:]
            tail[:] = own if type(tail) is np.ndarray else self._xp.asarray(own, tail.dtype)
            self._comm.allreduce(buffer, "mean")
            mean = MeanVotes(*tail.tolist())
            if mean.unusual:
                raise_first_problem(self._comm, problem)
                self._comm.require_same(OVERLAP_ADVICE, **overlaps)
                self._overlaps = overlaps
                self._agree_on(parameter)
            mean.require_valid_weights(self._comm, weight)
            if weight is not None:
                buffer[:-VOTE_COUNT] /= mean.weight
            means.append(mean)
        return means

    def _finds_nonfinite(self, arrays: list[Array]) -> bool:
        """Search this rank's gradients for values that must not enter a residual."""
        # Only wire formats keep a NaN out of their residuals by themselves, and a GPU's kernels
        # search too. But the host must know when it may deliver the unplaced residuals.
        searches = self._check_finite and self.gpu_buckets is None
        if not searches and self._is_wire and self._unplaced is None:
            return False
        # What is coded first is read last, so that it is still in the cache.
        exact = self._listed + self._long + self._joined
        unpacked = [arrays[index] for index in exact + self._apart[::-1]]
        runs: Iterable[Array] = unpacked + self._buffers
        if self._xp is not np or not _are_plain_on_host(runs, F32):
            runs = (to_library(_plain(x, F32), self._xp) for x in runs)
        return not can_compress(runs, self._xp, self._is_wire)

    def _agree_on(self, parameter: Any) -> None:
        """Check that all ranks have the gradient of this parameter, and note it. Collective."""
        require_same_parameter(self._comm, self.specs[0].name, parameter)
        are_known = parameter is not None and self._parameter is not None
        has_changed = are_known and parameter is not self._parameter
        if self.reducers and votes.any_true(self._comm, has_changed):
            raise UsageError(
                f"{self.specs[0].name}: start expected the parameter of the step before, whose "
                f"residuals it keeps, got another one; {ONE_ORDER_ADVICE}"
            )
        self._parameter = parameter

    @property
    def has_state(self) -> bool:
        """Whether any rank has something to keep between steps."""
        return bool(self.reducers) or self._unplaced is not None

    def residuals(self) -> list[ResidualSpan]:
        """Return views of all residuals that this rank has, once a GPU has ended the last mean."""
        if self._last_use is not None:
            self._last_use.event.synchronize()
        spans = list(self._unplaced or ())
        for bucket, reducer in zip(self._buckets, self.reducers, strict=True):
            named = reducer.residuals(bucket.start, self._comm.layout, self._comm.rank)
            spans += [span for _, span in named]
        return spans

    def take_residuals(self, spans: Sequence[ResidualSpan]) -> None:
        """Start with these residuals. Where the codec keeps none, they join the next finite mean.

        Collective.
        """
        unplaced = residuals.move(self._comm, self.layout.size, spans, self.residuals())
        self._unplaced = unplaced if votes.any_true(self._comm, unplaced) else None

    def _deliver(self, spans: Sequence[ResidualSpan], means: list[Array]) -> None:
        total = residuals.flat(spans, self.layout.size)
        self._comm.allreduce(total)
        by_name = arena.views(total, self.layout)
        # All are read before any is written, so that shared memory gets its residual once.
        sums = [
            mean + to_library(by_name[spec.name], namespace(mean))
            for spec, mean in zip(self.specs, means, strict=True)
        ]
        for mean, values in zip(means, sums, strict=True):
            mean[...] = values


def _takes_schedules(comm: Communicator) -> bool:
    """Return whether every long all-reduce is a schedule between nodes that "auto" chooses."""
    if len(comm.layout.nodes) == 1 or os.environ.get("HPCAI_ALGORITHM"):
        return False
    return not comm.selection().constants.library_byte_s


class _BucketArrays(NamedTuple):
    """A bucket's part of the buffer, and the indices of its arrays that are not packed."""

    packed: Array
    apart: list[int]


@contextmanager
def _scaled(arrays: list[Any], dtype: np.dtype, factor: float) -> Iterator[list[Array]]:
    """Yield `factor` times the arrays, as `_plain` has them. Copies are written back in the end."""
    runs = arrays if _are_plain_on_host(arrays, dtype) else [_plain(x, dtype) for x in arrays]
    if factor != 1:
        for run in runs:
            _scale(run, factor)
    yield runs
    if runs is arrays:
        return
    for array, run in zip(arrays, runs, strict=True):
        if run is not array:
            assign(array, run)


def _scale(x: Array, factor: float) -> None:
    """Multiply x by `factor` in place. A factor of 0 also clears NaN: that rank has no samples."""
    if factor == 0:
        x[...] = 0
    elif factor != 1:
        x *= factor


def _are_plain_on_host(arrays: Iterable[Array], dtype: np.dtype) -> bool:
    """Return whether all are numpy's and `_plain` already, without a Python call for each."""
    for x in arrays:
        if type(x) is not np.ndarray or x.dtype != dtype or not x.flags.carray:
            return False
    return True


def _plain(array: Array, dtype: np.dtype) -> Array:
    """Return the array itself if it is aligned, in C order and of this dtype; else such a copy."""
    xp = namespace(array)
    if array.dtype == dtype and (array.flags.carray if xp is np else array.flags.c_contiguous):
        plain: Array = xp.asarray(array)
    else:
        plain = xp.empty(array.shape, dtype)
        assign(plain, array)
    return plain


@contextmanager
def _separate(arrays: list[Array], indices: list[int]) -> Iterator[dict[int, Array]]:
    """Yield these arrays such that each is aligned, in C order, and shares no memory with another.

    Tied weights may share it. Copies that this takes are written back in the end.
    """
    copies = {index: arrays[index].copy() for index in not_separate(arrays, indices)}
    yield {index: copies.get(index, arrays[index]) for index in indices}
    for index in sorted(copies):
        arrays[index][...] = copies[index]
