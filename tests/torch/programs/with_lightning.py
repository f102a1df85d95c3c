"""A program of Lightning with its own way to resume, and nothing of hpcai.

    with_lightning.py FOLDER WAY

WAY is "last", "link", "nothing" or "slurm". If FOLDER/signal-N exists, the last rank sends itself
USR1 after N steps. While FOLDER/slow exists, steps take long.
"""

import json
import os
import signal
import sys
import time
from pathlib import Path

import lightning
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from torchdata.stateful_dataloader import StatefulDataLoader

folder = Path(sys.argv[1])
way = sys.argv[2]
EPOCHS = int(os.environ.get("EPOCHS", "4"))
STEPS_OF_EPOCH = 4


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = torch.nn.Linear(4, 1)

    def training_step(self, x):
        (folder / "training").touch()
        time.sleep(0.3 * (folder / "slow").exists())
        is_last_rank = self.global_rank == self.trainer.world_size - 1
        if is_last_rank and (folder / f"signal-{self.global_step}").exists():
            (folder / f"signal-{self.global_step}").unlink()
            signal.raise_signal(signal.SIGUSR1)
        return (self.net(x) - x[:, :1]).square().mean()

    def validation_step(self, x):
        self.log("loss", self.net(x).square().mean(), sync_dist=True)

    def on_validation_epoch_end(self):
        if self.trainer.is_global_zero:
            with (folder / "validated").open("a") as file:
                print(self.current_epoch, file=file)

    def configure_optimizers(self):
        optimizer = torch.optim.Adam(self.parameters(), 0.05)
        return [optimizer], [torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)]


torch.manual_seed(0)
model = Model()
x = torch.randn(4 * STEPS_OF_EPOCH * int(os.environ["WORLD_SIZE"]), 4)
save_last = {"link": "link", "slurm": False}.get(way, True)
trainer = lightning.Trainer(
    max_epochs=EPOCHS,
    accumulate_grad_batches=2,
    default_root_dir=folder,
    callbacks=[ModelCheckpoint(folder / "checkpoints", save_last=save_last)],
    logger=False,
    enable_progress_bar=False,
    enable_model_summary=False,
    num_sanity_val_steps=0,
)
sampler = torch.utils.data.DistributedSampler(x, trainer.world_size, trainer.global_rank)
loaders = StatefulDataLoader(x, 2, sampler=sampler), torch.utils.data.DataLoader(x, 8)
trainer.fit(model, *loaders, ckpt_path="last" if way in ("last", "link") else None)
if trainer.is_global_zero:
    weights = [p.tolist() for p in model.parameters()]
    result = {"ranks": trainer.world_size, "steps": trainer.global_step, "weights": weights}
    (folder / "result.json").write_text(json.dumps(result))
