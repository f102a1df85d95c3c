"""Usual set-ups of Lightning, each undisturbed, and preempted in every step or in some.

    lightning_set_ups.py FOLDER SET_UP ...

$PHASE is "preempt" or "resume". Each rank appends what it trains to
FOLDER/SET_UP/STEP/RANK.trace. STEP is that of the signal, or 0 for the undisturbed run.
"""

import contextlib
import dataclasses
import functools
import gc
import logging
import math
import os
import random
import signal
import sys
import time
import warnings
from pathlib import Path
from unittest import mock

import lightning
import numpy as np
import torch
import torchmetrics
from lightning.pytorch import callbacks, loggers, plugins
from lightning.pytorch.plugins.environments import SLURMEnvironment
from lightning.pytorch.trainer.connectors import signal_connector
from torch.optim import lr_scheduler
from torch.utils import data
from torchdata import stateful_dataloader as torchdata

import hpcai.data
import hpcai.torch
from hpcai.errors import UsageError
from hpcai.run.queue import signals
from hpcai.run.queue.requeue import RequeueGuard
from hpcai.torch.backend import backends
from hpcai.torch.data import StatefulDataLoader
from hpcai.torch.frameworks.preemption import WatchedTraining

RANK, RANKS = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
BATCHES = 3


class Augmented(data.Dataset):
    """Each sample is its number, and a draw from each global generator."""

    def __init__(self, batches=BATCHES):
        self.samples = 2 * RANKS * batches

    def __len__(self):
        return self.samples

    def __getitem__(self, index):
        return torch.tensor([index, random.random(), np.random.rand(), torch.rand(())])  # noqa: NPY002


class OwnGenerator(Augmented):
    def __init__(self):
        super().__init__()
        self.transforms = [random.Random(0)]

    def __getitem__(self, index):
        return super().__getitem__(index) + self.transforms[0].random()


class Counted(Augmented):
    """Traces each sample that is loaded."""

    def __init__(self, note):
        super().__init__()
        self.note = note

    def __getitem__(self, index):
        self.note("loaded", index)
        return super().__getitem__(index)


class OwnBatches(data.BatchSampler):
    def __iter__(self):
        return iter(random.sample(list(super().__iter__()), len(self)))


class CountsEpochs(data.Sampler):
    """Has a generator of its own, and draws throughout the epoch."""

    def __init__(self):
        self.epoch, self.generator = 0, np.random.default_rng(0)

    def __len__(self):
        return 2 * BATCHES

    def __iter__(self):
        self.epoch += 1
        return (self.generator.integers(self.epoch + 2) for _ in range(len(self)))


class ShufflesInPlace(CountsEpochs):
    """Its order depends on all earlier epochs."""

    def __init__(self):
        self.order = list(range(len(self)))

    def __iter__(self):
        random.shuffle(self.order)
        return iter(self.order)


class WithState(Augmented):
    def state_dict(self):
        return {}

    def load_state_dict(self, state):
        pass


class OwnLoop(data.DataLoader):
    def __iter__(self):
        return (batch + 1 for batch in super().__iter__())


class GraphLoader(data.DataLoader):
    """As PyTorch Geometric's."""

    def __init__(self, dataset, batch_size=1, shuffle=False, **options):
        options.pop("collate_fn", None)
        super().__init__(dataset, batch_size, shuffle, collate_fn=torch.stack, **options)


class Stream(data.IterableDataset):
    def __iter__(self):
        return iter(torch.arange(8.0 * BATCHES).reshape(-1, 4) + RANK)


class ShuffledStream(Stream):
    def __iter__(self):
        return iter(random.sample(list(super().__iter__()), 2 * BATCHES))


class StatefulStream(data.IterableDataset):
    start = done = 0

    def __iter__(self):
        self.done, self.start = self.start, 0
        while self.done < 2 * BATCHES:
            self.done += 1
            yield torch.full((4,), float(self.done))

    def state_dict(self):
        return {"done": self.done}

    def load_state_dict(self, state):
        self.start = state["done"]


class SizedStream(Stream):
    def __len__(self):
        return 2 * BATCHES


class OwnLoader:
    start = done = 0

    def __len__(self):
        return BATCHES

    def __iter__(self):
        self.done, self.start = self.start, 0
        while self.done < BATCHES:
            self.done += 1
            yield torch.rand(2, 4) + self.done

    def state_dict(self):
        return {"done": self.done}

    def load_state_dict(self, state):
        self.start = state["done"]


