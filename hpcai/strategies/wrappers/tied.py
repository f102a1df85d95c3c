"""Weight tying across pipeline stages, as between a language model's embedding and its head."""

from __future__ import annotations

from dataclasses import dataclass

from hpcai.parallel.stages import TiedParameter
from hpcai.strategies.strategy import Setup, State, Strategy, Totals, Wrapped, wrap_strategy


@dataclass
class Tied(Wrapped):
    """The state of `tied`.

    parameter: the slice of tied parameters, and a communicator of the two ranks that hold it.
    """

    parameter: TiedParameter


def tied(inner: Strategy, parameter: TiedParameter, shards: bool) -> Strategy:
    """Return `inner` with a parameter that two stages hold, and whose gradients they sum.

    Args:
        shards: whether ranks update shards. If so, the two ranks sum first, while gradients are
            unsharded, and broadcast the parameter after the update, since the shards of the two
            copies were summed in different orders. If not, they sum last, so that both get the same
            bits.
    """

    def init(inner_state: State, setup: Setup) -> Tied:
        return Tied(inner_state, parameter)

    def filled(state: Tied, i: int) -> None:
        if shards and i == 0:
            parameter.comm.allreduce(state.buffers.gradients.flat[parameter.where])
        inner.filled(state.inner, i)

    def finalize(state: Tied, totals: Totals) -> Totals:
        if not shards:
            parameter.comm.allreduce(state.buffers.grads[parameter.where])
        return inner.finalize(state.inner, totals)

    def publish(state: Tied) -> None:
        inner.publish(state.inner)
        if shards:
            parameter.comm.broadcast(state.buffers.stored[parameter.where])

    return wrap_strategy(inner, init)._replace(filled=filled, finalize=finalize, publish=publish)
