"""Replicas that diverge: each trains on its own samples, and a wrapper decides when they agree.

The gradient of a replica is the sum over its samples, divided by the size of the global batch and
multiplied by the number of replicas. So its mean over replicas is the gradient of the global batch,
however samples are divided, and the learning rate is that of synchronous training.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Iterator
from contextlib import AbstractContextManager
from dataclasses import dataclass, field

from hpcai.comm import Background, Communicator, Deferred, all_or_none, votes
from hpcai.common.xp import Array
from hpcai.errors import NonFiniteError
from hpcai.parallel import gradient_sums
from hpcai.parallel.mesh import replica_mesh
from hpcai.strategies import sync_points
from hpcai.strategies.strategy import (
    PersistentArray,
    Role,
    Setup,
    State,
    StepReport,
    Strategy,
    Trainer,
    Wrapped,
    get_state,
    wrap_strategy,
)


@dataclass
class LocalProgress:
    """The steps that a replica has made since the last sync point.

    reports: one for each step, of the replica's own samples.
    exchange_pending: whether the exchange after the last step is still to be made.
    failure: the error that stopped the replica.
    """

    reports: list[StepReport] = field(default_factory=list)
    exchange_pending: bool = False
    failure: Exception | None = None


@dataclass
class DivergedReplicas(Wrapped):
    """The state of `diverging`.

    world: all ranks.
    replica: the ranks of this replica.
    across: one rank of each replica, all with the same part of the model.
    buckets: see Setup.
    warmup: see `diverging`.
    executor: the executor that runs collectives beside the steps.
    local_params: a copy of this replica's parameters while `buffers` has the replicas' mean, and
        until a checkpoint is read.
    elastic: whether the run continues without ranks that fail.
    step: the current step.
    """

    world: Communicator
    replica: Communicator
    across: Communicator
    buckets: list[slice]
    algorithm: str
    warmup: int
    executor: Background | Deferred
    local_params: Array | None
    elastic: bool
    step: int = 0
    progress: LocalProgress = field(default_factory=LocalProgress)

    @property
    def local_steps(self) -> int:
        """The number of local steps, including the current one; 0 or less during the warm-up."""
        return self.step + 1 - self.warmup

    @property
    def role(self) -> Role:
        """This rank's role.

        All ranks sum gradients and losses during the warm-up, afterwards only the ranks of a
        replica.
        """
        group = self.replica if self.local_steps > 0 else self.world
        return Role(
            group,
            groups=self.world.size / group.size,
            portion=(self.across.rank, self.across.size),
            lockstep=False,
        )

    def together(self) -> AbstractContextManager[None]:
        """See Strategy.together."""
        return all_or_none(self.world.transport) if self.elastic else contextlib.nullcontext()


def diverging(
    inner: Strategy, warmup: int = 0, background: bool = False, elastic: bool = False
) -> Strategy:
    """Return `inner` within each replica, whose ranks sum gradients only among themselves.

    Args:
        warmup: in this many first steps gradients are summed over all replicas (post-local SGD, Lin
            et al., arXiv:1808.07217).
        background: whether a thread runs a wrapper's collectives while the replica computes.
        elastic: whether the run continues without ranks that fail.
    """

    def init(setup: Setup) -> DivergedReplicas:
        """Initialize `inner` on the mesh of this replica alone, and return the state."""
        local_mesh = replica_mesh(setup.mesh)
        inner_state = inner.init(setup._replace(mesh=local_mesh))
        across = setup.mesh.dp
        uses_thread = background and votes.all_true(across, across.transport.serves_threads())
        return DivergedReplicas(
            inner_state,
            world=setup.mesh.world,
            replica=local_mesh.world,
            across=across,
            buckets=setup.buckets,
            algorithm=setup.algorithm,
            warmup=warmup,
            executor=Background() if uses_thread else Deferred(),
            local_params=inner_state.buffers.params.copy(),
            elastic=elastic,
        )

    def scale(state: DivergedReplicas, step: int) -> float:
        state.step = step
        replicas = state.across.size if state.local_steps > 0 else 1
        return inner.scale(state.inner, step) * replicas

    def filled(state: DivergedReplicas, i: int) -> None:
        inner.filled(state.inner, i)
        if state.local_steps <= 0:
            bucket = state.buffers.grads[state.buckets[i]]
            gradient_sums.allreduce(state.across, bucket, state.algorithm)

    def restored(state: DivergedReplicas) -> None:
        if state.local_params is not None:
            state.buffers.params[...] = state.local_params
            state.local_params = None
        inner.restored(state.inner)

    @contextlib.contextmanager
    def agreed(state: DivergedReplicas) -> Iterator[None]:
        """Replace the parameters by the replicas' mean for the duration of the context."""
        state.executor.wait()
        params = state.buffers.params
        state.local_params = params.copy()
        state.across.allreduce(params, "mean", algorithm=state.algorithm)
        inner.restored(state.inner)
        try:
            yield
        finally:
            restored(state)

    return wrap_strategy(inner, _no_state)._replace(
        init=init,
        scale=scale,
        filled=filled,
        persistent=lambda state: _persistent(state, inner.persistent(state.inner)),
        restored=restored,
        agreed=agreed,
        role=lambda state: state.role,
        together=DivergedReplicas.together,
        run=_run,
        hand_over=_hand_over,
    )