class SlowIO(plugins.TorchCheckpointIO):
    def save_checkpoint(self, *args, **kwargs):
        time.sleep(0.05)
        super().save_checkpoint(*args, **kwargs)


def loader(kind=StatefulDataLoader, batches=BATCHES, **options):
    samples = Augmented(batches)
    return kind(samples, 2, sampler=data.DistributedSampler(samples, RANKS, RANK), **options)


def numbers(samples=2 * RANKS * BATCHES):
    return torch.arange(float(samples))[:, None].repeat(1, 4)


def seeded():
    return torch.Generator().manual_seed(5)


def plain(*arguments, **options):
    return lambda _: data.DataLoader(*arguments, **options)


def drawn(kind=data.DataLoader, batches=BATCHES):
    """Return a loader of new samples from each global generator, such as fresh negatives."""
    samples = Augmented(batches)
    return kind(torch.stack([samples[index] for index in range(len(samples))]), 2, shuffle=True)


class DrawingData(lightning.LightningDataModule):
    def train_dataloader(self):
        return drawn()

    def val_dataloader(self):
        return drawn(batches=1)


class DataWithGenerator(DrawingData):
    def __init__(self):
        super().__init__()
        self.generator = np.random.default_rng(0)

    def train_dataloader(self):
        return data.DataLoader(numbers() + self.generator.random(), 2)


class NextShard(lightning.LightningDataModule):
    shard = 0

    def train_dataloader(self):
        self.shard += 1
        return data.DataLoader(numbers() + self.shard, 2)

    def state_dict(self):
        return {"shard": self.shard}

    def load_state_dict(self, state):
        self.shard = state["shard"]


def drawn_by_epoch(model):
    generator = np.random.default_rng(model.trainer.current_epoch)
    return data.DataLoader(numbers() + generator.random(), 2)


def loader_of_hpcai(model):
    samples = np.arange(8 * BATCHES * RANKS, dtype=np.float32).reshape(-1, 4)
    path = Path(model.trainer.default_root_dir, "x.npy")
    if RANK == 0 and not path.exists():
        np.save(path, samples)
    model.trainer.strategy.barrier()
    return StatefulDataLoader(hpcai.data.loader(path, batch=2 * RANKS))


def step_lr(optimizer, trainer):
    return {"scheduler": lr_scheduler.StepLR(optimizer, 1, 0.5)}


def one_cycle(optimizer, trainer):
    steps = trainer.estimated_stepping_batches
    return {"scheduler": lr_scheduler.OneCycleLR(optimizer, 0.1, steps), "interval": "step"}


def plateau(monitor="constant", **options):
    def make(optimizer, trainer):
        scheduler = lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=0)
        return {"scheduler": scheduler, "monitor": monitor, **options}

    return make


class Model(lightning.LightningModule):
    signal_number = signal.SIGUSR1

    def __init__(self, set_up, note, signal_step):
        super().__init__()
        layers = torch.nn.Linear(4, 4), torch.nn.Dropout(0.3), torch.nn.Linear(4, 1)
        self.net = torch.nn.Sequential(*layers)
        self.set_up, self.note, self.signal_step = set_up, note, signal_step

    def on_fit_start(self):
        self.callbacks_in_fit = len(self.trainer.callbacks)
        torch.manual_seed(RANK)

    def training_step(self, batch):
        x = torch.cat(list(batch.values())) if isinstance(batch, dict) else batch
        if self.global_step + 1 == self.signal_step and self.set_up.crashes:
            sys.exit()
        if self.global_step + 1 == self.signal_step and RANK == RANKS - 1:
            signal.raise_signal(self.signal_number)
        rate = self.trainer.optimizers[0].param_groups[0]["lr"]
        self.note("batch", self.current_epoch, self.global_step, rate, x.tolist())
        loss = self.net(x).square().mean()
        self.log("loss", loss, on_epoch=True, sync_dist=True, batch_size=2)
        return loss

    def validation_step(self, x):
        self.log("constant", 1.0, sync_dist=True)
        if not self.trainer.sanity_checking:
            self.note("validation", self.global_step)

    def train_dataloader(self):
        return self.set_up.loader(self)

    def val_dataloader(self):
        return loader(data.DataLoader, 1, **self.set_up.validation)

    def configure_optimizers(self):
        optimizer = torch.optim.Adam(self.parameters(), 0.05)
        schedule = self.set_up.scheduler(optimizer, self.trainer)
        return {"optimizer": optimizer, "lr_scheduler": schedule}


