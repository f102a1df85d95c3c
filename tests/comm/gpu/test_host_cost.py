"""A warm call on GPU arrays costs its host a few Python calls on every route, at GPT-2's sizes."""

import json
import os
import sys
from collections import Counter
from functools import partial

import pytest

import hpcai
from tests.support import device, torch_cuda
from tests.support.command import needs_mpirun, run

pytestmark = [pytest.mark.slow, device.only_standin, needs_mpirun]

TWO_NODES = {"HPCAI_RANKS_PER_NODE": "2"}
ROUTES = {
    "node": {},
    "node without IPC": {"HPCAI_REACH": "0"},
    "NCCL": TWO_NODES | {"HPCAI_ALGORITHM": "nccl"},
    "CUDA-aware MPI": TWO_NODES | {"HPCAI_GPU_MPI": "1"},
    "pinned memory": TWO_NODES,
}

LIMITS = {  # of kernels, copies and waits
    "node": {"4 KiB": [1, 4, 0], "64 MiB": [1, 4, 0], "mean": [4, 6, 0]},
    "node without IPC": {"4 KiB": [0, 4, 1], "64 MiB": [0, 18, 8], "mean": [2, 124, 60]},
    "NCCL": {"4 KiB": [1, 2, 0], "64 MiB": [1, 2, 0], "mean": [6, 4, 0]},
    "CUDA-aware MPI": {"4 KiB": [2, 7, 1], "64 MiB": [4, 4, 3], "mean": [30, 6, 23]},
    "pinned memory": {"4 KiB": [2, 9, 1], "64 MiB": [10, 36, 16], "mean": [74, 254, 124]},
}

FP8_LIMITS = {  # likewise
    "node": [14, 4, 0],
    "node without IPC": [13, 240, 130],
    "NCCL": [15, 4, 0],
    "CUDA-aware MPI": [12, 9, 5],
    "pinned memory": [12, 80, 40],
}

WIDTH = 768
BLOCK = [(WIDTH,)] * 6 + [(3 * WIDTH,), (4 * WIDTH,)] + [(n * WIDTH, WIDTH) for n in (3, 1, 4, 4)]
GPT2 = [(50257, WIDTH), (1024, WIDTH), *BLOCK * 12, (WIDTH,), (WIDTH,)]


def cost_of(call):
    """Return the Python calls of hpcai, and the kernels, copies and waits of a warm call."""
    python_calls = 0

    def note(frame, event, _):
        nonlocal python_calls
        code = frame.f_code
        is_poll = code.co_name == "progress"  # a long wait calls it every 50 ms
        is_own = code.co_filename.startswith(hpcai.__path__[0])
        python_calls += event == "call" and is_own and not is_poll

    call()
    call()
    with device.calls(dry=True) as calls:
        sys.setprofile(note)
        call()
        sys.setprofile(None)
    kinds = Counter(one.kind for one in calls)
    copies = sum(kinds[kind] for kind in ("memset", "to host", "to device", "on device"))
    return python_calls, kinds["kernel"], copies, kinds["wait"], kinds["allocation"]


def print_costs(library):
    comm = hpcai.init()
    xp = device.library("cupy")
    xp.cuda.Device(comm.rank).use()
    empty = partial(xp.empty, dtype="f4")
    if library == "torch":
        empty = partial(__import__("torch").empty, device=f"cuda:{comm.rank}")
    x, out, part = empty((4, 256)), empty((4, 256)), empty(256)
    gradients = list(map(empty, GPT2))
    calls = {
        "4 KiB": partial(comm.allreduce, x),
        "64 MiB": partial(comm.allreduce, empty(16 << 20)),
        "new arrays": lambda: comm.allreduce(empty(1000), "max"),
        "allreduce to out": partial(comm.allreduce, x, "mean", out=out),
        "allreduce to itself": partial(comm.allreduce, x, out=x),
        "reduce_scatter": partial(comm.reduce_scatter, x),
        "reduce_scatter to out": partial(comm.reduce_scatter, x, out=part),
        "allgather": partial(comm.allgather, x),
        "allgather to out": partial(comm.allgather, part, out),
        "broadcast": partial(comm.broadcast, x, 1),
        "broadcast to out": partial(comm.broadcast, x, 1, out=out),
        "alltoall": partial(comm.alltoall, x),
        "alltoall to out": partial(comm.alltoall, x, out),
        "mean": partial(hpcai.GradientReducer(comm).mean, gradients),
        "fp8": partial(hpcai.GradientReducer(comm, "fp8").mean, gradients),
    }
    costs = comm.gather_object({name: cost_of(call) for name, call in calls.items()})
    if comm.rank == 0:
        os.write(1, json.dumps(costs).encode())


@pytest.mark.parametrize(
    "route, library",
    [
        pytest.param("CUDA-aware MPI", "cupy", marks=pytest.mark.promise),
        *((route, "cupy") for route in ROUTES if route != "CUDA-aware MPI"),
        ("node", "torch"),
        ("NCCL", "torch"),
    ],
)
def test_a_warm_call_decides_nothing_again(route, library):
    variables = torch_cuda.environment(devices=4) if library == "torch" else {}
    variables |= {"STANDIN_DRY": "1", "STANDIN_DEVICES": "4", "STANDIN_FAULTS": "aware"}
    program = "-c", f"from {__name__} import print_costs; print_costs({library!r})"
    code, stdout, stderr = run(4, program=program, **variables | ROUTES[route])
    assert code == 0, stderr
    for costs in json.loads(stdout):
        for name, (python_calls, *of_cuda, allocations) in costs.items():
            assert python_calls <= (150 if name in ("mean", "fp8") else 10), (name, costs)
            assert allocations == 0, name
            limits = FP8_LIMITS[route] if name == "fp8" else LIMITS[route].get(name, of_cuda)
            assert all(map(int.__le__, of_cuda, limits)), (name, costs)
