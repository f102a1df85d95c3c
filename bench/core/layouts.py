"""Collectives on hosts of several ranks, against each MPI at its defaults and at its best.

    make bench-mpis
    python -m bench.core.layouts build/mpis/*    # as root

Each setting of an MPI is a job of its own, which takes turns with hpcai's job over that MPI. A cell
has the MPI's time over hpcai's, and in brackets the bytes on its busiest link, in arrays.
"""

from __future__ import annotations

import statistics
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import numpy as np

from bench.core.rival_settings import ON_FULL_HOSTS
from bench.harness import link
from bench.harness.cli import new_parser
from bench.harness.jobs import Job, answer_lines
from bench.harness.machine import processor
from bench.harness.output import print_header, print_row
from bench.harness.processes import ROOT, launcher_of, mpi_of
from bench.harness.stats import Interval, ratio_with_interval

NBYTES = 6 << 20
LAPS = {"allreduce": 2, "reduce_scatter": 1, "allgather": 1}


class Comparison(NamedTuple):
    """An MPI's setting beside hpcai. arrays: the bytes on the busiest link."""

    ratio: Interval
    setting: str
    arrays: float
    hpcai_s: float
    hpcai_arrays: float

    def __str__(self) -> str:
        return f"{self.ratio[0]:.2f} ({self.arrays:.2f})"


def main() -> None:
    parser = new_parser("core.layouts", __doc__)
    parser.add_argument("mpis", nargs="+", type=Path, help="a virtual environment for each MPI")
    parser.add_argument("--layouts", nargs="+", default=["3x2", "2x4"], help="HOSTSxRANKS")
    parser.add_argument("--rate", default="300mbit")
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    print(f"{processor()}\n")
    print_header("layout", "MPI", "call", "limit, ms", "hpcai, ms", "default", "best", "setting")
    for layout in options.layouts:
        hosts, per_host = map(int, layout.split("x"))
        for prefix in options.mpis:
            found = compare(prefix.resolve(), hosts, per_host, options.rate, options.rounds)
            for call, (default, *others) in found.items():
                best = min(default, *others)
                limit = f"{1e3 * link.ring_seconds(LAPS[call] * NBYTES, hosts, options.rate):.0f}"
                own = f"{1e3 * best.hpcai_s:.0f} ({best.hpcai_arrays:.2f})"
                print_row(layout, mpi_of(prefix), call, limit, own, default, best, best.setting)


def compare(
    prefix: Path, hosts: int, per_host: int, rate: str, rounds: int
) -> dict[str, list[Comparison]]:
    """Return for each call the comparison with each setting of an MPI, the default first."""

    def start(side: str, variables: dict[str, str]) -> Job:
        launcher, environment = launcher_of(prefix, hosts * per_host, rate, variables, hosts)
        program = [f"{prefix}/bin/python", "-m", "bench.core.layouts", "--rank", side]
        return Job([*launcher, *program], hosts * per_host, environment, ROOT)

    def slowest(job: Job, call: str) -> np.ndarray:
        return np.array([answer.split() for answer in job.ask(call)], float).max(0)

    found: dict[str, list[Comparison]] = {call: [] for call in LAPS}
    with start("hpcai", {}) as ours:
        for setting, variables in ON_FULL_HOSTS[mpi_of(prefix)].items():
            with start("mpi", variables) as rival:
                for call in LAPS:
                    turns = [
                        [*slowest(ours, call), *slowest(rival, call)] for _ in range(1 + rounds)
                    ]
                    own_s, own_arrays, seconds, arrays = zip(*turns[1:], strict=True)
                    medians = map(statistics.median, (arrays, own_s, own_arrays))
                    ratio = ratio_with_interval(seconds, own_s)
                    found[call].append(Comparison(ratio, setting, *medians))
    return found


def serve(side: str, address: str) -> None:
    """Answer each name of a call with its seconds, and the arrays that this host has sent."""
    if side == "hpcai":
        import hpcai

        comm = hpcai.init()
    from mpi4py import MPI

    world = MPI.COMM_WORLD
    x = np.zeros(NBYTES // 4 // world.size * world.size, np.float32)
    part = np.zeros(x.size // world.size, np.float32)
    calls: dict[str, Callable[[], object]] = {
        "allreduce": lambda: world.Allreduce(MPI.IN_PLACE, x),
        "reduce_scatter": lambda: world.Reduce_scatter_block(x, part),
        "allgather": lambda: world.Allgather(MPI.IN_PLACE, x),
    }
    if side == "hpcai":
        calls = {
            "allreduce": lambda: comm.allreduce(x),
            "reduce_scatter": lambda: comm.reduce_scatter(x, out=part),
            "allgather": lambda: comm.allgather(x),
        }

    def answer(call: str) -> str:
        sent = link.sent_bytes()
        world.Barrier()
        began = time.perf_counter()
        calls[call]()
        seconds = time.perf_counter() - began
        world.Barrier()
        return f"{seconds} {(link.sent_bytes() - sent) / NBYTES}"

    answer_lines(address, answer)


if __name__ == "__main__":
    if sys.argv[1:2] == ["--rank"]:
        serve(*sys.argv[2:])
    else:
        main()
