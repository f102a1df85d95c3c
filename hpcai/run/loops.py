"""The loops of a program, as its checkpoints record them.

A resumed program starts at its top. It catches up by passing the loops that have ended, until it
arrives at the loop of its checkpoint.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from hpcai.errors import UsageError

CHANGED_LOOPS = (
    "a program's loops must depend neither on the number of ranks nor on run.step, and "
    "run.batches(loader, epochs) counts epochs on any number of ranks"
)


@dataclass(eq=False)
class LoopRecord:
    """One call of `Run.steps`, `repeat` or `batches`.

    Attributes:
        total: the steps of the whole run; for `batches`, those of this loop.
        code, line: a checksum of the calling function, and the line within it.
        outer: the caller's variable `epoch`, for an outer loop that leaves out its first rounds.
        number: how many loops the program has called before, in this start.
        end: the step after which a request or the end of its data has stopped it.
        first_step, first_epoch, data: where `batches` began, and its position in the data.
    """

    has_batches: bool
    total: int | None
    epochs: int | None
    code: int
    line: int
    outer: int | None
    number: int = 0
    end: int | None = None
    first_step: int = 0
    first_epoch: int = 0
    data: dict[str, Any] | None = None

    @property
    def limits(self) -> tuple[int | None, int | None]:
        """Its steps and its epochs."""
        return self.total, self.epochs

    def may_be(self, other: LoopRecord) -> bool:
        """Return whether these may be the same loop, perhaps before and after an edit."""
        is_elsewhere = self.code == other.code and self.line != other.line
        if self.has_batches and self.outer is not None and other.outer is not None:
            is_elsewhere |= not self.number and self.outer > other.outer
        return self.has_batches == other.has_batches and not is_elsewhere

    def likeness(self, other: LoopRecord) -> tuple[bool, bool, bool]:
        """Return a key that is larger the more these look like the same loop."""
        return self.line == other.line, self.outer == other.outer, self.limits == other.limits

    def is_complete(self, step: int, epochs: int) -> bool:
        """Return whether the loop has made all its steps or epochs, after this step of the run."""
        steps = step - self.first_step if self.has_batches else step
        pairs = zip((steps, epochs), self.limits, strict=True)
        return any(limit is not None and done >= limit for done, limit in pairs)

    def warning_after(self, saved: LoopRecord, step: int) -> str:
        """Return what may surprise if this loop continues the checkpoint's, or ""."""
        is_cut_off = saved.end is None and not saved.is_complete(step, 0)
        is_same_round = self.number == saved.number or (
            not self.number and self.outer == saved.outer
        )
        if self.has_batches or not is_cut_off or (self.total == saved.total and is_same_round):
            return ""
        return (
            f"the checkpoint is of loop {saved.number + 1:,} with the total {saved.total}, and is "
            f"continued by loop {self.number + 1:,} with {self.total}; unless that is meant, "
            f"{CHANGED_LOOPS}"
        )


class LoopHistory:
    """The loops so far, the same on all ranks.

    Attributes:
        records: the first loop, the latest, and those whose totals do not tell where they ended.
        ahead: the checkpoint's records that the program has not reached; the last is its own loop.
        calls: the number of loops that the program has called in this start.
    """

    def __init__(self) -> None:
        self.records: list[LoopRecord] = []
        self.ahead: list[LoopRecord] = []
        self.calls = 0
        self.is_catching_up = False

    def resume(self, saved: Sequence[dict[str, Any]]) -> None:
        """Begin to catch up with a checkpoint. Those of version 0.2 have no records."""
        self.ahead = [LoopRecord(**fields) for fields in saved]
        self.is_catching_up = True

    def begin(self, loop: LoopRecord, step: int) -> LoopRecord | None:
        """Add the program's next loop. Return the checkpoint's record of it, if there is one."""
        loop.number = self.calls
        loop.first_step = step
        self.calls += 1
        saved = self._catch_up(loop, step) if self.is_catching_up else None
        if saved is not None:
            loop.first_step = saved.first_step
            loop.first_epoch = saved.first_epoch
            loop.data = saved.data
            if self.is_catching_up or loop.limits == saved.limits:
                loop.end = saved.end
        if len(self.records) > 1 and self.records[-1].end is None:
            self.records.pop()
        self.records.append(loop)
        return saved

    def why_no_step(self, step: int, epochs: int) -> str:
        """Return why a program has made no step since this one; "" if it had made them all."""
        if self.is_catching_up:
            return (
                f"the program has ended before the loop in which it made step {step:,}; "
                f"{CHANGED_LOOPS}"
            )
        if self.records[-1].is_complete(step, epochs) or self.records[-1].end is None:
            return ""
        return (
            f"run.request_stop() has ended the last loop after step {step:,}; give it another "
            "total to continue"
        )

    def last_end(self) -> int:
        """Return the step that the next total must exceed; -1 after no loop, or an endless one."""
        if not self.records or self.records[-1].limits == (None, None):
            return -1
        return self.records[-1].end or self.records[-1].total or 0

    def require_same_epochs(
        self, loop: LoopRecord, saved_lengths: Mapping[str, int], lengths: Mapping[str, int]
    ) -> None:
        """Raise UsageError if the first total has changed with the length of a tracked loader."""
        total = self.ahead[0].total if self.ahead else None
        for name, length in lengths.items():
            before = saved_lengths.get(name, length)
            if total and loop.total and length != before and total * length == loop.total * before:
                raise UsageError(
                    f"expected len({name}) to be {before:,} as in the checkpoint, since the total "
                    f"of the steps follows it, got {length:,}; resume with the same global batch, "
                    f"and in new runs loop over run.batches({name}, epochs)"
                )

    def _catch_up(self, loop: LoopRecord, step: int) -> LoopRecord | None:
        """Move past the record that is most like this loop, and return it."""
        candidates = [saved for saved in self.ahead if loop.may_be(saved)]
        if not loop.has_batches:
            alike = [saved for saved in candidates if saved.limits == loop.limits]
            is_behind = loop.total is not None and loop.total < step
            if is_behind and not alike:
                return None
            # A changed total is most likely that of the latest loop.
            candidates = alike if is_behind else alike + candidates[::-1]
        saved = max(candidates, key=loop.likeness, default=None)
        index = len(self.ahead) if saved is None else self.ahead.index(saved)
        self.records += self.ahead[:index]
        del self.ahead[: index + 1]
        self.is_catching_up = bool(self.ahead)
        return saved
