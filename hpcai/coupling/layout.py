"""The arrays of a solver group, from the blocks that its ranks declare: checks, and the arrays'
positions in the shared file.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import prod
from typing import Any, NamedTuple

import numpy as np

from hpcai.core.text import counted, name_list
from hpcai.coupling import protocol
from hpcai.errors import UsageError

ALIGN = 64

Box = tuple[slice, ...]


class SolverArray(NamedTuple):
    """A whole array of a group.

    shape: as the learner sees it. fortran: whether the first dim is contiguous.
    """

    name: str
    shape: tuple[int, ...]
    dtype: np.dtype
    role: int
    fortran: bool

    def __str__(self) -> str:
        role = "action" if self.role == protocol.ACTION else "observation"
        return (
            f"{role} {self.name!r} of {self.dtype} {self.shape}{' in Fortran order' * self.fortran}"
        )


class GroupLayout(NamedTuple):
    """A group's arrays with their offsets in a file of `nbytes`.

    boxes: for each rank and array the rank's block, in C's order; None if the block is empty, or
    another rank sends the same one.
    """

    arrays: list[SolverArray]
    offsets: list[int]
    nbytes: int
    boxes: list[list[Box | None]]


def of_hellos(hellos: Sequence[Any], group: str) -> GroupLayout:
    """Return the layout that the HELLO messages of a group's ranks describe.

    group: its name in errors.

    Raises: UsageError if ranks declare different arrays, or blocks leave a gap in an observation or
        overlap in part.
    """
    blocks = [hello["blocks"][: hello["arrays"]] for hello in hellos]
    arrays = [_array(block) for block in blocks[0]]
    for rank, theirs in enumerate(blocks):
        require_equal(
            arrays, [_array(block) for block in theirs], f"rank 0 of {group}", f"its rank {rank}"
        )
    if not any(array.role == protocol.OBSERVATION for array in arrays):
        raise UsageError(
            f"expected an observation from {group}, got none; declare arrays before the first "
            "exchange"
        )
    offsets = []
    end = ALIGN
    for array in arrays:
        offsets.append(end)
        end += -(-prod(array.shape) * array.dtype.itemsize // ALIGN) * ALIGN
    if end > protocol.MAX_BYTES:
        raise UsageError(
            f"expected at most {protocol.MAX_BYTES:,} bytes of arrays from {group}, got {end:,}; "
            "observe less"
        )
    boxes = [[_box(block) for block in theirs] for theirs in blocks]
    for index, array in enumerate(arrays):
        if array.role == protocol.OBSERVATION:
            senders = _senders([theirs[index] for theirs in boxes], array, group)
            for rank in set(range(len(boxes))) - set(senders):
                boxes[rank][index] = None
    return GroupLayout(arrays, offsets, end, boxes)


def require_equal(
    expected: Sequence[SolverArray], arrays: Sequence[SolverArray], first: str, second: str
) -> None:
    """Raise UsageError unless two ranks or groups, named `first` and `second`, have the same arrays
    in the same order.
    """
    for one, other in zip(
        [*expected, "no further array"], [*arrays, "no further array"], strict=False
    ):
        if one != other:
            raise UsageError(
                f"expected the same arrays in the same order, got {one} from {first} and {other} "
                f"from {second}"
            )


def _array(block: Any) -> SolverArray:
    shape = tuple(block["shape"][: block["ndim"]].tolist())
    fortran = bool(block["fortran"]) and block["ndim"] > 1
    name = block["name"].decode(errors="replace")
    dtype = protocol.DTYPES[block["dtype"]]
    return SolverArray(
        name, shape[::-1] if fortran else shape, dtype, int(block["role"]), bool(fortran)
    )


def _box(block: Any) -> Box | None:
    starts, counts = (block[field][: block["ndim"]].tolist() for field in ("start", "count"))
    return (
        tuple(slice(start, start + count) for start, count in zip(starts, counts, strict=True))
        if all(counts)
        else None
    )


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
    for i, rank in enumerate(ranks):
        overlaps = np.flatnonzero(
            ((bounds[:i, :, 0] < bounds[i, :, 1]) & (bounds[i, :, 0] < bounds[:i, :, 1])).all(1)
        )
        if len(overlaps):
            raise UsageError(
                f"expected blocks of the {array} that are equal or apart, got an overlap of the "
                f"ranks {ranks[overlaps[0]]} and {rank} of {group}; leave the halo out of start "
                "and count"
            )
    if (covered := int((bounds[..., 1] - bounds[..., 0]).prod(1).sum())) != prod(array.shape):
        raise UsageError(
            f"expected blocks that cover the {array}, got {counted(covered, 'element')} from "
            f"{group}, from its ranks {name_list([str(rank) for rank in ranks]) or 'none'}; check "
            "start and count"
        )
    return ranks
