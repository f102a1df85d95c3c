"""DeePMD-kit: its own loop with DDP and forked loaders. Rank 0 alone asks mpi4py for the hosts."""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np

from tests.zoo.package import Package, Resume, Weights, load

CONFIG = {
    "model": {
        "type_map": ["H"],
        "descriptor": {"type": "se_e2_a", "sel": [4], "rcut": 3.0, "neuron": [4, 8], "seed": 1},
        "fitting_net": {"neuron": [8], "seed": 1},
    },
    "learning_rate": {"type": "exp", "start_lr": 0.01, "stop_lr": 0.001, "decay_steps": 2},
    "loss": {"type": "ener"},
    "training": {
        "training_data": {"systems": ["springs"], "batch_size": 2},
        "numb_steps": 6,
        "save_freq": 2,
        "seed": 1,
    },
}


def write_input() -> None:
    """Write 16 frames of three atoms, each held by a spring."""
    shifts = np.random.default_rng(0).normal(0, 0.1, (16, 9))
    frames = Path("springs/set.000")
    frames.mkdir(parents=True)
    np.save(frames / "coord", np.eye(3).ravel() + shifts)
    np.save(frames / "box", np.tile(10 * np.eye(3).ravel(), (16, 1)))
    np.save(frames / "energy", np.square(shifts).sum(1) / 2)
    np.save(frames / "force", -shifts)
    Path("springs/type.raw").write_text("0 0 0\n")
    Path("input.json").write_text(json.dumps(CONFIG))


def read_weights(folder: Path) -> tuple[Weights, Weights]:
    return load(folder / "model.ckpt-2.pt")["model"], load(folder / "model.ckpt-6.pt")["model"]


PACKAGE = Package(
    title="DeePMD-kit",
    requirement="deepmd-kit==3.2.0",
    also_requires=("e3nn",),  # its extra `torch` would add packages for CUDA
    unfit_libraries=("deepmd/lib/libdeepmd_op_pt.so",),
    write_input=write_input,
    command="dp --pt train input.json",
    read_weights=read_weights,
    resume=Resume(
        check_at=3, restart_args="--restart model.ckpt.pt", verdict="differs from step 3"
    ),
    cuda_error="doesn't have NCCL built in",
)
