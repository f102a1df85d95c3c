"""What `hpcai.Run` adds to a step of a program's own loop.

    mpirun -n 2 python -m bench.training.own_loop

The loops do nothing else. The rival is the hand-written vote on signals, one MPI_Allreduce in each
step.
"""

from __future__ import annotations

import statistics
import tempfile
from collections.abc import Callable
from functools import partial
from time import perf_counter

import numpy as np

import hpcai
from bench.harness.cores import bind_to_core
from bench.harness.machine import machine
from bench.harness.output import print_header, print_row
from hpcai.comm.communicator import Communicator

STEPS = 50_000
ROUNDS = 7


def vote_by_hand(comm: Communicator, folder: str) -> float:
    """Return the seconds of a loop that only agrees on signals, with mpi4py."""
    from mpi4py import MPI

    vote = np.zeros(1)
    began = perf_counter()
    for _ in range(STEPS):
        MPI.COMM_WORLD.Allreduce(MPI.IN_PLACE, vote)
    return perf_counter() - began


def with_run(values: int, tracks: bool, comm: Communicator, folder: str) -> float:
    """Return the seconds of a `run.steps` loop, with its metrics file and last checkpoint."""
    logged = {f"value{i}": 1 / (i + 3) for i in range(values)}
    with hpcai.Run(folder, comm) as run:
        run.track(count=0)
        steps = run.steps(STEPS)
        began = perf_counter()
        for step in steps:
            if logged:
                run.log(**logged)
            if tracks or step == 0:
                run.track(count=step + 1)
        return perf_counter() - began


LOOPS: dict[str, Callable[[Communicator, str], float]] = {
    "a vote by `MPI_Allreduce`": vote_by_hand,
    "`run.steps`": partial(with_run, 0, False),
    "and `run.log` of 1 value": partial(with_run, 1, False),
    "and `run.log` of 3 values": partial(with_run, 3, False),
    "and `run.log` of 1 value, and `run.track`": partial(with_run, 1, True),
}


def main() -> None:
    comm = hpcai.init()
    bind_to_core(comm)
    seconds: dict[str, list[float]] = {name: [] for name in LOOPS}
    with tempfile.TemporaryDirectory() as local_folder:
        folder = comm.broadcast_object(local_folder)
        for round_number in range(ROUNDS):
            for i, (name, loop) in enumerate(LOOPS.items()):
                comm.barrier()
                seconds[name].append(
                    comm.allreduce_object(loop(comm, f"{folder}/{round_number}-{i}"), max)
                )
        comm.barrier()
    if comm.rank == 0:
        print(f"{machine(comm)}; {comm.layout}\n")
        print_header("a step of", "us")
        for name, times in seconds.items():
            print_row(name, f"{1e6 * statistics.median(times) / STEPS:.1f}")


if __name__ == "__main__":
    main()
