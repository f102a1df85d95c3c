"""Strategy wrappers for --compress.

`compressed` sends each bucket of gradients through its `BucketReducer`. `reproducible` keeps the
state of sums that have the same bits for any number of ranks.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from hpcai.comm.layout import NodeLayout
from hpcai.comm.protocols import Collectives
from hpcai.core import arena
from hpcai.core.xp import Array
from hpcai.reduce.bucket import BucketPart, BucketReducer
from hpcai.reduce.combine import MAX_GATHER_RANKS, owner_chunk
from hpcai.strategies.sharded import Sharded
from hpcai.strategies.strategy import (
    PersistentArray,
    Setup,
    State,
    Strategy,
    Totals,
    Wrapped,
    wrap_strategy,
)


@dataclass
class CompressionState(Wrapped):
    """The state of `with_reducers`: the buckets and their reducers.

    gaps: slices of the layout that belong to no parameter.
    nodes: the layout of the data-parallel ranks on nodes.
    rank: this rank among them.
    """

    buckets: list[slice]
    reducers: Sequence[BucketReducer]
    gaps: list[slice]
    nodes: NodeLayout
    rank: int


def with_reducers(
    inner: Strategy, reducers: Sequence[BucketReducer], buckets: Sequence[slice] | None = None
) -> Strategy:
    """Return `inner` with a reducer for each bucket, whose state outlives a step.

    The caller reduces arrays by `reduce_into`.

    buckets: slices of the flat layout; by default the buckets of the gradient.
    """

    def init(inner_state: State, setup: Setup) -> CompressionState:
        """Initialize each reducer with its bucket of the gradients, and return the state."""
        grads = inner_state.buffers.grads
        slices = list(setup.buckets if buckets is None else buckets)
        for reducer, bucket in zip(reducers, slices, strict=True):
            reducer.init(grads[bucket])
        dp = setup.mesh.dp
        return CompressionState(
            inner_state, slices, reducers, arena.gaps(setup.model.layout), dp.layout, dp.rank
        )

    return wrap_strategy(inner, init)._replace(
        persistent=lambda state: [*inner.persistent(state.inner), *_persistent(state)]
    )


def reduce_into(
    state: CompressionState, i: int, x: Array, comm: Collectives, algorithm: str
) -> None:
    """Replace x, an array like bucket i, by its mean over `comm`, using that bucket's reducer."""
    state.reducers[i].reduce_and_record(x, comm, algorithm)


def compressed(inner: Strategy, reducers: Sequence[BucketReducer]) -> Strategy:
    """Return `inner` with compressed gradients, one reducer for each bucket.

    A reducer computes the mean over data-parallel ranks, not the sum. To make up for that, `scale`
    multiplies the loss's gradient by the number of those ranks.
    """

    def filled(state: CompressionState, i: int) -> None:
        base: Sharded = state.inner
        bucket = base.buffers.grads[state.buckets[i]]
        reduce_into(state, i, bucket, base.collectives, base.setup.algorithm)

    def finalize(state: CompressionState, totals: Totals) -> Totals:
        for gap in state.gaps:  # decoding may write to elements that belong to no parameter
            state.buffers.grads[gap] = 0
        return inner.finalize(state.inner, totals)

    return with_reducers(inner, reducers)._replace(
        scale=lambda state, step: inner.scale(state.inner, step) * state.inner.setup.mesh.dp.size,
        filled=filled,
        finalize=finalize,
    )


def _persistent(state: CompressionState) -> list[PersistentArray]:
    """Return each bucket's residuals, shared arrays and counters."""
    entries = []
    for i, (bucket, reducer) in enumerate(zip(state.buckets, state.reducers, strict=True)):
        for part in reducer.parts:
            entries += _residuals(part, bucket.start + part.where.start, state.nodes, state.rank)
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


def _residuals(part: BucketPart, start: int, nodes: NodeLayout, rank: int) -> list[PersistentArray]:
    """Return the residuals of a part that begins at position `start` of the flat layout.

    Their names in checkpoints are "memory" for a rank's residual, "residual" for a node's, and
    "owed" for the chunk owners'.
    """
    if part.residual is None:
        return []
    shares = part.node_shares(nodes, rank)
    residuals = [
        PersistentArray(
            "residual", "per_node", part.residual[share], start=start + share.start, early=True
        )
        for share in shares
    ]
    if not shares:
        residuals = [PersistentArray("memory", "per_rank", part.residual, start=start, early=True)]
    # Few nodes all-gather their messages, so that chunks have no owners.
    nodes_gather = shares and len(nodes.nodes) <= MAX_GATHER_RANKS
    if part.owner_residual is None or nodes_gather:
        return residuals
    owned = owner_chunk(nodes, part.residual.size, rank)
    owner_residual = PersistentArray(
        "owed", "owner_share", part.owner_residual[owned], start=start + owned.start, early=True
    )
    return [residuals[0]._replace(has_owners=True), owner_residual]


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

    train/fixed_micro_batches.py computes and sums these gradients before `finalize`, so `filled`
    is never called.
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
