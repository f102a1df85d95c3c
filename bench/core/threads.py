"""What more threads give one rank: its kernels, a whole mean in fp8, and training steps.

    python -m bench.core.threads
    python -m bench.core.threads --threads 16 --parts steps

One thread and several take turns. A figure is the median ratio of their times over the rounds.

memory: numpy adds one array to another, a part on each of as many Python threads.
mean: `GradientReducer.mean` as rank 0 of two nodes. A stand-in for the peer costs no core: its
records lie in the receive buffers already, and no message is sent.
"""

from __future__ import annotations

import functools
import itertools
import statistics
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

import numpy as np

import hpcai
from bench.core import compression
from bench.harness.cli import new_parser, some_of
from bench.harness.machine import machine
from bench.harness.output import print_header, print_row
from bench.harness.stats import median_ratio
from bench.training import step
from hpcai import ops
from hpcai.bench.timing import Work, rounds_of
from hpcai.comm.algorithms import compressed
from hpcai.comm.algorithms.compressed import CompressedCall
from hpcai.comm.algorithms.schedule import Code, Copy, Receive, Send
from hpcai.comm.base.layout import NodeLayout
from hpcai.comm.communicator import Communicator
from hpcai.comm.executors.native import NativeExecutor
from hpcai.comm.executors.python import Routine
from hpcai.ops import blas, threads, wire

BATCHES = {"mlp": 256, "cnn": 256, "gpt": 16}

SPINNING_S = 0.15
"""After this time the threads of BLAS and PyTorch have gone to sleep."""


def pretend_peer(comm: Any) -> None:
    """Let the compressed means of a single rank take the coding steps of rank 0 of two nodes."""
    executor = NativeExecutor(comm.transport, None)

    @functools.cache
    def routines(call: CompressedCall) -> Any:
        """Return one that fills the receive buffers with its own records, then ones that do not."""
        schedule = compressed.build(NodeLayout.of_sizes([1, 1]), 0, call, opens=False)
        inboxes = (step.span for step in schedule.steps if isinstance(step, Receive))
        mirrored = [
            Copy(next(inboxes), step.span) if isinstance(step, Send) else step
            for step in schedule.steps
            if isinstance(step, Send | Code)
        ]
        coding = [step for step in mirrored if isinstance(step, Code)]
        first, later = (
            executor.compile(Routine(schedule._replace(steps=steps)))
            for steps in (mirrored, coding)
        )
        return itertools.chain([first, first], itertools.repeat(later))

    def mean(call: CompressedCall, runs: Any, residual: Any, key: int) -> None:
        executor.run(next(routines(call)), 1, (residual, *runs), call.kind, key)

    comm.compressed_mean = mean


