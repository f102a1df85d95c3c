"""Every --compress against its predicted time, torch's hooks and MPI_Allreduce.

    bench/two_hosts.sh 1gbit 1 python -m bench.compressed_step --torch

The default gradient has 64 MiB, in matrices of 2048 x 2048.

Times include encoding, transfer and decoding, with error feedback. predicted: the estimate of
hpcai.reduce.advice, which `python -m hpcai.doctor --compress` and `--compress auto` use. error: of
the sum of several means, against the exact sum.
"""

from __future__ import annotations

import argparse
import os
import statistics
from collections.abc import Callable
from typing import Any

os.environ.setdefault("OMP_NUM_THREADS", "1")

import numpy as np

import hpcai
from bench import torch_hooks
from bench.harness import size_of
from bench.harness.cli import new_parser
from bench.harness.machine import machine
from bench.harness.output import print_header, print_row
from bench.harness.processes import start_gloo
from bench.harness.stats import median_ratio
from bench.harness.timing import interleaved
from hpcai.bench.compression import MATRIX_SIDE, RepeatedMean, matrices, random_gradient
from hpcai.comm.communicator import Communicator
from hpcai.reduce import advice
from hpcai.reduce.reducers.codec_table import by_name
from hpcai.reduce.reducers.reducer import Reducer

CHOICES = "none,bf16,fp16,fp8,int8,int8sum,int4,sign,topk:0.01,randomk:0.01,powersgd:4"
LIBRARY = "MPI_Allreduce, f32"


def main() -> None:
    parser = new_parser("compressed_step", __doc__)
    parser.add_argument(
        "--bytes", type=size_of, default=size_of("64M"), help="size of the gradient (K, M, G)"
    )
    parser.add_argument("--choices", default=CHOICES)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument(
        "--sums", type=int, default=3, help="reductions whose sum is compared with the exact one"
    )
    parser.add_argument("--torch", action="store_true", help="also torch's hooks over Gloo")
    arguments = parser.parse_args()
    comm = hpcai.init()
    n = arguments.bytes // 4
    gradient = random_gradient(comm.rank, n)
    mean = comm.allreduce(gradient.copy(), "mean")

    reducers = {
        name: by_name(name, comm.size, matrices(n)) for name in arguments.choices.split(",")
    }
    link = advice.measure_link(comm, gradient.nbytes)
    predicted = {
        name: advice.predict([(n, reducer)], comm, link).seconds
        for name, reducer in reducers.items()
    }
    sides: dict[str, Callable[[], Any]] = {LIBRARY: mpi_allreduce(comm, gradient.copy())}
    sides |= {
        name: RepeatedMean(comm, reducer, comm.adopt(gradient))
        for name, reducer in reducers.items()
    }
    torch = start_gloo(comm) if arguments.torch else None
    if torch is not None:
        sides |= torch_hooks.calls(torch, gradient, MATRIX_SIDE, 4)
        interleaved(comm, sides, 2, 1, uncounted=0)  # PowerSGD's hook begins after two plain steps
    first = interleaved(comm, sides, 1, 1, uncounted=0)
    times = interleaved(comm, sides, arguments.rounds, 1, uncounted=int(first[LIBRARY][0] < 1))
    errors = {
        name: error(comm, reducer, gradient, mean, arguments.sums)
        for name, reducer in reducers.items()
    }
    if comm.rank == 0:
        report(comm, arguments, times, predicted, errors)


def mpi_allreduce(comm: Communicator, x: Any) -> Callable[[], Any]:
    """Return the library's own sum, of zeros, so that repeating it does not overflow."""
    x[:] = 0
    return lambda: comm.transport.library_allreduce(x, "sum")  # type: ignore[attr-defined]


def error(comm: Communicator, reducer: Reducer, gradient: Any, mean: Any, count: int) -> float:
    """Relative error of the sum of `count` reductions of the same gradient."""
    repeated = RepeatedMean(comm, reducer, gradient.copy())
    total = np.zeros_like(mean)
    for _ in range(count):
        repeated.x[:] = gradient
        total += repeated()
    return float(np.linalg.norm(total / count - mean) / np.linalg.norm(mean))


def report(
    comm: Communicator,
    arguments: argparse.Namespace,
    times: dict[str, list[float]],
    predicted: dict[str, float],
    errors: dict[str, float],
) -> None:
    """Print a table in Markdown."""
    print(f"{arguments.bytes} bytes of f32, {comm.size} ranks. {machine(comm)}\n")
    print_header(
        "",
        "median",
        "MPI f32 takes",
        "bf16 takes",
        "predicted",
        f"error of the sum of {arguments.sums}",
    )
    for name, values in times.items():
        cells = [f"{1e3 * statistics.median(values):.1f} ms"]
        for other in (LIBRARY, "bf16"):
            against = times.get(other)
            cells.append(f"{median_ratio(against, values):.2f}x" if against else "")
        if name in predicted:
            off = predicted[name] / statistics.median(values) - 1
            cells += [f"{1e3 * predicted[name]:.1f} ms ({off:+.0%})", f"{errors[name]:.4f}"]
        print_row(name, *cells)


if __name__ == "__main__":
    main()
