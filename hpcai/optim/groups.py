"""Parameter groups: an optimizer that spares some parts of the flat layout from weight decay."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable
from itertools import pairwise

from hpcai.common.arena import Slot
from hpcai.common.xp import Array
from hpcai.optim.optimizers import Optimizer, State
from hpcai.optim.scale import DeviceScale, Scale


class PartlyDecayed(Optimizer):
    """An elementwise optimizer, with its twin without decay. Update by `located`.

    edges: the start and the stop of each spared part of the layout, ascending.
    """

    undecayed: Optimizer
    edges: list[int]


def sparing(decayed: Optimizer, undecayed: Optimizer, spared: Iterable[Slot]) -> PartlyDecayed:
    """Return an optimizer that is `undecayed` in the spared slots."""
    optimizer = PartlyDecayed(*decayed)
    optimizer.undecayed = undecayed
    optimizer.edges = sorted(edge for slot in spared for edge in (slot.start, slot.stop))
    return optimizer


def located(optimizer: Optimizer, start: int) -> Optimizer:
    """Return the optimizer for arrays that begin at this position of the flat layout."""
    if not isinstance(optimizer, PartlyDecayed):
        return optimizer

    def update(
        params: Array, grads: Array, state: State, step: int, lr: float, scale: Scale
    ) -> None:
        stop = start + params.size
        first = bisect_right(optimizer.edges, start)
        edges = [start, *optimizer.edges[first : bisect_left(optimizer.edges, stop)], stop]
        for passed_edges, (begin, end) in enumerate(pairwise(edges), first):
            if begin == end:
                continue
            part = slice(begin - start, end - start)
            part_scale = scale
            if isinstance(scale, DeviceScale) and scale.rounded is not None:
                part_scale = scale._replace(rounded=scale.rounded[part])
            part_state = {name: array[part] for name, array in state.items()}
            group = optimizer.undecayed if passed_edges % 2 else optimizer
            group.update(params[part], grads[part], part_state, step, lr, part_scale)

    return Optimizer(optimizer.name, optimizer.init, update)
