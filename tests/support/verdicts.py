"""Classifies the outcome of a run whose ranks were struck (torture.py), and decides whether it is
acceptable.
"""

import json
import re
import signal
from collections import Counter
from typing import NamedTuple

from tests.support import ledger, marks, witness

RANKS = 4
SPARES = 3
SLOW_S = 3.0
LEDGERS = "ledgers"
"""The folder for the logs of diverging replicas (ledger.py), beside the run's folder."""
MARKS = "marks"
"""The folder for the logs of runs whose parameters record their gradients (marks.py)."""
STALL_S, STALL_FROZEN_S = 15, 8
"""Time limits of waits in runs in which ranks are killed, or frozen: longer than others load a
machine, shorter than we wait.
"""
STUCK = re.compile(r"the (recovery from a failure|start of new ranks) did not end within")
"""The message of a run from which MPI did not recover, a limit of Open MPI.

At most one run in STUCK_RUNS may end so, and no run with spare ranks.
"""
STUCK_RUNS = 50
STUCK_ENDED = "ended: MPI did not get over it"
UPON = "struck upon a recovery"
LOST = "share of the optimizer state is lost"
NOBODY = "all training ranks have ended"
SINGLE_RANK = "a single rank is left"
ENDED = re.compile(r"process (\d+) is frozen and .*; it is ended")
"""Ranks that trained, that waited, or that were just about to train, which no recovery lists."""
ABORTED = re.compile(r":0*(\d+)\] .*I have been reported dead by someone else")
"""Ranks of which a connection was cut, as Open MPI says it."""
STALLED_TWICE = "ranks stalled twice after step"
START = re.compile(r"StallError: (MPI did not start|rank \d+ waited)")


class Drawn(NamedTuple):
    """A randomly drawn run.

    replacement: what replaces dead ranks (nothing for "shrink"). apart: ranks share no memory.
    upon: strikes also come during recoveries. strikes: (seconds after the start, the last strike or
    its recovery; number of victims). starting, early: the first freeze comes while the run starts,
    or in its first step. thaws: the duration of each freeze (None: forever). cuts: ranks are cut
    off instead. per_node: the ranks of a simulated node; None: there is one node.
    """

    flags: tuple[str, ...]
    replacement: str
    checkpoints: bool
    apart: bool
    upon: bool
    strikes: list[tuple[float, int]]
    starting: bool = False
    early: bool = True
    thaws: tuple[float | None, ...] | None = None
    cuts: bool = False
    per_node: int | None = None


class Outcome(NamedTuple):
    """How a run ended, the number of ranks struck, and the seconds from each strike to its
    recovery.
    """

    how: str
    struck: int
    recovered_s: list[float]
    details: str = ""


def judged(drawn, code, struck, run, stderr, spread):
    hit = sum(strike.struck for strike in struck)
    last = log_tail(stderr)
    finished = (run / "summary.json").exists()
    if code in (85, -signal.SIGKILL) and STUCK.search(stderr):
        # the launcher may not get over it either, and is killed then
        return Outcome(
            f"{STUCK_ENDED} ({UPON if drawn.upon else drawn.replacement})", hit, [], last
        )
    if code == 85 and LOST in stderr and {"--zero", "--strategy"} & set(drawn.flags):
        return Outcome("ended: both copies of a shard lost", hit, [])
    if code == 85 and SINGLE_RANK in stderr and hit >= RANKS - 1:
        return Outcome("ended: a server or a worker was left, alone", hit, [])
    if code == 85 and NOBODY in stderr and hit >= RANKS:
        # by a strike upon a recovery that was not done
        return Outcome("ended: all that trained were killed", hit, [])
    all_ranks = RANKS + (SPARES if drawn.replacement == "spares" and not drawn.upon else 0)
    if code == 0 and hit >= all_ranks and not finished:  # as mpirun ends when all are killed
        return Outcome("ended: all that trained were killed", hit, [])
    if drawn.thaws is not None and code == 85 and STALLED_TWICE in stderr:
        return Outcome("ended: stalled twice", hit, [], last)
    if drawn.cuts and not finished and len(set(ABORTED.findall(stderr))) > 1:
        return Outcome("ended: all took each other for dead", hit, [], last)
    if code != 0 or not finished:
        return Outcome(*ended_otherwise(drawn, code, hit, stderr, last))
    summary = json.loads((run / "summary.json").read_text())
    if wrong := wrong_metrics(run / "metrics.jsonl", summary["steps"]):
        return Outcome("wrong metrics", hit, [], f"{wrong}\n{last}")
    if wrong := witness.difference(run, summary["ranks"], summary["steps"]):
        return Outcome("ranks ended with different parameters", hit, [], f"{wrong}\n{last}")
    if LEDGERS in {path.name for path in run.parent.iterdir()} and (
        wrong := ledger.wrong(run.parent / LEDGERS, summary["steps"])
    ):
        return Outcome("samples do not add up", hit, [], f"{wrong}\n{last}")
    if spread is None and (wrong := marks.wrong(run.parent / MARKS, run, summary["steps"])):
        return Outcome("pushes do not add up", hit, [], f"{wrong}\n{last}")
    low, high = spread or (summary["test_loss"],) * 2
    margin = 3 * (high - low) + 1e-4 * high
    if not low - margin <= summary["test_loss"] <= high + margin:
        return Outcome(
            "wrong loss",
            hit,
            [],
            f"{summary['test_loss']} not within {low - margin}..{high + margin}\n{last}",
        )
    seen = [recovery["at"] for recovery in summary.get("recoveries", [])]
    took = [
        min((at - strike.at for at in seen if at >= strike.at), default=None)
        for strike in struck
        if strike.struck
    ]
    if None not in took and (wrong := wrong_size(drawn, struck, summary, stderr)):
        return Outcome("wrong number of ranks", hit, [], f"{wrong}\n{last}")
    took = [seconds for seconds in took if seconds is not None]
    slow = max(took, default=0) > SLOW_S + (0 if drawn.thaws is None else STALL_FROZEN_S + 2)
    ended = (
        "killed when it had ended"
        if drawn.thaws is None
        else "frozen when it had ended, or thawed in time"
    )
    return Outcome("went on" if took else ended, hit, took, f"{took}\n{last}" if slow else "")