class ByHand(Model):
    automatic_optimization = False

    def training_step(self, batch):
        self.optimizers().zero_grad()
        self.manual_backward(super().training_step(batch))
        self.optimizers().step()

    def on_train_epoch_end(self):
        self.lr_schedulers().step()


class SetsAtEpochStart(Model):
    def on_train_epoch_start(self):
        self.net[1].p = 0.2 * self.current_epoch


class ActsAtEpochStart(SetsAtEpochStart):
    """Its hook must not act twice, and assigns values that a later call would not give."""

    def on_train_epoch_start(self):
        super().on_train_epoch_start()
        self.trainer.optimizers[0].param_groups[0]["lr"] *= 0.9
        self.net[0].weight.data.mul_(0.5)
        self.anchor = self.net[2].bias.detach().clone()
        self.noise = np.random.rand(1)  # noqa: NPY002
        self.losses = []

    def training_step(self, batch):
        loss = super().training_step(batch) + (self.net[2].bias - self.anchor).square().sum()
        self.losses.append(loss.detach())
        return loss * self.noise.item()

    def on_train_epoch_end(self):
        self.note("losses", self.current_epoch, torch.stack(self.losses).tolist())


class Unfreezes(callbacks.BaseFinetuning):
    def freeze_before_training(self, model):
        self.freeze(model.net[0])

    def finetune_function(self, model, epoch, optimizer):
        if epoch == 1:
            self.unfreeze_and_add_param_group(model.net[0], optimizer)


class Finetuned(Model):
    def configure_optimizers(self):
        return torch.optim.Adam(self.net[2].parameters(), 0.05)


class SumsOverEpochs(Model):
    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.errors = torchmetrics.MetricCollection(
            {"mse": torchmetrics.MeanSquaredError(), "rmse": torchmetrics.MeanSquaredError(False)}
        )
        self.seen = torchmetrics.CatMetric()
        self.validated = torchmetrics.SumMetric()

    def training_step(self, batch, index):
        self.errors.update(batch[:, 0], batch[:, 1])
        self.log_dict(self.errors, on_step=False, on_epoch=True)
        self.seen.update(batch[:, 0])
        if index == 0:
            self.log("first", batch.sum(), on_step=False, on_epoch=True, reduce_fx="max")
        return super().training_step(batch)

    def validation_step(self, x):
        super().validation_step(x)
        self.validated.update(1)
        self.log("validated", self.validated)

    def on_train_epoch_end(self):
        sums = {name: value.item() for name, value in self.trainer.callback_metrics.items()}
        self.note("sums", sorted(sums.items()), self.seen.compute().tolist())
        self.seen.reset()


class SetsAtBatchStart(Model):
    def on_train_batch_start(self, batch, index):
        self.net[1].p = 0.2 * self.current_epoch


class Compresses(Model):
    def on_train_start(self):
        hpcai.torch.hook(self.trainer.model, "int4", smallest=1)


class GetsUsr2(Model):
    signal_number = signal.SIGUSR2


class SavesOtherRanks(Model):
    def on_save_checkpoint(self, checkpoint):
        checkpoint.get("hpcai_preemption", {})["world_size"] = RANKS + 1


class SavesNoPosition(Model):
    def on_save_checkpoint(self, checkpoint):
        if "hpcai_preemption" in checkpoint:
            del checkpoint["hpcai_preemption"]["ranks"][0]["plain_loaders"]


class TracesValidation(Model):
    def validation_step(self, x):
        if not self.trainer.sanity_checking:
            self.note("validation", x.tolist())


class SavesNoReload(Model):
    def on_save_checkpoint(self, checkpoint):
        if state := checkpoint.get("hpcai_preemption"):
            del state["validation_reload_epoch"], state["ranks"][0]["reload_generators"]


class BestInTheMiddle(Model):
    def validation_step(self, x):
        self.log("score", [2.0, 1.0, 3.0][self.current_epoch % 3], sync_dist=True)


