"""Synchronous SGD, with replicated state or with ZeRO stages 1 to 3 (see parallel/zero.py)."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from hpcai import ops
from hpcai.comm import Collectives, Communicator, votes
from hpcai.common.arena import named_slot
from hpcai.common.xp import Array, namespace
from hpcai.errors import NonFiniteError
from hpcai.nn import models
from hpcai.nn.layers import Params
from hpcai.optim import clip
from hpcai.optim.groups import located
from hpcai.optim.optimizers import Optimizer
from hpcai.optim.scale import Scale
from hpcai.parallel import gradient_sums, zero
from hpcai.parallel.transfers import UnitTransfers
from hpcai.parallel.zero import (
    FullGradients,
    GatheredParameters,
    Piece,
    ShardedGradients,
    UnitParameters,
    WidenedParameters,
)
from hpcai.strategies.strategy import (
    Buffers,
    PersistentArray,
    Role,
    Setup,
    Strategy,
    Totals,
    UpdateSlices,
)

CACHE_LINE_BYTES = 64

WIDENED_ELEMENTS = 1 << 20
"""The norm of 16-bit gradients takes f32 copies of this length."""


@dataclass
class Sharded:
    """The state of `sharded`.

    owned: the pieces that this rank updates.
    owned_by: returns the pieces of any rank.
    shards: whether data-parallel ranks own different pieces.
    counted, counted_params: the slices of `grads` and `params` that this rank counts in norms.
    updated: the segments that the optimizer updates, without those that a wrapper takes over.
    collectives: the collectives that reduce gradients over data-parallel ranks.
    unscale: the inverse of the loss scale, by which the update multiplies gradients.
    """

    setup: Setup
    buffers: Buffers
    optimizer: Optimizer
    owned: list[Piece]
    owned_by: Callable[[int], list[Piece]]
    shards: bool
    counted: list[slice]
    counted_params: list[slice]
    updated: list[UpdateSlices]
    role: Role
    collectives: Collectives
    unscale: float = 1.0


def sharded(
    stage: int,
    duplicated: Sequence[slice] = (),
    owned: Callable[[Setup, int], list[Piece]] | None = None,
) -> Strategy:
    """Return a strategy that sums gradients over data-parallel ranks.

    Each rank updates its pieces, and all get all parameters.

    Args:
        stage: 0 for no shards, or ZeRO's 1 to 3.
        duplicated: slices of the layout that another rank of the mesh also has; that rank alone
            counts them in global norms.
        owned: returns the pieces that a data-parallel rank updates at stage 1; by default its
            chunk of every unit.
    """
    reduce_bucket, publish = {
        0: (_allreduce_bucket, _release_parameters),
        1: (_reduce_scatter_bucket, _gather_parameters),
        2: (_skip_bucket, _gather_parameters),
        3: (_skip_bucket, _release_parameters),
    }[stage]
    return Strategy(
        init=lambda setup: _init(setup, stage, duplicated, owned or _owned),
        scale=lambda state, step: 1.0,
        filled=reduce_bucket,
        finalize=_finalize,
        update=update,
        publish=publish,
        persistent=lambda state: _persistent(state, stage),
        restored=publish,
        agreed=lambda state: contextlib.nullcontext(),
        role=lambda state: state.role,
    )


def _owned(setup: Setup, rank: int) -> list[Piece]:
    return zero.pieces(setup.units, setup.mesh.dp, rank)


def _init(
    setup: Setup,
    stage: int,
    duplicated: Sequence[slice],
    owned_at: Callable[[Setup, int], list[Piece]],
) -> Sharded:
    """Allocate this rank's parameters, gradients and optimizer state for a ZeRO stage.

    duplicated: see `sharded`.
    owned_at(setup, rank): returns the pieces that a data-parallel rank updates.
    """
    model = setup.model
    dp = setup.mesh.dp
    is_mixed = setup.storage != setup.dtype
    xp = setup.xp
    everything = slice(0, model.layout.size)

    def owned_by(rank: int) -> list[Piece]:
        return owned_at(setup, rank) if stage else [Piece(everything, everything)]

    owned = owned_by(dp.rank)
    transfers = UnitTransfers(setup.executor)

    # The parameters, which stage 3 shards.
    weights: Sequence[Params]
    if stage < 3:
        stored = _flat_empty(dp, model.layout.size, setup.storage, xp)
        stored[:] = 0
        # Layers on a CPU need f32; on a GPU they read 16 bits.
        is_widened = is_mixed and xp is np
        weights = (
            WidenedParameters(model, stored) if is_widened else models.per_layer(model, stored)
        )
    else:
        weights = GatheredParameters(
            model, setup.units, dp, setup.dtype, setup.storage, xp, transfers
        )
        stored = weights.shard

    # The master parameters of mixed precision and the optimizer's state, which all stages shard.
    params = xp.zeros(zero.shard_size(owned), setup.dtype) if is_mixed else stored
    params_are_flat = stage < 3 and not is_mixed
    held = [Piece(everything, everything)] if params_are_flat else owned
    setup.initialize([(piece.flat.start, params[piece.shard]) for piece in held])
    is_whole = stage > 0 and params_are_flat
    optimizer_state = setup.optimizer.init(zero.scatter(params, owned) if is_whole else params)

    # The gradients, which stages 2 and 3 shard.
    gradients: FullGradients | ShardedGradients
    prefixed = None
    if stage < 2:
        prefixed = _flat_empty(dp, setup.prefix + model.layout.size, setup.storage, xp)
        prefixed[:] = 0
        grads = prefixed[setup.prefix :]
        accumulated = xp.zeros(model.layout.size, setup.dtype) if is_mixed else grads
        gradients = FullGradients(model, accumulated)
    else:
        sent = setup.dtype if setup.is_compressed else setup.storage
        gradients = ShardedGradients(model, setup.units, dp, setup.dtype, sent, xp, transfers)
        grads = gradients.flat

    segments = [
        UpdateSlices(
            params=piece.flat if params_are_flat else piece.shard,
            grads=piece.flat if stage < 2 else piece.shard,
            state=piece.shard,
            flat=piece.flat,
        )
        for piece in owned
    ]
    buffers = Buffers(
        params, stored, grads, optimizer_state, weights, gradients, segments, prefixed
    )
    counted = [rest for piece in owned for rest in piece.without(duplicated)]
    return Sharded(
        setup=setup,
        buffers=buffers,
        optimizer=setup.optimizer,
        owned=owned,
        owned_by=owned_by,
        shards=stage > 0,
        counted=[piece.flat if stage < 2 else piece.shard for piece in counted],
        counted_params=[piece.flat if params_are_flat else piece.shard for piece in counted],
        updated=segments,
        role=Role(setup.mesh.world, groups=1.0, portion=(dp.rank, dp.size)),
        collectives=dp,
    )


def _flat_empty(dp: Communicator, size: int, dtype: np.dtype, xp: Any) -> Array:
    """Return a flat buffer that is aligned to a cache line. Collective.

    Shared memory is aligned already; numpy's own arrays need not be.
    """
    if xp is not np or len(dp.layout.nodes) == 1:
        return dp.symmetric_empty(size, dtype, xp)
    padded = dp.symmetric_empty(size + CACHE_LINE_BYTES // dtype.itemsize, dtype)
    # the number of elements before the next cache line
    start = -padded.ctypes.data % CACHE_LINE_BYTES // dtype.itemsize
    return padded[start : start + size]


def _allreduce_bucket(state: Sharded, i: int) -> None:
    """Sum bucket i over data-parallel ranks; at position 0, with the `Setup.prefix` before it."""
    setup = state.setup
    bucket = setup.buckets[i]
    if setup.prefix and bucket.start == 0:
        assert state.buffers.prefixed is not None
        values = state.buffers.prefixed[: setup.prefix + bucket.stop]
    else:
        values = state.buffers.grads[bucket]
    gradient_sums.allreduce(state.collectives, values, setup.algorithm)


def _reduce_scatter_bucket(state: Sharded, i: int) -> None:
    gradient_sums.reduce_scatter(state.setup.mesh.dp, state.buffers.grads[state.setup.buckets[i]])


def _skip_bucket(state: Sharded, i: int) -> None:
    """Do nothing: ShardedGradients reduces its units while backward writes them."""


def _finalize(state: Sharded, totals: Totals) -> Totals:
    if totals.on_device is not None:  # the squares are summed with the loss
        return totals
    norm = _norm(state, state.buffers.grads, state.counted)
    return totals._replace(grad_norm=totals.factor * norm)


def _norm(state: Sharded, values: Array, counted: list[slice]) -> float:
    """Return the global norm of an array that ranks may hold in parts.

    counted: the slices of `values` that this rank counts.

    Collective, unless all ranks hold all of it.
    """
    mesh = state.setup.mesh
    local_square = sum(_sum_of_squares(values[span]) for span in counted)
    square = np.array([float(local_square)], np.float64)
    if state.shards or not mesh.only_dp:
        mesh.world.allreduce(square)
        if not state.shards:  # every replica has contributed the same
            square /= mesh.dp.size
    return math.sqrt(square[0]) if square[0] >= 0 else math.nan


def _sum_of_squares(x: Array) -> Any:
    if x.dtype.itemsize != 2:
        return ops.sum_of_squares(x)
    starts = range(0, x.size, WIDENED_ELEMENTS)
    return sum(ops.sum_of_squares(widen(x[start : start + WIDENED_ELEMENTS])) for start in starts)


def weight_norm(state: Sharded) -> float:
    """Return the global norm of the parameters, equal on all meshes up to rounding. Collective."""
    return _norm(state, state.buffers.params, state.counted_params)


def widen(x: Array) -> Array:
    """Return 16-bit values as a new f32 array, and any other array as it is."""
    if x.dtype.itemsize != 2:
        return x
    return ops.cast_into(namespace(x).empty(x.shape, np.float32), x)


def update(state: Sharded, totals: Totals, step: int, lr: float) -> None:
    """Update this rank's part of the parameters.

    Not collective, unless the gradient's norm is not finite.

    Raises: NonFiniteError, on all ranks, which names the parameter.
    """
    on_device = totals.on_device
    if on_device is None and not math.isfinite(totals.grad_norm):
        raise non_finite_gradient(state, step)
    buffers = state.buffers
    scale = update_scale(state, totals)
    for segment in state.updated:
        optimizer_state = {name: array[segment.state] for name, array in buffers.optimizer.items()}
        params = buffers.params[segment.params]
        grads = buffers.grads[segment.grads]
        optimizer = located(state.optimizer, segment.flat.start)
        if on_device is not None and on_device.rounded is not None:
            # The update's kernel also writes the 16-bit parameters.
            segment_scale = on_device._replace(rounded=on_device.rounded[segment.flat])
            optimizer.update(params, grads, optimizer_state, step, lr, segment_scale)
        else:
            if grads.dtype != params.dtype:  # the f32 sums of backward are no longer needed
                grads = ops.cast_into(buffers.gradients.flat[segment.grads], grads)
            optimizer.update(params, grads, optimizer_state, step, lr, scale)


def update_scale(state: Sharded, totals: Totals) -> Scale:
    """Return the gradient's factor in the update: clipping, loss scale and target weights."""
    if totals.on_device is not None:
        return totals.on_device
    return clip.factor(totals.grad_norm, state.setup.clip) * state.unscale * totals.factor


