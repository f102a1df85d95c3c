"""All-reduce in more detail than `python -m hpcai.bench`.

It covers each of hpcai's paths, all dtypes and operations, Gloo, and the memory roofline.

    mpirun -n 2 python -m bench.core.allreduce -b 4 -e 256M --against mpi,gloo --plot allreduce.png
    # all installed MPIs; see bench/core/rivals.py
    python -m bench.core.allreduce --against best --ranks 2

Neighboring elements and all ranks differ, and results are checked against an exact sum before
anything is timed. Candidates take turns, A B A B; a time is the slowest rank's; medians are
reported. algbw = bytes / time, busbw = algbw * 2(P-1)/P. The roofline is the same work without any
synchronization: every element read from and written to all P arrays.
"""

from __future__ import annotations

import argparse
import functools
import os
import statistics
from collections.abc import Callable
from functools import partial
from math import exp, log
from pathlib import Path
from typing import Any

os.environ.setdefault("OMP_NUM_THREADS", "1")

import numpy as np

import hpcai
from bench.core import rivals
from bench.harness import size_of
from bench.harness.cli import new_parser, some_of
from bench.harness.machine import machine
from bench.harness.output import (
    headless_pyplot,
    print_header,
    print_on_root,
    print_row,
)
from bench.harness.processes import start_gloo
from bench.harness.timing import interleaved
from hpcai.bench.kinds import KINDS
from hpcai.bench.patterns import KnownValues
from hpcai.bench.sizes import geometric_sizes
from hpcai.comm.communicator import Communicator
from hpcai.comm.launch.launcher import launch
from hpcai.common import strict_json
from hpcai.common.xp import DTYPES, Array, accumulation_dtype
from hpcai.ops import native

LABELS = {
    "symmetric": "hpcai, symmetric arrays",
    "ordinary": "hpcai, numpy arrays",
    "auto": "hpcai, numpy arrays",
    "segments": "hpcai, numpy arrays through shared segments",
    "attach": "hpcai, numpy arrays by cross-memory attach",
    "copies": "hpcai, copies to and from a symmetric array",
    "ring": "hpcai, ring over messages",
    "mpi": "MPI_Allreduce",
    "gloo": "Gloo",
    "roofline": "memory roofline",
}

HPCAI_PATHS = ("symmetric", "ordinary", "auto", "ring", "segments", "attach", "copies")

COLUMNS = {
    "size": ("size", "11"),
    "count": ("count", "11"),
    "candidate": ("candidate", "14"),
    "time_us": ("time us", "11.2f"),
    "min_us": ("min us", "11.2f"),
    "p99_us": ("p99 us", "11.2f"),
    "algbw_GBs": ("algbw", "8.2f"),
    "busbw_GBs": ("busbw", "8.2f"),
    "wrong": ("#wrong", "6"),
}
"""Keys of a record, with title and format."""

ALLREDUCE = KINDS["allreduce"]


def main() -> None:
    parser = new_parser("core.allreduce", __doc__)
    parser.add_argument(
        "-b", "--begin", type=size_of, default=4, help="smallest size in bytes (K, M, G)"
    )
    parser.add_argument("-e", "--end", type=size_of, default=size_of("256M"), help="largest size")
    parser.add_argument("-f", "--factor", type=int, default=2, help="factor between sizes")
    parser.add_argument("-n", "--rounds", type=int, default=20, help="turns of each candidate")
    parser.add_argument("-w", "--warmup", type=int, default=2, help="turns before timing")
    parser.add_argument(
        "-c", "--check", type=int, default=1, help="compare with the exact sum first"
    )
    parser.add_argument("-d", "--dtype", default="f32", choices=list(DTYPES))
    parser.add_argument(
        "--beside",
        default="",
        type=some_of(*DTYPES),
        help="other dtypes to time in turn, with as many elements",
    )
    parser.add_argument("-o", "--op", default="sum", choices=["sum", "mean", "max", "min"])
    parser.add_argument(
        "--of",
        default="symmetric,ordinary",
        type=some_of(*HPCAI_PATHS),
        help=f"hpcai's candidates: {', '.join(HPCAI_PATHS)}",
    )
    parser.add_argument(
        "--rewrite",
        action="store_true",
        help="write the array anew before each call, as a training step does",
    )
    parser.add_argument(
        "--against",
        default="mpi",
        type=some_of("mpi", "gloo", "best"),
        help="mpi, gloo; or best, without a launcher",
    )
    parser.add_argument("--ranks", type=int, default=2, help="with --against best")
    parser.add_argument("--json", type=Path, help="file for the numbers")
    parser.add_argument("--plot", type=Path, help="file for a plot of bandwidth over size")
    arguments = parser.parse_args()
    if "best" in arguments.against:
        against_best(parser, arguments)
    else:
        run(arguments)