@dataclasses.dataclass
class SetUp:
    """By default the manual's. `seconds` stands for the time that a job's signal leaves.

    `steps` are those of the signals, by default all. With `twice` the next step gets one too.
    One that `crashes` ends there without a signal, and resumes from a regular checkpoint.
    """

    model: type = Model
    loader: object = lambda model: loader()
    scheduler: object = step_lr
    trainer: dict = dataclasses.field(default_factory=dict)
    saving: dict = dataclasses.field(default_factory=dict)
    validation: dict = dataclasses.field(default_factory=dict)
    callback: object = dataclasses.field(default_factory=lightning.Callback)
    seconds: float = 0
    steps: tuple = ()
    twice: bool = False
    datamodule: object = None
    crashes: bool = False


def set_ups(folder):
    """Return all set-ups, with fresh callbacks."""
    persistent = {"num_workers": 1, "persistent_workers": True}
    samples = Augmented()
    indices = range(len(samples))
    made_early = StatefulDataLoader(samples, 2)
    few = functools.partial(SetUp, steps=(1, 5, 6))
    reloads = {"reload_dataloaders_every_n_epochs": 1}
    # The second signal comes in the same epoch, at its end, or in the epoch after the first's.
    reloading = functools.partial(SetUp, trainer=reloads, steps=(1, 3, 4, 5, 6), twice=True)
    crashing = functools.partial(SetUp, crashes=True, steps=(4, 5, 6, 7), scheduler=plateau())
    shuffled = plain(samples, 2, shuffle=True)
    each_step = {"every_n_train_steps": 1}
    return {
        "acting_hook": few(ActsAtEpochStart, steps=(4, 6), twice=True),
        "unfreezing": SetUp(Finetuned, callback=Unfreezes(), steps=(3, 4, 6, 7), twice=True),
        "sums": few(SumsOverEpochs, scheduler=plateau("loss"), steps=(4,), twice=True),
        "crash_after_step": crashing(SumsOverEpochs, shuffled, saving=each_step),
        "residuals": few(Compresses, steps=(2,), twice=True),
        "crash_with_residuals": crashing(Compresses, saving=each_step),
        "crash_with_hook": crashing(
            ActsAtEpochStart, lambda _: StatefulDataLoader(samples, 2, True), saving=each_step
        ),
        "crash_after_epoch": crashing(SumsOverEpochs, shuffled),
        "crash_after_validation": crashing(
            SumsOverEpochs, shuffled, trainer={"val_check_interval": 1}
        ),
        "own_sampler": few(
            loader=plain(samples, 2, sampler=CountsEpochs()), steps=(1, 4), twice=True
        ),
        "own_loop": few(loader=lambda _: OwnLoop(numbers(), 2, shuffle=True), twice=True),
        "plain_stream": few(loader=plain(ShuffledStream(), 2), twice=True),
        "stream_in_workers": few(loader=plain(ShuffledStream(), 2, num_workers=1)),
        "stateful_stream": few(
            loader=lambda _: torchdata.StatefulDataLoader(StatefulStream(), 2), twice=True
        ),
        "next_shard": reloading(datamodule=NextShard()),
        "shuffled_in_place": SetUp(loader=plain(samples, 2, sampler=ShufflesInPlace()), steps=(4,)),
        "other_order_in_one_cycle": SetUp(
            loader=plain(samples, 2, sampler=ShufflesInPlace()),
            scheduler=one_cycle,
            steps=(4,),
            twice=True,
        ),
        "ours_with_other_batch_size": SetUp(
            loader=lambda _: StatefulDataLoader(Augmented(6), 1 if phase == "preempt" else 4),
            steps=(4,),
        ),
        "state_of_data": few(loader=plain(WithState(), 2), steps=(1,)),
        "injected": few(
            loader=lambda model: data.DataLoader(Counted(model.note), 2, shuffle=True), twice=True
        ),
        "injected_stateful": few(loader=lambda _: StatefulDataLoader(samples, 2, shuffle=True)),
        "injected_early": few(loader=lambda _: made_early),
        "injected_subset": few(
            loader=lambda _: StatefulDataLoader(
                Augmented(5), 2, sampler=data.SubsetRandomSampler(indices)
            )
        ),
        "sequential": few(loader=plain(samples, 2)),
        "unbatched": few(loader=plain(numbers().reshape(-1, 2, 4), None, shuffle=True)),
        "own_generator": few(loader=plain(numbers(5), 2, True, generator=seeded()), twice=True),
        "weighted": few(
            loader=plain(samples, 2, sampler=data.WeightedRandomSampler(indices, len(indices)))
        ),
        "batch_sampler": few(
            loader=plain(
                samples,
                batch_sampler=data.BatchSampler(
                    data.SubsetRandomSampler(indices, seeded()), 2, True
                ),
            )
        ),
        "subclass": few(loader=lambda _: GraphLoader(samples, 2, shuffle=True)),
        "plain_workers": few(
            loader=plain(numbers(), 2, shuffle=True, num_workers=2), scheduler=one_cycle, twice=True
        ),
        "plain_persistent": few(loader=plain(numbers(), 2, shuffle=True, **persistent), twice=True),
        "generator_and_workers": few(
            loader=plain(numbers(10), 2, True, generator=seeded(), num_workers=1)
        ),
        "mixed_loaders": SetUp(
            loader=lambda _: {
                "a": loader(data.DataLoader, 5),
                "b": loader(data.DataLoader, 2),
                "c": loader(batches=5),
            },
            steps=(2, 8, 9),
        ),
        "plain_accumulation": few(
            loader=plain(Augmented(9), 2, shuffle=True),
            trainer={
                "accumulate_grad_batches": 2,
                "limit_train_batches": 6,
                "val_check_interval": 2,
            },
        ),
        "plain_reloads": few(
            loader=lambda model: data.DataLoader(Augmented(3 + model.current_epoch), 2, True),
            trainer={"reload_dataloaders_every_n_epochs": 1, "max_steps": 9},
        ),
        "drawn_reloads": reloading(loader=lambda _: drawn()),
        "drawn_stateful": reloading(
            loader=lambda _: drawn(StatefulDataLoader), scheduler=one_cycle
        ),
        "drawn_datamodule": reloading(TracesValidation, datamodule=DrawingData()),
        "drawn_validation": reloading(
            TracesValidation, trainer=reloads | {"val_check_interval": 1}, datamodule=DrawingData()
        ),
        "drawn_by_own_generator": few(trainer=reloads, datamodule=DataWithGenerator()),
        "drawn_by_epoch": reloading(loader=drawn_by_epoch),
        "unsaved_reloads": few(SavesNoReload, trainer=reloads),
        "own_batches": few(loader=plain(samples, batch_sampler=OwnBatches(indices, 2, False))),
        "two_shuffled": few(
            loader=lambda _: {key: data.DataLoader(samples, 2, True) for key in "ab"}
        ),
        "listed": few(loader=plain(samples, 2, sampler=list(reversed(indices)))),
        "torchdata_fixed_samples": few(
            loader=lambda _: torchdata.StatefulDataLoader(
                numbers(), 2, sampler=data.DistributedSampler(indices, RANKS, RANK), num_workers=1
            )
        ),
        "torchdata_wrapped": few(
            loader=lambda _: torchdata.StatefulDataLoader(samples, batch_size=2, shuffle=True)
        ),
        "torchdata_weighted": few(
            loader=lambda _: torchdata.StatefulDataLoader(
                samples,
                batch_size=2,
                sampler=data.WeightedRandomSampler([1] * len(samples), len(samples)),
            )
        ),
        "two_shuffled_of_ours": few(
            loader=lambda _: {key: StatefulDataLoader(samples, 2, True) for key in "ab"}
        ),
        "injected_workers": few(
            loader=lambda _: StatefulDataLoader(samples, 2, True, num_workers=1)
        ),
        "requeue_signal": few(
            GetsUsr2,
            plain(samples, 2, True),
            trainer={"plugins": SLURMEnvironment(requeue_signal=signal.SIGUSR2)},
        ),
        "generator_of_data": few(loader=plain(OwnGenerator(), 2)),
        "other_batch_size": SetUp(
            loader=plain(samples, 2 if phase == "preempt" else 1), steps=(4,)
        ),
        "other_seed": SetUp(
            loader=plain(
                samples, 2, sampler=data.DistributedSampler(samples, RANKS, RANK, seed=len(phase))
            ),
            steps=(4,),
        ),
        "other_ranks": SetUp(SavesOtherRanks, plain(samples, 2), steps=(4,)),
        "unsaved_position": SetUp(SavesNoPosition, plain(samples, 2), steps=(4,)),
        "best_of_training": few(saving={"monitor": "loss_epoch"}),
        "moving_best": SetUp(
            BestInTheMiddle,
            saving={
                "dirpath": folder / phase,
                "monitor": "score",
                "filename": "best",
                "save_last": False,
            },
            callback=callbacks.ModelCheckpoint(
                folder / phase, monitor="score", mode="max", save_top_k=2
            ),
            steps=(4, 6, 7),
        ),
        "versioned_best": SetUp(
            BestInTheMiddle,
            trainer={"logger": loggers.CSVLogger(folder)},
            saving={"dirpath": None, "monitor": "score", "save_last": False},
            steps=(4, 7),
            twice=True,
        ),
        "manual": SetUp(),
        "plateau": SetUp(scheduler=plateau()),
        "plateau_by_steps": SetUp(
            scheduler=plateau(interval="step", strict=False), trainer={"val_check_interval": 2}
        ),
        "one_cycle": SetUp(scheduler=one_cycle),
        "max_steps": SetUp(scheduler=plateau(), trainer={"max_epochs": -1, "max_steps": 8}),
        "accumulation": SetUp(trainer={"accumulate_grad_batches": 2, "gradient_clip_val": 1}),
        "accumulation_schedule": SetUp(callback=callbacks.GradientAccumulationScheduler({1: 2})),
        "frequent_validation": SetUp(trainer={"val_check_interval": 1}),
        "rare_validation": SetUp(trainer={"check_val_every_n_epoch": 2}),
        "no_validation": SetUp(trainer={"limit_val_batches": 0}),
        "early_stopping": SetUp(callback=callbacks.EarlyStopping("constant", patience=1)),
        "manual_optimization": SetUp(ByHand),
        "bf16": SetUp(trainer={"precision": "bf16-mixed"}),
        "shuffle": SetUp(loader=lambda _: StatefulDataLoader(Augmented(), 2, shuffle=True)),
        "limited_batches": SetUp(trainer={"limit_train_batches": 2}),
        "workers": SetUp(loader=lambda _: loader(num_workers=2)),
        "persistent_workers": SetUp(loader=lambda _: loader(**persistent), validation=persistent),
        "two_loaders": SetUp(loader=lambda _: {"a": loader(), "b": loader(batches=1)}),
        "reloads": SetUp(
            loader=lambda model: loader(batches=2 + model.current_epoch),
            trainer={"reload_dataloaders_every_n_epochs": 1},
        ),
        "hpcai_loader": SetUp(loader=loader_of_hpcai),
        "own_loader": SetUp(loader=lambda _: OwnLoader()),
        "torchdata": SetUp(loader=lambda _: loader(torchdata.StatefulDataLoader)),
        "torchdata_shuffle": SetUp(
            loader=lambda _: torchdata.StatefulDataLoader(Augmented(), 2, shuffle=True)
        ),
        "sized_stream": SetUp(loader=lambda _: torchdata.StatefulDataLoader(SizedStream(), 2)),
        "asynchronous": SetUp(trainer={"plugins": plugins.AsyncCheckpointIO(SlowIO())}),
        "weights_only": SetUp(saving={"save_weights_only": True}),
        "linked_last": SetUp(saving={"save_last": "link", "monitor": "constant"}),
        "on_exception": SetUp(callback=callbacks.OnExceptionCheckpoint(folder)),
        "logger": SetUp(
            trainer={"logger": loggers.CSVLogger(folder), "enable_progress_bar": True},
            callback=callbacks.LearningRateMonitor(),
        ),
        "batch_start": SetUp(SetsAtBatchStart),
        "plain_loader": SetUp(loader=lambda _: loader(data.DataLoader)),
        "with_time": SetUp(
            SetsAtEpochStart,
            loader=lambda _: data.DataLoader(Augmented(), 2, shuffle=True, num_workers=1),
            scheduler=plateau("loss"),
            seconds=math.inf,
        ),
        "stream": SetUp(loader=lambda _: torchdata.StatefulDataLoader(Stream(), 2)),
        "torchdata_workers": SetUp(
            loader=lambda _: loader(torchdata.StatefulDataLoader, num_workers=1)
        ),
        "epoch_start": SetUp(SetsAtEpochStart),
        "swa": SetUp(callback=callbacks.StochasticWeightAveraging(0.01, 2)),
        "plateau_of_training": SetUp(scheduler=plateau("loss")),
        "rare_reloads": SetUp(
            loader=lambda model: loader(batches=2 + model.current_epoch // 2),
            trainer={"reload_dataloaders_every_n_epochs": 2},
        ),
        "no_last": SetUp(saving={"save_last": False}),
        "versioned_folder": SetUp(
            trainer={"logger": loggers.CSVLogger(folder)}, saving={"dirpath": None}
        ),
    }


def fit_and_note_best(trainer, model):
    """Resume from the link, as under Slurm. Trace the best checkpoints, and load the first."""
    has_link = any(Path(trainer.default_root_dir).glob("hpc_ckpt_*"))
    trainer.fit(model, ckpt_path="hpc" if has_link else None)
    trainer.strategy.barrier()
    for keeper in trainer.checkpoint_callbacks:
        model.note("files", sorted(os.listdir(keeper.dirpath)))
        for path, score in keeper.best_k_models.items():
            model.note(
                "kept", os.path.relpath(path, keeper.dirpath), score, torch.load(path)["epoch"]
            )
    trainer.validate(model, ckpt_path="best", verbose=False)


def fit_until_requeue(trainer, model):
    """Let Lightning's own handler save, and end where it calls scontrol."""

    def scontrol(words):
        backends.say(f"preempted: saved {trainer.default_root_dir}/hpc_ckpt_1.ckpt")
        sys.exit()

    with (
        mock.patch.object(signal_connector, "call", scontrol),
        mock.patch.dict(os.environ, SLURM_JOB_ID="1", SLURM_NTASKS="1"),
    ):
        trainer.fit(model)


def fit(folder, signal_step=0):
    """Train until the end or the preemption, and return the number of steps."""
    folder.mkdir(parents=True, exist_ok=True)
    lightning.seed_everything(0)
    set_up = set_ups(folder)[folder.parent.name]
    saving = callbacks.ModelCheckpoint(**{"dirpath": folder, "save_last": True} | set_up.saving)
    options = {"max_epochs": 3, "logger": False, "enable_progress_bar": False} | set_up.trainer
    trainer = lightning.Trainer(
        default_root_dir=folder,
        callbacks=[saving, set_up.callback],
        enable_model_summary=False,
        **options,
    )

    def note(*words, kind="trace"):
        with (folder / f"{RANK}.{kind}").open("a") as file:
            print(*words, file=file)

    def say(text):
        if text.startswith(("warning", "preempted")):
            note(f"step {trainer.global_step}:", text, kind="said")
        if text.startswith("preempted: saved"):
            checkpoint = torch.load(text.split()[2], weights_only=True)
            assert checkpoint["global_step"] == trainer.global_step

    model = set_up.model(set_up, note, signal_step)
    with (
        mock.patch.object(backends, "say", say),
        mock.patch.object(WatchedTraining, "has_time_for", lambda _, need: need < set_up.seconds),
        mock.patch.object(RequeueGuard, "_warn", lambda _, text: say(f"warning: {text}")),
        contextlib.suppress(SystemExit),
    ):
        if set_up.model is BestInTheMiddle:
            fit_and_note_best(trainer, model)
        elif set_up.model is GetsUsr2:
            fit_until_requeue(trainer, model)
        else:
            given = len(trainer.callbacks)
            trainer.fit(model, datamodule=set_up.datamodule, ckpt_path="last")
            assert model.callbacks_in_fit == given + 1  # hpcai's
        note("weights", [parameter.tolist() for parameter in model.parameters()])
    signals.forget_recorded()
    return trainer.global_step


warnings.simplefilter("ignore")
logging.disable(logging.WARNING)
gc.freeze()
phase = os.environ["PHASE"]  # a restart has the same command line

if __name__ == "__main__":
    root, *names = sys.argv[1:]
    for row in (Path(root, name) for name in names):
        if phase == "preempt":
            last_step = fit(row / "0")
            chosen = set_ups(row)[row.name]
            for step in chosen.steps or range(1, last_step + 1):
                fit(row / str(step), step)
                if chosen.twice:
                    try:
                        fit(row / str(step), step + 1)
                    except UsageError as error:
                        (row / "refusal").write_text(str(error))
        else:
            os.environ["HPCAI_RESUME"] = "auto"
            for cell in sorted(row.glob("[0-9]*")):
                if "weights" not in (cell / f"{RANK}.trace").read_text():
                    fit(cell)
