"""Compressed gradients: the reducer of a bucket sends fewer bytes; with a memory it keeps the residual for the next step."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from hpcai.comm.communicator import Communicator
from hpcai.core import arena
from hpcai.core.xp import Array
from hpcai.reduce import states
from hpcai.reduce.counting import CostRecord
from hpcai.reduce.reducer import Reducer
from hpcai.strategies.sharded import Sharded
from hpcai.strategies.strategy import PersistentArray, Setup, State, Strategy, Totals, Wrapped, wrapping


@dataclass
class CompressionState(Wrapped):
    """The state of `with_reducers`: each bucket's reducer, the reducer's state, and a record of its cost (`tallies`).

    gaps: slices of the layout that belong to no parameter.
    """

    buckets: list[slice]
    reducers: Sequence[Reducer]
    states: list[Any]
    gaps: list[slice]
    tallies: list[CostRecord] = field(default_factory=list)


def with_reducers(inner: Strategy, reducers: Sequence[Reducer], buckets: Sequence[slice] | None = None) -> Strategy:
    """Return `inner` with a reducer for each bucket, whose state outlives a step. The caller reduces arrays by `reduce_into`.

    buckets: slices of the flat layout; by default those in which gradients are reduced.
    """

    def init(inner_state: State, setup: Setup) -> CompressionState:
        grads, cuts = inner_state.buffers.grads, list(setup.buckets if buckets is None else buckets)
        made = [reducer.init(grads[cut]) for reducer, cut in zip(reducers, cuts, strict=True)]
        return CompressionState(inner_state, cuts, reducers, made, arena.gaps(setup.model.layout), [CostRecord() for _ in cuts])

    return wrapping(inner, init)._replace(persistent=lambda state: [*inner.persistent(state.inner), *_kept(state)])


def reduce_into(state: CompressionState, i: int, x: Array, comm: Communicator, algorithm: str) -> None:
    """Replace x, an array like bucket i, by its mean over the ranks of `comm`, as the bucket's reducer computes it."""
    with state.tallies[i].of(comm, algorithm) as counted:
        mean, _, state.states[i] = state.reducers[i].reduce(x, counted, state.states[i])
    if mean is not x:
        x[:] = mean


def compressed(inner: Strategy, reducers: Sequence[Reducer]) -> Strategy:
    """Return `inner` with compressed gradients: reducer i replaces bucket i by its mean over data-parallel ranks, not by the sum.

    To make up for that, `scale` multiplies the loss's gradient by the number of data-parallel ranks.
    """

    def filled(state: CompressionState, i: int) -> None:
        base: Sharded = state.inner
        reduce_into(state, i, base.buffers.grads[state.buckets[i]], base.setup.mesh.dp, base.setup.algorithm)

    def finalize(state: CompressionState, totals: Totals) -> Totals:
        for gap in state.gaps:  # decoding may write to elements that belong to no parameter
            state.buffers.grads[gap] = 0
        return inner.finalize(state.inner, totals)

    return with_reducers(inner, reducers)._replace(
        scale=lambda state, step: inner.scale(state.inner, step) * state.inner.setup.mesh.dp.size,
        filled=filled,
        finalize=finalize,
    )


def _kept(state: CompressionState) -> list[PersistentArray]:
    """Return what outlives a step: this rank's memory of each bucket, residuals of owners, state equal on all ranks, counters."""
    found = []
    for i, (bucket, one) in enumerate(zip(state.buckets, state.states, strict=True)):
        for start, remembered in states.remembered(one, bucket.start):
            found.append(PersistentArray("memory", "per_rank", remembered.memory, start=start, early=True))
            if (owed := states.owed_by_owner(remembered)) is not None:
                found.append(PersistentArray("owed", "owner_share", owed, start=start, early=True))
        found += [PersistentArray(f"reducer.{i}.{k}", "global", array, early=True) for k, array in enumerate(states.common(one))]

        def put(counter: Any, i: int = i) -> None:
            state.states[i] = states.with_counters(state.states[i], counter)

        found.append(PersistentArray(f"reducer.{i}", "counter", counter=states.counters(one), put=put, early=True))
    return found
