"""`GradientReducer.mean` of many small arrays against a loop of mpi4py's Allreduce, interleaved in
one job.

    mpirun -n 2 python -m bench.gradient_reducer
    HPCAI_RANKS_PER_NODE=1 mpirun -n 2 python -m bench.gradient_reducer    # MPI's shared memory stands in for a fast fabric

The loop only sums, in place, and gets a flat list. The reducer also divides and checks. A figure is
the median over the rounds of the loop's time divided by the reducer's.
"""

from __future__ import annotations

import argparse
import statistics
from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np

import hpcai
from bench.harness import bind_to_core, interleaved, machine
from hpcai.comm.communicator import Communicator
from hpcai.core.xp import Array

LOOP = "loop"
COLUMNS = ("list", "dict of dicts", "weighted", "int8")


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="bench.gradient_reducer", description=__doc__.splitlines()[0]
    )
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
        f"| elements | loop | reducer, list | {' | '.join(COLUMNS)} |",
        "|---" * (3 + len(COLUMNS)) + "|",
    ]
    for elements in arguments.elements:
        times = interleaved(
            comm, sides(comm, arguments.arrays, elements), arguments.rounds, arguments.calls
        )
        cells = [f"{1e6 * statistics.median(times[name]):.0f} us" for name in (LOOP, "list")]
        for name in COLUMNS:
            ratios = [
                loop_s / reducer_s
                for loop_s, reducer_s in zip(times[LOOP], times[name], strict=True)
            ]
            cells.append(f"{statistics.median(ratios):.2f}")
        lines.append(f"| {elements} | {' | '.join(cells)} |")
    if comm.rank == 0:
        print("\n".join(lines))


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
