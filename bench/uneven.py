"""Steps with one rank at half speed, with equal shares of the batch and with --balance auto.

    mpirun -n 2 python -m bench.uneven

The last rank waits after forward and backward, and after each update, for as long as they took. A
run of some steps finds the shares. Then steps with these shares, steps with equal shares, and
training of each rank for itself take turns. The ideal step is the batch divided by the sum of the
speeds of ranks that train for themselves in the same turn: so it has no communication.
"""

from __future__ import annotations

import functools
import os
import statistics
import tempfile
from collections.abc import Callable
from time import perf_counter
from typing import Any

os.environ.setdefault("OMP_NUM_THREADS", "1")

import hpcai
from bench.harness.cli import new_parser
from bench.harness.machine import machine
from bench.harness.output import print_header, print_row
from bench.harness.stats import median_ratio
from bench.strategies import start_run, steps
from hpcai.comm.communicator import Communicator
from hpcai.parallel.pipeline import Pipeline
from hpcai.strategies import sharded
from hpcai.train.loop import fit
from hpcai.train.options.parser import parse

COMMON = "--data mnist --model mlp --hidden 512,512 --checkpoint-steps 0"
INNER = 3
"""Steps of a turn."""


def at_half_speed(work: Callable[..., Any]) -> Callable[..., Any]:
    """Return a function that does the same in twice the time."""

    @functools.wraps(work)
    def slower(*args: Any, **named: Any) -> Any:
        begin = perf_counter()
        returned = work(*args, **named)
        end = 2 * perf_counter() - begin
        while perf_counter() < end:
            pass
        return returned

    return slower


def balanced_shares(comm: Communicator, flags: str, count: int) -> tuple[int, ...]:
    """Return the shares after a run of this many steps."""
    with tempfile.TemporaryDirectory() as folder:
        shared_folder = comm.allgather_object(folder)[0]
        summary = fit(
            parse(f"{flags} --balance auto --steps {count} --run-dir {shared_folder}/run".split()),
            comm,
        )
    return tuple(comm.allgather_object(summary)[0]["shares"])


def main() -> None:
    parser = new_parser("uneven", __doc__)
    parser.add_argument("--batch", type=int, default=1024)
    parser.add_argument(
        "--steps", type=int, default=50, help="steps of the run that finds the shares"
    )
    parser.add_argument("--rounds", type=int, default=15)
    arguments = parser.parse_args()
    comm = hpcai.init()
    if comm.rank == comm.size - 1:
        Pipeline.run = at_half_speed(Pipeline.run)  # type: ignore[method-assign]
        sharded.update = at_half_speed(sharded.update)
    flags = f"{COMMON} --batch {arguments.batch}"
    shares = balanced_shares(comm, flags, arguments.steps)
    single = comm.split(comm.rank)
    local_batch = arguments.batch // comm.size
    assert single is not None
    alone = start_run(f"{COMMON} --batch {local_batch}", single)
    sides = {"equal": start_run(flags, comm), "auto": start_run(f"{flags} --balance auto", comm)}
    sides["auto"][2].balance.shares = shares

    times: dict[str, list[float]] = {"ideal": [], **{name: [] for name in sides}}
    for turn in range(1 + arguments.rounds):
        at = range(INNER * turn, INNER * (turn + 1))
        for name, run in sides.items():
            steps(*run, at[:1])
            comm.barrier()
            begin = perf_counter()
            steps(*run, at)
            comm.barrier()
            times[name].append((perf_counter() - begin) / INNER)
        steps(*alone, at[:1])
        comm.barrier()
        begin = perf_counter()
        count = 0
        while perf_counter() - begin < INNER * times["equal"][-1]:
            # the same time on all ranks, since cores slow each other
            steps(*alone, at[:1])
            count += 1
        times["ideal"].append(
            arguments.batch
            / sum(comm.allgather_object(local_batch * count / (perf_counter() - begin)))
        )
    if comm.rank == 0:
        print(
            "\n"
            f"{machine(comm)}\n"
            f"shares after {arguments.steps} steps: {' '.join(map(str, shares))}\n"
        )
        print_header("`--balance`", "ms a step", "of the ideal step")
        for name, values in times.items():
            ratio = median_ratio(values[1:], times["ideal"][1:])
            print_row(name, f"{1e3 * statistics.median(values[1:]):.1f}", f"{ratio:.2f}")


if __name__ == "__main__":
    main()
