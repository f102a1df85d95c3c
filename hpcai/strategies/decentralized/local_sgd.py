"""Local SGD and DiLoCo: replicas make H local steps.

An outer optimizer then applies the mean of their changes, and all replicas continue from its
result.

    anchor   the outer parameters, the same on all ranks
    change   anchor - parameters of a replica, which serves as the gradient of the outer step

An outer step of SGD with learning rate 1 gives the mean of the replicas (local SGD, Stich,
arXiv:1805.09767). DiLoCo takes Nesterov's momentum (Douillard et al., arXiv:2311.08105). With
fragments, the flat arrays are cut into F slices that are sent in turn, spread over the round. With
a delay, a thread sends a fragment while the replicas make that many more steps; the result is then
mixed with each replica's current fragment (Douillard et al., arXiv:2501.18512).
"""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from hpcai.common import arena
from hpcai.common.arena import Layout, Slot
from hpcai.common.xp import Array, namespace
from hpcai.optim.optimizers import Optimizer
from hpcai.optim.optimizers import State as OptimizerState
from hpcai.reduce import BucketReducer
from hpcai.strategies.decentralized.replicas import DivergedReplicas
from hpcai.strategies.strategy import (
    PersistentArray,
    Setup,
    State,
    Strategy,
    Wrapped,
    find_state,
    get_state,
    wrap_strategy,
)
from hpcai.strategies.wrappers.compressed import CompressionState, with_reducers


class ExchangePlan(NamedTuple):
    """The schedule on which fragments are exchanged.

    every: the steps of a round, H.
    fragments: consecutive slices of the flat layout.
    delay: the steps between the start of a fragment's exchange and its outer step; below `every`.
    alpha: the weight of a replica's own parameters in the mixture afterwards (0: none; 1 would
        ignore the other replicas).
    """

    every: int
    fragments: Sequence[slice]
    delay: int = 0
    alpha: float = 0.0

    def starts_exchange(self, i: int, steps_done: int) -> bool:
        """Return whether the exchange of fragment i starts after `steps_done` steps."""
        offset = (i + 1) * self.every // len(self.fragments)
        return steps_done > 0 and (steps_done - offset) % self.every == 0

    def ends_exchange(self, i: int, steps_done: int) -> bool:
        """Return whether the outer step of fragment i is made after `steps_done` steps."""
        return self.starts_exchange(i, steps_done - self.delay)


@dataclass
class Outer(Wrapped):
    """The state of `outer`.

    replicas: the state of `diverging`.
    anchor: the outer parameters.
    sent: the changes, which an exchange replaces by their means.
    optimizer: the outer optimizer's state.
    in_flight: for each fragment, whether its outer step is pending.
    gaps: the padding of the layout.
    """

    replicas: DivergedReplicas
    anchor: Array
    sent: Array
    optimizer: OptimizerState
    in_flight: list[bool]
    gaps: list[slice]


def outer(
    inner: Strategy,
    plan: ExchangePlan,
    optimizer: Optimizer,
    lr: float,
    reducers: Sequence[BucketReducer] = (),
) -> Strategy:
    """Return `inner`, which is made by `diverging`, with outer steps by this plan.

    reducers: for each fragment, how its changes are reduced; by default uncompressed.
    """
    if reducers:
        inner = with_reducers(inner, reducers, plan.fragments)

    def init(inner_state: State, setup: Setup) -> Outer:
        """Return the state, with the current parameters as the anchor and nothing in flight."""
        replica = get_state(inner_state, DivergedReplicas)
        buffers = inner_state.buffers
        anchor = buffers.params.copy()
        # Changes can reuse the gradients' buffer between steps, but not with a delay, when steps
        # run during the exchange.
        reuses_grads = plan.delay == 0 and buffers.grads.dtype == anchor.dtype
        sent = buffers.grads if reuses_grads else namespace(anchor).zeros_like(anchor)
        return Outer(
            inner_state,
            replicas=replica,
            anchor=anchor,
            sent=sent,
            optimizer=optimizer.init(anchor),
            in_flight=[False] * len(plan.fragments),
            gaps=arena.gaps(setup.model.layout),
        )

    def publish(state: Outer) -> None:
        """Start the exchanges that are due, make the outer steps that are due, then publish."""
        steps_done = state.replicas.local_steps
        if steps_done == 0:  # replicas diverge after this step
            state.anchor[...] = state.buffers.params
        for i in range(len(plan.fragments)):
            if plan.starts_exchange(i, steps_done):
                _start_exchange(state, plan, i)
            if state.in_flight[i] and plan.ends_exchange(i, steps_done):
                with state.replicas.together():
                    state.replicas.executor.wait()
                _outer_step(state, plan, i, optimizer, lr)
        inner.publish(state.inner)

    return wrap_strategy(inner, init)._replace(
        publish=publish,
        persistent=lambda state: [*inner.persistent(state.inner), *_persistent(state, plan)],
    )


