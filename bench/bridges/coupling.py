"""The channel to solvers: a step's cost, the learner's utilization, and training under kills.

python -m bench.bridges.coupling step|busy
python -m bench.bridges.coupling kills [--kills 100]      # needs Open MPI
"""

from __future__ import annotations

import argparse
import contextlib
import os
import random
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from time import perf_counter
from typing import Any

import numpy as np

import hpcai
from bench.harness.cli import new_parser
from bench.harness.output import print_header, print_row
from bench.harness.processes import MPIRUN, ROOT, python_module
from hpcai import coupling

BIN = Path(sys.executable).parent
MEGABYTE_ROWS = 512
STEPS = 100
ROUNDS = 31
ITERATION = "an iteration has ended"


def step_learner() -> None:
    """Print the microseconds of a step beyond the solver's own work."""
    channel = coupling.Channel(hpcai.init(program="learner"))
    world = channel.MPI.COMM_WORLD
    received = np.zeros(channel.observations["u"].shape).ravel()
    action = np.zeros(2)
    channel.reset(0)
    channel.receive()

    def by_channel(reads: bool) -> float:
        began = perf_counter()
        solver_s = 0.0
        for action[0] in range(STEPS):
            channel.send(0, {"action": action})
            report = channel.receive(0)
            solver_s += report.reward
            if reads:
                np.vdot(report.observations["u"], report.observations["u"])
        assert report.observations["u"][-1, 0] == STEPS
        return perf_counter() - began - solver_s

    def by_messages(reads: bool, sign: int) -> float:
        channel.send(0, {"action": [0.0, sign * STEPS]})
        began = perf_counter()
        for action[0] in range(STEPS):
            world.Send(action[:1], 1, 1)
            world.Recv(received, 1, 1)
            if reads:
                np.vdot(received, received)
        return perf_counter() - began - channel.receive(0).reward

    sides = {
        "`Channel`": by_channel,
        "`MPI_Send` of the interior, by a vector type": lambda reads: by_messages(reads, 1),
        "`MPI_Send` of contiguous bytes, without a halo": lambda reads: by_messages(reads, -1),
    }
    seconds = [[[side(False), side(True)] for side in sides.values()] for _ in range(ROUNDS)]
    step_us = np.array(seconds) / STEPS * 1e6
    quartiles = np.percentile(step_us, (50, 25, 75), axis=0).transpose(1, 2, 0)
    print_header("1 MiB of observations", "us a step", "and the learner reads all once")
    for name, columns in zip(sides, quartiles, strict=True):
        cells = [f"{median:.0f} ({low:.0f} to {high:.0f})" for median, low, high in columns]
        print_row(name, *cells)


def busy_learner() -> None:
    """Print the share of the time in which the learner computes, at 2 ms for each report."""
    channel = coupling.Channel(hpcai.init(program="learner"), 2)
    for group in channel.groups:
        channel.reset(group)

    def learn(groups: list[int]) -> float:
        for group in groups:
            channel.send(group, {"action": np.zeros(2)})
        return sum(compute() for _ in groups)

    def compute() -> float:
        began = perf_counter()
        while perf_counter() - began < 0.002:
            pass
        return perf_counter() - began

    def in_turn() -> float:
        groups = [channel.receive(group).group for group in channel.groups]
        busy = sum(compute() for _ in groups)
        for group in groups:
            channel.send(group, {"action": np.zeros(2)})
        return busy

    sides = {
        "each group at its own pace": lambda: learn([channel.receive().group]),
        "learner and groups in turn": in_turn,
    }
    shares: dict[str, list[float]] = {name: [] for name in sides}
    for _ in range(5):
        for name, side in sides.items():
            began = perf_counter()
            busy = 0.0
            while perf_counter() - began < 0.5:
                busy += side()
            shares[name].append(busy / (perf_counter() - began))
    for name, values in shares.items():
        print_row(
            name, f"{statistics.median(values):.1%}", f"{min(values):.1%} to {max(values):.1%}"
        )


