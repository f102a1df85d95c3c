"""Trains wrapped models, and saves their full state: CASE... with CASE = WRAPPER:FOLDER:LEAVE_AT."""

import contextlib
import signal
import sys
from unittest import mock

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_model_state_dict
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor, parallel

import hpcai
import hpcai.torch
from hpcai.run.tracked.reading import SavedState

dist.init_process_group("hpcai")
mesh = dist.init_device_mesh("cpu", (dist.get_world_size(),))
replicas = dist.init_device_mesh("cpu", (mesh.size(), 1), mesh_dim_names=("replicas", "shards"))
STYLES = {"0": parallel.ColwiseParallel(), "2": parallel.RowwiseParallel()}
WRAPPERS = {
    "bare": lambda model: model,
    "ddp": nn.parallel.DistributedDataParallel,
    "compiled": lambda model: torch.compile(WRAPPERS["ddp"](model), backend="eager"),
    "fsdp": lambda model: fully_shard(model, mesh=mesh),
    "hsdp": lambda model: fully_shard(model, mesh=replicas),
    "tp": lambda model: parallel.parallelize_module(model, mesh, STYLES),
}


def train(wrapper, folder, leave_at):
    torch.manual_seed(0)
    loader = torch.utils.data.DataLoader(torch.randn(48, 5), 12, shuffle=True)
    net = nn.Sequential(nn.Linear(5, 6), nn.Tanh(), nn.Linear(6, 1))
    net.register_buffer("seen", torch.zeros(()))
    model = WRAPPERS[wrapper](net)
    optimizer = torch.optim.Adam(model.parameters(), 0.05)
    # FSDP2's shards are saved as they are, and read as they are unless they have replicas.
    unused = {"fsdp": [(DTensor, "full_tensor"), (SavedState, "whole")]}
    unused["hsdp"] = unused["fsdp"][:1]
    with contextlib.ExitStack() as contexts:
        for owner, name in unused.get(wrapper, []):
            contexts.enter_context(mock.patch.object(owner, name, None))
        run = contexts.enter_context(hpcai.Run(folder, quiet=True))
        run.track(state={"model": model, "optimizer": optimizer})
        for x in run.batches(loader, epochs=3):
            if wrapper == "tp":
                x = run.comm.allgatherv(x)
            (model(x) - x[:, :1].sin()).square().mean().backward()
            net.seen += run.comm.rank * (run.step > 3)
            if run.step % 2:
                optimizer.step()
                optimizer.zero_grad()
            if str(run.step) == leave_at:
                signal.raise_signal(signal.SIGUSR1)
    state = get_model_state_dict(model, options=StateDictOptions(full_state_dict=True))
    del state["seen"]
    if run.comm.rank == 0:
        torch.save(state, f"{folder}.pt")


for case in sys.argv[1:]:
    with contextlib.suppress(hpcai.errors.Preempted):
        train(*case.split(":"))
dist.destroy_process_group()
