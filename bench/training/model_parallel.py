"""A step of a wide mlp on tensor-parallel ranks, and the halo exchange of examples/torch_halos.py.

    mpirun -n 2 python -m bench.training.model_parallel

The rivals are hpcai's data parallelism, and PyTorch over Gloo. Ranks are bound to one core each.
"""

from __future__ import annotations

import itertools
import os
import statistics
from collections.abc import Callable
from functools import partial
from typing import Any

os.environ.setdefault("OMP_NUM_THREADS", "1")

import torch
import torch.distributed as dist
from torch.distributed.tensor import parallel

import hpcai.torch
from bench.harness.cores import bind_to_core
from bench.harness.machine import machine
from bench.harness.output import print_header, print_row
from bench.harness.processes import start_gloo
from bench.harness.stats import median_ratio
from bench.harness.timing import interleaved
from bench.harness.training import build_replica
from hpcai.bench.step import random_samples
from hpcai.comm.communicator import Communicator
from hpcai.train.options.parser import parse
from hpcai.train.step import train_step

BATCH = 32
HIDDEN = (4096, 4096, 4096)
LR = 0.01
ROUNDS = 15

Work = Callable[[], Any]


def hpcai_step(comm: Communicator, axis: str) -> Work:
    """Return a step of SGD with momentum, with all ranks on this axis."""
    x, y, dataset = random_samples(0, BATCH)
    flags = f"--hidden {','.join(map(str, HIDDEN))} --optimizer momentum --mesh {axis}={comm.size}"
    replica = build_replica(parse(flags.split()), dataset, comm)
    rows = replica.mesh.dp.chunk(BATCH)
    return partial(train_step, replica, x[rows], y[rows], BATCH, 0, LR)


def torch_step(comm: Communicator, fused: bool) -> Work:
    """Return the same step by `parallelize_module`."""
    x, y = map(torch.from_numpy, random_samples(0, BATCH)[:2])
    linears = itertools.starmap(torch.nn.Linear, itertools.pairwise((x.shape[1], *HIDDEN, 10)))
    model = torch.nn.Sequential(*[part for one in linears for part in (one, torch.nn.ReLU())][:-1])
    styles = (parallel.ColwiseParallel, parallel.RowwiseParallel)
    plan = {str(2 * i): styles[i % 2]() for i in range(len(HIDDEN) + 1)}
    parallel.parallelize_module(model, dist.init_device_mesh("cpu", (comm.size,)), plan)
    local = [p.to_local().detach() for p in model.parameters()]
    optimizer = torch.optim.SGD(local, LR, momentum=0.9, fused=fused)

    def step() -> None:
        model.zero_grad()
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(model(x), y).backward()
        for part, p in zip(local, model.parameters(), strict=True):
            part.grad = p.grad.to_local()
        optimizer.step()

    return step


def exchanges(comm: Communicator, ours: Any, elements: int) -> dict[str, Work]:
    """Return the example's call, and the two ways in which Gloo exchanges the same rows."""
    sizes = [elements * (abs(other - comm.rank) == 1) for other in range(comm.size)]
    sent, received = torch.zeros(2, sum(sizes))
    inputs, outputs = list(sent.split(sizes)), list(received.split(sizes))

    def messages() -> None:
        neighbors = [other for other, size in enumerate(sizes) if size]
        works = [dist.irecv(outputs[other], other) for other in neighbors]
        for work in works + [dist.isend(inputs[other], other) for other in neighbors]:
            work.wait()

    return {
        "hpcai": partial(dist.all_to_all, outputs, inputs, ours),
        "Gloo, all_to_all_single": partial(dist.all_to_all_single, received, sent, sizes, sizes),
        "Gloo, isend and irecv": messages,
    }


def compare(comm: Communicator, task: str, sides: dict[str, Work], calls: int) -> None:
    """Print each side's median time, and its ratio to the first side's."""
    times = interleaved(comm, sides, ROUNDS, calls)
    first = next(iter(times.values()))
    for name, seconds in times.items() if comm.rank == 0 else ():
        median_ms = 1e3 * statistics.median(seconds)
        print_row(task, name, f"{median_ms:.3g}", f"{median_ratio(seconds, first):.2f}")


def main() -> None:
    comm = hpcai.init()
    bind_to_core(comm)
    start_gloo(comm)
    if comm.rank == 0:
        print(f"{machine(comm)}\n")
        print_header("task", "by", "ms", "ratio")
    steps = {f"hpcai, {axis}": hpcai_step(comm, axis) for axis in ("tp", "dp")}
    steps |= {f"Gloo, tp, {fused=}": torch_step(comm, fused) for fused in (False, True)}
    compare(comm, "step", steps, 2)
    ours = dist.new_group(backend="hpcai")
    for elements in (2048, 65536):
        compare(comm, f"halo of {elements // 256} KiB", exchanges(comm, ours, elements), 50)


if __name__ == "__main__":
    main()
