"""`BucketReducer`: everything that a training run needs to compress one bucket of its gradient.

It computes the same bits as `by_parts` of `policy(error_feedback(reducer))`, but its residuals,
step count and cost are plain attributes, so that checkpoints, recovery and reports read them
directly.

A *residual* is what a codec has dropped; error feedback adds it to the next gradient. A *wire
format* is a codec that runs inside the all-reduce (ops/wire.py), and takes its bucket as *runs*:
stretches of memory that need not be adjacent. Between nodes, a node first sums its ranks'
gradients, and each rank encodes only *shares* of that sum. With `by_scatter`, the *owner* of a
chunk encodes the chunk's mean once more, and so has a second residual.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np

from hpcai.comm.algorithms.compressed import CompressedCall, Run
from hpcai.comm.algorithms.schedule import CACHE_LINE
from hpcai.comm.base.layout import NodeLayout
from hpcai.comm.base.levels import has_two_levels, layout_of
from hpcai.comm.base.protocols import Collectives
from hpcai.comm.communicator import Communicator
from hpcai.common import log
from hpcai.common.log import advisory
from hpcai.common.xp import Array, namespace
from hpcai.ops import native
from hpcai.ops.signature import is_array
from hpcai.reduce.buckets.counting import CostRecord, bytes_between_nodes
from hpcai.reduce.buckets.residuals import ResidualSpan
from hpcai.reduce.reducers import by_node, lengths, wire
from hpcai.reduce.reducers.combine import (
    ScatterState,
    exact,
    owner_chunk,
    reduce_with_residual,
)
from hpcai.reduce.reducers.power_sgd import Factors
from hpcai.reduce.reducers.reducer import Reducer, State, chunks_of, keep_chunk_of
from hpcai.reduce.reducers.reproducible import largest_magnitude, largest_on_gpu, largest_on_host

MAX_CODED = 1e30
"""Sums of smaller magnitudes cannot overflow in a wire format."""


def can_compress(runs: Iterable[Array], xp: Any, is_wire: bool) -> bool:
    """Return whether these f32 arrays are finite, and for a wire format not huge.

    A NaN that entered a residual would spoil all later steps. A wire format also adds the values of
    many ranks before it encodes, so it needs room below f32's limit.
    """
    limit = MAX_CODED if is_wire else math.inf
    largest = largest_on_host(runs) if xp is np else largest_on_gpu(runs, xp)
    return largest < limit


def _aligned_zeros(xp: Any, length: int, dtype: np.dtype) -> Array:
    """Return zeros that begin at a cache line, so that no vector of a kernel straddles two."""
    if xp is not np:
        zeros: Array = xp.zeros(length, dtype)  # cupy aligns every allocation
        return zeros
    # np.zeros leaves the pages unwritten, so the shares of other ranks take no memory.
    zeros = np.zeros(length + CACHE_LINE // dtype.itemsize, dtype)
    start = -native.address(zeros) % CACHE_LINE // dtype.itemsize
    return zeros[start : start + length]


@dataclass
class BucketPart:
    """Neighboring arrays of a bucket that use the same codec and are reduced together.

    Attributes:
        where: the part's slice of the bucket.
        reducer: the codec and its collective, without error feedback.
        feedback: whether to use error feedback.
        residual: this rank's residual; None without feedback or compression. It covers the whole
            part, or only the `node_shares`, back to back.
        state: the reducer's state.
        call: what the reducer calls, if it has a wire format.
        is_logged: whether HPCAI_LOG has been told of its codec.
    """

    where: slice
    reducer: Reducer
    feedback: bool = False
    residual: Array | None = None
    state: State = None
    call: CompressedCall | None = field(init=False)
    is_logged: bool = field(default=False, init=False)

    def __post_init__(self) -> None:
        # The call is made directly, since `Reducer.reduce` takes neither runs nor a random key.
        self.call = wire.call_of_reducer(self.reducer, self.size)

    @property
    def size(self) -> int:
        """The number of elements."""
        return int(self.where.stop - self.where.start)

    def init(self, x: Array, comm: Collectives | None) -> None:
        """Allocate the state and the residual; with `comm`, only for what this rank encodes.

        `comm` is for GPUs, where memory that is never written still counts.
        """
        xp = namespace(x)
        self.state = self.reducer.init(x)
        length = x.size
        # Only a wire format, or a reducer with a `keep_chunk`, can use a shortened residual.
        if comm is not None and (self.call or keep_chunk_of(self.reducer)):
            layout = layout_of(comm)
            if isinstance(self.state, ScatterState):
                owned = owner_chunk(layout, x.size, comm.rank)
                # A view would keep the array of full length alive.
                self.state = self.state._replace(owed=self.state.owed[owned].copy())
            # Without shares this rank encodes its own gradient, and needs the whole residual.
            if self.feedback and (shares := self._encoded_shares(layout, comm.rank)):
                held = tuple((share.start, share.stop) for share in shares)
                length = sum(stop - start for start, stop in held)
                if self.call:
                    self.call = replace(self.call, held=held)
                else:
                    self.reducer = self.reducer._replace(keep=keep_chunk_of(self.reducer))
        self.residual = _aligned_zeros(xp, length, x.dtype) if self.feedback else None

    @property
    def owner_residual(self) -> Array | None:
        """This rank's residual as the owner of a chunk (see `by_scatter`), or None."""
        # Without error feedback the state's `owed` stays zero, and is not worth saving.
        if self.residual is not None and isinstance(self.state, ScatterState):
            return self.state.owed
        return None

    def node_shares(self, layout: NodeLayout, rank: int) -> list[slice]:
        """Return the slices of the part for which `rank` holds its node's residual.

        The list is empty if every rank has its own residual. A rank that encodes nothing of its
        node's sum gets one empty slice, so that callers can tell the two cases apart.
        """
        return [] if self.residual is None else self._encoded_shares(layout, rank)

    def _encoded_shares(self, layout: NodeLayout, rank: int) -> list[slice]:
        """As `node_shares`, but usable before the residual exists: `init` needs its length."""
        if not has_two_levels(layout):
            return []
        if self.call is not None:
            return wire.residual_slices(layout, rank, self.call) or [by_node.EMPTY]
        chunks = chunks_of(self.reducer)
        # This reducer encodes on every rank, as PowerSGD does, and not the node's sum.
        if chunks is None:
            return []
        _, local_rank = layout.locate(rank)
        return [by_node.local_chunk(chunks(layout, self.size), local_rank)]

    def residuals(self, layout: NodeLayout, rank: int) -> Iterator[tuple[str, ResidualSpan]]:
        """As `BucketReducer.residuals`, with starts that count from the part's."""
        if self.residual is None:
            return
        shares = self.node_shares(layout, rank)
        stop = 0
        for share in shares:
            # A host's residual covers the whole part; a GPU's has only the shares, back to back.
            start = share.start if self.residual.size == self.size else stop
            stop = start + share.stop - share.start
            yield "residual", ResidualSpan(share.start, self.residual[start:stop], layout.size)
        if not shares:
            yield "memory", ResidualSpan(0, self.residual, layout.size)
        owned = owner_chunk(layout, self.size, rank)
        # A rank may own no element, as in a part that is shorter than the number of ranks.
        if self.owner_residual is not None and owned.start < owned.stop:
            owed = by_node.residual_of(owned, self.owner_residual)
            yield "owed", ResidualSpan(owned.start, owed, 1)


