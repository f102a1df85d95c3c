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

    shape: (rows, columns) of the whole matrix; where: this rank's rows, as a slice of the flat
    layout; first: the number of elements before them in the matrix.
    """

    name: str
    shape: tuple[int, int]
    where: slice
    first: int = 0


class Elements(NamedTuple):
    """Elements of a matrix, of which `matrix` is the index: from `start` to before `stop`, row
    after row.
    """

    matrix: int
    start: int
    stop: int


class Message(NamedTuple):
    """Elements that the rank `source` has and the rank `to` needs; both may be the same rank."""

    elements: Elements
    source: int
    to: int


def hidden(model: Model, whole: Model) -> list[HiddenMatrix]:
    """Return the matrices of `model`, a part of `whole`, except those of the whole model's first
    and last layer with parameters.

    An array of more than two dims is one matrix for each entry of its first dim, as attention has
    for queries, keys and values. Its middle dims are the rows.
    """
    owners = [layer.name for layer in whole.layers if layer.parameters]
    matrices = list[HiddenMatrix]()
    for slot, parameter in zip(model.layout.slots, models.parameters(model).values(), strict=True):
        if len(slot.shape) != 2 or slot.name.rpartition(".")[0] in (*owners[:1], *owners[-1:]):
            continue
        shape = parameter.whole or parameter.shape
        part = parameter.part
        assert len(part) < len(shape), "ranks split matrices between rows"
        count = shape[0] if len(shape) > 2 else 1
        first = (part[-1].start or 0) * prod(shape[len(part) :]) if part else 0
        size = (slot.stop - slot.start) // count
        for start in range(slot.start, slot.stop, size):
            matrices.append(
                HiddenMatrix(
                    slot.name,
                    (prod(shape[:-1]) // count, shape[-1]),
                    slice(start, start + size),
                    first,
                )
            )
    return matrices


def owners(shapes: Sequence[tuple[int, int]], ranks: int) -> list[int]:
    """Return the owner of each matrix.

    Matrices go in order of decreasing work, each to the rank with the least work so far.

    A matrix's work is that of its product with its transpose.

    >>> owners([(8, 8), (8, 32), (8, 8), (8, 8)], 2)
    [1, 0, 1, 1]
    """
    work = [0] * min(ranks, len(shapes))
    owned_by = [0] * len(shapes)
    for i in sorted(range(len(shapes)), key=lambda i: -prod(shapes[i]) * min(shapes[i])):
        owned_by[i] = work.index(min(work))
        work[owned_by[i]] += prod(shapes[i]) * min(shapes[i])
    return owned_by


def offers(
    held: Iterable[Elements], rank: int, ranks: int, owned_by: Sequence[int]
) -> dict[Elements, int]:
    """Return for the elements that a rank has how many places after their owner the rank comes, in
    a circle of all ranks.
    """
    return {elements: (rank - owned_by[elements.matrix]) % ranks for elements in held}


def nearest_offers(a: Mapping[Elements, int], b: Mapping[Elements, int]) -> dict[Elements, int]:
    """Merge the `offers` of two sets of ranks.

    Several ranks may have the same elements; the nearest after the owner sends.
    """
    return {**a, **b} | {
        elements: min(a[elements], b[elements]) for elements in a.keys() & b.keys()
    }


def gather_messages(
    nearest: Mapping[Elements, int], ranks: int, owned_by: Sequence[int]
) -> list[Message]:
    """Return the messages by which every owner gets its whole matrices, in an order that all ranks
    know.

    nearest: the merged `offers` of all ranks. owned_by: the owner of each matrix.

    >>> half, rest = Elements(0, 0, 8), Elements(0, 8, 16)
    >>> by_rank = [offers([held], rank, 4, [2]) for rank, held in enumerate([half, rest, half, rest])]
    >>> from functools import reduce
    >>> [(m.elements.start, m.source, m.to) for m in gather_messages(reduce(nearest_offers, by_rank), 4, [2])]
    [(0, 2, 2), (8, 3, 2)]
    """
    messages = []
    for elements, distance in sorted(nearest.items()):
        owner = owned_by[elements.matrix]
        messages.append(Message(elements, (owner + distance) % ranks, owner))
    return messages
