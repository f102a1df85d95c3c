"""`python -m tests.comm.transport.shared_memory.system_calls RANKS`: the system calls of each kind
of collective on thread ranks, as JSON. It needs the library of test_domains.py preloaded.
"""

import bisect
import collections
import ctypes
import json
import sys
import time

import numpy as np

from hpcai.comm import threads

counters = ctypes.CDLL(None).counters
counters.restype = ctypes.POINTER(ctypes.c_ulong)


def calls(comm):
    """Yield the name, the array and the function of each call."""
    for row_kib in (1, 8, 33, 72):
        x = np.ones((comm.size, row_kib << 8), np.float32)
        for kind in ("allreduce", "reduce_scatter", "allgather", "broadcast", "alltoall"):
            yield f"{kind} {row_kib}", x, getattr(comm, kind)
        yield f"gather {row_kib}", x[0], comm.gather
        yield f"scatter {row_kib}", x, comm.scatter
    symmetric = comm.symmetric_empty(4096, np.float32)
    yield "allreduce, mixed", symmetric if comm.rank % 2 else symmetric.copy(), comm.allreduce

    def late(x):
        time.sleep(0.5 if comm.rank == 5 else 0)
        comm.allreduce(x)

    yield "late", np.ones(2), late


def program(comm):
    seen = counters()
    rows = {}
    for name, x, call in calls(comm):
        comm.barrier()
        for index in range(5):
            seen[index] = 0
        began = time.monotonic()
        call(x)
        rows[name] = (*seen[:5], x.ctypes.data, time.monotonic() - began)
    return rows


def summary(rows):
    copies, shortest, firsts, membarriers, pidfds, arrays, seconds = zip(*rows, strict=True)
    peers = collections.Counter(bisect.bisect(sorted(arrays), first) for first in firsts if first)
    return {
        "copies": sum(copies),
        "shortest": min(filter(None, shortest), default=0),
        "beginning_with_one_peer": max(peers.values(), default=0),
        "membarriers": sum(membarriers),
        "pidfds": sum(pidfds),
        "seconds": max(seconds),
    }


if __name__ == "__main__":
    results = threads.run(int(sys.argv[1]), program)
    print(json.dumps({name: summary([rows[name] for rows in results]) for name in results[0]}))
