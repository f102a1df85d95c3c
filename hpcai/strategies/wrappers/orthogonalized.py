"""Distributed Muon: each hidden matrix is orthogonalized by one rank, its owner.

Each rank keeps the momentum of the elements that it updates: of full matrices, of tensor-parallel
parts, or of shards (ZeRO). A matrix has an owner among the ranks of its pipeline stage. The other
ranks send the owner their elements of Nesterov's momentum, and the owner broadcasts the
orthogonalized matrix. So results are the same on any mesh, and copies get the same bits.

Cost per step: one message for the elements that an owner lacks (none without shards), and a
broadcast of each matrix.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from math import prod

from hpcai.comm import Communicator
from hpcai.common.xp import Array, namespace
from hpcai.optim import orthogonal
from hpcai.optim.scale import as_operand, unless_skipped
from hpcai.parallel.matrices import (
    Elements,
    HiddenMatrix,
    Message,
    gather_messages,
    nearest_offers,
    offers,
    owners,
)
from hpcai.strategies.sharded import Sharded, update_scale, widen
from hpcai.strategies.strategy import (
    Setup,
    State,
    Strategy,
    Totals,
    UpdateSlices,
    Wrapped,
    get_state,
    wrap_strategy,
)
from hpcai.strategies.wrappers.prunable import within

MAX_MESSAGE_ELEMENTS = 1 << 27
"""The maximum length of a message: 2**30 bytes of f64."""


@dataclass
class Orthogonalized(Wrapped):
    """The state of `with_orthogonalized_updates`.

    base: the innermost state.
    comm: the ranks of this pipeline stage.
    segments: for each matrix, this rank's elements and their segments.
    owned_by: the owner of each matrix.
    messages: this rank's sends and receives, which bring matrices to their owners.
    """

    base: Sharded
    comm: Communicator
    segments: list[dict[Elements, UpdateSlices]]
    owned_by: list[int]
    messages: list[Message]


def with_orthogonalized_updates(
    inner: Strategy,
    matrices: Sequence[HiddenMatrix],
    mu: float,
    weight_decay: float,
    spared: Collection[int] = (),
) -> Strategy:
    """Return `inner` with steps of Muon for these matrices; `inner` updates all other arrays.

    Unlike that of other strategies, `update` is collective here. So it cannot be repeated after a
    rank has failed.

    mu: the momentum coefficient.
    spared: the positions in the layout at which arrays without weight decay start.
    """

    def init(inner_state: State, setup: Setup) -> Orthogonalized:
        """Take the matrices out of `inner`'s update, and plan their owners and messages."""
        base = get_state(inner_state, Sharded)
        mesh = setup.mesh
        comm = mesh.world if mesh.pp.size == 1 else mesh.world.split(mesh.pp.rank)
        assert comm is not None
        segments, base.updated = split_segments(base.buffers.segments, matrices)
        owned_by = owners([matrix.shape for matrix in matrices], comm.size)
        held = [elements for matrix_segments in segments for elements in matrix_segments]
        local_offers = offers(held, comm.rank, comm.size, owned_by)
        nearest = comm.allreduce_object(local_offers, nearest_offers)
        all_messages = gather_messages(nearest, comm.size, owned_by)
        messages = [
            message for message in all_messages if comm.rank in (message.source, message.to)
        ]
        return Orthogonalized(inner_state, base, comm, segments, owned_by, messages)

    def update(state: Orthogonalized, totals: Totals, step: int, lr: float) -> None:
        """Let `inner` update the other arrays, then make a Muon step for each matrix.

        Ranks update their momentum and gather it at the owners, which orthogonalize it and
        broadcast the direction.
        """
        # This comes first, since it raises if the gradient is not finite.
        inner.update(state.inner, totals, step, lr)
        buffers = state.buffers
        scale = update_scale(state.base, totals)
        factor = as_operand(scale, buffers.params.dtype)
        for matrix_segments in state.segments:
            for segment in matrix_segments.values():
                local_momentum = buffers.optimizer["mean"][segment.state]
                with unless_skipped(scale, local_momentum):
                    orthogonal.momentum_into(
                        local_momentum, widen(buffers.grads[segment.grads]), mu, factor
                    )

        momenta = _gather_momentum(state, matrices, mu, factor)
        directions = {
            i: orthogonal.orthogonalize(momentum.reshape(matrices[i].shape)).reshape(-1)
            for i, momentum in momenta.items()
        }

        xp = namespace(buffers.params)
        for i, matrix in enumerate(matrices):
            if i in directions:
                direction = directions.pop(i)
            else:
                direction = xp.empty(prod(matrix.shape), buffers.params.dtype)
            state.comm.broadcast(direction, state.owned_by[i])
            for elements, segment in state.segments[i].items():
                params = buffers.params[segment.params]
                local_direction = direction[elements.start : elements.stop]
                decay = 0.0 if matrix.where.start in spared else weight_decay
                with unless_skipped(scale, params):
                    orthogonal.step_into(params, local_direction, matrix.shape, lr, decay)

    return wrap_strategy(inner, init)._replace(update=update)


def _gather_momentum(
    state: Orthogonalized, matrices: Sequence[HiddenMatrix], mu: float, scale: float
) -> dict[int, Array]:
    """Return Nesterov's momentum of the matrices that this rank owns, flat, by their indices.

    Collective.
    """
    comm = state.comm
    buffers = state.buffers
    pending = []
    momenta = {
        i: namespace(buffers.params).empty(prod(matrices[i].shape), buffers.params.dtype)
        for i, owner in enumerate(state.owned_by)
        if owner == comm.rank
    }
    for elements, source, owner in state.messages:
        if comm.rank == source:
            segment = state.segments[elements.matrix][elements]
            local_momentum = buffers.optimizer["mean"][segment.state]
            grads = widen(buffers.grads[segment.grads])
            nesterov = orthogonal.nesterov_direction(local_momentum, grads, mu, scale)
            if owner == source:
                momenta[elements.matrix][elements.start : elements.stop] = nesterov
            else:
                pending.append(comm.isend(nesterov, owner))
        elif comm.rank == owner:
            into = momenta[elements.matrix][elements.start : elements.stop]
            pending.append(comm.irecv(into, source))
    for message in pending:
        message.wait()
    return momenta


def split_segments(
    segments: Sequence[UpdateSlices], matrices: Sequence[HiddenMatrix]
) -> tuple[list[dict[Elements, UpdateSlices]], list[UpdateSlices]]:
    """Split segments into the elements of each matrix, and the rest.

    matrices: in the order of the layout.

    Returns: for each matrix, its ranges of elements with their segments; and the segments that
        lie outside all matrices.
    """
    by_matrix = [dict[Elements, UpdateSlices]() for _ in matrices]
    rest = list[UpdateSlices]()
    for segment in segments:
        position = segment.flat.start
        for i, matrix in enumerate(matrices):
            start = max(matrix.where.start, position)
            stop = min(matrix.where.stop, segment.flat.stop)
            if start >= stop:
                continue
            # where element 0 of the full matrix would lie in the flat layout
            matrix_origin = matrix.where.start - matrix.first
            for begin in range(start, stop, MAX_MESSAGE_ELEMENTS):
                end = min(begin + MAX_MESSAGE_ELEMENTS, stop)
                by_matrix[i][Elements(i, begin - matrix_origin, end - matrix_origin)] = within(
                    segment, begin, end
                )
            rest.append(within(segment, position, start))
            position = stop
        rest.append(within(segment, position, segment.flat.stop))
    return by_matrix, [segment for segment in rest if segment.flat.start < segment.flat.stop]
