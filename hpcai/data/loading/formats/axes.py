"""Axes by name: turns arrays to one layout, and joins files along time.

A run records the layout of its first file as the "axes" of its encoding:

    sample_dim, lead, targets    from the options; `targets` come from `lead` steps later
    inputs, ignored              the variables that the options choose, and leave out
    rules                        how the run departs from the usual reading; see axis_rules.py
    own_model                    whether a user's model gets the samples
    step, clock, anchor          the time between two samples, its units, and its place in a month
    variables                    by name: the "dims" of a sample, their "shape", its "attributes",
                                 and by dim and name the keys of its "coordinates"
    coordinates                  by dim, the first that had its name: "values" and "attributes"
    other_coordinates            the others, by key

To read all samples for a trained model, a copy gets "predicts", and "fits_any_place" if the model
treats all cells of its grid alike. For xarray's objects it also gets "keeps_order", or
"only_scores" if the samples without a target are predicted afterwards.
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np

from hpcai.common.text import counted, name_list
from hpcai.common.xp import Array
from hpcai.data.encoding.channels import kind_of
from hpcai.data.encoding.spec import LABELS, NEXT
from hpcai.data.loading.formats import cells, cells_by_dim
from hpcai.data.loading.formats.array_layout import NamedArray
from hpcai.data.loading.formats.axis_rules import CELLS_BY_DIM, RAW_TIMES
from hpcai.data.loading.formats.sample_dims import SNAPSHOTS, counts_time, doubts, is_target
from hpcai.data.loading.formats.times import (
    EPOCH,
    SECONDS,
    SampleCoordinate,
    calendar_of,
    in_seconds,
    month_anchor,
)
from hpcai.errors import DataError

_SYMBOLS = {
    r"(deg(rees?)?[ _]?|°)k(elvin)?|kelvins?": "K",
    r"(deg(rees?)?[ _]?|°)c(elsius)?|celsius": "degC",
    r"met(er|re)s?": "m",
    r"sec(ond)?s?": "s",
    r"pascals?": "Pa",
    r"watts?": "W",
    r"m(illi)?b(ars?)?": "hPa",
    r"percent": "%",
    r"per": "/",
}
"""The symbol for other spellings of a unit."""


def by_member(
    by_column: Mapping[str, Sequence[NamedArray]], axes: dict[str, Any], warnings: dict[str, str]
) -> dict[str, list[NamedArray]]:
    """Return an array for each member of each file; members have the first column's order."""
    result = {}
    first = next(iter(by_column.values()))[0]
    places: dict[tuple[Any, ...], int] = {}
    for name, arrays in by_column.items():
        split = []
        for array in arrays:
            if array.members.keys() != arrays[0].members.keys():
                raise DataError(
                    f"{array.file.path}: expected the dims of {arrays[0].file.path}, but only one "
                    "of them has members; write the files alike"
                )
            for dim, (_, ids) in array.members.items():
                if isinstance(ids, range):
                    _compare(dim, first, array, axes, warnings, may_differ=True)
            for positions in itertools.product(*(range(len(v)) for _, v in array.members.values())):
                one = array._replace(member=dict(zip(array.members, positions, strict=True)))
                places.setdefault(one.labels, len(places))
                split.append(one)
        result[name] = sorted(split, key=lambda array: places[array.labels])
    return result


def _compare(
    dim: str,
    first: NamedArray,
    array: NamedArray,
    axes: Mapping[str, Any],
    warnings: dict[str, str],
    may_differ: bool = False,
) -> None:
    """Note a mismatch if two arrays have other coordinates along a dim that goes by position.

    may_differ: whether only another order is wrong, since files may have other members.
    """
    known = {each.name: each.values for each in first.own if each.dims == [dim]}
    differing = []
    for each in array.own:
        ours, theirs = each.values, known.get(each.name)
        if ours is None or theirs is None or ours is theirs or ours.shape != theirs.shape:
            continue
        is_odd = not may_differ or np.array_equal(np.sort(ours), np.sort(theirs))
        if is_odd and ((ours != theirs) & (ours == ours)).any():
            differing.append(each.name)
    problem = (
        f"{array.file.path}: {array.path}: expected the {name_list(differing)} of {first.path} in "
        f"{first.file.path} along {dim}, got others or another order"
    )
    cells.note_mismatch(differing, problem, axes, warnings)