def ended_otherwise(drawn, code, hit, stderr, last):
    """Classify an unfinished run that no other rule covers.

    Only a failure at its start or its end is acceptable. Epochs after an abort do not count: other
    ranks may take it for one more failure, and train until the launcher ends them.
    """
    before_abort = stderr.partition("MPI_ABORT was invoked")[0]
    epochs = re.findall(r"epoch +(\d+)/(\d+) ", before_abort)
    at_edge = not epochs or epochs[-1][0] == epochs[-1][1]
    if drawn.thaws is not None:
        # An abort ends only its own rank, so the launcher may have to be killed.
        fine = code in (85, -signal.SIGKILL) and at_edge and START.search(stderr)
    else:
        fine = at_edge and any(
            words in stderr for words in ("RankFailed", "ended while", "failed while")
        )
    if fine:
        return f"ended with a message at the {'end' if epochs else 'start'}", hit, [], last
    return f"ended with code {code}", hit, [], last


def wrong_metrics(path, steps):
    """Describe missing, repeated or unordered steps in the metrics; "" if there are none."""
    logged = [json.loads(line)["step"] for line in path.read_text().splitlines()]
    expected = list(range(1, steps + 1))
    if logged == expected:
        return ""
    lacking = sorted(set(expected) - set(logged))
    twice = sorted(step for step, count in Counter(logged).items() if count > 1)
    return (
        f"metrics lack {lacking[:9]}, have twice {twice[:9]}, in order: {logged == sorted(logged)}"
    )


def wrong_size(drawn, struck, summary, stderr):
    """Describe an unexpected number of ranks at the end of a run that survived all strikes; "" if
    it is right.
    """
    frozen = drawn.thaws is not None or drawn.cuts
    ended = ABORTED if drawn.cuts else ENDED
    lost = (
        sum(len(recovery["lost"]) for recovery in summary.get("recoveries", []))
        if frozen
        else sum(strike.struck for strike in struck)
    )
    low = high = RANKS - lost
    if drawn.replacement == "spares":
        beside = sum(strike.beside for strike in struck)
        high = min(RANKS, high + SPARES - (0 if frozen else beside))
        low = min(
            RANKS,
            RANKS + SPARES - len(set(ended.findall(stderr))) if frozen else low + SPARES - beside,
        )
    elif drawn.replacement == "grow":
        low = high = summary["ranks"] if "the failed ranks were not replaced" in stderr else RANKS
    return (
        ""
        if low <= summary["ranks"] <= high
        else f"{summary['ranks']} ranks at the end, not {low} to {high}"
    )


def log_tail(stderr):
    """Return the end of a run's stderr, without the lines about epochs."""
    return "\n".join(line for line in stderr.splitlines() if not line.startswith("epoch"))[-4000:]


FINE = (
    "went on",
    "killed when it had ended",
    "ended: both copies of a shard lost",
    "ended: all that trained were killed",
    "ended: a server or a worker was left, alone",
    *(f"{STUCK_ENDED} ({case})" for case in ("shrink", "grow", UPON)),
    "ended with a message at the start",
    "ended with a message at the end",
    "frozen when it had ended, or thawed in time",
    "ended: stalled twice",
    "ended: all took each other for dead",
)


def all_agree(outcomes):
    """Return whether all outcomes are acceptable and MPI got stuck rarely enough."""
    stuck = sum(
        count for how, count in outcomes.items() if how.startswith(STUCK_ENDED) and UPON not in how
    )
    return all(how in FINE for how in outcomes) and stuck <= max(
        1, sum(outcomes.values()) / STUCK_RUNS
    )
