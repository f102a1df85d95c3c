"""Gossip in which no replica waits for another: after each of its steps it gives half of its weight away.

Each replica has a weight, 1 at first. Another one gets half of it, with a copy of the parameters, and takes the mean of both by
weight. So the sum over replicas of weight times parameters, messages under way included, changes by the optimizers' steps alone,
however late a message is. The learning rate is divided by the weight, so that each gradient changes the sum alike. Nobody needs
an answer, so replicas cannot wait for each other in a circle.

Replicas that wait for nobody make unequal numbers of steps. The batches of some steps are therefore cut into parts, one for each
replica and step, and are shared out by the replicas' speeds (train/asynchronous/push_sum.py). When all parts are done ranks
meet, and take the
mean of all by weight.

Source: stochastic gradient push, Assran et al., arXiv:1811.10792, without its rounds, as in GoSGD, Blot et al., arXiv:1611.09726.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from dataclasses import dataclass

import numpy as np

from hpcai.strategies.decentralised.messages import Passing
from hpcai.strategies.decentralised.replicas import DivergedReplicas
from hpcai.strategies.parameter_server.ledger import BatchPart
from hpcai.strategies.strategy import Setup, State, Strategy, Totals, Wrapped, find_state, wrapping


@dataclass
class PushSum(Wrapped):
    """The state of `push_sum`.

    apart: the state of the replicas; passing: the weight of this one, and what is on its way; part_s: for each replica the
    seconds in which it made a part before ranks last met; task: the part under way.
    """

    apart: DivergedReplicas
    passing: Passing
    part_s: list[float]
    task: BatchPart

    @property
    def portion(self) -> tuple[int, int]:
        """The number of the part under way, and the number of parts of a batch."""
        return self.task.part, self.apart.across.size

    @contextlib.contextmanager
    def alone(self) -> Iterator[None]:
        """Return a context in which replicas make steps of their own. All have the same parameters afterwards."""
        self.passing.begin()
        self.go_on()
        try:
            yield
            self.rest()
        except BaseException as error:
            self.passing.still.set()
            self.apart.carrier.abandon(error)
            raise
        self.passing.end()
        params = self.buffers.params
        params *= self.passing.weight
        self.apart.across.allreduce(params, "mean", algorithm=self.apart.algorithm)
        self.passing.weight = 1.0

    def go_on(self) -> None:
        """Let messages move beside computation."""
        self.passing.still.clear()
        self.apart.carrier.start(self.passing.move)

    def rest(self) -> None:
        """Let this thread have the messages again."""
        self.passing.still.set()
        self.apart.carrier.wait()

    def met(self, part_s: float) -> None:
        """Tell the others in how many seconds this replica made a part. Collective."""
        seconds = np.zeros(self.apart.across.size)
        seconds[self.apart.across.rank] = part_s
        self.part_s = self.apart.across.allreduce(seconds).tolist()


def push_sum(inner: Strategy) -> Strategy:
    """Return `inner`, which is made by `apart` with `beside`, with gossip that waits for nobody.

    Cost: a replica sends its parameters once a step at most, and receives those of log2(replicas) others at most.
    """

    def init(inner_state: State, setup: Setup) -> PushSum:
        replica = find_state(inner_state, DivergedReplicas)
        assert replica is not None
        comm = replica.across
        passing = Passing(comm, inner_state.buffers.params)
        return PushSum(inner_state, replica, passing, [1.0] * comm.size, BatchPart(0, comm.rank))

    def update(state: PushSum, totals: Totals, step: int, lr: float) -> None:
        inner.update(state.inner, totals, step, lr / state.passing.weight)

    def publish(state: PushSum) -> None:
        if state.apart.done <= 0:
            inner.publish(state.inner)
            return
        state.rest()
        state.passing.take()
        state.passing.give()
        inner.publish(state.inner)
        state.go_on()

    return wrapping(inner, init)._replace(update=update, publish=publish, agreed=lambda state: contextlib.nullcontext())
