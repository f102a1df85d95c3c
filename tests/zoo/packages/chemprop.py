"""chemprop: Lightning without a ckpt_path or a root folder, with objects in its hyperparameters."""

from __future__ import annotations

import itertools
import subprocess
from pathlib import Path

from tests.zoo.package import Package, Resume, Weights, load

COMMAND = (
    "chemprop train -i molecules.csv --warmup-epochs 0 --batch-size 8 --split-sizes 0.8 0.2 0 "
    "--pytorch-seed 1"
)


def write_input() -> None:
    chains = ("C" + "".join(atoms) for atoms in itertools.product("CNO", repeat=4))
    rows = [f"{chain},{chain.count('O') - chain.count('N')}" for chain in chains]
    Path("molecules.csv").write_text("\n".join(["smiles,target", *rows]))
    # A training keeps no early checkpoint.
    subprocess.run([*COMMAND.split(), "-o", "early", "--epochs", "1"], check=True)


def read_weights(folder: Path) -> tuple[Weights, Weights]:
    early, final = (
        load(folder / name / "model_0/checkpoints/last.ckpt") for name in ("early", "out")
    )
    return early["state_dict"], final["state_dict"]


PACKAGE = Package(
    title="chemprop",
    requirement="chemprop==2.3.1",
    write_input=write_input,
    command=COMMAND + " -o out --epochs 3 --devices {ranks_per_node}",
    read_weights=read_weights,
    resume=Resume(check_at=5, verdict="differs from step 6"),
)