def run(arguments: argparse.Namespace) -> None:
    """Measure all candidates at all sizes on the ranks of this job."""
    comm = hpcai.init()
    ours = arguments.of.split(",")
    other_dtypes = filter(None, arguments.beside.split(","))
    beside = [f"{name}:{dtype}" for dtype in other_dtypes for name in ours]
    names = [name for name in [*ours, *beside, *arguments.against.split(",")] if name]
    torch = start_gloo(comm) if "gloo" in names else None
    if "gloo" in names and torch is None:
        raise SystemExit("--against gloo needs torch: pip install torch")
    if comm.rank == 0:
        print(f"# {arguments.dtype} {arguments.op}, {comm.size} ranks, in place. {machine(comm)}")
        print("# " + " ".join(f"{title:>{form.split('.')[0]}}" for title, form in COLUMNS.values()))
    results = []
    for size in geometric_sizes(arguments.begin, arguments.end, arguments.factor):
        results += measure(comm, arguments, names, size, torch)
    if comm.rank == 0:
        summary(results)
        if arguments.json:
            content = {"machine": machine(comm), "ranks": comm.size, "results": results}
            arguments.json.write_text(strict_json.dumps(content, indent=1))
        if arguments.plot:
            plot(results, arguments, comm)


def against_best(parser: argparse.ArgumentParser, arguments: argparse.Namespace) -> None:
    """Run bench.core.rivals with the options that both commands have."""
    is_f32_sum = (arguments.dtype, arguments.op) == ("f32", "sum")
    if launch().name or arguments.against != "best" or not is_f32_sum:
        parser.error(
            "--against best starts its own jobs, of f32 sums: leave out mpirun, other rivals, "
            "--dtype and --op"
        )
    flags = [
        f"--ranks={arguments.ranks}",
        f"-b={arguments.begin}",
        f"-e={arguments.end}",
        f"-f={arguments.factor}",
        f"-n={arguments.rounds}",
    ]
    if arguments.json:
        flags.append(f"--json={arguments.json}")
    rivals.main(["allreduce", *flags])


