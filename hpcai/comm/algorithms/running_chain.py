"""Keeps a node's chain (kernels/cpu/node/chain.hpp) running from one step to the next.

A sum passes the NUMA domains one after another, so most of them idle while a step begins and ends.
Here sums start some steps early, and all-gathers end some steps late, by `OnNode.lag`.
"""

from __future__ import annotations

import contextlib
from collections import deque
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from hpcai.comm.algorithms.schedule import DIGEST, Builder, Copy, OnNode, Pack, Span, Step
from hpcai.comm.base.layout import NodeLayout

GATHER_TICKS = 2
"""A segment of an all-gather stays in the chain for so many ticks after it has entered."""


@contextlib.contextmanager
def throughout(builder: Builder, layout: NodeLayout) -> Iterator[None]:
    """Give a lag to the body's steps on the node, which are reduce-scatters and all-gathers.

    Only a `Copy` of the whole span, or the `Pack`s since the sum before, may write the input of a
    sum. Only a `Pack` may use the result of an all-gather, and no step may change its input
    afterwards. These `Pack`s move with their steps.
    """
    first = len(builder.steps)
    yield
    steps = builder.steps[first:]
    kinds = [step.kind for step in steps if isinstance(step, OnNode)]
    repeats = len(kinds) > len(set(kinds))
    if repeats and builder.pacing.overlaps and len(layout.domains) > 1:
        ahead = len(layout.domains) + 1  # each step has at least one segment
        builder.steps[first:] = _with_lags(steps, ahead, kinds.count("allgather"))


def _with_lags(steps: Sequence[Step], ahead: int, gathers: int) -> Iterator[Step]:
    turns = (turn for sums in _ready_together(steps) for turn in _start_early(sums, ahead))
    unpacks = deque[list[Pack]]([[]])  # of each all-gather that may be unfinished
    for step in steps:
        if isinstance(step, OnNode) and step.kind == "reduce_scatter":
            yield from next(turns)
        elif isinstance(step, OnNode):
            gathers -= 1
            lag = GATHER_TICKS if gathers else 0
            yield step._replace(lag=lag)
            unpacks.append([])
            while len(unpacks) > max(lag, 1):
                yield from unpacks.popleft()
        elif not isinstance(step, Pack):
            yield step
        elif step.unpacks:
            unpacks[-1].append(step)
    yield from unpacks[-1]


class _Sum(NamedTuple):
    """A reduce-scatter on the node, and the steps that pack its input."""

    packs: list[Pack]
    step: OnNode


def _ready_together(steps: Sequence[Step]) -> Iterator[list[_Sum]]:
    """Yield the sums in groups. A new one begins where a `Copy` writes the input of a sum."""
    sums: list[_Sum] = []
    written: list[Span] = []
    packs: list[Pack] = []
    for step in steps:
        if isinstance(step, Copy):
            written.append(step.out)
        elif isinstance(step, Pack) and not step.unpacks:
            packs.append(step)
        elif isinstance(step, OnNode) and step.kind == "reduce_scatter":
            if step.span in written:
                yield sums
                sums = []
            sums.append(_Sum(packs, step))
            written = []
            packs = []
    yield sums


def _start_early(sums: Sequence[_Sum], ahead: int) -> Iterator[list[Step]]:
    """Yield for each sum the steps that take its place: they start later sums, and finish it."""
    started = 0
    for due, (_, finished) in enumerate(sums, 1):
        starting = sums[started : due + ahead]
        started += len(starting)
        empty = finished._replace(span=DIGEST.at(0, 0), out=None, windows=None)
        *others, last = [step for _, step in starting] or [empty]
        yield [
            *(pack for packs, _ in starting for pack in packs),
            *(step._replace(lag=started) for step in others),
            last._replace(lag=started - due),
        ]
