"""Asserts what PyTorch does on a node with two GPUs. It is run with --cuda-as-cpu on two ranks."""

import concurrent.futures
import copy
import io

import numpy as np
import torch

GPU = torch.device("cuda")
TO_GPU = {
    "cuda()": lambda x: x.cuda(),
    "cuda(0)": lambda x: x.cuda(0),
    "to(name)": lambda x: x.to("cuda:0", non_blocking=True),
    "to(number)": lambda x: x.to(0),
    "to(device)": lambda x: x.to(GPU),
    "to(device=)": lambda x: x.to(device=torch.device("cuda", 0), dtype=torch.float32),
    "to(tensor)": lambda x: x.to(torch.ones(1, device=0)),
    "to(tensor.device)": lambda x: x.to(torch.ones(1).cuda().device),
    "type_as": lambda x: x.type_as(torch.ones(1).cuda()),
    "as_tensor": lambda x: torch.as_tensor(x, device="cuda"),
    "asarray": lambda x: torch.asarray(x, device=GPU),
    "on a thread": lambda x: concurrent.futures.ThreadPoolExecutor().submit(x.cuda).result(),
}
TO_CPU = {
    "cpu()": lambda x: x.cpu(),
    "to(name)": lambda x: x.to("cpu"),
    "to(device)": lambda x: x.to(torch.device("cpu")),
    "to(tensor)": lambda x: x.to(torch.ones(1)),
}


def loaded(map_location):
    torch.save(torch.ones(2), file := io.BytesIO())
    file.seek(0)
    return torch.load(file, map_location=map_location)


def gradient():
    model = torch.nn.Linear(2, 1).to(GPU)
    model(torch.ones(2).cuda()).backward()
    return model.weight.grad


def by_default_device():
    torch.set_default_device("cuda")
    x = torch.ones(2)
    torch.set_default_device(None)
    return x


ON_GPU = {
    "factory": lambda: torch.ones(2, device="cuda"),
    "like": lambda: torch.zeros_like(torch.ones(2).cuda()),
    "result": lambda: torch.cat([torch.ones(2).cuda() * 2]).sort().values,
    "view": lambda: torch.ones(4).cuda().detach()[:2],
    "cast": lambda: torch.ones(2, dtype=torch.int8).cuda().to(torch.float32),
    "state": lambda: torch.nn.Linear(2, 1).cuda().state_dict()["weight"],
    "deepcopy": lambda: copy.deepcopy(torch.nn.Linear(2, 1).to("cuda")).weight,
    "gradient": gradient,
    "default device": by_default_device,
    "loaded by name": lambda: loaded("cuda:0"),
    "loaded by device": lambda: loaded(GPU),
    "loaded by table": lambda: loaded({"cpu": "cuda:0"}),
}
ON_CPU = {
    "factory": lambda: torch.ones(2),
    "moved back": lambda: torch.ones(2).cuda().cpu(),
    "filled from a GPU": lambda: torch.ones(2).copy_(torch.ones(2).cuda()),
    "module": lambda: torch.nn.Linear(2, 1).cuda().to("cpu").weight,
    "loaded": lambda: loaded("cpu"),
}


def copies(move, x):
    moved = move(x)
    assert torch.equal(moved, x)
    return moved.data_ptr() != x.data_ptr()


for sources, moves, expected in (
    (ON_CPU, TO_GPU, True),
    (ON_CPU, TO_CPU, False),
    (ON_GPU, TO_GPU, False),
    (ON_GPU, TO_CPU, True),
):
    for source, make in sources.items():
        for name, move in moves.items():
            assert copies(move, make()) == expected, (source, name, expected)
assert copies(lambda x: x.cuda(1), torch.ones(2).cuda(0))
assert copies(lambda x: x.pin_memory(), torch.ones(2))
array = np.ones(2)
torch.as_tensor(array, device="cuda").zero_()
assert array.tolist() == [1, 1]
assert torch.ones(2).to_sparse().cuda().is_sparse

assert torch.cuda.device_count() == torch.accelerator.device_count() == 2
torch.cuda.set_device(torch.device("cuda:1"))
assert torch.cuda.current_device() == torch.accelerator.current_device_index() == 1
with torch.cuda.device(0):
    assert torch.cuda.current_device() == 0
assert not copies(lambda x: x.to(torch.accelerator.current_accelerator()), torch.ones(2).cuda(1))
torch.accelerator.set_device_index(0)
if hasattr(torch.accelerator, "device_index"):
    with torch.accelerator.device_index(1):
        assert torch.cuda.current_device() == 1
assert torch.cuda.current_device() == 0
# PyTorch itself counts no GPU, and so does not start CUDA
assert torch.cuda.get_rng_state_all() == []
