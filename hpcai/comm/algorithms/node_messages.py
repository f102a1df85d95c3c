"""The collectives of a node as messages, for GPUs that cannot address each other's memory.

They fold in the order of ranks.
"""

from __future__ import annotations

from collections.abc import Sequence

from hpcai.comm.algorithms.schedule import (
    Builder,
    Call,
    OnNode,
    Rail,
    Schedule,
    Span,
    Step,
    ceil_div,
)


def replace_steps(schedule: Schedule, node: Rail, builder: Builder) -> Schedule:
    """Return the schedule with messages in the place of each `OnNode`.

    node: its ranks. builder: a new one.
    """
    builder.scratch("of the schedule", schedule.scratch_bytes)
    steps: list[Step] = []
    for step in schedule.steps:
        if isinstance(step, OnNode):
            _add(builder, node, step, widens=False, divisor=1)
            steps += builder.take_steps()
        else:
            steps.append(step)
    return builder.finish(schedule.widens)._replace(steps=steps)


def build(node: Rail, call: Call, builder: Builder) -> Schedule:
    """Return the schedule of a whole call of ranks that are all on one node. builder: a new one."""
    _add(
        builder,
        node,
        OnNode(call.kind, call.array, call.itemsize, node.size, call.root),
        call.widens,
        call.divisor,
    )
    return builder.finish(call.widens)


def _add(builder: Builder, node: Rail, step: OnNode, widens: bool, divisor: int) -> None:
    chunks = step.span.cut(step.owners, step.itemsize)
    longest = max(chunk.nbytes for chunk in chunks)
    count = ceil_div(longest, builder.pacing.segment_bytes)
    nothing = [step.span.at(0, 0)] * node.size
    for owned in zip(*(chunk.cut(count, step.itemsize) for chunk in chunks), strict=True):
        segments = [*owned, *nothing[step.owners :]]
        own = segments[node.position]
        if step.kind == "broadcast":  # the root scatters, and all gather
            outgoing = segments if node.position == step.root else nothing
            _exchange(builder, node, outgoing, _with(nothing, step.root, own))
            gathered = nothing if node.position == step.root else segments
            _exchange(builder, node, _with([own] * node.size, step.root, nothing[0]), gathered)
            continue
        if step.kind != "allgather":
            rows = [
                builder.scratch(("row", rank), longest // count + step.itemsize)
                for rank in range(node.size)
            ]
            arrived = _with([row.at(0, own.nbytes) for row in rows], node.position, own)
            _exchange(builder, node, segments, arrived)
            if step.kind == "alltoall":
                for segment, row in zip(segments, arrived, strict=True):
                    builder.copy(segment, row)
            else:
                _fold(builder, own, arrived, widens, divisor)
        if step.kind in ("allreduce", "allgather"):
            _exchange(builder, node, [own] * node.size, segments)


def _with(spans: Sequence[Span], position: int, span: Span) -> list[Span]:
    """Return the spans with one of them replaced."""
    return [*spans[:position], span, *spans[position + 1 :]]


def _exchange(
    builder: Builder, node: Rail, outgoing: Sequence[Span], incoming: Sequence[Span]
) -> None:
    """Send a span to each other rank, and receive one from it."""
    for distance in range(1, node.size):
        builder.receive(node.peer(-distance), incoming[(node.position - distance) % node.size])
        builder.send(node.peer(distance), outgoing[(node.position + distance) % node.size])


def _fold(
    builder: Builder, out: Span, operands: Sequence[Span], widens: bool, divisor: int
) -> None:
    """Fold the operands in their order. `out` is one of them, and the first may be overwritten."""
    total = builder.scratch("total", 2 * out.nbytes) if widens else operands[0]
    builder.copy(total, operands[0])
    for count, operand in enumerate(operands[1:], 2):
        wide = builder.scratch("operand", 2 * out.nbytes) if widens else operand
        builder.copy(wide, operand)
        builder.fold(total, total, wide, divisor if count == len(operands) else 1)
    builder.copy(out, total)
