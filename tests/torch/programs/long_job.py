"""Makes many calls and groups, and prints by how much a rank has grown: CALLS GROUPS."""

import gc
import os
import sys
import threading
from pathlib import Path

import torch
import torch.distributed as dist

import hpcai.torch

x = torch.zeros(2 * int(os.environ["WORLD_SIZE"]))
kept_groups = []


def exchange(group):
    rank, size = dist.get_rank(), dist.get_world_size()
    sending = dist.isend(x, (rank + 1) % size, group)
    dist.recv(torch.empty_like(x), (rank - 1) % size, group)
    sending.wait()


def with_callback(group):
    future = dist.all_reduce(x, group=group, async_op=True).get_future()
    future.then(lambda _: dist.broadcast(x, 0, group)).wait()


def fail(group):
    try:
        dist.all_reduce(torch.ones(1000 + dist.get_rank()), group=group, async_op=True).wait()
    except RuntimeError:
        return
    raise AssertionError("unequal tensors were summed")


def make_calls(count):
    """Rounds of a hundred calls."""
    for _ in range(count // 100):
        for _ in range(15):
            dist.all_reduce(x)
            dist.broadcast(x, 0)
            dist.all_to_all_single(torch.empty_like(x), x)
            dist.all_reduce(x, async_op=True).wait()
            exchange(None)
        for _ in range(4):
            with_callback(None)
        dist.monitored_barrier()
        fail(None)


def make_groups(count):
    for _ in range(count):
        group = dist.new_group()
        with_callback(group)
        exchange(group)
        dist.monitored_barrier(group)
        dist.destroy_process_group(group)
        kept_groups[:] = [group, *kept_groups[:20]]


def held():
    """Return the MB of memory, the open files, the mappings, the threads and the store's keys."""
    dist.barrier()
    keys = dist.group.WORLD.get_group_store().num_keys()
    dist.barrier()
    pages = int(Path("/proc/self/statm").read_text().split()[1])
    return (
        pages * os.sysconf("SC_PAGE_SIZE") / 1e6,
        len(os.listdir("/proc/self/fd")),
        Path("/proc/self/maps").read_text().count(" rw-s "),
        threading.active_count(),
        keys,
    )


dist.init_process_group("hpcai")
make_calls(200)
make_groups(2)
gc.disable()  # as programs do that time their steps
before = held()
make_calls(int(sys.argv[1]))
make_groups(int(sys.argv[2]))
growth = [round(now - then, 1) for now, then in zip(held(), before, strict=True)]
largest = [max(column) for column in zip(*hpcai.init().allgather_object(growth), strict=True)]
if dist.get_rank() == 0:
    print(*largest)
