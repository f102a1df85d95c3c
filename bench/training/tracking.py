"""The cost of tracked state: the copy before a step of `Run.repeat`, and a checkpoint's capture.

    mpirun -n 2 python -m bench.training.tracking

Each is compared with one copy of the same arrays, in interleaved rounds.
"""

from __future__ import annotations

import numpy as np

import hpcai
from bench.harness.cli import new_parser
from bench.harness.machine import machine
from bench.harness.output import print_on_root, table_header, table_row
from bench.harness.timing import interleaved, medians
from hpcai.comm.communicator import Communicator
from hpcai.run.tracked.state import TrackedState

SIZES = ((100, 100_000), (1_000, 10_000), (10_000, 1_000))
"""The number of arrays, and the elements of each."""


def seconds(comm: Communicator, leaves: int, elements: int, rounds: int) -> dict[str, float]:
    """Return the median time of each side."""
    params = {f"layer{i}": np.ones(elements, np.float32) for i in range(leaves)}
    copies = {name: x.copy() for name, x in params.items()}
    state = TrackedState(comm, lambda read: None)
    state.add({"params": params})
    state.seal()

    def copy() -> None:
        for name, x in params.items():
            copies[name][...] = x

    sides = {"copy": copy, "remember": state.remember, "capture": lambda: state.capture(0)}
    return medians(interleaved(comm, sides, rounds, 1))


def main() -> None:
    parser = new_parser("training.tracking", __doc__)
    parser.add_argument("--rounds", type=int, default=9)
    arguments = parser.parse_args()
    comm = hpcai.init()
    lines = [
        f"{comm.size} ranks, f32. {machine(comm)}.\n",
        table_header("arrays", "one copy", "remember", "capture"),
    ]
    for leaves, elements in SIZES:
        times = seconds(comm, leaves, elements, arguments.rounds)
        cells = [f"{1e3 * time:.1f} ms ({time / times['copy']:.1f}x)" for time in times.values()]
        lines.append(table_row(f"{leaves:,} of {elements:,}", *cells))
    print_on_root(comm, "\n".join(lines))


if __name__ == "__main__":
    main()
