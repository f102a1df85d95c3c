"""Programs for Trainer and Lightning. Each takes the callback by which its first start ends."""

import shutil
import sys

import lightning
import torch
import torch.distributed as dist
import transformers
from lightning.pytorch.callbacks import ModelCheckpoint
from torch.utils.data import DataLoader, DistributedSampler
from transformers.trainer_utils import get_last_checkpoint

from hpcai.torch.data import StatefulDataLoader
from tests.support.programs.cell import BATCH, EPOCHS, RANKS, SAMPLES


class Net(torch.nn.Linear):
    """Notes its samples. It computes in f64, so that no order of a sum shows in 8 digits."""

    def __init__(self, cell):
        torch.manual_seed(0)
        super().__init__(2, 1, dtype=torch.float64)
        self.cell = cell

    def forward(self, sample):
        self.cell.note("samples", *sample.tolist())
        x = torch.stack([sample.double().sin(), sample.double().cos()], 1)
        return {"loss": (super().forward(x) - x[:, :1]).square().mean()}

    def note_weights(self):
        weights = torch.nn.utils.parameters_to_vector(self.parameters())
        self.cell.note("weights", *(round(weight, 8) for weight in weights.tolist()))


class TimeIsUp(Exception):
    pass


def by_exit(cell):
    sys.exit(0)


def by_exception(cell):
    raise TimeIsUp


def by_kill(cell):
    """Keep the checkpoints as SIGKILL would leave them. A real kill would end the shared launch."""
    if cell.rank == 0:
        shutil.copytree(cell.checkpoints, cell.folder / "killed", symlinks=True)
    dist.barrier()
    raise TimeIsUp


def checkpoints_of(cell):
    """Return the folder of the checkpoints, without what was done to it after `by_kill`."""
    if cell.rank == 0:
        cell.checkpoints.mkdir(exist_ok=True)
        if (cell.folder / "killed").exists():
            shutil.rmtree(cell.checkpoints)
            (cell.folder / "killed").rename(cell.checkpoints)
    dist.barrier()
    return str(cell.checkpoints)


class TrainerStop(transformers.TrainerCallback):
    """Is preempted; or asks for a checkpoint itself, and calls `leave` when that is written."""

    def __init__(self, cell, leave):
        self.cell = cell
        self.leave = leave

    def on_step_end(self, args, state, control, **_):
        if not self.leave:
            self.cell.preempt_at(state.global_step)
        elif state.global_step == self.cell.stop:
            control.should_save = True

    def on_save(self, args, state, control, **_):
        if self.leave and state.global_step == self.cell.stop:
            dist.barrier()  # all ranks have written
            self.leave(self.cell)


class Average(transformers.TrainerCallback):
    """Keeps an average of the bias, in a file of its own in each checkpoint."""

    value = 0.0

    def __init__(self, cell):
        self.cell = cell

    def path(self, state):
        return self.cell.checkpoints / f"checkpoint-{state.global_step}/average-{self.cell.rank}"

    def on_train_begin(self, args, state, control, **_):
        if self.path(state).exists():
            self.value = float(self.path(state).read_text())

    def on_step_end(self, args, state, control, model, **_):
        self.value = 0.9 * self.value + 0.1 * model.bias.item()

    def on_save(self, args, state, control, **_):
        self.path(state).write_text(repr(self.value))

    def on_train_end(self, args, state, control, **_):
        self.cell.note("average", round(self.value, 8))


def with_trainer(cell, leave=None, has_average=False, **options):
    folder = checkpoints_of(cell)
    arguments = transformers.TrainingArguments(
        folder,
        num_train_epochs=EPOCHS,
        per_device_train_batch_size=BATCH,
        learning_rate=0.05,
        use_cpu=True,
        report_to=[],
        disable_tqdm=True,
        **options,
    )
    net = Net(cell)
    samples = [{"sample": index} for index in range(SAMPLES)]
    callbacks = [Average(cell)] if has_average else []
    callbacks.append(TrainerStop(cell, leave))
    trainer = transformers.Trainer(net, arguments, train_dataset=samples, callbacks=callbacks)
    trainer.train(resume_from_checkpoint=get_last_checkpoint(folder))
    net.note_weights()


class Module(lightning.LightningModule):
    def __init__(self, cell, loader_class):
        super().__init__()
        self.net = Net(cell)
        self.loader_class = loader_class

    def training_step(self, batch):
        return self.net(batch)["loss"]

    def train_dataloader(self):
        samples = range(SAMPLES)
        return self.loader_class(samples, BATCH, sampler=DistributedSampler(samples))

    def configure_optimizers(self):
        optimizer = torch.optim.Adam(self.parameters(), 0.05)
        return [optimizer], [torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)]


class LightningStop(lightning.Callback):
    """As `TrainerStop`. It also counts the steps, as a callback with state."""

    def __init__(self, cell, leave):
        self.cell = cell
        self.leave = leave
        self.steps = 0

    def on_train_batch_end(self, trainer, *_):
        self.steps += 1
        if not self.leave:
            self.cell.preempt_at(trainer.global_step)
        elif trainer.global_step == self.cell.stop:
            trainer.save_checkpoint(self.cell.checkpoints / "last.ckpt")
            self.leave(self.cell)

    def on_train_end(self, *_):
        self.cell.note("steps", self.steps)

    def state_dict(self):
        return {"steps": self.steps}

    def load_state_dict(self, state):
        self.steps = state["steps"]


def with_lightning(cell, leave=None, is_stateful=True):
    folder = checkpoints_of(cell)
    trainer = lightning.Trainer(
        accelerator="cpu",
        strategy="ddp",
        devices=RANKS,
        max_epochs=EPOCHS,
        default_root_dir=folder,
        callbacks=[ModelCheckpoint(folder, save_last=True), LightningStop(cell, leave)],
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    module = Module(cell, StatefulDataLoader if is_stateful else DataLoader)
    trainer.fit(module, ckpt_path="last")
    module.net.note_weights()
