"""hpcai's schedules on a simulated fat tree of 1,024 nodes.

It shows whether "auto" chooses well. node_model.py covers the work within the nodes.

    nice python -m bench.core.simulated        # needs SimGrid: Debian's python3-simgrid

It writes bench/results/simulated.md, and ends with exit code 1 if "auto" takes over 1.3 times the
best time.
"""

from __future__ import annotations

import sys
import textwrap
from pathlib import Path
from typing import Any

from bench.core import simulated_replay
from bench.core.simulated_replay import FatTree, simulate
from bench.harness.cli import new_parser
from bench.harness.output import table_header, table_row
from hpcai.comm.algorithms import opening
from hpcai.comm.algorithms.schedule import Call
from hpcai.comm.algorithms.table import SHORT, WorldShape
from hpcai.comm.executors import cost_model
from hpcai.comm.executors.cost_model import Constants
from hpcai.doctor.tuning import format_size
from hpcai.reduce.reducers.wire import flat_call

TREE = FatTree()
TAPERED = TREE._replace(uplinks=16)
CHECK_TREE = FatTree(nodes=32, nodes_per_leaf=8, uplinks=8)

SIZES = (4 << 10, 128 << 10, 1 << 20, 25 << 20, 256 << 20)
ALGORITHMS = (SHORT, "halving_doubling", "hierarchical")
LIMIT = 1.3

METHOD = """\
Everything here is simulated, in SimGrid {version}. The fat tree has 32 leaf switches of 32 nodes,
32 spines and static routes. Links carry 200 Gbit/s in each direction, and a message between any two
nodes takes 2 us. A node has one rank, so there is one rail. The network model is CM02, in which
flows share links fairly, without TCP's window and acknowledgments and without the correction
factors of SimGrid's default. A fold or copy takes 0.04 ns a byte, as in the untuned cost model;
starting a message takes no time. All nodes replay rank 0's schedule in lockstep, and long runs of
equal steps are extrapolated. On 32 nodes that differs by at most {error:.1%} from a replay of every
rank's own schedule, over {checks} calls."""

ALLREDUCE = """\
Microseconds in SimGrid, and in parentheses as the counter predicts them with the tree's bandwidth
and latency. The counter adds folds to transfers, which the schedules partly overlap. "auto" is
untuned. `hierarchical` is the ring. The last column is for a tree with 16 spines, which has half
the bisection bandwidth."""


def algorithms_for(nbytes: int) -> list[str]:
    """Return the algorithms that can sum so many bytes."""
    return [name for name in ALGORITHMS if name != SHORT or nbytes <= opening.SHORT_BYTES]


def allreduce_seconds(tree: FatTree, sizes: tuple[int, ...] = SIZES) -> dict[int, dict[str, float]]:
    """Return the simulated seconds of an all-reduce on the whole tree, by bytes and algorithm."""
    cases = [(nbytes, name) for nbytes in sizes for name in algorithms_for(nbytes)]
    replays = [
        simulated_replay.lockstep(tree.nodes, Call("allreduce", nbytes // 4, 4), name)
        for nbytes, name in cases
    ]
    times: dict[int, dict[str, float]] = {nbytes: {} for nbytes in sizes}
    for (nbytes, name), seconds in zip(cases, simulate(tree, replays), strict=True):
        times[nbytes][name] = seconds
    return times


def auto_ratio(nodes: int, nbytes: int, seconds: dict[str, float]) -> float:
    """Return the time of the algorithm that an untuned run chooses, divided by the best time."""
    algorithm = cost_model.choose(nbytes, WorldShape(nodes, 1, nodes), Constants())
    return seconds[algorithm] / min(seconds.values())


def lockstep_errors(tree: FatTree, sizes: tuple[int, ...]) -> list[float]:
    """Return the relative errors of lockstep replays, for all-reduces and the calls of int8."""
    cases: list[tuple[Any, str]] = [
        (Call("allreduce", nbytes // 4, 4), name)
        for nbytes in sizes
        for name in algorithms_for(nbytes)
    ]
    cases += [(flat_call("int8", (), tree.nodes * n), "int8") for n in (1 << 12, 1 << 19)]
    ways = (simulated_replay.full, simulated_replay.lockstep)
    seconds = simulate(tree, [replay(tree.nodes, *case) for case in cases for replay in ways])
    return [
        abs(lockstep / full - 1) for full, lockstep in zip(seconds[::2], seconds[1::2], strict=True)
    ]


def allreduce_table(
    times: dict[int, dict[str, float]], tapered: dict[int, dict[str, float]]
) -> list[str]:
    """Return the table of algorithms."""
    shape = WorldShape(TREE.nodes, 1, TREE.nodes)
    lines = [
        table_header("bytes", *ALGORITHMS, "auto", "auto / best", "with 16 spines"),
    ]
    for nbytes, seconds in times.items():
        cells = [format_size(nbytes)]
        for name in ALGORITHMS:
            if name in seconds:
                counted_s = cost_model.predict(name, nbytes, shape, TREE.constants)
                cells.append(f"{1e6 * seconds[name]:,.0f} ({1e6 * counted_s:,.0f})")
            else:
                cells.append("")
        cells.append(cost_model.choose(nbytes, shape, Constants()))
        cells += [
            f"{auto_ratio(TREE.nodes, nbytes, of_tree[nbytes]):.2f}" for of_tree in (times, tapered)
        ]
        lines.append(table_row(*cells))
    return lines


def main() -> int:
    parser = new_parser("core.simulated", __doc__)
    parser.add_argument(
        "--output",
        type=Path,
        default=Path(__file__).parents[1] / "results",
        help="folder for the table",
    )
    folder = parser.parse_args().output
    errors = lockstep_errors(CHECK_TREE, (*SIZES[:-1], 64 << 20))
    times = allreduce_seconds(TREE)
    tapered = allreduce_seconds(TAPERED)
    _, version = simulated_replay.find_simgrid() or ("", "")
    blocks = [
        "# Simulated: 1,024 nodes on a fat tree",
        "    python -m bench.core.simulated",
        textwrap.fill(METHOD.format(version=version, error=max(errors), checks=len(errors)), 130),
        "## All-reduce on 1,024 nodes",
        textwrap.fill(ALLREDUCE, 130),
        "\n".join(allreduce_table(times, tapered)),
    ]
    text = "\n\n".join(blocks) + "\n"
    print(text)
    (folder / "simulated.md").write_text(text)
    return int(
        max(auto_ratio(TREE.nodes, nbytes, seconds) for nbytes, seconds in times.items()) > LIMIT
    )


if __name__ == "__main__":
    sys.exit(main())
