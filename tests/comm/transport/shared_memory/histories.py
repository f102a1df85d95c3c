"""`python -m tests.comm.transport.shared_memory.histories COUNT [SEED]`: random collectives among
processes, of which one is late, frozen, killed or interrupted.

Every call that succeeds must have the right result. No call may change a byte beside its array, and
after a call that failed no byte may change at all. The time limit is so short that it also passes
by chance; every outcome is checked alike.
"""

import collections
import ctypes
import mmap
import os
import random
import signal
import struct
import sys
import threading
import time
import traceback

import numpy as np

from hpcai.comm.algorithms.schedule import ARRAY, piece_table, split
from hpcai.comm.base import domains
from hpcai.comm.checking import checks
from hpcai.comm.transport.shared_memory import barriers, node
from hpcai.common import linux
from hpcai.common.xp import CODES
from hpcai.ops import native

KINDS = ("allreduce", "reduce_scatter", "allgather", "broadcast", "alltoall")
FAULTS = ("late", "frozen", "frozen", "killed", "interrupted")
ELEMENTS = 5 << 17
UNTOUCHED = -7
TIMEOUT_S = 0.08
CALLS = 3
STARTING, CALLING, STOPPED, RETURNED, REUSED = range(5)
"""The states of a rank; a killed rank counts as REUSED."""

LIBC = ctypes.CDLL("librt.so.1")
PRELOADED = ctypes.CDLL(None)


def until(condition):
    end = time.monotonic() + 300
    while not condition():
        assert time.monotonic() < end, "timed out"
        time.sleep(0.001)


def signal_after(number, nanoseconds):
    """Have Linux send this process a signal, also one that no handler can catch; returns the timer."""
    timer = ctypes.c_void_p()
    assert (
        LIBC.timer_create(
            time.CLOCK_MONOTONIC, struct.pack("Pii48x", 0, number, 0), ctypes.byref(timer)
        )
        == 0
    )
    assert LIBC.timer_settime(timer, 0, struct.pack("4l", 0, 0, 0, nanoseconds), None) == 0
    return timer


def values(rank, n):
    return np.arange(n, dtype=np.int32) + 1_000_003 * rank


def is_right(kind, x, rank, size, root):
    chunks = [split(x.size, size, owner) for owner in range(size)]
    inputs = [values(owner, x.size) for owner in range(size)]
    if kind == "gather":
        return is_right("allgather" if rank == root else "broadcast", x, rank, size, rank)
    if kind in ("allgather", "alltoall"):
        return (
            x
            == np.concatenate(
                [inputs[r][chunks[r if kind == "allgather" else rank]] for r in range(size)]
            )
        ).all()
    defined = chunks[rank] if kind == "reduce_scatter" else slice(None)
    return (x == (inputs[root] if kind == "broadcast" else sum(inputs)))[defined].all()


def gather(kernels, rank, size, x, root, key):
    """Copy each rank's chunk of x to the root's x."""
    offer = x[split(x.size, size, rank)].copy()
    ranks = np.arange(size if rank == root else 0)
    pieces = piece_table(ranks, 0, ARRAY, ranks * offer.nbytes, offer.nbytes)
    sizes = offer.nbytes, offer.nbytes
    return kernels.fetch(
        offer.ctypes.data, *sizes, False, True, pieces.ctypes.data, len(pieces), (x, x, x), key
    )