def kernel_calls(mib: int, pool: ThreadPoolExecutor) -> dict[str, Work]:
    """Return a pass through memory, and the kernels, on arrays of so many MiB."""
    n = mib << 18
    x, y, residual = np.random.default_rng(0).standard_normal((3, n), np.float32)
    records = np.zeros(n // ops.BLOCK * wire.record_bytes("fp8"), np.uint8)
    piece = np.array([[0, 0, 0, n]])

    def through_memory() -> None:
        sums, terms = (np.array_split(array, threads.team.threads) for array in (y, x))
        others = pool.map(np.add, sums[1:], terms[1:], sums[1:])
        sums[0] += terms[0]
        list(others)

    encode = partial(wire.encode, "fp8", wire.table(piece, []), records, x, residual, records, 0)
    return {
        "memory": through_memory,
        "encode": encode,
        "decode": partial(wire.decode, "fp8", wire.table(piece, [0]), records, y, 1),
        "fold": partial(ops.fold_into, y, x, "sum"),
    }


def compare_core(comm: Communicator, count: int, rounds: int) -> None:
    """Print the gains of the kernels and of a mean."""
    pretend_peer(comm)
    print_header("", "MiB", "1 thread", f"{count} threads", "gain", "of memory's gain")
    for mib in (27, 108):
        means, refills = compression.contest(comm, mib, ["fp8"])

        def prepare(name: str, thread_count: int, refill: Work = refills["fp8"]) -> None:
            threads.limit(thread_count)
            if name == "mean":
                refill()

        with ThreadPoolExecutor(count) as pool:
            calls = kernel_calls(mib, pool) | {"mean": means["fp8"]}
            sides = {(name, each): call for name, call in calls.items() for each in (1, count)}
            times = timed(comm, sides, prepare, rounds, inner=1, rest_s=0.002)
        gains = {name: median_ratio(times[name, 1], times[name, count]) for name in calls}
        for name, gain in gains.items():
            cells = (milliseconds(times[name, each]) for each in (1, count))
            print_row(name, mib, *cells, f"{gain:.2f}", f"{gain / gains['memory']:.2f}")


def compare_steps(comm: Communicator, count: int, rounds: int) -> None:
    """Print the gains of training steps, and the time of PyTorch's fastest way over hpcai's."""
    print_header("", "1 thread", f"{count} threads", "gain", "PyTorch", "its way", "ratio")
    for model, batch in BATCHES.items():
        arguments = step.parser().parse_args([f"--model={model}", f"--batch={batch}"])
        arguments.against = "torch,compile"
        blas.limit_threads(count)
        steps, *_ = step.checked_sides(arguments, comm, torch_threads=count)
        sides = {(name, count): call for name, call in steps.items()}
        sides["hpcai", 1] = steps["hpcai"]

        def prepare(_: str, thread_count: int) -> None:
            if blas.threads != thread_count:
                blas.limit_threads(thread_count)

        times = timed(comm, sides, prepare, rounds, inner=3, rest_s=SPINNING_S)
        one, several = times.pop(("hpcai", 1)), times.pop(("hpcai", count))
        (way, _), rival = min(times.items(), key=lambda item: statistics.median(item[1]))
        print_row(
            f"{model}, batch {batch}",
            milliseconds(one),
            milliseconds(several),
            f"{median_ratio(one, several):.2f}",
            milliseconds(rival),
            way,
            f"{median_ratio(rival, several):.2f}",
        )


def compare_ddp(comm: Communicator, count: int, rounds: int) -> None:
    """Print the gain of a DDP step, in which PyTorch always has all threads."""
    import torch

    import hpcai.torch

    torch.set_num_threads(count)
    torch.distributed.init_process_group("hpcai")
    group: Any = torch.distributed.group.WORLD
    pretend_peer(group.comm)
    group.queue.overlaps = True  # as between nodes
    x = torch.randn(64, 1024)
    print_header("DDP", "hpcai on 1 thread", f"on {count} threads", "gain")
    for codec in ("none", "fp8"):
        layers = torch.nn.Sequential(*(torch.nn.Linear(1024, 1024) for _ in range(8)))
        model = torch.nn.parallel.DistributedDataParallel(layers)
        hpcai.torch.hook(model, compress=codec)
        optimizer = torch.optim.SGD(model.parameters(), 1e-3)

        def ddp_step(model: Any = model, optimizer: Any = optimizer) -> None:
            optimizer.zero_grad()
            model(x).square().mean().backward()
            optimizer.step()

        sides = {(codec, each): ddp_step for each in (1, count)}
        times = timed(comm, sides, lambda _, each: threads.limit(each), rounds, inner=3, rest_s=0)
        gain = median_ratio(*times.values())
        print_row(codec, *map(milliseconds, times.values()), f"{gain:.2f}")


def timed(
    comm: Communicator, sides: Any, prepare: Any, rounds: int, inner: int, rest_s: float
) -> dict[tuple[str, int], list[float]]:
    """Return the seconds of each side, which is a name and a number of threads, in each round."""
    before = {side: partial(prepare, *side) for side in sides}
    turns = list(itertools.islice(rounds_of(comm, sides, inner, 1, before, rest_s), rounds))
    return {side: [turn[side] for turn in turns] for side in sides}


def milliseconds(seconds: list[float]) -> str:
    return f"{1e3 * statistics.median(seconds):.1f} ms"


def main() -> None:
    parts = {"core": compare_core, "steps": compare_steps, "ddp": compare_ddp}
    parser = new_parser("core.threads", __doc__)
    parser.add_argument("--threads", type=int, default=2)
    parser.add_argument("--parts", default=",".join(parts), type=some_of(*parts))
    parser.add_argument("--rounds", type=int, default=21)
    arguments = parser.parse_args()
    comm = hpcai.init()
    print(machine(comm))
    for part, compare in parts.items():
        if part in arguments.parts:
            print()
            compare(comm, arguments.threads, arguments.rounds)


if __name__ == "__main__":
    main()
