"""Matches the cells of an array with those of a run, by all the coordinates of each dim."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from hpcai.common.text import name_list
from hpcai.common.xp import Array
from hpcai.data.encoding.channels import GRID_KINDS, is_longitude, is_northward, kind_of
from hpcai.data.loading.formats.array_layout import Labels, NamedArray
from hpcai.data.loading.formats.times import in_seconds
from hpcai.data.loading.storage import DataFile

_ALL = slice(None)

MISMATCH = "\0mismatch"
"""The key among the warnings of the error for cells that differ, which a resumed run ignores."""


class CoordinateSource(NamedTuple):
    """The coordinate that a summary stands for, and the run's cells along one of its axes."""

    file: DataFile
    path: str
    ndim: int
    axis: int
    cells: Any = _ALL


def is_ignored(name: str, axes: Mapping[str, Any]) -> bool:
    """Return whether the user has asked not to compare a coordinate, by its name in any group."""
    return any(path.rpartition("/")[2] == name for path in axes["ignored"])


def note_mismatch(
    names: Sequence[str], problem: str, axes: Mapping[str, Any], warnings: dict[str, str]
) -> None:
    """Note the error for coordinates that differ, unless the user ignores all of them."""
    if compared := [name for name in names if not is_ignored(name, axes)]:
        warnings.setdefault(
            MISMATCH,
            f"{problem}; select the same, or to go by position give --ignore-columns "
            f"{','.join(compared)} (a loader takes ignore=)",
        )


def paired_dims(known: list[str], array: NamedArray, axes: Mapping[str, Any]) -> dict[str, str]:
    """Return the array's dim for each known one that has its name or its meaning."""
    if {*known} == {*array.dims}:
        return {dim: dim for dim in known}
    numbered = {f"dim_{i}" for i in range(len(known) + 2)}  # as dims without names are called
    if {*known, *array.dims} <= numbered:
        return dict(zip(known, array.dims, strict=False))
    ours = {dim: axes["coordinates"].get(dim, {}) for dim in known if dim not in numbered}
    return paired(ours, {dim: array.coordinates.get(dim, {}) for dim in array.dims})


def paired(known: Labels, own: Labels) -> dict[str, str]:
    """Return the own name for each known one: the same, or the only one that means the same."""

    def meaning(name: str, coordinates: Labels) -> Any:
        kind = kind_of(name, coordinates)
        north = is_northward(name, coordinates)
        return (
            (kind, north) if north or kind in ("map", "level", "time", "member") else name.lower()
        )

    pairs = {name: name for name in known if name in own}
    ours = {name: meaning(name, known) for name in known if name not in pairs}
    theirs = {name: meaning(name, own) for name in own if name not in pairs}
    for name, meant in ours.items():
        same = [other for other in theirs if theirs[other] == meant]
        if len(same) == 1 == [*ours.values()].count(meant):
            pairs[name] = same[0]
    return pairs


def recorded(axes: Mapping[str, Any], name: str, dim: str) -> Labels:
    """Return the coordinates that a run has for a dim of a variable."""
    table = axes["coordinates"] | axes.get("other_coordinates", {})
    keys = axes["variables"][name].get("coordinates", {dim: {dim: dim}}).get(dim, {})
    return {label: table[key] for label, key in keys.items() if key in table}


def _record(axes: dict[str, Any], name: str, dim: str, labels: Labels) -> None:
    """Add those coordinates to a variable's that it lacks. Equal ones are stored once."""
    keys = axes["variables"][name]["coordinates"].setdefault(dim, {})
    others = axes.setdefault("other_coordinates", {})
    for label in [label for label in labels if label not in keys]:
        entry = _listed({key: x for key, x in labels[label].items() if key != "source"})
        equal = (key for key, other in (axes["coordinates"] | others).items() if other == entry)
        keys[label] = next(equal, "")
        if not keys[label]:
            keys[label] = f"{name}/{dim}/{label}"
            others[keys[label]] = entry


def _listed(entry: dict[str, Any]) -> dict[str, Any]:
    """Return a coordinate with its values as JSON has them."""
    values = np.asarray(entry["values"])
    if values.dtype.kind == "f":
        values = np.where(np.isfinite(values), values, np.array(None))
    return entry | {"values": values.tolist()}


def values_of(entry: Mapping[str, Any]) -> Array:
    """Return a coordinate's values as an array: the inverse of `_listed`."""
    values = np.asarray(entry["values"])
    return values.astype(float) if values.dtype == object else values


