"""Binding ranks to cores."""

from __future__ import annotations

import contextlib
import os
import socket
from pathlib import Path

from hpcai.comm.communicator import Communicator


def bind_to_core(comm: Communicator) -> None:
    """Bind all threads of this rank, and its future ones, to one core that the launcher allows it.

    Collective.

    Unbound, a library with a pool of threads computes on the cores of other ranks too.
    """
    host = socket.gethostname()
    allowed = sorted(os.sched_getaffinity(0))
    ranks = comm.allgather_object((host, {cpu: _core(cpu) for cpu in allowed}))
    up_to_this_rank = [cores for name, cores in ranks[: comm.rank + 1] if name == host]
    cpu = choose_cpus(up_to_this_rank)[-1]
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
        loads = [(cores.count(core), cpus.count(cpu), cpu) for cpu, core in core_of.items()]
        _, _, least_loaded = min(loads)
        cpus.append(least_loaded)
        cores.append(core_of[least_loaded])
    return cpus


def _core(cpu: int) -> str:
    """Return a name that the hardware threads of a core have in common."""
    path = Path(f"/sys/devices/system/cpu/cpu{cpu}/topology/thread_siblings_list")
    return path.read_text() if path.exists() else str(cpu)
