"""Seeded random FSDP2 programs on 4 ranks, each with and without overlap. Arguments: the seeds.

Start it with `--fsdp-prefetch`. Rank 0 prints JSON: the programs that differ from PyTorch's own
FSDP2, whether each planted fault shows, and what is in flight while the blocks compute.
"""

import contextlib
import json
import random
import sys
import threading
import time
from types import SimpleNamespace
from unittest import mock

import torch
import torch.distributed as dist
from torch import nn
from torch._subclasses import FakeTensorMode
from torch.distributed._tools.fsdp2_mem_tracker import FSDPMemTracker
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import (
    FSDPModule,
    MixedPrecisionPolicy,
    fully_shard,
    register_fsdp_forward_method,
)
from torch.distributed.fsdp._fully_shard import _fsdp_collectives
from torch.distributed.tensor import DTensor, Shard
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils.checkpoint import checkpoint

import hpcai.torch
from hpcai.common import patches
from hpcai.torch import sharded
from hpcai.torch.backend.background import CallQueue
from hpcai.torch.backend.queued_calls import BackgroundWork
from hpcai.torch.sharded import gathers, reductions

BLOCKS = 4
WIDTH = 22  # no multiple of the ranks, so that shards are padded
BF16 = (torch.bfloat16, None)

HOOKS = [
    *("reads", "reads on one rank", "reads on a thread", "scales", "clears", "replaces"),
    *("reads in inference mode", "reads within torch.func", "reads a kept gradient", "all-reduces"),
    *("parameter hook", "all-reduce hook"),
]
"""What the program does to a block's gradient, as soon as the backward pass has left the block."""

CHOICES = {
    "mesh": ["flat", "flat", "replicas", "replicas on a node", "tensor parallel"],
    "dtypes": [(None, None), BF16, (torch.bfloat16, torch.float32), (None, torch.float16)],
    "division": ["", "", "by 3", "after a sum"],
    "shards_columns": [False, True],
    "accumulation": ["", "", "reduced", "no sync", "no all-reduce"],
    "recomputation": ["", "plain", "reentrant"],
    "order": ["forward", "backward", "unused", "random", "twice"],
    "reshard": [True, True, False, 2],
    "compress": ["", "", "int8"],
    "prefetch": ["", "", "flag", "PyTorch's"],
    "hook": ["", "", "", *HOOKS],
    "subclass": [False, True],
    "mode": ["", "", "", "dispatch", "function"],
    "transform": ["", "", "jacrev", "jvp"],
    "penalty": ["", "", "plain", "recomputed"],
    "clips": [False, True],
    "keeps_gradients": [False, False, True],
    "evaluates": [False, True],
    "changes_weights_from": [None, None, 0, 3],
    "freezes": ["", "", "always", "in a reference pass", "in one step"],
}
PLAIN = {name: values[0] for name, values in CHOICES.items()} | {"steps": 2, "extra": ""}

SCENES = [
    *({"hook": hook, "keeps_gradients": "kept" in hook} for hook in HOOKS),
    {"hook": "reads on one rank", "mesh": "replicas"},
    {"hook": "all-reduces", "mesh": "replicas", "accumulation": "no all-reduce"},
    {"subclass": True, "accumulation": "reduced"},
    {"subclass": True, "dtypes": BF16},
    {"freezes": "in a reference pass", "dtypes": (torch.bfloat16, torch.float32), "steps": 4},
    {"freezes": "in a reference pass", "dtypes": BF16, "prefetch": "flag"},
    {"changes_weights_from": 3, "steps": 5},
    {"mode": "dispatch"},
    {"transform": "jvp", "division": "after a sum", "shards_columns": True},
    {"penalty": "plain"},
    {"penalty": "recomputed"},
    {"prefetch": "flag", "evaluates": True},
]
"""Programs that run whatever the seeds are."""

