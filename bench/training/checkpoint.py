"""The overhead of writing a checkpoint while training continues.

    mpirun -n 2 python -m bench.training.checkpoint

The default is an MLP 784-1024-1024-10: batch 128 per rank, SGD with momentum, f32, one thread.

Blocks of steps with and without a checkpoint alternate. A block with one takes the copy before its
first step, writes while the steps go on, and ends when the checkpoint is durable; a block's time is
the slowest rank's.
"""

from __future__ import annotations

import argparse
import os
import statistics
import tempfile
from pathlib import Path
from time import perf_counter, process_time, thread_time
from typing import NamedTuple

from hpcai.train.settings import TrainingSettings

os.environ.setdefault("OMP_NUM_THREADS", "1")

import numpy as np

import hpcai
from bench.harness.cli import new_parser
from bench.harness.machine import machine
from bench.harness.output import print_header, print_row
from bench.harness.stats import median_ratio
from bench.harness.timing import interleaved
from bench.harness.training import build_replica
from bench.training.step import random_batch
from hpcai.checkpoint import format, storage
from hpcai.comm.communicator import Communicator
from hpcai.run.saving import Saver
from hpcai.train.checkpoints.contents import ReplicaState
from hpcai.train.history import Progress
from hpcai.train.options.parser import parse
from hpcai.train.step import train_step


class Measurement(NamedTuple):
    """What the blocks of steps took.

    Attributes:
        times: the seconds of each side's blocks.
        copy_s: the seconds of each of this rank's copies.
        writer_share: the writer thread's share of a core during a block; the maximum over ranks.
        checkpoint_bytes: the size of a checkpoint.
    """

    times: dict[str, list[float]]
    copy_s: list[float]
    writer_share: float
    checkpoint_bytes: int


def main() -> None:
    parser = new_parser("training.checkpoint", __doc__)
    parser.add_argument("--hidden", default="1024,1024")
    parser.add_argument("--batch", type=int, default=128, help="samples a rank")
    parser.add_argument("--steps", type=int, default=20, help="steps in a block")
    parser.add_argument("--blocks", type=int, default=60, help="blocks of each side")
    parser.add_argument(
        "--folder", help="where checkpoints go: a folder or a URL (a new folder here)"
    )
    arguments = parser.parse_args()
    comm = hpcai.init()
    with tempfile.TemporaryDirectory(prefix=".bench-", dir=".") as temporary:
        folder = arguments.folder or comm.allgather_object(temporary)[0]
        measured = measure(arguments, comm, folder)
        comm.barrier()
    if comm.rank == 0:
        report(arguments, comm, measured)


def measure(arguments: argparse.Namespace, comm: Communicator, folder: str) -> Measurement:
    """Time blocks of steps with and without a checkpoint. Collective."""
    sgd = ["--optimizer", "momentum", "--lr", "0.01", "--momentum", "0.9"]
    options = parse(["--hidden", arguments.hidden, *sgd])
    x, y, dataset = random_batch(comm, arguments.batch)
    replica = build_replica(options, dataset, comm)
    store = storage.open_store(Path(folder).absolute() if "://" not in folder else folder)
    saver = Saver(comm, store, 2, replica.votes)
    step = 0
    copies = list[float]()
    writer_shares = list[float]()

    def block(checkpoints: bool) -> None:
        nonlocal step
        other_threads_before = process_time() - thread_time()
        started = perf_counter()
        if checkpoints:
            begin = perf_counter()
            saver.save(ReplicaState(TrainingSettings.of(options), replica, Progress(step)), step)
            copies.append(perf_counter() - begin)
        for _ in range(arguments.steps):
            assert options.lr is not None
            done = train_step(replica, x, y, comm.size * len(x), step, options.lr)
            saver.process_votes(done.votes)
            step += 1
        saver.finish()
        if checkpoints:
            writer_s = process_time() - thread_time() - other_threads_before
            writer_shares.append(writer_s / (perf_counter() - started))

    sides = {"without": lambda: block(False), "with one checkpoint": lambda: block(True)}
    times = interleaved(comm, sides, arguments.blocks, 1)
    saver.close()
    written = 0
    if comm.rank == 0 and "://" not in folder:
        name = store.names()[-1]
        written = sum(file.stat().st_size for file in (Path(folder) / name).iterdir())
        _, saved = format.read(Path(folder) / name)
        assert np.isfinite(saved.arrays["params"]).all()
    comm.barrier()
    writer_share = max(comm.allgather_object(statistics.median(writer_shares)))
    return Measurement(times, copies, writer_share, written)


def report(arguments: argparse.Namespace, comm: Communicator, measured: Measurement) -> None:
    """Print a table in Markdown."""
    times, copies, share, written = measured
    print(
        f"MLP 784-{arguments.hidden.replace(',', '-')}-10, batch {arguments.batch} a rank, "
        f"{comm.size} ranks, SGD with"
    )
    print(
        f"momentum, f32, one thread a rank, {arguments.blocks} interleaved blocks of "
        f"{arguments.steps} steps; a checkpoint has"
    )
    print(f"{written / 1e6:.1f} MB. {machine(comm)}.\n")
    print_header("a block of steps", "median step", "fastest block", "slowest block")
    for name, block_s in times.items():
        step_ms = [1e3 * seconds / arguments.steps for seconds in block_s]
        figures = (statistics.median(step_ms), min(step_ms), max(step_ms))
        print_row(name, *(f"{ms:.2f} ms" for ms in figures))
    saving = times["with one checkpoint"]
    plain = times["without"]
    by_medians = statistics.median(saving) / statistics.median(plain) - 1
    paired = median_ratio(saving, plain) - 1
    print(
        "\n"
        f"Overhead: {by_medians:.1%} by medians, {paired:.1%} by neighboring blocks. The copy, "
        "before which a step waits, takes"
    )
    print(
        f"{1e3 * statistics.median(copies[1:]):.2f} ms; the thread that writes has a core for "
        f"{share:.2%} of a block's time."
    )


if __name__ == "__main__":
    main()
