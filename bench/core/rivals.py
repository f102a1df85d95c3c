"""A collective of hpcai against the best installed MPI, with its best setting at each size.

    make bench-mpis
    python -m bench.core.rivals allreduce --ranks 2
    python -m bench.core.rivals alltoall -b 4K -e 64M --ranks 4 --json alltoall.json
    python -m bench.core.rivals allreduce --dtype bf16 --first-pass 4
    # as root: two_hosts.sh
    python -m bench.core.rivals allreduce --link 10gbit -b 1M -e 64M -f 4 -n 7

`make bench-mpis` makes an environment for each MPI in build/mpis. First every setting of every MPI
is tried, one after the other, at each size or at every Kth (`--first-pass K`; sizes between have
the setting of the one before). Then the best setting of each MPI and hpcai's sides take turns in
changing order, each in a job of its own, while the others sleep. A time is the slowest rank's;
ratios are medians over rounds of the rival's time by hpcai's.

All sides call in place, but MPI's alltoall and reduce-scatter, which have a second array. From 4
KiB up arrays are written anew before each call, which is not timed; below, calls follow each other.
All results are checked before they are timed. f16 and bf16 are compared with MPIs that have these
types, and with as many elements of f32 in hpcai.
"""

from __future__ import annotations

import argparse
import random
import statistics
from contextlib import ExitStack
from math import exp, log
from pathlib import Path
from typing import Any

from bench.core.rival_settings import BETWEEN_HOSTS, MPIS, Side, settings
from bench.harness import size_of
from bench.harness.cli import new_parser
from bench.harness.jobs import START_S, Job
from bench.harness.machine import processor
from bench.harness.output import print_header, print_row
from bench.harness.processes import ROOT, launcher_of
from bench.harness.stats import median_ratio, ratio_with_interval
from hpcai.common import strict_json

COLLECTIVES = ("allreduce", "reduce_scatter", "allgather", "broadcast", "alltoall")
KINDS = ("ordinary", "symmetric")
DTYPES = ("f32", "f16", "bf16")
AS_MANY = "as many f32"
"""The side of hpcai's ordinary arrays with as many elements, for 16-bit dtypes."""

MESSAGES = "messages"
"""The side of hpcai between hosts whose long arrays travel in MPI's messages."""

BLOCK_S = 0.02
"""Seconds of calls in a block, about."""

HOPELESS = 10
"""From FROM_UPPER on, a setting that is this many times slower than the best so far is not tried on
larger arrays.
"""

FROM_UPPER = 16 << 10
"""Bytes from which the geometric mean counts."""

LINK_START_S = 20.0
LINK_TRIED_S = 5.0
"""Between hosts: limits of a job's start, and of an answer while settings are tried.

A rank that polls can keep the kernel from the core on which it handles packets.
"""


class WrongResultError(Exception):
    """A collective returned a wrong result."""


def main(arguments: list[str] | None = None) -> None:
    parser = new_parser("core.rivals", __doc__)
    parser.add_argument("collective", choices=COLLECTIVES)
    parser.add_argument("--ranks", type=int, default=2)
    parser.add_argument(
        "-b",
        "--begin",
        type=size_of,
        default=4,
        help="smallest size of the array in bytes (K, M, G)",
    )
    parser.add_argument("-e", "--end", type=size_of, default=size_of("256M"), help="largest size")
    parser.add_argument("-f", "--factor", type=int, default=2, help="factor between sizes")
    parser.add_argument("--dtype", choices=DTYPES, default="f32", help="type of elements")
    parser.add_argument(
        "--first-pass",
        type=int,
        default=1,
        metavar="K",
        help="try all settings at every Kth size only",
    )
    parser.add_argument("-n", "--rounds", type=int, default=25, help="turns of each side")
    parser.add_argument(
        "--mpis",
        type=Path,
        default=ROOT / "build/mpis",
        help="the folder of the MPIs' environments",
    )
    parser.add_argument(
        "--settings",
        nargs="+",
        metavar="NAME",
        help="try these settings only, by the names that a run prints",
    )
    parser.add_argument("--against", nargs="+", choices=MPIS, help="compare with these MPIs only")
    parser.add_argument("--json", type=Path, help="file for the numbers")
    parser.add_argument(
        "--link",
        default="",
        metavar="RATE",
        help="between two hosts, half of the ranks each, such as 10gbit",
    )
    parser.add_argument(
        "--fabric", action="store_true", help="hpcai counts each rank as a node, and only sends"
    )
    parser.add_argument(
        "--only-messages", action="store_true", help="try no setting that sums in shared memory"
    )
    options = parser.parse_args(arguments)
    if (options.link or options.only_messages) and options.collective != "allreduce":
        parser.error("--link and --only-messages are for allreduce")
    options.compared = options.against or (tuple(BETWEEN_HOSTS) if options.link else MPIS)
    options.kinds = KINDS[:1] if options.link or options.fabric else KINDS
    absent = [mpi for mpi in options.compared if not (options.mpis / mpi / "bin/python").exists()]
    if absent:
        parser.error(f"{options.mpis} lacks {', '.join(absent)}; make them by: make bench-mpis")
    sizes = [
        options.begin * options.factor**i
        for i in range(64)
        if options.begin * options.factor**i <= options.end
    ]
    link = f" on two hosts, {options.link}" if options.link else ""
    print(f"# {options.collective}, {options.dtype}, {options.ranks} ranks{link}. {processor()}")
    records = interleaved(options, screened(options, sizes), sizes)
    summary(records)
    if options.json:
        about = {
            "machine": processor(),
            "collective": options.collective,
            "dtype": options.dtype,
            "ranks": options.ranks,
        }
        options.json.write_text(strict_json.dumps(about | {"records": records}, indent=1))


