"""The lossless codec against no coding, in turns: all-reduces, and training steps, whose parameters
must have the same bits.

    bench/two_hosts.sh 1gbit 1 python -m bench.lossless --text input.txt

Each side has its own communicator. The coded side leaves the choice to the ranks, as a user's run
does.
"""

from __future__ import annotations

import argparse
import os
import statistics
from collections.abc import Callable
from functools import partial
from typing import Any

os.environ.setdefault("OMP_NUM_THREADS", "1")

import numpy as np

import hpcai
from bench.harness import interleaved, machine, size_of
from bench.trainings import Training
from hpcai.comm.communicator import Communicator
from hpcai.core.xp import DTYPES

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
    parser = argparse.ArgumentParser(prog="bench.lossless", description=__doc__.splitlines()[0])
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
        print(
            "| | fewer bytes | trial | without | with | speed | same bits |\n"
            "|---|---|---|---|---|---|---|"
        )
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
    """Return a side that averages the same array again and again; random bits get their maximum,
    which keeps them random.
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
        own = comm.split(0)
        assert own is not None
        calls[setting], result = make(own)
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
    speed = statistics.median(a / b for a, b in zip(times["0"], times["auto"], strict=True))
    trials = ", ".join(
        f"{1 / choice.trial:.2f}x{', declined' * (not choice.chosen)}"
        for choice in choices
        if choice.trial
    )
    cells = [name, f"{plain / coded:.2f}x" if coded else "", trials]
    cells += [f"{1e3 * statistics.median(values):.1f} ms" for values in times.values()]
    if comm.rank == 0:
        print(f"| {' | '.join(cells)} | {speed:.3f}x | {'yes' if same else 'NO'} |", flush=True)


if __name__ == "__main__":
    main()
