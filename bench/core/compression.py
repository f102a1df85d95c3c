"""`GradientReducer.mean` of a transformer's gradients against one flat MPI_Allreduce, interleaved.

    bench/two_hosts.sh 10gbit 1 python -m bench.core.compression
    HPCAI_RANKS_PER_NODE=1 mpirun -n 2 python -m bench.core.compression    # a stand-in for a fabric

Every call gets fresh random values. A figure is MPI's time divided by the other's, the median over
the rounds. MPI only sums; the reducer also divides, and looks for NaN before it compresses.
CODEC-unchecked has check_finite=False. All calls work on the same memory, for which numpy asks for
huge pages at 4 MiB or more, unless NUMPY_MADVISE_HUGEPAGE=0.

flat: `comm.allreduce` of one array. memory: numpy reads the gradient, then adds it to a residual
and overwrites it in pieces that stay in the cache, which error feedback must do at least.
"""

from __future__ import annotations

import statistics
from functools import partial
from math import prod

import numpy as np

import hpcai
from bench.harness.cli import new_parser
from bench.harness.cores import bind_to_core
from bench.harness.machine import machine
from bench.harness.output import print_on_root, table_header, table_row
from bench.harness.stats import median_ratio
from bench.harness.timing import interleaved
from hpcai.bench.timing import Work
from hpcai.comm.communicator import Communicator
from hpcai.common.xp import Array

MODELS = {4: (208, 2), 27: (384, 4), 108: (768, 4)}
"""The width and the layers of a transformer with a gradient of so many MiB."""

UNCHECKED = "-unchecked"
CODECS = ("none", "bf16", "fp16", "fp8", f"fp8{UNCHECKED}", "int8", "int8sr", "int4", "sign")
CACHED_ELEMENTS = 1 << 15


def transformer_shapes(width: int, layers: int) -> list[tuple[int, ...]]:
    """Return the shapes of the weights, biases and norms of GPT-2's blocks."""
    matrices = [(width, 3 * width), (width, width), (width, 4 * width), (4 * width, width)]
    vectors = [(columns,) for _, columns in matrices] + 4 * [(width,)]
    return layers * [*matrices, *vectors]


def touch_memory(x: Array, residual: Array) -> None:
    """Move the bytes of a step with error feedback through memory."""
    x.view(np.int32).max()
    for start in range(0, x.size, CACHED_ELEMENTS):
        piece = slice(start, start + CACHED_ELEMENTS)
        residual[piece] += x[piece]
        x[piece] = 0


def contest(
    comm: Communicator, mib: int, codecs: list[str], arrays: int = 0
) -> tuple[dict[str, Work], dict[str, Work]]:
    """Return the calls to time, and for each the function that gives it fresh values.

    arrays: the number of equal arrays; 0 for those of a transformer.
    """
    from mpi4py import MPI

    rng = np.random.default_rng(comm.rank)
    shapes = [((mib << 18) // arrays,)] * arrays if arrays else transformer_shapes(*MODELS[mib])
    sizes = list(map(prod, shapes))
    flat = np.empty(sum(sizes), np.float32)
    # Views, since numpy would give huge pages to the flat array, and small ones to short arrays.
    gradients = list(map(np.reshape, np.split(flat, np.cumsum(sizes)[:-1]), shapes))
    noise = rng.standard_normal(flat.size + CACHED_ELEMENTS, np.float32)

    def refill() -> None:
        start = int(rng.integers(CACHED_ELEMENTS))
        flat[:] = noise[start : start + flat.size]

    sides: dict[str, Work] = {
        "MPI": partial(comm.mpi.Allreduce, MPI.IN_PLACE, flat),
        "memory": partial(touch_memory, flat, np.zeros_like(flat)),
        "flat": partial(comm.allreduce, flat, "mean"),
    }
    for name in codecs:
        codec = name.removesuffix(UNCHECKED)
        reducer = hpcai.GradientReducer(comm, codec, check_finite=codec == name)
        sides[name] = partial(reducer.mean, gradients)
    return sides, dict.fromkeys(sides, refill)


def main() -> None:
    parser = new_parser("core.compression", __doc__)
    parser.add_argument("--mib", type=int, nargs="+", default=list(MODELS))
    parser.add_argument("--arrays", type=int, default=0, help="so many equal arrays, of any --mib")
    parser.add_argument("--codecs", nargs="+", default=CODECS)
    parser.add_argument("--rounds", type=int, default=15)
    arguments = parser.parse_args()
    if not arguments.arrays and not set(arguments.mib) <= set(MODELS):
        parser.error(f"--mib: expected some of {list(MODELS)}, or --arrays")
    comm = hpcai.init()
    bind_to_core(comm)
    rows = []
    ratios = []
    for mib in arguments.mib:
        sides, prepare = contest(comm, mib, arguments.codecs, arguments.arrays)
        times = interleaved(comm, sides, arguments.rounds, 1, uncounted=2, prepare=prepare)
        mpi_s = times.pop("MPI")
        ratios.append([median_ratio(mpi_s, seconds) for seconds in times.values()])
        mpi_ms = f"{1e3 * statistics.median(mpi_s):.1f} ms"
        rows.append(table_row(mib, mpi_ms, *(f"{ratio:.2f}" for ratio in ratios[-1])))
    means = np.exp(np.log(ratios).mean(0))
    rows.append(table_row("mean", "", *(f"{mean:.2f}" for mean in means)))
    header = table_header("MiB", "MPI", *times)
    print_on_root(comm, "\n".join([f"{comm.layout}. {machine(comm)}\n", header, *rows]))


if __name__ == "__main__":
    main()