def measure(
    comm: Communicator, arguments: Any, names: list[str], size: int, torch: Any
) -> list[dict[str, Any]]:
    """Measure all candidates at one size and return a record for each."""
    n = max(1, size // DTYPES[arguments.dtype].itemsize)
    sides: dict[str, Callable[[], Any]] = {}
    wrong = {}
    reduced = dict[str, Array]()
    for name in names:
        kind, _, other = name.partition(":")
        dtype = DTYPES[other or arguments.dtype]
        x = comm.symmetric_empty(n, dtype) if kind == "symmetric" else np.empty(n, dtype)
        call = candidate(comm, kind, x, arguments.op, torch)
        wrong[name] = check(comm, x, call, arguments.op) if arguments.check else 0
        x[:] = 0  # sums of zeros stay zeros, however often they are repeated
        sides[name] = call
        reduced[name] = x
        floor = roofline(comm, x, arguments.op) if name == "symmetric" else None
        if floor is not None:
            sides["roofline"] = floor
            wrong["roofline"] = 0
    prepare: dict[str, Callable[[], Any]] = {}
    if arguments.rewrite:
        for name, x in reduced.items():
            prepare[name] = partial(np.copyto, x, np.zeros(n, x.dtype))
    inner = max(1, min(300, int(3e5 / (size * comm.size / 1e3 + 300))))
    interleaved(comm, sides, arguments.warmup, inner, prepare=prepare)
    rounds = arguments.rounds if size < 32 << 20 else max(5, arguments.rounds // 3)
    times = interleaved(comm, sides, rounds, inner, prepare=prepare)
    records = []
    for name, values in times.items():
        median = statistics.median(values)
        size = n * DTYPES[name.partition(":")[2] or arguments.dtype].itemsize
        record: dict[str, Any] = {
            "size": size,
            "count": n,
            "candidate": name,
            "time_us": 1e6 * median,
            "min_us": 1e6 * min(values),
            "p99_us": 1e6 * float(np.percentile(values, 99)),
            "algbw_GBs": size / median / 1e9,
            "busbw_GBs": size / median / 1e9 * ALLREDUCE.bus_factor(comm.size),
            "wrong": wrong[name],
        }
        records.append(record)
        cells = [f"{record[key]:>{form}}" for key, (_, form) in COLUMNS.items()]
        print_on_root(comm, "  " + " ".join(cells))
    return records


def candidate(comm: Communicator, name: str, x: Array, op: str, torch: Any) -> Callable[[], Any]:
    """Return a call that reduces `x` in place."""
    if name in ("symmetric", "ordinary", "auto"):
        return lambda: comm.allreduce(x, op)
    if name in ("segments", "attach"):
        return partial(communicator_using(comm, name).allreduce, x, op)
    if name == "copies":
        beside = comm.symmetric_empty(x.size, x.dtype)

        def copies() -> None:
            np.copyto(beside, x)
            np.copyto(x, comm.allreduce(beside, op, out=beside))

        return copies
    if name == "ring":
        return lambda: comm.allreduce(x, op, algorithm="ring")
    if name == "mpi":
        MPI, world = comm.transport.MPI, comm.transport.comm  # type: ignore[attr-defined]
        if accumulation_dtype(x.dtype) != x.dtype or op == "mean":
            return lambda: comm.transport.library_allreduce(x, op)  # type: ignore[attr-defined]
        reduce_op = {"sum": MPI.SUM, "max": MPI.MAX, "min": MPI.MIN}[op]
        return lambda: world.Allreduce(MPI.IN_PLACE, x, reduce_op)
    tensor = torch.from_numpy(x)
    reduce_op = getattr(torch.distributed.ReduceOp, {"mean": "AVG"}.get(op, op.upper()))
    return lambda: torch.distributed.all_reduce(tensor, reduce_op)


@functools.cache
def communicator_using(comm: Communicator, name: str) -> Communicator:
    """Return a communicator that moves ordinary arrays of every size by the named method."""
    group = comm.split(0)
    assert group is not None
    group.staged_up_to(1 << 40 if name == "segments" else 0).__enter__()
    return group


def check(comm: Communicator, x: Array, call: Callable[[], Any], op: str) -> int:
    """Reduce known values, and count the wrong elements on all ranks."""
    known = KnownValues(ALLREDUCE, x.size, x.dtype, comm.rank, comm.size, op)
    known.fill(x)
    call()
    return comm.allreduce(int(known.count_wrong(x)))


def roofline(comm: Communicator, x: Array, op: str) -> Callable[[], Any] | None:
    """Return a call with the memory accesses of a node's all-reduce, but no synchronization.

    Returns None if `x` is not symmetric.
    """
    where = comm.addresses(x)
    if where is None:
        return None
    chunk = comm.chunk(x.size)
    fold = "sum" if op == "mean" else op
    return lambda: native.fold_ranks_into(where, where, x.dtype, fold, chunk.start, chunk.stop)


def summary(results: list[dict[str, Any]]) -> None:
    """Print the rivals' times over hpcai's: the minimum, and the geometric mean from 16 KiB."""
    count_of = {r["size"]: r["count"] for r in results if ":" not in r["candidate"]}
    times = {
        (r["candidate"], size): r["time_us"]
        for size, n in count_of.items()
        for r in results
        if r["count"] == n
    }
    sizes = sorted(count_of)
    heads = (
        "",
        "against",
        "smallest ratio (at)",
        "geometric mean from 16 KiB",
        "share of the roofline from 64 MiB",
    )
    print()
    print_header(*heads)
    for ours in [name for name in HPCAI_PATHS if (name, sizes[0]) in times]:
        large = [
            times["roofline", s] / times[ours, s]
            for s in sizes
            if s >= 64 << 20 and ("roofline", s) in times
        ]
        share = f"{min(large):.2f}" if large and ours == "symmetric" else ""
        others = [name for name, size in times if size == sizes[0] and name.startswith(f"{ours}:")]
        for theirs in [*others, *(name for name in ("mpi", "gloo") if (name, sizes[0]) in times)]:
            ratios = {s: times[theirs, s] / times[ours, s] for s in sizes}
            at = min(ratios, key=lambda s: ratios[s])
            upper = [log(ratios[s]) for s in sizes if s >= 16 << 10]
            mean = f"{exp(statistics.mean(upper)):.2f}" if upper else ""
            label = LABELS.get(theirs) or f"as many {theirs.partition(':')[2]}"
            print_row(LABELS[ours], label, f"{ratios[at]:.2f} ({at} B)", mean, share)


def plot(results: list[dict[str, Any]], arguments: Any, comm: Communicator) -> None:
    """Plot bandwidth over size on logarithmic axes."""
    pyplot = headless_pyplot()
    figure, axes = pyplot.subplots(figsize=(7, 4.5), layout="constrained")
    styles = {
        "symmetric": "o-",
        "ordinary": "s-",
        "auto": "s-",
        "ring": "v-",
        "segments": "<-",
        "attach": ">-",
        "copies": "+-",
    }
    styles |= {"mpi": "^--", "gloo": "x--", "roofline": ":"}
    for name in dict.fromkeys(r["candidate"] for r in results):
        records = [r for r in results if r["candidate"] == name]
        label = comm.transport.describe() if name == "mpi" else LABELS[name]
        color = "0.4" if name == "roofline" else None
        axes.loglog(
            [r["size"] for r in records],
            [r["algbw_GBs"] for r in records],
            styles[name],
            markersize=3,
            label=label,
            color=color,
        )
    axes.set(
        xlabel="bytes",
        ylabel="algorithm bandwidth, GB/s",
        title=f"all-reduce, {comm.size} ranks, {arguments.dtype}",
    )
    axes.set_xscale("log", base=2)
    axes.grid(alpha=0.3, which="both")
    axes.legend()
    figure.savefig(arguments.plot, dpi=150)
    pyplot.close(figure)


if __name__ == "__main__":
    main()
