"""Reducers that decide when and where to compress, for programs that call reducers themselves.

Training runs use `BucketReducer`.

Small arrays are not compressed, since only latency matters for them. The first steps are not
compressed, since their gradients vary widely. Each part of an array can have its own reducer.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from hpcai.comm.base.protocols import Collectives
from hpcai.common.text import counted
from hpcai.common.xp import Array, namespace
from hpcai.ops import signature
from hpcai.ops.signature import takes
from hpcai.reduce.reducers.combine import exact
from hpcai.reduce.reducers.reducer import Reduced, Reducer, State, with_foreign_arrays


def policy(reducer: Reducer, smallest: int = 0, warmup: int = 0) -> Reducer:
    """Use `reducer` for large arrays after a warm-up, and otherwise the exact mean.

    Args:
        reducer: the reducer to wrap.
        smallest: arrays with fewer elements are not compressed.
        warmup: the number of first arrays that are not compressed.

    State: (arrays so far, the reducer's own state, or None for a small array).
    """
    signature.require_counts(policy, 0, smallest=smallest, warmup=warmup)
    plain = exact()

    def init(x: Array) -> State:
        inner = reducer.init(x) if x.size >= smallest else None
        return 0, inner

    @takes(x="f32 n", writes="x")
    def reduce(x: Array, comm: Collectives, state: State) -> Reduced:
        call_count, inner = state
        if x.size < smallest or call_count < warmup:
            return plain.reduce(x, comm, None)._replace(state=(call_count + 1, inner))
        reduced = reducer.reduce(x, comm, inner)
        return reduced._replace(state=(call_count + 1, reduced.state))

    return with_foreign_arrays(Reducer(reducer.name, init, reduce))


class Parts(NamedTuple):
    """The state of `by_parts`: the start of each part, and the state of each part's reducer."""

    starts: tuple[int, ...]
    states: tuple[State, ...]


def by_parts(parts: Sequence[tuple[slice, Reducer]]) -> Reducer:
    """Reduce consecutive slices, which cover the whole array, each by its own reducer.

    State: Parts.
    Raises: ValueError unless slices are consecutive.
    Cost: the sum of the parts' costs; each part has its own calls.
    """
    names = list(dict.fromkeys(reducer.name for _, reducer in parts))
    slices = [where for where, _ in parts]
    starts = [where.start for where in slices]
    ends = [0] + [where.stop for where in slices]
    if not parts or starts != ends[:-1]:
        raise ValueError(f"by_parts expected consecutive slices from 0 on, got {slices}")

    def init(x: Array) -> State:
        states = tuple(reducer.init(x[where]) for where, reducer in parts)
        return Parts(tuple(starts), states)

    @takes(x="f32 n", writes="x")
    def reduce(x: Array, comm: Collectives, state: State) -> Reduced:
        """Average each slice of x in place; the residual is None if no part has one."""
        if ends[-1] not in (x.size, None):
            raise ValueError(
                f"by_parts expected an array of {counted(ends[-1], 'element')}, got {x.size}"
            )
        states = []
        residual = None
        for (where, reducer), inner in zip(parts, state.states, strict=True):
            reduced = reducer.reduce(x[where], comm, inner)
            x[where] = reduced.mean
            states.append(reduced.state)
            if reduced.residual is not None:
                if residual is None:
                    residual = namespace(x).zeros_like(x)
                residual[where] = reduced.residual
        return Reduced(x, residual, Parts(state.starts, tuple(states)))

    return with_foreign_arrays(Reducer(" and ".join(names), init, reduce))
