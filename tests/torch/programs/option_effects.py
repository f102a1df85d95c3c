"""Trains a layer with DDP and with FSDP2. Rank 1 prints, as JSON, what the options have changed."""

import json
import sys

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

from hpcai.torch.sharded import reductions

WIDTH = 1024  # the weights have 4 MiB, the least for which buckets are shared


def layer():
    return torch.nn.Linear(WIDTH, WIDTH, bias=False)


def sample(rank):
    return torch.randn(WIDTH, generator=torch.Generator().manual_seed(rank))


def backward(model):
    for _ in range(3):  # DDP rebuilds its buckets after the first step
        model.zero_grad()
        model(sample(dist.get_rank())).sum().backward()


def relative_error(gradient):
    """Each row of the exact gradient is the mean of the ranks' samples."""
    mean = torch.stack([sample(rank) for rank in range(dist.get_world_size())]).mean(0)
    exact = mean.expand_as(gradient)
    return ((gradient - exact).norm() / exact.norm()).item()


def reductions_overlap(mesh):
    """Return whether the second block's gradient is in flight while the first block computes."""
    blocks = [fully_shard(layer(), mesh=mesh) for _ in range(2)]
    in_flight = []
    blocks[0].register_full_backward_hook(lambda *_: in_flight.append(bool(reductions._unfinished)))
    model = fully_shard(torch.nn.Sequential(*blocks), mesh=mesh)
    model(sample(0).requires_grad_()).sum().backward()
    return any(in_flight)


def symmetric_mib():
    """Return the size of the symmetric arrays, for each rank of the node."""
    comm = getattr(dist.group.WORLD, "comm", None)
    memory = comm and comm.dispatch.node_memory
    if not memory:
        return 0
    nbytes = sum(len(block.memory) for block in memory.blocks.values())
    return nbytes // memory.transport.size // 2**20


dist.init_process_group("gloo")
seen = {"threads": torch.get_num_threads(), "group": type(dist.group.WORLD).__name__}
seen["arguments"] = sys.argv[1:]

replicated = DistributedDataParallel(layer())
backward(replicated)
gradient = replicated.module.weight.grad
seen["DDP"] = relative_error(gradient)
seen["gradient is a view"] = gradient._is_view()
seen["symmetric MiB"] = symmetric_mib()

mesh = init_device_mesh("cpu", (dist.get_world_size(),))
sharded = fully_shard(layer(), mesh=mesh)
backward(sharded)
seen["FSDP2"] = relative_error(sharded.weight.grad.to_local())
seen["reductions overlap"] = reductions_overlap(mesh)

if dist.get_rank() == 1:
    print(json.dumps(seen))
dist.destroy_process_group()
