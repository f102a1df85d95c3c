"""Unedited NequIP, preempted within an epoch on two ranks, ends as its undisturbed run does.

Only `make zoo` runs this. As in NequIP's tutorial, the loader is a plain one, the weights are
averaged, and the checkpoints go to Hydra's directory, which is named by the time.
"""

from __future__ import annotations

import operator
import os
from pathlib import Path

import pytest

from tests.zoo.launch import Launches, Outcome
from tests.zoo.package import load, names

torch = pytest.importorskip("torch")
yaml = pytest.importorskip("yaml")

ZOO = os.environ.get("ZOO")

pytestmark = pytest.mark.skipif(
    ZOO is None or "nequip" not in (ZOO.split() or names()), reason="run make zoo ZOO=nequip"
)

SIGNAL = """\
import os, signal, lightning

class Signal(lightning.Callback):
    def on_train_batch_start(self, trainer, *_):
        if trainer.global_rank == 1 and trainer.global_step + 1 == int(os.environ["SIGNAL_STEP"]):
            signal.raise_signal(signal.SIGUSR1)
"""

SAVING = {
    "_target_": "lightning.pytorch.callbacks.ModelCheckpoint",
    "dirpath": "${hydra:runtime.output_dir}",
}


def configure(folder: Path) -> None:
    """Make epochs of 4 steps. The highest error counts as the best, so that the best is early."""
    config = yaml.safe_load((folder / "water.yaml").read_text())
    config["run"] = ["train", "val"]  # the second loads the best checkpoint
    config["data"]["train_dataloader"]["batch_size"] = 2
    config["training_module"]["_target_"] = "nequip.train.EMALightningModule"
    config["training_module"]["optimizer"] = {"_target_": "torch.optim.Adam", "lr": 0.01}
    best = {"monitor": "val0_epoch/weighted_sum", "mode": "max", "save_last": True}
    config["trainer"]["callbacks"] = [
        SAVING | best | {"filename": "best"},
        SAVING | {"filename": "final"},
        {"_target_": "signaling.Signal"},
    ]
    (folder / "water.yaml").write_text(yaml.safe_dump(config))
    (folder / "signaling.py").write_text(SIGNAL)


@pytest.mark.timeout(900)
def test_nequip_resumes_to_the_same_weights_and_best_checkpoint(tmp_path: Path) -> None:
    launches = Launches("nequip", tmp_path)
    folder = tmp_path / "input"
    configure(folder)

    def train(*arguments: str, signal_step: int = 0) -> tuple[Outcome, Path]:
        variables = {"PYTHONPATH": str(folder), "SIGNAL_STEP": str(signal_step)}
        outcome = launches.in_folder(folder, *arguments, **variables)
        assert outcome.code == (85 if signal_step else 0), outcome.log[-6000:]
        assert "hpcai.torch: warning" not in outcome.log
        # Rank 1 may have made a directory of its own, a second later.
        return outcome, max(folder.glob("outputs/*/*/final.ckpt")).parent

    _, undisturbed = train()
    outcome, preempted = train(signal_step=6)
    assert "after step 6" in outcome.log
    outcome, resumed = train(f"+ckpt_path={preempted}/last.ckpt")
    assert len({undisturbed, preempted, resumed}) == 3
    assert f"{resumed}/best.ckpt" in outcome.log
    assert (preempted / "best.ckpt").exists()

    for name, step in (("best.ckpt", 4), ("final.ckpt", 12)):
        expected, found = load(undisturbed / name), load(resumed / name)
        assert found["global_step"] == expected["global_step"] == step
        for key, value in expected["state_dict"].items():
            is_equal = torch.equal if torch.is_tensor(value) else operator.eq
            assert is_equal(found["state_dict"][key], value), key
