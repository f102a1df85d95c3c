"""The dims of a file's arrays along which the samples lie.

They follow from --sample-dim, else from the checkpoint, else from what the file states: the
target's dims, CF's attributes and whole well-known names. A part of a name only earns a warning.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Sequence
from typing import Any

from hpcai.common.log import advisory
from hpcai.data.encoding.channels import GRID_KINDS, kind_of, kinds_of
from hpcai.data.encoding.spec import LABELS
from hpcai.data.loading.formats import axis_rules
from hpcai.data.loading.formats.array_layout import Coordinates, NamedArray

SNAPSHOTS = "file"
"""The samples' dim if each file is one sample, and states no time."""

_TRAJECTORIES = ("member", "run")

_MESH = re.compile(
    r"(n_?|n?mesh2d?_n?)?(cell|node|face|edge|elem|element|point|vertex|vertice)s?"
    r"|ncol|nod2|nele|values|rgrid|grid_?(index|points?)",
    re.IGNORECASE,
)
"""The well-known names of an unstructured grid's only dim."""

_LIKE_TIME = re.compile(r"(\w+_)?time\w*", re.IGNORECASE)
_LIKE_GRID = re.compile(r"lev|depth|height|isobaric|^(eta|xi|south|west|bottom)_", re.IGNORECASE)
_LIKE_TRAJECTORIES = re.compile(r"sampl|batch|memb|ens|reali|run|case|traj|sim", re.IGNORECASE)


def sample_dims(
    main: str,
    dims: Mapping[str, list[str]],
    coordinates: Coordinates,
    located: Collection[str],
    axes: Mapping[str, Any],
) -> list[str]:
    """Return the dims of the samples, with the time last.

    main: the array that decides.
    dims: those of each array that the run uses.
    located: the dims whose cells have a position, as those of an unstructured grid do.
    """
    known = axes["variables"].get(main, {}).get("dims")
    has_known_dims = known is not None and {*known} <= {*dims[main]}
    has_named_dims = has_known_dims and known and "dim_" not in "".join(known)
    chosen = axes["sample_dim"].split(",") if axes["sample_dim"] else []
    keeps_order = axes["lead"] or axis_rules.TIME_LAST not in axes["rules"]
    fits = keeps_order and {*chosen, *(known or ())} == {*dims[main]}
    if chosen and (fits or not (has_named_dims and axes.get("predicts"))):
        return chosen
    if has_known_dims and "dim_0" not in known:
        return _as_stored(dims[main], known, coordinates, axes)
    return _as_stated(main, dims, coordinates, located, axes)


def _as_stated(
    main: str,
    dims: Mapping[str, list[str]],
    coordinates: Coordinates,
    located: Collection[str],
    axes: Mapping[str, Any],
) -> list[str]:
    """Return the first dim, unless it is a grid's, the targets lack it, or --lead needs the time.

    An ensemble's members are samples too in a forecast, and in a series of fields.
    """
    own = dims[main]
    kinds = kinds_of(own, coordinates)
    times = _times(own, coordinates, axes)
    targets = [dims[name] for name in dims if is_target(name, axes)]
    rest = [dim for dim in own if kinds[dim] not in ("level", *GRID_KINDS)]
    has_grid = len(own) - len(rest) > 1 or {*times} & {*own}
    if axis_rules.FIELDS_ON_MAPS in axes["rules"]:
        has_fields = [*kinds.values()].count("map") > 1
    else:
        has_fields = _spans_grid(kinds, located)
    splits_members = (axes["lead"] or has_fields) and not axes.get("own_model")

    dim = own[0]
    is_labeled = [dim] in dims.values() and kinds[dim] != "map"
    if own[1:] and ((has_grid and dim not in rest and not is_labeled) or (axes["lead"] and times)):
        dim = [*times, *rest, SNAPSHOTS][0]
    elif times and all(
        times[0] in each for each in dims.values() if dim in each or each in targets
    ):
        is_unlabeled = any(dim not in target for target in targets)
        if is_unlabeled or (kinds[dim] == "member" and splits_members):
            dim = times[0]
    if not (splits_members and dim in times):
        return [dim]
    used = [each for each in dims.values() if dim in each or dim not in own]  # not an orography
    members = [
        member
        for member in own
        if kinds[member] in _TRAJECTORIES
        and all(member in each for each in targets)
        and all(member in each or each == [dim] for each in used)
    ]
    return [*members, dim]


def _spans_grid(kinds: Mapping[str, str], located: Collection[str]) -> bool:
    """Return whether dims of these kinds have a grid: a plane, a vertical section or a mesh."""
    sides = [dim for dim, kind in kinds.items() if kind in ("", *GRID_KINDS)]
    is_section = "level" in kinds.values() and any(kinds[dim] for dim in sides)
    is_mesh = any(dim in located or _MESH.fullmatch(dim) for dim in sides)
    return len(sides) > 1 or is_section or is_mesh


