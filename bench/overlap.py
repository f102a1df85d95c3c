"""How much communication --overlap hides behind backward.

    bench/two_hosts.sh 1gbit 1 python -m bench.overlap --hidden 1024,1024 --batch 512

The step without overlap gives the time that can be hidden: bucket k is ready at time r_k, when
backward has filled it, and takes c_k to reduce. A dedicated thread would finish it at d_k =
max(r_k, d_k-1) + c_k. So the step can shrink by the serial time minus the last d_k. The benchmark
reports the share of that time which overlap gains.
"""

from __future__ import annotations

import functools
import os
import statistics
from collections.abc import Callable
from time import perf_counter
from typing import Any

os.environ.setdefault("OMP_NUM_THREADS", "1")

import numpy as np

import hpcai
from bench.harness.cli import new_parser
from bench.harness.machine import machine
from bench.harness.output import print_header, print_row
from bench.harness.timing import interleaved
from bench.harness.training import build_replica
from bench.step import random_batch
from hpcai.comm.communicator import Communicator
from hpcai.train.options.parser import parse
from hpcai.train.replica import Replica
from hpcai.train.step import train_step


class Stopwatch:
    """Defers its calls to `wait`, as without overlap, and records their submit and run times.

    All ranks begin a call together, so that waiting for other ranks does not count as
    communication.
    """

    def __init__(self, comm: Communicator) -> None:
        self.comm = comm
        self.calls: list[Any] = []
        self.begin = 0.0
        self.ready: list[float] = []
        self.took: list[float] = []
        self.waited = 0.0

    def start(self, call: Any, *arguments: Any) -> None:
        """Note the time."""
        self.ready.append(perf_counter() - self.begin)
        self.calls.append((call, arguments))

    def wait(self) -> None:
        """Make the calls and time them."""
        self.waited = perf_counter() - self.begin
        for call, arguments in self.calls:
            self.comm.barrier()
            begin = perf_counter()
            call(*arguments)
            self.took.append(perf_counter() - begin)


def main() -> None:
    parser = new_parser("overlap", __doc__)
    parser.add_argument("--hidden", default="1024,1024")
    parser.add_argument("--batch", type=int, default=512, help="samples a rank")
    parser.add_argument("--bucket-bytes", type=int, default=1 << 20)
    parser.add_argument("--blocks", type=int, default=20, help="turns of each side")
    parser.add_argument("--steps", type=int, default=2, help="steps in a turn")
    arguments = parser.parse_args()
    comm = hpcai.init()
    x, y, dataset = random_batch(comm, arguments.batch)

    def make(overlap: str) -> Replica:
        flags = ["--hidden", arguments.hidden, "--optimizer", "momentum", "--overlap", overlap]
        flags += ["--bucket-bytes", str(arguments.bucket_bytes)]
        return build_replica(parse(flags), dataset, comm)

    sides = {name: make(name) for name in ("never", "always")}
    count = iter(range(1 << 30))

    def step(replica: Replica) -> None:
        train_step(replica, x, y, comm.size * len(x), next(count), 0.01)

    possible = []
    for _ in range(5):
        watch = Stopwatch(comm)
        replica = sides["never"]
        plain, replica.executor = replica.executor, watch  # type: ignore[assignment]
        comm.barrier()
        watch.begin = perf_counter()
        step(replica)
        replica.executor = plain
        possible.append(hideable(watch, comm))

    calls: dict[str, Callable[[], Any]] = {
        name: functools.partial(step, replica) for name, replica in sides.items()
    }
    times = interleaved(comm, calls, arguments.blocks, arguments.steps)
    gained = statistics.median(a - b for a, b in zip(times["never"], times["always"], strict=True))
    if comm.rank == 0:
        never, always = (1e3 * statistics.median(times[name]) for name in ("never", "always"))
        hideable_s = statistics.median(possible)
        print(
            f"MLP 784-{arguments.hidden.replace(',', '-')}-10, batch {arguments.batch} a rank, "
            f"{comm.size} ranks."
        )
        print(f"{machine(comm)}\n")
        print_header("without overlap", "with overlap", "gained", "can be hidden", "share")
        print_row(
            f"{never:.1f} ms",
            f"{always:.1f} ms",
            f"{1e3 * gained:.1f} ms",
            f"{1e3 * hideable_s:.1f} ms",
            f"{gained / hideable_s:.0%}",
        )


def hideable(watch: Stopwatch, comm: Communicator) -> float:
    """Return the seconds that overlap could save, as the module's docstring derives them."""
    ready, took = (comm.allreduce(np.array(values), "max") for values in (watch.ready, watch.took))
    waited = comm.allreduce(np.array([watch.waited]), "max")[0]
    done = 0.0
    for ready_s, reduce_s in zip(ready, took, strict=True):
        done = max(done, ready_s) + reduce_s
    return float(waited + took.sum() - max(done, waited))


if __name__ == "__main__":
    main()
