"""Dates and durations: compares them between files, and continues a series by its calendar."""

from __future__ import annotations

import contextlib
import functools
import re
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from hpcai.common.xp import Array

EPOCH = "seconds since 1970-01-01"

SECONDS = {
    "days": 86400.0,
    "hours": 3600.0,
    "minutes": 60.0,
    "seconds": 1.0,
    "milliseconds": 1e-3,
    "microseconds": 1e-6,
    "nanoseconds": 1e-9,
}
"""The units of durations, among which xarray chooses anew for each file."""

ANCHORS = "start", "end", "middle"
"""The dates of a series keep their distance from a month's start or end, or a period's middle."""

_DAY = SECONDS["days"]
_MONTH = 365.25 * _DAY / 12

Attributes = Mapping[str, str]


def since_epoch(times: Array, attributes: dict[str, str]) -> Array:
    """Return times in EPOCH, and note that in their attributes, if they are dates."""
    with contextlib.suppress(ImportError, KeyError, OverflowError, TypeError, ValueError):
        import cftime

        calendar = attributes.get("calendar", "standard")
        dates = cftime.num2date(times, attributes["units"], calendar)
        seconds = cftime.date2num(dates, EPOCH, calendar)
        times = np.ma.filled(seconds.astype(float), np.nan) if np.ma.is_masked(seconds) else seconds
        attributes["units"] = EPOCH
    return times


def in_seconds(values: Any, attributes: Attributes) -> Array:
    """Return durations in seconds, and any other values as they are."""
    values = np.asarray(values)
    unit = SECONDS.get(attributes.get("units", ""))
    return values.astype(float) * unit if unit and values.dtype.kind in "iuf" else values


def calendar_of(attributes: Attributes) -> str:
    """Return one name for each calendar."""
    calendar = re.sub(".*gregorian", "standard", attributes.get("calendar", "standard"))
    return calendar.replace("365_day", "noleap")


class SampleCoordinate(NamedTuple):
    """A value for each sample, in the units and the calendar of its file.

    Attributes:
        dims: those of the samples along which it varies.
        sources: for each sample, the number of its attributes.
        attributes: the distinct ones of the files; None for a file whose samples are only numbered.
    """

    dims: Sequence[str]
    values: Array
    sources: Array
    attributes: Sequence[Attributes | None]

    @classmethod
    def of(cls, dims: Sequence[str], parts: Sequence[tuple[Any, Any]]) -> SampleCoordinate:
        """Return the coordinate of consecutive pairs of values and attributes."""
        distinct = {str(attributes): attributes for _, attributes in parts}
        numbers = {key: number for number, key in enumerate(distinct)}
        sources = [np.full(len(values), numbers[str(own)], np.int32) for values, own in parts]
        values = np.concatenate([values for values, _ in parts])
        return cls(dims, values, np.concatenate(sources), [*distinct.values()])

    def take(self, rows: Any) -> SampleCoordinate:
        """Return the coordinate of some samples."""
        return self._replace(values=self.values[rows], sources=self.sources[rows])

    def on_one_clock(self) -> tuple[Array, Attributes | None]:
        """Return values that share their attributes. Dates that no calendar holds become texts."""
        used = {number: self.attributes[number] or {} for number in np.unique(self.sources)}
        clocks = {(own.get("units", ""), calendar_of(own)) for own in used.values()}
        units = {unit for unit, _ in clocks}
        if len(clocks) > 1 and units <= SECONDS.keys():
            finest = min(used.values(), key=lambda own: SECONDS[own["units"]])
            return self.values * self._seconds() / SECONDS[finest["units"]], finest
        if len(clocks) == 1 or not any(" since " in unit for unit in units):
            return self.values, self.attributes[self.sources[0]]
        moments = np.empty(len(self.values), object)
        for number, own in used.items():
            rows = self.sources == number
            if own.get("units") == EPOCH:
                moments[rows] = _dates(self.values[rows], own)
            else:
                moments[rows] = [f"{x} {own.get('units', '')}".strip() for x in self.values[rows]]
        for own in used.values() if units == {EPOCH} else ():
            with contextlib.suppress(ValueError):  # as for 30 February
                fields = [(*date.timetuple()[:6], date.microsecond) for date in moments]
                return _seconds_at(fields, own), own
        return moments.astype(str), {}

    def later(
        self, steps: int, step: float, unit: str, starts: Array, anchor: str
    ) -> SampleCoordinate:
        """Return the times some steps later: those of other samples, or else by the calendar.

        step, unit: the usual time between two samples.
        starts: the samples that have one so many steps later.
        anchor: as `month_anchor` returns it.
        """
        values = self.values + steps * step * SECONDS.get(unit, 1) / self._seconds()
        for number, own in enumerate(self.attributes):
            rows = self.sources == number
            if anchor and own and own.get("units") == EPOCH and rows.any():
                period = own, anchor, round(step / _MONTH)
                now, then = (_anchors(self.values[rows], *period, n) for n in (0, steps))
                values[rows] = self.values[rows] - now + then
        sources = self.sources.copy()
        values[starts], sources[starts] = self.values[starts + steps], sources[starts + steps]
        return self._replace(values=values, sources=sources)

    def _seconds(self) -> Array:
        """Return the seconds in each sample's unit; 1 unless that is one of SECONDS."""
        names = [(own or {}).get("units", "").partition(" since")[0] for own in self.attributes]
        units = [SECONDS.get(name, 1) for name in names]
        return np.array(units)[self.sources]