def is_target(name: str, axes: Mapping[str, Any]) -> bool:
    """Return whether the options, or else its usual name, make an array a target."""
    targets = axes["targets"] or (() if axes["lead"] else LABELS)
    return name.lower() in map(str.lower, targets)


def _as_stored(
    dims: list[str], known: list[str], coordinates: Coordinates, axes: Mapping[str, Any]
) -> list[str]:
    """Return the dims that a sample of the run does not have, with the time last."""
    rest = [dim for dim in dims if dim not in known]
    times = [dim for dim in _times(rest, coordinates, axes) if dim not in known]
    has_only_members = all(kind_of(dim, coordinates) in _TRAJECTORIES for dim in rest)
    # Training takes a first dim alone. Predictions add the file's time.
    is_dated = axes.get("predicts") and axis_rules.UNDATED_SNAPSHOTS not in axes["rules"]
    is_snapshot = has_only_members and (is_dated or axes["lead"] or dims[0] not in rest)
    if times and (times[0] in rest or is_snapshot):
        return [*(dim for dim in rest if dim != times[0]), times[0]]
    return rest or [SNAPSHOTS]


def counts_time(dim: str, coordinates: Coordinates, axes: Mapping[str, Any]) -> bool:
    """Return whether a dim counts time for this run, so that it orders the samples."""
    if axis_rules.TIME_BY_NAME_PART not in axes["rules"]:
        return kind_of(dim, coordinates) == "time"
    units = coordinates.get(dim, {}).get("attributes", {}).get("units", "")
    return dim.lower() == "t" or bool(_LIKE_TIME.fullmatch(dim)) or " since " in units.lower()


def _times(dims: list[str], coordinates: Coordinates, axes: Mapping[str, Any]) -> list[str]:
    """Return the dims and then the file's coordinates that count time."""
    names = *dims, *sorted(coordinates, key=lambda name: name != "valid_time")
    return [dim for dim in names if counts_time(dim, coordinates, axes)]


def without_members(array: NamedArray) -> NamedArray:
    """Return an array whose samples each have all of its members."""
    dims = [*array.dims]
    shape = [*array.column.shape]
    stored = [
        (axis, dim, len(ids)) for dim, (axis, ids) in array.members.items() if axis is not None
    ]
    for axis, dim, length in sorted(stored):
        position = axis - (array.axis is not None and array.axis < axis)
        dims.insert(position, dim)
        shape.insert(position, length)
    return array._replace(column=array.column._replace(shape=(*shape,)), dims=dims, members={})


@advisory(dict)
def doubts(array: NamedArray, axes: Mapping[str, Any]) -> dict[str, str]:
    """Return a warning for each dim of a sample that may rather hold samples."""
    along = ",".join([*array.members, array.sample_dim])
    start = f"{array.file.path}: took the samples of {array.path} along {along}"
    warnings = {}
    for position, dim in enumerate(array.dims):
        options = _instead(array, position, along, axes)
        if options and array.column.shape[position] > 1:
            advice = " or ".join(f"--sample-dim {option}" for option in options)
            warnings[f"samples {dim}"] = f"{start}; if {dim} counts samples, give {advice}"
    if not (warnings or axes["sample_dim"]) and _LIKE_GRID.search(array.sample_dim) and array.dims:
        warnings["samples"] = f"{start}; if each file is one sample, give --sample-dim {SNAPSHOTS}"
    if array.sample_dim == SNAPSHOTS and not axes["sample_dim"]:
        for name in filter(_LIKE_TIME.fullmatch, array.coordinates.keys() - {*array.dims}):
            warnings["time"] = f"{start}; to order them by {name}, give --sample-dim {name}"
    if array.members and not (axes["sample_dim"] or axes["lead"]):
        warnings["members"] = (
            f"{start}, so a sample has one {', '.join(array.members)} at one {array.sample_dim}; "
            f"for all members at once give --sample-dim {array.sample_dim}, and for whole series "
            f"--sample-dim {','.join(array.members)}"
        )
    return warnings


def _instead(
    array: NamedArray, position: int, along: str, axes: Mapping[str, Any]
) -> Sequence[str]:
    """Return the values of --sample-dim that would take one of a sample's dims for samples."""
    dim = array.dims[position]
    kind = kinds_of(array.dims, array.coordinates)[dim]
    is_skipped = bool(array.axis or array.sample_dim == SNAPSHOTS)
    was_first = is_skipped and not position and all(axis != 0 for axis, _ in array.members.values())
    is_open = axes["lead"] or not axes["sample_dim"]
    if kind in _TRAJECTORIES or (was_first and not kind and array.axis and is_open):
        return [f"{dim},{along}"] if axes["lead"] or not was_first else [f"{dim},{along}", dim]
    if axes["sample_dim"]:
        return ()
    if kind == "time" or (not kind and _LIKE_TIME.fullmatch(dim)):
        return f"{along},{dim}", dim
    if was_first and kind in ("space", "level"):
        return [dim]
    return [f"{dim},{along}"] if not kind and _LIKE_TRAJECTORIES.search(dim) else ()
