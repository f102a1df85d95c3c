"""What a training run costs one real rank among 16 to 16,384: python -m bench.training.many_ranks

Everything is counted, so the result does not depend on the machine. The method is that of
tests/scale/.
"""

from __future__ import annotations

from bench.harness.output import print_header, print_row
from tests.scale import costs
from tests.scale.costs import RankCost

LAYOUTS = ((2, 8), (2, 128), (16, 128), (128, 128), (4, 4), (64, 4), (512, 4), (4096, 4))
"""Nodes, and ranks on each."""

SCHEDULE_STEP_BYTES = 88
"""What the native executor keeps for a step of a schedule."""

COLUMNS = (
    "training",
    "nodes x ranks",
    "rank",
    "lines in a step",
    "lines at the start",
    "at an epoch's end",
    "at the end",
    "messages in a step",
    "messages at the start",
    "peers",
    "trainer, KiB",
    "communicators, KiB",
    "schedules, KiB",
    "scratch, KiB",
    "descriptors",
)


def cells_of(cost: RankCost) -> list[int]:
    """Return the figures of a row."""
    return [
        *(cost.phases[phase].lines.total() for phase in ("step", "start", "epoch", "end")),
        cost.phases["step"].messages,
        cost.phases["start"].messages,
        cost.peers,
        (cost.kept_bytes.total() - cost.kept_bytes["comm"] - cost.kept_bytes["data"]) >> 10,
        cost.kept_bytes["comm"] >> 10,
        cost.schedule_steps * SCHEDULE_STEP_BYTES >> 10,
        cost.scratch_bytes >> 10,
        cost.descriptors,
    ]


def main() -> None:
    print_header(*COLUMNS)
    for name, options in costs.TRAININGS.items():
        for nodes, per_node in LAYOUTS:
            if nodes * per_node == 16:
                costs.measure(16, per_node, options)  # loads what this layout needs
            last_leader = (nodes - 1) * per_node
            by_rank = costs.measure(nodes * per_node, per_node, options, others=[last_leader])
            for rank, cost in by_rank.items():
                figures = [f"{figure:,}" for figure in (rank, *cells_of(cost))]
                print_row(name, f"{nodes:,} x {per_node}", *figures)


if __name__ == "__main__":
    main()
