"""Own loops in a Run. Each set-up returns its loader, and what it does before an epoch."""

import accelerate
import lightning
import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler

import hpcai
from tests.support.programs.cell import BATCH, EPOCHS, RANKS, SAMPLES


def train(set_up, cell, data="own"):
    torch.manual_seed(0)
    loader, begin_epoch = set_up()
    with hpcai.Run(cell.checkpoints, quiet=True) as run:
        run.track(state=[])
        for epoch in run.epochs(EPOCHS):
            begin_epoch(epoch)
            for batch in run.batches(loader, data=data):
                cell.note(f"epoch {epoch}", *batch.tolist())
                cell.preempt_at(run.step + 1)


def nothing(epoch):
    pass


def own_samples():
    return range(dist.get_rank(), SAMPLES, RANKS)


class OnDevice:
    """Moves each batch to a device."""

    def __init__(self, loader):
        self.loader = loader

    def __len__(self):
        return len(self.loader)

    def __iter__(self):
        return (batch.to("cpu") for batch in self.loader)


class Passes:
    """Passes over a loader once for each of `numbers`, which it tells the sampler."""

    def __init__(self, loader):
        self.loader = loader
        self.numbers = [0, 1]

    def __len__(self):
        return len(self.numbers) * len(self.loader)

    def __iter__(self):
        for number in self.numbers:
            self.loader.sampler.set_epoch(number)
            yield from self.loader


class Curriculum:
    """A data set whose samples show the epoch that it was told."""

    epoch = 0

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __len__(self):
        return len(own_samples())

    def __getitem__(self, index):
        return 100 * self.epoch + own_samples()[index]


def plain():
    return DataLoader(range(SAMPLES), RANKS * BATCH, shuffle=True), nothing


def distributed(wrap=OnDevice, first_epoch=0):
    sampler = DistributedSampler(range(SAMPLES))
    loader = DataLoader(range(SAMPLES), BATCH, sampler=sampler)
    return wrap(loader) if wrap else loader, lambda epoch: sampler.set_epoch(first_epoch + epoch)


def curriculum():
    samples = Curriculum()
    return OnDevice(DataLoader(samples, BATCH)), lambda epoch: samples.set_epoch(30 + epoch)


def seeded():
    generator = torch.Generator()
    loader = DataLoader(own_samples(), BATCH, shuffle=True, generator=generator)
    return OnDevice(loader), generator.manual_seed


def globally_seeded():
    return OnDevice(DataLoader(own_samples(), BATCH, shuffle=True)), torch.manual_seed


def shuffled():
    return OnDevice(DataLoader(own_samples(), BATCH, shuffle=True)), nothing


def two_passes():
    samples = range(SAMPLES // 2)
    passes = Passes(DataLoader(samples, BATCH, sampler=DistributedSampler(samples)))

    def begin_epoch(epoch):
        passes.numbers = [2 * epoch, 2 * epoch + 1]

    return passes, begin_epoch


def prepared():
    loader = DataLoader(range(SAMPLES), BATCH, shuffle=True)
    return accelerate.Accelerator(cpu=True).prepare(loader), nothing


def prepared_on_device():
    settings = accelerate.DataLoaderConfiguration(use_seedable_sampler=True, data_seed=0)
    accelerator = accelerate.Accelerator(cpu=True, dataloader_config=settings)
    loader = accelerator.prepare(DataLoader(range(SAMPLES), BATCH, shuffle=True))
    return OnDevice(loader), lambda epoch: loader.set_epoch(10 + epoch)


def of_fabric():
    fabric = lightning.Fabric(accelerator="cpu", strategy="ddp", devices=RANKS)
    fabric.launch()
    return fabric.setup_dataloaders(DataLoader(range(SAMPLES), BATCH, shuffle=True)), nothing
