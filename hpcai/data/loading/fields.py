"""Fields in files: their layout as channels, and their scales from all training samples."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from hpcai.common.text import name_list
from hpcai.common.xp import Array
from hpcai.data.encoding import array_scales
from hpcai.data.encoding.cell_sums import CellSums
from hpcai.data.encoding.channels import Channels, kinds_of
from hpcai.data.encoding.preprocessing import array_scale, require_finite
from hpcai.data.encoding.spec import NEXT
from hpcai.data.loading.columns import Rows
from hpcai.data.loading.encoders import Columns, stacked
from hpcai.data.loading.file_source import FileSource
from hpcai.data.loading.survey import survey


def channels_of(
    batch: Columns,
    names: Sequence[str],
    axes: Mapping[str, Any],
    like: str = "",
    earlier: Channels | None = None,
) -> Channels | None:
    """Return the layout of these columns; None unless they are several arrays, or a named one.

    like: the column whose order of dims a model gets.
    earlier: a checkpoint's layout, which stays if it has these columns.
    Raises: UsageError.
    """

    def dims(name: str) -> list[str]:
        known = axes["variables"].get(name) or axes["variables"].get(name.removesuffix(NEXT))
        return known["dims"] if known else [f"dim_{i}" for i in range(1, batch[name].ndim)]

    columns = [batch[name] for name in names]
    if not (names[1:] or axes["variables"]) or any(
        cells.dtype.kind not in "buif" for cells in columns
    ):
        return None
    variables = [[name, dims(name), [*batch[name].shape[1:]]] for name in names]
    if any(len({*own}) < len(own) for _, own, _ in variables):
        return None  # names do not tell the axes of a matrix apart
    if earlier and earlier.has(variables):
        return earlier
    order = dims(like) if like else []
    kinds = kinds_of(order, axes["coordinates"])
    if [*kinds.values()] == ["map", "level", "map"] and not axes["own_model"]:
        order = [order[1], order[0], order[2]]  # an fcn needs the map's dims adjacent
    return Channels.of(variables, axes["coordinates"], order)


def shared_axes(x: Array, channels: Channels, axes: Mapping[str, Any]) -> tuple[int, ...]:
    """Return the axes of samples along which a scale is shared.

    The cells of a grid share one, and each channel has its own. So has each level of a profile or
    above a grid. About other dims lengths and values decide, as in arrays without names.
    """
    kinds = dict(enumerate(kinds_of(channels.dims, axes["coordinates"]).values(), 1))
    on_grid = {
        axis
        for axis, kind in kinds.items()
        if kind == "map" or (kind == "space" and x.shape[axis] >= array_scales.MIN_GRID)
    }
    unknown = {axis for axis, kind in kinds.items() if not kind}
    has_grid = len(on_grid | (unknown & {*array_scales.grid_axes(x.shape[1:])})) > 1
    # In a vertical section the levels are the rows of the grid, across which an fcn convolves.
    is_section = len(kinds) > 1 and not has_grid
    undecided = {"", "time", "space"} | ({"level"} if is_section else set())
    shared = on_grid | {axis for axis, kind in kinds.items() if kind in undecided}
    if shared != on_grid:
        parts = [x[..., [i, i]] for i in range(x.shape[-1])] if channels.variables[1:] else [x]
        shared.intersection_update(*map(array_scales.shared_axes, parts))
    return tuple(sorted(shared | on_grid))


class MeasuredField(NamedTuple):
    """The inputs or the targets of a model.

    Attributes:
        encoding: has the "shape", and rough scales.
        columns: those that it consists of.
    """

    encoding: Mapping[str, Any]
    columns: Sequence[str]
    channels: Channels | None


def measure(source: FileSource, fields: Mapping[str, MeasuredField]) -> dict[str, CellSums]:
    """Return the sums of all samples for each field. Collective. Raises: DataError."""
    sums = {}
    for key, (encoding, _, _) in fields.items():
        rough = array_scale({name: encoding[name] for name in ("scales", "scale_shape")})
        sums[key] = CellSums(rough, encoding["shape"])

    def add(batch: Columns) -> None:
        for key, (encoding, columns, channels) in fields.items():
            x = stacked(batch, columns, channels)
            require_finite(name_list(columns), x, encoding.keys() & {"impute", "masked"})
            if [*x.shape[1:]] == encoding["shape"]:  # training reports any other
                sums[key].add(x)

    def read(rows: Rows, ids: Array, broken: Any) -> None:
        for batch in source.plain.in_parts(rows, ids):
            source.encoded(add, batch.values, batch.ids)

    ranks = source.feed.ranks
    survey(source.feed.index, ranks, read, lambda first, second: None, None)
    for cells in sums.values() if ranks.size > 1 else ():
        ranks.comm.allreduce(cells.sums)
        ranks.comm.allreduce(cells.squares)
    return sums
