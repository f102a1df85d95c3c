"""SevenNet: its own loop with DDP over NCCL. Rank 0 alone reads the file, with ASE."""

from __future__ import annotations

from pathlib import Path

from tests.zoo.molecules import waters
from tests.zoo.package import Package, Resume, Weights, load

CONFIG = """\
model: {chemical_species: auto, cutoff: 3.0, channel: 4, lmax: 1, num_convolution_layer: 2}
train:
  random_seed: 1
  epoch: 3
  per_epoch: 1
  is_train_stress: false
  optimizer: sgd
  optim_param: {lr: 0.1}
  scheduler: exponentiallr
  scheduler_param: {gamma: 0.9}
data: {batch_size: 4, load_trainset_path: [water.extxyz]}
"""


def write_input() -> None:
    import ase.io

    ase.io.write("water.extxyz", waters(16))
    Path("input.yaml").write_text(CONFIG)


def read_weights(folder: Path) -> tuple[Weights, Weights]:
    first, last = (load(folder / f"checkpoint_{epoch}.pth") for epoch in (1, 3))
    return first["model_state_dict"], last["model_state_dict"]


PACKAGE = Package(
    title="SevenNet",
    requirement="sevenn==0.13.0",
    write_input=write_input,
    command="sevenn train input.yaml -d",
    read_weights=read_weights,
    resume=Resume(check_at=3, verdict="begins again at step 0"),
    cuda_error="doesn't have NCCL built in",
)
