"""Replicas that go apart: each makes steps on its own samples, and a strategy around this one says when and how they agree.

The gradient of a replica is the sum over its samples, divided by the size of the global batch and multiplied by the number of
replicas. So its mean over replicas is the gradient of the global batch, however samples are divided, and the learning rate is
that of synchronous training.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from contextlib import AbstractContextManager
from dataclasses import dataclass

from hpcai.comm.background import Background, Deferred
from hpcai.comm.communicator import Communicator
from hpcai.comm.rank_failure import all_or_none
from hpcai.core.xp import Array
from hpcai.parallel.mesh import of_replica
from hpcai.strategies.strategy import PersistentArray, Setup, State, Strategy, Wrapped, wrapping


@dataclass
class DivergedReplicas(Wrapped):
    """The state of `diverging`.

    world, replica: all ranks, and those of this replica; across: one rank of each replica, those that hold the same part of the
    model; buckets: see Setup; warmup: see `diverging`; carrier: runs collectives beside the steps; own: a copy of this replica's
    parameters while `buffers` has the agreed ones, and until a checkpoint is read; outlives: whether ranks go on without those
    that fail; step: the step under way.
    """

    world: Communicator
    replica: Communicator
    across: Communicator
    buckets: list[slice]
    algorithm: str
    warmup: int
    carrier: Background | Deferred
    own: Array | None
    outlives: bool
    step: int = 0

    @property
    def done(self) -> int:
        """The number of steps apart, with the one under way; 0 or less while gradients are summed."""
        return self.step + 1 - self.warmup

    @property
    def group(self) -> Communicator:
        """The ranks that sum gradients and losses in the step under way."""
        return self.replica if self.done > 0 else self.world

    def together(self) -> AbstractContextManager[None]:
        """Return a context for what all ranks do together. Where ranks go on without those that fail, it counts for all or for
        none, so that a failure finds them all at the same place.
        """
        return all_or_none(self.world.transport) if self.outlives else contextlib.nullcontext()


def diverging(inner: Strategy, warmup: int = 0, beside: bool = False, outlives: bool = False) -> Strategy:
    """Return `inner` within each replica alone: its ranks sum gradients among themselves, not with other replicas.

    warmup: in the first `warmup` steps gradients are summed over all replicas (post-local SGD, Lin et al., arXiv:1808.07217).
    beside: whether a thread runs the collectives of the strategy around this one while the replica goes on. outlives: see Apart.
    """

    def init(setup: Setup) -> DivergedReplicas:
        whole, here = setup.mesh, of_replica(setup.mesh)
        inner_state, across = inner.init(setup._replace(mesh=here)), whole.dp
        carrier = Background() if beside and all(across.allgather_object(across.transport.serves_threads())) else Deferred()
        own = inner_state.buffers.params.copy()
        return DivergedReplicas(
            inner_state, whole.world, here.world, across, setup.buckets, setup.algorithm, warmup, carrier, own, outlives
        )

    def scale(state: DivergedReplicas, step: int) -> float:
        state.step = step
        return inner.scale(state.inner, step) * (state.across.size if state.done > 0 else 1)

    def filled(state: DivergedReplicas, i: int) -> None:
        inner.filled(state.inner, i)
        if state.done <= 0:
            state.across.allreduce(state.buffers.grads[state.buckets[i]], algorithm=state.algorithm)

    def restored(state: DivergedReplicas) -> None:
        if state.own is not None:
            state.buffers.params[...] = state.own
            state.own = None
        inner.restored(state.inner)

    @contextlib.contextmanager
    def agreed(state: DivergedReplicas) -> Iterator[None]:
        state.carrier.wait()
        params = state.buffers.params
        state.own = params.copy()
        state.across.allreduce(params, "mean", algorithm=state.algorithm)
        inner.restored(state.inner)
        try:
            yield
        finally:
            restored(state)

    return wrapping(inner, _no_state)._replace(
        init=init,
        scale=scale,
        filled=filled,
        persistent=lambda state: _kept(state, inner.persistent(state.inner)),
        restored=restored,
        agreed=agreed,
    )


def _no_state(inner_state: State, setup: Setup) -> State:
    raise AssertionError("apart has an init of its own")


def _kept(state: DivergedReplicas, inner: list[PersistentArray]) -> list[PersistentArray]:
    """Return what outlives a step: the agreed parameters, and for each replica its own parameters and optimizer state."""
    found = [
        one._replace(name=f"replica.{one.name}", placement="per_rank", otherwise=one.name)
        if one.placement == "replicated" and one.name != "params"
        else one
        for one in inner
    ]
    return found if state.own is None else [*found, PersistentArray("replica.params", "per_rank", state.own, otherwise="params")]