def _run(state: DivergedReplicas, trainer: Trainer) -> bool:
    """Make local steps up to the next sync point; return False during the warm-up.

    Raises: NonFiniteError, on all ranks alike, if the loss or a gradient of any replica is NaN or
        infinite.
    """
    if trainer.step < state.warmup:
        return False
    progress = state.progress
    for step in trainer.next_steps():
        with trainer.timed():
            _local_step(state, trainer, step)
    state.executor.wait()
    with state.together():
        reports, step_s = sync_points.sum_reports(
            trainer.mesh, progress.reports, state.across.size, progress.failure
        )
    trainer.complete(reports, step_s)
    state.progress = LocalProgress()
    return True


def _local_step(state: DivergedReplicas, trainer: Trainer, step: int) -> None:
    """Make a step, and record its report.

    A replica that has failed computes no more. It still takes part in the exchanges up to the next
    sync point, since the other replicas wait for it.
    """
    progress = state.progress
    # Ranks fetch from files together, and a failure there must find them all at the same step.
    with state.together() if trainer.dataset.source().in_files else contextlib.nullcontext():
        batch = trainer.batch(step)
    # If the step fails, this report stays, and its NaN tells all ranks at the next sync point.
    report = StepReport(
        loss_sum=math.nan,
        targets=1,
        grad_norm=math.nan,
        step_s=0.0,
        comm_s=0.0,
        votes=trainer.votes.copy(),
    )
    state.step = step
    if progress.failure is None:
        try:
            report = trainer.compute_and_update(batch)
        except NonFiniteError as error:
            progress.failure = error
    local_targets = len(batch.x) * trainer.dataset.targets_a_sample
    progress.reports.append(report._replace(targets=local_targets))
    # If a rank fails during the exchange, this flag stays set, and `_hand_over` repeats it.
    progress.exchange_pending = True
    progress.reports[-1] = trainer.publish(progress.reports[-1])
    progress.exchange_pending = False


def _hand_over(state: DivergedReplicas, new_state: State, trainer: Trainer) -> list[StepReport]:
    """Make the exchange that a failure prevented, if any, among the surviving ranks.

    Return the reports since the last sync point, summed over these ranks. `state` does not change.
    Raises: as `_run`.
    """
    progress = state.progress
    mesh = trainer.mesh
    if not progress.reports:
        return []
    if progress.exchange_pending:
        get_state(new_state, DivergedReplicas).step = trainer.step + len(progress.reports) - 1
        trainer.publish(progress.reports[-1])
    reports, _ = sync_points.sum_reports(mesh, progress.reports, mesh.dp.size, progress.failure)
    return reports


def _no_state(inner_state: State, setup: Setup) -> State:
    raise AssertionError("diverging has an init of its own")


def _persistent(state: DivergedReplicas, inner: list[PersistentArray]) -> list[PersistentArray]:
    """Return the replicas' mean parameters, and this replica's parameters and optimizer state.

    inner: the wrapped strategy's entries; its replicated optimizer state differs by replica here.
    """
    arrays = []
    for entry in inner:
        if entry.placement == "replicated" and entry.name != "params":
            name = f"replica.{entry.name}"
            arrays.append(entry._replace(name=name, placement="per_rank", fallback=entry.name))
        else:
            arrays.append(entry)
    if state.local_params is not None:
        arrays.append(
            PersistentArray("replica.params", "per_rank", state.local_params, fallback="params")
        )
    return arrays
