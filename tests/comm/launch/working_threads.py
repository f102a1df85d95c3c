"""Print how many cores really work for hpcai's kernels, for BLAS and for PyTorch.

A thread counts if it has written pages of a new array, and so has had their faults.

    python working_threads.py before|after|openmp|'late openmp'|never EXPECTED
"""

import ctypes
import json
import mmap
import os
import sys

when, expected = sys.argv[1], int(sys.argv[2])
if when == "before":
    import torch
if when == "openmp":
    ctypes.CDLL("libgomp.so.1")

import hpcai  # noqa: E402

comm = hpcai.init()
if when == "after":
    import torch
if when == "late openmp":
    ctypes.CDLL("libgomp.so.1")

import numpy as np  # noqa: E402

from hpcai import ops  # noqa: E402
from hpcai.common import linux  # noqa: E402

SIDE = 1024
TASKS = "/proc/self/task"


def faults():
    """Return each thread's page faults. Those of the start may end meanwhile."""
    stats = {int(task): linux.read(f"{TASKS}/{task}/stat") for task in os.listdir(TASKS)}
    return {task: int(stat.rpartition(")")[2].split()[7]) for task, stat in stats.items() if stat}


def working_cores(write, dtype):
    """On a busy machine a thread may miss its turn, so try until enough have worked."""
    workers = set()
    for attempt in range(500):
        memory = mmap.mmap(-1, SIDE * SIDE * np.dtype(dtype).itemsize)
        out = np.frombuffer(memory, dtype).reshape(SIDE, SIDE)
        before = faults()
        write(out)
        workers |= {task for task, count in faults().items() if count > before.get(task, 0) + 200}
        if len(workers) >= expected and attempt >= 2:
            break
    return min(len(workers), len(set().union(*map(os.sched_getaffinity, workers))))


halves = np.ones((SIDE, SIDE), np.float16)
factor = np.ones((SIDE, 64))
found = {
    "kernels": working_cores(lambda out: ops.cast_into(out, halves), np.float32),
    "BLAS": working_cores(lambda out: np.matmul(factor, factor.T.copy(), out=out), np.float64),
}
if when in ("before", "after"):
    found["PyTorch"] = working_cores(lambda out: torch.from_numpy(out).fill_(1), np.float32)
    found["kernels after it"] = working_cores(lambda out: ops.cast_into(out, halves), np.float32)
if comm.rank == 0:
    print(json.dumps(found))
