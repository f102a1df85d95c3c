"""Strategy wrappers for --compress.

`compressed` sends each bucket of gradients through its `BucketReducer`. `reproducible` keeps the
state of sums that have the same bits for any number of ranks.
"""

from __future__ import annotations

import weakref
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from hpcai import ops
from hpcai.comm import Collectives, Communicator, NodeLayout, votes
from hpcai.common import arena
from hpcai.common.xp import Array
from hpcai.parallel.zero import GatheredParameters, ShardedGradients
from hpcai.reduce import BucketReducer, ResidualSpan, largest_magnitude
from hpcai.strategies.sharded import Sharded
from hpcai.strategies.strategy import (
    PersistentArray,
    Placement,
    Setup,
    State,
    Strategy,
    Totals,
    Wrapped,
    get_state,
    wrap_strategy,
)
from hpcai.strategies.wrappers.mixed import skips_overflow

F16_MAX = 65504

RESIDUALS: dict[str, Placement] = {
    "memory": "per_rank",
    "residual": "per_node",
    "owed": "owner_share",
}
"""The placement of each kind of residual, by its name in checkpoints."""


@dataclass
class CompressionState(Wrapped):
    """The state of `with_reducers`: the buckets and their reducers.

    gaps: slices of the layout that belong to no parameter.
    nodes: the layout of the data-parallel ranks on nodes.
    rank: this rank among them.
    step, loss_scale: of the present step.
    repeats: how often ZeRO-2 or 3 has reduced each bucket in that step.
    gathered_bytes: of the parameters that ZeRO gathers in that step.
    """

    buckets: list[slice]
    reducers: Sequence[BucketReducer]
    gaps: list[slice]
    nodes: NodeLayout
    rank: int
    step: int = 0
    loss_scale: float = 1.0
    repeats: Counter[int] = field(default_factory=Counter)
    gathered_bytes: int = 0


def with_reducers(
    inner: Strategy, reducers: Sequence[BucketReducer], buckets: Sequence[slice] | None = None
) -> Strategy:
    """Return `inner` with a reducer for each bucket, whose state outlives a step.

    The caller reduces arrays with the state's `reducers`.

    buckets: slices of the flat layout; by default the buckets of the gradient.
    """

    def init(inner_state: State, setup: Setup) -> CompressionState:
        """Initialize each reducer with its bucket of the gradients, and return the state."""
        gradients = inner_state.buffers.gradients
        slices = list(setup.units if buckets is None else buckets)
        dp = setup.mesh.dp
        if not isinstance(gradients, ShardedGradients):  # whose codecs have no state
            for reducer, bucket in zip(reducers, slices, strict=True):
                reducer.init(gradients.flat[bucket], comm=dp)
        return CompressionState(
            inner_state, slices, reducers, arena.gaps(setup.model.layout), dp.layout, dp.rank
        )

    return wrap_strategy(inner, init)._replace(
        persistent=lambda state: [*inner.persistent(state.inner), *_persistent(state)]
    )


def compressed(inner: Strategy, reducers: Sequence[BucketReducer]) -> Strategy:
    """Return `inner` with compressed gradients, one reducer for each bucket.

    A reducer computes the mean over data-parallel ranks, not the sum. To make up for that, `scale`
    multiplies the loss's gradient by the number of those ranks. With mixed precision, `inner` is
    made by `mixed`: the f32 gradients are compressed, and their mean is rounded to 16 bits.
    """
    strategy = with_reducers(inner, reducers)

    def init(setup: Setup) -> CompressionState:
        state: CompressionState = strategy.init(setup)
        if isinstance(state.buffers.gradients, ShardedGradients):
            state.buffers.gradients.compress = partial(_reduce_unit, weakref.proxy(state))
        return state

    def scale(state: CompressionState, step: int) -> float:
        """Begin a step."""
        state.step = step
        state.loss_scale = inner.scale(state.inner, step)
        state.repeats.clear()
        if isinstance(state.buffers.weights, GatheredParameters):
            state.buffers.weights.gathered_bytes = 0
        return state.loss_scale * state.nodes.size

    def finalize(state: CompressionState, totals: Totals) -> Totals:
        buffers = state.buffers
        if not isinstance(buffers.gradients, ShardedGradients):
            for gap in state.gaps:  # decoding may write to elements that belong to no parameter
                buffers.grads[gap] = 0
        state.gathered_bytes = getattr(buffers.weights, "gathered_bytes", buffers.stored.nbytes)
        return inner.finalize(state.inner, totals)

    return strategy._replace(init=init, scale=scale, filled=_reduce_bucket, finalize=finalize)


