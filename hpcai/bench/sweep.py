"""Measure a contest at growing sizes, as far as time and memory allow.

A call cannot be interrupted. So a size begins only if the size before it predicts that it fits.
All decisions follow from numbers that are equal on all ranks.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import NamedTuple

from hpcai.bench import sizes
from hpcai.bench.timing import Budget, Work, rounds_of

TURN_S = 0.005
"""Short calls are repeated for about this long in a turn."""

MAX_INNER = 1000
"""The most calls in a turn."""

MIN_ROUNDS = 3
"""The fewest samples that have a useful median."""

UNTIMED_ROUNDS = 2
"""One round in which libraries connect and choose algorithms, and one that sets a turn's calls."""

CALIBRATIONS = 3
"""The fastest of this many rounds sets a turn's calls, since a single one may be disturbed."""

LONG_ROUND_S = 0.05
"""One round that takes longer than this is enough for calibration."""

MAX_RATIO = 8
"""A size is predicted from one that is at most this many times smaller."""

SAFE_BYTES = 4 << 10
"""A size up to MAX_RATIO times this needs no prediction."""


class Contest(NamedTuple):
    """Rivals that do the same work.

    sides: the call of each side.
    prepare: a side's untimed work before each call.
    check: returns each side's wrong values, summed over the ranks. It runs after the timed calls,
        so it checks the path that was timed, not that of a first call.
    batch: how many calls of a collective each side makes at once.
    """

    sides: Mapping[str, Work]
    prepare: Mapping[str, Work]
    check: Callable[[], dict[str, int]]
    batch: int = 1


class Measured(NamedTuple):
    """The outcome of a contest.

    samples: each side's seconds per call, round by round.
    wrong: as `Contest.check` returns it.
    calls: the timed calls of a turn.
    min_cost_s: what the whole measurement takes with MIN_ROUNDS rounds of one call.
    """

    nbytes: int
    samples: dict[str, list[float]]
    wrong: dict[str, int]
    calls: int
    min_cost_s: float

    @property
    def is_wrong(self) -> bool:
        """Whether any side has a wrong value."""
        return any(self.wrong.values())


class LeftOut(NamedTuple):
    """Sizes from `nbytes` on were not measured. reason: "time" or "memory"."""

    nbytes: int
    reason: str


class Sweep:
    """The measurements of one contest by size. After iterating, `left_out` says what is missing."""

    def __init__(
        self,
        make: Callable[[int], Contest],
        wanted: Sequence[int],
        budget: Budget,
        rounds: int,
        max_bytes: int,
    ):
        """Measure nothing yet.

        Args:
            make: returns the contest for a size in bytes. Collective.
            wanted: ascending sizes.
            rounds: at most.
            max_bytes: the largest size that memory allows.
        """
        self.make = make
        self.wanted = wanted
        self.budget = budget
        self.rounds = rounds
        self.max_bytes = max_bytes
        self.left_out: LeftOut | None = None

    def each(self, probes: Sequence[int] = ()) -> Iterator[Measured]:
        """Yield the wanted sizes' measurements. Collective.

        probes: more sizes, which only predict the next; they are yielded if values are wrong.
        """
        previous: Measured | None = None
        for index, wanted_bytes in enumerate(self.wanted):
            if wanted_bytes > self.max_bytes:
                self.left_out = LeftOut(wanted_bytes, "memory")
                return
            previous_bytes = 0 if previous is None else previous.nbytes
            probes_before = [probe for probe in probes if previous_bytes < probe < wanted_bytes]
            for nbytes in [*probes_before, wanted_bytes]:
                predicted_s = 0.0
                if previous is not None:
                    predicted_s = previous.min_cost_s * nbytes / previous.nbytes
                if predicted_s >= self.budget.left_s():
                    self.left_out = LeftOut(wanted_bytes, "time")
                    return
                share = self.budget.share(1 / (len(self.wanted) - index))
                previous = self._measure(
                    nbytes, self.rounds if nbytes == wanted_bytes else 1, share
                )
                if nbytes == wanted_bytes or previous.is_wrong:
                    yield previous

    def largest(self) -> Measured | None:
        """Return the measurement of the largest size that fits, or of the first wrong one."""
        measured = None
        for measured in self.each():
            if measured.is_wrong:
                break
        return measured

    def _measure(self, nbytes: int, max_rounds: int, share: Budget) -> Measured:
        """Build, time and check the contest of one size. Collective.

        share: the part of the time budget that this size may use.
        """
        contest = self.make(nbytes)
        make_s = share.used_s()
        calls, round_s = _calibrate(contest, share)
        samples = self._sample(contest, calls, max_rounds, share)
        sampling_end_s = share.used_s()
        wrong = contest.check()
        check_s = share.used_s() - sampling_end_s
        min_cost_s = make_s + (UNTIMED_ROUNDS + MIN_ROUNDS) * round_s + check_s
        return Measured(nbytes, samples, wrong, calls * contest.batch, min_cost_s)

    def _sample(
        self,
        contest: Contest,
        calls: int,
        max_rounds: int,
        share: Budget,
    ) -> dict[str, list[float]]:
        """Return each side's seconds per call in each round. Collective.

        Rounds of `calls` calls a side are timed until `share` is used up. The first MIN_ROUNDS may
        use the whole budget.
        """
        samples: dict[str, list[float]] = {name: [] for name in contest.sides}
        rounds = rounds_of(
            share.comm,
            contest.sides,
            calls,
            uncounted=1 if calls > 1 else 0,
            prepare=contest.prepare,
            clock=share.clock,
        )
        start_s = share.used_s()
        for done, seconds in enumerate(itertools.islice(rounds, max_rounds), start=1):
            for name, values in samples.items():
                values.append(seconds[name] / contest.batch)
            round_s = (share.used_s() - start_s) / done
            limit = share if done >= MIN_ROUNDS else self.budget
            if limit.left_s() < 2 * round_s:  # one more round, and about as much for the check
                break
        return samples


def _calibrate(contest: Contest, budget: Budget) -> tuple[int, float]:
    """Warm up, and return the calls per turn and the seconds of a round of single calls."""
    rounds = rounds_of(budget.comm, contest.sides, 1, prepare=contest.prepare, clock=budget.clock)
    next(rounds)  # the warm-up round, whose times are discarded
    round_s = calls_s = math.inf
    for _ in range(CALIBRATIONS):
        start_s = budget.used_s()
        calls_s = min(calls_s, sum(next(rounds).values()))
        round_s = min(round_s, budget.used_s() - start_s)
        if round_s > LONG_ROUND_S:
            break
    repeated_s = round_s if contest.prepare else calls_s  # preparing and its barriers repeat too
    calls = len(contest.sides) * TURN_S / max(repeated_s, 1e-9)
    return max(1, int(min(MAX_INNER, calls))), round_s


def probes_for(wanted: Sequence[int]) -> list[int]:
    """Return the sizes that bridge the gaps before and between the wanted ones.

    >>> probes_for([4, 1 << 10, 1 << 14, 1 << 16]), probes_for([1 << 20])
    ([], [16384, 131072])
    """
    probes = []
    for reached, nbytes in itertools.pairwise([0, *wanted]):
        probes += sizes.sizes_ending_at(nbytes, max(reached, SAFE_BYTES) + 1, MAX_RATIO)[:-1]
    return probes