def _labels(array: NamedArray, axis: int, dim: str, known: Labels) -> Labels:
    """Return an array's coordinates along an axis by their known names, the dim's own first."""
    stored = array.dims[axis]
    labels = {}
    for each in sorted(array.own, key=lambda each: each.name != stored):
        entry: dict[str, Any] = {"values": each.values, "attributes": each.attributes}
        if stored in each.summaries:
            entry |= {"values": each.summaries[stored], "is_derived": True}
            if each.path:
                place = len(each.dims), each.dims.index(stored)
                entry["source"] = CoordinateSource(array.file, each.path, *place)
        elif each.dims != [stored]:
            continue
        labels[each.name] = entry
    names = {own: name for name, own in paired(known, labels).items()}
    if dim not in (*labels, *names.values()):
        names.setdefault(stored, dim)
    return {names.get(name, name): entry for name, entry in labels.items()}


def _turned(labels: Labels, cells: Any, length: int) -> Labels:
    """Return coordinates with their cells in another order."""
    turned = {name: dict(entry) for name, entry in labels.items()}
    for entry in turned.values():
        if len(entry["values"]) == length:
            entry["values"] = entry["values"][cells]
        if "source" in entry:
            entry["source"] = entry["source"]._replace(cells=cells)
    return turned


def add_variable(array: NamedArray, axes: dict[str, Any], warnings: dict[str, str]) -> None:
    """Record a new variable's coordinates, in the order of an earlier variable on its grid."""
    name = array.column.name
    earlier = {other: known for other, known in axes["variables"].items() if other != name}
    shape = dict(zip(array.dims, array.column.shape, strict=False))
    variable = axes["variables"][name]
    variable |= {"shape": shape, "coordinates": {}}
    if axes.get("predicts"):  # it may stand for the model's only input
        orders = (known["dims"] for known in earlier.values() if known["shape"] == shape)
        variable["dims"] = next(orders, array.dims)
    peers: dict[str, list[tuple[str, str]]] = {}
    for other, known in earlier.items():
        for other_dim, dim in paired_dims(known["dims"], array, axes).items():
            if known["shape"].get(other_dim) == shape.get(dim):
                peers.setdefault(dim, []).append((other, other_dim))
    for axis, (dim, length) in enumerate(zip(array.dims, array.column.shape, strict=False)):
        if dim in array.coordinates:
            axes["coordinates"].setdefault(dim, array.coordinates[dim])
        own = _labels(array, axis, dim, {})
        if dim not in peers:
            _record(axes, name, dim, own)
            continue
        other, other_dim = max(peers[dim], key=lambda peer: bool(recorded(axes, *peer)))
        expected = recorded(axes, other, other_dim)
        if axes.get("predicts") or (not own and dim == other_dim):
            _record(axes, name, dim, expected)
            continue
        alike = _labels(array, axis, other_dim, expected)
        cells, differing = _order(alike, expected, other_dim, length, axes)
        start = f"{array.file.path}: {array.path}"
        # Variables may lie on staggered grids, or on other levels. Stations have no such kind.
        if differing and dim == other_dim and not kind_of(dim, array.coordinates):
            problem = f"{start}: expected the {name_list(differing)} of {other}, got others"
            note_mismatch(differing, problem, axes, warnings)
        elif differing and dim == other_dim:
            warnings[dim] = f"{start}: {dim} has other values than in {other}"
        if differing and dim != other_dim:
            cells = _ALL
        elif cells is not _ALL:
            warnings[dim] = (
                f"{start}: put {dim} in the order that {other} has; arrays without coordinates, "
                "such as predictions in memory, have that order too"
            )
        _record(axes, name, dim, _turned(own, cells, length))


def matched(
    array: NamedArray, axis: int, dim: str, axes: dict[str, Any], warnings: dict[str, str]
) -> tuple[Any, Labels]:
    """Return an axis's cells in the order of the run's dim, and their coordinates."""
    name = array.column.name
    length = array.column.shape[axis]
    expected = recorded(axes, name, dim)
    own = _labels(array, axis, dim, expected)
    cells, differing = _order(own, expected, dim, length, axes)
    start = f"{array.file.path}: {array.path}"
    if differing and not _is_movable(dim, _turned(own, cells, length), expected, axes):
        problem = (
            f"{start}: expected the {name_list(differing)} of training's first file along {dim}, "
            "got others"
        )
        note_mismatch(differing, problem, axes, warnings)
    elif length > 1 and bool(own) != bool(expected):
        lacking = "training's first file" if own else "this file"
        warnings[dim] = f"{start}: {dim} has no coordinate in {lacking}, so it is taken by position"
    elif length > 1 and own and all(map(_is_symmetric, own.values())):
        warnings[dim] = (
            f"{start}: {name_list([*own])} do not tell the direction of {dim}, so it is taken by "
            f"position; give {dim} a coordinate"
        )
    own = _turned(own, cells, length)
    _record(axes, name, dim, own)
    expected = recorded(axes, name, dim)
    equal = [label for label in own if _are_equal(*_comparable(label, own, expected))]
    located = dict(expected) if len(equal) == len(own) else {}
    for label, entry in own.items():
        located[label] = entry | expected[label] if label in equal else _listed(entry)
    return cells, located


