"""What a scan learns of one variable in one file: its dims, its times and its coordinates."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from hpcai.common.xp import Array
from hpcai.data.loading.columns import FileColumn
from hpcai.data.loading.storage import DataFile

Coordinates = Mapping[str, dict[str, Any]]

Labels = dict[str, dict[str, Any]]
"""The coordinates of one dim by name: "values" and "attributes"; a summary has "is_derived" too."""


class FileCoordinate(NamedTuple):
    """A coordinate of one or more dims, with any dates in EPOCH.

    Attributes:
        path: from which all its values can be read again; "" if they change with the samples.
        values: None if they are too many to keep for each file.
        summaries: then, by dim: the mean across the other dims, or some of the values.
    """

    name: str
    path: str
    dims: list[str]
    attributes: dict[str, str]
    values: Array | None
    summaries: Mapping[str, Array] = {}


class NamedArray(NamedTuple):
    """The samples of one variable in one file.

    Attributes:
        path: of the array in the file.
        dims: of a sample, as stored.
        axis: the one along which the samples lie; None if the array is one sample.
        chunk: the samples of a chunk.
        times: the coordinate of each sample, or else its number in the file.
        coordinates: by dim, and the scalar ones; without the samples' values.
        members: by further dim of samples, the stored axis (None if the array lacks it) and the
            coordinate's values.
        member: by such a dim, the position of this array's samples.
        fill_warning: says that its fill value may mean something else.
        own: all coordinates of its dims, but for `times`.
        turn: for each dim of the run, the stored axis of a sample and its cells in the run's order.
        located: by dim of the run, the coordinates of those cells.
    """

    file: DataFile
    path: str
    column: FileColumn
    dims: list[str]
    axis: int | None
    chunk: int
    attributes: dict[str, str]
    sample_dim: str
    times: Any
    coordinates: Coordinates
    members: Mapping[str, tuple[int | None, Sequence[Any]]] = {}
    member: Mapping[str, int] = {}
    fill_warning: str = ""
    own: Sequence[FileCoordinate] = ()
    turn: Sequence[tuple[int, Any]] = ()
    located: Mapping[str, Labels] = {}

    @property
    def labels(self) -> tuple[Any, ...]:
        """The coordinates of its member."""
        return tuple(self.members[dim][1][position] for dim, position in self.member.items())
