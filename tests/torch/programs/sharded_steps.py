"""Seeded random FSDP2 programs on 4 ranks, each with and without overlap. Arguments: the seeds.

Rank 0 prints JSON: the programs that differ, and whether each planted fault and other scene shows.
"""

import contextlib
import json
import random
import sys
import time
from types import SimpleNamespace
from unittest import mock

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard, register_fsdp_forward_method
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.utils.checkpoint import checkpoint

import hpcai.torch
from hpcai.errors import UsageError
from hpcai.torch.backend.background import CallQueue
from hpcai.torch.sharded import gathers, overlap, reductions

BLOCKS = 4
WIDTH = 24
STEPS = 5

CHOICES = {
    "mesh": ["flat", "flat", "replicas", "replicas on a node", "tensor parallel"],
    "dtypes": [
        (None, None),
        (torch.bfloat16, None),
        (torch.bfloat16, torch.float32),
        (None, torch.float16),
    ],
    "accumulation": ["", "reduced", "no sync", "no all-reduce"],
    "recomputation": ["", "plain", "reentrant"],
    "order": ["forward", "backward", "unused", "random", "twice"],
    "reshard": [True, True, False, 2],
    "compress": ["", "", "int8"],
    "reader": ["", "", "tensor hook", "parameter hook", "kept gradient"],
    "clips": [False, True],
    "keeps_gradients": [False, True],
    "evaluates": [False, True],
    "changes_weights_from": [None, None, 0],
    "freezes": [False, False, True],
}
PLAIN = {name: values[0] for name, values in CHOICES.items()}

dist.init_process_group("gloo")
rank = dist.get_rank()
GRID = init_device_mesh("cpu", (2, 2), mesh_dim_names=("outer", "inner"))
MESHES = {
    "flat": init_device_mesh("cpu", (4,)),
    "replicas": GRID,
    "replicas on a node": dist.DeviceMesh("cpu", [[0, 2], [1, 3]], mesh_dim_names=("a", "b")),
    "tensor parallel": GRID["outer"],
}


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.up = nn.Linear(WIDTH, 2 * WIDTH)
        self.down = nn.Linear(2 * WIDTH, WIDTH)

    def forward(self, x):
        return x + self.down(self.up(x).tanh())


class Network(nn.Module):
    def __init__(self, options, seen):
        super().__init__()
        self.blocks = nn.ModuleList(Block() for _ in range(BLOCKS))
        self.stem = nn.Linear(5, WIDTH)
        self.options = options
        self.seen = seen

    def forward(self, x, order, changes_weights=False):
        x = self.stem(x)
        for number in order:
            block = self.blocks[number]
            if changes_weights and number == 2 and hasattr(block.up.weight, "to_local"):
                block.up.weight.data.mul_(0.9)
                if self.options.changes_weights_from:
                    block.unshard()
            if self.options.reader == "tensor hook" and x.requires_grad:
                x.register_hook(lambda _, block=block: self.read(block.down.weight))
            kept = block.down.weight.grad
            if self.options.reader == "kept gradient" and x.requires_grad and kept is not None:
                x.register_hook(lambda _, kept=kept: self.read(SimpleNamespace(grad=kept)))
            if self.options.recomputation and x.requires_grad:
                x = checkpoint(block, x, use_reentrant=self.options.recomputation == "reentrant")
            else:
                x = block(x)
        return x.float().square().mean()

    def read(self, parameter):
        if hasattr(parameter.grad, "to_local"):
            self.seen.append((2 * parameter.grad).to_local())


def build(options, seen):
    torch.manual_seed(0)
    model = Network(options, seen)
    model.blocks[1].up.requires_grad_(not options.freezes)
    mesh = MESHES[options.mesh]
    reshard = options.reshard if options.mesh == "flat" else bool(options.reshard)
    policy = MixedPrecisionPolicy(*options.dtypes)
    for block in model.blocks:
        if options.mesh == "tensor parallel":
            plan = {"up": ColwiseParallel(), "down": RowwiseParallel()}
            parallelize_module(block, GRID["inner"], plan)
        fully_shard(block, mesh=mesh, mp_policy=policy, reshard_after_forward=reshard)
    fully_shard(model, mesh=mesh, mp_policy=policy)
    if options.compress:
        hpcai.torch.hook(model, options.compress, smallest=0)
    if options.reader == "parameter hook":
        model.blocks[2].down.weight.register_post_accumulate_grad_hook(model.read)
    return model