def _is_symmetric(entry: Mapping[str, Any]) -> bool:
    """Return whether a coordinate's summary is the same from both ends, as around a pole."""
    values = entry["values"]
    has_means = "is_derived" in entry and values.dtype.kind == "f"
    return has_means and np.allclose(values, values[::-1], atol=1e-4)


def _is_movable(dim: str, own: Labels, expected: Labels, axes: Mapping[str, Any]) -> bool:
    """Return whether a dim only starts elsewhere, and the model does not depend on the start."""
    kinds = ("time", *GRID_KINDS) if axes.get("fits_any_place") else ("time",)
    if kind_of(dim, expected) not in kinds or dim not in own.keys() & expected.keys():
        return False
    ours, theirs = (
        in_seconds(values_of(labels[dim]), labels[dim]["attributes"]) for labels in (own, expected)
    )
    if "U" in (ours.dtype.kind, theirs.dtype.kind):
        return False
    return np.allclose(np.diff(ours), np.diff(theirs), rtol=1 / 8, atol=0)  # months differ by less


def _order(
    own: Labels, expected: Labels, dim: str, length: int, axes: Mapping[str, Any]
) -> tuple[Any, list[str]]:
    """Return where each expected cell lies, and the coordinates that do not confirm it."""
    shared = {name: _comparable(name, own, expected) for name in own if name in expected}
    if not shared:
        return _ALL, [*own] if expected and length > 1 else []
    if all(np.array_equal(*both) for both in shared.values()):
        return _ALL, []
    whole = {name: both for name, both in shared.items() if {*map(len, both)} == {length}}
    # All together tell cells apart whose values repeat. Else one is enough, the dim's own first.
    compared = [name for name in whole if not is_ignored(name, axes)]
    for names in ([*whole], compared, *([name] for name in (*compared, *whole))):
        cells = _permutation([whole[name] for name in names])
        if cells is not None:
            break
    else:
        ways = [_direction(ours) * _direction(theirs) for ours, theirs in whole.values()]
        spans = [way and np.ptp(both[1]) for way, both in zip(ways, whole.values(), strict=True)]
        is_reversed = bool(ways) and ways[0 if dim in whole else np.argmax(spans)] < 0
        cells = slice(None, None, -1) if is_reversed else _ALL
    # Another number of cells is an error of the shape.
    alike = {name: (a, b) for name, (a, b) in shared.items() if len(a) == len(b)}
    checked = alike if cells is _ALL else whole
    return cells, [name for name, (a, b) in checked.items() if not _are_equal(a[cells], b)]


def _comparable(name: str, own: Labels, expected: Labels) -> tuple[Array, Array]:
    """Return the values of two coordinates: both texts, or numbers that count alike."""
    ours, theirs = (
        in_seconds(values_of(labels[name]), labels[name]["attributes"])
        for labels in (own, expected)
    )
    if "U" in (ours.dtype.kind, theirs.dtype.kind):  # Fortran pads with blanks
        ours, theirs = np.char.strip(ours.astype(str)), np.char.strip(theirs.astype(str))
        if "\ufffd" in "".join(theirs):  # the run has no record of the bytes that are not UTF-8
            stored = np.char.encode(ours, "utf-8", "surrogateescape")
            ours = np.char.decode(stored, "utf-8", "replace")
        return ours, theirs
    if ours.dtype.kind not in "iu" or theirs.dtype.kind not in "iu":
        ours, theirs = (np.nan_to_num(x.astype(float), posinf=0, neginf=0) for x in (ours, theirs))
    if is_longitude(name, expected) and np.ptp(theirs) < 360:
        west = float(theirs.min()) - (360 - float(np.ptp(theirs))) / 2
        ours = ours - 360 * np.floor((ours - west) / 360)
    return ours, theirs


