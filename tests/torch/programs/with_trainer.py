"""A program of transformers' Trainer, and nothing of hpcai. Arguments as for with_lightning.py."""

import json
import os
import signal
import sys
import time
from pathlib import Path

import torch
import transformers
from transformers.trainer_utils import get_last_checkpoint

folder = Path(sys.argv[1])
way = sys.argv[2]
stops = [int(word) for word in sys.argv[3:]]
EPOCHS = int(os.environ.get("EPOCHS", "4"))
STEPS_OF_EPOCH = 4


class Model(torch.nn.Linear):
    def forward(self, x, labels):
        (folder / "training").touch()
        time.sleep(0.3 * (folder / "slow").exists())
        is_last_rank = arguments.process_index == arguments.world_size - 1
        request = folder / f"signal-{trainer.state.global_step}"
        if self.training and is_last_rank and request.exists():
            request.unlink()
            signal.raise_signal(signal.SIGUSR1)
        return {"loss": (super().forward(x) - labels).square().mean()}


class Stop(transformers.TrainerCallback):
    """Saves and exits after the steps of `stops`, and notes the evaluations."""

    def on_step_end(self, args, state, control, **_):
        control.should_save |= state.global_step in stops

    def on_save(self, args, state, control, **_):
        if state.global_step in stops:
            trainer.accelerator.wait_for_everyone()
            sys.exit(3)

    def on_evaluate(self, args, state, control, **_):
        if state.is_world_process_zero:
            with (folder / "validated").open("a") as file:
                print(round(state.epoch) - 1, file=file)


arguments = transformers.TrainingArguments(
    folder,
    num_train_epochs=EPOCHS,
    per_device_train_batch_size=2,
    gradient_accumulation_steps=2,
    learning_rate=0.05,
    eval_strategy="epoch",
    save_strategy="no",
    disable_tqdm=True,
    dataloader_pin_memory=False,
    report_to=[],
)
torch.manual_seed(0)
model = Model(4, 1)
samples = [
    {"x": x, "labels": x[:1]} for x in torch.randn(4 * STEPS_OF_EPOCH * arguments.world_size, 4)
]
trainer = transformers.Trainer(
    model, arguments, train_dataset=samples, eval_dataset=samples[:8], callbacks=[Stop()]
)
folder.mkdir(exist_ok=True)
trainer.train(resume_from_checkpoint=get_last_checkpoint(folder) if way == "last" else None)
if trainer.is_world_process_zero():
    weights = [p.tolist() for p in model.parameters()]
    result = {"ranks": arguments.world_size, "steps": trainer.state.global_step, "weights": weights}
    (folder / "result.json").write_text(json.dumps(result))
