"""`mpirun --with-ft ulfm -n 7 python killed.py SEED FILE`: rank after rank is killed in the midst
of collectives, each time of another way, until two are left.

Those that live must get RankFailed soon, while nobody writes into their arrays any more, and go on
with right results. Each kill is a line in FILE, as the launcher may lose what ranks print when
others end.

The moment is drawn from the time that calls took before, so that it lies within the kernels as well
as between calls.
"""

import contextlib
import os
import signal
import sys
import threading
import time

import numpy as np

import hpcai
from hpcai.comm.communicator import Communicator
from hpcai.comm.jobs import elastic, ending
from hpcai.comm.transport.mpi import deadlines
from hpcai.errors import RankFailed, RanksLost

WAYS = {"segments": 1 << 30, "attached": 0, "symmetric": 0, "messages": 0, "nodes": 0}
"""Up to how many bytes arrays pass through segments."""

RANKS = len(WAYS) + 2
LENGTHS = [3_000, 100_000, 1_000_000]
LIMIT_S = 10.0
STILL_S = 0.05


def allreduce(comm, x):
    return comm.allreduce(x, out=x), comm.size * (comm.size + 1) // 2


def alltoall(comm, x):
    rows = x.reshape(comm.size, -1)
    return comm.alltoall(rows, out=rows).sum(0), comm.size * (comm.size + 1) // 2


def broadcast(comm, x):
    return comm.broadcast(x, comm.size - 1), comm.size


def allgather(comm, x):
    return comm.allgather(x, out=x)[comm.chunk(x.size, comm.size - 1)], comm.size


CALLS = [allreduce, alltoall, broadcast, allgather]


def repeated(comm, call, x, until_s=0.0):
    """Make the call three times, or for so long, and see that its results are right; returns the
    seconds of one.
    """
    count = 0
    began = time.monotonic()
    while count < 3 or time.monotonic() < began + until_s:
        x[:] = comm.rank + 1
        result, expected = call(comm, x)
        assert (result == expected).all(), (
            f"{call.__name__} on {comm.size} ranks: {result[result != expected][:9]}, not "
            f"{expected}"
        )
        count += 1
    return (time.monotonic() - began) / count


def struck(comm, call, x, victim, moment):
    """Have the rank `victim` killed while all make the call; returns about how long ago that was."""
    died = time.monotonic()
    # from the start: by messages the victim may be through while others still need it
    with contextlib.suppress(RankFailed):
        took = repeated(comm, call, x)
        died = time.monotonic() + took * moment
        if comm.rank == victim:
            threading.Timer(took * moment, os.kill, (os.getpid(), signal.SIGKILL)).start()
        repeated(comm, call, x, LIMIT_S)
        raise AssertionError(f"{call.__name__}: rank {victim} was killed, and nobody noticed")
    return time.monotonic() - died


def require_still(x, description):
    seen = x.copy()
    time.sleep(STILL_S)
    assert (seen == x).all(), f"{description}: somebody wrote into an array after RankFailed"


def share_memory_for(way):
    """Have the next communicator share memory: on one node, on simulated nodes, or not at all."""
    os.environ["HPCAI_NODE"] = str(int(way != "messages"))
    os.environ["HPCAI_RANKS_PER_NODE"] = "2" if way == "nodes" else str(RANKS)


def gone_on(comm):
    """The communicator of those that live."""
    with deadlines.collective_deadline("the recovery from a failure", RanksLost.exit_code):
        comm.transport.revoke()
        shrunk = Communicator(comm.transport.shrink())
    elastic.adopt(shrunk)
    return shrunk


def main(seed, report_file):
    rng = np.random.default_rng(seed)
    ways = [str(way) for way in rng.permutation(list(WAYS))]
    share_memory_for(ways[0])
    comm = hpcai.init()
    comm.transport.connect_all()
    for way, following in zip(ways, [*ways[1:], ""], strict=True):
        assert comm.shares_memory == (way not in ("messages", "nodes"))
        call = CALLS[rng.integers(len(CALLS))]
        n = int(rng.choice(LENGTHS)) // comm.size * comm.size
        victim = int(rng.integers(comm.size))
        moment = rng.uniform(0, 3)
        description = f"{way}, {call.__name__} of {n} on {comm.size} ranks"
        x = comm.symmetric_empty(n) if way == "symmetric" else np.empty(n, np.float32)
        with comm.staged_up_to(WAYS[way]) if comm.shares_memory else contextlib.nullcontext():
            noticed_s = struck(comm, call, x, victim, moment)
        if way in ("segments", "attached"):  # else others may write until all have noticed
            require_still(x, description)
        share_memory_for(following)
        began = time.monotonic()
        comm = gone_on(comm)
        took_s = time.monotonic() - began
        require_still(x, description)
        if comm.rank == 0:
            with open(report_file, "a") as file:
                print(
                    f"{description}: rank {victim} killed, noticed after {noticed_s:.3f} s, "
                    f"shrunk in {took_s:.3f} s",
                    file=file,
                )
    return 0


if __name__ == "__main__":
    sys.exit(ending.end(main(int(sys.argv[1]), sys.argv[2])))
