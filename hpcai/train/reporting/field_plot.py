"""The picture of --plot for a field: a test sample, its prediction, and their difference."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from hpcai.common import files
from hpcai.common.xp import Array
from hpcai.data.encoding.channels import GRID_KINDS, is_northward, kind_of
from hpcai.data.encoding.preprocessing import decode_labels
from hpcai.data.encoding.spec import DataSpec
from hpcai.nn.metrics import escape_mathtext
from hpcai.parallel.predictor import Predictor
from hpcai.train.reporting.field_scores import by_variable, target_variables

FILE = "field.png"


def is_field(spec: DataSpec) -> bool:
    """Return whether a model's targets have two dims or more, or one with a name."""
    dims = len(spec.label.get("shape", ()))
    return dims > 1 or (dims == 1 and "axes" in spec.encoding)


def plot(
    predictor: Predictor,
    spec: DataSpec,
    x: Array,
    target: Array,
    path: Path | None,
    grids: Mapping[str, Any],
) -> None:
    """Draw one sample's first variable on its grid. Collective within a replica.

    grids: the coordinates of each variable, by name.
    """
    for scores in predictor.scores(x):
        if path and predictor.tp.rank == 0 and scores.size == target.size:
            both = decode_labels(np.stack([target.ravel(), scores.ravel()]), 0, spec.label)
            name, variable = next(iter(target_variables(spec).items()))
            fields = next(iter(by_variable(both, spec.label).values()))
            _draw(fields, name, variable, grids.get(name, {}), path)


def _upright(
    dims: Sequence[str], shape: Sequence[int], coordinates: Mapping[str, Any]
) -> list[int]:
    """Return the axes to draw: those of a map or else the longest, with the northward one first."""

    def rank(axis: int) -> tuple[bool, bool, int]:
        kind = kind_of(dims[axis], coordinates)
        return shape[axis] > 1, kind in GRID_KINDS, shape[axis]

    shown = sorted(sorted(range(len(shape)), key=rank)[-2:])
    return sorted(shown, key=lambda axis: is_northward(dims[axis], coordinates), reverse=True)


def _ticks(dim: str, length: int, coordinates: Mapping[str, Any]) -> tuple[str, Array]:
    """Return the name and values of a coordinate that places a dim's cells; else numbers."""
    on_map = [
        name
        for name, own in coordinates.items()
        if own.get("dims") == [dim] and kind_of(name, coordinates) == "map"
    ]
    for name in dim, *(() if on_map[1:] else on_map):
        values = np.asarray(coordinates.get(name, {}).get("values", ()))
        if values.dtype.kind in "iufU" and len(np.unique(values)) == len(values) == length:
            return name, values
    return dim, np.arange(length)


def _draw(
    fields: Array,
    name: str,
    variable: Mapping[str, Any],
    coordinates: Mapping[str, Any],
    path: Path,
) -> None:
    from matplotlib.figure import Figure

    shape = fields.shape[1:]
    shown = _upright(variable["dims"], shape, coordinates)
    both = np.moveaxis(fields, np.add(shown, 1).tolist(), range(-len(shown), 0))
    both = both.reshape(2, -1, *both.shape[-len(shown) :])[:, 0]
    dims, ticks = [], []
    for axis, stored in enumerate(shown, 1):
        dim, values = _ticks(variable["dims"][stored], shape[stored], coordinates)
        order = np.arange(len(values)) if values.dtype.kind == "U" else values.argsort()
        both = both.take(order, axis)
        dims.append(dim)
        ticks.append(values[order])
    truth, predicted = both
    error = np.nanmax(np.abs(predicted - truth))
    colors = {"vmin": np.nanmin(both), "vmax": np.nanmax(both)}
    panels = (
        (name, truth, colors),
        ("prediction", predicted, colors),
        (
            f"prediction - {name}",
            predicted - truth,
            {"vmin": -error, "vmax": error, "cmap": "RdBu_r"},
        ),
    )
    units = escape_mathtext(variable["attributes"].get("units", ""))
    figure = Figure((13, 3.6), layout="constrained")
    for axes, (title, values, style) in zip(figure.subplots(1, 3), panels, strict=True):
        axes.set(title=escape_mathtext(title), xlabel=escape_mathtext(dims[-1]), ylabel=units)
        if values.ndim == 1:
            axes.plot(*ticks, values)
        else:
            figure.colorbar(axes.pcolormesh(*ticks[::-1], values, **style), label=units)
            axes.set_ylabel(escape_mathtext(dims[0]))
    path.parent.mkdir(parents=True, exist_ok=True)
    with files.atomic_write(path, old=files.predecessor(path)) as temporary:
        figure.savefig(temporary, format="png")
