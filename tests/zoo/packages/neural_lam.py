"""Neural-LAM: regional weather forecasts by a graph network. Lightning, with samples from Zarr."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import numpy as np

from tests.zoo.package import Package, Resume, Weights, load

SIDE = 64
"""Grid points. The outer 30 on each side are a boundary, which the loss ignores."""

FIELDS = {
    "state": ("temperature", ["time"]),
    "forcing": ("sunshine", ["time"]),
    "static": ("height", []),
}
"""For each category of input: its variable, and its dimensions besides the grid."""


def write_input() -> None:
    import xarray
    from neural_lam import create_graph_with_wmg

    days = np.arange("2020-01-01", "2020-01-24", dtype="datetime64[D]").astype("datetime64[ns]")
    axis = np.linspace(0, 10, SIDE)
    weather = xarray.Dataset(coords={"time": days, "x": axis, "y": axis})
    random = np.random.default_rng(0)
    for name, leading in FIELDS.values():
        dims = [*leading, "x", "y"]
        noise = random.normal(size=[weather.sizes[dim] for dim in dims])
        weather[name] = (dims, noise, {"units": "1", "long_name": name})
    weather.to_zarr("weather.zarr")

    Path("region.yaml").write_text(json.dumps(datastore()))
    Path("config.yaml").write_text("datastore: {kind: mdp, config_path: region.yaml}\n")
    create_graph_with_wmg.cli(["--config_path=config.yaml", "--mesh_node_distance=2"])


def datastore() -> dict[str, Any]:
    inputs, variables = {}, {}
    for category, (name, leading) in FIELDS.items():
        feature = f"{category}_feature"
        variables[category] = [*leading, "grid_index", feature]
        inputs[name] = {
            "path": "weather.zarr",
            "variables": [name],
            "dims": [*leading, "x", "y"],
            "target_output_variable": category,
            "dim_mapping": {
                **{dim: {"method": "rename", "dim": dim} for dim in leading},
                "grid_index": {"method": "stack", "dims": ["x", "y"]},
                feature: {"method": "stack_variables_by_var_name", "name_format": "{var_name}"},
            },
        }
    statistics = {"dims": ["grid_index", "time"], "ops": ["mean", "std", "diff_mean", "diff_std"]}
    splits = {
        "train": {"start": "2020-01-01", "end": "2020-01-11", "compute_statistics": statistics},
        "val": {"start": "2020-01-12", "end": "2020-01-17"},
        "test": {"start": "2020-01-18", "end": "2020-01-23"},
    }
    return {
        "schema_version": "v0.6.0",
        "dataset_version": "v1.0.0",
        "inputs": inputs,
        "output": {"variables": variables, "splitting": {"dim": "time", "splits": splits}},
        "extra": {"projection": {"class_name": "PlateCarree", "kwargs": {}}},
    }


def read_weights(folder: Path) -> tuple[Weights, Weights]:
    saved = folder / "runs/region/checkpoints"
    # Only the second of the three epochs is validated.
    return load(saved / "min_val_loss.ckpt")["state_dict"], load(saved / "last.ckpt")["state_dict"]


PACKAGE = Package(
    title="Neural-LAM",
    requirement="neural-lam==0.7.0",
    write_input=write_input,
    command=(
        "-m neural_lam.train_model --config_path config.yaml --num_nodes {nodes} --epochs 3 "
        "--hidden_dim 8 --processor_layers 1 --batch_size 1 --num_workers 0 --val_interval 2 "
        "--ar_steps_eval 1 --val_steps_to_log 1 --logger_run_name region"
    ),
    read_weights=read_weights,
    resume=Resume(
        check_at=5,
        restart_args="--load {checkpoint} --restore_opt",
        checkpoints="runs/region/checkpoints/*.ckpt",
        verdict="exact",
    ),
    # It leaves the number of devices to Lightning, which takes one CPU on each node.
    oracle_nodes=2,
)
