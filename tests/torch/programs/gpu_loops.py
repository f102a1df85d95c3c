"""Plain loops on "cuda" over "nccl". Arguments: a folder, and words that choose what is run.

Each rank writes what it has found to RANK.json. With "control", hpcai is not imported.
"""

import contextlib
import hashlib
import json
import os
import signal
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader

from tests.support import torch_cuda
from tests.support.collectives import in_place

FOLDER = Path(sys.argv[1])
WORDS = sys.argv[2:]
if "control" not in WORDS:
    import hpcai.torch
    from hpcai.errors import Preempted

WAITS = {
    "ddp": "ProcessGroupNCCL.queue",
    "hook": "SharedStream.join",
    "fsdp": "foreach_all_gather_copy_out",
}
"""For each kind of model, a function whose waits it needs."""

gpu = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
if "set_device" in WORDS:
    torch.cuda.set_device(gpu)
dist.init_process_group("nccl", device_id=gpu if "device_id" in WORDS else None)
samples = torch.randn(16, 64, generator=torch.Generator().manual_seed(gpu.index))


def build(kind):
    """Return the state to track, and the loader."""
    torch.manual_seed(0)
    layers = torch.nn.Linear(64, 64), torch.nn.Dropout(0.2), torch.nn.Linear(64, 64)
    model = torch.nn.Sequential(*layers).to(gpu)
    torch.manual_seed(1 + dist.get_rank())
    if kind == "fsdp":
        # FSDP2 takes the current GPU, whichever the parameters are on.
        with torch.cuda.device(gpu):
            fully_shard(model[0])
            fully_shard(model)
    else:
        model = DistributedDataParallel(model, bucket_cap_mb=0.01)
    state = {"model": model, "optimizer": torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)}
    if kind == "hook":
        state["hook"] = hpcai.torch.hook(model, "fp8")
    return state, DataLoader(samples, 4)


def step(x, model, optimizer, hook=None):
    optimizer.zero_grad()
    with torch.cuda.device(gpu) if hasattr(model, "unshard") else contextlib.nullcontext():
        loss = model(x.to(gpu)).square().mean()
        loss.backward()
    optimizer.step()
    return loss


def digest(model):
    parts = [p.to_local() if hasattr(p, "to_local") else p for p in model.parameters()]
    values = torch.cat([part.detach().cpu().flatten() for part in parts])
    return hashlib.sha256(values.numpy()).hexdigest() if values.isfinite().all() else "not finite"


def plain(kind):
    state, loader = build(kind)
    for x in loader:
        step(x, **state)
    return digest(state["model"])


def in_run(kind, name, signaled_step=None):
    """Return the steps that were made, and the digest or the exit code."""
    state, loader = build(kind)
    steps = []
    try:
        with hpcai.Run(FOLDER / kind / name, resume="auto", quiet=True) as run:
            run.track(**state)
            for x in run.batches(loader, epochs=1, data="own"):
                steps.append(run.step)
                loss = step(x, **state)
                if run.step == 0:  # later the host runs ahead, also into the checkpoint
                    run.log(loss=loss)
                if run.step == signaled_step and dist.get_rank() == 1:
                    signal.raise_signal(signal.SIGUSR1)
    except Preempted as error:
        return steps, error.exit_code
    return steps, digest(state["model"])


def planted(kind):
    """Return the digest of a loop whose last step lacks a wait."""
    state, loader = build(kind)
    *earlier, last = loader
    for x in earlier:
        step(x, **state)
    with torch_cuda.missing_wait(WAITS[kind]) as dropped:
        step(last, **state)
    assert dropped, kind
    return digest(state["model"])


SCENES = {
    "plain": plain,
    "whole": lambda kind: in_run(kind, "whole"),
    "preempted": lambda kind: in_run(kind, "parts", signaled_step=1),
    "resumed": lambda kind: in_run(kind, "parts"),
    "planted": planted,
}


def check_own_calls():
    """Give the tensors to hpcai itself, as a loop does with its metrics."""
    comm = hpcai.init()
    x = torch.ones(4, device=gpu)
    comm.allreduce(x)
    comm.iallreduce(x).wait()
    hpcai.GradientReducer(comm).mean([x])
    assert in_place(comm.allreduce, x.bfloat16()).tolist() == [8] * 4
    assert comm.iallreduce(torch.ones(2)).wait().tolist() == [2, 2]


if "own_calls" in WORDS:
    check_own_calls()
found = {}
for kind in filter(WAITS.get, WORDS):
    with torch_cuda.held_back():
        found[kind] = {scene: SCENES[scene](kind) for scene in filter(SCENES.get, WORDS)}
    others = set(torch_cuda.touched()) - {gpu.index}
    found[kind]["other GPUs"] = {other: torch_cuda.first_touch(other) for other in others}
(FOLDER / f"{dist.get_rank()}.json").write_text(json.dumps(found))
dist.destroy_process_group()