class History:
    def __init__(self, seed):
        self.rng = rng = random.Random(seed)  # forked ranks go on drawing the same numbers
        self.size = rng.randint(2, 5)
        self.fault = rng.choice(FAULTS)
        self.victim = rng.randrange(self.size)
        self.faulty_call = rng.randrange(CALLS - 1)
        self.slots = np.frombuffer(mmap.mmap(-1, self.size * native.slot_bytes()), np.uint8)
        self.states, self.statuses = np.frombuffer(mmap.mmap(-1, 2 * self.size), np.uint8).reshape(
            2, -1
        )
        self.file = linux.memfd_create("heap")
        os.ftruncate(self.file, self.size * ELEMENTS * 4)
        self.heap = np.frombuffer(mmap.mmap(self.file, 0), np.int32).reshape(self.size, -1)

    def others_are(self, state, rank):
        return (np.delete(self.states, rank) >= state).all()

    def run(self):
        """Start the ranks, and thaw a frozen one after all others have reused their memory.

        Returns whether all was right.
        """
        ranks = {self.start(rank): rank for rank in range(self.size)}
        right = True
        while ranks:
            pid, status = os.waitpid(-1, os.WUNTRACED)
            if os.WIFSTOPPED(status):
                self.states[self.victim] = STOPPED
                until(lambda: self.others_are(REUSED, self.victim))
                os.kill(pid, signal.SIGCONT)
            else:
                self.states[ranks.pop(pid)] = REUSED
                right &= status == 0 or (self.fault == "killed" and status == signal.SIGKILL)
        os.close(self.file)
        return right

    def start(self, rank):
        if pid := os.fork():
            return pid
        try:
            self.be_rank(rank)
        except BaseException:
            traceback.print_exc()
            self.states[rank] = REUSED
            os._exit(1)
        os._exit(0)

    def connect(self, rank):
        kernels = native.node(rank, self.size, self.slots, TIMEOUT_S, True)
        kernels.add_block(1, self.heap.ctypes.data, ELEMENTS * 4, self.file)
        kernels.serve_python(threading.get_ident(), None, 0, print)
        kernels.use_membarrier(self.rng.random() < 0.7 and kernels.register_membarrier())
        count = self.rng.choice([1, 1, 2, 3])
        node_domains = domains.named([self.rng.randrange(count) for _ in range(self.size)])
        groups = self.rng.choice(["flat", "numa", "numa", "one"])
        kernels.arrange(node_domains, *barriers.tree(groups, node_domains, caches=()))
        kernels.grace_s = 0.01
        kernels.unshared_bytes = self.rng.choice([0, 8192])
        native.kernels().allow_attach(os.getppid())
        self.states[rank] = CALLING
        until(lambda: self.others_are(CALLING, rank))
        kernels.watch()
        kernels.attaches = self.rng.random() < 0.8
        return kernels

    def be_rank(self, rank):
        rng = self.rng
        buffers = (np.empty(ELEMENTS, np.int32), self.heap[rank])
        for memory in buffers:
            memory[:] = UNTOUCHED
        kernels = self.connect(rank)
        for number in range(CALLS):
            kind = rng.choice([*KINDS, "gather"])
            root = rng.randrange(self.size)
            start = rng.randrange(2000)
            n = rng.choice([2, 300, 20_000, 130_000, 130_000]) * self.size
            x = buffers[rng.choice([0, 0, 1, 1, rank % 2])][start : start + n]
            x[:] = values(rank, n)
            references = sys.getrefcount(x)
            self.statuses[rank] = status = self.call(kernels, rank, number, kind, x, root)
            assert status != node.MISMATCH
            if status != node.DONE:
                break
            assert is_right(kind, x, rank, self.size, root), f"a wrong result of {kind}"
            x[:] = UNTOUCHED
        self.states[rank] = RETURNED
        if sys.getrefcount(x) > references:
            # the kernels keep the array, since a rank that runs may be within a system call
            until(lambda: self.others_are(STOPPED, rank))
        x[:] = UNTOUCHED
        self.states[rank] = REUSED
        until(lambda: self.others_are(REUSED, rank))
        assert all((memory == UNTOUCHED).all() for memory in buffers), (
            f"memory of rank {rank} changed after {kind}"
        )

    def call(self, kernels, rank, number, kind, x, root):
        def interrupt(number, frame):
            if kernels.waiting_since:
                raise KeyboardInterrupt

        source = None
        if kind in ("allreduce", "broadcast", "alltoall") and self.rng.choice([0, rank % 2, 1]):
            source = x.copy()
        fault = self.fault if number == self.faulty_call else ""
        timer = None
        chance = self.rng.random()
        if fault == "interrupted":
            signal.signal(signal.SIGALRM, interrupt)
            signal.setitimer(signal.ITIMER_REAL, 0.02)
        if fault and rank == self.victim:
            if fault in ("late", "interrupted"):
                time.sleep(TIMEOUT_S * (0.5 + 1.5 * chance))
            elif (
                fault == "frozen"
                and chance > 0.5
                and hasattr(PRELOADED, "freeze_before_next_write")
            ):
                PRELOADED.freeze_before_next_write()
            else:
                time.sleep(0.005)  # the last rank to arrive begins its work at once
                timer = signal_after(
                    signal.SIGSTOP if fault == "frozen" else signal.SIGKILL,
                    1 + int(chance**2 * (x.size + 5e4)),
                )
        try:
            if kind == "gather":
                return gather(kernels, rank, self.size, x, root, [number])
            work = checks.KINDS.index(kind), CODES[x.dtype], 0, 1, root, x, [number], self.size
            return kernels.collective(*work, source)
        except KeyboardInterrupt:
            return node.INTERRUPTED
        finally:
            if timer is not None:
                LIBC.timer_delete(timer)


def main(count, first_seed=0):
    outcomes = collections.Counter()
    wrong = []
    for seed in range(first_seed, first_seed + count):
        history = History(seed)
        wrong += [] if history.run() else [seed]
        outcomes[history.fault, node.STATUSES[history.statuses.max()]] += 1
    for (fault, status), times in sorted(outcomes.items()):
        print(f"{fault:12} {status:12} {times}")
    print(
        f"{count - len(wrong)} of {count} histories were right",
        *([f"(wrong: seeds {wrong})"] if wrong else []),
    )
    return bool(wrong)


if __name__ == "__main__":
    sys.exit(main(*map(int, sys.argv[1:])))
