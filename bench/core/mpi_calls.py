"""The calls that do not work in place against mpi4py's, interleaved in one job.

    mpirun -n 2 python -m bench.core.mpi_calls                           # on a node
    HPCAI_RANKS_PER_NODE=1 mpirun -n 2 python -m bench.core.mpi_calls    # on simulated nodes
    python -m bench.core.fabric build/mpis/* --mpi-calls                 # medians under each MPI

Inputs are rewritten before each call, and short calls are timed in batches, as in `hpcai bench`.
A size is that of a rank's array of f32, or of its row in a scatter; uneven parts have half to one
and a half times the mean. Both sides write to an array that exists. In `allgatherv` and `alltoallv`
both exchange the counts first; in the rows "known" MPI has them already, and in the rows "changing"
no counts recur soon. Every result is compared with MPI's first. A ratio is the median over the
rounds of MPI's time divided by hpcai's.
"""

from __future__ import annotations

import itertools
import statistics
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

import hpcai
from bench.core.fabric import all_sizes, lowest_ratio
from bench.harness import size_of
from bench.harness.cli import new_parser, some_of
from bench.harness.cores import bind_to_core
from bench.harness.machine import machine
from bench.harness.output import print_on_root, table_header, table_row
from bench.harness.stats import median_ratio
from hpcai.bench.collectives import BATCH_BYTES, MAX_BATCH
from hpcai.bench.site_mpi import SiteMpi
from hpcai.bench.timing import rounds_of
from hpcai.comm.communicator import Communicator
from hpcai.comm.executors.plan_cache import MAX_PLANS
from hpcai.common import strict_json
from hpcai.common.text import format_size
from hpcai.common.xp import Array

SIZES = sorted([*(8 << power for power in range(1, 23, 2)), 48 << 10, 96 << 10, 3 << 20])
SHOWN = (16, 4 << 10, 64 << 10, 256 << 10, 3 << 20, 16 << 20)
ROOTED_BYTES = 64 << 10
TURN_S = 0.001
MAX_CALLS = 200
WARM_UP_CALLS = 1000


class Sides(NamedTuple):
    """The two calls, and the arrays that both read and write."""

    hpcai: Callable[[], Any]
    mpi: Callable[[], Any]
    x: Array
    out: Array


def values(comm: Communicator, *shape: int, dtype: Any = np.float32) -> Array:
    elements = (np.arange(np.prod(shape), dtype=np.int32) + comm.rank) % 13
    return elements.astype(dtype).reshape(shape)


def reduce(comm: Communicator, world: Any, n: int) -> Sides:
    x = values(comm, n)
    out = np.zeros_like(x)
    return Sides(lambda: comm.reduce(x, out=out), lambda: world.Reduce(x, out), x, out)


def gather(comm: Communicator, world: Any, n: int) -> Sides:
    x = values(comm, n)
    out = values(comm, comm.size, n)
    return Sides(lambda: comm.gather(x, out=out), lambda: world.Gather(x, out), x, out)


def scatter(comm: Communicator, world: Any, n: int) -> Sides:
    x = values(comm, comm.size, n)
    out = values(comm, n)
    return Sides(lambda: comm.scatter(x, out=out), lambda: world.Scatter(x, out), x, out)


def allreduce(comm: Communicator, world: Any, n: int) -> Sides:
    x = values(comm, n)
    out = np.zeros_like(x)
    return Sides(lambda: comm.allreduce(x, out=out), lambda: world.Allreduce(x, out), x, out)


def allgather(comm: Communicator, world: Any, n: int) -> Sides:
    x = values(comm, n)
    out = values(comm, comm.size, n)
    return Sides(lambda: comm.allgather(x, out), lambda: world.Allgather(x, out), x, out)