if hasattr(FSDPModule, "set_custom_all_reduce"):  # PyTorch 2.16
    CHOICES["extra"] = ["", "", "own all-reduce", "own copy-in", "kept storage", "one stream"]
    SCENES += [{"extra": extra, "mesh": "replicas"} for extra in CHOICES["extra"][2:]]
    SCENES += [{"extra": "manual end", "accumulation": way} for way in ("", "reduced", "no sync")]

dist.init_process_group("gloo")
rank = dist.get_rank()
GRID = init_device_mesh("cpu", (2, 2), mesh_dim_names=("outer", "inner"))
MESHES = {
    "flat": init_device_mesh("cpu", (4,)),
    "replicas": GRID,
    "replicas on a node": dist.DeviceMesh("cpu", [[0, 2], [1, 3]], mesh_dim_names=("a", "b")),
    "tensor parallel": GRID["outer"],
}


class Scan(torch.Tensor):
    """Its `backward` turns __torch_function__ off, as that of MONAI's MetaTensor does."""


class WatchingViews(TorchDispatchMode):
    """Records the values of views, which FSDP2 takes of its reduced gradients."""

    def __init__(self, seen):
        super().__init__()
        self.seen = seen

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        if DTensor in types:
            return NotImplemented
        result = function(*args, **kwargs or {})
        if function is torch.ops.aten.as_strided.default:
            self.seen.append(result.clone())
        return result


class Block(nn.Module):
    def __init__(self, transform):
        super().__init__()
        self.up = nn.Linear(WIDTH, 2 * WIDTH)
        self.down = nn.Linear(2 * WIDTH, WIDTH)
        self.transform = transform

    def forward(self, x):
        if self.transform == "jacrev":
            x = x + torch.func.jacrev(lambda x: self.up(x).tanh().mean())(x)
        if self.transform == "jvp":
            x = x + torch.func.jvp(self.branch, (x,), (torch.ones_like(x),))[1]
        return x + self.branch(x)

    def branch(self, x):
        return self.down(self.up(x).tanh())


class Network(nn.Module):
    def __init__(self, options, seen):
        super().__init__()
        self.blocks = nn.ModuleList(Block(options.transform) for _ in range(BLOCKS))
        self.stem = nn.Linear(5, WIDTH)
        self.options = options
        self.seen = seen
        self.shards = []  # of each block's last weight

    def forward(self, x, order, changes_weights=False):
        x = self.stem(x)
        for number in order:
            block, shard = self.blocks[number], self.shards[number]
            if changes_weights and number == 2:
                shard.data.mul_(0.9)
            if self.options.hook and x.requires_grad:
                kept = shard.grad
                x.register_hook(lambda _, shard=shard, kept=kept: self.use_gradient(shard, kept))
            if self.options.recomputation and x.requires_grad:
                x = checkpoint(block, x, use_reentrant=self.options.recomputation == "reentrant")
            else:
                x = block(x)
        return x.float().square().mean()

    def use_gradient(self, shard, kept):
        def read(x=None):
            self.record(shard.grad)
            return x

        match self.options.hook:
            case "reads":
                read()
            case "reads on one rank" if rank == 0:
                read()
            case "reads on a thread":
                thread = threading.Thread(target=read)
                thread.start()
                thread.join()
            case "reads in inference mode":
                with torch.inference_mode():
                    gradient = shard.grad
                self.record(gradient if gradient is None else gradient.mul_(2))
            case "reads within torch.func":
                torch.func.grad(lambda x: x * (shard.grad is None))(torch.ones(()))
                read()
            case "reads a kept gradient":
                self.record(kept)
            case "scales" if shard.grad is not None:
                shard.grad.mul_(0.5)
            case "clears":
                del shard.grad
            case "replaces":
                shard.grad = torch.ones_like(shard)
            case "all-reduces":
                self.seen.append(torch.tensor([1.0 + rank]))
                dist.all_reduce(self.seen[-1], group=GRID.get_group("outer"))

    def record(self, gradient):
        self.seen.append(torch.zeros(1) if gradient is None else gradient._local_tensor.clone())


