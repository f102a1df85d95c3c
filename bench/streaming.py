"""Streaming DiLoCo over a slow link: the wait for an exchange, and the peak bytes of a step.

    bench/two_hosts.sh 100mbit 1 python -m bench.streaming --data text:input.txt

The strategies take turns in the same run, each for as many steps as a round has. Turns end when no
fragment is under way.
"""

from __future__ import annotations

import statistics
from collections.abc import Callable
from typing import Any

import numpy as np

from bench.harness.cli import new_parser
from bench.harness.output import print_header, print_row
from bench.strategies import sent_bytes, start_run

EVERY = 16
CHOICES = (f"diloco:{EVERY}", f"diloco:{EVERY} --fragments 4 --delay 3")
MODEL = (
    "--layers 2 --width 64 --heads 2 --context 64 --batch 64 --optimizer adamw --checkpoint-steps 0"
)


def make_step_function(comm: Any, flags: str) -> Callable[[int], tuple[float, int]]:
    """Return a function that makes a step, and returns its waiting time and bytes sent."""
    from hpcai.train.planning import from_options
    from hpcai.train.step import train_step
    from hpcai.train.training import load_batch, sample_buffer

    options, dataset, replica = start_run(flags, comm)
    rows = sample_buffer(dataset, options.batch, replica)

    def step(at: int) -> tuple[float, int]:
        before = sent_bytes()
        report = train_step(
            replica,
            *load_batch(dataset, from_options.batching(options), replica, at, rows),
            at,
            options.lr,
        )
        return report.comm_s, sent_bytes() - before

    return step


def main() -> None:
    import hpcai

    parser = new_parser("streaming", __doc__)
    parser.add_argument("--data", required=True, help="as of hpcai.train")
    parser.add_argument("--rounds", type=int, default=12)
    arguments = parser.parse_args()
    comm = hpcai.init()
    sides = {
        choice: make_step_function(comm, f"--data {arguments.data} {MODEL} --strategy {choice}")
        for choice in CHOICES
    }
    waited = {choice: list[float]() for choice in CHOICES}
    max_bytes = dict.fromkeys(CHOICES, 0)
    for turn in range(arguments.rounds):
        for choice, step in sides.items():
            comm.barrier()
            costs = np.array(
                [step(at) for at in range(max(0, turn * EVERY - 1), (turn + 1) * EVERY - 1)], float
            )
            comm.allreduce(costs, "max")
            if turn:  # in the first one memory is new
                waited[choice].append(float(costs[:, 0].sum()))
                max_bytes[choice] = max(max_bytes[choice], int(costs[:, 1].max()))
    if comm.rank == 0:
        typical = {choice: statistics.median(seconds) for choice, seconds in waited.items()}
        print_header(
            "", "ms waited in a round", "bytes in a step", "share of the first: waited", "bytes"
        )
        for choice in CHOICES:
            shares = [
                f"{typical[choice] / typical[CHOICES[0]]:.3f}",
                f"{max_bytes[choice] / max_bytes[CHOICES[0]]:.3f}",
            ]
            print_row(
                f"`{choice}`", f"{1e3 * typical[choice]:.1f}", f"{max_bytes[choice]:,}", *shares
            )


if __name__ == "__main__":
    main()
