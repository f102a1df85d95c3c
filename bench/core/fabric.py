"""hpcai's collectives between nodes against those of the launching MPI, interleaved in one job.

    HPCAI_RANKS_PER_NODE=1 mpirun -n 2 python -m bench.core.fabric
    bench/two_hosts.sh 10gbit 1 python -m bench.core.fabric --rows allreduce

In the first command, MPI's shared memory stands in for a fast fabric.

Sizes are the powers of two from 8 bytes to 64 MiB, and 3/4 of every second one. All calls are in
place. MPI's reduce-scatter and all-to-all are also timed with a second array, and the faster form
counts. The two arrays of the all-to-all swap roles, so that it too sends what was just written; in
the row "unwritten" they do not, and both cores keep the source in their caches. bf16 is compared
with a cast, MPI's sum of f32 and a cast. Every result is compared with MPI's first. A ratio is the
median over the rounds of MPI's time divided by hpcai's.
"""

from __future__ import annotations

import itertools
import statistics
from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np

import hpcai
from bench.harness import size_of
from bench.harness.cli import new_parser, some_of
from bench.harness.cores import bind_to_core
from bench.harness.machine import machine
from bench.harness.output import print_on_root, table_header, table_row
from bench.harness.stats import median_ratio
from bench.harness.timing import interleaved
from hpcai import ops
from hpcai.comm.communicator import Communicator
from hpcai.core.xp import DTYPES, Array
from hpcai.doctor.tuning import format_size

Side = Callable[[], Any]


class Row(NamedTuple):
    """A row of the table.

    Attributes:
        kind: the collective.
        from_bytes: the smallest size that counts in the mean.
        swaps: whether MPI's two arrays swap roles after each call.
    """

    kind: str
    dtype: str = "f32"
    from_bytes: int = 0
    swaps: bool = True


ROWS = {
    "allreduce": Row("allreduce"),
    "f64": Row("allreduce", "f64"),
    "bf16": Row("allreduce", "bf16"),
    "reduce_scatter": Row("reduce_scatter"),
    "allgather": Row("allgather"),
    "alltoall": Row("alltoall"),
    "unwritten": Row("alltoall", swaps=False),
    "broadcast": Row("broadcast", from_bytes=64 << 10),
}