def compare_stored(
    arrays: Sequence[NamedArray], ignored: Sequence[str], warnings: dict[str, str]
) -> None:
    """Note a mismatch unless a column's files are alike, for those who read them as stored."""
    first = arrays[0]
    for array in arrays[1:]:
        is_transposed = array.dims != first.dims and sorted(array.dims) == sorted(first.dims)
        if is_transposed or _have_other_units(first.attributes, array.attributes):
            expected, actual = (
                " in ".join(filter(None, (str(each.dims), each.attributes.get("units"))))
                for each in (first, array)
            )
            warnings[cells.MISMATCH] = (
                f"{array.file.path}: {array.path}: expected {expected}, as in {first.file.path}, "
                f"got {actual}; write the files alike"
            )
        described = {each.name: {"attributes": each.attributes} for each in first.own}
        for dim in first.dims:
            may_differ = bool(kind_of(dim, described))  # as the places of tiles do
            _compare(dim, first, array, {"ignored": ignored}, warnings, may_differ)


def _have_other_units(first: Mapping[str, str], second: Mapping[str, str]) -> bool:
    return len({_unit(first), _unit(second)} - {frozenset()}) > 1


def _unit(attributes: Mapping[str, str]) -> frozenset[tuple[str, int]]:
    """Return the symbols of the units with their powers, alike for W/m^2 and watt m-2."""
    text = attributes.get("units", "")
    for spelling, symbol in _SYMBOLS.items():
        text = re.sub(rf"(?i)(?<![a-z])({spelling})(?![a-z])", symbol, text)
    factors = re.findall(r"(/?) *([^\W\d_]+|%|\d[\d.e-]*)[*^]*(-?\d+)?", text)
    return frozenset(
        (symbol, int(power or 1) * (-1 if slash else 1)) for slash, symbol, power in factors
    )


def turned(
    arrays: Sequence[NamedArray], axes: dict[str, Any], warnings: dict[str, str]
) -> Iterator[NamedArray]:
    """Yield a variable's arrays in the run's layout. Raises: DataError."""
    layouts: dict[Any, NamedArray] = {}  # most files have the same, and matching takes time
    for array in arrays:
        key = _layout(array)
        if key not in layouts or CELLS_BY_DIM in axes["rules"]:
            layouts[key] = _turned(array, axes, warnings)
        like = layouts[key]
        column = array.column._replace(shape=like.column.shape)
        yield array._replace(column=column, turn=like.turn, located=like.located)


def _layout(array: NamedArray) -> Any:
    """Return all that decides how an array is turned, as a key."""
    coordinates = [
        (each.name, *each.dims, str(each.attributes), values.dtype, values.tobytes())
        for each in array.own
        if {*each.dims} <= {*array.dims}
        for values in (each.summaries.values() if each.values is None else [each.values])
    ]
    return *array.dims, array.column.shape, array.attributes.get("units"), *coordinates


def _turned(array: NamedArray, axes: dict[str, Any], warnings: dict[str, str]) -> NamedArray:
    """Return the array in the run's layout, to which it adds what is new. Raises: DataError."""
    where = f"{array.file.path}: {array.path}"
    name = array.column.name
    if name not in axes["variables"]:
        if not axes.get("predicts"):
            warnings.update(doubts(array, axes) | warnings)
        axes["variables"][name] = {"dims": array.dims, "attributes": array.attributes}
        if CELLS_BY_DIM not in axes["rules"]:
            cells.add_variable(array, axes, warnings)
    known = axes["variables"][name]
    if _have_other_units(known["attributes"], array.attributes):
        raise DataError(
            f"{where}: expected the units {known['attributes']['units']}, as in training's first "
            f"file, got {array.attributes['units']}; convert it, or spell them alike"
        )
    matching = cells_by_dim if CELLS_BY_DIM in axes["rules"] else cells
    dims = known["dims"] if len(known["dims"]) == len(array.dims) else array.dims
    pairs = matching.paired_dims(dims, array, axes)
    unpaired = [dim for dim in array.dims if dim not in pairs.values()]
    lengths = {array.column.shape[array.dims.index(dim)] for dim in unpaired}
    are_named = not any(dim.startswith("dim_") for dim in (*dims, *unpaired))
    if are_named and len(lengths) < len(unpaired):  # else the shape shows a wrong order
        warnings[cells.MISMATCH] = (
            f"{where}: expected the dims {name_list(dims)}, as in training's first file, got "
            f"{name_list(array.dims)}; rename them"
        )
    stored = [pairs.get(dim) or unpaired.pop(0) for dim in dims]
    turn = []
    located = {}
    order = range(len(dims)) if stored == array.dims else map(array.dims.index, stored)
    for dim, axis in zip(dims, order, strict=True):
        chosen, located[dim] = matching.matched(array, axis, dim, axes, warnings)
        turn.append((axis, chosen))
    column = array.column._replace(shape=tuple(array.column.shape[axis] for axis, _ in turn))
    return array._replace(column=column, turn=turn, located=located)


