"""The training step across simulated nodes, against one node and against MPI_Allreduce.

    mpirun -n 2 python -m bench.step_nodes --data-dir FOLDER_WITH_MNIST

Each rank counts as a node, as under HPCAI_RANKS_PER_NODE=1, so MPI's shared memory stands in for a
fast fabric. A step is timed as in the summary of hpcai.train: forward, backward, the sums over
ranks and the update, with the default options. Each rank binds itself to a core. A ratio is the
median over the rounds.
"""

from __future__ import annotations

import itertools
import os
import statistics
from collections.abc import Callable
from pathlib import Path

os.environ.setdefault("OMP_NUM_THREADS", "1")
os.environ.pop("HPCAI_RANKS_PER_NODE", None)

import numpy as np

import hpcai
from bench.harness.cli import new_parser
from bench.harness.cores import bind_to_core
from bench.harness.machine import machine
from bench.harness.output import print_header, table_row
from bench.harness.stats import median_ratio
from bench.harness.timing import interleaved
from bench.harness.training import build_replica
from hpcai.comm.communicator import Communicator
from hpcai.comm.watchdog.background import Background
from hpcai.data import sharding, sources
from hpcai.data.dataset import Dataset, take
from hpcai.train.options.parser import parse
from hpcai.train.step import train_step

MODELS = {
    "softmax": ("--model softmax", 200),
    "MLP 1024,1024": ("--model mlp --hidden 1024,1024", 10),
}
"""The options of each model, and its steps in a turn."""

BATCHES = 32
"""The steps cycle through this many batches."""

LR = 1e-3


class Side:
    """A replica on one communicator, and its batches."""

    def __init__(self, flags: str, dataset: Dataset, comm: Communicator):
        options = parse(flags.split())
        self.replica = build_replica(options, dataset, comm)
        self.batch = options.batch
        self.steps = itertools.count()
        self.batches = []
        for step in range(BATCHES):
            samples = sharding.global_batch(
                dataset.train_samples, options.batch, options.seed, step
            )
            index = sharding.shard(samples, comm.rank, comm.size)
            rows = np.empty((len(index), dataset.x_train.shape[-1]), self.replica.params.dtype)
            self.batches.append(take(dataset, index, rows))

    def __call__(self) -> None:
        """Make the next step. Collective."""
        step = next(self.steps)
        x, target = self.batches[step % BATCHES]
        train_step(self.replica, x, target, self.batch, step, LR)


def main() -> None:
    parser = new_parser("step_nodes", __doc__)
    parser.add_argument("--data", default="mnist")
    parser.add_argument("--data-dir", type=Path)
    parser.add_argument("--options", default="", help="more options of hpcai.train, for all sides")
    parser.add_argument("--rounds", type=int, default=40, help="turns of each side")
    arguments = parser.parse_args()
    one_node = hpcai.init()
    if one_node.size == 1 or not one_node.shares_memory:
        parser.error(
            "expected several ranks that share memory; start it by mpirun -n 2 on one machine"
        )
    bind_to_core(one_node)
    dataset = sources.load(arguments.data, arguments.data_dir)
    flags = {name: f"{model} {arguments.options}" for name, (model, _) in MODELS.items()}
    on_one_node = {name: Side(flags[name], dataset, one_node) for name in MODELS}

    os.environ["HPCAI_RANKS_PER_NODE"] = "1"
    nodes = one_node.split(0)
    assert nodes is not None
    assert len(nodes.layout.nodes) == nodes.size

    rows = []
    for name, (_, steps) in MODELS.items():
        across = Side(flags[name], dataset, nodes)
        sides: dict[str, Callable[[], None]] = {
            "one": on_one_node[name],
            "across": across,
            "mpi": Side(f"{flags[name]} --allreduce-algorithm mpi", dataset, nodes),
        }
        times = interleaved(one_node, sides, arguments.rounds, steps, uncounted=3)
        cells = [name, *(f"{1e3 * statistics.median(times[side]):.3f} ms" for side in sides)]
        cells += [f"{median_ratio(times['across'], times[rival]):.2f}" for rival in ("one", "mpi")]
        cells += [
            str(len(across.replica.buckets)),
            "yes" if isinstance(across.replica.executor, Background) else "no",
        ]
        rows.append(table_row(*cells))
    if one_node.rank == 0:
        print(
            f"{arguments.data}, batch {across.batch}; {nodes.layout}, simulated. "
            f"{machine(one_node)}\n"
        )
        print_header(
            "model",
            "one node",
            "across nodes",
            "with MPI_Allreduce",
            "across / one",
            "across / MPI",
            "buckets",
            "overlap",
        )
        print(*rows, sep="\n")


if __name__ == "__main__":
    main()
