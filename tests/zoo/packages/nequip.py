"""NequIP: Lightning and Hydra, with its own strategy in place of DDP. ASE reads its file."""

from __future__ import annotations

from pathlib import Path

from tests.zoo.molecules import waters
from tests.zoo.package import Package, Resume, Weights, load

CONFIG = """\
run: [train]
data:
  _target_: nequip.data.datamodule.ASEDataModule
  seed: 1
  split_dataset: {file_path: water.extxyz, train: 16, val: 8}
  transforms:
    - _target_: nequip.data.transforms.ChemicalSpeciesToAtomTypeMapper
      model_type_names: [H, O]
    - {_target_: nequip.data.transforms.NeighborListTransform, r_max: 3.0}
  train_dataloader: {_target_: torch.utils.data.DataLoader, batch_size: 4, shuffle: true}
  val_dataloader: {_target_: torch.utils.data.DataLoader, batch_size: 4}
  stats_manager: {_target_: nequip.data.CommonDataStatisticsManager, type_names: [H, O]}
trainer:
  _target_: lightning.Trainer
  strategy: {_target_: nequip.train.SimpleDDPStrategy}
  devices: 1
  num_nodes: 1
  max_epochs: 3
  logger: false
  callbacks:
    - {_target_: lightning.pytorch.callbacks.ModelCheckpoint, dirpath: out, save_top_k: -1}
training_module:
  _target_: nequip.train.NequIPLightningModule
  loss: {_target_: nequip.train.EnergyForceLoss}
  val_metrics: {_target_: nequip.train.EnergyForceMetrics}
  optimizer: {_target_: torch.optim.SGD, lr: 0.05}
  model:
    _target_: nequip.model.NequIPGNNModel
    seed: 1
    model_dtype: float32
    type_names: [H, O]
    r_max: 3.0
    num_layers: 2
    num_features: 4
    radial_mlp_width: 16
    avg_num_neighbors: ${training_data_stats:num_neighbors_mean}
    per_type_energy_shifts: ${training_data_stats:per_atom_energy_mean}
"""


def write_input() -> None:
    import ase.io

    ase.io.write("water.extxyz", waters(24))
    Path("water.yaml").write_text(CONFIG)


def read_weights(folder: Path) -> tuple[Weights, Weights]:
    first, _, last = sorted(folder.glob("out/epoch*.ckpt"))
    return load(first)["state_dict"], load(last)["state_dict"]


PACKAGE = Package(
    title="NequIP",
    requirement="nequip==0.19.1",
    write_input=write_input,
    command="nequip-train -cn water.yaml trainer.devices={ranks_per_node} trainer.num_nodes={nodes}",
    read_weights=read_weights,
    resume=Resume(
        check_at=3,
        restart_args="+ckpt_path={checkpoint}",
        checkpoints="out/*.ckpt",
        verdict="exact",
    ),
)
