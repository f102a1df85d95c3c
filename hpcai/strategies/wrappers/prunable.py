"""The weights of a model that may be pruned, on whichever ranks they are.

Pruning selects the same weights on any mesh.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np

from hpcai.core.xp import Array, namespace
from hpcai.nn import models, pruning
from hpcai.nn.models import Model
from hpcai.optim.movement import MOVEMENT
from hpcai.strategies.sharded import Sharded
from hpcai.strategies.strategy import UpdateSlices


class PrunedArray(NamedTuple):
    """This rank's part of an array that is pruned.

    name: of the whole array; box: the part of it that this rank would have without shards; start:
    of that part in the flat layout. group: of the weights that are ranked together. present: the
    segments that this rank has; updated: the segments that it updates; counted: the segments that
    it counts in the ranking.
    """

    name: str
    box: tuple[slice, ...]
    start: int
    group: int
    present: Sequence[UpdateSlices]
    updated: Sequence[UpdateSlices]
    counted: Sequence[UpdateSlices]


class Prunable(NamedTuple):
    """This rank's parts of the arrays that are pruned.

    matrices: the whole arrays by name, with their shapes and whether the last dim numbers inputs;
    empty unless inputs that follow each other are compared. groups: their number; local: whether
    this rank ranks all weights without other ranks.
    """

    base: Sharded
    parts: list[PrunedArray]
    matrices: dict[str, tuple[tuple[int, ...], bool]]
    groups: int
    local: bool


def prunable(
    base: Sharded,
    whole: Model,
    arrays: Sequence[str],
    by_layer: bool,
    by_inputs: bool,
    left_out: Sequence[slice],
) -> Prunable:
    """Return this rank's parts of the arrays that patterns name, see pruning.prunable.

    by_layer: whether each array is a group; by_inputs: see `Prunable.matrices`; left_out: slices of
    the flat layout that another rank counts.
    Raises: UsageError.
    """
    model = base.setup.model
    only_dp = base.setup.mesh.only_dp
    shapes = {
        name: parameter.whole or parameter.shape
        for name, parameter in models.parameters(whole).items()
    }
    names = pruning.prunable(shapes, arrays)
    matrices = (
        {
            name: (shapes[name], last)
            for name, last in pruning.inputs_last_by_name(whole, names).items()
        }
        if by_inputs
        else {}
    )
    complete = base.buffers.params.size == model.layout.size and (
        MOVEMENT not in base.buffers.optimizer or not base.shards
    )
    parts = []
    for slot, (name, _, box, _) in zip(
        model.layout.slots, models.pieces(model, whole), strict=True
    ):
        if name in names:
            where = slice(slot.start, slot.stop)
            updated = [
                run
                for run in (_within(segment, where) for segment in base.buffers.segments)
                if run.flat.start < run.flat.stop
            ]
            here = [UpdateSlices(where, where, where, where)] if complete else updated
            counted = here if only_dp and complete else [] if where in left_out else updated
            group = names.index(name) if by_layer else 0
            parts.append(
                PrunedArray(
                    name,
                    tuple(slice(*bounds) for bounds in box),
                    slot.start,
                    group,
                    here,
                    updated,
                    counted,
                )
            )
    return Prunable(base, parts, matrices, len(names) if by_layer else 1, only_dp and complete)


def _within(segment: UpdateSlices, where: slice) -> UpdateSlices:
    """Return the part of a segment that lies within a slice of the flat layout; empty if there is
    none.
    """
    start = max(segment.flat.start, where.start)
    before = start - segment.flat.start
    size = max(0, min(segment.flat.stop, where.stop) - start)
    return UpdateSlices(*(slice(run.start + before, run.start + before + size) for run in segment))


def _importance(base: Sharded) -> Callable[[UpdateSlices], Array]:
    """Return a function for the importance of weights: their magnitude, or their movement if the
    optimizer's state has it.

    Weights that are 0 are the least important.
    """
    params = base.buffers.params
    moved = base.buffers.optimizer.get(MOVEMENT)

    def of(segment: UpdateSlices) -> Array:
        weights = params[segment.params]
        if moved is None:
            return abs(weights)
        return namespace(params).where(
            weights == 0, weights.dtype.type(-np.inf), moved[segment.state]
        )

    return of


def prune(weights: Prunable, fraction: float) -> None:
    """Set the least important weights to 0. Collective, unless this rank has all weights."""
    base = weights.base
    importance = _importance(weights.base)
    params = base.buffers.params
    mesh = base.setup.mesh
    copies = 1 if base.shards else mesh.dp.size

    def sum_up(counts: Array) -> Array:
        return counts if weights.local else mesh.world.allreduce(counts) // copies

    groups = [
        [run for array in weights.parts if array.group == i for run in array.counted]
        for i in range(weights.groups)
    ]
    bounds = pruning.bounds(groups, fraction, params.dtype, importance, sum_up)
    for array in weights.parts:
        for run in array.present:
            params[run.params][importance(run) <= bounds[array.group]] = 0


def prune_inputs(weights: Prunable, left: int, among: int) -> None:
    """Keep, for each output, the `left` most important of every `among` consecutive inputs.

    Collective, unless this rank has all weights. Ranks may have any parts of a matrix: a maximum
    over ranks gives each rank the whole matrix of importances.
    """
    base = weights.base
    importance = _importance(weights.base)
    params = base.buffers.params
    for name, (shape, inputs_last) in weights.matrices.items():
        own = [array for array in weights.parts if array.name == name]
        whole = namespace(params).full(shape, -np.inf, params.dtype)
        for array in own:
            box = whole[array.box].copy()
            for run in array.present:
                box.reshape(-1)[_inside(array, run)] = importance(run)
            whole[array.box] = box
        if not weights.local:
            base.setup.mesh.world.allreduce(whole, "max")
        dropped = pruning.n_m_mask(whole, left, among, inputs_last)
        for array in own:
            box = dropped[array.box].reshape(-1)
            for run in array.present:
                params[run.params][box[_inside(array, run)]] = 0


def _inside(part: PrunedArray, run: UpdateSlices) -> slice:
    """Return where a run lies in its part's box, which is flat."""
    return slice(run.flat.start - part.start, run.flat.stop - part.start)
