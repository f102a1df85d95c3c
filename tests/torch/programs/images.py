"""A program for Horovod in the form of its ImageNet example, but for the import: several batches a
step, a learning rate that warms up, metrics that are reduced between passes, checkpoints of rank 0
from which all ranks go on.
"""

import math
import os

import torch
from torch.nn import functional as F

import hpcai.torch.horovod as hvd

BATCH = 8
STEPS = 6


class Metric:
    def __init__(self, name):
        self.name = name
        self.sum = torch.tensor(0.0)
        self.n = 0

    def update(self, value):
        self.sum += hvd.allreduce(value.detach().cpu(), name=self.name)
        self.n += 1

    @property
    def avg(self):
        return self.sum / self.n


def network():
    return torch.nn.Sequential(
        torch.nn.Conv2d(3, 8, 3, padding=1, bias=False),
        torch.nn.BatchNorm2d(8),
        torch.nn.ReLU(),
        torch.nn.AdaptiveAvgPool2d(2),
        torch.nn.Flatten(),
        torch.nn.Linear(32, 4),
    )


def adjust_learning_rate(optimizer, epoch, step, base):
    progress = min(1.0, (epoch + (step + 1) / STEPS) / 2)
    for group in optimizer.param_groups:
        group["lr"] = base * (progress * (hvd.size() - 1) + 1)


def main(folder, epochs, batches_per_allreduce=2):
    """Train up to this epoch, from the last checkpoint in the folder; returns the state, and the
    loss of each epoch.
    """
    hvd.init()
    torch.manual_seed(42)
    torch.set_num_threads(1)
    model = network()
    saved = [
        epoch
        for epoch in range(epochs, 0, -1)
        if os.path.exists(f"{folder}/checkpoint-{epoch}.pth")
    ] or [0]
    begin = hvd.broadcast(torch.tensor(saved[0]), root_rank=0, name="resume_from_epoch").item()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9, weight_decay=5e-5)
    optimizer = hvd.DistributedOptimizer(
        optimizer,
        named_parameters=model.named_parameters(),
        backward_passes_per_step=batches_per_allreduce,
    )
    if begin and hvd.rank() == 0:
        checkpoint = torch.load(f"{folder}/checkpoint-{begin}.pth")
        model.load_state_dict(checkpoint["model"])
        optimizer.load_state_dict(checkpoint["optimizer"])
    hvd.broadcast_parameters(model.state_dict(), root_rank=0)
    hvd.broadcast_optimizer_state(optimizer, root_rank=0)

    losses = []
    for epoch in range(begin, epochs):
        source = torch.Generator().manual_seed(1000 * epoch + hvd.rank())
        train_loss = Metric("train_loss")
        for step in range(STEPS):
            adjust_learning_rate(optimizer, epoch, step, 0.05)
            target = torch.randint(4, (BATCH * batches_per_allreduce,), generator=source)
            data = (
                torch.rand(len(target), 3, 8, 8, generator=source)
                + torch.eye(4)[target, :3, None, None]
            )
            optimizer.zero_grad()
            for i in range(0, len(data), BATCH):
                loss = F.cross_entropy(model(data[i : i + BATCH]), target[i : i + BATCH])
                train_loss.update(loss)
                loss = loss / math.ceil(len(data) / BATCH)
                loss.backward()
            optimizer.step()
        losses.append(train_loss.avg.item())
        if hvd.rank() == 0:
            torch.save(
                {"model": model.state_dict(), "optimizer": optimizer.state_dict()},
                f"{folder}/checkpoint-{epoch + 1}.pth",
            )
    return model, losses
