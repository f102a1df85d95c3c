"""Each way in which PyTorch leaves calls on the background thread, followed by each of hpcai's."""

import itertools
import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
import torch
import torch.distributed as dist
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook

import hpcai
import hpcai.torch
import hpcai.torch.horovod as hvd

dist.init_process_group("hpcai")
hvd.init()
comm = hpcai.init()
subgroup = dist.new_group([0, 1])
assert subgroup.queue.overlaps
assert os.environ["RANK"] == str(comm.rank)


def ddp(register=lambda model: None):
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
    register(model)
    return model


def hook_with_own_calls(state, bucket):
    def divide(future):
        return future.value()[0] / comm.allreduce(1)

    comm.barrier()
    return dist.all_reduce(bucket.buffer(), async_op=True).get_future().then(divide)


models = {
    "plain": ddp(),
    "hpcai": ddp(hpcai.torch.hook),
    "fp16": ddp(lambda model: model.register_comm_hook(None, fp16_compress_hook)),
    "own": ddp(lambda model: model.register_comm_hook(None, hook_with_own_calls)),
}
if torch.__version__ >= "2.13":
    from torch.distributed.fsdp import fully_shard

    models["sharded"] = fully_shard(torch.nn.Linear(4, 2))


def backward(model):
    model.zero_grad()
    model(torch.full((1, 4), 2.0 + 2 * comm.rank)).sum().backward()
    gradient = next(model.parameters()).grad
    return gradient.to_local() if hasattr(gradient, "to_local") else gradient


def asynchronous(finish, group=None):
    x = torch.full((4,), 1.0 + comm.rank)
    time.sleep(0.02 * comm.rank)  # rank 0 goes on while its call is in flight
    finish(dist.all_reduce(x, group=group, async_op=True))
    return x


def on_thread(call):
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(call).result()


def in_background():
    x = np.ones(1)
    background = hpcai.Background()
    background.start(comm.allreduce, x)
    background.wait()
    return x[0]


GIVE_THREES = [
    *(lambda model=model: backward(model) for model in models.values()),
    lambda: asynchronous(lambda work: work.wait()),
    lambda: asynchronous(lambda work: work.get_future().wait()),
    lambda: asynchronous(lambda work: time.sleep(0.005)),
    lambda: asynchronous(lambda work: None, subgroup),
    lambda: on_thread(lambda: asynchronous(lambda work: work.wait())),
]
GIVE_TWO = [
    lambda: comm.allreduce(1),
    lambda: comm.allreduce(np.ones(1), out="new")[0],
    lambda: comm.iallreduce(np.ones(1)).wait()[0],
    lambda: comm.on_root(lambda: 2),
    lambda: comm.on_all(lambda: 2, slow=True),
    lambda: comm.group([0, 1]).size,
    lambda: hvd.allreduce(torch.ones(1), op=hvd.Sum).item(),
    lambda: on_thread(lambda: comm.allreduce(1)),
    in_background,
]
for of_torch, of_hpcai in itertools.product(GIVE_THREES, GIVE_TWO):
    threes = of_torch()
    assert of_hpcai() == 2
    assert (threes == 3).all()
    dist.barrier()

steps = []
for total in (2, 4):
    with hpcai.Run(sys.argv[1]) as run:
        run.track(model=models["plain"])
        for step in run.steps(total):
            steps.append(step)
            for model in reversed(models.values()):
                backward(model)
assert steps == [0, 1, 2, 3]

dist.all_reduce(torch.ones(1 + comm.rank), async_op=True)
with pytest.raises(hpcai.errors.RankMismatch):
    comm.barrier()

backward(models["plain"])
request = comm.iallreduce(np.ones(1))
with pytest.raises(hpcai.errors.UsageError, match="while a Background runs"):
    comm.barrier()
request.wait()

backward(models["plain"])
print("fine")
