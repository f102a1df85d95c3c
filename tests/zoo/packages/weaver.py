"""Weaver: tags jets in particle physics. Its own loop with SyncBatchNorm; workers read ROOT files."""

from __future__ import annotations

from pathlib import Path

import numpy as np

from tests.zoo.package import Package, Resume, Weights, load

DATA = """\
inputs:
  jet: {length: null, vars: [mass, width]}
labels: {type: simple, value: [is_top, is_light]}
"""

NETWORK = """\
import os

import torch
from torch import nn


def get_model(data_config, **options):
    # Weaver has no option for a seed. This one also gives each rank its own order of the jets.
    torch.manual_seed(int(os.environ["RANK"]))
    layers = [nn.Linear(2, 64, bias=False), nn.BatchNorm1d(64), nn.Tanh(), nn.Linear(64, 2)]
    return nn.Sequential(*layers), {"input_names": ["jet"], "input_shapes": {"jet": (1, 2)}}
"""


def write_input() -> None:
    import uproot

    mass, width = np.random.default_rng(0).normal(size=(2, 200))
    jets = {"mass": mass, "width": width, "is_top": mass > width, "is_light": mass <= width}
    # Weaver divides the files among the ranks of each node. With a copy for each local rank, one
    # node and two train on the same batches.
    for path in ("jets1/a.root", "jets2/a.root", "jets2/b.root"):
        Path(path).parent.mkdir(exist_ok=True)
        with uproot.recreate(path) as file:
            file.mktree("jets", jets)
    Path("jets.yaml").write_text(DATA)
    Path("network.py").write_text(NETWORK)


def read_weights(folder: Path) -> tuple[Weights, Weights]:
    return load(folder / "net_epoch-0_state.pt"), load(folder / "net_epoch-2_state.pt")


PACKAGE = Package(
    title="Weaver",
    requirement="weaver-core==0.5.5",
    write_input=write_input,
    command=(
        "weaver --backend nccl --data-train 'jets{ranks_per_node}/*.root' --data-config jets.yaml "
        "--network-config network.py --model-prefix net --num-epochs 3 --steps-per-epoch 4 "
        "--batch-size 8 --fetch-step 1 --optimizer adam"
    ),
    read_weights=read_weights,
    resume=Resume(check_at=5, restart_args="--load-epoch 0", verdict="differs from step 5"),
    cuda_error="_cuda_setDevice",
)
