"""The lossless codec against no coding, in all-reduces and training steps.

The results of both sides must have the same bits.

    bench/two_hosts.sh 1gbit 1 python -m bench.core.lossless --text input.txt

Each side has its own communicator. The coded side leaves the choice to the ranks, as a user's run
does.
"""

from __future__ import annotations

import os
import statistics
from collections.abc import Callable
from functools import partial
from typing import Any

os.environ.setdefault("OMP_NUM_THREADS", "1")

import numpy as np

import hpcai
from bench.harness import size_of
from bench.harness.cli import new_parser
from bench.harness.machine import machine
from bench.harness.output import print_header, print_on_root, table_row
from bench.harness.stats import median_ratio
from bench.harness.timing import interleaved
from bench.training.trainings import Training
from hpcai.comm.communicator import Communicator
from hpcai.common.xp import DTYPES

ARRAYS = "f32:1M,f32:16M,bf16:16M,bits:4M"
MLP = "--data fashion-mnist --model mlp --hidden 1024,1024 --optimizer momentum --lr 0.01"
TRAININGS = {
    "mlp": (MLP, 128),
    "mlp, --zero 2": (f"{MLP} --zero 2", 128),
    "mlp, batch 2048": (MLP, 2048),
    "gpt": (
        "--data text:{text} --layers 4 --width 256 --heads 4 --context 64 --optimizer adamw --lr "
        "1e-3",
        4,
    ),
}
"""Options, and the samples of a rank.

With batch 2048 the backward pass hides most of the communication.
"""

Side = tuple[Callable[[], Any], Any]
"""A call, and the array that holds its result."""


def main() -> None:
    parser = new_parser("core.lossless", __doc__)
    parser.add_argument(
        "--arrays", default=ARRAYS, help="f32 and bf16 are normally distributed; bits are random"
    )
    parser.add_argument("--trainings", nargs="*", choices=TRAININGS, default=list(TRAININGS))
    parser.add_argument("--text", default="README.md", help="the text that the gpt learns")
    parser.add_argument("--rounds", type=int, default=13)
    arguments = parser.parse_args()
    comm = hpcai.init()
    if comm.rank == 0:
        print(f"{comm.size} ranks. {machine(comm)}\n")
        print_header("", "fewer bytes", "trial", "without", "with", "speed", "same bits")
    for name in filter(None, arguments.arrays.split(",")):
        kind = name.split(":")[0]
        nbytes = size_of(name.split(":")[1])
        compare(
            comm,
            f"all-reduce, {name}",
            partial(all_reduce, kind, nbytes),
            arguments.rounds,
            max(1, (16 << 20) // nbytes),
        )
    for name in arguments.trainings:
        flags, batch = TRAININGS[name]
        flags = f"{flags.format(text=arguments.text)} --batch {batch * comm.size}"
        compare(comm, f"step, {name}", partial(training, flags), arguments.rounds, 2)


def all_reduce(kind: str, nbytes: int, comm: Communicator) -> Side:
    """Return a side that averages the same array repeatedly.

    Random bits are reduced by their maximum, which keeps them random.
    """
    rng = np.random.default_rng(comm.rank)
    if kind == "bits":
        x = rng.integers(0, 0x7F800000, nbytes // 4, np.uint32).view(np.float32)
    else:
        x = rng.standard_normal(nbytes // DTYPES[kind].itemsize, np.float32).astype(DTYPES[kind])
    return partial(comm.allreduce, x, "max" if kind == "bits" else "mean"), x


def training(flags: str, comm: Communicator) -> Side:
    """Return a side that makes the next training step."""
    run = Training(flags, comm)
    return run.step, run.replica.params


def compare(
    comm: Communicator, name: str, make: Callable[[Communicator], Side], rounds: int, inner: int
) -> None:
    """Time both sides, and print their row."""
    calls = {}
    results = []
    for setting in ("0", "auto"):
        os.environ["HPCAI_LOSSLESS"] = setting
        known = set(comm.family)
        side_comm = comm.split(0)
        assert side_comm is not None
        calls[setting], result = make(side_comm)
        results.append(result)
        calls[setting]()  # the ranks choose
    family = set(comm.family) - known
    between_nodes = [member for member in family if len(member.layout.nodes) > 1]
    choices = [
        member.runner.links.coding
        for member in between_nodes
        if member.runner.links.coding is not None
    ]
    times = interleaved(comm, calls, rounds, inner)
    plain, coded = (
        sum(getattr(choice.coder, count) for choice in choices)
        for count in ("plain_bytes", "coded_bytes")
    )
    same = all(comm.allgather_object(results[0].tobytes() == results[1].tobytes()))
    speed = median_ratio(times["0"], times["auto"])
    trials = []
    for choice in choices:
        if choice.trial:
            remark = "" if choice.chosen else ", declined"
            trials.append(f"{1 / choice.trial:.2f}x{remark}")
    cells = [name, f"{plain / coded:.2f}x" if coded else "", ", ".join(trials)]
    cells += [f"{1e3 * statistics.median(values):.1f} ms" for values in times.values()]
    print_on_root(comm, table_row(*cells, f"{speed:.3f}x", "yes" if same else "NO"))


if __name__ == "__main__":
    main()
