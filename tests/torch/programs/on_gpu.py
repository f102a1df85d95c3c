"""DDP and autograd on the simulated GPU, over NCCL.

Rank 0 prints its findings as JSON. Arguments: the codecs to try.
"""

import json
import sys
from unittest import mock

import cupy
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import hpcai
import hpcai.torch
from hpcai.comm.gpu import nccl
from hpcai.common.version import PACKAGE_DIR
from tests.support import torch_cuda

comm = hpcai.init()
torch.cuda.set_device(comm.rank)
dist.init_process_group("nccl")
backend = dist.group.WORLD._get_backend(torch.device("cuda"))
batches = torch.randn(comm.size, 8, 256, generator=torch.Generator().manual_seed(1))


def network():
    torch.manual_seed(0)
    layers = torch.nn.Linear(256, 128), torch.nn.Linear(128, 256), torch.nn.Linear(256, 128)
    return torch.nn.Sequential(*layers)


reference = network()
(reference(batches).square().sum() / comm.size).backward()


def error(model):
    pairs = zip(model.parameters(), reference.parameters(), strict=True)
    errors = [(p.grad.cpu() - q.grad).norm() / q.grad.norm() for p, q in pairs]
    return float(torch.stack(errors).nan_to_num(nan=1.0).max())


def hooked(codec):
    model = DistributedDataParallel(
        network().cuda(), bucket_cap_mb=0.1, gradient_as_bucket_view=True
    )
    return model, hpcai.torch.hook(model, codec)


def step(model):
    model.zero_grad()
    model(batches[comm.rank].cuda()).square().sum().backward()
    return error(model)


def try_codec(codec):
    model, hook = hooked(codec)
    errors = [step(model)]
    with torch_cuda.side_streams_first():
        errors.append(step(model))  # DDP has rebuilt its buckets
    sent_before = backend.sent_bytes
    unstaged = mock.patch.object(hpcai.comm.pinned, "empty", side_effect=AssertionError("staged"))
    with unstaged, torch_cuda.held_back():
        errors.append(step(model))
    sent = backend.sent_bytes - sent_before
    gradient = model.module[0].weight.grad.cpu()
    comm.require_same(gradient=gradient.numpy().tobytes())

    saved = hook.state_dict()
    step(model)
    resumed, resumed_hook = hooked(codec)
    resumed_hook.load_state_dict(saved)
    step(resumed)
    pairs = zip(model.parameters(), resumed.parameters(), strict=True)
    resumes = all(torch.equal(p.grad.cpu(), q.grad.cpu()) for p, q in pairs)
    return {"errors": errors, "sent": sent, "resumes": resumes}


def error_without(function):
    """Return the largest error of a step in which a function's waits are left out."""
    model, _ = hooked("none")
    step(model)
    with torch_cuda.missing_wait(function):
        step_error = step(model)
    torch.cuda.synchronize()
    return comm.allreduce_object(step_error, max)


def python_calls_of_mean(arrays):
    reducer = hpcai.GradientReducer(comm)
    reducer.mean(arrays)
    reducer.mean(arrays)
    calls = []

    def count(frame, event, _):
        is_polling = frame.f_code.co_filename.startswith(f"{PACKAGE_DIR}/comm")
        if event == "call" and frame.f_code.co_filename.startswith(PACKAGE_DIR) and not is_polling:
            calls.append(frame.f_code.co_name)

    sys.setprofile(count)
    reducer.mean(arrays)
    sys.setprofile(None)
    return len(calls)


def means_of_new_tensors():
    """Return the means of tensors that change their addresses and their stream."""
    reducer = hpcai.GradientReducer(comm)
    own_stream = torch.cuda.Stream()
    kept = []
    means = []
    for number in range(6):
        with torch.cuda.stream(own_stream if number > 2 else None):
            tensors = [torch.full((4, 6), 10.0 * number + comm.rank).cuda().t() for _ in "ab"]
            means.append([x.cpu().unique().tolist() for x in reducer.mean(tensors)])
        kept += tensors[: number % 2]
        del tensors
    return means


found = {}
with mock.patch.object(nccl, "OwnCarrier", side_effect=AssertionError("a second communicator")):
    for codec in sys.argv[1:]:
        found[codec] = try_codec(codec)
    found["without the wait for backward"] = error_without("SharedStream.after")
    found["without the wait for the means"] = error_without("SharedStream.join")
tensors = [torch.zeros(64).cuda() for _ in range(148)]
found["calls for tensors"] = python_calls_of_mean(tensors)
found["calls for cupy"] = python_calls_of_mean(list(map(cupy.from_dlpack, tensors)))
found["means"] = means_of_new_tensors()
torch.cuda.synchronize()
if comm.rank == 0:
    print(json.dumps(found))
