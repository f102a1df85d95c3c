"""The rules by which a pass over a wrapper is made, and the first pass after a resume.

A checkpoint names the rule of its epoch, which ends in the order in which it began. Every new pass
is PLAIN; only run/migration.py gives a checkpoint another rule.

A checkpoint may also lack the wrapper's counters. Its first pass then has a count that is behind,
like one in a closure. After that pass the counters are moved on by the passes they have missed.

The order must stay, since the rest of another order would repeat some samples and miss others. A
*round* is one iteration over a DataLoader within a pass. loader_parts.py has the other terms.
"""

from __future__ import annotations

from typing import Any

from hpcai.run.loaders.loader_parts import CounterPart, EpochPart, samplers_of, set_epoch

PLAIN = "plain"
"""The pass is that of a plain loop."""

OUTER_EPOCH = "outer epoch"
"""The wrapper's own `dataset` and samplers are told the run's epoch. No shuffle is stored."""

SEEDED = "seeded"
"""All parts are told the run's epoch, whatever the wrapper gives, and the run seeds the shuffle."""

PASS_STRIDE = 1_000_003
"""Under SEEDED, separates the numbers that a wrapper gives within one epoch of the run."""

LOST_SHUFFLE = (
    "the checkpoint has this epoch of a wrapped DataLoader without its shuffle. That does no harm "
    "if the loader does not shuffle, or if your code seeds it from the epoch"
)


class CorrectedPass:
    """The corrections to that first pass. `has_batch`: whether the pass has yielded a batch."""

    has_batch = False

    def __init__(self, within: list[Any], rule: str, epoch: int):
        self._epoch = epoch
        self._told = {OUTER_EPOCH: within[:1], SEEDED: within}.get(rule, [])
        # SEEDED renumbers only the calls of samplers.
        inner = within[1:] if rule == SEEDED else []
        self._samplers = [sampler for one in inner for sampler in samplers_of(one)]
        self._rounds: dict[EpochPart, dict[int | None, int]] = {}  # each number's place in order
        for one in self._told:
            set_epoch(one, epoch)

    def follow(self, part: EpochPart, number: int) -> None:
        """Follow the wrapper's `set_epoch(number)` with the call that the stored epoch had."""
        # Under SEEDED, a sampler's first round has the run's epoch also without a call.
        rounds = self._rounds.setdefault(part, {None: 0} if self.has_batch else {})
        place = rounds.setdefault(number, len(rounds))
        part.calls = max(part.calls, len(rounds))  # in a checkpoint, it asks for corrections
        if id(part.target()) in map(id, self._samplers):
            # The stored epoch's order depends on this very formula.
            part.restore((self._epoch + PASS_STRIDE * place) % 2**31)

    def end(self, parts: list[Any], missed_passes: int) -> None:
        """Move the counters on, and put back the epochs that the stored rule has replaced.

        After that the wrapper gives the right numbers by itself, and later passes need no
        correction. `missed_passes` are those before the restart, which a new counter has not seen.
        """
        # Only a wrapper whose numbers were behind has a counter to move.
        calls = max((part.calls for part in self._rounds if part.lag), default=0)
        for part in parts:
            part.calls = 0
            if isinstance(part, CounterPart):
                count = part.read() or 0
                # A counter without a start was made within this pass, which it may have numbered 0.
                growth = (count or 1) if part.start is None else count - part.start
                # A counter grows by 1 for a pass or for a call. One that grew more counts batches.
                if 0 < growth <= calls:
                    part.write(count + missed_passes * growth)
            elif self._told and part not in self._rounds and part.read() == self._epoch:
                # The wrapper has not called this part, so its epoch is the stored rule's. If that
                # stayed, the part would seem to move by itself, and get no more epochs.
                part.restore(part.start)
