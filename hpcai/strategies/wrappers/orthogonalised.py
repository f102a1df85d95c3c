"""Muon on ranks: each hidden matrix is orthogonalised by one rank, wherever its elements are updated.

Each rank keeps the momentum of the elements that it updates: of whole matrices, of tensor-parallel parts, or of shards (ZeRO).
A matrix has an owner among the ranks of its pipeline stage. The others send it their elements of Nesterov's momentum, and it
sends back the orthogonalised matrix. So results are the same on any mesh, and copies of a matrix get the same bits.

Cost a step: elements that their owner lacks travel there once (none if all ranks have all), and a broadcast of each matrix.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from math import prod

from hpcai.comm.communicator import Communicator
from hpcai.core.xp import Array, namespace
from hpcai.optim import clip, orthogonal
from hpcai.parallel.matrices import Elements, HiddenMatrix, Message, gather_messages, owners
from hpcai.strategies.sharded import Sharded, widen
from hpcai.strategies.strategy import Segment, Setup, State, Strategy, Totals, Wrapped, find_state, wrapping

MAX_MESSAGE_ELEMENTS = 1 << 27
"""The most elements of a message: 2**30 bytes of f64."""


@dataclass
class Orthogonalised(Wrapped):
    """The state of `orthogonalised`.

    base: the innermost state; comm: the ranks of this pipeline stage; places: for each matrix, where this rank has which of its
    elements; owned_by: the owner of each matrix; messages: by which owners get their matrices.
    """

    base: Sharded
    comm: Communicator
    segments: list[dict[Elements, Segment]]
    owned_by: list[int]
    messages: list[Message]


def orthogonalised(inner: Strategy, matrices: Sequence[HiddenMatrix], mu: float, weight_decay: float) -> Strategy:
    """Return `inner` with steps of Muon for these matrices; `inner` updates all other arrays.

    `update` is collective here, other than a strategy's should be. So it cannot be repeated after a rank has failed.
    """

    def init(inner_state: State, setup: Setup) -> Orthogonalised:
        base, mesh = find_state(inner_state, Sharded), setup.mesh
        assert base is not None
        comm = mesh.world if mesh.pp.size == 1 else mesh.world.split(mesh.pp.rank)
        assert comm is not None
        places, base.updated = split_segments(base.buffers.segments, matrices)
        owned_by = owners([matrix.shape for matrix in matrices], comm.size)
        messages = gather_messages(comm.allgather_object([one for some in places for one in some]), owned_by)
        return Orthogonalised(inner_state, base, comm, places, owned_by, messages)

    def update(state: Orthogonalised, totals: Totals, step: int, lr: float) -> None:
        inner.update(state.inner, totals, step, lr)  # raises, before anything has changed, if the gradient is not finite
        base, buffers = state.base, state.buffers
        scale = clip.factor(totals.grad_norm, base.setup.clip) * base.unscale * totals.factor
        for place in (place for some in state.segments for place in some.values()):
            orthogonal.momentum_into(buffers.optimizer["mean"][place.state], widen(buffers.grads[place.grads]), mu, scale)
        whole = _gather_momentum(state, matrices, mu, scale)
        found = {i: orthogonal.orthogonalised(x.reshape(matrices[i].shape)).reshape(-1) for i, x in whole.items()}
        for i, matrix in enumerate(matrices):
            direction = found.pop(i) if i in found else namespace(buffers.params).empty(prod(matrix.shape), buffers.params.dtype)
            state.comm.broadcast(direction, state.owned_by[i])
            for one, place in state.segments[i].items():
                here = direction[one.start : one.stop]
                orthogonal.step_into(buffers.params[place.params], here, matrix.shape, lr, weight_decay)

    return wrapping(inner, init)._replace(update=update)


def _gather_momentum(state: Orthogonalised, matrices: Sequence[HiddenMatrix], mu: float, scale: float) -> dict[int, Array]:
    """Return Nesterov's momentum of the matrices that this rank owns, flat, by their indices. Collective."""
    comm, buffers, pending = state.comm, state.buffers, []
    mine = [i for i, owner in enumerate(state.owned_by) if owner == comm.rank]
    found = {i: namespace(buffers.params).empty(prod(matrices[i].shape), buffers.params.dtype) for i in mine}
    for one, source, owner in state.messages:
        if comm.rank == source:
            place = state.segments[one.matrix][one]
            mean, grads = buffers.optimizer["mean"][place.state], widen(buffers.grads[place.grads])
            heading = orthogonal.heading(mean, grads, mu, scale)
            if owner == source:
                found[one.matrix][one.start : one.stop] = heading
            else:
                pending.append(comm.isend(heading, owner))
        elif comm.rank == owner:
            pending.append(comm.irecv(found[one.matrix][one.start : one.stop], source))
    for message in pending:
        message.wait()
    return found


def split_segments(
    places: Sequence[Segment], matrices: Sequence[HiddenMatrix]
) -> tuple[list[dict[Elements, Segment]], list[Segment]]:
    """Divide places into those of elements of each matrix, and the rest. matrices: in the order of the layout."""
    inside, rest = [dict[Elements, Segment]() for _ in matrices], list[Segment]()
    for place in places:
        at = place.flat.start
        for i, matrix in enumerate(matrices):
            start, stop = max(matrix.where.start, at), min(matrix.where.stop, place.flat.stop)
            if start >= stop:
                continue
            before = matrix.where.start - matrix.first
            for begin in range(start, stop, MAX_MESSAGE_ELEMENTS):
                end = min(begin + MAX_MESSAGE_ELEMENTS, stop)
                inside[i][Elements(i, begin - before, end - before)] = _within(place, begin, end)
            rest.append(_within(place, at, start))
            at = stop
        rest.append(_within(place, at, place.flat.stop))
    return inside, [place for place in rest if place.flat.start < place.flat.stop]


def _within(place: Segment, start: int, stop: int) -> Segment:
    """Return the part of a place between two positions of the flat layout."""
    from_start, from_end = start - place.flat.start, stop - place.flat.start
    return Segment(*(slice(one.start + from_start, one.start + from_end) for one in place))
