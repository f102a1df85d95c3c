"""`python -m tests.support.histories`: looks for missing waits between streams, and between hosts and GPUs.

    python -m tests.support.histories --count 1000               ranks are threads
    mpirun -n 4 python -m tests.support.histories --count 100    2 simulated nodes of 2 processes
    python -m tests.support.histories --count 200 --plant        then drops each wait that they reach in turn, and fails unless all show

A seed fixes the program and the streams' random numbers, but not the order in which threads draw
them. So a history that failed may need several runs to fail again.
"""

from __future__ import annotations

import argparse
import faulthandler
import gc
import os
import re
import subprocess
import sys
from collections import defaultdict
from typing import Any

import hpcai
from hpcai.comm.launch.launcher import launch
from tests.support import device
from tests.support.histories import history, plants

HISTORY_LIMIT_S = 60
"""A history without one of its waits has hung after so long."""

RUNNING = "history "
"""Begins the line that such a run prints before each history. A failure before it proves nothing."""

PROCESSES = 4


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
    world = hpcai.init() if launch().name else None
    if world is not None:
        history.take_gpu(world)
    device.library("cupy")
    gc.freeze()  # so that the histories' collections are short
    if options.without:
        return _run_without(options.without[0], list(map(int, options.without[1:])), world)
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
    if not options.plant or world is not None:
        return 0
    missed = []
    for site in sorted(site for site in seeds_by_site if options.plant in site):
        seeds = seeds_by_site[site][: options.tries]
        # Only between processes does a rank unmap memory that its kernels may still use.
        found = _plant(site, seeds, []) or _plant(site, seeds, ["mpirun", "-n", str(PROCESSES)])
        print(f"{site}: {found or f'NOT FOUND in {len(seeds)} histories'}", flush=True)
        missed += [] if found else [site]
    print(f"{len(missed)} dropped waits were missed")
    return int(bool(missed))


def _plant(site: str, seeds: list[int], launcher: list[str]) -> str:
    """Run histories without a wait in a job of their own, which may crash or hang.

    Return where and how that showed; empty if it did not.
    """
    command = [sys.executable, "-m", "tests.support.histories", "--without", site, *map(str, seeds)]
    done = subprocess.run([*launcher, *command], capture_output=True, text=True)
    begun = [line for line in done.stdout.splitlines() if line.startswith(RUNNING)]
    if done.returncode == 0 or not begun:
        return ""
    errors = re.findall(r"^(?:\[rank \d+\] )?(\w+Error|Timeout)", done.stderr, re.MULTILINE)
    how = errors[-1] if errors else f"exit code {done.returncode}"
    return f"found in {begun[-1]}{' on processes' if launcher else ''} ({how})"


def _run_without(dropped: str, seeds: list[int], world: Any) -> int:
    with plants.ignoring(lambda site: site == dropped):
        for seed in seeds:
            os.write(1, f"\n{RUNNING}{seed}\n".encode())
            faulthandler.dump_traceback_later(HISTORY_LIMIT_S, exit=True)
            try:
                history.check(seed, world)
            except Exception as error:
                print(type(error).__name__, file=sys.stderr, flush=True)
                os._exit(1)  # other ranks may still wait
    return 0


if __name__ == "__main__":
    sys.exit(main())
