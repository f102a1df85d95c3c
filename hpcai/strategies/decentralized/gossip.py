"""Gossip: after each step a replica averages with a few peers, without an all-reduce.

Source: D-PSGD, Lian et al., arXiv:1705.09056. In the paper a replica mixes first and then adds its
    update. Here it updates first, so that gossip on the complete graph equals synchronous training.
    The periodic mean over all replicas is Gossip-PGA (Chen et al., arXiv:2105.09080).
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from hpcai.comm import Communicator
from hpcai.common.xp import Array, namespace
from hpcai.compress.codec import Codec, add_decoded
from hpcai.strategies.decentralized.replicas import DivergedReplicas
from hpcai.strategies.decentralized.topology import TOPOLOGIES, Round, Topology
from hpcai.strategies.strategy import (
    PersistentArray,
    Setup,
    State,
    Strategy,
    Wrapped,
    get_state,
    wrap_strategy,
)

CHUNK_ELEMENTS = 1 << 20
"""The number of parameters that are sent and mixed at a time."""


class Peer(NamedTuple):
    """One term of a round for one rank: its weight, whom to receive from, and whom to send to."""

    weight: float
    source: int
    to: int


def peers(terms: Round, rank: int) -> list[Peer]:
    """Return the terms of a round in which this rank receives the parameters of other ranks."""
    return [
        Peer(weight, source=int(sources[rank]), to=int((sources == rank).argmax()))
        for weight, sources in terms
        if sources[rank] != rank
    ]


def gossip(inner: Strategy, topology: Topology, seed: int, global_every: int = 0) -> Strategy:
    """Return `inner`, which is made by `diverging`, with a round of gossip after each step.

    global_every: the number of steps between means over all replicas (0: never).
    """

    def publish(state: State) -> None:
        """Average the parameters with this round's peers, or with all replicas, then publish."""
        replica = get_state(state, DivergedReplicas)
        params = state.buffers.params
        if replica.local_steps > 0:
            # A round of the complete graph would have P terms of P sources each.
            is_complete = topology is TOPOLOGIES["complete"]
            use_allreduce = is_complete or _is_global(replica.local_steps, global_every)
            terms: Round = []
            if not use_allreduce:
                terms = topology.round(replica.across.size, replica.local_steps - 1, seed)
                # Among few replicas other topologies are complete too.
                use_allreduce = len(terms) == replica.across.size
            if use_allreduce:
                replica.across.allreduce(params, "mean", algorithm=replica.algorithm)
            else:
                mix_into(params, replica.across, peers(terms, replica.across.rank))
        inner.publish(state)

    return inner._replace(publish=publish)


def _is_global(steps_done: int, every: int) -> bool:
    return every > 0 and steps_done % every == 0


def mix_into(params: Array, comm: Communicator, others: Sequence[Peer]) -> None:
    """Replace `params` by their weighted sum with the peers' parameters.

    The peers make the matching calls.
    """
    if not others:
        return
    local_weight = 1 - sum(other.weight for other in others)
    for start in range(0, params.size, CHUNK_ELEMENTS):
        chunk = params[start : start + CHUNK_ELEMENTS]
        received = exchange([chunk], comm, others)
        chunk *= local_weight
        for other, (peer_params,) in zip(others, received, strict=True):
            chunk += other.weight * peer_params


def exchange(
    arrays: Sequence[Array], comm: Communicator, others: Sequence[Peer]
) -> list[list[Array]]:
    """Send these arrays to the peers; return each peer's arrays, which have the same shapes."""
    received = [[namespace(array).empty_like(array) for array in arrays] for _ in others]
    requests = []
    for other, buffers in zip(others, received, strict=True):
        requests += [comm.irecv(buffer, other.source) for buffer in buffers]
    for other in others:
        requests += [comm.isend(array, other.to) for array in arrays]
    for request in requests:
        request.wait()
    return received


@dataclass
class Choco(Wrapped):
    """The state of `choco`.

    public: the parameters of this replica as other ranks know them.
    known: the public parameters of its peers.
    codec_state: the state of the codec.
    """

    public: Array
    known: list[Array]
    codec_state: Any


def choco(
    inner: Strategy, topology: Topology, codec: Codec, rate: float, global_every: int = 0
) -> Strategy:
    """Return `inner`, which is made by `diverging`, with compressed gossip.

    The topology must be the same in all rounds. A replica sends the compressed difference between
    its parameters and their public copy. Every holder of the copy adds the decoded difference. Then
    each replica moves by `rate` towards the public copies of its peers. The compression error stays
    in the difference, and is sent later.

    Source: CHOCO-SGD, Koloskova et al., arXiv:1902.00340. In the paper public copies start at zero,
        here at the initial parameters.
    """

    def init(inner_state: State, setup: Setup) -> Choco:
        public = inner_state.buffers.params.copy()
        return Choco(inner_state, public, [], codec.init(public))

    def neighbors(state: Choco) -> list[Peer]:
        comm = get_state(state, DivergedReplicas).across
        return peers(topology.round(comm.size, 0, 0), comm.rank)  # all rounds are like round 0

    def publish(state: Choco) -> None:
        """Make a round of compressed gossip, unless in the warm-up, then publish."""
        replica = get_state(state, DivergedReplicas)
        params = state.buffers.params
        if replica.local_steps == 0:
            # replicas diverge after this step, and still know each other's parameters
            for copy in (state.public, *state.known):
                copy[...] = params
        elif replica.local_steps > 0:
            # Publish this replica's change, and move towards the public copies of the peers.
            payload, state.codec_state = codec.encode(params - state.public, state.codec_state)
            add_decoded(codec, state.public, payload, 1.0)
            others = neighbors(state)
            payloads = exchange(payload, replica.across, others)
            for other, copy, received in zip(others, state.known, payloads, strict=True):
                add_decoded(codec, copy, tuple(received), 1.0)
                params += rate * other.weight * (copy - state.public)
            if _is_global(replica.local_steps, global_every):
                replica.across.allreduce(params, "mean", algorithm=replica.algorithm)
        inner.publish(state.inner)

    def restored(state: Choco) -> None:
        inner.restored(state.inner)
        comm = get_state(state, DivergedReplicas).across
        received = exchange([state.public], comm, neighbors(state))
        state.known = [copy for (copy,) in received]

    def persistent(state: Choco) -> list[PersistentArray]:
        """Return `inner`'s entries, this replica's public copy, and the codec's state."""

        def put(counter: Any) -> None:
            if type(counter) is type(state.codec_state):
                state.codec_state = counter

        public = PersistentArray("replica.public", "per_rank", state.public, fallback="params")
        return [
            *inner.persistent(state.inner),
            public,
            PersistentArray("gossip.coding", "counter", counter=state.codec_state, put=put),
        ]

    return wrap_strategy(inner, init)._replace(
        publish=publish, persistent=persistent, restored=restored
    )
