"""`python -m tests.support.histories`: looks for missing waits between streams, and between hosts and GPUs.

    python -m tests.support.histories --count 1000               ranks are threads
    mpirun -n 4 python -m tests.support.histories --count 100    2 simulated nodes of 2 processes
    python -m tests.support.histories --count 200 --plant        then drops each wait that they reach in turn, and tells which show

A seed fixes the program and the streams' random numbers, but not the order in which threads draw
them. So a history that failed may need several runs to fail again.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
from collections import defaultdict

import hpcai
from hpcai.comm.launch.launcher import launch
from tests.support.histories import history, plants

PLANT_LIMIT_S = 600
FOUND = 3
"""The exit code of a run in which a planted fault has shown."""


def main() -> int:
    parser = argparse.ArgumentParser("python -m tests.support.histories", description=__doc__)
    parser.add_argument("--count", type=int, default=1000, help="the number of histories")
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument(
        "--plant",
        nargs="?",
        const=":",
        help="drop each wait in turn, or those whose sites contain this",
    )
    parser.add_argument(
        "--tries", type=int, default=40, help="the most histories for a dropped wait"
    )
    parser.add_argument("--without", nargs="+", help=argparse.SUPPRESS)  # a site, and seeds
    options = parser.parse_args()
    if options.without:
        return _run_without(options.without[0], [int(seed) for seed in options.without[1:]])

    world = hpcai.init() if launch().name else None
    if world is not None:
        history.take_gpu(world)
    seeds_by_site = defaultdict(list)
    for seed in range(options.first, options.first + options.count):
        with plants.ignoring(lambda site: False) as sites:
            history.check(seed, world)
        for site in list(sites):
            seeds_by_site[site].append(seed)
    if world is None or world.rank == 0:
        print(
            f"{options.count} histories gave the CPU's results; they reached {len(seeds_by_site)} "
            "waits",
            flush=True,
        )
    if options.plant and world is None:
        for site in sorted(site for site in seeds_by_site if options.plant in site):
            print(f"{site}: {_plant(site, seeds_by_site[site][: options.tries])}", flush=True)
    return 0


def _plant(site: str, seeds: list[int]) -> str:
    """Run histories without a wait in a process of their own, which may crash or hang, and say what
    happened.
    """
    command = [sys.executable, "-m", "tests.support.histories", "--without", site, *map(str, seeds)]
    try:
        done = subprocess.run(command, capture_output=True, text=True, timeout=PLANT_LIMIT_S)
    except subprocess.TimeoutExpired:
        return f"UNDECIDED after {PLANT_LIMIT_S} s"
    if done.returncode == 0:
        return f"NOT FOUND in {len(seeds)} histories"
    return (
        done.stdout.strip()
        if done.returncode == FOUND
        else f"ended with code {done.returncode}: {done.stderr[-200:]}"
    )


def _run_without(dropped: str, seeds: list[int]) -> int:
    with plants.ignoring(lambda site: site == dropped):
        for tries, seed in enumerate(seeds, 1):
            try:
                history.check(seed)
            except Exception as error:
                print(f"found in try {tries}, history {seed} ({type(error).__name__})", flush=True)
                os._exit(FOUND)  # other ranks may still wait
    return 0


if __name__ == "__main__":
    sys.exit(main())
