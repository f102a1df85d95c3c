"""The rules by which a pass over a wrapper is made, and the first pass after a resume.

A checkpoint names the rule of its epoch, which ends in the order in which it began. Every new pass
is PLAIN; only run/migration.py gives a checkpoint another rule.

A checkpoint may also lack the wrapper's counters. So in the first pass a call of the wrapper's is
followed by another, with the number that is due. The counters that have grown are then moved on by
the passes that they have missed.

The order must stay, since the rest of another order would repeat some samples and miss others. A
*round* is one iteration over a DataLoader within a pass. loader_parts.py has the other terms.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from hpcai.run.loaders.loader_parts import (
    COUNTS_AGAIN_WARNING,
    CounterPart,
    EpochPart,
    samplers_of,
    set_epoch,
)

PLAIN = "plain"
"""The pass is that of a plain loop."""

OUTER_EPOCH = "outer epoch"
"""The wrapper's own `dataset` and samplers are told the run's epoch. No shuffle is stored."""

SEEDED = "seeded"
"""All parts are told the run's epoch, whatever the wrapper gives, and the run seeds the shuffle."""

PASS_STRIDE = 1_000_003
"""Under SEEDED, separates the numbers that a wrapper gives within one epoch of the run."""

_LOST_SHUFFLE_WARNING = (
    "The checkpoint has this epoch of a wrapped DataLoader without its shuffle, so the "
    "rest of the epoch may repeat or miss samples. If the loader does not shuffle, or your code "
    "seeds it from the epoch, no action is needed. Otherwise resume from a checkpoint at the end "
    "of an epoch."
)


class CorrectedPass:
    """The corrections to that first pass. `has_batch`: whether the pass has yielded a batch."""

    has_batch = False

    def __init__(
        self, within: list[Any], rule: str, epoch: int, is_replay: bool, warn: Callable[[str], None]
    ):
        self._rule = rule
        self._epoch = epoch
        self._is_replay = is_replay
        self._warn = warn
        # Only an epoch that the stored rule has begun needs its calls. A new one is a plain pass.
        self._told = {OUTER_EPOCH: within[:1], SEEDED: within}.get(rule, []) if is_replay else []
        self._samplers = [sampler for one in within[1:] for sampler in samplers_of(one)]
        self._rounds: dict[EpochPart, dict[int | None, int]] = {}  # each number's place in order
        self._lost: dict[EpochPart, int] = {}  # by how much the wrapper's numbers are behind
        for one in self._told:
            set_epoch(one, epoch)

    def warn_of_shuffle(self, parts: list[Any]) -> None:
        """Warn unless the program has given an epoch, from which the order then follows.

        A sampler with a `generator` shuffles by a state that OUTER_EPOCH does not store.
        """
        # Epoch 0 is a default, and no sign that the program gives epochs.
        has_epoch = any(part.start for part in parts if isinstance(part, EpochPart))
        if not has_epoch or any(hasattr(sampler, "generator") for sampler in self._samplers):
            self._warn(_LOST_SHUFFLE_WARNING)

    def follow(self, part: EpochPart, number: int) -> int:
        """Follow the wrapper's `set_epoch(number)` with the call that the stored epoch had.

        Returns: the number that the wrapper would have given without the restart.
        """
        # The pass's first call fixes the lag, since only its number compares with the stored one.
        due = number + self._lost.setdefault(part, self._lost_by(part, number))
        # Under SEEDED, a sampler's first round has the run's epoch also without a call.
        rounds = self._rounds.setdefault(part, {None: 0} if self.has_batch else {})
        place = rounds.setdefault(number, len(rounds))
        part.calls = max(part.calls, len(rounds))  # in a checkpoint, it asks for corrections
        # SEEDED renumbers only samplers' calls, and only in the epoch that it has begun.
        if (
            self._rule == SEEDED
            and self._is_replay
            and id(part.target()) in map(id, self._samplers)
        ):
            # The stored epoch's order depends on this very formula.
            part.restore((self._epoch + PASS_STRIDE * place) % 2**31)
        else:
            part.restore(due)
        return due

    def _lost_by(self, part: EpochPart, number: int) -> int:
        """Return how far the wrapper's count has fallen behind by starting again at the restart."""
        # No number was stored. Under SEEDED, a count that begins at 0 has missed the run's epochs.
        if part.number is None:
            return self._epoch if self._rule == SEEDED and not number else 0
        if number > part.first_number:  # the count has not started again
            return 0
        if self._is_replay:
            # A replay must get the stored number itself; a new pass, below, the one after it.
            return part.number - number
        # The next number is known only if a counter made the numbers (`is_counted`) and they grew
        # evenly. `stride` is their growth in a pass: 0 if uneven, and None after a single pass, for
        # which each of its `calls` counts 1.
        if part.is_counted and part.stride != 0:
            return max(0, part.number + (part.stride or part.calls) - number)
        return 0

    def end(self, parts: list[Any], missed_passes: int) -> None:
        """Move the counters on, and put back the epochs that the stored rule has replaced.

        After that the wrapper gives the right numbers by itself, and later passes need no
        correction. `missed_passes` are those before the restart, which a new counter has not seen.
        """
        # Only a wrapper whose numbers were behind has a counter to move.
        calls = max((part.calls for part, lost in self._lost.items() if lost), default=0)
        is_lost = calls > 0
        for part in parts:
            part.calls = 0
            if isinstance(part, CounterPart):
                count = part.read() or 0
                # A counter without a start was made within this pass, which it may have numbered 0.
                growth = (count or 1) if part.start is None else count - part.start
                # A counter grows by 1 for a pass or for a call. One that grew more counts batches.
                if 0 < growth <= calls:
                    part.write(count + missed_passes * growth)
                    is_lost = False
            elif self._told and part not in self._lost and part.read() == self._epoch:
                # The wrapper has not called this part, so its epoch is the stored rule's. If that
                # stayed, the part would seem to move by itself, and get no more epochs.
                part.restore(part.start)
        # No counter was found among the attributes, so the next pass will be behind again.
        if is_lost:
            self._warn(COUNTS_AGAIN_WARNING)
            # Only PLAIN stores the numbers from which that lag is known.
            if self._rule == PLAIN:
                for part, lost in self._lost.items():
                    part.lag = lost
