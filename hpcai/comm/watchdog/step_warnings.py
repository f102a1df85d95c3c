"""A warning for a program that stalls outside of hpcai's calls, as in PyTorch's NCCL.

A rank's position consists of two of `stacks.details`, each of which may be None: "step", the step
that a loop is in, and "collectives", the number that it has begun in each of PyTorch's groups. If
the position stands still for the timeout, the lowest rank that answers asks all others. The job
goes on, since a step may rightly be long.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from hpcai.comm.watchdog import askers, election, findings, stacks
from hpcai.comm.watchdog.answers import RankAnswer, detail, waits
from hpcai.comm.watchdog.watch import Watch
from hpcai.common import log

POSITION = ("step", "collectives")


class StepWarnings:
    """Warns after the timeout, and again whenever the stall has lasted twice as long.

    Doubling keeps a step that rightly takes hours from filling the log.
    """

    def __init__(self, watcher: Watch):
        self._watcher = watcher
        self._position: list[Any] = []
        self._still_s = 0.0
        self._warnings = 0

    def look(self, passed_s: float, timeout_s: float, is_extended: bool = False) -> None:
        """Check this rank's position.

        Args:
            passed_s: the time since the last look.
            is_extended: whether hpcai's own waits outlast the timeout, and so report nothing yet.
        """
        position = [stacks.details.get(name, lambda: None)() for name in POSITION]
        # A program without a loop or groups has no position, so nothing shows that it stalls.
        if position != self._position or position == [None, None]:
            self._position = position
            self._still_s = 0.0
            self._warnings = 0
            return
        # Summed from the looks and not read from a clock, so a suspension does not count.
        self._still_s += passed_s
        if self._still_s > timeout_s * 2**self._warnings:
            self._warnings += 1
            askers.start_warning(self._warn, position[0], self._still_s, is_extended)

    def _warn(self, step: int | None, still_s: float, is_extended: bool = False) -> None:
        """Name the ranks that are behind, unless a lower rank with a position will do so.

        step: None if this rank's position consists only of PyTorch's collectives.
        still_s: for how long the position has not changed. is_extended: as in `look`.
        """
        for answer in election.lower_answers(self._watcher):
            if any(detail(answer, name) is not None for name in POSITION):
                return
        answers = self._watcher.ask_twice(range(self._watcher.size))
        waiting = {rank for rank, answer in answers.items() if waits(answer)}
        if waiting and not is_extended:
            return  # a wait in hpcai has warnings of its own

        silent = [rank for rank in sorted(answers) if findings.is_silent(answers[rank])]
        # A silent rank has no position to compare, and is the likelier cause.
        late = silent or _behind(answers)
        if step is None and not late:
            return  # all ranks are at work between two collectives
        # Positions are equal if ranks wait in hpcai before their next collective of PyTorch, as in
        # DDP's hook. Then the ranks that do not wait are the late ones.
        if waiting and not late:
            late = sorted(answers.keys() - waiting)

        headline = f"step {step} has lasted {still_s:.0f} s"
        if step is None:
            headline = f"PyTorch has begun no collective for {still_s:.0f} s"
        if late:
            names = findings.name(answers, late, findings.has_other_hosts(answers.values()))
            headline += f", with {names} behind the others"
        lines = findings.descriptions(answers, late)
        advice = "The job goes on. To get this warning later, raise $HPCAI_TIMEOUT_S"
        log.warn("\n".join([headline, *lines, advice]))


def _behind(answers: Mapping[int, RankAnswer]) -> list[int]:
    """Return the ranks that are behind in their step or in a group, and ahead in none.

    A rank that is ahead in one group waits there, and so falls behind in others without being the
    cause. If every rank that is behind is also ahead somewhere, all of them are returned.
    """
    counts_by_group: dict[str | None, dict[int, int]] = {}
    for rank, answer in answers.items():
        # The step counts as one more group, of all ranks.
        counts = {None: detail(answer, "step"), **(detail(answer, "collectives") or {})}
        for group, count in counts.items():
            if count is not None:
                counts_by_group.setdefault(group, {})[rank] = count
    behind = set[int]()
    ahead = set[int]()
    for by_rank in counts_by_group.values():
        lowest = min(by_rank.values())
        if leading := {rank for rank, count in by_rank.items() if count > lowest}:
            ahead |= leading
            behind |= by_rank.keys() - leading
    return sorted(behind - ahead or behind)
