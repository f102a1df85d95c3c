"""The arrays of a solver group, from the blocks that its ranks declare, and their file layout."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from math import prod
from typing import Any, NamedTuple

import numpy as np

from hpcai.common.integers import round_up
from hpcai.common.text import counted, name_list
from hpcai.coupling import protocol
from hpcai.errors import UsageError

ALIGN = 64

Box = tuple[slice, ...]


class SolverArray(NamedTuple):
    """A full array of a group, of which each solver rank has a block.

    Attributes:
        shape: as the learner sees it.
        fortran: whether the first dim is contiguous.
    """

    name: str
    shape: tuple[int, ...]
    dtype: np.dtype
    role: int
    fortran: bool

    def __str__(self) -> str:
        role = "action" if self.role == protocol.ACTION else "observation"
        order = " in Fortran order" if self.fortran else ""
        return f"{role} {self.name!r} of {self.dtype} {self.shape}{order}"


class GroupLayout(NamedTuple):
    """A group's arrays with their offsets in a file of `nbytes`.

    boxes: for each rank and array the rank's block, in C's order; None if the block is empty, or
    another rank sends the same one.
    """

    arrays: list[SolverArray]
    offsets: list[int]
    nbytes: int
    boxes: list[list[Box | None]]


def from_hellos(hellos: Sequence[Any], group: str) -> GroupLayout:
    """Return the layout that the HELLO messages of a group's ranks describe.

    group: its name in errors.

    Raises: UsageError if ranks declare different arrays, or blocks leave a gap in an observation or
        overlap in part.
    """
    blocks = [hello["blocks"][: hello["arrays"]] for hello in hellos]
    arrays = [_array(block) for block in blocks[0]]
    for rank, of_rank in enumerate(blocks):
        require_equal(
            arrays, [_array(block) for block in of_rank], f"rank 0 of {group}", f"its rank {rank}"
        )
    if not any(array.role == protocol.OBSERVATION for array in arrays):
        raise UsageError(
            f"expected an observation from {group}, got none; declare arrays before the first "
            "exchange"
        )
    offsets = []
    end = ALIGN  # the file starts with a token (see protocol.ATTACH_MESSAGE)
    for array in arrays:
        offsets.append(end)
        end += round_up(prod(array.shape) * array.dtype.itemsize, ALIGN)
    if end > protocol.MAX_BYTES:
        raise UsageError(
            f"expected at most {protocol.MAX_BYTES:,} bytes of arrays from {group}, got {end:,}; "
            "observe less"
        )
    boxes = [[_box(block) for block in of_rank] for of_rank in blocks]
    for index, array in enumerate(arrays):
        if array.role == protocol.OBSERVATION:
            senders = _senders([of_rank[index] for of_rank in boxes], array, group)
            for rank in set(range(len(boxes))) - set(senders):
                boxes[rank][index] = None
    return GroupLayout(arrays, offsets, end, boxes)


def require_equal(
    expected: Sequence[SolverArray],
    arrays: Sequence[SolverArray],
    expected_from: str,
    arrays_from: str,
) -> None:
    """Raise UsageError unless two ranks or groups have the same arrays in the same order.

    expected_from, arrays_from: their names in the message.
    """
    for one, other in itertools.zip_longest(expected, arrays, fillvalue="no further array"):
        if one != other:
            raise UsageError(
                f"expected the same arrays in the same order, got {one} from {expected_from} "
                f"and {other} from {arrays_from}"
            )


def _array(block: Any) -> SolverArray:
    """Return the full array that a protocol.BLOCK describes, in the learner's order of dims."""
    shape = tuple(block["shape"][: block["ndim"]].tolist())
    fortran = bool(block["fortran"]) and block["ndim"] > 1
    name = block["name"].decode(errors="replace")
    dtype = protocol.DTYPES[block["dtype"]]
    if fortran:
        shape = shape[::-1]
    return SolverArray(name, shape, dtype, int(block["role"]), bool(fortran))


def _box(block: Any) -> Box | None:
    """Return the slices of a protocol.BLOCK in its full array; None if the block is empty."""
    starts = block["start"][: block["ndim"]].tolist()
    counts = block["count"][: block["ndim"]].tolist()
    if not all(counts):
        return None
    return tuple(slice(start, start + count) for start, count in zip(starts, counts, strict=True))


def _senders(boxes: list[Box | None], array: SolverArray, group: str) -> list[int]:
    """Return the first rank with each distinct block.

    Raises: UsageError unless these blocks cover the array exactly once.
    """
    first_ranks: dict[tuple[tuple[int, int], ...], int] = {}
    for rank, box in enumerate(boxes):
        if box is not None:
            first_ranks.setdefault(tuple((cut.start, cut.stop) for cut in box), rank)
    ranks = list(first_ranks.values())
    bounds = np.array(list(first_ranks), np.int64).reshape(len(ranks), len(array.shape), 2)
    starts = bounds[..., 0]
    stops = bounds[..., 1]
    for i, rank in enumerate(ranks):
        overlaps_in_dim = (starts[:i] < stops[i]) & (starts[i] < stops[:i])
        overlaps = np.flatnonzero(overlaps_in_dim.all(1))
        if len(overlaps):
            raise UsageError(
                f"expected blocks of the {array} that are equal or apart, got an overlap of the "
                f"ranks {ranks[overlaps[0]]} and {rank} of {group}; leave the halo out of start "
                "and count"
            )
    covered = int((stops - starts).prod(1).sum())
    if covered != prod(array.shape):
        senders = name_list([str(rank) for rank in ranks]) or "none"
        raise UsageError(
            f"expected blocks that cover the {array}, got {counted(covered, 'element')} from "
            f"{group}, from its ranks {senders}; check start and count"
        )
    return ranks
