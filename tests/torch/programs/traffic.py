"""Prints the bytes on the ranks' TCP sockets: for each call, and for a neural operator's step."""

import contextlib
import functools
import json
import socket
import sys
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed.nn

import hpcai.torch
from tests.support.collectives import in_place
from tests.support.pytorch.complex_weights import TRAINERS

BYTES_RECEIVED = slice(128, 136)  # in Linux's struct tcp_info
PART = 1 << 16

dist.init_process_group("gloo")
comm = hpcai.init()
P = comm.size


def received():
    comm.barrier()
    total = 0
    for path in filter(Path.is_socket, Path("/proc/self/fd").iterdir()):
        with (
            contextlib.suppress(OSError),
            socket.fromfd(int(path.name), socket.AF_INET, socket.SOCK_STREAM) as own,
        ):
            info = own.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 256)
            total += int.from_bytes(info[BYTES_RECEIVED], sys.byteorder)
    return in_place(comm.allreduce, total)


def traffic(call, *arguments):
    before = received()
    call(*arguments)
    return received() - before


def x(count=1):
    return torch.randn(count * PART)


def parts(on_root=False):
    return None if on_root and comm.rank else [x() for _ in range(P)]


uneven = [x(rank) for rank in range(P)]
halos = [int(abs(rank - comm.rank) == 1) for rank in range(P)]
sizes = [PART * rows for rows in halos]
pairs = P * (P - 1)
CALLS = {  # the parts that must move, the call, and its arguments
    "all_reduce": (2 * (P - 1), dist.all_reduce, x()),
    "broadcast": (P - 1, dist.broadcast, x(), 0),
    "reduce": (P - 1, dist.reduce, x(), 1),
    "complex reduce": (2 * (P - 1), dist.reduce, 1j * x(), 1),
    "scatter": (P - 1, dist.scatter, x(), parts(on_root=True)),
    "gather": (P - 1, dist.gather, x(), parts(on_root=True)),
    "gather_object": (P - 1, dist.gather_object, x(), parts(on_root=True)),
    "all_gather": (pairs, dist.all_gather, parts(), x()),
    "uneven all_gather": (pairs / 2 * (P - 1), dist.all_gather, uneven, x(comm.rank)),
    "all_gather_into_tensor": (pairs, dist.group.WORLD.all_gather_single, x(P), x()),
    "reduce_scatter": (pairs, dist.reduce_scatter, x(), parts()),
    "uneven reduce_scatter": (pairs / 2 * (P - 1), dist.reduce_scatter, x(comm.rank), uneven),
    "reduce_scatter_tensor": (pairs, dist.group.WORLD.reduce_scatter_single, x(), x(P)),
    "all_to_all": (pairs, dist.all_to_all, parts(), parts()),
    "all_to_all_single": (pairs, dist.all_to_all_single, x(P), x(P)),
    "halos": (2 * (P - 1), dist.all_to_all_single, x(sum(halos)), x(sum(halos)), sizes, sizes),
    "nn.all_to_all": (2 * (P - 1), dist.nn.all_to_all, [*map(x, halos)], [*map(x, halos)]),
}
calls = {name: traffic(*call) / (4 * PART * needed) for name, (needed, *call) in CALLS.items()}
operators = {}
TRAINERS["fit"] = functools.partial(TRAINERS["fit"], batch=12)  # one epoch, so one evaluation
for name, train in TRAINERS.items():
    plain, fp8 = (traffic(train, codec, 4) - traffic(train, codec, 2) for codec in ("none", "fp8"))
    operators[name] = fp8 / plain
if comm.rank == 0:
    print(json.dumps([calls, operators]))
dist.destroy_process_group()