def _are_equal(ours: Array, theirs: Array) -> bool:
    """Return whether values are equal; fractions within 1% of a cell, since files round them."""
    if len(ours) != len(theirs) or ours.dtype.kind != "f" or not (ours % 1 + theirs % 1).any():
        return np.array_equal(ours, theirs)
    rounding = min(1e-6 * np.abs(theirs).max(), 0.01 * np.ptp(theirs) / len(theirs) or np.inf)
    distinct, places = np.unique(theirs, return_inverse=True)
    gaps = np.diff(distinct, prepend=-np.inf, append=np.inf)
    cell = np.minimum(np.minimum(gaps[:-1], gaps[1:])[places], np.ptp(theirs) / len(theirs))
    tolerance = np.maximum(0.01 * cell, rounding)
    return bool((np.abs(ours - theirs) <= tolerance).all())


def _permutation(pairs: Sequence[tuple[Array, Array]]) -> Any:
    """Return the only order in which these coordinates have the expected values, or None."""
    if not pairs:
        return None
    ours, theirs = (np.lexsort(keys[::-1]) for keys in zip(*pairs, strict=True))
    cells = ours[theirs.argsort()]
    if not all(_are_equal(own[cells], expected) for own, expected in pairs):
        return None
    repeats = np.all([own[ours][1:] == own[ours][:-1] for own, _ in pairs], 0).any()
    if repeats:
        return None
    return _ALL if np.array_equal(ours, theirs) else cells


def _direction(values: Array) -> int:
    """Return 1 if numbers rise, -1 if they fall, and 0 if they are in no order."""
    if values.dtype.kind == "U":
        return 0
    steps = np.sign(np.diff(values.astype(float)))
    return int(np.sign(steps.sum())) if abs(steps.sum()) > 0.75 * len(steps) else 0


def grids(axes: Mapping[str, Any], by_column: Mapping[str, Sequence[NamedArray]]) -> dict[str, Any]:
    """Return by variable and name the coordinates of its cells, each with its "dims".

    One in which files differ, as tiles do, is left out. A variable that the files lack lies where
    it did in training, or moves with the variables whose grid it shared. A large coordinate has a
    CoordinateSource for each dim as its "sources", in place of "values".
    """
    found: dict[tuple[str, str], Labels] = {}
    for name, arrays in by_column.items():
        for dim, labels in arrays[0].located.items():
            everywhere = [_values(array.located.get(dim, {})) for array in arrays]
            found[name, dim] = {
                label: entry
                for label, entry in labels.items()
                if all(
                    values.get(label, entry["values"]) == entry["values"] for values in everywhere
                )
            }
    trained = {place: _values(recorded(axes, *place)) for place in found}
    moved = [
        place
        for place, values in trained.items()
        if any(_values(found[place]).get(label) != values[label] for label in values)
    ]
    is_elsewhere = any(kind_of(dim, axes["coordinates"]) in GRID_KINDS for _, dim in moved)
    result = {}
    for name, variable in axes["variables"].items():
        by_dim = {}
        for dim in variable["dims"]:
            own = recorded(axes, name, dim)
            twins = [
                place
                for place, values in trained.items()
                if place[1] == dim
                and {values[x] == own[x]["values"] for x in own if x in values} == {True}
            ]
            if (name, dim) in found:
                by_dim[dim] = found[name, dim]
            elif twins and twins[0] in moved:
                by_dim[dim] = found[twins[0]]
            elif twins:
                by_dim[dim] = {x: found[twins[0]].get(x, {}) | own[x] for x in own}
            elif not (is_elsewhere or any(dim == other for _, other in moved)):
                by_dim[dim] = own
        result[name] = _by_name(by_dim)
    return result


def _values(labels: Labels) -> dict[str, Any]:
    return {name: entry["values"] for name, entry in labels.items()}


def _by_name(by_dim: Mapping[str, Labels]) -> Labels:
    """Return coordinates with their "dims", and without those of which only a summary is left."""
    plain = {}
    sources: dict[str, dict[str, CoordinateSource]] = {}
    for dim, labels in by_dim.items():
        for name, entry in labels.items():
            if "is_derived" not in entry:
                plain[name] = entry | {"dims": [dim]}
            elif "source" in entry:
                sources.setdefault(name, {})[dim] = entry["source"]
    return {
        name: {"dims": [*own], "sources": [*own.values()]}
        for name, own in sources.items()
        if {source.ndim for source in own.values()} == {len(own)}
    } | plain