def non_finite_gradient(state: Sharded, step: int) -> NonFiniteError:
    """Return an error that names a parameter whose gradient is not finite. Collective."""

    def find_local() -> str | None:
        """Describe a non-finite element of this rank's gradient; None if there is none."""
        for segment in state.buffers.segments:
            values = widen(state.buffers.grads[segment.grads])
            indices = np.flatnonzero(~np.isfinite(values))
            if len(indices):
                last = int(indices[-1])
                name = named_slot(state.setup.model.layout, segment.flat.start + last)
                return f"the gradient of {name} became {values[last]}"
        return None

    message = votes.first(state.setup.mesh.world, find_local()) or "the gradient became infinite"
    return NonFiniteError(f"{message} in step {step + 1}")


def _gather_parameters(state: Sharded) -> None:
    for unit in state.setup.units:
        state.setup.mesh.dp.allgather(state.buffers.stored[unit])
    _release_parameters(state)


def _release_parameters(state: Sharded) -> None:
    """Forget gathered or widened parameters: they are made again when layers ask for them."""
    if isinstance(state.buffers.weights, UnitParameters):
        state.buffers.weights.forget()


def _persistent(state: Sharded, stage: int) -> list[PersistentArray]:
    """Return the parameters and the optimizer's state: replicated at stage 0, else as shards."""
    buffers = state.buffers
    if not stage:
        return [
            PersistentArray(name, "replicated", array)
            for name, array in named_arrays(buffers.params, buffers.optimizer)
        ]
    pieces = {"params": [Piece(segment.flat, segment.params) for segment in buffers.segments]}
    return [
        PersistentArray(name, "shard", array, pieces.get(name, state.owned))
        for name, array in named_arrays(buffers.params, buffers.optimizer)
    ]


def named_arrays(params: Array, optimizer: dict[str, Array]) -> list[tuple[str, Array]]:
    """Return the parameters and the arrays of optimizer state, with their names in checkpoints."""
    states = [(f"optimizer.{name}", array) for name, array in optimizer.items()]
    return [("params", params), *states]


def memory_bytes(buffers: Buffers) -> dict[str, int]:
    """Return the bytes that this rank keeps between steps, by their use.

    With 16-bit storage "optimizer" includes the master parameters. "buffers" are those of units,
    and the f32 sums of 16-bit gradients.
    """
    parts = (buffers.weights, buffers.gradients)
    arrays = [getattr(part, name, None) for part in parts for name in ("sent", "working", "flat")]
    buffer_bytes = {id(x): x.nbytes for x in arrays if x is not None and x is not buffers.grads}
    master_bytes = 0 if buffers.params is buffers.stored else buffers.params.nbytes
    return {
        "parameters": buffers.stored.nbytes,
        "gradients": buffers.grads.nbytes,
        "optimizer": sum(array.nbytes for array in buffers.optimizer.values()) + master_bytes,
        "buffers": sum(buffer_bytes.values()),
    }
