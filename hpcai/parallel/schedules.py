"""Pipeline schedules as data: for each rank, the order of its actions on micro-batches.

No communicators, no arrays.

A model is cut into ranks * chunks stages; stage s is chunk s // ranks of rank s % ranks. An action
is one of

    F  forward of a micro-batch through a stage
    B  its backward, for the gradients of input and weights
    I  its backward for the input alone, so that the previous stage can continue
    W  the weights' gradients, which I did not compute

F of stage s needs F of stage s - 1. B or I of stage s needs B or I of stage s + 1; in the last
stage it needs F of that stage. All are of the same micro-batch.
"""

from __future__ import annotations

import functools
from bisect import bisect_left
from collections.abc import Mapping
from typing import NamedTuple

from hpcai.errors import UsageError


class Action(NamedTuple):
    """One action of one rank.

    Attributes:
        kind: F, B, I or W.
        micro: the micro-batch.
        chunk: which of the rank's stages.
    """

    kind: str
    micro: int
    chunk: int = 0


Plan = tuple[tuple[Action, ...], ...]
"""For each rank its actions in order."""

NAMES = ("gpipe", "1f1b", "interleaved", "zb-h1")

DURATIONS = {"F": 1, "B": 2, "I": 1, "W": 1}
"""The usual times of the actions, relative to each other."""


