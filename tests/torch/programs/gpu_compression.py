"""What compression costs DDP and FSDP2 on the simulated GPU, over NCCL.

Rank 0 prints its findings as JSON. Arguments: "ddp", or "fsdp" and the runs' codecs.
"""

import json
import sys
import threading
from collections import Counter

import torch
import torch.distributed as dist
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.nn.parallel import DistributedDataParallel

import hpcai
import hpcai.torch
from hpcai.common.version import PACKAGE_DIR
from hpcai.torch.gradients.hooks import Hook
from tests.support import device, torch_cuda
from tests.support.collectives import in_place

comm = hpcai.init()
torch.cuda.set_device(comm.rank)
dist.init_process_group("nccl")
backend = dist.group.WORLD._get_backend(torch.device("cuda"))


class Gradients(torch.nn.Module):
    """Four blocks with the parameters of GPT-2's, and no work."""

    def __init__(self):
        super().__init__()
        shapes = [(768,)] * 6 + [(2304,), (3072,)] + [(n * 768, 768) for n in (3, 1, 4, 4)]
        self.all = torch.nn.ParameterList(torch.empty(shape, device="cuda") for shape in shapes * 4)

    def forward(self):
        return sum(parameter.view(-1)[0] for parameter in self.all)


def cost_of_buckets():
    """Return the Python calls and the calls of CUDA within each call of the hook in a warm step."""
    model = DistributedDataParallel(Gradients(), gradient_as_bucket_view=True, init_sync=False)
    hpcai.torch.hook(model, "fp8")
    reduce = Hook.reduce
    costs = []

    def counted(hook, bucket):
        cost = Counter(python=1)  # the function that DDP calls

        def note(frame, event, _):
            is_own = frame.f_code.co_filename.startswith(PACKAGE_DIR)
            cost["python"] += event == "call" and is_own and frame.f_code.co_name != "progress"

        with device.calls() as calls:
            sys.setprofile(note)
            future = reduce(hook, bucket)
            sys.setprofile(None)
        cost.update(call.kind for call in calls if call.thread == threading.get_ident())
        costs.append(cost)
        return future

    with device.calls(dry=True):
        for _ in range(3):
            model().backward()
        Hook.reduce = counted
        model().backward()
        torch.cuda.synchronize()
    return costs


class Block(torch.nn.Module):
    def __init__(self, width):
        super().__init__()
        self.norms = torch.nn.ModuleList(torch.nn.LayerNorm(width) for _ in range(2))
        self.qkv = torch.nn.Linear(width, 3 * width)
        self.up = torch.nn.Linear(width, 2 * width)
        self.down = torch.nn.Linear(2 * width, width)

    def forward(self, x):
        qkv = self.qkv(self.norms[0](x)).chunk(3, -1)
        x = x + torch.nn.functional.scaled_dot_product_attention(*qkv, is_causal=True)
        return x + self.down(self.up(self.norms[1](x)).relu())


def train_gpt(codec, steps=12, width=64, vocabulary=64):
    """Return the losses of a GPT that learns to count, and the bytes of a step's gradients."""
    codec, _, dtype = codec.partition("/")
    torch.manual_seed(0)
    layers = torch.nn.Embedding(vocabulary, width), Block(width), torch.nn.Linear(width, vocabulary)
    model = torch.nn.Sequential(*layers).cuda()
    policy = MixedPrecisionPolicy(*[getattr(torch, dtype)] * 2) if dtype else MixedPrecisionPolicy()
    for module in (model[1], model):
        fully_shard(module, reshard_after_forward=False, mp_policy=policy)
    if codec != "plain":
        hpcai.torch.hook(model, codec)
    optimizer = torch.optim.SGD(model.parameters(), 0.5)
    generator = torch.Generator().manual_seed(comm.rank)
    losses = []
    for _ in range(steps):
        starts = torch.randint(vocabulary, (8, 1), generator=generator)
        tokens = ((starts + torch.arange(9)) % vocabulary).cuda()
        with torch_cuda.held_back():
            logits = model(tokens[:, :-1]).flatten(0, 1).float()
            loss = torch.nn.functional.cross_entropy(logits, tokens[:, 1:].flatten())
            torch.cuda.synchronize()
            before = backend.sent_bytes
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            torch.cuda.synchronize()
        losses.append(in_place(comm.allreduce, loss.item(), "mean"))
    return {"losses": losses, "sent": in_place(comm.allreduce, backend.sent_bytes - before)}


found = cost_of_buckets() if sys.argv[1] == "ddp" else {run: train_gpt(run) for run in sys.argv[2:]}
torch.cuda.synchronize()
if comm.rank == 0:
    print(json.dumps(found))