def _time_attributes(array: NamedArray) -> dict[str, str] | None:
    """Return the attributes of an array's times; None if it states no times."""
    return array.coordinates.get(array.sample_dim, {}).get("attributes")


def _clock(array: NamedArray, axes: Mapping[str, Any]) -> str | None:
    """Return the units and the calendar of `_times`; None if the array states no times."""
    if (attributes := _time_attributes(array)) is None:
        return None
    units = attributes.get("units", "")
    if units in SECONDS and RAW_TIMES not in axes["rules"]:
        units = "seconds"
    return f"{units}, {calendar_of(attributes)} calendar"


def _times(arrays: Sequence[NamedArray], axes: Mapping[str, Any]) -> Array:
    """Return the times of the arrays' samples, as they are compared."""
    if RAW_TIMES in axes["rules"]:
        return np.concatenate([array.times for array in arrays])
    return np.concatenate([in_seconds(a.times, _time_attributes(a) or {}) for a in arrays])


def _sample_coordinates(arrays: Sequence[NamedArray]) -> dict[str, SampleCoordinate]:
    """Return the coordinates of the samples' dims, and then the others that all arrays have."""
    dims = [*arrays[0].members, arrays[0].sample_dim]
    parts: dict[str, list[tuple[Any, Any]]] = {dim: [] for dim in dims}
    own_dims = {dim: [dim] for dim in dims}
    for array in arrays:
        count = len(array.times)
        found: dict[str, tuple[Any, Any]] = {
            dim: ([position] * count, None) for dim, position in array.member.items()
        }
        found[dims[-1]] = array.times, _time_attributes(array)
        for each in array.own:
            if each.values is not None and {*each.dims} <= {*array.member, array.sample_dim}:
                values = each.values[*(array.member.get(dim, slice(None)) for dim in each.dims)]
                found[each.name] = np.broadcast_to(values, count), each.attributes
                own_dims.setdefault(each.name, each.dims)
        for name, part in found.items():
            parts.setdefault(name, []).append(part)
    return {
        name: SampleCoordinate.of(own_dims[name], each)
        for name, each in parts.items()
        if len(each) == len(arrays)
    }


def _is_valid_time(name: str, coordinate: SampleCoordinate) -> bool:
    """Return whether an auxiliary coordinate has the dates for which the samples are valid."""
    return all(
        own
        and own.get("units") == EPOCH
        and (name == "valid_time" or own.get("standard_name") == "time")
        for own in coordinate.attributes
    )


def _needs_sorting(times: Array, lead: int) -> bool:
    """Return whether times are out of order, and not those of several trajectories."""
    if len(np.unique(times)) < len(times) or (np.diff(times) > 0).all():
        return False
    as_stored, in_order = (
        (np.abs(steps - np.median(steps)) < np.median(steps) / 4).sum()
        for steps in (np.diff(times), np.diff(np.sort(times)))
    )
    return not lead or in_order >= as_stored


def joined(
    by_column: Mapping[str, Sequence[NamedArray]], axes: dict[str, Any], warnings: dict[str, str]
) -> tuple[dict[str, Array], dict[str, SampleCoordinate]]:
    """Return by column each sample's number in its arrays, and the targets' coordinates.

    Raises: DataError.
    """
    (first, *_) = firsts = next(iter(by_column.values()))
    dim = first.sample_dim
    clocks = {_clock(array, axes) for arrays in by_column.values() for array in arrays}
    has_clock = len(clocks) == 1 and None not in clocks
    is_time = counts_time(dim, first.coordinates, axes)
    if len(clocks - {None}) > 1:
        listed = " and ".join(sorted(filter(None, clocks))[:2])
        warnings["clocks"] = f"{dim} has {listed}, so the files' order counts"
    lead = axes["lead"]
    members = [*dict.fromkeys(array.labels for array in firsts)]
    samples: dict[str, Array] = {}
    times: Any = None
    for name, arrays in by_column.items():
        own = _times(arrays, axes)
        order = np.arange(len(own))
        if has_clock and is_time and "keeps_order" not in axes and _needs_sorting(own, lead):
            order = own.argsort()
        times = own[order] if times is None else times
        in_same_files = [array.file for array in arrays] == [array.file for array in firsts]
        has_same_members = [*dict.fromkeys(array.labels for array in arrays)] == members
        if has_same_members and np.array_equal(own[order], times) and (has_clock or in_same_files):
            are_cut_alike = [len(a.times) for a in arrays] == [len(a.times) for a in firsts]
            if are_cut_alike and not (has_clock and is_time):
                for pair in zip(firsts, arrays, strict=True):
                    _compare(dim, *pair, axes, warnings)
        elif in_same_files and len(own) == len(times):  # as in groups
            order = next(iter(samples.values()), order)
            differing = [] if has_same_members else [*first.members]
            if _clock(first, axes) and _clock(arrays[0], axes) and not differing:
                differing = [dim]
            problem = (
                f"{first.file.path}: expected {name} at the same values of "
                f"{name_list(differing)} as {first.path}, got others"
            )
            cells.note_mismatch(differing, problem, axes, warnings)
        else:
            raise DataError(
                f"expected {name} ({counted(len(own), 'sample')}) at the same values of "
                f"{dim} as {first.path} ({len(times):,}); merge the files, or leave "
                "one of the two out with --ignore-columns"
            )
        samples[name] = order
    (sorting, *_) = samples.values()
    if axes.get("predicts") and not lead and (np.diff(sorting) < 0).any():
        if firsts[1:]:
            warnings["order"] = "took the samples in the order of their times, not of the files"
        else:  # the rows of a .csv or .npz have no times, so they keep the order of their file
            samples = {name: order[sorting.argsort()] for name, order in samples.items()}
    target = max(by_column, key=lambda name: (is_target(name, axes), name.lower() in LABELS))
    along = {
        name: coordinate.take(samples[target])
        for name, coordinate in _sample_coordinates(by_column[target]).items()
    }
    if not has_clock and not times.any():
        times = np.arange(len(times))
    if not (any(along[dim].attributes) or along[dim].values.astype(bool).any()):
        along[dim] = _numbered(dim, len(times))
    return _with_lead(firsts, samples, times, along, axes, warnings) if lead else (samples, along)


