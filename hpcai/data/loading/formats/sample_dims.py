"""The dims of a file's arrays along which the samples lie."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from hpcai.data.encoding.channels import GRID_KINDS, kind_of, kinds_of

if TYPE_CHECKING:
    from hpcai.data.loading.formats.array_files import FileVariable
    from hpcai.data.loading.formats.axes import Coordinates, NamedArray

SNAPSHOTS = "file"
"""The samples' dim if each file is one sample, and states no time."""


def sample_dims(
    main: FileVariable, used: dict[str, FileVariable], coordinates: Any, axes: dict[str, Any]
) -> list[str]:
    """Return the samples' dims: by the option, else as the run has them, else by their names."""
    name = next(name for name, variable in used.items() if variable is main)
    known = axes["variables"].get(name, {}).get("dims")
    has_known_dims = bool(known) and {*known} <= {*main.dims} and "dim_" not in "".join(known)
    if axes["sample_dim"] and not (has_known_dims and axes.get("predicts")):
        return [*axes["sample_dim"].split(",")]
    if has_known_dims:
        return _as_stored(main.dims, known, coordinates)
    return _by_names(main.dims, [each.dims for each in used.values()], coordinates, axes)


def _by_names(
    dims: list[str], others: Sequence[list[str]], coordinates: Coordinates, axes: Mapping[str, Any]
) -> list[str]:
    """Return the dims along which an array has its samples, unless an option or a checkpoint tells.

    That is the first dim, unless it is a grid's; and before a time, an ensemble's members. A user's
    own model keeps the members in each sample.

    others: the dims of all arrays in use.
    """
    kinds = kinds_of(dims, coordinates)
    times = _times(dims, coordinates)
    rest = [dim for dim in dims if kinds[dim] not in ("level", *GRID_KINDS)]
    dim = dims[0]
    has_grid = len(dims) - len(rest) > 1 or {*times} & {*dims}
    is_labeled = [dim] in others and kinds[dim] != "map"
    if dims[1:] and ((has_grid and dim not in rest and not is_labeled) or (axes["lead"] and times)):
        dim = [*times, *rest, SNAPSHOTS][0]
    if axes.get("own_model"):
        return [dim]
    shared = [other for other in dims if all(other in own or own == [dim] for own in others)]
    if re.match("mem|num|ens|rea", dim) and times and all(times[0] in own for own in others):
        dim = times[0]
    return [*(other for other in shared if kinds[other] == "member" and dim in times), dim]


def _as_stored(dims: list[str], known: list[str], coordinates: Coordinates) -> list[str]:
    """Return the dims that a sample of the run does not have, with the time last."""
    rest = [dim for dim in dims if dim not in known]
    times = [dim for dim in _times(rest, coordinates) if dim not in known]
    is_snapshot = all(kind_of(dim, coordinates) == "member" for dim in rest)
    if times and (times[0] in rest or is_snapshot):
        return [*(dim for dim in rest if dim != times[0]), times[0]]
    return rest or [SNAPSHOTS]


def _times(dims: list[str], coordinates: Coordinates) -> list[str]:
    """Return the dims and then the file's coordinates that count time."""
    names = *dims, *sorted(coordinates, key=lambda name: name != "valid_time")
    return [dim for dim in names if kind_of(dim, coordinates) == "time"]


def doubts(array: NamedArray, is_chosen: bool) -> dict[str, str]:
    """Return a warning for a dim of a sample that may rather hold samples.

    is_chosen: whether the user named the samples' dims.
    """
    along = ",".join([*array.members, array.sample_dim])
    kinds = kinds_of(array.dims, array.coordinates)
    for position, (dim, kind) in enumerate(kinds.items()):
        is_first = not position and bool(array.axis or array.sample_dim == SNAPSHOTS)
        if is_first and not is_chosen and kind in ("space", "level"):
            instead = dim
        elif kind == "member" or (is_first and not kind and 0 < (array.axis or 0) < len(kinds)):
            instead = f"{dim},{along}"
        elif kind == "time" and not is_chosen:
            instead = f"{along},{dim}"
        else:
            continue
        if array.column.shape[position] > 1:
            return {
                "samples": f"{array.file.path}: took the samples of {array.path} along {along}; if "
                f"{dim} counts samples, give --sample-dim {instead}"
            }
    return {}
