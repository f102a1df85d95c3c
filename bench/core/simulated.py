"""hpcai's schedules on a simulated fat tree of 1,024 nodes.

It shows whether "auto" chooses well, and the weak scaling of GPT-2 small.

    nice python -m bench.core.simulated        # needs SimGrid: Debian's python3-simgrid

It writes bench/results/simulated.md and simulated.png, and ends with exit code 1 if "auto" takes
over 1.3 times the best time.
"""

from __future__ import annotations

import sys
import textwrap
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from bench.core import simulated_replay
from bench.core.simulated_replay import FatTree, simulate
from bench.harness.cli import new_parser
from bench.harness.output import table_header, table_row
from hpcai.bench import forecast_cost
from hpcai.bench.forecast_cost import CallTime
from hpcai.bench.forecast_rank import RecordedCall
from hpcai.bench.forecast_step import RankSpeed, StepRehearsal, StepTrace, with_coding
from hpcai.comm import threads
from hpcai.comm.algorithms import opening
from hpcai.comm.algorithms.schedule import Call
from hpcai.comm.algorithms.table import SHORT, WorldShape
from hpcai.comm.executors import cost_model
from hpcai.comm.executors.cost_model import Constants
from hpcai.data.dataset import Dataset
from hpcai.doctor.tuning import format_size
from hpcai.reduce.reducers.wire import flat_call
from hpcai.train.options.parser import parse
from hpcai.train.settings import TrainingSettings

TREE = FatTree()
TAPERED = TREE._replace(uplinks=16)
CHECK_TREE = FatTree(nodes=32, nodes_per_leaf=8, uplinks=8)

SIZES = (4 << 10, 128 << 10, 1 << 20, 25 << 20, 256 << 20)
ALGORITHMS = (SHORT, "halving_doubling", "hierarchical")
LIMIT = 1.3

GPT2 = "--data text:unused --layers 12 --width 768 --heads 12 --context 1024 --tied --optimizer sgd"
TOKENS = 50_257
NODE_COUNTS = (4, 16, 64, 256, 1024)
COMPUTING_S = 0.1


class Series(NamedTuple):
    """A curve of the weak scaling, with the cores of a node that share the coding."""

    name: str
    compress: str
    cores: int


SERIES = (
    Series("f32", "none", 1),
    Series("int8, 16 cores code", "int8", 16),
    Series("int8, one core codes", "int8", 1),
)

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

FULL_NODES = """\
Microseconds of the same all-reduce with many ranks on a node: SimGrid's time for "auto" with one
rank a node, plus what the counter predicts for a node's own all-reduce, with the cost model's
assumed speeds. In parentheses is the node's share."""

NODES = ((8, 2), (128, 2), (128, 8))
"""The ranks and NUMA domains of full nodes."""

SCALING = """\
Milliseconds of a step of GPT-2 small (124 million parameters), with the trainer's own buckets and
calls as the forecast records them. Their times are SimGrid's, and in parentheses the counter's.
**Assumed:** a node computes for {computing:.0f} ms, two thirds of that in backward, and sends
meanwhile; coding holds backward up. The time of coding is measured: one core of this machine runs
the schedules' coding steps, in {fastest:.0f} to {slowest:.0f} ms. 16 cores are assumed to take a
sixteenth of that. Coding is added to the transfers, although the schedules overlap them."""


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


def full_nodes_table(times: dict[int, dict[str, float]]) -> list[str]:
    """Return the table of all-reduces with many ranks on each node."""
    shape = WorldShape(TREE.nodes, 1, TREE.nodes)
    titles = (f"{ranks} ranks in {domains} domains" for ranks, domains in NODES)
    lines = [table_header("bytes", *titles)]
    for nbytes, seconds in times.items():
        network_s = seconds[cost_model.choose(nbytes, shape, Constants())]
        cells = []
        for ranks, domains in NODES:
            node_s = forecast_cost.node_allreduce_s(nbytes, ranks, domains, TREE.constants)
            total_s = network_s + node_s
            cells.append(f"{1e6 * total_s:,.0f} ({node_s / total_s:.0%})")
        lines.append(table_row(format_size(nbytes), *cells))
    return lines


def gpt2_trace(nodes: int, compress: str) -> StepTrace:
    """Return the calls of a step of GPT-2 small, with the measured time of coding."""
    options = parse([*GPT2.split(), "--batch", str(nodes), "--compress", compress])
    tokens = np.zeros(4 * options.context, np.uint16)
    no_labels = np.zeros(0, np.int64)
    dataset = Dataset(
        "zeros",
        tokens,
        no_labels,
        tokens,
        no_labels,
        (options.context,),
        TOKENS,
        context=options.context,
    )
    speed = RankSpeed(cores=2, computing_s=COMPUTING_S)
    plan = TrainingSettings.of(options, nodes, dataset.train_samples)
    rehearsal = StepRehearsal(plan, dataset, WorldShape(nodes, 1, nodes), Constants(), speed)
    return rehearsal.trace(threads.alone())