def _reduce_bucket(state: CompressionState, i: int) -> None:
    """Write the mean of bucket i to `Buffers.grads`; with ZeRO-1, at least this rank's chunk."""
    base = get_state(state, Sharded)
    reducer = state.reducers[i]
    x = base.buffers.gradients.flat[state.buckets[i]]
    if skips_overflow(state):
        dp = base.setup.mesh.dp
        reduce_scaled(reducer, x, state.loss_scale, dp, base.collectives, base.setup.algorithm)
    else:
        reducer.reduce_and_record(x, base.collectives, base.setup.algorithm)
    if x.dtype != base.buffers.grads.dtype:
        ops.cast_into(base.buffers.grads[state.buckets[i]], x)


def reduce_scaled(
    reducer: BucketReducer,
    x: Array,
    loss_scale: float,
    dp: Communicator,
    collectives: Collectives,
    algorithm: str,
) -> None:
    """Reduce a bucket under f16's loss scale. An overflow changes no residual. Collective."""
    # What overflows f16 is still finite here, and would outlast its step in the residuals.
    all_fit = votes.all_true(dp, largest_magnitude(x) < F16_MAX * dp.size)
    x /= loss_scale  # so that the residuals are valid at every scale
    reducer.reduce_and_record(x, collectives, algorithm, all_fit)
    x *= loss_scale


def _reduce_unit(state: CompressionState, i: int, x: Array) -> None:
    """Reduce a unit of ZeRO-2 or 3, as each micro-batch does at least once."""
    base = get_state(state, Sharded)
    reducer = state.reducers[i]
    reducer.steps = state.step
    reducer.repeat = state.repeats[i]
    state.repeats[i] += 1
    reducer.reduce_and_record(x, base.collectives, base.setup.algorithm)


def _persistent(state: CompressionState) -> list[PersistentArray]:
    """Return each bucket's residuals, shared arrays and counters."""
    entries = []
    for i, (bucket, reducer) in enumerate(zip(state.buckets, state.reducers, strict=True)):
        for name, (start, values, _) in reducer.residuals(bucket.start, state.nodes, state.rank):
            entries.append(PersistentArray(name, RESIDUALS[name], values, start=start, early=True))
        for k, array in enumerate(reducer.shared_arrays()):
            entries.append(PersistentArray(f"reducer.{i}.{k}", "global", array, early=True))
        entries.append(
            PersistentArray(
                f"reducer.{i}",
                "counter",
                counter=reducer.counters(),
                put=reducer.load_counters,
                early=True,
            )
        )
    return entries


def residual_spans(entries: Sequence[PersistentArray], ranks: int) -> list[ResidualSpan]:
    """Return the residuals among the state of one of so many data-parallel ranks."""
    return [
        ResidualSpan(entry.start, entry.array, 1 if entry.name == "owed" else entry.among or ranks)
        for entry in entries
        if entry.name in RESIDUALS and entry.array is not None
    ]


LARGEST_EXPONENT = 256
"""The largest valid exponent in a checkpoint: above any f32's, plus the micro-batches' margin."""


@dataclass
class ReproducibleState(Wrapped):
    """The state of `reproducible`.

    exponent: the next step's gradients are expected below 2^exponent; None before the first.
    """

    exponent: int | None = None


def reproducible(inner: Strategy) -> Strategy:
    """Return `inner` with the persistent exponent of --compress reproducible.

    train/optional/fixed_micro_batches.py computes and sums these gradients before `finalize`, so
    `filled` is never called.
    """

    def persistent(state: ReproducibleState) -> list[PersistentArray]:
        """Return `inner`'s entries and the exponent; an invalid stored exponent is ignored."""

        def put(counter: Any) -> None:
            if counter is None or (type(counter) is int and abs(counter) <= LARGEST_EXPONENT):
                state.exponent = counter

        return [
            *inner.persistent(state.inner),
            PersistentArray("exponent", "counter", counter=state.exponent, put=put, early=True),
        ]

    strategy = wrap_strategy(inner, lambda inner_state, setup: ReproducibleState(inner_state))
    return strategy._replace(persistent=persistent)
