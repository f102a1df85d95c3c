"""Which calls use the lossless codec (lossless.py).

All ranks make the same choice, and no result depends on it.

A trial shows whether the link is slow enough. Later, byte counts show whether the program's arrays
compress well enough, and whether the program waits for them. A choice belongs to a communicator, so
ranks that regroup choose again.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Iterator
from typing import NamedTuple

import numpy as np

from hpcai.comm.base.protocols import Transport
from hpcai.comm.executors.lossless import LinkCoder
from hpcai.common.xp import Array

TRIAL_EVERY = 8192
"""The number of calls between trials, which are repeated since the load of links changes."""

SECOND_TRIALS = (256, 2048)
"""The call counts at which a declined codec is tried again: startup may skew the first trial."""

CHOSEN_BELOW = 0.95
"""The codec is chosen if the trial takes less than this fraction of the time without it."""

MIN_OVERHEAD = 0.05
"""Coding counts as at least this fraction of the time of the plain transfer."""

HIDDEN_COST = 0.15
"""The cost of coding while the program computes on the same core, relative to the plain transfer.

Coding then gains nothing: it takes the core, and each round waits for the scheduler.
"""

# The ranks code one call, and go on if it compressed well enough; else they pause for SHORT_PAUSE
# calls and try again. After every CODED_CALLS calls they pause for LONG_PAUSE calls if coding has
# not paid off. The pauses are primes, so that the tries fall on different buckets.
CODED_CALLS = 128
SHORT_PAUSE = 61
LONG_PAUSE = 2039

_this_thread = threading.local()


class Trial(NamedTuple):
    """The seconds in which a node sent `nbytes` of normal values, without and with the codec."""

    nbytes: int
    plain_s: float
    coded_s: float


class CodingChoice:
    """The ranks' choice, for the calls whose arrays can be coded and have `shortest_bytes` or more.

    Attributes:
        is_automatic: whether trials and counts decide.
        chosen: whether the codec is used at all.
        trial: the last trial's time with the codec, as a fraction of the time without; None before
            the first trial.
        min_bytes: the shortest array that is coded.
    """

    def __init__(self, coder: LinkCoder, shortest_bytes: int, is_automatic: bool):
        self.coder = coder
        self.shortest_bytes = shortest_bytes
        self.is_automatic = is_automatic
        self.chosen = not is_automatic
        self.trial: float | None = None
        self.min_bytes = shortest_bytes
        self._calls = 0
        self._overhead = MIN_OVERHEAD
        self._phase = "trying"
        self._calls_left = 1
        self._counts_at_phase_start = self._counts()

    @property
    def is_due(self) -> bool:
        """Whether the ranks must `update` the choice before the next call."""
        return self._is_trial_due or not self._calls_left

    @property
    def _is_trial_due(self) -> bool:
        is_second_chance = not self.chosen and self._calls in SECOND_TRIALS
        return self.is_automatic and (self._calls % TRIAL_EVERY == 0 or is_second_chance)

    def update(self, transport: Transport, run_trial: Callable[[], Trial]) -> None:
        """Begin the next phase, and run the trial, if they are due. Collective."""
        if not self._calls_left:
            self._phase, self._calls_left = self._next_phase(transport)
        if self._is_trial_due:
            before = self._counts()
            trial = run_trial()
            trial_counts = self._counts() - before
            # so that the trial does not count toward the phase
            self._counts_at_phase_start += trial_counts
            plain_bytes, coded_bytes, _ = transport.allreduce_object(trial_counts, np.add).tolist()
            self._apply_trial(trial, coded_bytes / plain_bytes)

    def codes(self, nbytes: int) -> bool:
        """Return whether to code the next call, whose array has `nbytes` bytes."""
        return self._is_eligible(nbytes) and self._phase != "paused"

    def count(self, nbytes: int) -> None:
        """Count a call that all ranks have made."""
        self._calls += 1
        if self.is_automatic and self._is_eligible(nbytes):
            self._calls_left -= 1

    def _is_eligible(self, nbytes: int) -> bool:
        is_off = getattr(_this_thread, "is_off", False)
        return self.chosen and nbytes >= self.min_bytes and not is_off

    def _apply_trial(self, trial: Trial, sent_fraction: float) -> None:
        """Decide whether to code, and from which size. sent_fraction: coded over plain bytes."""
        self.trial = trial.coded_s / trial.plain_s
        self.chosen = self.trial < CHOSEN_BELOW
        self._overhead = max(MIN_OVERHEAD, self.trial - sent_fraction)
        if self.chosen:
            # even if the overhead is as long for a shorter array, the saved bytes must outweigh it
            break_even_bytes = int(trial.nbytes * self._overhead / (1 - sent_fraction))
            self.min_bytes = max(self.shortest_bytes, break_even_bytes)

    def _counts(self) -> Array:
        """Return the coder's totals of plain, coded and hidden bytes."""
        return np.array([self.coder.plain_bytes, self.coder.coded_bytes, self.coder.hidden_bytes])

    def _next_phase(self, transport: Transport) -> tuple[str, int]:
        """Return the next phase and its number of calls, from all ranks' bytes in the last one."""
        if self._phase == "paused":
            return "trying", 1
        phase_counts = self._counts() - self._counts_at_phase_start
        totals = transport.allreduce_object(phase_counts, np.add)
        plain_bytes, coded_bytes, hidden_bytes = totals.tolist()
        self._counts_at_phase_start = self._counts()
        gain = 1 - coded_bytes / plain_bytes - self._overhead
        if self._phase == "trying":  # one call does not show how much is hidden
            return ("coding", CODED_CALLS) if gain > 0 else ("paused", SHORT_PAUSE)
        pays_off = gain * (plain_bytes - hidden_bytes) > HIDDEN_COST * hidden_bytes
        return ("coding", CODED_CALLS) if pays_off else ("paused", LONG_PAUSE)

    def __str__(self) -> str:
        if self.trial is None:
            return "on (HPCAI_LOSSLESS=1)" if self.chosen else "off"
        state = "on" if self.chosen else "off"
        return f"{state} ({1 / self.trial:.2f}x as fast in a trial)"


@contextlib.contextmanager
def switched_off() -> Iterator[None]:
    """Do not code this thread's calls within the context, as while they measure a link.

    All ranks must enter it.
    """
    before = getattr(_this_thread, "is_off", False)
    _this_thread.is_off = True
    try:
        yield
    finally:
        _this_thread.is_off = before