def order_of(options, step):
    return {
        "forward": [0, 1, 2, 3],
        "backward": [3, 2, 1, 0],
        "unused": [0, 1, 3] if step == 3 else [0, 1, 2, 3],
        "random": random.Random(step // 3).sample(range(BLOCKS), 3),
        "twice": [0, 1, 2, 1, 3, 3],
    }[options.order]


def train(options):
    """Return the bytes of all losses, gradients and weights."""
    seen = []
    model = build(options, seen)
    parameters = list(model.parameters())
    of_blocks = list(model.blocks.parameters())
    optimizer = torch.optim.SGD(parameters, 0.05)
    torch.manual_seed(rank // 2 if options.mesh == "tensor parallel" else rank)
    for step in range(STEPS):
        changes = options.changes_weights_from is not None and step >= options.changes_weights_from
        for is_last in [False, True] if options.accumulation else [True]:
            model.set_requires_gradient_sync(is_last or options.accumulation != "no sync")
            model.set_requires_all_reduce(is_last or options.accumulation != "no all-reduce")
            loss = model(torch.randn(3, 5), order_of(options, step), changes)
            loss.backward()
            seen.append(loss.detach())
        seen += [x.grad.to_local().clone() for x in parameters if x.grad is not None]
        if options.clips:
            nn.utils.clip_grad_norm_(of_blocks, 0.1)
        if options.evaluates:  # before the update, which makes a forgotten prefetch stale
            with torch.no_grad():
                seen.append(model(torch.ones(3, 5), [0, 1] if step == 3 else [0, 1, 2]))
            for module in (model, *model.blocks):
                module.reshard()
        optimizer.step()
        optimizer.zero_grad(set_to_none=not options.keeps_gradients)
    seen += [x.detach().to_local() for x in parameters]
    return [x.numpy().tobytes() for x in seen]


def late_queues():
    """Delay each queued call, by another time on each rank."""
    run = CallQueue._error_of
    delays = random.Random(rank)

    def run_late(queue, call):
        time.sleep(delays.choice([0.001, 0.002, 0.01]))
        return run(queue, call)

    return mock.patch.object(CallQueue, "_error_of", run_late)


def differs(fault=None, **chosen):
    options = SimpleNamespace(**PLAIN | chosen)
    with mock.patch.object(overlap, "add_hooks"):
        blocking = train(options)
    with late_queues(), fault or contextlib.nullcontext():
        overlapped = train(options)
    return bool(hpcai.init().allreduce(int(blocking != overlapped)))


def calls_in_flight(**chosen):
    """Return how many calls nobody has waited for, in each block's forward and backward pass."""
    model = build(SimpleNamespace(**PLAIN | chosen), [])
    states = [block._get_fsdp_state()._fsdp_param_group for block in model.blocks]
    counts = []

    def count(*_):
        gathering = sum(state._all_gather_result is not None for state in states)
        counts.append([gathering, len(set(reductions._reductions.values()))])

    def watch(module, inputs, output):
        count()
        output.register_hook(count)

    for block in model.blocks:
        block.up.register_forward_hook(watch)
    for _ in range(3):
        counts.clear()
        model(torch.ones(3, 5), range(BLOCKS)).backward()
    return counts


def pending_after_failure():
    model = build(SimpleNamespace(**PLAIN), [])
    model.blocks[1].up.register_full_backward_hook(lambda *_: 1 / 0)
    with contextlib.suppress(ZeroDivisionError):
        model(torch.ones(3, 5), range(BLOCKS)).backward()
    return len(reductions._reductions)


def error_of(fault=None, **chosen):
    try:
        with fault or contextlib.nullcontext():
            train(SimpleNamespace(**PLAIN | chosen))
    except UsageError as error:
        return str(error)


@torch.no_grad()
def sees_new_weights_in_a_registered_method():
    model = build(SimpleNamespace(**PLAIN), [])
    model.encode = model.forward
    register_fsdp_forward_method(model, "encode")
    losses = [model.encode(torch.ones(3, 5), range(BLOCKS)) for _ in range(4)]
    model.blocks[0].up.weight.zero_()
    return bool(model.encode(torch.ones(3, 5), range(BLOCKS)) != losses[-1])


def drawn(seed):
    rng = random.Random(seed)
    return {name: rng.choice(values) for name, values in CHOICES.items()}


def without_wait(reduction, work, construct=reductions.BlockReduction.__init__):
    construct(reduction, None)


def without_dropping(prefetcher):
    prefetcher._expected.clear()


BF16 = (torch.bfloat16, None)
found = {
    "differing": [str(drawn(seed)) for seed in sys.argv[1:] if differs(**drawn(seed))],
    "missing wait": differs(
        mock.patch.object(reductions.BlockReduction, "__init__", without_wait), dtypes=BF16
    ),
    "kept prefetch": error_of(
        mock.patch.object(gathers.Prefetcher, "_end_pass", without_dropping), evaluates=True
    ),
    "kept gradient": differs(reader="kept gradient", keeps_gradients=True),
    "registered method": sees_new_weights_in_a_registered_method(),
    "in flight": calls_in_flight(dtypes=BF16),
    "in flight, compressed": calls_in_flight(compress="int8"),
    "in flight, replicas": calls_in_flight(mesh="replicas"),
    "pending after a failure": pending_after_failure(),
    "late change": error_of(changes_weights_from=3),
}
if rank == 0:
    print(json.dumps(found))
dist.destroy_process_group()
