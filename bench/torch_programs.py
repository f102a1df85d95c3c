"""Step times of PyTorch programs, each variant in its own job, since models in one process affect
what malloc releases.

    python -m bench.torch_programs          # 2 ranks a job; jobs take turns of a few steps

A turn's time is the slowest rank's; ratios are medians over turns that followed each other.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import numpy as np

from hpcai.core import strict_json

MALLOC = "GLIBC_TUNABLES"
"""If this variable is set, even to "", `import hpcai.torch` leaves malloc's settings unchanged."""

WAYS = {
    "DDP, Gloo": ("gloo", False),
    "DDP, Gloo, malloc keeps memory": ("gloo", True),
    "DDP, hpcai": ("hpcai", True),
    "DDP, hpcai, buckets in symmetric memory": ("symmetric", True),
    "no exchange": ("none", False),
    "no exchange, malloc keeps memory": ("none", True),
}
"""What a job does, and whether malloc keeps what steps free."""

STEPS = 3
LIMIT_S = 600


def main() -> None:
    """Start the jobs, and print the table."""
    parser = argparse.ArgumentParser(
        prog="bench.torch_programs", description=__doc__.splitlines()[0]
    )
    parser.add_argument("--turns", type=int, default=40)
    parser.add_argument("--job", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.job:
        way, number, turn = json.loads(arguments.job)
        job(way, number, turn, arguments.turns)
        return
    with tempfile.NamedTemporaryFile() as file:
        np.zeros(1, np.int64).tofile(file.name)
        jobs = [started(number, file.name, arguments.turns) for number in range(len(WAYS))]
        try:
            times = [
                json.loads(job.communicate(timeout=LIMIT_S)[0].splitlines()[-1]) for job in jobs
            ]
        finally:
            for process in jobs:
                process.terminate()
    show(dict(zip(WAYS, times, strict=True)))


def started(number: int, turn: str, turns: int) -> subprocess.Popen[str]:
    """Start the job of one variant, on 2 ranks."""
    way, keeps = list(WAYS.values())[number]
    environment = {key: value for key, value in os.environ.items() if key != MALLOC} | (
        {} if keeps else {MALLOC: ""}
    )
    call = [
        sys.executable,
        "-m",
        "bench.torch_programs",
        "--turns",
        str(turns),
        "--job",
        strict_json.dumps([way, number, turn]),
    ]
    mpirun = Path(sys.executable).parent / "mpirun"
    return subprocess.Popen(
        [mpirun, "-n", "2", *call], env=environment, stdout=subprocess.PIPE, text=True
    )


def job(way: str, number: int, file: str, turns: int) -> None:
    """Make steps whenever it is this job's turn; rank 0 prints their times."""
    step, comm = step_of(way)
    turn = np.memmap(file, np.int64, "r+")
    times = []
    for own_turn in range(number, turns * len(WAYS), len(WAYS)):
        while turn[0] != own_turn:
            time.sleep(0.002)
        step()
        comm.barrier()
        begin = time.perf_counter()
        for _ in range(STEPS):
            step()
        times.append(time.perf_counter() - begin)
        comm.barrier()
        if comm.rank == 0:
            turn[0] += 1
    slowest = comm.allreduce(np.array(times), "max") / STEPS
    if comm.rank == 0:
        print(strict_json.dumps(slowest.tolist()), flush=True)


def step_of(way: str) -> Any:
    """A step that was made some times, and the communicator of its ranks."""
    import torch
    from torch.nn.parallel import DistributedDataParallel

    import hpcai.torch
    from bench import torch_backend

    torch.set_num_threads(1)
    torch.distributed.init_process_group("hpcai")
    net: Any = torch_backend.network()
    if way == "symmetric":
        net = torch_backend.in_symmetric_memory()
    elif way != "none":
        net = DistributedDataParallel(net, process_group=torch.distributed.new_group(backend=way))
    step = torch_backend.step_of(net)
    for _ in range(5):
        step()
    return step, hpcai.init()


def show(times: dict[str, list[float]]) -> None:
    """Print the table."""
    first = next(iter(WAYS))
    print(
        f"| MLP 784-1024-1024-10, batch 128 a rank, step | median | {first} takes so many times "
        "as long |\n"
        "|---|---|---|"
    )
    for way, values in times.items():
        ratio = statistics.median(a / b for a, b in zip(times[first], values, strict=True))
        print(f"| {way} | {1e3 * statistics.median(values):.2f} ms | {ratio:.2f} |")


if __name__ == "__main__":
    main()
