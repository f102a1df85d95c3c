"""Push-sum gossip: after each step a replica sends half of its weight to a peer, without waiting.

Each replica has a weight, 1 at first. A peer receives half of it, with a copy of the parameters,
and takes the weighted mean of both replicas. So only the optimizers' steps change the sum over
replicas of weight times parameters, messages in flight included, however late a message is. The
learning rate is divided by the weight, so that each gradient changes the sum alike. No replica
needs an answer, so replicas cannot deadlock.

Replicas that wait for nobody make unequal numbers of steps. The batches up to the next sync point
are therefore cut into parts, one for each replica and step, and the parts are assigned by the
replicas' speeds. At the sync point all replicas take their weighted mean.

Source: stochastic gradient push, Assran et al., arXiv:1811.10792, without its rounds, as in GoSGD,
    Blot et al., arXiv:1611.09726.
"""

from __future__ import annotations

import contextlib
import heapq
import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from time import perf_counter

import numpy as np

from hpcai.errors import HpcaiError, RankFailed, StallError
from hpcai.strategies.decentralized.messages import GossipChannel
from hpcai.strategies.decentralized.replicas import DivergedReplicas
from hpcai.strategies.parameter_server.ledger import BatchPart
from hpcai.strategies.strategy import (
    Role,
    Setup,
    State,
    StepReport,
    Strategy,
    Totals,
    Trainer,
    Wrapped,
    get_state,
    wrap_strategy,
)
from hpcai.strategies.sync_points import LocalSums, run_to_sync_point, train_step


@dataclass
class PushSum(Wrapped):
    """The state of `push_sum`.

    replicas: the state of `diverging`.
    channel: this replica's weight and its messages.
    part_s: for each replica, the seconds that a part took before the last sync point.
    task: the current part.
    """

    replicas: DivergedReplicas
    channel: GossipChannel
    part_s: list[float]
    task: BatchPart

    def make_steps(self, steps: range, compute: Callable[[int], StepReport]) -> LocalSums:
        """Make these steps with the other replicas. Collective.

        compute(step): makes a step on the part `task` of the batch.

        Returns: this rank's sums, with the error that stopped it, if any.
        """
        started = perf_counter()
        comm = self.replicas.across
        sums = np.zeros((len(steps), 2))  # columns: loss, gradient norm
        failure = None
        parts = assign_parts(steps.start, len(steps), self.part_s)[comm.rank]
        with self._gossiping():
            try:
                for task in parts:
                    self.task = task
                    report = compute(task.step)
                    sums[task.step - steps.start] += report.loss_sum, report.grad_norm
            except (RankFailed, StallError):
                raise
            except (HpcaiError, OSError) as error:
                sums[0, 0] = math.nan  # tells all ranks of the failure (see LocalSums)
                failure = error
            computed_s = perf_counter() - started
        part_s = np.zeros(comm.size)
        part_s[comm.rank] = computed_s / len(parts)
        self.part_s = comm.allreduce(part_s, out=part_s).tolist()
        return LocalSums(sums, perf_counter() - started - computed_s, failure)

    @contextlib.contextmanager
    def _gossiping(self) -> Iterator[None]:
        """Return a context in which replicas make their own steps.

        All replicas have the same parameters afterwards.
        """
        self.channel.begin()
        self.resume_messages()
        try:
            yield
            self.pause_messages()
        except BaseException as error:
            self.channel.paused.set()
            self.replicas.executor.abandon(error)
            raise
        self.channel.end()
        # The weights add up to the number of replicas, so this is the weighted mean.
        params = self.buffers.params
        params *= self.channel.weight
        self.replicas.across.allreduce(params, "mean", algorithm=self.replicas.algorithm)
        self.channel.weight = 1.0

    def resume_messages(self) -> None:
        """Handle messages in the background, during computation."""
        self.channel.paused.clear()
        self.replicas.executor.start(self.channel.progress)

    def pause_messages(self) -> None:
        """Stop the background work, so that this thread may use the channel."""
        self.channel.paused.set()
        self.replicas.executor.wait()


def push_sum(inner: Strategy) -> Strategy:
    """Return `inner`, made by `diverging` with a background thread, with asynchronous gossip.

    Cost: a replica sends its parameters once a step at most, and receives those of log2(replicas)
        others at most.
    """

    def init(inner_state: State, setup: Setup) -> PushSum:
        replica = get_state(inner_state, DivergedReplicas)
        comm = replica.across
        channel = GossipChannel(comm, inner_state.buffers.params)
        return PushSum(inner_state, replica, channel, [1.0] * comm.size, BatchPart(0, comm.rank))

    def update(state: PushSum, totals: Totals, step: int, lr: float) -> None:
        inner.update(state.inner, totals, step, lr / state.channel.weight)

    def publish(state: PushSum) -> None:
        """After the warm-up, absorb the parameters that have arrived, and send to a peer."""
        if state.replicas.local_steps <= 0:
            inner.publish(state.inner)
            return
        state.pause_messages()
        state.channel.absorb()
        state.channel.send_half()
        inner.publish(state.inner)
        state.resume_messages()

    def role(state: PushSum) -> Role:
        return inner.role(state.inner)._replace(
            portion=(state.task.part, state.replicas.across.size), asynchronous=True
        )

    def run(state: PushSum, trainer: Trainer) -> bool:
        """Make the steps up to the next sync point; return False during the warm-up."""
        if trainer.step < state.replicas.warmup:
            return False
        steps = trainer.next_steps()

        def work() -> LocalSums:
            sums = state.make_steps(steps, lambda step: train_step(trainer, trainer.batch(step)))
            inner.restored(state.inner)
            return sums

        run_to_sync_point(trainer, steps, work, state.replicas.across.size)
        return True

    return wrap_strategy(inner, init)._replace(
        update=update,
        publish=publish,
        agreed=lambda state: contextlib.nullcontext(),
        role=role,
        run=run,
    )


def assign_parts(first: int, count: int, part_s: Sequence[float]) -> list[list[BatchPart]]:
    """Return each replica's parts of the batches of `count` steps from step `first`.

    Each replica gets one part, and each further part goes to the replica that would finish it
    first.

    part_s: for each replica, the seconds that a part takes.

    >>> [len(parts) for parts in assign_parts(0, 11, [1.0, 1.0, 2.0, 4.0])]
    [16, 16, 8, 4]
    """
    ranks = len(part_s)
    tasks = [BatchPart(first + i, part) for i in range(count) for part in range(ranks)]
    assigned = [[task] for task in tasks[:ranks]]
    # For each replica, the time at which it would finish one more part.
    finish_times = [(2 * seconds, rank) for rank, seconds in enumerate(part_s)]
    heapq.heapify(finish_times)
    for task in tasks[ranks:]:
        finish_s, rank = finish_times[0]
        assigned[rank].append(task)
        heapq.heapreplace(finish_times, (finish_s + part_s[rank], rank))
    return assigned
