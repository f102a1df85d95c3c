"""Three epochs of three steps over a wrapper of four DataLoaders.

With a release on PYTHONPATH, `python stored_wrapper_program.py FOLDER` writes the checkpoint of
stored/, in the second epoch.
"""

import contextlib
import signal
import sys

import torch
from torch.utils.data import DataLoader, DistributedSampler

import hpcai
from hpcai.comm import threads

SAMPLES = range(12)


class Scheduled:
    epoch = 0

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __len__(self):
        return len(SAMPLES)

    def __getitem__(self, index):
        return self.epoch


class Together:
    def __init__(self, **loaders):
        self.loaders = loaders
        self.count = 0

    def __iter__(self):
        self.loaders["counted"].sampler.set_epoch(self.count)
        self.count += 1
        return zip(*self.loaders.values(), strict=True)


def train(folder, leave_after=None):
    """Return the items of each loader so far."""
    torch.manual_seed(0)
    schedule = Scheduled()
    sampler = DistributedSampler(SAMPLES, 1, 0)
    generator = torch.Generator()
    loader = Together(
        schedule=DataLoader(schedule, 4),
        told=DataLoader(SAMPLES, 4, sampler=sampler),
        seeded=DataLoader(SAMPLES, 4, shuffle=True, generator=generator),
        counted=DataLoader(SAMPLES, 4, sampler=DistributedSampler(SAMPLES, 1, 0)),
    )
    new_run = hpcai.Run(folder, comm=threads.alone(), quiet=True)
    with contextlib.suppress(hpcai.Preempted), new_run as run:
        seen = run.track(seen={name: [] for name in loader.loaders})
        for epoch in run.epochs(3):
            schedule.set_epoch(30 + epoch)
            sampler.set_epoch(1 + epoch)
            generator.manual_seed(epoch)
            for batches in run.batches(loader, data="own"):
                for name, batch in zip(loader.loaders, batches, strict=True):
                    seen[name] += batch.tolist()
                if run.step + 1 == leave_after:
                    signal.raise_signal(signal.SIGUSR1)
    return seen


if __name__ == "__main__":
    train(sys.argv[1], leave_after=4)