def build(options, seen):
    torch.manual_seed(0)
    model = Network(options, seen)
    model.blocks[1].up.requires_grad_(options.freezes != "always")
    mesh = MESHES[options.mesh]
    sharding = {"mesh": mesh, "mp_policy": MixedPrecisionPolicy(*options.dtypes)}
    if options.shards_columns and options.mesh != "tensor parallel":
        sharding["shard_placement_fn"] = lambda x: Shard(1) if x.shape[1:] == (2 * WIDTH,) else None
    reshard = options.reshard if options.mesh == "flat" else bool(options.reshard)
    for block in model.blocks:
        if options.mesh == "tensor parallel":
            plan = {"up": ColwiseParallel(), "down": RowwiseParallel()}
            parallelize_module(block, GRID["inner"], plan)
        fully_shard(block, reshard_after_forward=reshard, **sharding)
        if options.division == "by 3":
            block.set_gradient_divide_factor(3)
        block.set_force_sum_reduction_for_comms(options.division == "after a sum")
    fully_shard(model, **sharding)
    model.shards = [block.down.weight for block in model.blocks]
    if options.prefetch == "PyTorch's":
        for block, following in zip(model.blocks, model.blocks[1:], strict=False):
            block.set_modules_to_forward_prefetch([following])
    if options.compress:
        hpcai.torch.hook(model, options.compress, smallest=0)
    if options.hook == "parameter hook":
        model.shards[2].register_post_accumulate_grad_hook(lambda x: model.record(x.grad))
    if options.hook == "all-reduce hook":
        model.blocks[2].set_all_reduce_hook(lambda x: seen.append(x.clone()))
    set_extra(model, options, seen)
    return model


def set_extra(model, options, seen):
    def doubling_all_reduce(tensor, group, op):
        dist.all_reduce(tensor.mul_(2), op, group)

    def recording_copy_in(gradients, **layout):
        seen.append(torch.tensor(layout["world_size"]))
        return _fsdp_collectives._default_reduce_scatter_input_fn(gradients, **layout)

    match options.extra:
        case "own all-reduce" if "replicas" in options.mesh:
            model.blocks[2].set_custom_all_reduce(doubling_all_reduce)
        case "own copy-in":
            model.blocks[2].set_reduce_scatter_input_fn(recording_copy_in)
        case "kept storage":
            model.set_keep_unsharded_storage(True)
        case "one stream":
            model.set_unshard_in_current_stream(True)
        case "manual end":
            model.set_manual_backward_finalization(True)