def plan(name: str, ranks: int, micros: int, chunks: int = 1) -> Plan:
    """Return the schedule of that name.

    Raises: UsageError for an unknown name, or wrong numbers of micro-batches or chunks.
    """
    if name not in NAMES:
        raise UsageError(
            f"--pipeline-schedule {name!r} is unknown; choose one of {', '.join(NAMES)}"
        )
    if name != "interleaved" and chunks != 1:
        raise UsageError(
            f"--pipeline-chunks {chunks} is for --pipeline-schedule interleaved; {name} has one "
            "chunk a rank"
        )
    if name == "interleaved" and ranks > 1 and micros % ranks:
        nearby_micros = max(ranks, micros // ranks * ranks)
        raise UsageError(
            f"--pipeline-schedule interleaved needs --micro-batches divisible by pp={ranks}, got "
            f"{micros}; take {nearby_micros} or {nearby_micros + ranks}"
        )
    builders = {"gpipe": gpipe, "1f1b": one_f_one_b, "interleaved": interleaved, "zb-h1": zb_h1}
    return builders[name](ranks, micros, chunks)


def gpipe(ranks: int, micros: int, chunks: int = 1) -> Plan:
    """Return GPipe's plan: all forwards, then all backwards.

    It keeps the activations of all micro-batches.

    Source: Huang et al., arXiv:1811.06965.
    """
    actions = tuple(Action(kind, micro) for kind in "FB" for micro in range(micros))
    return (actions,) * ranks


def one_f_one_b(ranks: int, micros: int, chunks: int = 1) -> Plan:
    """Return 1F1B's plan: backward as early as possible.

    Rank r keeps the activations of at most ranks - r micro-batches.

    Source: Narayanan et al., arXiv:2006.09503 (PipeDream-Flush).
    """
    return interleaved(ranks, micros, 1)


def interleaved(ranks: int, micros: int, chunks: int) -> Plan:
    """Return 1F1B's plan with several chunks per rank, which take turns of `ranks` micro-batches.

    The bubble is 1/chunks of 1F1B's, and there are `chunks` times as many messages.
    Source: Narayanan et al., arXiv:2104.04473.
    """
    return tuple(_interleaved_actions(rank, ranks, micros, chunks) for rank in range(ranks))


def _interleaved_actions(rank: int, ranks: int, micros: int, chunks: int) -> tuple[Action, ...]:
    """Return one rank's actions: warm-up forwards, the 1F1B steady state, cool-down backwards."""
    total = micros * chunks
    if chunks == 1:
        forward_order = [(m, 0) for m in range(micros)]
        warmup = ranks - rank - 1
    else:
        forward_order = [
            (group + m, chunk)
            for group in range(0, micros, ranks)
            for chunk in range(chunks)
            for m in range(ranks)
        ]
        warmup = 2 * (ranks - rank - 1) + (chunks - 1) * ranks
    warmup = min(total, warmup)
    forwards = [Action("F", micro, chunk) for micro, chunk in forward_order]
    backwards = [Action("B", micro, chunks - 1 - chunk) for micro, chunk in forward_order]
    steady = [action for pair in zip(forwards[warmup:], backwards, strict=False) for action in pair]
    return (*forwards[:warmup], *steady, *backwards[total - warmup :])


def zb_h1(ranks: int, micros: int, chunks: int = 1) -> Plan:
    """Return 1F1B's plan with the weights' gradients deferred to fill bubbles.

    Every rank keeps as many micro-batches as 1F1B's first rank, and from I to W the gradients of
    their layers' outputs.

    Rank r runs ranks - r forwards. Then it runs in turn an input's gradient, the weights' gradient
    of the micro-batch r before that one, and a forward.
    Source: Qi et al., arXiv:2401.10241.
    """
    return tuple(_zb_h1_actions(rank, ranks, micros) for rank in range(ranks))


def _zb_h1_actions(rank: int, ranks: int, micros: int) -> tuple[Action, ...]:
    """Return one rank's actions: warm-up forwards, then I, W and F in turn, then the last Ws.

    I is the backward pass for the input, W that for the weights, which lags by `rank`
    micro-batches.
    """
    warmup = min(micros, ranks - rank)
    order = [Action("F", micro) for micro in range(warmup)]
    for micro in range(micros):
        order.append(Action("I", micro))
        if micro >= rank:
            order.append(Action("W", micro - rank))
        if micro + warmup < micros:
            order.append(Action("F", micro + warmup))
    order += [Action("W", micro) for micro in range(max(0, micros - rank), micros)]
    return tuple(order)


def forwards(ranks: int, micros: int, chunks: int = 1) -> Plan:
    """Return a plan of forwards only, for evaluation, with any number of micro-batches."""
    actions = tuple(Action("F", micro, chunk) for micro in range(micros) for chunk in range(chunks))
    return (actions,) * ranks


@functools.lru_cache(maxsize=4)
def pauses(plan: Plan) -> list[list[int]]:
    """Return for each rank the indexes of the actions before which all ranks may confer.

    They lie a micro-batch apart, at the same moments of an ideal run on all ranks. So no action
    before a pause needs one after it. An index repeats while its rank idles.

    >>> pauses(one_f_one_b(1, 3)), pauses(one_f_one_b(2, 3))
    ([[2, 4]], [[2, 3], [2, 4]])
    """
    ranks = len(plan)
    chunks = 1 + max(action.chunk for action in plan[0])
    starts: list[list[int]] = [[] for _ in plan]
    clocks = [0] * ranks
    ends: dict[tuple[bool, int, int], int] = {}  # by (is forward, stage, micro-batch)
    while any(len(times) < len(actions) for times, actions in zip(starts, plan, strict=True)):
        for rank, actions in enumerate(plan):
            while len(starts[rank]) < len(actions):
                kind, micro, chunk = actions[len(starts[rank])]
                stage = chunk * ranks + rank
                source = stage - 1 if kind == "F" else stage + 1
                has_input = kind != "W" and 0 <= source < ranks * chunks
                arrival = ends.get((kind == "F", source, micro)) if has_input else 0
                if arrival is None:
                    break
                starts[rank].append(max(clocks[rank], arrival))
                clocks[rank] = starts[rank][-1] + DURATIONS[kind]
                if kind != "W":
                    ends[kind == "F", stage, micro] = clocks[rank]
    period = chunks * (DURATIONS["F"] + DURATIONS["B"])
    moments = range(period, min(times[-1] for times in starts) + 1, period)
    return [[bisect_left(times, moment) for moment in moments] for times in starts]


class InFlight(NamedTuple):
    """The micro-batches whose activations a rank holds at one moment.

    Attributes:
        by_chunk: how many are between their F and their B or W, in each of the rank's stages.
        deferred: how many of them are between I and W, and so hold their layers' gradients too.
    """

    by_chunk: tuple[int, ...]
    deferred: int = 0


@functools.cache
def in_flight(name: str, ranks: int, micros: int, chunks: int = 1) -> list[set[InFlight]]:
    """Return for each rank the moments of a schedule at which its memory may peak.

    >>> [max(moments) for moments in in_flight("zb-h1", 2, 8)]
    [InFlight(by_chunk=(2,), deferred=1), InFlight(by_chunk=(2,), deferred=2)]
    """
    if name != "gpipe":
        micros = min(micros, 4 * ranks)  # further ones repeat the steady state
    by_rank = []
    for actions in plan(name, ranks, micros, chunks):
        moments = set()
        held = [0] * chunks
        deferred = 0
        for previous, (kind, _, chunk) in zip((actions[0], *actions), actions, strict=False):
            if kind in "BW" and previous.kind in "FI":
                moments.add(InFlight(tuple(held), deferred))
            held[chunk] += (kind == "F") - (kind in "BW")
            deferred += (kind == "I") - (kind == "W")
        by_rank.append(moments)
    return by_rank


class TimedAction(NamedTuple):
    """An action, and its start and end in seconds."""

    action: Action
    start: float
    end: float


def bubble(timelines: list[list[TimedAction]]) -> float:
    """Return the fraction of their time that ranks idle, from the first start to the last end."""
    begin = min(timeline[0].start for timeline in timelines)
    end = max(timeline[-1].end for timeline in timelines)
    busy = sum(timed.end - timed.start for timeline in timelines for timed in timeline)
    return 1 - busy / (len(timelines) * (end - begin))


def bubble_in_theory(
    name: str, ranks: int, micros: int, seconds: Mapping[str, float], chunks: int = 1
) -> float:
    """Return the bubble that the papers predict.

    seconds: of F, I and W in one stage (a rank has `chunks` stages).

    A rank is idle for (ranks - 1)(F + I + W) in GPipe and 1F1B; for 1/chunks of that in
    interleaved; in ZB-H1, with at least as many micro-batches as ranks, for (ranks - 1)(F + I - W),
    or 0 if W is longer.
    """
    forward_s, input_grad_s, weight_grad_s = (chunks * seconds[kind] for kind in "FIW")
    idle_per_stage_s = (
        max(0.0, forward_s + input_grad_s - weight_grad_s)
        if name == "zb-h1"
        else forward_s + input_grad_s + weight_grad_s
    )
    idle_s = (ranks - 1) * idle_per_stage_s
    if name == "interleaved":
        idle_s /= chunks
    return idle_s / (idle_s + micros * (forward_s + input_grad_s + weight_grad_s))
