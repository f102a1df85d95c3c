"""`WrapperPass`: one iteration over a wrapper of DataLoaders. loader_parts.py has the terms."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NotRequired, TypedDict

from hpcai.run.loader_parts import CounterPart, EpochPart, GeneratorPart, LoaderPart
from hpcai.run.tracked import generators

RULE = "0.7"
"""A checkpoint's name for passes that are those of a plain loop. See old_wrappers.py."""

COUNTS_AGAIN_WARNING = (
    "The wrapper of the DataLoader gives set_epoch() a number that an earlier epoch had, so the "
    "order of that epoch may come again. If the wrapper counts its own loops, let it call "
    "set_epoch(run.epoch) instead. If you meant that number, no action is needed."
)


class PassState(TypedDict):
    """What a checkpoint holds of a pass. Each part has the fields of its `History`.

    Attributes:
        streams: the states of the global generators at its start, until it ends.
        has_workers: for each DataLoader, whether its persistent workers ran at the start.
        has_counters: whether the parts include the wrapper's counters, as from version 0.8 on.
    """

    streams: dict[str, Any]
    has_workers: list[bool]
    parts: list[dict[str, Any]]
    has_counters: NotRequired[bool]


class WrapperPass:
    """A pass on this rank.

    Attributes:
        parts: those of the wrapper. `active` are those whose history this pass continues.
        within: the wrappers and the DataLoaders, until the pass ends.
        may_count_again: whether it is the first after a resume, and no counter has gone on.
    """

    rule = RULE

    def __init__(self, within: list[Any], epoch: int, warn: Callable[[str], None]):
        self.within = within
        self.parts: list[LoaderPart] = []
        self.active: list[LoaderPart] = []
        self.has_workers: list[bool] = []
        self.may_count_again = False
        self._epoch = epoch
        self._warn = warn
        self._streams: dict[str, Any] = {}
        self._called: set[EpochPart] = set()

    def of_type(self, kind: type) -> list[Any]:
        """Return the active parts of a type."""
        return [part for part in self.active if isinstance(part, kind)]

    def begin(self, told: list[EpochPart], streams: dict[str, Any]) -> None:
        """Give the parts their values.

        Args:
            told: the parts that get the run's epoch.
            streams: those of the pass that this one repeats; empty for a new pass.
        """
        self._targets = [part.target() for part in self.parts]  # a wrapper may drop its loader
        for part in self.of_type(GeneratorPart):
            part.write(part.history.start)
        self._set_epochs(told)
        for part in self.of_type(GeneratorPart) + self.of_type(CounterPart):
            if isinstance(part, GeneratorPart) and not streams:  # `set_epoch` may have used it
                part.history.start = part.read()
            part.write(part.history.start)
        generators.set_global_states(streams)
        self._streams = generators.global_states()

    def _set_epochs(self, told: list[EpochPart]) -> None:
        for part in told:
            part.target().set_epoch(self._epoch)
            part.history.start = part.read()
        for part in self.of_type(EpochPart):  # last, since one part may pass a call on to another
            part.write(part.history.start)

    def after_call(self, part: EpochPart, number: int) -> None:
        """Note a call of `set_epoch` within the pass, and warn of a count that a resume has lost."""
        history = part.history
        if part in self._called:
            return
        self._called.add(part)
        was_constant = history.number == history.first_number and self._epoch > 1
        if self.may_count_again and number == history.first_number and not was_constant:
            self._warn(COUNTS_AGAIN_WARNING)
        if history.first_number is None:
            history.first_number = number
        history.number = number

    def end(self) -> None:
        """Note the parts' values, and let go of the program's objects."""
        for part in self.active:
            part.end()
        self.within = self._targets = []
        self._streams = {}

    def state(self) -> PassState:
        """Return what a checkpoint holds."""
        parts = [part.state() for part in self.parts]
        return PassState(
            streams=self._streams, has_workers=self.has_workers, parts=parts, has_counters=True
        )
