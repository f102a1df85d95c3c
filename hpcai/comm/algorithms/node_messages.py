"""The collectives of a node as messages, for GPUs that cannot address each other's memory.

They fold in the order of ranks.
"""

from __future__ import annotations

from collections.abc import Sequence

from hpcai.comm.algorithms.schedule import (
    Builder,
    OnNode,
    Rail,
    Schedule,
    Span,
    Step,
)
from hpcai.common.integers import ceil_div


def replace_steps(schedule: Schedule, node: Rail, builder: Builder) -> Schedule:
    """Return the schedule with each `OnNode` replaced by messages.

    Args:
        node: the ranks of this node.
        builder: an empty one.
    """
    builder.scratch("of the schedule", schedule.scratch_bytes)  # new scratch memory goes after it
    steps: list[Step] = []
    for step in schedule.steps:
        if isinstance(step, OnNode):
            _add(builder, node, step)
            steps += builder.take_steps()
        else:
            steps.append(step)
    return builder.finish(schedule.widens)._replace(steps=steps, form=schedule.form)


def _add(builder: Builder, node: Rail, step: OnNode) -> None:
    """Add the messages of a step, in rounds that each move one segment of every owner's chunk."""
    chunks = step.span.cut(len(step.owners), step.itemsize)
    longest = max(chunk.nbytes for chunk in chunks)
    round_count = ceil_div(longest, builder.pacing.segment_bytes)
    nothing = [step.span.at(0, 0)] * node.size
    segments_by_owner = [chunk.cut(round_count, step.itemsize) for chunk in chunks]
    for owned in zip(*segments_by_owner, strict=True):
        by_owner = dict(zip(step.owners, owned, strict=True))
        segments = [by_owner.get(rank, empty) for rank, empty in enumerate(nothing)]
        local = segments[node.position]
        if step.kind == "broadcast":
            _broadcast(builder, node, segments, nothing, step.root)
            continue
        if step.kind != "allgather":
            # Each rank receives all ranks' segments of its own chunk.
            row_bytes = longest // round_count + step.itemsize  # segments differ by one element
            rows = [builder.scratch(("row", rank), row_bytes) for rank in range(node.size)]
            arrived = _replace([row.at(0, local.nbytes) for row in rows], node.position, local)
            _exchange(builder, node, segments, arrived)
            if step.kind == "alltoall":
                for segment, row in zip(segments, arrived, strict=True):
                    builder.copy(segment, row)
            else:
                _fold(builder, local, arrived, step.divisor)
        if step.kind in ("allreduce", "allgather"):
            _exchange(builder, node, [local] * node.size, segments)


def _broadcast(
    builder: Builder, node: Rail, segments: list[Span], nothing: list[Span], root: int
) -> None:
    """Scatter the root's segments, and all-gather them. nothing: an empty span for each rank."""
    is_root = node.position == root
    local = segments[node.position]
    from_root = _replace(nothing, root, local)
    _exchange(builder, node, segments if is_root else nothing, from_root)
    to_all_but_root = _replace([local] * node.size, root, nothing[0])
    _exchange(builder, node, to_all_but_root, nothing if is_root else segments)


def _replace(spans: Sequence[Span], position: int, span: Span) -> list[Span]:
    """Return the spans with one of them replaced."""
    return [*spans[:position], span, *spans[position + 1 :]]


def _exchange(
    builder: Builder, node: Rail, outgoing: Sequence[Span], incoming: Sequence[Span]
) -> None:
    """Send a span to each other rank, and receive one from it."""
    for distance in range(1, node.size):
        builder.receive(node.peer(-distance), incoming[(node.position - distance) % node.size])
        builder.send(node.peer(distance), outgoing[(node.position + distance) % node.size])


def _fold(builder: Builder, out: Span, operands: Sequence[Span], divisor: int) -> None:
    """Fold the operands in their order. `out` is one of them, and the first is overwritten."""
    total = operands[0]
    for operand in operands[1:-1]:
        builder.fold(total, total, operand)
    builder.fold(total, total, operands[-1], divisor)
    builder.copy(out, total)
