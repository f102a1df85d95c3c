"""Trains with accelerate, Trainer and Lightning in turn: `libraries.py FOLDER STEPS [import]`.

Each resumes from its checkpoint in FOLDER if there is one. Rank 0 writes each library's losses and
the class of its process group to FOLDER/STEPS.json.
"""

import json
import os
import sys
from pathlib import Path

import lightning
import torch
import torch.distributed as dist
import transformers
from accelerate import Accelerator
from accelerate.state import AcceleratorState

if "import" in sys.argv:
    import hpcai.torch  # noqa: F401

FOLDER = Path(sys.argv[1])
STEPS = int(sys.argv[2])
RANKS = int(os.environ["WORLD_SIZE"])
BATCH = 12 // RANKS
INPUTS = torch.randn(48, 8, generator=torch.Generator().manual_seed(0))
SAMPLES = [{"x": x, "labels": x[:3].argmax()} for x in INPUTS]


class Classifier(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layers = torch.nn.Sequential(
            torch.nn.Linear(8, 16), torch.nn.Tanh(), torch.nn.Linear(16, 3)
        )
        self.losses = []

    def forward(self, x, labels):
        logits = self.layers(x)
        return {"loss": torch.nn.functional.cross_entropy(logits, labels), "logits": logits}

    def training_step(self, batch):
        loss = self(**batch)["loss"]
        self.losses.append(self.trainer.strategy.reduce(loss.detach().clone()).item())
        return loss

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters(), 0.03)


def with_accelerate():
    accelerator = Accelerator()
    model = Classifier()
    saved = FOLDER / "accelerate"
    losses = []
    loaders = [torch.utils.data.DataLoader(samples, BATCH) for samples in (SAMPLES, SAMPLES[:17])]
    model, optimizer, loader, uneven = accelerator.prepare(
        model, model.configure_optimizers(), *loaders
    )
    with accelerator.main_process_first():
        resumes = saved.exists()
    accelerator.wait_for_everyone()
    if resumes:
        accelerator.load_state(saved)
    for batch in loader:
        loss = model(**batch)["loss"]
        optimizer.zero_grad()
        accelerator.backward(loss)
        optimizer.step()
        losses.append(accelerator.reduce(loss.detach(), "mean").item())
    accelerator.save_state(saved)
    labels = torch.cat([accelerator.gather_for_metrics(batch["labels"]) for batch in uneven])
    assert labels.tolist() == [sample["labels"] for sample in SAMPLES[:17]]
    return losses


def with_trainer():
    saved = FOLDER / "trainer"
    resumes = (saved / "checkpoint-4").exists()
    options = {
        "logging_steps": 1,
        "save_steps": 4,
        "learning_rate": 0.03,
        "lr_scheduler_type": "constant",
        "report_to": "none",
    }
    arguments = transformers.TrainingArguments(
        str(saved),
        max_steps=STEPS,
        per_device_train_batch_size=BATCH,
        dataloader_pin_memory=False,
        **options,
    )
    trainer = transformers.Trainer(Classifier(), arguments, train_dataset=SAMPLES)
    trainer.train(resume_from_checkpoint=resumes or None)
    assert len(trainer.predict(SAMPLES[:17]).predictions) == 17
    return [entry["loss"] for entry in trainer.state.log_history if "loss" in entry][-4:]


def with_lightning():
    model = Classifier()
    saved = FOLDER / "lightning.ckpt"
    devices = {"devices": RANKS} if "import" in sys.argv else {}  # the command makes it the default
    trainer = lightning.Trainer(
        **devices, max_epochs=STEPS // 4, logger=False, enable_checkpointing=False
    )
    trainer.fit(
        model,
        torch.utils.data.DataLoader(SAMPLES, BATCH),
        ckpt_path=saved if saved.exists() else None,
    )
    trainer.save_checkpoint(saved)
    return model.losses


seen = {}
for name, train in (
    ("accelerate", with_accelerate),
    ("trainer", with_trainer),
    ("lightning", with_lightning),
):
    seen[name] = {
        "losses": train(),
        "group": type(dist.group.WORLD).__name__,
        "ranks": dist.get_world_size(),
    }
    if dist.get_rank() == 0:
        (FOLDER / f"{STEPS}.json").write_text(json.dumps(seen))
    dist.barrier()
    dist.destroy_process_group()
    AcceleratorState._reset_state(reset_partial_state=True)
