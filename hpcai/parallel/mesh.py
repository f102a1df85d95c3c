"""The mesh: ranks by data (dp), pipeline (pp) and tensor (tp) parallelism.

Tensor-parallel ranks communicate most. They have adjacent numbers, so that a whole group is on one
node. Pipeline stages are farthest apart: rank = (pp_rank * dp + dp_rank) * tp + tp_rank.
"""

from __future__ import annotations

import re
from math import prod
from typing import NamedTuple

from hpcai.comm import Communicator
from hpcai.common.text import counted
from hpcai.errors import UsageError

AXES = ("dp", "tp", "pp")


class Sizes(NamedTuple):
    """The number of ranks on each axis."""

    dp: int = 1
    tp: int = 1
    pp: int = 1

    def part_of(self, rank: int) -> tuple[int, int]:
        """Return a rank's indices on pp and tp, which tell its part of the model."""
        return rank // (self.dp * self.tp), rank % self.tp


class Mesh(NamedTuple):
    """The communicator of all ranks, and for each axis that of this rank's peers along it."""

    world: Communicator
    dp: Communicator
    tp: Communicator
    pp: Communicator

    @property
    def sizes(self) -> Sizes:
        """The number of ranks on each axis."""
        return Sizes(self.dp.size, self.tp.size, self.pp.size)

    @property
    def only_dp(self) -> bool:
        """True if every rank has the full model."""
        return self.dp.size == self.world.size


def sizes(text: str, ranks: int) -> Sizes:
    """Read a mesh such as dp=2,tp=2,pp=2.

    The first missing axis of dp, tp, pp takes the remaining ranks; others are 1.

    Raises: UsageError if axes and ranks do not fit; the message suggests a mesh or a number of
        ranks that fits.

    >>> sizes("tp=2", 8)
    Sizes(dp=4, tp=2, pp=1)
    """
    counts = given_axes(text)
    given_ranks = prod(counts.values())
    missing = [axis for axis in AXES if axis not in counts]
    if ranks % given_ranks or (not missing and given_ranks != ranks):
        needed = counted(given_ranks, "rank")
        if missing:
            needed = f"a multiple of {needed}"
        raise UsageError(
            f"--mesh {text} needs {needed}, but {_there_are(ranks)}; {_suggestion(counts, ranks)}"
        )
    if missing:
        counts[missing[0]] = ranks // given_ranks
    return Sizes(**counts)


def given_axes(text: str) -> dict[str, int]:
    """Return the ranks of the axes that a mesh names. Raises: UsageError."""
    counts: dict[str, int] = {}
    for part in filter(None, text.replace(" ", "").split(",")):
        axis, _, count = part.partition("=")
        if axis not in AXES or not re.fullmatch("[1-9][0-9]{0,8}", count) or axis in counts:
            raise UsageError(
                "--mesh: expected dp=N,tp=N,pp=N with integers from 1 and each axis at most once, "
                f"got {text!r}"
            )
        counts[axis] = int(count)
    return counts


def _there_are(ranks: int) -> str:
    return "there is 1" if ranks == 1 else f"there are {ranks}"


def _suggestion(counts: dict[str, int], ranks: int) -> str:
    """Suggest a similar mesh for `ranks` ranks, or the number of ranks that fits this mesh."""
    needed_ranks = prod(counts.values())
    for axis in ("dp", "pp", "tp"):
        other_axes_ranks = prod(count for name, count in counts.items() if name != axis)
        if axis in counts and ranks % other_axes_ranks == 0:
            adjusted = counts | {axis: ranks // other_axes_ranks}
            text = ",".join(f"{name}={count}" for name, count in adjusted.items())
            return f"--mesh {text} would fit, or mpirun -n {needed_ranks}"
    return f"use mpirun -n {needed_ranks}"


def mesh(comm: Communicator, axes: Sizes) -> Mesh:
    """Split `comm` into the mesh. Collective.

    Raises: UsageError if the sizes do not match the ranks.
    """
    if prod(axes) != comm.size:
        raise UsageError(
            f"a mesh of {axes} has {counted(prod(axes), 'rank')}, but {_there_are(comm.size)}"
        )
    tp_group, tp_rank = divmod(comm.rank, axes.tp)
    pp_rank, dp_rank = divmod(tp_group, axes.dp)
    colors = {"dp": pp_rank * axes.tp + tp_rank, "tp": tp_group, "pp": dp_rank * axes.tp + tp_rank}
    groups = []
    for axis in AXES:
        size = getattr(axes, axis)
        group: Communicator | None
        if size == comm.size:
            group = comm
        elif size > 1:
            group = comm.split(colors[axis])
        else:
            group = comm.group([comm.rank])
        assert group is not None
        groups.append(group)
    return Mesh(comm, *groups)


def replica_mesh(mesh: Mesh) -> Mesh:
    """Return the mesh, with dp=1, of the ranks that hold this rank's replica of the model.

    Collective.
    """
    single = mesh.dp.group([mesh.dp.rank])
    world = single if mesh.only_dp else mesh.world.split(mesh.dp.rank)
    assert world is not None
    return Mesh(world, single, mesh.tp, mesh.pp)