def order_of(options, step):
    return {
        "forward": [0, 1, 2, 3],
        "backward": [3, 2, 1, 0],
        "unused": [0, 1, 3] if step == 3 else [0, 1, 2, 3],
        "random": random.Random(step // 3).sample(range(BLOCKS), 3),
        "twice": [0, 1, 2, 1, 3, 3],
    }[options.order]


def loss_of(model, options, step):
    def penalize(factor):  # its gradient is not sharded
        return factor * model.shards[0].sum().full_tensor()

    penalty = 0  # comes first, so that the backward pass reaches it last
    if options.penalty == "plain":
        penalty = penalize(0.01)
    if options.penalty == "recomputed":
        penalty = checkpoint(penalize, torch.tensor(0.01, requires_grad=True), use_reentrant=True)
    x = torch.randn(3, 5).as_subclass(Scan if options.subclass else torch.Tensor)
    changes = options.changes_weights_from is not None and step >= options.changes_weights_from
    if options.freezes == "in one step":
        model.blocks[2].requires_grad_(step != 2)
    loss = model(x, order_of(options, step), changes)
    if options.freezes == "in a reference pass":  # as PEFT's `disable_adapter` does
        model.blocks.requires_grad_(False)
        with torch.no_grad():
            reference = model(x, order_of(options, step))
        model.blocks.requires_grad_(True)
        loss = (loss - reference / 2).square()
    return loss + penalty


def train(options):
    """Return the bytes of all losses, gradients and weights, and of what hooks and modes saw."""
    seen = []
    model = build(options, seen)
    parameters = list(model.parameters())
    of_blocks = list(model.blocks.parameters())
    optimizer = torch.optim.SGD(parameters, 0.01)
    modes = {"dispatch": WatchingViews(seen), "function": torch.overrides.BaseTorchFunctionMode()}
    torch.manual_seed(rank // 2 if options.mesh == "tensor parallel" else rank)
    for step in range(options.steps):
        for is_last in [False, True] if options.accumulation else [True]:
            model.set_requires_gradient_sync(is_last or options.accumulation != "no sync")
            model.set_requires_all_reduce(is_last or options.accumulation != "no all-reduce")
            loss = loss_of(model, options, step)
            with modes.get(options.mode, contextlib.nullcontext()):
                loss.backward()
            seen.append(loss.detach())
        if options.extra == "manual end":
            model.finalize_backward()
        assert not reductions._unfinished
        assert all(type(x) is DTensor for x in parameters)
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
    assert all(x.isfinite().all() for x in seen)
    return [x.double().numpy().tobytes() for x in seen]


def late_queues():
    """Delay each queued call, by another time on each rank."""
    run = CallQueue._error_of
    delays = random.Random(rank)

    def run_late(queue, call):
        time.sleep(delays.choice([0.0005, 0.001, 0.004]))
        return run(queue, call)

    return mock.patch.object(CallQueue, "_error_of", run_late)


def patch_fsdp2(overlaps, prefetches):
    for name in ("overlap", "gradients", "prefetch"):
        patches.undo(f"{name} of FSDP2")
    if overlaps:
        sharded.install()
    if prefetches:
        sharded.install_prefetch()


def differs(fault=None, **chosen):
    options = SimpleNamespace(**PLAIN | chosen)
    patch_fsdp2(overlaps=False, prefetches=False)
    blocking = train(options)
    patch_fsdp2(overlaps=True, prefetches=options.prefetch == "flag")
    with late_queues(), fault or contextlib.nullcontext():
        overlapped = train(options)
    return bool(hpcai.init().allreduce(int(blocking != overlapped)))


def calls_in_flight(**chosen):
    """Return the gathers and reductions in flight, in each block's forward and backward pass."""
    model = build(SimpleNamespace(**PLAIN | chosen), [])
    states = [block._get_fsdp_state()._fsdp_param_group for block in model.blocks]
    counts = []

    def count(*_):
        works = [getattr(state._all_gather_result, "all_gather_work", None) for state in states]
        gathering = sum(isinstance(work, BackgroundWork) for work in works)
        counts.append([gathering, len(set(reductions._unfinished.values()))])

    def watch(module, inputs, output):
        count()
        output.register_hook(count)

    for block in model.blocks:
        block.up.register_forward_hook(watch)
    optimizer = torch.optim.AdamW(model.parameters())
    for _ in range(2):
        counts.clear()
        optimizer.zero_grad()
        model(torch.ones(3, 5).as_subclass(Scan), range(BLOCKS)).backward()
        optimizer.step()
    return counts


def has_gradient_after_failure():
    """Return which blocks have a gradient when the backward pass has failed in block 1."""
    model = build(SimpleNamespace(**PLAIN), [])
    model.blocks[1].up.register_full_backward_hook(lambda *_: 1 / 0)
    with contextlib.suppress(ZeroDivisionError):
        model(torch.ones(3, 5), range(BLOCKS)).backward()
    assert not reductions._unfinished  # it would keep the model, and reach its next parameters
    return [shard.grad is not None for shard in model.shards]


@torch.no_grad()
def sees_new_weights_in_a_registered_method():
    model = build(SimpleNamespace(**PLAIN), [])
    model.encode = model.forward
    register_fsdp_forward_method(model, "encode")
    model.encode(torch.ones(3, 5), [0])  # block 1 is prefetched in vain
    model.shards[1].zero_()
    first, second = (model.encode(torch.ones(3, 5), range(BLOCKS)) for _ in range(2))
    return bool(first == second)


@torch.no_grad()
def sees_new_weights_after_an_exception():
    model = build(SimpleNamespace(**PLAIN), [])
    with contextlib.suppress(IndexError):
        model(torch.ones(3, 5), [0, BLOCKS])
    model.shards[1].zero_()
    first, second = (model(torch.ones(3, 5), range(BLOCKS)) for _ in range(2))
    return bool(first == second)


@torch.no_grad()
def keeps_a_gather_that_the_program_asks_for():
    model = build(SimpleNamespace(**PLAIN), [])
    handles = []
    model.blocks[0].register_forward_hook(lambda *_: handles.append(model.blocks[1].unshard(True)))
    model(torch.ones(3, 5), [0])
    handles[0].wait()
    return not isinstance(model.blocks[1].up.weight, DTensor)


def estimated_bytes(compress):
    """Return the peak memory of a step on fake tensors, by PyTorch's own tracker."""
    with FakeTensorMode():
        model = fully_shard(nn.Linear(4, 8), mesh=MESHES["flat"])
        if compress:
            hpcai.torch.hook(model, compress, smallest=0)
        with FSDPMemTracker(model, torch.optim.SGD(model.parameters())) as tracker:
            model(torch.ones(2, 4)).sum().backward()
    return sum(sizes["Total"] for sizes in tracker.get_tracker_snapshot("peak").values())


def drawn(seed):
    rng = random.Random(seed)
    chosen = {name: rng.choice(values) for name, values in CHOICES.items()}
    chosen["steps"] = 5
    if chosen["prefetch"] == "flag":  # its promise
        chosen["changes_weights_from"] = None
    if chosen["mesh"] == "tensor parallel":  # PyTorch cannot combine it with these
        chosen |= {"transform": "", "subclass": False}
    if chosen["recomputation"] == "plain":
        chosen["transform"] = ""
    may_lack_gradient = chosen["accumulation"].startswith("no") or chosen["order"] == "random"
    if may_lack_gradient or chosen["hook"] == "clears":  # FSDP2 cannot add to the penalty's
        chosen["penalty"] = ""
    if chosen["hook"] == "clears":  # PyTorch cannot clip no gradients
        chosen["clips"] = False
    if chosen["mesh"] == "flat" and chosen["reshard"] == 2:  # PyTorch cannot gather such columns
        chosen["shards_columns"] = False
    return chosen


def main():
    found = {
        "in flight, flag": calls_in_flight(),
        "registered method": sees_new_weights_in_a_registered_method(),
        "exception": sees_new_weights_after_an_exception(),
        "own unshard": keeps_a_gather_that_the_program_asks_for(),
    }
    patch_fsdp2(overlaps=True, prefetches=False)
    found |= {
        "in flight": calls_in_flight(dtypes=BF16),
        "in flight, PyTorch's prefetch": calls_in_flight(prefetch="PyTorch's"),
        "in flight, compressed": calls_in_flight(compress="int8"),
        "in flight, replicas": calls_in_flight(mesh="replicas"),
        "estimates": [estimated_bytes(""), estimated_bytes("int8")],
        "after a failure": has_gradient_after_failure(),
        "differing": [str(x) for x in [*SCENES, *map(drawn, sys.argv[1:])] if differs(**x)],
    }
    patch_fsdp2(overlaps=False, prefetches=False)
    found["estimates"].append(estimated_bytes(""))
    found["caught"] = [
        differs(mock.patch.object(reductions, "_finishing_first", lambda grad: grad), hook="reads"),
        differs(mock.patch.object(gathers, "_drop_prefetches"), prefetch="flag", evaluates=True),
        differs(prefetch="flag", changes_weights_from=0),  # a broken promise
    ]
    if rank == 0:
        print(json.dumps(found))
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
