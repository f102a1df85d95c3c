"""The picture of --plot for a field: a test sample, its prediction, and their difference."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np

from hpcai.core import files
from hpcai.core.xp import Array
from hpcai.data.encoding.preprocessing import decode_labels
from hpcai.data.encoding.spec import DataSpec
from hpcai.nn.metrics import escape_mathtext
from hpcai.parallel.predictor import Predictor

FILE = "field.png"


def is_field(spec: DataSpec) -> bool:
    """Return whether a model's targets have two dims or more, or one with a name."""
    dims = len(spec.label.get("shape", ()))
    return dims > 1 or (dims == 1 and "axes" in spec.encoding)


def plot(predictor: Predictor, spec: DataSpec, x: Array, target: Array, path: Path | None) -> None:
    """Draw one sample's first variable along its two longest dims. Collective within a replica."""
    for scores in predictor.scores(x):
        if path and predictor.tp.rank == 0 and scores.size == target.size:
            both = decode_labels(np.stack([target.ravel(), scores.ravel()]), 0, spec.label)
            name, variable = next(iter(spec.target_variables.items()))
            fields = both[..., 0] if "values" in spec.label else both
            _draw(
                fields, name, variable, spec.encoding.get("axes", {}).get("coordinates", {}), path
            )


def _draw(
    fields: Array,
    name: str,
    variable: Mapping[str, Any],
    coordinates: Mapping[str, Any],
    path: Path,
) -> None:
    from matplotlib.figure import Figure

    shape = fields.shape[1:]
    shown = sorted(np.argsort(shape, kind="stable")[-2:])
    truth, predicted = fields[:, *(slice(None) if i in shown else 0 for i in range(len(shape)))]
    dims = [variable["dims"][i] for i in shown]
    ticks = [
        coordinates[dim]["values"] if dim in coordinates else np.arange(length)
        for dim, length in zip(dims, truth.shape, strict=True)
    ]
    error = np.nanmax(np.abs(predicted - truth))
    colors = {"vmin": np.nanmin(truth), "vmax": np.nanmax(truth)}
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
    with files.atomic_write(path) as temporary:
        figure.savefig(temporary, format="png")