def weak_scaling() -> tuple[np.ndarray, np.ndarray, list[float]]:
    """Return the seconds of a step by SimGrid and by the counter, each (series, node counts).

    The third value has the milliseconds in which one core codes, by node count.
    """
    codecs = dict.fromkeys(series.compress for series in SERIES)
    traces = {(nodes, codec): gpt2_trace(nodes, codec) for nodes in NODE_COUNTS for codec in codecs}
    calls = list(dict.fromkeys(call for trace in traces.values() for call in trace.all_calls))
    replays = [
        simulated_replay.lockstep(c.shape.nodes, c.call, forecast_cost.algorithm_of(c, Constants()))
        for c in calls
    ]
    simulated_s = dict(zip(calls, simulate(TREE, replays), strict=True))

    def by_simgrid(call: RecordedCall) -> CallTime:
        return CallTime(simulated_s[call], busy_s=0.0)

    def by_counter(call: RecordedCall) -> CallTime:
        return forecast_cost.call_time(forecast_cost.count(call, Constants()), TREE.constants)

    steps = np.zeros((2, len(SERIES), len(NODE_COUNTS)))
    for row, series in enumerate(SERIES):
        for column, nodes in enumerate(NODE_COUNTS):
            measured = traces[nodes, series.compress]
            trace = with_coding(measured, measured.all_coding_s / series.cores)
            steps[:, row, column] = [
                forecast_cost.step_time(trace, way, True).step_s for way in (by_simgrid, by_counter)
            ]
    return steps[0], steps[1], [1e3 * traces[nodes, "int8"].all_coding_s for nodes in NODE_COUNTS]


def scaling_table(simulated: np.ndarray, counted: np.ndarray) -> list[str]:
    """Return the table of the weak scaling."""
    lines = [
        table_header("nodes", *(series.name for series in SERIES)),
    ]
    for nodes, *pairs in zip(NODE_COUNTS, simulated.T, counted.T, strict=True):
        cells = [
            f"{1e3 * by_simgrid:.1f} ({1e3 * by_counter:.1f})"
            for by_simgrid, by_counter in zip(*pairs, strict=True)
        ]
        lines.append(table_row(f"{nodes:,}", *cells))
    return lines


def plot(path: Path, simulated: np.ndarray, counted: np.ndarray) -> None:
    """Draw the weak scaling."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(8, 4.8), layout="constrained")
    axes = figure.subplots()
    for series, by_simgrid, by_counter in zip(SERIES, simulated, counted, strict=True):
        (line,) = axes.plot(NODE_COUNTS, 1e3 * by_simgrid, marker="o", label=series.name)
        axes.plot(NODE_COUNTS, 1e3 * by_counter, linestyle="--", color=line.get_color())
    axes.axhline(
        1e3 * COMPUTING_S,
        color="gray",
        linestyle=":",
        label=f"computing alone (assumed: {1e3 * COMPUTING_S:.0f} ms)",
    )
    axes.set_xscale("log", base=2)
    axes.set_xticks(NODE_COUNTS, [f"{nodes:,}" for nodes in NODE_COUNTS])
    axes.set(
        xlabel="nodes, one rank each",
        ylabel="ms a step",
        ylim=(0, 1.1e3 * max(simulated.max(), counted.max())),
    )
    axes.set_title("SIMULATED: weak scaling of GPT-2 small on a fat tree, 200 Gbit/s, 2 us")
    axes.legend(title="solid: SimGrid; dashed: the counter", loc="lower right", ncols=2)
    figure.savefig(path, dpi=100)


def main() -> int:
    parser = new_parser("core.simulated", __doc__)
    parser.add_argument(
        "--output",
        type=Path,
        default=Path(__file__).parents[1] / "results",
        help="folder for the table and the plot",
    )
    folder = parser.parse_args().output
    errors = lockstep_errors(CHECK_TREE, (*SIZES[:-1], 64 << 20))
    times = allreduce_seconds(TREE)
    tapered = allreduce_seconds(TAPERED)
    simulated, counted, coding_ms = weak_scaling()
    _, version = simulated_replay.find_simgrid() or ("", "")
    blocks = [
        "# Simulated: 1,024 nodes on a fat tree",
        "    python -m bench.core.simulated",
        textwrap.fill(METHOD.format(version=version, error=max(errors), checks=len(errors)), 130),
        "## All-reduce on 1,024 nodes",
        textwrap.fill(ALLREDUCE, 130),
        "\n".join(allreduce_table(times, tapered)),
        textwrap.fill(FULL_NODES, 130),
        "\n".join(full_nodes_table(times)),
        "## Weak scaling",
        textwrap.fill(
            SCALING.format(
                computing=1e3 * COMPUTING_S, fastest=min(coding_ms), slowest=max(coding_ms)
            ),
            130,
        ),
        "\n".join(scaling_table(simulated, counted)),
        "![Simulated weak scaling](simulated.png)",
    ]
    text = "\n\n".join(blocks) + "\n"
    print(text)
    (folder / "simulated.md").write_text(text)
    plot(folder / "simulated.png", simulated, counted)
    return int(
        max(auto_ratio(TREE.nodes, nbytes, seconds) for nbytes, seconds in times.items()) > LIMIT
    )


if __name__ == "__main__":
    sys.exit(main())
