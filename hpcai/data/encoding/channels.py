"""Named variables as the channels of one array, and what the names of dims say."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from math import prod
from typing import Any, NamedTuple

import numpy as np

from hpcai.common.xp import Array
from hpcai.errors import DataError, UsageError

_LATITUDE = r"[nr]?lat(itude)?s?|south_north(_stag)?|eta_(rho|psi|u|v)"
_LONGITUDE = r"[nr]?lon(gitude)?s?"

DIM_NAMES = {
    "time": r"t|times?|time\d+|time_?(steps?|stamps?|index|counter|centered|instant)"
    r"|(valid|ocean|init|initial|start|reference|forecast_reference|forecast|lead|date)_time"
    r"|(sim|simulation|solution|model|physical|obs)_time",
    "member": r"members?|mem|number|ens|ensembles?|reali[sz]ations?|(ens|ensemble)_?members?"
    r"|(member|ens|ensemble|reali[sz]ation)_id",
    "run": r"(runs?|cases?|traj|trajector(y|ies)|sims?|simulations?)(_id)?",
    "level": r"[a-z]?lev(els?)?|(pressure|model|sigma|hybrid)_?lev(els?)?|plev\d+|layers?"
    r"|depth[tuvw]?|height|isobaric(\d*|inhpa)|bottom_top(_stag)?|s_rho",
    "channel": r"channels?|bands?|comp|components?|vars?|variables?|fields?|features?",
    "map": rf"{_LATITUDE}|{_LONGITUDE}|west_east(_stag)?|xi_(rho|psi|u|v)",
    "space": r"[nrp]?[xyzj]",
}
"""The well-known names of each kind of dim. A name must match as a whole, in any case."""

CF_ATTRIBUTES = (
    ("time", "units", r".* since .*"),
    ("time", "axis", "T"),
    ("time", "standard_name", "time"),
    ("member", "standard_name", "realization"),
    ("level", "units", r"h?Pa|m(illi)?bars?"),
    ("level", "positive", "up|down"),
    ("map", "units", r"degrees?_?(n|north|e|east)"),
    ("map", "standard_name", r"(grid_)?(latitude|longitude)"),
    ("space", "axis", "[XYZ]"),
)
"""(kind, attribute, its values): what a coordinate states by the CF conventions."""

GRID_KINDS = ("map", "space")

_PARTNERS = {"i": "j", "height": "width", "width": "height"}
"""These dims are space beside their partner."""


def _states(dim: str, coordinates: Mapping[str, Any], attribute: str, values: str) -> bool:
    text = coordinates.get(dim, {}).get("attributes", {}).get(attribute, "")
    return bool(re.fullmatch(values, text, re.IGNORECASE))


def kind_of(dim: str, coordinates: Mapping[str, Any]) -> str:
    """Return a key of DIM_NAMES; "" if neither the dim's name nor its coordinate says anything.

    >>> kind_of("plev", {}), kind_of("south_north", {}), kind_of("num_samples", {})
    ('level', 'map', '')
    """
    stated = {kind for kind, *statement in CF_ATTRIBUTES if _states(dim, coordinates, *statement)}
    for kind, names in DIM_NAMES.items():
        if kind in stated or re.fullmatch(names, dim, re.IGNORECASE):
            return kind
    return ""


def kinds_of(dims: Sequence[str], coordinates: Mapping[str, Any]) -> dict[str, str]:
    """Return the kind of each of an array's dims. Beside two dims of a grid, z is a level."""
    kinds = {dim: kind_of(dim, coordinates) for dim in dims}
    kinds |= {dim: "space" for dim in dims if _PARTNERS.get(dim) in dims}
    angles = [
        dim for dim in dims if not kinds[dim] and _states(dim, coordinates, "units", "degrees?")
    ]
    if len(angles) > 1:
        kinds |= dict.fromkeys(angles, "space")
    if sum(kind in GRID_KINDS for kind in kinds.values()) > 2:
        kinds |= {dim: "level" for dim in dims if _is_vertical(dim, coordinates)}
    return kinds


def _is_vertical(dim: str, coordinates: Mapping[str, Any]) -> bool:
    return dim.lower() in ("z", "nz", "rz", "pz") or _states(dim, coordinates, "axis", "Z")


def is_northward(dim: str, coordinates: Mapping[str, Any]) -> bool:
    """Return whether a dim is a latitude, or the y of a grid."""
    return (
        bool(re.fullmatch(rf"{_LATITUDE}|n?[yj]", dim, re.IGNORECASE))
        or _states(dim, coordinates, "units", r"degrees?_?(n|north)")
        or _states(dim, coordinates, "standard_name", r"(grid_)?latitude")
        or _states(dim, coordinates, "axis", "Y")
    )


def is_longitude(dim: str, coordinates: Mapping[str, Any]) -> bool:
    """Return whether a coordinate's values repeat after 360 degrees."""
    return (
        bool(re.fullmatch(_LONGITUDE, dim, re.IGNORECASE))
        or _states(dim, coordinates, "units", r"degrees?_?(e|east)")
        or _states(dim, coordinates, "standard_name", r"(grid_)?longitude")
    )