def _start_exchange(state: Outer, plan: ExchangePlan, i: int) -> None:
    """Start to reduce the changes of fragment i."""
    where = plan.fragments[i]
    replica = state.replicas
    change = state.sent[where]
    namespace(change).subtract(state.anchor[where], state.buffers.params[where], out=change)
    state.in_flight[i] = True
    compression = find_state(state.inner, CompressionState)
    if compression is None:
        replica.executor.start(_mean_into, replica, change)
    else:
        reducer = compression.reducers[i]
        replica.executor.start(reducer.reduce_and_record, change, replica.across, replica.algorithm)


def _mean_into(replica: DivergedReplicas, change: Array) -> None:
    replica.across.allreduce(change, "mean", algorithm=replica.algorithm)


def _outer_step(state: Outer, plan: ExchangePlan, i: int, optimizer: Optimizer, lr: float) -> None:
    """Make the outer step of fragment i, and mix its result with this replica's parameters."""
    where = plan.fragments[i]
    for gap in state.gaps:
        if where.start <= gap.start < where.stop:
            # decoding may write to elements that belong to no parameter
            state.sent[gap] = 0
    anchor = state.anchor[where]
    params = state.buffers.params[where]
    outer_state = {name: array[where] for name, array in state.optimizer.items()}
    # The step number is always 0, and the gradient's scale 1.
    optimizer.update(anchor, state.sent[where], outer_state, 0, lr, 1.0)
    state.in_flight[i] = False
    if plan.alpha:
        params *= plan.alpha
        params += (1 - plan.alpha) * anchor
    else:
        params[...] = anchor


def _persistent(state: Outer, plan: ExchangePlan) -> list[PersistentArray]:
    """Return the outer parameters and momentum, and with a delay the changes in flight."""
    arrays = [PersistentArray("outer.params", "replicated", state.anchor, fallback="params")]
    arrays += [
        PersistentArray(f"outer.{name}", "replicated", array)
        for name, array in state.optimizer.items()
    ]
    if not plan.delay:
        return arrays
    schedule = [plan.every, plan.delay, len(plan.fragments)]

    def put(counter: Any) -> None:
        # The counter is [*schedule, in_flight]. Pending steps of another schedule are dropped.
        is_same_schedule = isinstance(counter, list) and counter[:-1] == schedule
        if is_same_schedule and len(counter[-1]) == len(plan.fragments):
            state.in_flight[:] = counter[-1]

    counter = [*schedule, list(state.in_flight)]
    return [
        *arrays,
        PersistentArray("outer.sent", "replicated", state.sent),
        PersistentArray("outer.in_flight", "counter", counter=counter, put=put),
    ]


def fragment_layout(layout: Layout, count: int) -> tuple[Layout, list[slice]]:
    """Cut a flat layout into `count` slices of nearly equal length, between rows of arrays.

    There are fewer slices if there are fewer rows.

    Returns: the layout with arrays cut at the same positions, and the slices.

    >>> layout, slices = fragment_layout(arena.layout({"weight": (6, 16), "bias": (16,)}), 2)
    >>> slices
    [slice(0, 64, None), slice(64, 112, None)]
    >>> [(slot.name, slot.shape) for slot in layout.slots]
    [('weight', (4, 16)), ('weight', (2, 16)), ('bias', (16,))]
    """
    boundaries = {_nearest_row(layout, i * layout.size // count) for i in range(1, count)}
    cuts = sorted(boundaries - {0, layout.size})
    slots = [piece for slot in layout.slots for piece in _split_slot(slot, cuts)]
    slices = [slice(start, stop) for start, stop in itertools.pairwise([0, *cuts, layout.size])]
    return Layout(tuple(slots), layout.size), slices


def _nearest_row(layout: Layout, position: int) -> int:
    """Return the nearest position at which a row begins, or an array with its padding ends."""
    ends = [*(slot.start for slot in layout.slots[1:]), layout.size]
    slot, end = next(
        (slot, end) for slot, end in zip(layout.slots, ends, strict=True) if position < end
    )
    size = slot.stop - slot.start
    row_size = max(1, size // slot.shape[0]) if slot.shape else size
    nearest = slot.start + round((position - slot.start) / row_size) * row_size
    return end if nearest >= slot.stop else nearest


def _split_slot(slot: Slot, cuts: Sequence[int]) -> list[Slot]:
    """Return the parts of an array between these positions, each of complete rows."""
    inner_cuts = [cut for cut in cuts if slot.start < cut < slot.stop]
    if not inner_cuts:
        return [slot]
    row_size = (slot.stop - slot.start) // slot.shape[0]
    return [
        Slot(slot.name, ((stop - start) // row_size, *slot.shape[1:]), start, stop)
        for start, stop in itertools.pairwise([slot.start, *inner_cuts, slot.stop])
    ]