class BucketReducer:
    """Replaces one bucket of gradients by its mean over ranks, step after step.

    Args:
        parts: consecutive parts that cover the bucket.
        smallest: parts with fewer elements are not compressed, since only latency matters for them.
        warmup: the number of first steps that are not compressed, since their gradients vary
            widely.
        seed: of stochastic rounding in a wire format.
        names: of its arrays.
        is_sharded: whether a rank needs only its `chunk` of the mean.
        exempt: slices within the parts that travel exactly, in one all-reduce.

    Attributes:
        is_wire: whether all of it travels in one wire format.
        scatters: whether it takes a reduce-scatter.
        repeat: tells apart the reductions of one step, if the caller sets `steps` itself.
    """

    def __init__(
        self,
        parts: Sequence[BucketPart],
        smallest: int = 0,
        warmup: int = 0,
        seed: int = 0,
        names: Sequence[str] = (),
        is_sharded: bool = False,
        exempt: Sequence[slice] = (),
    ):
        self.parts = parts
        self.smallest = smallest
        self.warmup = warmup
        self.seed = seed
        self.names = names
        self._exempt = exempt
        # A rank's chunk is a slice of the whole bucket, so only a bucket of one part can take a
        # reduce-scatter. Several parts take an all-reduce each.
        call = parts[0].call if len(parts) == 1 else None
        self.is_wire = call is not None
        self.scatters = is_sharded and self.is_wire
        if call and is_sharded:
            parts[0].call = replace(call, kind="reduce_scatter")
        codecs = [
            f"{part.reducer.name}, error feedback" if part.feedback else part.reducer.name
            for part in parts
        ]
        self.name = " and ".join(dict.fromkeys(codecs))
        self.steps = 0
        self.repeat = 0
        self._has_warned = False
        self.cost = CostRecord()
        self._last_layout: NodeLayout | None = None  # of the last compressed reduction on a GPU

    def init(self, x: Array, runs: tuple[Run, ...] = (), comm: Collectives | None = None) -> None:
        """Allocate the residuals and states for buckets like x, before the first step.

        Args:
            runs: where the arrays of a wire format lie, if they are not adjacent.
            comm: that of all steps. A GPU then allocates residuals only for what it encodes. On a
                host the rest takes no memory anyway, since its pages stay unwritten.
        """
        first = self.parts[0]
        # Only a wire format takes runs, and such a bucket has one part.
        if runs and first.call:
            first.call = replace(first.call, runs=runs)
        for part in self.parts:
            # A shorter part is never compressed, so it needs no residual.
            if x[part.where].size >= self.smallest:
                part.init(x[part.where], None if namespace(x) is np else comm)

    def reduce(
        self,
        x: Array,
        comm: Collectives,
        apart: Sequence[Array] = (),
        is_finite: bool | None = None,
    ) -> None:
        """Replace x, flat f32, by its mean over the ranks of `comm`. Collective.

        Args:
            apart: the further runs of a wire format, whose first run is x.
            is_finite: whether all ranks `can_compress`. If not, the residuals stay as they are.
                None saves the checks, where a NaN ends the run or no residual is kept.
        """
        # The caller may skip this step, so it must leave no trace in the residuals or the state.
        # A wire format compresses and counts it all the same, since a GPU's host is not told.
        if is_finite is False and not self.is_wire:
            self._reduce_exactly([x, *apart], comm)
            return
        layout = layout_of(comm)
        # On a GPU, a repetition with the same layout skips the checks of `by_node.prepare`.
        with lengths.in_bucket(repeats=layout is self._last_layout):
            if self._exempt:
                self._reduce_with_exempt(x, comm, is_finite)
            else:
                self._reduce_parts(x, comm, apart, is_finite)
        # On a GPU those checks cost launches and an all-reduce between the hosts. A step of the
        # warm-up runs no codec, so it has not made them.
        if namespace(x) is not np and self.steps >= self.warmup:
            self._last_layout = layout
        self.steps += 1
        # Finite values can overflow in a codec such as a cast to f16; MAX_CODED rules that out for
        # wire formats. With `is_finite` None, an infinite mean may come from the gradients. The
        # mean is equal on all ranks, so they decide alike without a vote.
        if is_finite and not self.is_wire and not math.isfinite(largest_magnitude(x)):
            self.init(x, comm=comm)  # on all ranks; the residuals may have overflowed too
            if comm.rank == 0 and not self._has_warned:
                log.warn(
                    f"finite gradients overflowed in {self.parts[0].reducer.name}, so a bucket's "
                    "residuals were dropped; scale the gradients down"
                )
            self._has_warned = True

    def _compresses(self, part: BucketPart) -> bool:
        """Return whether this step compresses the part; see `smallest` and `warmup`."""
        return part.size >= self.smallest and self.steps >= self.warmup

    def _reduce_exactly(self, runs: Sequence[Array], comm: Any) -> None:
        """Average without a codec, by the same kind of collective as a compressed step."""
        collective = comm.reduce_scatter if self.scatters else comm.allreduce
        for run in runs:
            collective(run, "mean")

    def _reduce_with_exempt(self, x: Array, comm: Collectives, is_finite: bool | None) -> None:
        """Average the exempt slices exactly, and the whole bucket by its codec.

        The bucket stays in one piece, so that it can take a reduce-scatter. The exempt slices pass
        through the codec as zeros, and then get their exact means.
        """
        views = [x[where] for where in self._exempt]
        means = namespace(x).concatenate(views)
        comm.allreduce(means, "mean")
        for view in views:
            view[:] = 0  # leaves no residual
        self._reduce_parts(x, comm, (), is_finite)
        for view in views:
            view[:] = means[: view.size]
            means = means[view.size :]

    def _reduce_parts(
        self, x: Array, comm: Any, apart: Sequence[Array], is_finite: bool | None
    ) -> None:
        """Average each part of a bucket in place; uncompressed if small, or in the warm-up."""
        for part in self.parts:
            values = x[part.where]
            if not self._compresses(part):
                self._reduce_exactly([values, *apart], comm)
                continue
            if part.call is not None:
                # Only in the first compressed step, since the padding never changes.
                if self.steps == self.warmup and comm.rank == 0:
                    wire.warn_of_padding(comm.layout, part.call)
                # Rounding errors average out only if they are independent, so each step, each
                # repetition within a step and each rank has its own key.
                key = wire.random_key(self.seed, self.steps, self.repeat * comm.size + comm.rank)
                residual = None if is_finite is False else part.residual
                comm.compressed_mean(part.call, [values, *apart], residual, key)
                continue
            if not part.is_logged:
                part.is_logged = True
                _log_codec(part, values, comm)
            if part.residual is None:
                mean, _, part.state = part.reducer.reduce(values, comm, part.state)
            else:
                mean, _, part.state = reduce_with_residual(
                    part.reducer, values, part.residual, comm, part.state
                )
            # A reducer may work in place, and then needs no copy.
            if mean is not values:
                values[:] = mean

    def reduce_and_record(
        self, x: Array, comm: Collectives, algorithm: str, is_finite: bool | None = None
    ) -> None:
        """Call `reduce` with this all-reduce algorithm, and record its bytes and seconds in `cost`.

        Collective.
        """
        # Bytes are counted in the calls that the reducer makes, so a user's codec needs no formula.
        with self.cost.of(comm, algorithm) as counting:
            self.reduce(x, counting, is_finite=is_finite)

    def residuals(
        self, start: int, layout: NodeLayout, rank: int
    ) -> Iterator[tuple[str, ResidualSpan]]:
        """Yield views of a rank's residuals, if the bucket begins at `start` of the flat gradient.

        Positions in the flat gradient let a resume move residuals to other buckets and ranks.

        Each has its name in checkpoints: "memory" for a rank's, "residual" for its share of a
        node's, and "owed" for a chunk owner's.
        """
        for part in self.parts:
            for name, span in part.residuals(layout, rank):
                yield name, span._replace(start=start + part.where.start + span.start)

    def residual_norm(self, comm: Collectives) -> float | None:
        """Return the norm of this rank's `total_residual`; None without error feedback.

        A node's residual belongs to a sum over the node's ranks, so it is divided by the average
        number of ranks per node.
        """
        layout = layout_of(comm)
        squares = []
        for part in self.parts:
            if part.residual is None:
                continue
            total = part.residual
            match [span for _, span in part.residuals(layout, comm.rank)]:
                # Without an owner's residual, two spans are two shares of the node's.
                case [own, owed] if part.owner_residual is not None:
                    total = own.values.copy()  # the sum below must not change the residual
                    owned = total[owed.start - own.start :][: owed.values.size]
                    # An owner's residual belongs to the mean; as one rank's, it is P times that.
                    owned += np.float32(comm.size) * owed.values
            norm = float(np.linalg.norm(total))
            if part.node_shares(layout, comm.rank):
                norm *= len(layout.nodes) / layout.size
            squares.append(norm**2)
        return math.sqrt(sum(squares)) if squares else None

    def encoded_norm(self, x: Array, comm: Collectives) -> float:
        """Return the norm of those elements of the bucket x that `residual_norm` covers.

        The summary divides the two norms, so both must leave out what other ranks encode.
        """
        layout = layout_of(comm)
        norms = []
        for part in self.parts:
            for chunk in part.node_shares(layout, comm.rank) or [slice(None)]:
                norms.append(float(np.linalg.norm(x[part.where][chunk])))
        return math.hypot(*norms)

    def bytes_between_nodes(self, layout: NodeLayout, xp: Any = np) -> float:
        """Return the bytes that left the busiest node of this layout in the last reduction.

        Not collective. `xp` is the array library that the codecs take.
        """
        # No reduction has been recorded yet, so nothing has left the node.
        if not self.cost.count:
            return 0.0
        sent_bytes = 0.0
        for part in self.parts:
            n = part.size
            # `<=`, since `steps` already counts the last reduction.
            is_exact = n < self.smallest or self.steps <= self.warmup
            reducer = exact() if is_exact else part.reducer
            sent_bytes += bytes_between_nodes(layout, reducer, n, xp)
        return sent_bytes

    def shared_arrays(self) -> list[Array]:
        """Return the state arrays that are equal on all ranks, such as PowerSGD's factors."""
        # Checkpoints number them by position. The factors of reshaped arrays are optional, so last.
        states = [part.state for part in self.parts]
        first = [state.matrices if isinstance(state, Factors) else state for state in states]
        last = [state.reshaped for state in states if isinstance(state, Factors)]
        return shared_arrays((*first, *last))

    def counters(self) -> Any:
        """Return the step count and the codecs' counters, as JSON for a checkpoint's manifest."""
        # Some codecs draw their random numbers from a counter, and the warm-up depends on `steps`.
        # So a resume needs both to continue with the same bits.
        return counters(self._stored_form())

    def load_counters(self, saved: Any) -> None:
        """Continue from saved `counters`.

        Counters of another shape, as after another --compress, are ignored.
        """
        restored = with_counters(self._stored_form(), saved)
        # A single part is stored without the tuple of parts; see `_stored_form`.
        if len(self.parts) <= 1:
            restored = [restored]
        for part, (steps, state) in zip(self.parts, restored, strict=True):
            self.steps = steps
            if part.residual is None:
                part.state = state
            else:
                _, part.state = state  # stored as (None, state) with error feedback

    def _stored_form(self) -> tuple[Any, ...]:
        """Return the states, nested as manifests store them.

        Each part is (steps, state), or (steps, (None, state)) with error feedback. A single part is
        not wrapped in a tuple of parts.

        That is the nesting of the composed public reducers.
        """
        forms = []
        for part in self.parts:
            state = part.state if part.residual is None else (None, part.state)
            forms.append((self.steps, state))
        return tuple(forms) if len(forms) > 1 else forms[0]


