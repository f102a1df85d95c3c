"""hpcai's version of Horovod's DistributedOptimizer against DDP over Gloo and over hpcai.

    mpirun -n 2 python -m bench.torch_horovod

All sides train one MLP on the same samples in turn, with one thread a rank. Their losses are
compared first.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any

os.environ.setdefault("OMP_NUM_THREADS", "1")
os.environ.setdefault("GLOO_SOCKET_IFNAME", "lo")

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import hpcai.torch
import hpcai.torch.horovod as hvd
from bench.harness.cli import new_parser
from bench.harness.machine import machine
from bench.harness.output import print_on_root
from bench.torch_backend import BATCH, WIDTHS, network, step_of, steps


def main() -> None:
    """Compare, and print the table."""
    parser = new_parser("torch_horovod", __doc__)
    parser.add_argument("--blocks", type=int, default=15)
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    dist.init_process_group("hpcai")
    hvd.init()
    comm = hpcai.init()
    gloo = dist.new_group(backend="gloo")
    print_on_root(
        comm, f"{comm.size} ranks, one thread each, {arguments.blocks} blocks. {machine(comm)}\n"
    )
    sides = {
        "DDP, Gloo": step_of(DistributedDataParallel(network(), process_group=gloo)),
        "DDP, hpcai": step_of(DistributedDataParallel(network())),
        "DistributedOptimizer": step_of_horovod(hvd.Compression.none),
        "DistributedOptimizer, Compression.fp16": step_of_horovod(hvd.Compression.fp16),
        "no exchange": step_of(network()),
    }
    steps(comm, sides, arguments.blocks)
    dist.destroy_process_group()


def step_of_horovod(compression: Any) -> Callable[[], float]:
    """Return a step as `step_of` makes it, of a program for Horovod."""
    net = network()
    optimizer = hvd.DistributedOptimizer(
        torch.optim.SGD(net.parameters(), 0.01, 0.9),
        named_parameters=net.named_parameters(),
        compression=compression,
    )
    source = torch.Generator().manual_seed(hvd.rank())
    x = torch.randn(BATCH, WIDTHS[0], generator=source)
    y = torch.randint(0, WIDTHS[-1], (BATCH,), generator=source)

    def step() -> float:
        optimizer.zero_grad()
        loss = torch.nn.functional.cross_entropy(net(x), y)
        loss.backward()
        optimizer.step()
        return loss.item()

    return step


if __name__ == "__main__":
    main()
