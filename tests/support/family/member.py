"""A member of the family: its data, its files, and the error of predictions for its probe."""

import itertools
import math
import zlib
from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np

from tests.support.family import files

CF_ATTRIBUTES = {
    "time": {"axis": "T", "units": "days since 2000-01-01"},
    "latitude": {"standard_name": "latitude", "units": "degrees_north"},
    "longitude": {"standard_name": "longitude", "units": "degrees_east"},
    "level": {"axis": "Z", "units": "hPa", "positive": "down"},
    "member": {"standard_name": "realization"},
    "plain": {},
}

GAPS = 0.1
"""The fraction of the cells that a variable with gaps lacks."""


class Member(NamedTuple):
    """A user's data, and the call of `fit`.

    Attributes:
        draw: a function of problems.py, with all arguments but the generator.
        options: those of `fit`.
        model: a name, a function of models.py, or None for the default.
        order: the dims as they are stored, if not in the order of their roles.
        coordinates: the dims that have one, each with its key in CF_ATTRIBUTES.
        projected: the two dims of a projected grid, which gets a latitude and a longitude of both.
        gaps: the variables that lack cells in training.
        write, write_probe: writers of files.py; the probe's is by default the same.
        give: makes the argument `data` of the path that was written.
        level_dim: a dim along which each target has its own standard deviation.
        time_dim: with the option `lead`, the dim along which the targets are the next step.
    """

    name: str
    draw: Callable
    options: dict[str, Any]
    model: Any = None
    order: str = ""
    coordinates: dict[str, str] = {}
    projected: str = ""
    gaps: tuple[str, ...] = ()
    write: Callable = files.netcdf
    write_probe: Callable | None = None
    give: Callable = str
    level_dim: str = ""
    time_dim: str = "time"

    def _generator(self, purpose):
        return np.random.default_rng(zlib.crc32(f"{self.name} {purpose}".encode()))

    def drawn(self, purpose):
        """Return the Dataset for "data" or "probe", and its true targets."""
        data = self.draw(self._generator(purpose)).astype("f4")
        for dim, kind in self.coordinates.items():
            data.coords[dim] = dim, np.arange(float(data.sizes[dim])), CF_ATTRIBUTES[kind]
        if dims := self.projected.split():
            row, column = np.indices([data.sizes[dim] for dim in dims])
            data.coords["lat"] = dims, 50 + 0.5 * row + 0.05 * column, CF_ATTRIBUTES["latitude"]
            data.coords["lon"] = dims, 8 + 0.5 * column - 0.05 * row, CF_ATTRIBUTES["longitude"]
        if self.order:
            data = data.transpose(*self.order.split())
        if lead := self.options.get("lead"):
            now, later = {self.time_dim: slice(-lead)}, {self.time_dim: slice(lead, None)}
            return data.isel(now), data.isel(later)
        labels = self.options.get("label_column", "y").split(",")
        return data, data[[label.rpartition("/")[2] for label in labels]]

    def write_files(self, folder):
        """Write the data and the probe, each into a new folder of that name."""
        (data, _), (probe, _) = self.drawn("data"), self.drawn("probe")
        rng = self._generator("gaps")
        for name in self.gaps:
            data[name] = data[name].where(rng.random(data[name].shape) > GAPS)
        for purpose in "data", "probe":
            (folder / purpose).mkdir(parents=True)
        self.write(data, folder / "data/values")
        (self.write_probe or self.write)(probe, folder / "probe/values")

    def given(self, folder):
        """Return the argument `data` for what was written into this folder."""
        (path,) = folder.iterdir()
        return self.give(path)

    def error(self, columns):
        """Return the error of the worst variable in the columns of `hpcai.predictions`."""
        probe, targets = self.drawn("probe")
        errors = []
        for name, target in targets.items():
            predicted = columns[f"prediction_{name}" if len(targets) > 1 else "prediction"]
            if predicted.size > target.size:  # a version took each member of an ensemble alone
                target = target.broadcast_like(probe)
            spread = target.std([dim for dim in target.dims if dim != self.level_dim])
            errors.append(relative_rmse(predicted, target.values, spread.broadcast_like(target)))
        return max(errors)


def relative_rmse(predicted, target, spread):
    """Return the RMSE in units of `spread`, over the cells that have a target.

    The order of the predictions' axes depends on the dims that a version took for the samples, so
    the best order counts. Predictions that are missing or not finite give infinity.
    """
    if predicted.size != target.size:
        return math.inf
    errors = []
    for axes in itertools.permutations(range(target.ndim)):
        values, units = (np.transpose(np.asarray(x), axes).ravel() for x in (target, spread))
        relative = ((predicted.ravel().astype(float) - values) / units)[np.isfinite(values)]
        errors.append(math.sqrt(np.mean(relative**2)) if np.isfinite(relative).all() else math.inf)
    return min(errors)
