"""The cost of detecting stalls and mismatches between ranks of one node.

    mpirun -n 2 python -m bench.detectors

Off means that calls are not compared and waits are not timed. On and off alternate in the same
processes every few calls, hundreds of times, without a pause. A round's time is the slowest rank's.
On a shared machine the mean and even the median mostly show the other load, so the figure is the
difference between the sides' 10 % quantiles, with a 95 % bootstrap interval; medians are shown too.
The watchdog thread, which wakes every few seconds, is timed separately.
"""

from __future__ import annotations

import argparse
import os
from collections.abc import Callable
from functools import partial
from time import perf_counter
from typing import Any

os.environ.setdefault("OMP_NUM_THREADS", "1")

import numpy as np

import hpcai
from bench import step
from bench.harness.cli import new_parser
from bench.harness.machine import machine
from bench.harness.output import print_on_root, table_header, table_row
from bench.harness.timing import seconds_per_call
from hpcai.comm.communicator import Communicator
from hpcai.comm.watchdog import watch

SIZES = (8, 64, 512, 4096, 8192, 65536)
COLUMNS = ("off", "on", "difference", "95 %", "medians off, on")


def main() -> None:
    parser = new_parser("detectors", __doc__)
    parser.add_argument("--rounds", type=int, default=1000, help="rounds for each size")
    parser.add_argument("--calls", type=int, default=50, help="all-reduces in a round")
    parser.add_argument("--steps", type=int, default=600, help="steps of each side")
    arguments = parser.parse_args()
    comm = hpcai.init()
    if not comm.shares_memory:
        raise SystemExit("bench.detectors needs ranks that share memory, and the native kernels")
    print_on_root(comm, f"{comm.size} ranks on one node. {machine(comm)}.\n")
    print_on_root(comm, table_header("all-reduce, f32", "array", *COLUMNS))
    for nbytes in SIZES:
        for kind in ("symmetric", "plain"):
            n = nbytes // 4
            x = comm.symmetric_empty(n) if kind == "symmetric" else np.empty(n, np.float32)
            x[:] = 0
            call = partial(comm.allreduce, x)
            off, on = alternating(comm, call, arguments.rounds, arguments.calls)
            size = f"{nbytes} B" if nbytes < 1024 else f"{nbytes >> 10} KiB"
            print_on_root(comm, table_row(size, kind, *cells(1e6 * off, 1e6 * on, "us")))
    options = step.chosen(argparse.Namespace(model="mlp", hidden="1024,1024", device="cpu"))
    x, y, dataset = step.random_batch(comm, 128)
    run, _ = step.hpcai_side(options, comm, x, y, dataset)
    print_on_root(comm)
    print_on_root(comm, table_header("step of MLP 784-1024-1024-10, batch 128 a rank", *COLUMNS))
    off, on = alternating(comm, run, arguments.steps, 1)
    print_on_root(comm, table_row("one thread a rank", *cells(1e3 * off, 1e3 * on, "ms")))
    assert watch.watch is not None
    begin = perf_counter()
    pauses = [watch.watch.look() for _ in range(1000)]
    share = (perf_counter() - begin) / sum(pauses)
    print_on_root(
        comm,
        "\n"
        f"The watch's thread wakes every {pauses[0]:g} s; what it then does takes {share:.1e} of "
        "the time.",
    )


def alternating(
    comm: Communicator, call: Callable[[], Any], rounds: int, inner: int
) -> tuple[Any, Any]:
    """Return the slowest rank's seconds per call in each round, with detection off and on."""
    nodes = [member._memory.native for member in comm.family if member._memory is not None]
    times = np.zeros((2, rounds))
    for i in range(rounds + 2):
        for on in (False, True) if i % 2 else (True, False):
            for native in nodes:  # local to each rank: skipping checks does not affect other ranks
                native.checks = on
            for _ in range(1 + inner // 10):
                call()
            # the first two rounds are overwritten
            times[int(on), i - 2] = seconds_per_call(call, inner)
    for native in nodes:
        native.checks = True
    comm.allreduce(times, "max")
    return times[0], times[1]


def cells(off: Any, on: Any, unit: str) -> list[str]:
    """Return both sides' 10 % quantiles, their difference with its interval, and the medians."""

    def first_decile(values: Any) -> Any:
        return np.quantile(values, 0.1, axis=-1)

    rng = np.random.default_rng(0)
    index = rng.integers(0, len(off), (1000, len(off)))
    low, high = np.quantile(first_decile(on[index]) - first_decile(off[index]), (0.025, 0.975))
    difference = first_decile(on) - first_decile(off)
    return [
        f"{first_decile(off):.3f} {unit}",
        f"{first_decile(on):.3f} {unit}",
        f"{difference:+.3f} {unit} ({difference / first_decile(off):+.2%})",
        f"{low:+.3f} to {high:+.3f}",
        f"{np.median(off):.3f}, {np.median(on):.3f}",
    ]


if __name__ == "__main__":
    main()
