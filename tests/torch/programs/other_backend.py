"""DDP over Gloo under another name, which stands for NCCL. Arguments: a scene, and a run's folder."""

import sys
import time

import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

import hpcai
from hpcai.comm import timeouts

dist.Backend.register_backend(
    "vendor", lambda *given: dist.ProcessGroupGloo(*given), devices=["cpu"]
)
dist.init_process_group("vendor")
rank = dist.get_rank()


def say(text):
    if rank == 0:
        print(text, file=sys.stderr)


def compress():
    torch.optim.SGD(torch.nn.Linear(1, 1).parameters(), 0.1).step()
    say("step without a model")
    for dtype in (torch.float32, torch.float64):
        model = DistributedDataParallel(torch.nn.Linear(10_000, 1, dtype=dtype))
        x = torch.linspace(1, 2, 10_000, dtype=dtype)[None]
        model(x * (1 + 2 * rank)).sum().backward()
        gradient = model.module.weight.grad
        assert torch.allclose(gradient, 2 * x, rtol=0.1)
        say(f"{dtype}: {'exact' if torch.allclose(gradient, 2 * x) else 'rounded'}")
    fully_shard(torch.nn.Linear(8, 8))
    say("sharded")


def read_batch(step):
    if step == 2 and rank == 1:
        time.sleep(9)
    return torch.ones(2, 8)


def stall():
    model = DistributedDataParallel(torch.nn.Linear(8, 1))
    timeouts.policy.limit_s = 5  # without the limits of waits that `set_timeout` would give
    with hpcai.Run(sys.argv[2]) as run:
        for step in run.steps(4):
            model(read_batch(step)).sum().backward()
    model = DistributedDataParallel(torch.nn.Linear(8, 1), process_group=dist.new_group())
    for step in range(4):
        model(read_batch(step)).sum().backward()


{"compress": compress, "stall": stall}[sys.argv[1]]()
dist.destroy_process_group()