def _numbered(dim: str, count: int) -> SampleCoordinate:
    return SampleCoordinate.of([dim], [(np.arange(count), None)])


def _with_lead(
    firsts: Sequence[NamedArray],
    samples: dict[str, Array],
    times: Array,
    along: dict[str, SampleCoordinate],
    axes: dict[str, Any],
    warnings: dict[str, str],
) -> tuple[dict[str, Array], dict[str, SampleCoordinate]]:
    """As `joined`, with the targets some steps later. firsts: the arrays of the first column."""
    first = firsts[0]
    dim = first.sample_dim
    lead = axes["lead"]
    numbers = _numbered(dim, len(times))
    is_time = counts_time(dim, first.coordinates, axes)
    if not is_time and dim != SNAPSHOTS and not axes["sample_dim"]:
        warnings["time"] = f"--lead takes {dim} for time; if it is not, give --sample-dim"
    units = (_clock(first, axes) or "").partition(",")[0].partition(" since")[0]
    if axes.setdefault("clock", units) != units:
        expected = f"expected times in {axes['clock']!r}, as in training, got {units!r}"
        if axes["targets"] and len(times) > 1:
            raise DataError(expected)
        if _time_attributes(first) is not None:
            warnings["clocks"] = f"{expected}, so the forecasts are numbered instead of dated"
        return samples, {name: along[name] for name in first.members} | {dim: numbers}
    steps = np.diff(times)
    step = axes.setdefault("step", float(np.median(steps)) if len(steps) else 0.0)
    is_gap = np.abs(steps - step) >= step / 4  # months differ by less
    if "anchor" not in axes:
        attributes = _time_attributes(first) or {}
        axes["anchor"] = month_anchor(times, np.flatnonzero(~is_gap), step, attributes)
    breaks = np.append(0, np.cumsum(is_gap))
    starts = np.flatnonzero(breaks[lead:] == breaks[:-lead])
    if not axes["targets"] or (axes.get("predicts") and not len(starts)):
        if along[dim].values.dtype.kind not in "iuf":
            along[dim] = numbers
        valid = {}
        for name, coordinate in along.items():
            if dim not in coordinate.dims:
                valid[name] = coordinate
            elif name == dim or (units in SECONDS and _is_valid_time(name, coordinate)):
                valid[name] = coordinate.later(lead, step, units, starts, axes["anchor"])
        return samples, valid
    if not len(starts):
        raise DataError(
            f"--lead {lead}: expected {lead + 1} evenly spaced times in a row, got at most "
            f"{np.bincount(breaks).max()}; take a smaller lead, or another --sample-dim"
        )
    members = {array.labels for array in firsts}
    if (breaks[-1] >= len(members) or axes.get("predicts")) and "only_scores" not in axes:
        warnings["lead"] = (
            f"left out {counted(len(times) - len(starts), 'sample')} without a target "
            f"{counted(lead, 'step')} later; hpcai predict takes them with --no-labels"
        )
    later = {
        name + NEXT: samples[name][starts + lead] for name in axes["targets"] if name in samples
    }
    present = {name: rows[starts] for name, rows in samples.items()}
    return present | later, {name: each.take(starts + lead) for name, each in along.items()}
