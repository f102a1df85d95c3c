"""Mirrored ZeRO shards: each rank also keeps its left neighbor's shard, in case that one fails."""

from __future__ import annotations

from dataclasses import dataclass

from hpcai.common.xp import Array
from hpcai.parallel.zero import Backup, Piece
from hpcai.strategies.sharded import Sharded, named_arrays, update_scale
from hpcai.strategies.strategy import (
    PersistentArray,
    Setup,
    State,
    Strategy,
    Totals,
    Wrapped,
    get_state,
    wrap_strategy,
)


@dataclass
class Redundant(Wrapped):
    """The state of `redundant`.

    backup: the copy of the left neighbor's shard.
    base: the innermost state.
    """

    backup: Backup
    base: Sharded


def redundant(inner: Strategy, has_full_gradients: bool) -> Strategy:
    """Return `inner` with a copy of the left neighbor's shard.

    has_full_gradients: whether summed gradients are a flat array, not a shard.
    """

    def init(inner_state: State, setup: Setup) -> Redundant:
        base = get_state(inner_state, Sharded)
        backup = Backup(base.owned_by, setup.mesh.dp, setup.optimizer, setup.dtype, setup.xp)
        return Redundant(inner_state, backup, base)

    def finalize(state: Redundant, totals: Totals) -> Totals:
        state.backup.exchange(state.buffers.grads, state.base.owned, has_full_gradients)
        return inner.finalize(state.inner, totals)

    def update(state: Redundant, totals: Totals, step: int, lr: float) -> None:
        inner.update(state.inner, totals, step, lr)
        scale = update_scale(state.base, totals)
        state.backup.update(state.buffers.params, state.base.optimizer, step, lr, scale)

    def persistent(state: Redundant) -> list[PersistentArray]:
        return [
            *inner.persistent(state.inner),
            *mirrored_arrays(state.backup, state.buffers.params, state.backup.left),
        ]

    def restored(state: Redundant) -> None:
        inner.restored(state.inner)
        state.backup.renew(state.buffers.optimizer)

    return wrap_strategy(inner, init)._replace(
        finalize=finalize, update=update, persistent=persistent, restored=restored
    )


def mirrored_arrays(backup: Backup, params: Array, source_rank: int) -> list[PersistentArray]:
    """Return the arrays that the survivors use if the rank that `backup` mirrors is lost."""
    pieces = {"params": [Piece(piece.flat, piece.flat) for piece in backup.owned]}
    return [
        PersistentArray(name, "mirror", array, pieces.get(name, backup.owned), source_rank)
        for name, array in named_arrays(params, backup.state)
    ]
