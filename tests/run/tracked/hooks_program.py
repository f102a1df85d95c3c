"""Resumes with the untracked residuals of a DDP hook, of a user's reducers and of Horovod."""

import sys

import torch

import hpcai.torch
from hpcai.reduce import codec_table
from hpcai.torch import horovod


def train(folder, kind, total):
    torch.manual_seed(0)
    model = torch.nn.Linear(64, 32)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    if kind == "horovod":
        optimizer = horovod.DistributedOptimizer(optimizer, compression="topk:0.1")
    else:
        model = torch.nn.parallel.DistributedDataParallel(model)
        codecs = {"function": lambda name, shape: codec_table.by_name("topk:0.1", 2)}
        hpcai.torch.hook(model, codecs.get(kind, kind))
    with hpcai.Run(folder, resume="auto", quiet=True) as run:
        run.track(model=model, optimizer=optimizer)
        for _ in run.steps(total):
            seed = torch.Generator().manual_seed(2 * run.step + run.comm.rank)
            optimizer.zero_grad()
            model(torch.randn(4, 64, generator=seed)).square().mean().backward()
            optimizer.step()
    return next(model.parameters())


torch.distributed.init_process_group("hpcai")
horovod.init()
for kind in ("topk:0.1", "int8sr", "powersgd:2", "function", "horovod"):
    folder = f"{sys.argv[1]}/{kind.replace(':', '')}"
    expected = train(f"{folder}-whole", kind, 5)
    resumed = [train(folder, kind, total) for total in (2, 3, 5)][-1]
    assert torch.equal(resumed, expected), kind
