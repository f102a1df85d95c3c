"""The weights of a model that may be pruned, on whichever ranks they are.

Pruning selects the same weights on any mesh.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np

from hpcai.common.xp import Array, namespace
from hpcai.nn import models, pruning
from hpcai.nn.models import Model
from hpcai.optim.movement import MOVEMENT
from hpcai.strategies.sharded import Sharded
from hpcai.strategies.strategy import UpdateSlices


class PrunedArray(NamedTuple):
    """This rank's part of an array that is pruned.

    name: the name of the full array.
    box: the part of it that this rank would have without shards.
    start: where that part starts in the flat layout.
    group: the index of the group of weights that are ranked together.
    present: the segments that this rank has.
    updated: the segments that it updates.
    counted: the segments that it counts in the ranking.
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

    matrices: for N:M sparsity, each full array's shape and whether its last dim is the inputs,
        by name; otherwise empty.
    groups: the number of groups that are ranked separately.
    local: whether this rank ranks all weights without other ranks.
    """

    base: Sharded
    parts: list[PrunedArray]
    matrices: dict[str, tuple[tuple[int, ...], bool]]
    groups: int
    local: bool


def prunable(
    base: Sharded,
    full_model: Model,
    arrays: Sequence[str],
    by_layer: bool,
    by_inputs: bool,
    duplicated: Sequence[slice],
) -> Prunable:
    """Return this rank's parts of the arrays that match the patterns (see pruning.prunable).

    Args:
        arrays: patterns of names.
        by_layer: whether each array is ranked separately.
        by_inputs: whether consecutive inputs are compared, as for N:M sparsity.
        duplicated: slices of the flat layout that another rank counts.
    Raises: UsageError.
    """
    model = base.setup.model
    only_dp = base.setup.mesh.only_dp
    shapes = {
        name: parameter.full_shape or parameter.shape
        for name, parameter in models.parameters(full_model).items()
    }
    names = pruning.prunable(shapes, arrays)
    matrices = {}
    if by_inputs:
        for name, inputs_last in pruning.inputs_last_by_name(full_model, names).items():
            matrices[name] = (shapes[name], inputs_last)

    # Without shards of the parameters or of their movement, a rank knows every weight's importance.
    movement_is_sharded = MOVEMENT in base.buffers.optimizer and base.shards
    is_complete = base.buffers.params.size == model.layout.size and not movement_is_sharded
    is_local = only_dp and is_complete

    parts = []
    pieces = models.pieces(model, full_model)
    for slot, (name, _, box, _) in zip(model.layout.slots, pieces, strict=True):
        if name not in names:
            continue
        where = slice(slot.start, slot.stop)
        overlaps = [within(segment, slot.start, slot.stop) for segment in base.buffers.segments]
        updated = [segment for segment in overlaps if segment.flat.start < segment.flat.stop]
        present = [UpdateSlices(where, where, where, where)] if is_complete else updated
        if is_local:
            counted = present
        elif where in duplicated:
            counted = []
        else:
            counted = updated
        parts.append(
            PrunedArray(
                name=name,
                box=tuple(slice(*bounds) for bounds in box),
                start=slot.start,
                group=names.index(name) if by_layer else 0,
                present=present,
                updated=updated,
                counted=counted,
            )
        )
    return Prunable(base, parts, matrices, groups=len(names) if by_layer else 1, local=is_local)


def _importance(base: Sharded) -> Callable[[UpdateSlices], Array]:
    """Return the function that scores weights: by magnitude, or by movement if that is tracked.

    Weights that are 0 are the least important.
    """
    params = base.buffers.params
    movement = base.buffers.optimizer.get(MOVEMENT)

    def score(segment: UpdateSlices) -> Array:
        weights = params[segment.params]
        if movement is None:
            return abs(weights)
        lowest = weights.dtype.type(-np.inf)
        return namespace(params).where(weights == 0, lowest, movement[segment.state])

    return score


def prune(weights: Prunable, fraction: float) -> None:
    """Set this fraction of the weights, the least important, to 0.

    Collective, unless this rank has all weights.
    """
    base = weights.base
    importance = _importance(weights.base)
    params = base.buffers.params
    mesh = base.setup.mesh
    times_counted = 1 if base.shards else mesh.dp.size

    def sum_over_ranks(counts: Array) -> Array:
        return (
            counts if weights.local else mesh.world.allreduce(counts, out=counts) // times_counted
        )

    groups = [
        [segment for array in weights.parts if array.group == i for segment in array.counted]
        for i in range(weights.groups)
    ]
    bounds = pruning.bounds(groups, fraction, params.dtype, importance, sum_over_ranks)
    for array in weights.parts:
        for segment in array.present:
            params[segment.params][importance(segment) <= bounds[array.group]] = 0


def prune_inputs(weights: Prunable, keep: int, among: int) -> None:
    """Prune to N:M sparsity: for each output, keep `keep` of every `among` consecutive inputs.

    Collective, unless this rank has all weights. Ranks may have any parts of a matrix: a maximum
    over ranks gives each rank the full matrix of importances.
    """
    base = weights.base
    importance = _importance(weights.base)
    params = base.buffers.params
    for name, (shape, inputs_last) in weights.matrices.items():
        local_parts = [array for array in weights.parts if array.name == name]
        scores = namespace(params).full(shape, -np.inf, params.dtype)
        for array in local_parts:
            box = scores[array.box].copy()
            for segment in array.present:
                box.reshape(-1)[_inside(array, segment)] = importance(segment)
            scores[array.box] = box
        if not weights.local:
            base.setup.mesh.world.allreduce(scores, "max")
        dropped = pruning.n_m_mask(scores, keep, among, inputs_last)
        for array in local_parts:
            box = dropped[array.box].reshape(-1)
            for segment in array.present:
                params[segment.params][box[_inside(array, segment)]] = 0


def _inside(part: PrunedArray, segment: UpdateSlices) -> slice:
    """Return where a segment lies in its part's flattened box."""
    return slice(segment.flat.start - part.start, segment.flat.stop - part.start)


def within(segment: UpdateSlices, start: int, stop: int) -> UpdateSlices:
    """Return the part of a segment between two positions of the flat layout; it may be empty."""
    start = max(segment.flat.start, start)
    offset = start - segment.flat.start
    size = max(0, min(segment.flat.stop, stop) - start)
    spans = [slice(span.start + offset, span.start + offset + size) for span in segment]
    return UpdateSlices(*spans)