def kills_learner(solver: str, kills: int) -> None:
    """Train until so many episodes are dropped, and for 2,000 steps more."""
    from hpcai import rl

    channel = coupling.Channel(hpcai.init(program="learner"), 2, spares=1, command=[solver])
    last_drop_step = 0

    def enough(agent: Any) -> bool:
        nonlocal last_drop_step
        print(ITERATION, file=sys.stderr, flush=True)
        if channel.dropped < kills:
            last_drop_step = agent.steps
        return agent.steps > last_drop_step + 2000

    agent = rl.ppo(
        rl.Environments(channel),
        10**9,
        gamma=0.8,
        lr=1e-3,
        overlap=True,
        after_iteration=enough,
        quiet=True,
    )
    returns = [record["return"] for record in agent.history if record["episodes"]]
    assert sum(record["dropped"] for record in agent.history) <= channel.dropped
    print_row(
        channel.dropped, f"{agent.steps:,}", f"{returns[0]:.1f}", f"{np.mean(returns[-5:]):.1f}"
    )


def connected_solvers(solver: Path) -> list[int]:
    """Return the processes of this executable that have mapped a learner's file."""
    pids = []
    for folder in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            is_solver = (folder / "exe").readlink() == solver
            if is_solver and "hpcai-coupling" in (folder / "maps").read_text():
                pids.append(int(folder.name))
    return pids


def kill(solver: Path, kills: int) -> int:
    """Run a learner, and kill a random solver rank an iteration after each recovery.

    Return the exit code.
    """
    fault_tolerance = ["--with-ft", "ulfm", "--prtemca", "state_base_recoverable", "1"]
    placement = ["--map-by", ":OVERSUBSCRIBE", "--bind-to", "none"]
    launcher = [MPIRUN, *fault_tolerance, *placement, "--mca", "mpi_yield_when_idle", "1"]
    learner = python_module(
        "bench.bridges.coupling", "kills", f"--kills={kills}", f"--learner={solver}"
    )
    command = [*launcher, "-n", "1", *learner, ":", "-n", "6", str(solver)]
    rng = random.Random(0)
    with (
        tempfile.TemporaryFile("a+") as log,
        subprocess.Popen(command, stderr=log, cwd=ROOT) as job,
    ):

        def logged() -> bytes:
            return os.pread(log.fileno(), 1 << 24, 0)

        def dropped() -> int:
            return logged().count(b"is dropped")

        def has_recovered() -> bool:
            _, _, since_last_drop = logged().rpartition(b"is dropped")
            return ITERATION.encode() in since_last_drop

        while job.poll() is None and (before := dropped()) < kills:
            while job.poll() is None and not has_recovered():
                time.sleep(0.02)
            time.sleep(rng.uniform(0, 0.1))
            with contextlib.suppress(ProcessLookupError, IndexError):
                os.kill(rng.choice(connected_solvers(solver)), signal.SIGKILL)
            deadline = time.monotonic() + 5  # a spare rank's death drops no episode yet
            while dropped() == before and time.monotonic() < deadline:
                time.sleep(0.02)
        job.wait()
        log.seek(0)
        sys.stderr.writelines(
            line for line in log if "is dropped" not in line and ITERATION not in line
        )
    return job.returncode


def main() -> None:
    parser = new_parser("bridges.coupling", __doc__)
    parser.add_argument("what", choices=("step", "busy", "kills"))
    parser.add_argument("--kills", type=int, default=100)
    parser.add_argument("--learner", metavar="SOLVER", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.learner:
        if options.what == "step":
            step_learner()
        elif options.what == "busy":
            busy_learner()
        else:
            kills_learner(options.learner, options.kills)
        return
    with tempfile.TemporaryDirectory() as folder:
        solver = Path(folder, "solver").resolve()
        source = ROOT / (
            "examples/burgers/solver.c"
            if options.what == "kills"
            else "bench/bridges/coupling_solver.c"
        )
        include = f"-I{Path(coupling.__file__).parent}"
        subprocess.run([BIN / "mpicc", "-O3", include, source, "-o", solver, "-lm"], check=True)
        if options.what == "kills":
            sys.exit(kill(solver, options.kills))
        ranks, sleep_us = ("1", "0") if options.what == "step" else ("8", "3000")
        program = python_module("bench.bridges.coupling", options.what, f"--learner={solver}")
        learner = ["taskset", "-c", "0", *program]
        solvers = ["taskset", "-c", "1", str(solver), str(MEGABYTE_ROWS), sleep_us]
        command = [MPIRUN, "-n", "1", *learner, ":", "-n", ranks, *solvers]
        subprocess.run(command, check=True, cwd=ROOT)


if __name__ == "__main__":
    main()