def month_anchor(times: Array, starts: Array, step: float, attributes: Attributes) -> str:
    """Return one of ANCHORS for a series of months, seasons or years; "" for steps of one length.

    starts: the times that are followed by another, one step later.
    """
    months = round(step / _MONTH) if np.isfinite(times).all() else 0
    if attributes.get("units") != EPOCH or not months or abs(step - months * _MONTH) > 3 * _DAY:
        return ""
    if not len(starts) and step in (28 * _DAY, 30 * _DAY):
        return ""
    steps = np.diff(times)[starts]
    misfits = {"": (np.abs(steps - step).sum(), np.inf)}
    for anchor in ANCHORS:
        with contextlib.suppress(ValueError):  # as for the year 0, which most calendars lack
            now, then = (_anchors(times, attributes, anchor, months, later) for later in (0, 1))
            misfits[anchor] = np.abs(steps - (then - now)[starts]).sum(), np.abs(times - now).sum()
    return min(misfits, key=misfits.__getitem__)


def _anchors(times: Array, attributes: Attributes, anchor: str, months: int, later: int) -> Array:
    """Return the anchor of each time's period of some months, or of a later period."""
    bounds = {"start": (0, 0), "end": (1, 1), "middle": (0, months)}[anchor]
    if anchor == "middle":
        times = times - (months - 1) * _MONTH / 2  # into the period's first month
    own = np.array([12 * date.year + date.month - 1 for date in _dates(times, attributes)])
    distinct, places = np.unique(np.add.outer(own + later * months, bounds), return_inverse=True)
    firsts = [(month // 12, month % 12 + 1, 1) for month in distinct.tolist()]
    return _seconds_at(firsts, attributes)[places.reshape(-1, 2)].mean(1)


def _dates(times: Array, attributes: Attributes) -> Array:
    import cftime

    return cftime.num2date(times, EPOCH, attributes.get("calendar", "standard"))


def _seconds_at(dates: Sequence[Sequence[int]], attributes: Attributes) -> Array:
    """Return dates, given from the year on, in EPOCH. Raises: ValueError if one does not exist."""
    import cftime

    calendar = attributes.get("calendar", "standard").lower()
    date: Any = functools.partial(cftime.datetime, calendar=calendar)
    moments = [date(*fields) for fields in dates]
    return np.asarray(cftime.date2num(moments, EPOCH, calendar))