def start(options: argparse.Namespace, side: Side) -> Job:
    """Start a job of an MPI or of hpcai, which uses MPICH, or Open MPI between hosts.

    Among sides that only send, hpcai uses Intel MPI, whose messages are the fastest: on a real
    fabric both sides would have the same.
    """
    ours = "openmpi" if options.link else "intel" if options.only_messages else "mpich"
    prefix = options.mpis / (ours if side.mpi == "hpcai" else side.mpi)
    launcher, environment = launcher_of(prefix, options.ranks, options.link, side.variables)
    serve = [f"{prefix}/bin/python", "-m", "bench.core.rival_ranks", side.mpi]
    start_s = LINK_START_S if options.link else START_S
    return Job([*launcher, *serve], options.ranks, environment, ROOT, start_s)


def screened(options: argparse.Namespace, sizes: list[int]) -> dict[str, dict[int, Side]]:
    """Return each MPI's fastest setting at each size, timed by a few blocks.

    An MPI is missing if it cannot run the collective, and from the size on at which it is
    hopelessly slow.
    """
    tried = sizes[:: options.first_pass]
    min_times = dict[int, float]()
    best = dict[str, dict[int, Side]]()
    for mpi in options.compared:
        fastest = best_settings(options, mpi, tried, min_times)
        nearest = {size: tried[i // options.first_pass] for i, size in enumerate(sizes)}
        best[mpi] = {size: fastest[near] for size, near in nearest.items() if near in fastest}
    return best


def best_settings(
    options: argparse.Namespace, mpi: str, sizes: list[int], min_times: dict[int, float]
) -> dict[int, Side]:
    """Return the fastest setting of an MPI at each size.

    min_times: by size, the time of the fastest setting of any MPI so far. It is updated.
    """
    fastest: dict[int, tuple[float, Side]] = {}
    for side in settings(mpi, options.collective, options.link, options.only_messages):
        if options.settings and side.setting not in options.settings:
            continue
        try:
            with start(options, side) as job:
                if options.link:
                    job.limit(LINK_TRIED_S)
                for size in sizes:
                    time = quick_time(job, options, size, fastest.get(size, (None,))[0])
                    if size >= FROM_UPPER and time > HOPELESS * min_times.get(size, time):
                        print(
                            f"# {mpi}, {side.setting}: {1e6 * time:,.0f} us at {size} B, not "
                            "tried from there on",
                            flush=True,
                        )
                        break
                    min_times[size] = min(time, min_times.get(size, time))
                    if size not in fastest or time < fastest[size][0]:
                        fastest[size] = time, side
        except (ConnectionError, TimeoutError, WrongResultError) as error:
            print(f"# {mpi}, {side.setting}: left out, {error}", flush=True)
    print(
        f"# {mpi}: " + "; ".join(f"{size}: {side.setting}" for size, (_, side) in fastest.items()),
        flush=True,
    )
    return {size: side for size, (_, side) in fastest.items()}


def quick_time(job: Job, options: argparse.Namespace, size: int, known: float | None) -> float:
    """Return the seconds per call, as the median of three blocks.

    One block is enough if it takes twice as long as the `known` best time.
    """
    prepare(job, options.collective, size, "ordinary", options.dtype)
    inner = calls_of_block(job)
    times = [block(job, inner)]
    if known is None or times[0] < 2 * known:
        times += [block(job, inner) for _ in range(2)]
    job.ask("drop")
    return statistics.median(times)


def prepare(job: Job, collective: str, size: int, kind: str, dtype: str) -> None:
    """Make all ranks use such an array.

    Raises: WrongResultError, if the collective's result on it is wrong.
    """
    for answer in job.ask(f"use {collective} {size} {kind} {dtype}"):
        if answer != "ok":
            raise WrongResultError(answer)


def calls_of_block(job: Job) -> int:
    once = min(block(job, 1) for _ in range(2))
    return max(1, min(2000, round(BLOCK_S / once)))


def block(job: Job, inner: int) -> float:
    return max(map(float, job.ask(f"time {inner}"))) / inner


def interleaved(
    options: argparse.Namespace, best: dict[str, dict[int, Side]], sizes: list[int]
) -> list[dict[str, Any]]:
    """Return a record for each size: the median times, and the best rival's over hpcai's."""
    records = []
    rng = random.Random(0)
    with ExitStack() as stack:
        variables = {"HPCAI_RANKS_PER_NODE": "1", "I_MPI_FABRICS": "shm"} if options.fabric else {}
        ours = stack.enter_context(start(options, Side("hpcai", "", variables)))
        names = {
            (side.mpi, side.setting): side for chosen in best.values() for side in chosen.values()
        }
        theirs = {name: stack.enter_context(start(options, side)) for name, side in names.items()}
        messages = Side("hpcai", MESSAGES, {"HPCAI_CONNECTIONS": "0"})
        beside = {MESSAGES: stack.enter_context(start(options, messages))} if options.link else {}
        head = (
            f"# {'bytes':>11} {'ordinary us':>12} {'symmetric us':>13} {'best MPI us':>12} "
            f"{'ratio':>7} {'ratio':>7}  best MPI"
        )
        print(head, flush=True)
        for size in sizes:
            best_here = {
                mpi: chosen[size].setting for mpi, chosen in best.items() if size in chosen
            }
            rivals = {mpi: theirs[mpi, setting] for mpi, setting in best_here.items()}
            times = turns(options, ours, rivals | beside, size, rng)
            record = record_of(size, times, best_here)
            records.append(record)
            print(line(record), flush=True)
    return records


def turns(
    options: argparse.Namespace, ours: Job, rivals: dict[str, Job], size: int, rng: random.Random
) -> dict[str, list[float]]:
    """Return the seconds per call of each side, round by round."""
    inner: dict[str, int] = {}
    times: dict[str, list[float]] = {}
    dtype = options.dtype
    sides = [(kind, ours, (size, kind, dtype)) for kind in options.kinds]
    sides += [(mpi, job, (size, "ordinary", dtype)) for mpi, job in rivals.items()]
    if dtype != "f32":
        sides.append((AS_MANY, ours, (2 * size, "ordinary", "f32")))
    rounds = options.rounds if size < 32 << 20 else max(5, options.rounds // 3)
    for _ in range(rounds):
        rng.shuffle(sides)
        for name, job, arrays in sides:
            prepare(job, options.collective, *arrays)
            if name not in inner:
                inner[name] = calls_of_block(job)
            block(job, max(1, inner[name] // 10))
            times.setdefault(name, []).append(block(job, inner[name]))
    for _, job, _ in sides:
        job.ask("drop")
    return times


def record_of(size: int, times: dict[str, list[float]], chosen: dict[str, str]) -> dict[str, Any]:
    """Return a size's record.

    rival: the fastest MPI. ratio: its time over each kind's, and the f32 side's over the ordinary
    kind's.
    """
    medians = {name: statistics.median(values) for name, values in times.items()}
    rival = min(chosen, key=lambda mpi: medians[mpi], default=AS_MANY)
    ratios = {kind: median_ratio(times[rival], times[kind]) for kind in KINDS if kind in times}
    if AS_MANY in times:
        ratios[AS_MANY] = median_ratio(times[AS_MANY], times["ordinary"])
    return {
        "size": size,
        "us": {name: 1e6 * value for name, value in medians.items()},
        "settings": chosen,
        "rival": rival,
        "ratio": ratios,
        "interval": {
            kind: ratio_with_interval(times[rival], times[kind]) for kind in KINDS if kind in times
        },
    }


def line(record: dict[str, Any]) -> str:
    us = record["us"]
    rival = record["rival"]
    ratio = record["ratio"]
    setting = f", {record['settings'][rival]}" if rival in record["settings"] else ""
    many = f"; by messages: {us[MESSAGES]:.2f} us" if MESSAGES in us else ""
    many += f"; {AS_MANY}: {us[AS_MANY]:.2f} us, {ratio[AS_MANY]:.2f}" if AS_MANY in us else ""
    times = f"{us['ordinary']:>12.2f} {us.get('symmetric', float('nan')):>13.2f} {us[rival]:>12.2f}"
    ratios = f"{ratio['ordinary']:>7.2f} {ratio.get('symmetric', float('nan')):>7.2f}"
    return f"  {record['size']:>11} {times} {ratios}  {rival}{setting}{many}"


def summary(records: list[dict[str, Any]]) -> None:
    """Print the smallest ratio and the geometric mean of large sizes."""
    print()
    print_header("", "smallest ratio (at)", f"geometric mean from {FROM_UPPER >> 10} KiB")
    for kind in records[0]["ratio"]:
        worst = min(records, key=lambda record: record["ratio"][kind])
        upper = [log(record["ratio"][kind]) for record in records if record["size"] >= FROM_UPPER]
        mean = f"{exp(statistics.mean(upper)):.2f}" if upper else ""
        print_row(kind, f"{worst['ratio'][kind]:.2f} ({worst['size']} B)", mean)


if __name__ == "__main__":
    main()