POWERS = [1 << power for power in range(3, 27)]
SIZES = sorted([*POWERS, *(3 * size // 4 for size in POWERS[3::2])])
SHOWN = (8, 4 << 10, 48 << 10, 512 << 10, 3 << 20, 64 << 20)


def rivals(comm: Communicator, row: Row, x: Array) -> dict[str, Side]:
    """Return MPI's forms of a collective. The first one works in place."""
    MPI, world = comm.transport.MPI, comm.transport.comm  # type: ignore[attr-defined]
    if x.dtype == DTYPES["bf16"]:
        wide = np.empty(x.size, np.float32)
        cast = ops.cast_into.unchecked

        def through_f32() -> None:
            world.Allreduce(MPI.IN_PLACE, cast(wide, x))
            cast(x, wide)

        return {"in place": through_f32}
    out = np.zeros(x.size // comm.size if row.kind == "reduce_scatter" else x.size, x.dtype)
    pairs = itertools.cycle([(x, out), (out, x)] if row.swaps else [(x, out)])
    forms: dict[str, dict[str, Side]] = {
        "allreduce": {"in place": lambda: world.Allreduce(MPI.IN_PLACE, x)},
        "allgather": {"in place": lambda: world.Allgather(MPI.IN_PLACE, x)},
        "broadcast": {"in place": lambda: world.Bcast(x)},
        "alltoall": {
            "in place": lambda: world.Alltoall(MPI.IN_PLACE, x),
            "second": lambda: world.Alltoall(*next(pairs)),
        },
        "reduce_scatter": {
            "in place": lambda: world.Reduce_scatter_block(MPI.IN_PLACE, x),
            "second": lambda: world.Reduce_scatter_block(x, out),
        },
    }
    return forms[row.kind]


def measure(comm: Communicator, row: Row, nbytes: int, rounds: int) -> tuple[float, float]:
    """Return hpcai's seconds for a call, and the ratio."""
    dtype = DTYPES[row.dtype]
    length = max(1, nbytes // dtype.itemsize)
    if row.kind not in ("allreduce", "broadcast"):
        length += -length % comm.size
    x = ((np.arange(length, dtype=np.int32) + comm.rank) % 13).astype(dtype)
    call = getattr(comm, row.kind)
    shaped = x.reshape(comm.size, -1) if row.kind == "alltoall" else x
    sides = rivals(comm, row, x)
    ours = call(shaped.copy()).reshape(-1)
    sides["in place"]()
    if not np.array_equal(ours, x[: ours.size]):
        raise SystemExit(f"{row.kind} of {nbytes} bytes differs from MPI's")
    x[:] = 0  # sums of zeros stay zeros
    sides["hpcai"] = lambda: call(shaped)
    once_s = statistics.median(interleaved(comm, {"hpcai": sides["hpcai"]}, 1, 3)["hpcai"])
    calls = max(2, min(2000, int(0.005 / once_s)))
    times = interleaved(comm, sides, rounds, calls, uncounted=max(1, calls // 4))
    hpcai_s = times.pop("hpcai")
    ratio = min(median_ratio(rival_s, hpcai_s) for rival_s in times.values())
    return statistics.median(hpcai_s), ratio


def main() -> None:
    parser = new_parser("core.fabric", __doc__)
    parser.add_argument("--rows", default=",".join(ROWS), type=some_of(*ROWS), help=", ".join(ROWS))
    parser.add_argument(
        "-b", "--begin", type=size_of, default=SIZES[0], help="smallest size in bytes (K, M, G)"
    )
    parser.add_argument("-e", "--end", type=size_of, default=SIZES[-1], help="largest size")
    parser.add_argument("-n", "--rounds", type=int, default=7, help="turns of each side")
    parser.add_argument(
        "--all-sizes", action="store_true", help="show the time and the ratio at every size"
    )
    arguments = parser.parse_args()
    comm = hpcai.init()
    if len(comm.layout.nodes) == 1:
        parser.error(
            "expected ranks on several nodes, got one node; HPCAI_RANKS_PER_NODE=1 simulates them"
        )
    bind_to_core(comm)
    sizes = [size for size in SIZES if arguments.begin <= size <= arguments.end]
    shown = [size for size in sizes if size in SHOWN]
    print_on_root(comm, f"{comm.layout}. {machine(comm)}\n")
    titles = [*map(format_size, shown), "mean", "mean, no power of two", "lowest"]
    print_on_root(comm, table_header("", *titles))
    for name in arguments.rows.split(","):
        results = {size: measure(comm, ROWS[name], size, arguments.rounds) for size in sizes}
        ratios = {
            size: ratio for size, (_, ratio) in results.items() if size >= ROWS[name].from_bytes
        }
        uneven = [ratio for size, ratio in ratios.items() if size not in POWERS]
        means = [
            statistics.geometric_mean(values or [1]) for values in (list(ratios.values()), uneven)
        ]
        cells = [f"{results[size][1]:.2f}" for size in shown]
        cells += [f"{mean:.2f}" for mean in means]
        print_on_root(comm, table_row(name, *cells, lowest_ratio(ratios)))
        if arguments.all_sizes:
            print_on_root(comm, all_sizes(results))


def lowest_ratio(ratios: dict[int, float]) -> str:
    """Describe the lowest ratio and the size at which it occurs."""
    size = min(ratios, key=ratios.__getitem__)
    return f"{ratios[size]:.2f} at {format_size(size)}"


def all_sizes(results: dict[int, tuple[float, float]]) -> str:
    """Describe the time and the ratio at every size."""
    return "; ".join(
        f"{format_size(size)}: {1e6 * seconds:.1f} us, {ratio:.2f}"
        for size, (seconds, ratio) in results.items()
    )


if __name__ == "__main__":
    main()
