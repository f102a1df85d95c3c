"""The channel to solvers: the cost of a step, how busy the learner stays, and training while solver
ranks are killed.

python -m bench.coupling step|busy
python -m bench.coupling kills [--kills 100]      # needs Open MPI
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
from hpcai import coupling

ROOT = Path(__file__).parents[1]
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
        own = 0.0
        for action[0] in range(STEPS):
            channel.send(0, {"action": action})
            report = channel.receive(0)
            own += report.reward
            if reads:
                np.vdot(report.observations["u"], report.observations["u"])
        assert report.observations["u"][-1, 0] == STEPS
        return perf_counter() - began - own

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
    rounds = (
        np.array([[[side(False), side(True)] for side in sides.values()] for _ in range(ROUNDS)])
        / STEPS
        * 1e6
    )
    print("| 1 MiB of observations | us a step | and the learner reads all once |\n|---|---|---|")
    for name, columns in zip(
        sides, np.percentile(rounds, (50, 25, 75), axis=0).transpose(1, 2, 0), strict=True
    ):
        print(f"| {name} |", *("{:.0f} ({:.0f} to {:.0f}) |".format(*column) for column in columns))


def busy_learner() -> None:
    """Print the share of the time in which the learner computes, if it spends 2 ms on each report."""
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
        print(
            f"| {name} | {statistics.median(values):.1%} | {min(values):.1%} to {max(values):.1%} |"
        )


def kills_learner(solver: str, kills: int) -> None:
    """Train until so many episodes are dropped, and for 2,000 steps more."""
    from hpcai import rl

    channel = coupling.Channel(hpcai.init(program="learner"), 2, spares=1, command=[solver])
    last = [0]

    def enough(agent: Any) -> bool:
        print(ITERATION, file=sys.stderr, flush=True)
        last[0] = agent.steps if channel.dropped < kills else last[0]
        return agent.steps > last[0] + 2000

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
    print(
        f"| {channel.dropped} | {agent.steps:,} | {returns[0]:.1f} | {np.mean(returns[-5:]):.1f} |"
    )


def connected_solvers(solver: Path) -> list[int]:
    """Return the processes of this executable that have mapped a learner's file."""
    pids = []
    for folder in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if (folder / "exe").readlink() == solver and "hpcai-coupling" in (
                folder / "maps"
            ).read_text():
                pids.append(int(folder.name))
    return pids


def kill(solver: Path, kills: int) -> int:
    """Run a learner, and kill a random solver rank soon after each recovery and a further
    iteration.

    Return the exit code.
    """
    command = [
        str(BIN / "mpirun"),
        "--with-ft",
        "ulfm",
        "--prtemca",
        "state_base_recoverable",
        "1",
        "--map-by",
        ":OVERSUBSCRIBE",
    ]
    command += [
        "--bind-to",
        "none",
        "--mca",
        "mpi_yield_when_idle",
        "1",
        "-n",
        "1",
        sys.executable,
        "-m",
        "bench.coupling",
        "kills",
        f"--kills={kills}",
    ]
    command += [f"--learner={solver}", ":", "-n", "6", str(solver)]
    rng = random.Random(0)
    with (
        tempfile.TemporaryFile("a+") as log,
        subprocess.Popen(command, stderr=log, cwd=ROOT) as job,
    ):

        def dropped() -> int:
            return os.pread(log.fileno(), 1 << 24, 0).count(b"is dropped")

        def has_recovered() -> bool:
            return (
                ITERATION.encode()
                in os.pread(log.fileno(), 1 << 24, 0).rpartition(b"is dropped")[2]
            )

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
    parser = argparse.ArgumentParser("python -m bench.coupling", description=__doc__)
    parser.add_argument("what", choices=("step", "busy", "kills"))
    parser.add_argument("--kills", type=int, default=100)
    parser.add_argument("--learner", metavar="SOLVER", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.learner:
        {
            "step": step_learner,
            "busy": busy_learner,
            "kills": lambda: kills_learner(options.learner, options.kills),
        }[options.what]()
        return
    with tempfile.TemporaryDirectory() as folder:
        solver = Path(folder, "solver").resolve()
        source = ROOT / (
            "examples/burgers/solver.c" if options.what == "kills" else "bench/coupling_solver.c"
        )
        subprocess.run(
            [
                BIN / "mpicc",
                "-O3",
                f"-I{Path(coupling.__file__).parent}",
                source,
                "-o",
                solver,
                "-lm",
            ],
            check=True,
        )
        if options.what == "kills":
            sys.exit(kill(solver, options.kills))
        ranks, sleep_us = ("1", "0") if options.what == "step" else ("8", "3000")
        learner = [
            "taskset",
            "-c",
            "0",
            sys.executable,
            "-m",
            "bench.coupling",
            options.what,
            f"--learner={solver}",
        ]
        solvers = ["taskset", "-c", "1", str(solver), str(MEGABYTE_ROWS), sleep_us]
        subprocess.run(
            [BIN / "mpirun", "-n", "1", *learner, ":", "-n", ranks, *solvers], check=True, cwd=ROOT
        )


if __name__ == "__main__":
    main()
