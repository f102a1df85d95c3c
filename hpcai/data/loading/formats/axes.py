"""Axes by name: turns arrays to one layout, and joins files along time.

A run records the layout of its first file as the "axes" of its encoding:

    sample_dim, lead, targets    from the options; `targets` come from `lead` steps later
    inputs, ignored              the variables that the options choose, and leave out
    rule                         of the release that began the run; see sample_dims.py
    own_model                    whether a user's model gets the samples
    step, clock                  the time between two samples, and its units
    variables                    by name: the "dims" of a sample, and its "attributes"
    coordinates                  by dim: "values" and "attributes"
"""

from __future__ import annotations

import contextlib
import itertools
import re
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from hpcai.core.text import counted
from hpcai.core.xp import Array
from hpcai.data.encoding.spec import NEXT
from hpcai.data.loading.columns import FileColumn
from hpcai.data.loading.formats.sample_dims import SNAPSHOTS, counts_time, doubts
from hpcai.data.loading.storage import DataFile
from hpcai.errors import DataError

EPOCH = "seconds since 1970-01-01"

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

Coordinates = Mapping[str, dict[str, Any]]


class NamedArray(NamedTuple):
    """The samples of one variable in one file.

    Attributes:
        path: of the array in the file.
        dims: of a sample, as stored.
        axis: the one along which the samples lie; None if the array is one sample.
        chunk: the samples of a chunk.
        times: the coordinate of each sample, or else its number in the file.
        coordinates: of the file, without the samples' values.
        members: by further dim of samples, the stored axis (None if the array lacks it) and the
            coordinate's values.
        member: by such a dim, the position of this array's samples.
        fill_warning: says that its fill value may mean something else.
        turn: for each dim of the run, the stored axis of a sample and its cells in the run's order.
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
    turn: Sequence[tuple[int, Any]] = ()

    @property
    def labels(self) -> tuple[Any, ...]:
        """The coordinates of its member."""
        return tuple(self.members[dim][1][position] for dim, position in self.member.items())


def by_member(arrays: Sequence[NamedArray]) -> list[NamedArray]:
    """Return an array for each member of each file, those of one member together."""
    groups: dict[tuple[Any, ...], list[NamedArray]] = {}
    for array in arrays:
        if array.members.keys() != arrays[0].members.keys():
            raise DataError(
                f"{array.file.path}: expected the dims of {arrays[0].file.path}, but only one of "
                "them has members; write the files alike"
            )
        for positions in itertools.product(*(range(len(v)) for _, v in array.members.values())):
            one = array._replace(member=dict(zip(array.members, positions, strict=True)))
            groups.setdefault(one.labels, []).append(one)
    return [array for group in groups.values() for array in group]


def since_epoch(times: Array, attributes: dict[str, str]) -> Array:
    """Return times in EPOCH, and note that in their attributes, if they are dates."""
    with contextlib.suppress(ImportError, KeyError, OverflowError, ValueError):
        import cftime

        calendar = attributes.get("calendar", "standard")
        dates = cftime.num2date(times, attributes["units"], calendar)
        times = cftime.date2num(dates, EPOCH, calendar)
        attributes["units"] = EPOCH
    return times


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
    array: NamedArray, axes: dict[str, Any], grid: dict[str, Any], warnings: dict[str, str]
) -> NamedArray:
    """Return the array in the run's layout, to which it adds what is new.

    grid: gets the array's coordinates by dim; None for one in which arrays differ, as tiles do.
    Raises: DataError.
    """
    where = f"{array.file.path}: {array.path}"
    if array.column.name not in axes["variables"] and not axes.get("predicts"):
        warnings.update(doubts(array, axes) | warnings)
    known = axes["variables"].setdefault(
        array.column.name, {"dims": array.dims, "attributes": array.attributes}
    )
    if len({_unit(known["attributes"]), _unit(array.attributes)} - {frozenset()}) > 1:
        raise DataError(
            f"{where}: expected the units {known['attributes']['units']}, as in training's first "
            f"file, got {array.attributes['units']}; convert it, or spell them alike"
        )
    # Dims of other names pair up by their beginnings, as latitude and lat do, or else in order.
    own_keys, keys = (
        [(dim.lower()[:3], dim) for dim in names] for names in (array.dims, known["dims"])
    )
    pairs = [*zip(sorted(keys), sorted(own_keys), strict=False)]
    order = [*range(len(array.dims))]
    if len(keys) == len(order) and all(a[0] == b[0] for a, b in pairs):
        order = [own_keys.index(dict(pairs)[key]) for key in keys]
    else:
        warnings["dims"] = f"{where}: took the dims {array.dims} for {known['dims']}, in this order"
    turn = []
    for axis, dim in zip(
        order, known["dims"] if len(keys) == len(order) else array.dims, strict=True
    ):
        cells: Any = slice(None)
        if own := array.coordinates.get(array.dims[axis]):
            located = axes["coordinates"].setdefault(dim, own)
            expected = located["values"]
            if own["values"] != expected:
                cells = _matching_cells(own["values"], expected, is_periodic="lon" in dim.lower())
            if cells is None:
                warnings[dim] = f"{where}: {dim} has other values than in training's first file"
                rises = {values[0] < values[-1] for values in (own["values"], expected)}
                cells = slice(None, None, -1 if len(rises) > 1 else 1)
                located = own | {"values": own["values"][cells]}
            if grid.setdefault(dim, located) != located:
                grid[dim] = None
        turn.append((axis, cells))
    shape = tuple(array.column.shape[axis] for axis in order)
    return array._replace(column=array.column._replace(shape=shape), turn=turn)


def _matching_cells(values: Any, expected: Any, is_periodic: bool) -> Array | None:
    """Return where each expected value lies in a coordinate; None unless both have the same."""
    if len(values) != len(expected):
        return None
    both = np.array([values, expected])
    are_numbers = both.dtype.kind != "U"
    if are_numbers and is_periodic and np.ptp(expected) < 360:
        both %= 360
    cells = both[0].argsort()[both[1].argsort().argsort()]
    if are_numbers:  # within 1% of a cell, since some files round them
        are_equal = np.abs(both[0, cells] - both[1]) <= 0.01 * np.ptp(expected) / len(cells)
    else:
        are_equal = both[0, cells] == both[1]
    return cells if are_equal.all() else None


def _clock(array: NamedArray) -> str | None:
    """Return the units and the calendar of an array's times; None if it states no times."""
    if array.sample_dim not in array.coordinates:
        return None
    attributes = array.coordinates[array.sample_dim]["attributes"]
    calendar = re.sub(".*gregorian", "standard", attributes.get("calendar", "standard"))
    return f"{attributes.get('units', '')}, {calendar.replace('365_day', 'noleap')} calendar"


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
) -> tuple[dict[str, Array], Array]:
    """Return by column each sample's number among its arrays' samples, and the targets' times.

    Raises: DataError.
    """
    (first, *_) = firsts = next(iter(by_column.values()))
    clocks = {_clock(array) for arrays in by_column.values() for array in arrays}
    has_clock = len(clocks) == 1 and None not in clocks
    is_time = counts_time(first.sample_dim, first.coordinates, axes)
    if len(clocks - {None}) > 1:
        listed = " and ".join(sorted(filter(None, clocks))[:2])
        warnings["clocks"] = f"{first.sample_dim} has {listed}, so the files' order counts"
    lead = axes["lead"]
    members = [*dict.fromkeys(array.labels for array in firsts)]
    samples = {}
    times: Any = None
    for name, arrays in by_column.items():
        own = np.concatenate([array.times for array in arrays])
        samples[name] = np.arange(len(own))
        if has_clock and is_time and "keeps_order" not in axes and _needs_sorting(own, lead):
            warnings["order"] = "took the samples in the order of their times, not of the files"
            samples[name] = own.argsort()
        times = own[samples[name]] if times is None else times
        in_same_files = [array.file for array in arrays] == [array.file for array in firsts]
        has_same_members = [*dict.fromkeys(array.labels for array in arrays)] == members
        is_aligned = has_same_members and (has_clock or in_same_files)
        if not (np.array_equal(own[samples[name]], times) and is_aligned):
            raise DataError(
                f"expected {name} ({counted(len(own), 'sample')}) at the same values of "
                f"{first.sample_dim} as {first.path} ({len(times):,}); merge the files, or leave "
                "one of the two out with --ignore-columns"
            )
    if not has_clock and not times.any():
        times = np.arange(len(times))
    if not lead:
        return samples, times

    if not is_time and first.sample_dim != SNAPSHOTS and not axes["sample_dim"]:
        warnings["time"] = (
            f"--lead takes {first.sample_dim} for time; if it is not, give --sample-dim"
        )
    units = (_clock(first) or "").partition(",")[0].partition(" since")[0]
    if axes.setdefault("clock", units) != units:
        raise DataError(f"expected times in {axes['clock']!r}, as in training, got {units!r}")
    steps = np.diff(times)
    step = axes.setdefault("step", float(np.median(steps)) if len(steps) else 0.0)
    breaks = np.append(0, np.cumsum(np.abs(steps - step) >= step / 4))  # months differ by less
    starts = np.flatnonzero(breaks[lead:] == breaks[:-lead])
    if not axes["targets"] or (axes.get("predicts") and not len(starts)):
        valid_times = times + lead * step
        valid_times[starts] = times[starts + lead]
        return samples, valid_times
    if not len(starts):
        raise DataError(
            f"--lead {lead}: expected {lead + 1} evenly spaced times in a row, got at most "
            f"{np.bincount(breaks).max()}; take a smaller lead, or another --sample-dim"
        )
    if breaks[-1] >= len(members) or axes.get("predicts"):
        warnings["lead"] = (
            f"left out {counted(len(times) - len(starts), 'sample')} without a target "
            f"{counted(lead, 'step')} later; hpcai predict takes them with --no-labels"
        )
    later = {
        name + NEXT: samples[name][starts + lead] for name in axes["targets"] if name in samples
    }
    present = {name: numbers[starts] for name, numbers in samples.items()}
    return present | later, times[starts + lead]
