"""What an all-reduce sends on clusters of up to 1,000 nodes, counted in its schedules.

Nothing is run or timed.

python -m bench.core.counts
"""

from __future__ import annotations

import math
from functools import partial

from bench.harness.output import print_header, print_row
from hpcai.comm.algorithms import compressed, table
from hpcai.comm.algorithms.compressed import CompressedCall
from hpcai.comm.algorithms.schedule import Call, Schedule
from hpcai.comm.base.layout import NodeLayout
from hpcai.comm.executors import cost_model
from hpcai.reduce.reducers.wire import flat_call
from tests.support.comm import counter

BUCKET_BYTES = 25 << 20
SIZES = ((2, 6), (12, 8), (16, 128), (100, 128), (1000, 128))
PLACEMENTS = ("blocks", "cyclic", "uneven")


def layout_of(nodes: int, per_node: int, placement: str) -> NodeLayout:
    """Return a layout. In an uneven one, a node lacks one rank and another lacks half."""
    if placement == "cyclic":
        return NodeLayout(rank % nodes for rank in range(nodes * per_node))
    sizes = [per_node] * nodes
    if placement == "uneven":
        sizes[0] -= 1
        sizes[-1] //= 2
    return NodeLayout.of_sizes(sizes)


def choice(layout: NodeLayout, call: Call) -> str:
    """Return the algorithm that "auto" takes without tuning."""
    return cost_model.choose_for(call, table.WorldShape.of(layout), cost_model.Constants())


def schedule_of(layout: NodeLayout, call: Call | CompressedCall, rank: int) -> Schedule:
    """Return a rank's schedule under "auto"."""
    if isinstance(call, CompressedCall):
        return compressed.build(layout, rank, call)
    return table.build(layout, rank, call, choice(layout, call))


def most_bytes_leaving(layout: NodeLayout, call: Call | CompressedCall) -> int:
    """Return the bytes that leave the busiest node.

    It looks at three: nodes differ in their size, their part in the opening, and by a few blocks.
    """
    classes = {0, 1, len(layout.nodes) - 1}
    return max(
        counter.bytes_leaving(layout, node, partial(schedule_of, layout, call)) for node in classes
    )


def chain(layout: NodeLayout, call: Call | CompressedCall) -> int:
    """Return the longest chain of messages.

    Only leaders take part in the opening, so no rail has a longer one than theirs.
    """
    ranks = range(layout.size) if layout.size < 100 else [node[0] for node in layout.nodes]
    return counter.longest_chain({rank: schedule_of(layout, call, rank) for rank in ranks})


def main() -> None:
    f32 = Call("allreduce", BUCKET_BYTES // 4, 4)
    half = Call("allreduce", BUCKET_BYTES // 2, 2, widens=True)
    int8 = flat_call("int8", (), f32.length)
    print_header(
        "nodes x ranks",
        "placement",
        "algorithm",
        "rails",
        "f32",
        "16 bits",
        "int8",
        "coded by a core",
        "chain of int8",
        "chain of 8 B",
        "2 log2 N + 2",
    )
    for nodes, per_node in SIZES:
        for placement in PLACEMENTS:
            layout = layout_of(nodes, per_node, placement)
            plain = most_bytes_leaving(layout, f32)
            encoded_bytes = max(
                counter.work_of(schedule_of(layout, int8, rank)).encoded_bytes
                for rank in layout.nodes[0]
            )
            cells = [
                f"{nodes:,} x {per_node}",
                placement,
                choice(layout, f32),
                table.rails(layout, f32, choice(layout, f32)),
                f"{plain / BUCKET_BYTES:.3f} n",
                f"{most_bytes_leaving(layout, half) / BUCKET_BYTES:.3f} n",
                f"{most_bytes_leaving(layout, int8) / plain:.3f}",
                f"1/{BUCKET_BYTES / encoded_bytes:.0f}",
                chain(layout, int8),
                chain(layout, Call("allreduce", 2, 4)),
                f"{2 * math.log2(nodes) + 2:.1f}",
            ]
            print_row(*cells)


if __name__ == "__main__":
    main()
