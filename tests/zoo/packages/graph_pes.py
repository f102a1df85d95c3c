"""graph-pes: interatomic potentials. Lightning, with a second Trainer that tests on one device."""

from __future__ import annotations

from pathlib import Path

from tests.zoo.molecules import waters
from tests.zoo.package import Package, Resume, Weights, load

CONFIG = """\
wandb: null
general: {progress: logged}
model:
  +SchNet: {cutoff: 3.0, channels: 8, expansion_features: 8, layers: 1}
data: {train: train.xyz, valid: valid.xyz}
loss: [+PerAtomEnergyLoss(), +ForceRMSE()]
fitting:
  keep: last
  optimizer: {name: Adam, lr: 0.01}
  trainer_kwargs: {max_epochs: 3}
  callbacks:
    - +pytorch_lightning.callbacks.ModelCheckpoint: {dirpath: saved, save_top_k: -1}
"""


def write_input() -> None:
    import ase.io

    molecules = waters(20)
    ase.io.write("train.xyz", molecules[:16])
    ase.io.write("valid.xyz", molecules[16:])
    Path("water.yaml").write_text(CONFIG)


def read_weights(folder: Path) -> tuple[Weights, Weights]:
    first, _, last = sorted(folder.glob("saved/epoch*.ckpt"))
    return load(first)["state_dict"], load(last)["state_dict"]


PACKAGE = Package(
    title="graph-pes",
    requirement="graph-pes==1.0.2",
    write_input=write_input,
    command=(
        "graph-pes-train water.yaml fitting/trainer_kwargs/devices={ranks_per_node} "
        "fitting/trainer_kwargs/num_nodes={nodes}"
    ),
    ranks=4,
    read_weights=read_weights,
    resume=Resume(check_at=1, verdict="cannot load"),
)