@advisory()
def _log_codec(part: BucketPart, values: Array, comm: Any) -> None:
    """Tell HPCAI_LOG of a codec without a wire format.

    The communicator sees only plain collectives of such a codec, and so cannot name it.
    """
    # A user's own collectives have no log, and a single rank sends nothing.
    if isinstance(comm, Communicator) and comm.size > 1:
        feedback = " with error feedback" if part.feedback else ""
        way = f"reducer {part.reducer.name}{feedback}"
        comm.dispatch.log.call("bucket", "mean", values.dtype, values.nbytes, way)


def shared_arrays(state: State) -> list[Array]:
    """Return the arrays in a reducer's state of nested tuples, except for the owner's residual.

    That residual differs between ranks, so checkpoints store it with the other residuals.
    """
    if isinstance(state, ScatterState):
        return shared_arrays((state.first, state.second))  # the codec states of both encodings
    if isinstance(state, tuple):
        return [array for child in state for array in shared_arrays(child)]
    return [state] if is_array(state) else []


def counters(state: State) -> Any:
    """Return a reducer's state as JSON, with None in place of each array.

    A manifest holds only JSON; `shared_arrays` returns the arrays, which are stored apart.
    """
    if isinstance(state, tuple):
        return [counters(child) for child in state]
    return None if is_array(state) else state


def with_counters(state: State, saved: Any) -> State:
    """Return `state` with its integers taken from `saved`, wherever both have the same shape.

    Whatever does not fit is ignored, so that a run can resume with another codec.
    """
    if isinstance(state, tuple) and isinstance(saved, list) and len(saved) == len(state):
        children = [
            with_counters(child, saved_child)
            for child, saved_child in zip(state, saved, strict=True)
        ]
        # JSON has turned named tuples into lists, but reducers read their fields by name.
        return type(state)(*children) if hasattr(state, "_fields") else tuple(children)
    # Only integers are counters. The None that stands for an array must not replace the array.
    return saved if type(state) is type(saved) is int else state
