"""A program for torchrun and Gloo that knows nothing of hpcai. Rank 0 prints what it saw, as JSON."""

import argparse
import json
import os
import threading

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel


class Samples(torch.utils.data.Dataset):
    """Defined in the main module, where spawned workers must find it."""

    def __len__(self):
        return 48

    def __getitem__(self, index):
        x = torch.randn(48, generator=torch.Generator().manual_seed(index))
        return x, x[:4].argmax()


def network():
    torch.manual_seed(0)
    return torch.nn.Sequential(torch.nn.Linear(48, 48), torch.nn.Tanh(), torch.nn.Linear(48, 4))


def groups():
    """For each way to ask: the name that the program hears, and the classes of the default group
    and of a new group.
    """
    seen = {}
    for backend in (None, "mpi", "cpu:gloo,cuda:nccl", "gloo"):
        dist.init_process_group(backend)
        x = torch.ones(1)
        group = dist.new_group()
        dist.all_reduce(x, group=group)
        assert x.item() == int(os.environ["WORLD_SIZE"])
        assert dist.get_backend() == dist.get_backend(group)
        seen[str(backend)] = [
            dist.get_backend(),
            type(dist.group.WORLD).__name__,
            type(group).__name__,
        ]
        if backend != "gloo":
            dist.destroy_process_group()
    return seen


def train(workers):
    model = DistributedDataParallel(network())
    optimizer = torch.optim.SGD(model.parameters(), 0.3)
    losses = []
    for context in workers:
        sampler = torch.utils.data.DistributedSampler(Samples())
        for x, y in torch.utils.data.DataLoader(
            Samples(), 4, sampler=sampler, num_workers=1, multiprocessing_context=context
        ):
            loss = torch.nn.functional.cross_entropy(model(x), y)
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            losses.append(loss.item())
    with model.join():  # uneven numbers of batches
        for _ in range(1 + dist.get_rank()):
            model(x).sum().backward()
    return model, losses


def checkpoint(model, folder):
    """Load the sharded checkpoint of an earlier run, or else write one.

    Returns the sum of its first weights.
    """
    sharded = fully_shard(network(), mesh=init_device_mesh("cpu", (dist.get_world_size(),)))
    state = sharded.state_dict()
    exists = os.path.exists(folder)
    dist.barrier(device_ids=[int(os.environ["LOCAL_RANK"])])
    if exists:
        dcp.load(state, checkpoint_id=folder)
    else:
        state["0.weight"].mul_(3)
        dcp.save(state, checkpoint_id=folder)
    torch.save(model.state_dict(), f"{folder}/{dist.get_rank()}.pt")
    return state["0.weight"].full_tensor().sum().item()


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("folder")
    parser.add_argument("--workers", nargs="+")
    arguments = parser.parse_args()
    seen = {"groups": groups(), "threads": [torch.get_num_threads(), os.environ["OMP_NUM_THREADS"]]}
    logger = threading.Thread(target=lambda: dist.get_rank() or int("a logger's thread fails"))
    logger.start()
    logger.join()
    model, seen["losses"] = train(arguments.workers)
    seen["views"], seen["weights"] = (
        model.gradient_as_bucket_view,
        checkpoint(model, arguments.folder),
    )
    seen["variables"] = [None] * dist.get_world_size()
    names = (
        "RANK",
        "WORLD_SIZE",
        "LOCAL_RANK",
        "LOCAL_WORLD_SIZE",
        "GROUP_RANK",
        "MASTER_ADDR",
        "MASTER_PORT",
    )
    dist.all_gather_object(seen["variables"], [os.environ[name] for name in names])
    dist.monitored_barrier()
    if dist.get_rank() == 0:
        print(json.dumps(seen))
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
