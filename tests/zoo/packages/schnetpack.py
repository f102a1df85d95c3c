"""SchNetPack: Lightning and Hydra. Each rank reads its samples from an ASE database as it trains."""

from __future__ import annotations

from pathlib import Path

from tests.zoo.molecules import waters
from tests.zoo.package import Package, Resume, Weights, load

EXPERIMENT = """\
# @package _global_
defaults:
  - override /data: custom
  - override /model: nnp
  - override /logger: csv
  - override /task/optimizer: sgd
seed: 1
run: {id: water}
globals: {cutoff: 3.0, lr: 0.01}
trainer: {max_epochs: 3, strategy: ddp}
callbacks:
  model_checkpoint: {save_top_k: -1}
data:
  datapath: ${run.work_dir}/water.db
  num_train: 16
  num_val: 4
  batch_size: 4
  num_workers: 0
  transforms:
    - {_target_: schnetpack.transform.ASENeighborList, cutoff: 3.0}
    - {_target_: schnetpack.transform.CastTo32}
model:
  representation: {n_atom_basis: 8, n_interactions: 1}
  output_modules:
    - {_target_: schnetpack.atomistic.Atomwise, n_in: 8, output_key: energy}
task:
  outputs:
    - _target_: schnetpack.task.ModelOutput
      name: energy
      loss_fn: {_target_: torch.nn.MSELoss}
      metrics: {}
"""


def write_input() -> None:
    import ase.db
    import numpy as np

    database = ase.db.connect("water.db")
    for molecule in waters(24):
        database.write(molecule, data={"energy": np.array([molecule.get_potential_energy()])})
    database.metadata = {"_distance_unit": "Ang", "_property_unit_dict": {"energy": "eV"}}
    Path("experiment").mkdir()
    Path("experiment/water.yaml").write_text(EXPERIMENT)


def read_weights(folder: Path) -> tuple[Weights, Weights]:
    first, _, last = sorted(folder.glob("runs/water/checkpoints/epoch*.ckpt"))
    return load(first)["state_dict"], load(last)["state_dict"]


PACKAGE = Package(
    title="SchNetPack",
    requirement="schnetpack==2.2.0",
    # It asks for Python 3.12 but runs on 3.11, and 2.1 cannot be imported with today's PyTorch.
    ignores_metadata=True,
    also_requires=(
        *("ase==3.30.0", "matscipy", "vesin", "h5py", "pytorch-lightning", "torch-ema", "rich"),
        *("hydra-core", "hydra-colorlog", "fasteners", "dirsync", "progressbar", "petname"),
    ),
    write_input=write_input,
    command="spktrain experiment=water trainer.devices={ranks_per_node} trainer.num_nodes={nodes}",
    # After training it loads its own checkpoint, which holds pickled modules.
    variables={"TORCH_FORCE_NO_WEIGHTS_ONLY_LOAD": "1"},
    read_weights=read_weights,
    resume=Resume(check_at=3, verdict="exact"),
)
