"""Gossip: after each step a replica mixes its parameters with those of a few others, and no sum over all ranks is needed.

Source: D-PSGD, Lian et al., arXiv:1705.09056. There a replica adds its update after it has mixed; here it mixes what it has
updated, so that on the complete graph gossip is synchronous training. The mean over all replicas every so many steps is
Gossip-PGA (Chen et al., arXiv:2105.09080).
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from hpcai.comm.communicator import Communicator
from hpcai.compress.codec import Codec, add_decoded
from hpcai.core.xp import Array, namespace
from hpcai.strategies.decentralised.replicas import DivergedReplicas
from hpcai.strategies.decentralised.topology import Round, Topology
from hpcai.strategies.strategy import PersistentArray, Setup, State, Strategy, Wrapped, find_state, wrapping

CHUNK_ELEMENTS = 1 << 20
"""Elements of a piece of the parameters that is sent and mixed at a time."""


class Peer(NamedTuple):
    """One term of a round as a rank sees it: the weight, the rank whose parameters it gets, and the rank that gets its own."""

    weight: float
    source: int
    to: int


def peers(terms: Round, rank: int) -> list[Peer]:
    """Return the terms of a round in which this rank gets parameters of others."""
    return [Peer(w, int(sources[rank]), int((sources == rank).argmax())) for w, sources in terms if sources[rank] != rank]


def gossip(inner: Strategy, topology: Topology, seed: int, global_every: int = 0) -> Strategy:
    """Return `inner`, which is made by `apart`, with a round of gossip after each step.

    global_every: replicas take the mean of all after so many steps (0: never).
    """

    def publish(state: State) -> None:
        replica, params = _apart(state), state.buffers.params
        if replica.local_steps > 0:
            terms = topology.round(replica.across.size, replica.local_steps - 1, seed)
            if _is_global(replica.local_steps, global_every) or len(terms) == replica.across.size:  # each rank gets from all
                replica.across.allreduce(params, "mean", algorithm=replica.algorithm)
            else:
                mix_into(params, replica.across, peers(terms, replica.across.rank))
        inner.publish(state)

    return inner._replace(publish=publish)


def _apart(state: State) -> DivergedReplicas:
    found = find_state(state, DivergedReplicas)
    assert found is not None
    return found


def _is_global(done: int, every: int) -> bool:
    return every > 0 and done % every == 0


def mix_into(params: Array, comm: Communicator, others: Sequence[Peer]) -> None:
    """Replace `params` by its weighted sum with those of other ranks, which make the matching calls."""
    own = 1 - sum(other.weight for other in others)
    for start in range(0, params.size if others else 0, CHUNK_ELEMENTS):
        piece = params[start : start + CHUNK_ELEMENTS]
        came = exchange([piece], comm, others)
        piece *= own
        for other, (theirs,) in zip(others, came, strict=True):
            piece += other.weight * theirs


def exchange(arrays: Sequence[Array], comm: Communicator, others: Sequence[Peer]) -> list[list[Array]]:
    """Send these arrays to the ranks that wait for them; return for each other rank its arrays, of the same shapes."""
    came = [[namespace(one).empty_like(one) for one in arrays] for _ in others]
    under_way = [comm.irecv(one, other.source) for other, into in zip(others, came, strict=True) for one in into]
    under_way += [comm.isend(one, other.to) for other in others for one in arrays]
    for one in under_way:
        one.wait()
    return came


@dataclass
class Choco(Wrapped):
    """The state of `choco`.

    public: the parameters of this replica as other ranks know them; known: the public parameters of its peers; coding: the state
    of the codec.
    """

    public: Array
    known: list[Array]
    coding: Any


def choco(inner: Strategy, topology: Topology, codec: Codec, rate: float, global_every: int = 0) -> Strategy:
    """Return `inner`, which is made by `apart`, with compressed gossip, for a topology that is the same in all rounds.

    A replica sends how its parameters differ from their public copy, compressed; all who know the copy add the difference as it
    was sent. Then each replica moves by `rate` towards the public copies of its peers. What compression leaves out stays in the
    difference, and is sent later.

    Source: CHOCO-SGD, Koloskova et al., arXiv:1902.00340. There public copies begin at zero, here at the first parameters.
    """

    def init(inner_state: State, setup: Setup) -> Choco:
        public = inner_state.buffers.params.copy()
        return Choco(inner_state, public, [], codec.init(public))

    def around(state: Choco) -> list[Peer]:
        comm = _apart(state).across
        return peers(topology.round(comm.size, 0, 0), comm.rank)

    def publish(state: Choco) -> None:
        replica, params = _apart(state), state.buffers.params
        if replica.local_steps == 0:  # replicas go apart after this step, and know each other's parameters
            for copy in (state.public, *state.known):
                copy[...] = params
        elif replica.local_steps > 0:
            _approach(state, codec, rate, replica.across, around(state))
            if _is_global(replica.local_steps, global_every):
                replica.across.allreduce(params, "mean", algorithm=replica.algorithm)
        inner.publish(state.inner)

    def restored(state: Choco) -> None:
        inner.restored(state.inner)
        state.known = [copy for (copy,) in exchange([state.public], _apart(state).across, around(state))]

    def persistent(state: Choco) -> list[PersistentArray]:
        def put(counter: Any) -> None:
            state.coding = counter if type(counter) is type(state.coding) else state.coding

        own = PersistentArray("replica.public", "per_rank", state.public, otherwise="params")
        return [*inner.persistent(state.inner), own, PersistentArray("gossip.coding", "counter", counter=state.coding, put=put)]

    return wrapping(inner, init)._replace(publish=publish, persistent=persistent, restored=restored)


def _approach(state: Choco, codec: Codec, rate: float, comm: Communicator, others: Sequence[Peer]) -> None:
    """Publish how this replica has changed, and move towards the public copies of the others."""
    params = state.buffers.params
    payload, state.coding = codec.encode(params - state.public, state.coding)
    add_decoded(codec, state.public, payload, 1.0)
    for other, copy, came in zip(others, state.known, exchange(payload, comm, others), strict=True):
        add_decoded(codec, copy, tuple(came), 1.0)
        params += rate * other.weight * (copy - state.public)
