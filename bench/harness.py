"""Helpers of the checkout's benchmarks: cores, Gloo and the machine.

Timing and sizes come from hpcai.bench.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import platform
import socket
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np

from bench import PINNED
from hpcai.bench.machine import processor_name
from hpcai.bench.sizes import size_of
from hpcai.bench.timing import interleaved
from hpcai.comm.communicator import Communicator
from hpcai.ops import blas

__all__ = [
    "bind_to_core",
    "choose_cpus",
    "interleaved",
    "machine",
    "processor",
    "size_of",
    "some_of",
    "start_gloo",
]


def bind_to_core(comm: Communicator) -> None:
    """Bind all threads of this rank, and its future ones, to one core that the launcher allows it.

    Collective.

    Unbound, a library with a pool of threads computes on the cores of other ranks too.
    """
    host = socket.gethostname()
    allowed = sorted(os.sched_getaffinity(0))
    ranks = comm.allgather_object((host, {cpu: _core(cpu) for cpu in allowed}))
    cpu = choose_cpus([cores for name, cores in ranks[: comm.rank + 1] if name == host])[-1]
    for thread in os.listdir("/proc/self/task"):
        with contextlib.suppress(ProcessLookupError):
            os.sched_setaffinity(int(thread), {cpu})


def choose_cpus(allowed: list[dict[int, str]]) -> list[int]:
    """Return a CPU for each rank of a node, on the core with the fewest ranks so far.

    allowed: each rank's CPUs and their cores.

    >>> choose_cpus([{0: "0-1", 1: "0-1", 2: "2-3", 3: "2-3"}] * 5)
    [0, 2, 1, 3, 0]
    """
    cpus = list[int]()
    cores = list[str]()
    for core_of in allowed:
        cpus.append(
            min((cores.count(core), cpus.count(cpu), cpu) for cpu, core in core_of.items())[2]
        )
        cores.append(core_of[cpus[-1]])
    return cpus


def _core(cpu: int) -> str:
    """Return a name that the hardware threads of a core have in common."""
    path = Path(f"/sys/devices/system/cpu/cpu{cpu}/topology/thread_siblings_list")
    return path.read_text() if path.exists() else str(cpu)


def start_gloo(comm: Communicator) -> Any:
    """torch with its Gloo process group among the same ranks, or None where torch is not installed.

    Over loopback, unless $MASTER_ADDR and $GLOO_SOCKET_IFNAME say otherwise (two_hosts.sh sets
    them).
    """
    try:
        import torch
    except ImportError:
        return None
    torch.set_num_threads(1)

    os.environ.setdefault("MASTER_ADDR", "127.0.0.1")
    os.environ.setdefault("GLOO_SOCKET_IFNAME", "lo")

    def free_port() -> int:
        with socket.socket() as probe:
            probe.bind((os.environ["MASTER_ADDR"], 0))
            return probe.getsockname()[1]

    os.environ["MASTER_PORT"] = str(comm.on_root(free_port))
    torch.distributed.init_process_group("gloo", rank=comm.rank, world_size=comm.size)
    return torch


def processor() -> str:
    """Processor and cores, Python, numpy, and the BLAS kernel that runs."""
    versions = f"Python {platform.python_version()}, numpy {np.__version__}"
    kernel = blas.describe() + (
        f" (OPENBLAS_CORETYPE={PINNED} was set and is not used)" if PINNED else ""
    )
    return f"{processor_name()}, {os.cpu_count()} cores; {versions}, {kernel}"


def machine(comm: Communicator) -> str:
    """Processor, cores and versions, in one line."""
    torch = f", torch {sys.modules['torch'].__version__}" if "torch" in sys.modules else ""
    return f"{processor()}, {comm.transport.describe()}{torch}"


def some_of(*known: str) -> Callable[[str], str]:
    """Return an argparse type that accepts a comma-separated subset of these names, or none."""

    def checked(text: str) -> str:
        if wrong := [name for name in text.split(",") if name not in ("", *known)]:
            raise argparse.ArgumentTypeError(f"there is no {wrong[0]}, but {', '.join(known)}")
        return text

    return checked
