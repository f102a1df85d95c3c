"""The initial parameters of a seed, as a stream whose drawing the ranks divide.

A parameter's values are those of `nn.models.initialize`, on any mesh. Its generator cannot skip
ahead, so one rank draws all of it, a window at a time.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterator, Sequence
from math import prod
from typing import NamedTuple

import numpy as np

from hpcai.checkpoint import boxes, streams
from hpcai.checkpoint.boxes import ArrayPart
from hpcai.checkpoint.contents import FlatLayout
from hpcai.checkpoint.redistribute import Redistribution
from hpcai.checkpoint.streams import WINDOW_ELEMENTS, Block, Destinations
from hpcai.common.xp import Array
from hpcai.nn import models
from hpcai.nn.layers import Parameter
from hpcai.nn.models import Model
from hpcai.ops import random
from hpcai.parallel.mesh import Mesh

MIN_DIVIDED_ELEMENTS = 1 << 22
"""Each rank draws a smaller model by itself, which is faster than the messages."""


class _Drawn(NamedTuple):
    """A parameter, its number in the full model, and this rank's part of it."""

    parameter: Parameter
    number: int
    part: ArrayPart


def flat_layout(model: Model, full_model: Model) -> FlatLayout:
    """Return the layout of the flat arrays of `model`, a rank's part of `full_model`."""
    pieces = models.pieces(model, full_model)
    return FlatLayout(model.layout.size, tuple(boxes.part(*piece) for piece in pieces))


def fill(
    arrays: Sequence[tuple[int, Array]],
    model: Model,
    full_model: Model,
    mesh: Mesh,
    seed: int,
    dtype: np.dtype,
) -> None:
    """Fill runs of the flat parameters of `model`, this rank's part of `full_model`. Collective.

    All ranks of a pipeline stage get the first one's "given" values.
    """
    layout = flat_layout(model, full_model)
    destinations = Destinations(layout, arrays)
    described = map(_Drawn, models.parameters(model).values(), model.numbers, layout.parts)
    is_large = sum(map(_full_size, models.parameters(full_model).values())) >= MIN_DIVIDED_ELEMENTS
    has_given = any(p.initial == "given" for p in models.parameters(full_model).values())

    shared = []
    for drawn in described:
        initial = drawn.parameter.initial
        if initial == "given" or (is_large and initial != "constant"):
            shared.append(drawn)
        else:
            for block in _blocks(drawn, seed, dtype):
                destinations.put(block)
    if is_large or has_given:
        stage = mesh.world if mesh.pp.size == 1 else mesh.world.split(mesh.pp.rank)
        assert stage is not None
        own = _dealt_to(stage.rank, stage.size, shared)
        blocks = (block for drawn in own for block in _blocks(drawn, seed, dtype))
        redistribution = Redistribution(stage, mesh.world, "drawing the initial weights")
        if mesh.tp.size == 1:
            redistribution.to_owners(blocks, layout, arrays)
        else:  # the stage's ranks have different layouts
            redistribution.to_all(blocks, destinations)


def _full_size(parameter: Parameter) -> int:
    return prod(parameter.full_shape or parameter.shape)


def _dealt_to(rank: int, ranks: int, parameters: Sequence[_Drawn]) -> list[_Drawn]:
    """Return the parameters that a rank produces. Each goes to the rank with the least work."""
    own = [drawn for drawn in parameters if drawn.parameter.initial == "given" and rank == 0]
    random_ones = [drawn for drawn in parameters if drawn.parameter.initial != "given"]
    loads = [(0, other) for other in range(min(ranks, len(random_ones)))]
    for drawn in sorted(random_ones, key=lambda drawn: -_full_size(drawn.parameter)):
        load, taker = loads[0]
        heapq.heapreplace(loads, (load + _full_size(drawn.parameter), taker))
        if taker == rank:
            own.append(drawn)
    return own


def _blocks(drawn: _Drawn, seed: int, dtype: np.dtype) -> Iterator[Block]:
    """Yield the values of a whole parameter."""
    parameter, number, part = drawn
    whole = part._replace(box=tuple((0, length) for length in part.shape), start=0)
    rng = random.generator(seed, number)
    start = 0
    for values in models.initial_values(parameter, rng, WINDOW_ELEMENTS):
        yield from streams.blocks_of([whole], start, values.astype(dtype))
        start += values.size