class Channels(NamedTuple):
    """The layout of a sample that consists of named variables. An encoding stores it as a dict.

    Several variables lie along a further, last axis. There each has one place, or one for each
    value of its dims that the others lack.

    Attributes:
        dims, lengths: of the axes that the variables share.
        variables: [name, dims, shape] of each, as the files store it.
    """

    dims: list[str]
    lengths: list[int]
    variables: list[list[Any]]

    @classmethod
    def of(
        cls, variables: list[list[Any]], coordinates: Mapping[str, Any], order: Sequence[str] = ()
    ) -> Channels:
        """Return the layout of these variables, with the dims of `order` in that order.

        Raises: UsageError unless they lie on one grid.
        """
        _, first, shape = max(variables, key=lambda variable: len(variable[1]))
        variables = [  # dims of other names pair up by position
            [other, first if own == shape and {*dims} != {*first} else dims, own]
            for other, dims, own in variables
        ]
        fields = [
            dims
            for _, dims, _ in variables
            if any(kind_of(dim, coordinates) not in ("level", "channel") for dim in dims)
        ]
        shared = [dim for dim in first if all(dim in dims for dims in fields)]
        ordered = iter(dim for dim in order if dim in shared)
        shared = [next(ordered) if dim in order else dim for dim in shared]
        lengths = dict(zip(first, shape, strict=True))
        for other, dims, own in variables:
            for (dim, kind), length in zip(kinds_of(dims, coordinates).items(), own, strict=False):
                is_grid = dim.startswith("dim_") or kind in GRID_KINDS
                if length != lengths[dim] if dim in shared else is_grid or not shared:
                    raise UsageError(
                        f"expected variables on one grid, got {other} with {dim} of length "
                        f"{length}, which others lack; choose some with --input-columns"
                    )
        return cls(shared, [lengths[dim] for dim in shared], variables)

    def has(self, variables: list[list[Any]]) -> bool:
        """Return whether it consists of variables with these names and shapes, in this order."""
        own, other = ([(name, shape) for name, _, shape in v] for v in (self.variables, variables))
        return own == other

    @property
    def names(self) -> list[str]:
        """The names of the variables."""
        return [name for name, _, _ in self.variables]

    @property
    def widths(self) -> list[int]:
        """The places of each variable along the last axis."""
        return [
            prod(length for dim, length in zip(dims, shape, strict=True) if dim not in self.dims)
            for _, dims, shape in self.variables
        ]

    @property
    def shape(self) -> tuple[int, ...]:
        """The shape of a sample."""
        return (*self.lengths, sum(self.widths)) if self.variables[1:] else (*self.lengths,)

    def _axes(self, dims: list[str]) -> list[int]:
        """Return a variable's axes in the sample's order: the shared ones, then its own."""
        shared = [dims.index(dim) for dim in self.dims if dim in dims]
        return shared + [axis for axis in range(len(dims)) if axis not in shared]

    def stack(self, columns: Sequence[Array]) -> Array:
        """Return the variables' samples as (n, *shape). Each repeats along dims that it lacks.

        Raises: DataError.
        """
        parts = []
        for (name, dims, shape), width, cells in zip(
            self.variables, self.widths, columns, strict=True
        ):
            if [*cells.shape[1:]] != shape or len(cells) != len(columns[0]):
                raise DataError(
                    f"{name}: expected the shape {(len(columns[0]), *shape)}, got {cells.shape}"
                )
            sides = np.where(np.isin(self.dims, dims), self.lengths, 1)
            part = cells.transpose(0, *np.add(1, self._axes(dims)).tolist())
            part = part.reshape(len(cells), *sides, width)
            parts.append(np.broadcast_to(part, (len(cells), *self.lengths, width)))
        if len(parts) == 1:
            return parts[0][..., 0]
        return np.concatenate(parts, -1, dtype=np.result_type(np.float32, *parts))

    def split(self, samples: Array) -> dict[str, Array]:
        """Return the variables of samples by name: the inverse of `stack`."""
        stacked = samples.reshape(len(samples), *self.lengths, sum(self.widths))
        parts = np.split(stacked, np.cumsum(self.widths)[:-1], -1)
        columns = {}
        for (name, dims, shape), part in zip(self.variables, parts, strict=True):
            axes = self._axes(dims)
            once = part[:, *(slice(None) if dim in dims else 0 for dim in self.dims)]
            turned = once.reshape(len(part), *(shape[axis] for axis in axes))
            columns[name] = turned.transpose(0, *(1 + np.argsort(axes)))
        return columns


def channels_in(fields: Mapping[str, Any]) -> Channels | None:
    """Return the layout of an encoding's inputs, or of a label in the files; None without one."""
    return Channels(**fields["channels"]) if "channels" in fields else None


def outputs_in(label: Mapping[str, Any]) -> Channels | None:
    """Return the layout of a model's outputs; None if the label has none."""
    return Channels(**label["outputs"]) if "outputs" in label else channels_in(label)


def rearranged(targets: Array, label: Mapping[str, Any], for_model: bool) -> Array:
    """Convert targets from the layout of the files to that of the model's outputs, or back.

    They differ if the model needs the dims in its inputs' order, or the variables sorted.
    """
    if "outputs" not in label:
        return targets
    source, result = (Channels(**label[key]) for key in ("outputs", "channels"))
    if for_model:
        source, result = result, source
    columns = source.split(targets)
    return result.stack([columns[name] for name in result.names])
