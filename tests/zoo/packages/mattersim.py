"""MatterSim: fine-tunes an interatomic potential in a loop of its own, on samples that ASE reads.

With `--device cpu` it skips DDP, so that each rank trains alone under any launcher.
"""

from __future__ import annotations

from pathlib import Path

from tests.zoo.molecules import waters
from tests.zoo.package import Package, Weights, load


def write_input() -> None:
    import ase.io
    import torch
    from mattersim.forcefield.m3gnet.m3gnet import M3Gnet
    from mattersim.forcefield.potential import Potential

    molecules = waters(20)
    ase.io.write("train.xyz", molecules[:16])
    ase.io.write("valid.xyz", molecules[16:])
    torch.manual_seed(0)
    Potential(M3Gnet(num_blocks=1, units=8)).save("./start.pth")


def read_weights(folder: Path) -> tuple[Weights, Weights]:
    return load(folder / "start.pth")["model"], load(folder / "results/last_model.pth")["model"]


PACKAGE = Package(
    title="MatterSim",
    requirement="mattersim==1.2.3",
    # It asks for torchvision and torchaudio, which it does not use and which need another PyTorch.
    ignores_metadata=True,
    also_requires=(
        *("ase==3.30.0", "pymatgen", "mp-api", "scikit-learn", "deprecated", "loguru", "wandb"),
        *("e3nn", "torch-ema", "torch-geometric", "torch-runstats", "torchmetrics"),
    ),
    write_input=write_input,
    command=(
        "-m mattersim.training.finetune_mattersim --load_model_path start.pth --save_checkpoint "
        "--train_data_path train.xyz --valid_data_path valid.xyz --epochs 3 --batch_size 4 --lr 0.01"
    ),
    read_weights=read_weights,
    cuda_error="doesn't have NCCL built in",
)
