"""Turns hpcai's schedules into replays for SimGrid (simulated_network.py), one rank a node.

A *full* replay runs every rank's schedule. A replay in *lockstep* runs rank 0's schedule on all
nodes at once, with the peers moved along, and extrapolates long runs of equal steps. That needs a
number of nodes that is a power of two.
"""

from __future__ import annotations

import functools
import json
import math
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from hpcai.comm.algorithms import compressed, table
from hpcai.comm.algorithms.compressed import CompressedCall
from hpcai.comm.algorithms.schedule import (
    Await,
    Call,
    Check,
    Copy,
    Fold,
    Pack,
    Receive,
    Schedule,
    Send,
)
from hpcai.comm.base.layout import NodeLayout
from hpcai.comm.executors.cost_model import UNSEGMENTED, Constants
from hpcai.common import strict_json
from hpcai.common.integers import ceil_div

PYTHONS = (sys.executable, "/usr/bin/python3")
"""Debian's python3-simgrid is installed for the second."""

FOLD_BYTE_S = Constants().fold_byte_s
"""Folds and copies take as long as in the untuned cost model."""

TIMED_STEPS = 6
"""At least so many of a run of equal steps are timed."""

LIMIT_S = 3600

Action = tuple[Any, ...]
Replay = dict[str, Any]


class FatTree(NamedTuple):
    """Two levels of switches.

    uplinks: from each leaf switch; as many as it has nodes give full bisection bandwidth.
    """

    nodes: int = 1024
    nodes_per_leaf: int = 32
    uplinks: int = 32
    bytes_per_s: float = 200e9 / 8
    latency_s: float = 2e-6

    @property
    def constants(self) -> Constants:
        """The constants of the cost model that describe it."""
        return Constants(message_s=self.latency_s, network_byte_s=1 / self.bytes_per_s)


@functools.cache
def find_simgrid() -> tuple[str, str] | None:
    """Return a Python that has SimGrid, and SimGrid's version; None if there is none."""
    for python in filter(lambda path: Path(path).exists(), PYTHONS):
        program = "import simgrid; print(simgrid.simgrid_version)"
        found = subprocess.run(
            [python, "-I", "-c", program], capture_output=True, text=True, timeout=60
        )
        if found.returncode == 0:
            return python, found.stdout.strip()
    return None


def simulate(tree: FatTree, replays: Sequence[Replay]) -> list[float]:
    """Return the simulated seconds of each replay."""
    found = find_simgrid()
    if found is None:
        raise SystemExit(
            "expected a Python with SimGrid, got none; on Debian install python3-simgrid"
        )
    command = [found[0], "-I", str(Path(__file__).with_name("simulated_network.py"))]
    request = strict_json.dumps({"tree": tree._asdict(), "replays": replays})
    ended = subprocess.run(command, input=request, capture_output=True, text=True, timeout=LIMIT_S)
    if ended.returncode:
        raise SystemExit(f"SimGrid failed: {ended.stderr[-2000:]}")
    seconds: list[float] = json.loads(ended.stdout)
    return seconds


def _schedule(
    layout: NodeLayout, rank: int, call: Call | CompressedCall, algorithm: str
) -> Schedule:
    if isinstance(call, CompressedCall):  # one message for each peer, as lockstep needs
        return compressed.build(layout, rank, call, UNSEGMENTED)
    return table.build(layout, rank, call, algorithm)


def full(nodes: int, call: Call | CompressedCall, algorithm: str) -> Replay:
    """Return the replay of every rank's schedule."""
    layout = NodeLayout(range(nodes))
    return {
        "schedules": [
            list(_own_actions(_schedule(layout, rank, call, algorithm))) for rank in range(nodes)
        ]
    }


def _own_actions(schedule: Schedule) -> Iterator[Action]:
    for step in schedule.steps:
        if isinstance(step, Send):
            yield "send", step.slot, step.peer, step.span.nbytes
        elif isinstance(step, Receive):
            yield "receive", step.slot, step.peer
        elif isinstance(step, Await):
            yield "wait", step.slot
        elif isinstance(step, Fold | Copy | Pack):
            yield "work", step.nbytes * FOLD_BYTE_S


def lockstep(nodes: int, call: Call | CompressedCall, algorithm: str) -> Replay:
    """Return the replay of rank 0's schedule on all nodes."""
    assert nodes.bit_count() == 1
    schedule = _schedule(NodeLayout(range(nodes)), 0, call, algorithm)
    steps = _steps(schedule)
    return {
        "nodes": nodes,
        "program": [action for run in _runs(steps) for action in _shortened(run)],
    }


def _steps(schedule: Schedule) -> list[list[Action]]:
    """Return the actions of a schedule, cut before each send.

    In lockstep a rank's n-th send and its n-th receive end together, so they are one message. A
    wait names it by its age: the number of messages that were started after it.
    """
    steps: list[list[Action]] = [[]]
    pattern = "xor"  # of the opening
    counts = {Send: 0, Receive: 0}
    number_in_slot = {}
    ended = set()
    for step in schedule.steps:
        if isinstance(step, Send | Receive):
            number_in_slot[step.slot] = counts[type(step)]
            counts[type(step)] += 1
        if isinstance(step, Send):
            steps.append([("start", pattern, step.peer, step.span.nbytes)])
        elif isinstance(step, Await) and (number := number_in_slot[step.slot]) not in ended:
            assert number < counts[Send], "a rank waits for a message before it has sent its own"
            ended.add(number)
            steps[-1].append(("wait", counts[Send] - 1 - number))
        elif isinstance(step, Fold | Copy | Pack):
            earlier_s = steps[-1].pop()[1] if steps[-1] and steps[-1][-1][0] == "work" else 0.0
            steps[-1].append(("work", earlier_s + step.nbytes * FOLD_BYTE_S))
        elif isinstance(step, Check):
            pattern = "shift"
    return steps


def _runs(steps: list[list[Action]]) -> list[list[list[Action]]]:
    """Group consecutive equal steps."""
    runs = [[steps[0]]]
    for step in steps[1:]:
        first = runs[-1][0]
        if len(step) == len(first) and all(map(_is_alike, step, first)):
            runs[-1].append(step)
        else:
            runs.append([step])
    return runs


def _is_alike(a: Action, b: Action) -> bool:
    """Return whether two actions take equally long.

    Chunks may differ by an element.
    """
    if a[0] != b[0] or a[0] == "wait":
        return a == b
    if a[0] == "work":
        return math.isclose(a[1], b[1], rel_tol=0.01, abs_tol=4.1 * FOLD_BYTE_S)
    has_same_peers = a[1:3] == b[1:3]
    return has_same_peers and math.isclose(a[3], b[3], rel_tol=0.01, abs_tol=4)


def _shortened(run: list[list[Action]]) -> list[Action]:
    """Return a run's actions.

    Of a long run the first steps warm up, the next are timed, and that time stands for most others.

    Messages in flight together may end together, so all counts are multiples of their number.
    """
    window = 1 + max((action[1] for action in run[0] if action[0] == "wait"), default=0)
    timed = window * ceil_div(TIMED_STEPS, window)
    skipped = (len(run) - window - timed) // window * window
    has_waits = any(action[0] == "wait" for action in run[0])
    if skipped > 0 and has_waits:
        end = window + timed
        run = [
            *run[:window],
            [("mark",)],
            *run[window:end],
            [("extrapolate", skipped / timed)],
            *run[end + skipped :],
        ]
    return [action for step in run for action in step]
