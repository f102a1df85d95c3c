"""Trains with stock objects, and saves the result: CASE... with CASE = FUNCTION:FOLDER:LEAVE_AT."""

import contextlib
import copy
import signal
import sys

import accelerate
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.utils.data import DataLoader

import hpcai
import hpcai.torch

dist.init_process_group("hpcai")
mesh = dist.init_device_mesh("cpu", (dist.get_world_size(),))


def network():
    return nn.Sequential(nn.Linear(5, 6), nn.Tanh(), nn.Linear(6, 1))


def learn(run, model, optimizer):
    for x in run.batches(DataLoader(torch.randn(24, 5, generator=torch.manual_seed(0)), 12)):
        optimizer.zero_grad()
        (model(x) - x[:, :1].sin()).square().mean().backward()
        optimizer.step()
        after_step(run)


class OwnShard(ZeroRedundancyOptimizer):
    def state_dict(self):
        self.optim.param_groups[0]["lr"] = self.param_groups[0]["lr"]
        return self.optim.state_dict()

    def load_state_dict(self, state):
        self.optim.load_state_dict(state)
        self.param_groups[0]["lr"] = self.optim.param_groups[0]["lr"]


class Extended(ZeroRedundancyOptimizer):
    def state_dict(self):
        return super().state_dict() | {"note": "own"}

    def load_state_dict(self, state):
        assert state.pop("note") == "own"
        super().load_state_dict(state)


def shard(run):
    return zero(run, OwnShard, hpcai.per_rank)


def extended(run):
    return zero(run, Extended)


def zero(run, cls=ZeroRedundancyOptimizer, declare=lambda optimizer: optimizer):
    model = nn.parallel.DistributedDataParallel(network())
    optimizer = cls(model.parameters(), torch.optim.Adam, lr=0.05)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)
    run.track(model=model, optimizer=declare(optimizer), scheduler=scheduler)
    for _ in run.epochs(3):
        learn(run, model, optimizer)
        scheduler.step()
    assert len(optimizer.optim.state) < 4 or run.comm.size == 1
    return model.module.state_dict()


def best(run):
    model = fully_shard(network(), mesh=mesh)
    optimizer = torch.optim.Adam(model.parameters(), 0.05)
    before = run.track(before={})
    after = run.track(model=model, optimizer=optimizer, after={"model": None})[-1]
    for epoch in run.epochs(3):
        learn(run, model, optimizer)
        if epoch == 0:
            before["model"] = copy.deepcopy(model.state_dict())
            after["model"] = copy.deepcopy(model.state_dict())
    for kept in (before, after):
        model.load_state_dict(kept["model"])
    return {name: x.full_tensor() for name, x in model.state_dict().items()}


def prepared(run):
    accelerator = accelerate.Accelerator(cpu=True, gradient_accumulation_steps=2)
    loader = accelerator.prepare(DataLoader(range(20), 2, shuffle=True))
    seen = run.track(seen=[])
    for _ in run.epochs(3):
        for x in run.batches(loader):
            with accelerator.accumulate():
                seen.append([*run.comm.allgatherv(x).tolist(), accelerator.sync_gradients])
            after_step(run)
        assert accelerator.gradient_state.active_dataloader is not loader
    epochs = torch.tensor(seen).reshape(3, 5, 5)
    assert epochs[:, :, -1].tolist() == [[0, 1, 0, 1, 1]] * 3
    assert epochs[:, :, :-1].flatten(1).sort().values.tolist() == [[*range(20)]] * 3
    assert not epochs[0].equal(epochs[1])
    return epochs


def after_step(run):
    if str(run.step) == leave_at:
        signal.raise_signal(signal.SIGUSR1)


for case in sys.argv[1:]:
    function, folder, leave_at = case.split(":")
    torch.manual_seed(0)
    with (
        contextlib.suppress(hpcai.errors.Preempted),
        hpcai.Run(f"{function}-{folder}", quiet=True, resume="auto") as run,
    ):
        result = globals()[function](run)
        if run.comm.rank == 0:
            torch.save(result, f"{function}-{folder}.pt")
dist.destroy_process_group()
