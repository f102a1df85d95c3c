"""Small data sets of fields, which xarray writes, and runs on them in the working folder."""

import json
from pathlib import Path

import numpy as np
import pytest

import hpcai
from hpcai.checkpoint import manifest
from hpcai.comm import threads
from hpcai.train.setup import data_files

xr = pytest.importorskip("xarray")

DIMS = "time", "lat", "lon"


def weather(days=30):
    """Return air and wind, and the soil's temperature that follows from them; north comes first."""
    rng = np.random.default_rng(0)
    lat = np.linspace(70, 0, 8)
    anomaly, wind = rng.normal(size=(2, days, 8, 10))
    air = 300 - 0.5 * lat[:, None] + anomaly
    soil = air + np.roll(wind, 1, 2) / 2
    return xr.Dataset(
        {
            "air": (DIMS, air, {"units": "K"}),
            "wind": (DIMS, wind, {"units": "m s-1"}),
            "soil": (DIMS, soil, {"units": "K"}),
        },
        {
            "time": np.datetime64("2001-12-20", "ns") + np.arange(days) * np.timedelta64(1, "D"),
            "lat": ("lat", lat, {"units": "degrees_north"}),
            "lon": ("lon", 36.0 * np.arange(10), {"units": "degrees_east"}),
        },
    )


def write(folder, parts):
    """Write data sets into a new folder, and return its name."""
    folder.mkdir()
    for number, part in enumerate(parts):
        part.to_netcdf(folder / f"{number}.nc")
    return str(folder)


def fit(data, model=None, ranks=1, **options):
    options = {"epochs": 2, "run_dir": "run"} | options
    return threads.run(ranks, lambda comm: hpcai.fit(model, data, comm, **options))[0]


def predict(data, run="run", **options):
    return hpcai.predictions(run, data, threads.alone(), **options)


def predicted_file(data, run="run", **options):
    predict(data, run, output="out.nc", **options)
    return xr.load_dataset("out.nc")


def in_format(number, run):
    """Give a run's checkpoints the format 7 or 8, which record no rules."""
    for path in Path(run).glob("checkpoints/step-*/manifest.json"):
        fields = json.loads(path.read_text())
        del fields["checksum"]
        fields["format"] = number
        encoding = fields["meta"].get("encoding", {})
        encoding.get("files", {}).pop("fills", None)
        encoding.get("axes", {}).pop("rules", None)
        path.write_bytes(manifest.write(fields))


def give_rules(patch, *rules):
    """Let new runs have these rules for their axes."""
    axes_of = data_files._axes
    patch.setattr(data_files, "_axes", lambda *given: axes_of(*given) | {"rules": [*rules]})
