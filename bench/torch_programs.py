"""Step times of PyTorch programs, each variant in its own job.

Models in one process would affect what malloc releases.

    python -m bench.torch_programs          # 2 ranks a job; jobs take turns of a few steps

A turn's time is the slowest rank's; ratios are medians over turns that followed each other.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import tempfile
import time
from typing import Any

import numpy as np

from bench.harness.cli import new_parser
from bench.harness.output import print_header, print_on_root, print_row
from bench.harness.processes import MPIRUN, python_module
from bench.harness.stats import median_ratio
from hpcai.core import strict_json

MALLOC = "GLIBC_TUNABLES"
"""If this variable is set, even to "", `import hpcai.torch` leaves malloc's settings unchanged."""

VARIANTS = {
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
    parser = new_parser("torch_programs", __doc__)
    parser.add_argument("--turns", type=int, default=40)
    parser.add_argument("--job", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.job:
        variant, number, turn = json.loads(arguments.job)
        job(variant, number, turn, arguments.turns)
        return
    with tempfile.NamedTemporaryFile() as file:
        np.zeros(1, np.int64).tofile(file.name)
        jobs = [start_job(number, file.name, arguments.turns) for number in range(len(VARIANTS))]
        try:
            times = [
                json.loads(job.communicate(timeout=LIMIT_S)[0].splitlines()[-1]) for job in jobs
            ]
        finally:
            for process in jobs:
                process.terminate()
    show(dict(zip(VARIANTS, times, strict=True)))


def start_job(number: int, turn: str, turns: int) -> subprocess.Popen[str]:
    """Start the job of one variant, on 2 ranks."""
    variant, keeps_memory = list(VARIANTS.values())[number]
    environment = {key: value for key, value in os.environ.items() if key != MALLOC}
    if not keeps_memory:
        environment[MALLOC] = ""
    description = strict_json.dumps([variant, number, turn])
    program = python_module("bench.torch_programs", "--turns", turns, "--job", description)
    command = [MPIRUN, "-n", "2", *program]
    return subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True)


def job(variant: str, number: int, file: str, turns: int) -> None:
    """Make steps whenever it is this job's turn; rank 0 prints their times."""
    step, comm = step_of(variant)
    turn = np.memmap(file, np.int64, "r+")
    times = []
    for own_turn in range(number, turns * len(VARIANTS), len(VARIANTS)):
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
    print_on_root(comm, strict_json.dumps(slowest.tolist()))


def step_of(variant: str) -> Any:
    """A step that was made some times, and the communicator of its ranks."""
    import torch
    from torch.nn.parallel import DistributedDataParallel

    import hpcai.torch
    from bench import torch_backend

    torch.set_num_threads(1)
    torch.distributed.init_process_group("hpcai")
    net: Any = torch_backend.network()
    if variant == "symmetric":
        net = torch_backend.in_symmetric_memory()
    elif variant != "none":
        net = DistributedDataParallel(
            net, process_group=torch.distributed.new_group(backend=variant)
        )
    step = torch_backend.step_of(net)
    for _ in range(5):
        step()
    return step, hpcai.init()


def show(times: dict[str, list[float]]) -> None:
    """Print the table."""
    first = next(iter(VARIANTS))
    print_header(
        "MLP 784-1024-1024-10, batch 128 a rank, step",
        "median",
        f"{first} takes so many times as long",
    )
    for variant, values in times.items():
        ratio = median_ratio(times[first], values)
        print_row(variant, f"{1e3 * statistics.median(values):.2f} ms", f"{ratio:.2f}")


if __name__ == "__main__":
    main()
