"""The first pass over a wrapper after a checkpoint of version 0.7 or earlier.

A stored epoch ends in the order in which it began:

0.5 told the epoch to the wrapper's own `dataset` and samplers, and to nothing within it.
0.6 told it to all within, whatever number the wrapper gave, and shuffled under a seed of its own.
0.7 stored the wrapper's latest number, but not its counter.

So in this one pass a call of the wrapper's is followed by another, with the number that is due.
The counters that have grown are then moved on by the passes that they have missed.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from hpcai.run.loader_parts import CounterPart, EpochPart, samplers_of, set_epoch
from hpcai.run.wrapper_pass import COUNTS_AGAIN_WARNING, RULE, PassState, WrapperPass

PASS_STRIDE = 1_000_003
"""By the rule of 0.6, separates the numbers that a wrapper gives within one epoch of the run."""

_OLD_SHUFFLE_WARNING = (
    "hpcai 0.5 or earlier saved this epoch of a wrapped DataLoader without its shuffle, so the "
    "rest of the epoch may repeat or miss samples. If the loader does not shuffle, or your code "
    "seeds it from the epoch, no action is needed. Otherwise resume from a checkpoint at the end "
    "of an epoch."
)


class OldPass(WrapperPass):
    """Args: `stored` has the fields of the parts, if version 0.7 or this class has saved them."""

    def __init__(
        self,
        within: list[Any],
        epoch: int,
        warn: Callable[[str], None],
        stored_rule: str,
        stored: list[dict[str, Any]],
        is_replay: bool,
    ):
        super().__init__(within, epoch, warn)
        self.rule = stored_rule if is_replay else RULE
        self._stored_rule = stored_rule
        self._stored = stored
        self._is_replay = is_replay
        self._numbers: dict[EpochPart, dict[int | None, int]] = {}  # each with its place in order
        self._lost: dict[EpochPart, int] = {}  # by how much the wrapper's numbers are behind

    def _set_epochs(self, told: list[EpochPart]) -> None:
        super()._set_epochs(told if self.rule == RULE else [])
        for one in {"0.5": self.within[:1], "0.6": self.within}.get(self.rule, ()):
            set_epoch(one, self._epoch)
        if self.rule == "0.5" and not self._stored:
            has_epoch = any(part.history.start for part in self.of_type(EpochPart))
            is_random = any(hasattr(samplers_of(one)[1], "generator") for one in self.within)
            if is_random or not has_epoch:
                self._warn(_OLD_SHUFFLE_WARNING)

    def after_call(self, part: EpochPart, number: int) -> None:
        """Follow the wrapper's call with the number that the older release would have passed."""
        if part not in self._lost:
            self._lost[part] = self._lost_by(part, number)
        super().after_call(part, number + self._lost[part])
        numbers = self._numbers.setdefault(part, {})
        place = numbers.setdefault(number, len(numbers))
        samplers = (sampler for one in self.within[1:] for sampler in samplers_of(one))
        if self.rule == "0.6" and any(sampler is part.target() for sampler in samplers):
            part.write((self._epoch + PASS_STRIDE * place) % 2**31)
        else:
            part.write(number + self._lost[part])

    def after_first_batch(self) -> None:
        """Under 0.6, a sampler's first round had the run's epoch also without a call."""
        for part in self.of_type(EpochPart):
            self._numbers.setdefault(part, {None: 0})

    def _lost_by(self, part: EpochPart, number: int) -> int:
        stored = dict(zip(self.parts, self._stored, strict=False)).get(part, {})
        if stored.get("number") is None:
            return self._epoch if self._stored_rule == "0.6" and not number else 0
        if number > stored["first_number"]:  # the count has not started again
            return 0
        if self._is_replay:
            return stored["number"] - number
        if not stored.get("is_counted") or stored["stride"] == 0:
            return 0
        return max(0, stored["number"] + (stored["stride"] or stored["calls"] or 1) - number)

    def end(self) -> None:
        """Also move the counters on, and put back the epochs that the older rule has replaced."""
        part = max(self._lost, key=self._lost.__getitem__, default=None)
        if part and (lost := self._lost[part]):
            calls = len(self._numbers[part].keys() - {None})
            is_counted = False
            for counter in self.of_type(CounterPart):
                growth = (counter.read() or 0) - (counter.history.start or 0)
                if 0 < growth <= calls:
                    counter.write(counter.read() + lost * growth // calls)
                    is_counted = True
            if not is_counted:
                self._warn(COUNTS_AGAIN_WARNING)
        for other in self.of_type(EpochPart) if self.rule != RULE else ():
            if other not in self._lost and other.read() == self._epoch:
                other.write(other.history.start)
        super().end()

    def state(self) -> PassState:
        """Until the pass has ended, its counters are not those of an undisturbed run."""
        state = super().state()
        state["has_counters"] = not self.within
        return state
