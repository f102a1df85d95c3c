"""Throughput of a parameter server, and its gain when one worker is slow.

    mpirun -n 3 python -m bench.servers --carry     # 2 workers and 1 server exchange 64 MiB
    mpirun -n 5 python -m bench.servers --slow 4    # one of 4 workers is 4 times slower
    mpirun -n 4 python -m bench.servers --copies    # 2 workers; 2 servers with and without replicas

--carry compares with the same protocol by MPI_Send and MPI_Recv of whole arrays, in turn in the
same run. --slow compares with synchronous steps of the 4 workers; a sample's work is a sleep, so
that 2 cores do for all ranks. --copies has real work.
"""

from __future__ import annotations

import functools
import os
import statistics
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import numpy as np

from bench.harness.cli import new_parser
from bench.harness.output import print_row
from bench.harness.stats import paired_ratios
from bench.harness.timing import interleaved, slowest_rank_seconds
from bench.strategies import make_steps, start_run

if TYPE_CHECKING:
    from hpcai.comm.communicator import Communicator

os.environ.setdefault("OMP_NUM_THREADS", "1")

ELEMENTS = 1 << 24
ROUNDS = 7

EXCHANGES = 6
"""The exchanges of each worker in a round of --carry."""

SAMPLE_S = 0.001
BATCH = 64

STEPS = 30
"""The timed steps of --slow."""

COPY_STEPS = 24
"""The steps in a round of --copies."""


def replica_of(flags: str, comm: Communicator, width: int) -> tuple[Any, Any, Any]:
    """Return the options, data and a fresh replica of a model with about 64 * width parameters."""
    return start_run(f"--hidden {width} --batch {BATCH} --optimizer sgd --lr 1e-6 {flags}", comm)


def throughput(comm: Communicator) -> None:
    """Print the bytes a second that workers push and pull, and the ratio to whole arrays by MPI."""
    from hpcai.strategies.strategy import StepReport

    _, _, replica = replica_of("--strategy ps:async", comm, ELEMENTS // 75)
    side = replica.state.side
    params = replica.params
    grads = replica.buffers.grads
    workers = comm.size - 1
    server = comm.size - 1
    raw = comm.transport.comm  # type: ignore[attr-defined]
    optimizer = replica.state.served.base.optimizer
    received = np.zeros_like(params)

    def push(at: int) -> StepReport:
        for i in range(len(replica.buckets)):
            side.fill(i)
        side.push(1e-6, 1.0)
        return StepReport(0.0, 1, 0.0, 0.0, 0.0, replica.votes)

    def by_mpi() -> None:
        from mpi4py import MPI

        status = MPI.Status()
        for _ in range(EXCHANGES * (workers if comm.rank == server else 1)):
            if comm.rank == server:
                raw.Recv(received, status=status)
                optimizer.update(params, received, {}, 0, 1e-6, 1.0)
                raw.Send(params, status.Get_source())
            else:
                raw.Send(grads, server)
                raw.Recv(params, server)

    def ours() -> None:
        make_steps(replica, push, range(EXCHANGES))

    sides = {"hpcai": ours, "whole arrays by MPI": by_mpi}
    times = interleaved(comm, sides, ROUNDS, 1)
    if comm.rank == 0:
        nbytes = 2 * params.nbytes * workers * EXCHANGES
        for name, seconds in times.items():
            print_row(name, f"{nbytes / statistics.median(seconds) / 1e9:.2f} GB/s")
        ratios = paired_ratios(times["whole arrays by MPI"], times["hpcai"])
        print(
            f"{statistics.median(ratios):.2f} times as many bytes; in single rounds "
            f"{min(ratios):.2f} to {max(ratios):.2f}"
        )


def steps_of(run: tuple[Any, Any, Any], sample_s: float = 0.0) -> Callable[[int], None]:
    """Return a function that makes so many steps.

    run: from `replica_of`; sample_s: seconds that a sample takes besides.
    """
    from hpcai.train.planning import from_options
    from hpcai.train.step import train_step
    from hpcai.train.training import load_batch, sample_buffer

    options, dataset, replica = run
    rows = sample_buffer(dataset, options.batch, replica)

    def compute(at: int) -> Any:
        x, target, samples = load_batch(dataset, from_options.batching(options), replica, at, rows)
        time.sleep(sample_s * len(x))
        return train_step(replica, x, target, samples, at, options.lr)

    return lambda count: make_steps(replica, compute, range(count))


def copies(comm: Communicator) -> None:
    """Print the time of a step with and without copies of the servers' slices."""
    flags = "--strategy ps:async --servers 2 --hidden 1024,1024 --batch 256 --optimizer adam"
    works = [
        steps_of(replica_of(f"{flags} --redundancy {copied}", comm, 1024)) for copied in (0, 1)
    ]
    sides: dict[str, Callable[[], None]] = {
        str(copied): functools.partial(work, COPY_STEPS) for copied, work in enumerate(works)
    }
    without, kept = interleaved(comm, sides, ROUNDS, 1).values()
    if comm.rank == 0:
        ratios = sorted(paired_ratios(kept, without))
        times = [
            f"{1000 * statistics.median(seconds) / COPY_STEPS:.1f}" for seconds in (without, kept)
        ]
        print(
            f"a step takes {times[0]} ms without copies, {times[1]} ms with them: "
            f"{statistics.median(ratios):.2f} times as long"
        )
        print(f"in single rounds {', '.join(f'{ratio:.2f}' for ratio in ratios)}")


def slow(comm: Communicator, factor: float) -> None:
    """Print the samples a second of each strategy with worker 0 slower by this factor."""
    workers = comm.split(0 if comm.rank < comm.size - 1 else None)
    speeds = {}
    for name in ("sync", "ps", "ps:async", "ps:ssp:4", "gossip:async"):
        group = comm if name.startswith("ps") else workers
        if group is not None:
            sample_s = SAMPLE_S * (factor if comm.rank == 0 else 1.0)
            work = steps_of(replica_of(f"--strategy {name}", group, 64), sample_s)
            work(3)
            speeds[name] = (
                STEPS * BATCH / slowest_rank_seconds(group, functools.partial(work, STEPS))
            )
        comm.barrier()
    if comm.rank == 0:
        for name, speed in speeds.items():
            print_row(f"`{name}`", f"{speed:,.0f} samples/s", f"{speed / speeds['sync']:.2f}")


def main() -> None:
    import hpcai

    parser = new_parser("servers", __doc__)
    parser.add_argument(
        "--carry", action="store_true", help="bytes a second between workers and a server"
    )
    parser.add_argument(
        "--slow", type=float, default=0.0, help="worker 0 needs so many times as long for a sample"
    )
    parser.add_argument(
        "--copies", action="store_true", help="the cost of copies of the servers' slices"
    )
    arguments = parser.parse_args()
    comm = hpcai.init()
    if arguments.carry:
        throughput(comm)
    if arguments.copies:
        copies(comm)
    if arguments.slow:
        slow(comm, arguments.slow)


if __name__ == "__main__":
    main()
