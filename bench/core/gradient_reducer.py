"""`GradientReducer.mean` of many small arrays against a loop of mpi4py's Allreduce, interleaved.

    mpirun -n 2 python -m bench.core.gradient_reducer
    HPCAI_RANKS_PER_NODE=1 mpirun -n 2 python -m bench.core.gradient_reducer    # on simulated nodes

The loop only sums, in place, and gets a flat list. The reducer also divides and checks. A figure is
the median over the rounds of the loop's time divided by the reducer's.
"""

from __future__ import annotations

import statistics
from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np

import hpcai
from bench.harness.cli import new_parser
from bench.harness.cores import bind_to_core
from bench.harness.machine import machine
from bench.harness.output import print_on_root, table_header, table_row
from bench.harness.stats import median_ratio
from bench.harness.timing import interleaved
from hpcai.comm.communicator import Communicator
from hpcai.common.xp import Array

LOOP = "loop"
COLUMNS = ("list", "dict of dicts", "weighted", "int8")


def main() -> None:
    parser = new_parser("core.gradient_reducer", __doc__)
    parser.add_argument("--arrays", type=int, default=400)
    parser.add_argument(
        "--elements",
        type=int,
        nargs="+",
        default=[4, 16, 64, 256, 1024, 4096],
        help="of each array, in f32",
    )
    parser.add_argument("--rounds", type=int, default=9)
    parser.add_argument("--calls", type=int, default=30, help="in a round")
    arguments = parser.parse_args()
    comm = hpcai.init()
    bind_to_core(comm)
    lines = [
        f"{arguments.arrays} arrays, {comm.layout}. {machine(comm)}\n",
        table_header("elements", "loop", "reducer, list", *COLUMNS),
    ]
    for elements in arguments.elements:
        times = interleaved(
            comm, sides(comm, arguments.arrays, elements), arguments.rounds, arguments.calls
        )
        cells = [f"{1e6 * statistics.median(times[name]):.0f} us" for name in (LOOP, "list")]
        cells += [f"{median_ratio(times[LOOP], times[name]):.2f}" for name in COLUMNS]
        lines.append(table_row(elements, *cells))
    print_on_root(comm, "\n".join(lines))


def sides(comm: Communicator, count: int, elements: int) -> dict[str, Callable[[], Any]]:
    """Return the calls to time, after comparing the reducer's result with the loop's."""
    from mpi4py import MPI

    def gradients() -> list[Array]:
        rng = np.random.default_rng(comm.rank)
        return [rng.standard_normal(elements, np.float32) for _ in range(count)]

    def loop(arrays: list[Array]) -> None:
        allreduce = comm.mpi.Allreduce
        for array in arrays:
            allreduce(MPI.IN_PLACE, array)

    sums = gradients()
    loop(sums)
    means = hpcai.GradientReducer(comm).mean(gradients())
    np.testing.assert_allclose(np.array(means) * comm.size, np.array(sums), atol=1e-4)

    arrays = gradients()
    layers = {
        f"layer{i}": dict(zip(("weight", "bias"), arrays[i : i + 2], strict=False))
        for i in range(0, count, 2)
    }
    zeros = [np.full(elements, 0, np.float32) for _ in range(count)]  # other sums would overflow
    return {
        LOOP: partial(loop, zeros),
        "list": partial(hpcai.GradientReducer(comm).mean, gradients()),
        "dict of dicts": partial(hpcai.GradientReducer(comm).mean, layers),
        "weighted": partial(hpcai.GradientReducer(comm).mean, gradients(), weight=32 + comm.rank),
        "int8": partial(hpcai.GradientReducer(comm, "int8", min_elements=0).mean, gradients()),
    }


if __name__ == "__main__":
    main()