def alltoall(comm: Communicator, world: Any, n: int) -> Sides:
    x = values(comm, comm.size, max(1, n // comm.size))
    out = np.zeros_like(x)
    return Sides(lambda: comm.alltoall(x, out), lambda: world.Alltoall(x, out), x, out)


def reduce_scatter(comm: Communicator, world: Any, n: int) -> Sides:
    out = values(comm, max(1, n // comm.size))
    x = values(comm, comm.size * out.size)
    return Sides(
        lambda: comm.reduce_scatter(x, out=out), lambda: world.Reduce_scatter_block(x, out), x, out
    )


def broadcast(comm: Communicator, world: Any, n: int) -> Sides:
    x = values(comm, n)
    out = np.zeros_like(x)

    def by_mpi() -> None:
        if comm.rank == 0:  # MPI_Bcast has only one buffer
            out[...] = x
        world.Bcast(out)

    return Sides(lambda: comm.broadcast(x, out=out), by_mpi, x, out)


def bitwise(comm: Communicator, world: Any, n: int) -> Sides:
    from mpi4py import MPI

    x = values(comm, n, dtype=np.int32)
    out = np.zeros_like(x)
    return Sides(
        lambda: comm.allreduce(x, "bor", out=out), lambda: world.Allreduce(x, out, MPI.BOR), x, out
    )


def number(comm: Communicator, world: Any, n: int) -> Sides:
    return Sides(
        lambda: comm.allreduce(0.5), lambda: world.allreduce(0.5), np.zeros(0), np.zeros(0)
    )


def messages(comm: Communicator, world: Any, n: int) -> Sides:
    x = values(comm, n)
    out = np.zeros_like(x)
    right = (comm.rank + 1) % comm.size
    left = (comm.rank - 1) % comm.size

    def by_hpcai() -> None:
        request = comm.isend(x, right)
        comm.recv(out, left)
        request.wait()

    def by_mpi() -> None:
        request = world.Isend(x, right)
        world.Recv(out, left)
        request.Wait()

    return Sides(by_hpcai, by_mpi, x, out)


def allgatherv(comm: Communicator, world: Any, n: int, is_known: bool = False) -> Sides:
    counts = np.linspace(n / 2, 3 * n / 2, comm.size).astype(np.int64)
    x = values(comm, counts[comm.rank])
    out = values(comm, counts.sum())
    local_count = counts[comm.rank : comm.rank + 1].copy()

    def by_mpi() -> None:
        if not is_known:
            world.Allgather(local_count, counts)
        world.Allgatherv(x, [out, counts])

    return Sides(lambda: comm.allgatherv(x, out=out), by_mpi, x, out)


def alltoallv(comm: Communicator, world: Any, n: int, is_known: bool = False) -> Sides:
    counts = np.linspace(n / 2, 3 * n / 2, comm.size) // comm.size
    sent = np.roll(counts, comm.rank).astype(np.int64)
    received = comm.alltoall(sent, out="new")
    x = values(comm, sent.sum())
    out = values(comm, received.sum())

    def by_mpi() -> None:
        if not is_known:
            world.Alltoall(sent, received)
        world.Alltoallv([x, sent], [out, received])

    return Sides(lambda: comm.alltoallv(x, sent, out=out), by_mpi, x, out)


def changing_allgatherv(comm: Communicator, world: Any, n: int) -> Sides:
    """Rank 0's count takes more values in turn than a communicator keeps plans."""
    extras = range(MAX_PLANS + 1)
    x = values(comm, n + extras[-1])
    out = values(comm, comm.size * n + extras[-1])
    arguments = []
    for extra in extras:
        local_count = n + extra if comm.rank == 0 else n
        arguments.append((x[:local_count], out[: comm.size * n + extra]))
    ours = itertools.cycle(arguments)
    theirs = itertools.cycle(arguments)
    counts = np.zeros(comm.size, np.int64)

    def by_hpcai() -> None:
        rows, joined = next(ours)
        comm.allgatherv(rows, out=joined)

    def by_mpi() -> None:
        rows, joined = next(theirs)
        world.Allgather(np.array([len(rows)]), counts)
        world.Allgatherv(rows, [joined, counts])

    return Sides(by_hpcai, by_mpi, x, out)


class Row(NamedTuple):
    """What makes the sides for n elements, and the sizes that count."""

    sides: Callable[[Communicator, Any, int], Sides]
    from_bytes: int = 0
    to_bytes: int = SIZES[-1]


ROWS = {
    "reduce": Row(reduce, ROOTED_BYTES),
    "gather": Row(gather, ROOTED_BYTES),
    "scatter": Row(scatter, ROOTED_BYTES),
    "allgatherv": Row(allgatherv),
    "alltoallv": Row(alltoallv),
    "allreduce-out": Row(allreduce),
    "allgather-out": Row(allgather),
    "alltoall-out": Row(alltoall),
    "reduce_scatter-out": Row(reduce_scatter),
    "broadcast-out": Row(broadcast),
    "bor-out": Row(bitwise),
    "number": Row(number, to_bytes=SIZES[0]),
    "short-messages": Row(messages, to_bytes=4 << 10),
    "long-messages": Row(messages, from_bytes=16 << 10),
    "allgatherv-known": Row(partial(allgatherv, is_known=True)),
    "alltoallv-known": Row(partial(alltoallv, is_known=True)),
    "allgatherv-changing": Row(changing_allgatherv),
}


def in_turn(calls: list[Callable[[], Any]]) -> Callable[[], None]:
    def call_all() -> None:
        for call in calls:
            call()

    return call_all


def measure(comm: Communicator, name: str, nbytes: int, rounds: int) -> tuple[float, float]:
    """Return hpcai's seconds for a call, and the ratio."""
    batch_size = min(MAX_BATCH, max(1, BATCH_BYTES // nbytes))
    batch = [ROWS[name].sides(comm, comm.mpi, nbytes // 4) for _ in range(batch_size)]
    sides = batch[0]
    results = []
    for call in (sides.hpcai, sides.mpi):
        sides.out[...] = 0
        call()
        results.append(sides.out.copy())
    if not np.array_equal(results[0], results[1]):
        raise SystemExit(f"{name} of {nbytes} bytes differs from MPI's")
    both = {side: in_turn([getattr(each, side) for each in batch]) for side in ("hpcai", "mpi")}
    rewrite = dict.fromkeys(both, in_turn([partial(each.x.fill, 1) for each in batch]))
    turns = partial(rounds_of, SiteMpi(comm), both, prepare=rewrite)
    once_s = next(turns(2))["hpcai"]
    calls = max(2, min(MAX_CALLS, int(TURN_S / once_s)))
    timed = list(itertools.islice(turns(calls, max(1, calls // 4)), rounds))
    times = {side: [seconds[side] / batch_size for seconds in timed] for side in both}
    return statistics.median(times["hpcai"]), median_ratio(times["mpi"], times["hpcai"])


def warm_up(comm: Communicator) -> None:
    """Send messages until MPI has touched its shared buffers, whose first use is slow.

    Messages in one direction take other buffers than exchanges.
    """
    for nbytes in (64, 64 << 10, 256 << 10, 512 << 10):
        sides = messages(comm, comm.mpi, nbytes // 4)
        for _ in range(WARM_UP_CALLS):
            sides.mpi()
        for _ in range(WARM_UP_CALLS):
            if comm.rank == 0:
                comm.mpi.Recv(sides.out, comm.size - 1)
            elif comm.rank == comm.size - 1:
                comm.mpi.Send(sides.x, 0)


def main() -> None:
    parser = new_parser("core.mpi_calls", __doc__)
    parser.add_argument("--rows", default=",".join(ROWS), type=some_of(*ROWS), help=", ".join(ROWS))
    parser.add_argument(
        "-e", "--end", type=size_of, default=SIZES[-1], help="largest size in bytes (K, M, G)"
    )
    parser.add_argument(
        "--sizes", nargs="+", type=size_of, help="these sizes for every row, instead of its own"
    )
    parser.add_argument("-n", "--rounds", type=int, default=7, help="turns of each side")
    parser.add_argument(
        "--all-sizes", action="store_true", help="show the time and the ratio at every size"
    )
    parser.add_argument("--json", type=Path, help="write the ratios as hpcai bench does")
    arguments = parser.parse_args()
    comm = hpcai.init()
    bind_to_core(comm)
    if comm.size > 1:
        warm_up(comm)
    print_on_root(comm, f"{comm.layout}. {machine(comm)}\n")
    print_on_root(comm, table_header("", *map(format_size, SHOWN), "mean", "lowest"))
    records = []
    for name in arguments.rows.split(","):
        row = ROWS[name]
        sizes = arguments.sizes or [
            size for size in SIZES if row.from_bytes <= size <= min(row.to_bytes, arguments.end)
        ]
        if not sizes:
            continue
        results = {size: measure(comm, name, size, arguments.rounds) for size in sizes}
        ratios = {size: ratio for size, (_, ratio) in results.items()}
        cells = [f"{ratios[size]:.2f}" if size in ratios else "" for size in SHOWN]
        mean = statistics.geometric_mean(ratios.values())
        print_on_root(comm, table_row(name, *cells, f"{mean:.2f}", lowest_ratio(ratios)))
        if arguments.all_sizes:
            print_on_root(comm, all_sizes(results))
        records += [
            {"collective": name, "size": size, "hpcai": {"time_s": seconds}, "speedup": ratio}
            for size, (seconds, ratio) in results.items()
        ]
    if arguments.json and comm.rank == 0:
        run = {"mpi": {"library": comm.transport.describe()}, "collectives": records}
        arguments.json.write_text(strict_json.dumps(run))


if __name__ == "__main__":
    main()
