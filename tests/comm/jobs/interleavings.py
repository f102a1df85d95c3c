"""A host program in mpi4py with hpcai's calls between its own, in random orders that all ranks draw
alike.

mpirun -n 3 python -m tests.comm.jobs.interleavings [FIRST_SEED] COUNT
"""

import random
import sys
from functools import partial

import numpy as np

import hpcai

LONG = 1 << 17
"""Elements of a message that no library sends without its receiver."""


class Host:
    """The host's communicators, and its pending work as functions that finish and check it."""

    def __init__(self, MPI):
        self.MPI = MPI
        self.world = MPI.COMM_WORLD.Dup()
        self.comms = [self.world.Dup()]
        self.pending = []
        self.window = (
            MPI.Win.Create(np.zeros(1, np.int64), comm=self.world) if self.world.size > 1 else None
        )
        self.added = 0

    def run(self, seed):
        """Make one interleaving. The draws do not depend on the rank."""
        self.rng = random.Random(seed)
        steps = [
            self.reduce,
            self.wildcard,
            self.host_collective,
            self.message_first,
            self.lock,
            self.beside,
            self.finish,
        ]
        steps += [self.reduce, *[self.renew] * (self.rng.random() < 0.25)]
        self.rng.shuffle(steps)
        for step in steps:
            step(self.rng.choice(self.comms))
        self.finish(None)
        if len(self.comms) > 3 and (old := self.comms.pop(0)):
            old.Free()

    def close(self):
        if self.window is not None:
            self.world.Barrier()
            self.window.Lock(0)
            self.window.Get(total := np.zeros(1, np.int64), 0)
            self.window.Unlock(0)
            assert total[0] == self.added
            self.window.Free()
        for comm in filter(None, [*self.comms, self.world]):
            comm.Free()

    def renew(self, _):
        """Make a communicator by Dup, or by a Split that may leave ranks out and reverse them."""
        colors = [self.rng.choice([0, 0, 0, 1, self.MPI.UNDEFINED]) for _ in range(self.world.size)]
        key = self.rng.choice([1, -1]) * self.world.rank
        self.comms.append(
            self.world.Dup()
            if self.rng.random() < 0.3
            else self.world.Split(colors[self.world.rank], key)
        )

    def drawn_sum(self, comm):
        """Return an array of this rank, its algorithm, and a function that checks the sum."""
        n = self.rng.choice([1, 7, 3000, 70_000])
        dtype = self.rng.choice([np.float32, np.complex128, np.uint32])
        algorithm = self.rng.choice(["auto", "auto", "auto", "ring", "mpi"])
        base = self.rng.randrange(1000)
        values = (np.arange(n) % 100 + base).astype(dtype) * (
            1 + 2j if dtype is np.complex128 else 1
        )

        def check(x):
            assert np.array_equal(x, values * (comm.size * (comm.size + 1) // 2))

        return values * (comm.rank + 1 if comm else 0), algorithm, check

    def reduce(self, comm):
        x, algorithm, check = self.drawn_sum(comm)
        if comm:
            check(hpcai.init(comm).allreduce(x, self.MPI.SUM, out=x, algorithm=algorithm))

    def beside(self, comm):
        """The host makes a collective while hpcai's runs in the background."""
        x, algorithm, check = self.drawn_sum(comm)
        if comm:
            request = hpcai.init(comm).iallreduce(x, algorithm=algorithm)
            comm.Allreduce(self.MPI.IN_PLACE, ones := np.ones(1))
            check(request.wait())
            assert ones[0] == comm.size

    def wildcard(self, comm):
        """A receive from any rank with any tag, which would take any message that hpcai sent on
        this communicator.
        """
        if comm:
            got = np.zeros(LONG, np.uint8)
            status = self.MPI.Status()
            request = comm.Irecv(got, self.MPI.ANY_SOURCE, self.MPI.ANY_TAG)
            self.pending.append(partial(self._end_wildcard, comm, request, got, status))

    def _end_wildcard(self, comm, request, got, status):
        comm.Send(np.full(1, 7, np.uint8), (comm.rank + 1) % comm.size, 123)
        request.Wait(status)
        assert (status.tag, status.count, got[0]) == (123, 1, 7)

    def host_collective(self, comm):
        if comm:
            x = np.full(LONG // 8, comm.rank, np.float64)
            request = comm.Iallreduce(self.MPI.IN_PLACE, x)

            def end():
                request.Wait()
                assert (x == comm.size * (comm.size - 1) // 2).all()

            self.pending.append(end)

    def drawn_pair(self):
        return self.rng.sample(range(self.world.size), 2) if self.world.size > 1 else (-1, -1)

    def message_first(self, _):
        """A rank comes to hpcai's collective only after a long message, whose sender or receiver
        already waits in it.
        """
        (early, late), early_sends = self.drawn_pair(), self.rng.random() < 0.5
        x = np.full(2 * LONG, self.world.rank, np.int32)
        request = self.MPI.REQUEST_NULL
        if self.world.rank == early:
            request = self.world.Issend(x, late) if early_sends else self.world.Irecv(x, late)
        elif self.world.rank == late:
            self.world.Recv(x, early) if early_sends else self.world.Ssend(x, early)
        self.reduce(self.world)
        request.Wait()
        assert self.world.rank not in (early, late) or (x == (early if early_sends else late)).all()

    def lock(self, _):
        """A rank adds to the window of rank 0, which may already wait in hpcai's collective."""
        if self.window is not None:
            self.added += 1
            if self.world.rank == self.rng.randrange(1, self.world.size):
                self.window.Lock(0)
                self.window.Accumulate(np.ones(1, np.int64), 0)
                self.window.Unlock(0)
        self.reduce(self.world)

    def finish(self, _):
        while self.pending:
            self.pending.pop(0)()


def run(seeds):
    from mpi4py import MPI

    host = Host(MPI)
    for seed in seeds:
        host.run(seed)
    host.close()


if __name__ == "__main__":
    first, count = (0, int(sys.argv[1])) if len(sys.argv) == 2 else map(int, sys.argv[1:])
    run(range(first, first + count))
    print(f"{count} interleavings, no wrong sum")
