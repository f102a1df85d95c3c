"""A warning for a program that stalls outside of hpcai's calls, as in PyTorch's NCCL.

A rank's position consists of two of `stacks.details`, each of which may be None: "step", the step
that a loop is in, and "collectives", the number that it has called in another library. If the
position stands still for the timeout, the lowest rank that answers asks all others. The job goes
on, since a step may rightly be long.
"""

from __future__ import annotations

import threading

from hpcai.comm.watchdog import election, findings, stacks
from hpcai.comm.watchdog.answers import detail, waits
from hpcai.comm.watchdog.watch import Watch
from hpcai.core import log

POSITION = ("step", "collectives")


class StepWarnings:
    """Warns after the timeout, and again whenever the stall has lasted twice as long."""

    def __init__(self, watcher: Watch):
        self._watcher = watcher
        self._position: list[int | None] = []
        self._still_s = 0.0
        self._warnings = 0

    def look(self, passed_s: float, timeout_s: float) -> None:
        """Check this rank's position. passed_s: the time since the last look."""
        position = [stacks.details.get(name, lambda: None)() for name in POSITION]
        if position != self._position or position == [None, None]:
            self._position = position
            self._still_s = 0.0
            self._warnings = 0
            return
        self._still_s += passed_s
        if self._still_s > timeout_s * 2**self._warnings:
            self._warnings += 1
            # On a thread of its own: this thread must keep answering other ranks meanwhile.
            arguments = position[0], self._still_s, timeout_s
            threading.Thread(
                target=self._warn, args=arguments, daemon=True, name="hpcai warn"
            ).start()

    def _warn(self, step: int | None, still_s: float, timeout_s: float) -> None:
        for answer in election.lower_answers(self._watcher):
            if any(detail(answer, name) is not None for name in POSITION):
                return
        answers = self._watcher.ask_twice(range(self._watcher.size))
        if any(map(waits, answers.values())):
            return  # a wait in hpcai has warnings of its own

        late = [rank for rank in sorted(answers) if findings.is_silent(answers[rank])]
        for name in POSITION:
            counts = {rank: detail(answers[rank], name) for rank in sorted(answers)}
            known = set(counts.values()) - {None}
            if not late and len(known) > 1:
                lowest = min(known)
                late = [rank for rank, count in counts.items() if count == lowest]
        if step is None and not late:
            return  # all ranks are at work between two collectives

        headline = f"step {step} has lasted {still_s:.0f} s"
        if step is None:
            headline = f"PyTorch has begun no collective for {still_s:.0f} s"
        if late:
            by_host = findings.has_other_hosts(answers.values())
            headline += f", and waits for {findings.name(answers, late, by_host)}"
        lines = [f"{headline}; the job goes on", *findings.report(answers, late, timeout_s)]
        log.warn("\n".join(lines))
