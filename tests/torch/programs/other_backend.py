"""DDP over Gloo under another name, which stands for NCCL. Arguments: a scene, and a run's folder."""

import logging
import sys
import time
from pathlib import Path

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
WARNED = Path(sys.argv[2]).with_name("warned")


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


class WarningMarker(logging.Handler):
    def emit(self, record):
        say(f"hpcai: warning: {record.getMessage()}")
        WARNED.touch()


def read_batch(step):
    """Rank 1 stays here until it has been warned of, however slow the machine is."""
    if step == 2 and rank == 1:
        while not WARNED.exists():
            time.sleep(0.05)
        WARNED.unlink()
    return torch.ones(2, 8)


def stall():
    logging.getLogger("hpcai").addHandler(WarningMarker(logging.WARNING))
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
