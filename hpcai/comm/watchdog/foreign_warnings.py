"""A warning for ranks that wait in another library's call (foreign_waits.py). The job goes on.

hpcai's timeouts do not cover such a call, so without the warning the job would hang in silence. A
*survey* asks all ranks what they are doing.
"""

from __future__ import annotations

from hpcai.comm.watchdog import askers, deadlock, election, findings, foreign_waits
from hpcai.comm.watchdog.answers import detail, is_at_work, waits
from hpcai.comm.watchdog.ended_peers import is_reported
from hpcai.comm.watchdog.watch import Watch
from hpcai.common import log

MAX_PAUSE_S = 300.0
"""The pause between two surveys doubles up to this.

A wait may rightly last for hours, so surveys get rare. They go on because the ranks that were at
work may come to wait too.
"""

_warned: set[str] = set()
"""The calls of which this process has warned. It may have several watches."""


class ForeignWarnings:
    """Warns once of each call, on the lowest rank that waits."""

    def __init__(self, watcher: Watch):
        self._watcher = watcher
        self._next_survey_s = 0.0

    def look(self, limit_s: float) -> None:
        """Ask the other ranks from time to time, once this one has waited for `limit_s`."""
        foreign_waits.probe()
        waited_s = foreign_waits.native_s()
        # A short wait is a new one, whose surveys start again from `limit_s`.
        if waited_s < limit_s:
            self._next_survey_s = limit_s
        elif waited_s >= self._next_survey_s:
            self._next_survey_s = waited_s + min(waited_s, MAX_PAUSE_S)
            if (call := foreign_waits.describe(limit_s)) and call not in _warned:
                askers.start_warning(self._warn, call, waited_s)

    @log.advisory()
    def _warn(self, call: str, waited_s: float) -> None:
        """Survey the ranks and warn, unless a lower rank does so or the wait looks intended."""
        if any(detail(answer, "foreign") for answer in election.lower_answers(self._watcher)):
            return
        answers = self._watcher.ask_twice(range(self._watcher.size))
        # A rank whose program has ended waits without a timeout, and so gives no warning.
        if any(waits(each) and not is_reported(each, "has_ended") for each in answers.values()):
            return  # a wait in hpcai has warnings of its own
        late = [rank for rank, answer in answers.items() if not detail(answer, "foreign")]
        is_any_at_work = any(is_at_work(answers[rank]) for rank in late)
        # With mpi4py it is normal to wait for a rank at work, as workers do for a manager's orders.
        # PyTorch's calls expect all members, so there a rank at work is late.
        if is_any_at_work and call.startswith(foreign_waits.MPI4PY):
            return
        # The survey takes seconds, in which the call may have returned or another watch may have
        # warned.
        if foreign_waits.native_s() < waited_s or call in _warned:
            return
        _warned.add(call)
        lines = [
            f"rank {self._watcher.rank} has waited {waited_s:.0f} s in {call}",
            *findings.descriptions(answers, late),
            deadlock.verdict(answers),
            "hpcai does not end the job, since the call is another library's",
        ]
        log.warn("\n".join(filter(None, lines)))
