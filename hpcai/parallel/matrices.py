"""The hidden matrices of a model.

Each matrix has one *owner* among the ranks that may have parts of it.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from math import prod
from typing import NamedTuple

from hpcai.nn import models
from hpcai.nn.models import Model


class HiddenMatrix(NamedTuple):
    """A matrix of a model, and this rank's rows of it.

    Attributes:
        shape: (rows, columns) of the full matrix.
        where: this rank's rows, as a slice of the flat layout.
        first: the number of elements before them in the matrix.
    """

    name: str
    shape: tuple[int, int]
    where: slice
    first: int = 0


class Elements(NamedTuple):
    """The elements [start, stop) of the matrix with the index `matrix`, in row-major order."""

    matrix: int
    start: int
    stop: int


class Message(NamedTuple):
    """Elements that the rank `source` has and the rank `to` needs; both may be the same rank."""

    elements: Elements
    source: int
    to: int


def hidden(model: Model, full_model: Model) -> list[HiddenMatrix]:
    """Return the matrices of `model`, a part of `full_model`, without the input and output layers.

    An array of more than two dims is one matrix for each entry of its first dim, as attention has
    for queries, keys and values. Its middle dims are the rows.
    """
    trainable_layers = [layer.name for layer in full_model.layers if layer.parameters]
    first_and_last = trainable_layers[:1] + trainable_layers[-1:]
    matrices = list[HiddenMatrix]()
    for slot, parameter in zip(model.layout.slots, models.parameters(model).values(), strict=True):
        layer_name = slot.name.rpartition(".")[0]
        if len(slot.shape) != 2 or layer_name in first_and_last:
            continue
        shape = parameter.full_shape or parameter.shape
        part = parameter.part  # slices of the leading dims; empty if this rank has it all
        assert len(part) < len(shape), "ranks split matrices between rows"
        matrix_count = shape[0] if len(shape) > 2 else 1
        first_element = 0
        if part:
            first_element = (part[-1].start or 0) * prod(shape[len(part) :])
        size = (slot.stop - slot.start) // matrix_count
        matrix_shape = (prod(shape[:-1]) // matrix_count, shape[-1])
        for start in range(slot.start, slot.stop, size):
            where = slice(start, start + size)
            matrices.append(HiddenMatrix(slot.name, matrix_shape, where, first_element))
    return matrices


def owners(shapes: Sequence[tuple[int, int]], ranks: int) -> list[int]:
    """Return the owner of each matrix.

    Matrices go in order of decreasing cost, each to the rank with the least work so far. A matrix's
    cost is that of multiplying it by its transpose.

    >>> owners([(8, 8), (8, 32), (8, 8), (8, 8)], 2)
    [1, 0, 1, 1]
    """
    costs = [prod(shape) * min(shape) for shape in shapes]
    work = [0] * min(ranks, len(shapes))
    owned_by = [0] * len(shapes)
    for i in sorted(range(len(shapes)), key=lambda i: -costs[i]):
        rank = work.index(min(work))
        owned_by[i] = rank
        work[rank] += costs[i]
    return owned_by


def offers(
    held: Iterable[Elements], rank: int, ranks: int, owned_by: Sequence[int]
) -> dict[Elements, int]:
    """Return, for the elements that a rank holds, its distance from their owner in a ring."""
    return {elements: (rank - owned_by[elements.matrix]) % ranks for elements in held}


def nearest_offers(a: Mapping[Elements, int], b: Mapping[Elements, int]) -> dict[Elements, int]:
    """Merge the `offers` of two sets of ranks.

    Several ranks may have the same elements; the nearest after the owner sends.
    """
    merged = {**a, **b}
    for elements in a.keys() & b.keys():
        merged[elements] = min(a[elements], b[elements])
    return merged


def gather_messages(
    nearest: Mapping[Elements, int], ranks: int, owned_by: Sequence[int]
) -> list[Message]:
    """Return the messages that gather each matrix on its owner, in the same order on all ranks.

    Args:
        nearest: the merged `offers` of all ranks.
        owned_by: the owner of each matrix.

    >>> from functools import reduce
    >>> held = [Elements(0, 0, 8), Elements(0, 8, 16)] * 2
    >>> nearest = reduce(nearest_offers, [offers([held[r]], r, 4, [2]) for r in range(4)])
    >>> [(m.elements.start, m.source, m.to) for m in gather_messages(nearest, 4, [2])]
    [(0, 2, 2), (8, 3, 2)]
    """
    messages = []
    for elements, distance in sorted(nearest.items()):
        owner = owned_by[elements.matrix]
        messages.append(Message(elements, (owner + distance) % ranks, owner))
    return messages
