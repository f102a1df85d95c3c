"""The collectives of `hpcai bench` under several MPIs, as medians of several runs.

    make bench-mpis
    python -m bench.core.fabric build/mpis/*
    python -m bench.core.fabric build/mpis/* --links 10gbit -- --collectives allreduce    # as root

Options after -- go to `hpcai bench`. On the link "node" the ranks share a node. On "fabric" each
counts as a node, so that MPI's shared memory stands in for a fast fabric. Any other link is a rate
for bench/two_hosts.sh.

A size's speedup is the median over the runs. A cell has their geometric mean, and the lowest.
"""

from __future__ import annotations

import itertools
import json
import statistics
import subprocess
import sys
import tempfile
from collections import defaultdict
from pathlib import Path
from typing import Any

from bench.harness.cli import new_parser
from bench.harness.machine import processor
from bench.harness.output import print_header, print_row
from bench.harness.processes import ROOT, launcher_of
from hpcai.comm.launch.launcher import launch
from hpcai.common.arguments import split_at_dashes
from hpcai.common.text import format_size

ON_ONE_HOST = {"node": {}, "fabric": {"HPCAI_RANKS_PER_NODE": "1"}}

COLLECTIVES = ["hpcai.bench", "--parts=collectives", "--seconds=3600"]

Run = dict[str, Any]
"""The JSON of `hpcai bench`."""


def main() -> None:
    parser = new_parser("core.fabric", __doc__)
    parser.add_argument("mpis", nargs="+", type=Path, help="a virtual environment for each MPI")
    parser.add_argument("--links", nargs="+", default=list(ON_ONE_HOST))
    parser.add_argument("--runs", type=int, default=5)
    parser.add_argument("--ranks", type=int, default=2)
    parser.add_argument("--all-sizes", action="store_true", help="show every size in the cells")
    parser.add_argument("--mpi-calls", action="store_true", help="run mpi_calls.py instead")
    if launch().name:
        parser.error("expected no launcher, since it starts its own jobs; or launch hpcai bench")
    own, flags = split_at_dashes(sys.argv[1:])
    options = parser.parse_args(own)
    program = [*(["bench.core.mpi_calls"] if options.mpi_calls else COLLECTIVES), *flags]
    runs = defaultdict(list)
    for _, link, mpi in itertools.product(range(options.runs), options.links, options.mpis):
        runs[link, mpi].append(run_once(mpi.resolve(), options.ranks, link, program))

    first_runs = [runs[options.links[0], mpi][0] for mpi in options.mpis]
    describe = all_sizes if options.all_sizes else mean_and_lowest
    print(f"{processor()}\n")
    print_header("mean; lowest", *(run["mpi"]["library"] for run in first_runs))
    names = dict.fromkeys(row["collective"] for row in first_runs[0]["collectives"])
    for link, name in itertools.product(options.links, names):
        cells = [describe(medians(runs[link, mpi], name)) for mpi in options.mpis]
        print_row(f"{link}, {name}", *cells)


def run_once(prefix: Path, ranks: int, link: str, program: list[str]) -> Run:
    """Run `hpcai bench`, and show its warnings. Exit if it fails or leaves out sizes."""
    rate = "" if link in ON_ONE_HOST else link
    launcher, environment = launcher_of(prefix, ranks, rate, ON_ONE_HOST.get(link, {}))
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "bench.json")
        command = [*launcher, f"{prefix}/bin/python", "-m", program[0], "--rounds=5"]
        command += [*program[1:], f"--json={path}"]
        job = subprocess.run(command, env=environment, cwd=ROOT, stdout=subprocess.PIPE, text=True)
        if job.returncode:
            raise SystemExit(job.stdout)
        run = json.loads(path.read_text())
    if run.get("left_out"):
        raise SystemExit(job.stdout)
    print(run["mpi"]["library"], link, *run.get("warnings", ()), file=sys.stderr)
    return run


def medians(runs: list[Run], collective: str) -> dict[int, tuple[float, float]]:
    """Return hpcai's seconds and its speedup at each size, as medians over the runs."""
    rows_by_size = defaultdict(list)
    for run in runs:
        for row in run["collectives"]:
            if row["collective"] == collective:
                rows_by_size[row["size"]].append(row)
    return {
        size: (
            statistics.median(row["hpcai"]["time_s"] for row in rows),
            statistics.median(row["speedup"] for row in rows),
        )
        for size, rows in rows_by_size.items()
    }


def mean_and_lowest(results: dict[int, tuple[float, float]]) -> str:
    """Describe the geometric mean of the ratios, and the lowest."""
    ratios = {size: ratio for size, (_, ratio) in results.items()}
    return f"{statistics.geometric_mean(ratios.values()):.2f}; {lowest_ratio(ratios)}"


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
