"""`LoopRecord`: what a checkpoint holds of one of the program's loops."""

from __future__ import annotations

from collections.abc import Hashable
from dataclasses import dataclass, field
from typing import Any


# Compared by identity: two iterations may have equal fields, and records are keys of dicts.
@dataclass(eq=False)
class LoopRecord:
    """One call of `Run.steps`, `repeat`, `batches` or `epochs`.

    The fields are a stored format: a checkpoint has `vars(record)`, and a resume passes that back.

    Attributes:
        total: the steps of the whole run; for `batches`, those of this loop.
        place, outer, labels: as in a LoopSite. The place of a loop with a name is that name.
        number: how many loops the program has called before, in this start.
        end: the step after which a request or the end of its data has stopped the loop. A resume
            could not tell that from the limits.
        first_step, first_epoch: where the loop began.
        data, batch_index: the position in the data, and the batches of that epoch so far.
            For `epochs`, `data` is the state of the EpochLoop.
        was_left: whether the program has ended the loop itself, as by `break`.
        follows_code: whether the checkpoint of `first_step` stays, for a resume (see gaps.py).
    """

    has_batches: bool
    total: int | None
    epochs: int | None
    name: str | None = None
    place: str = ""
    outer: list[int] = field(default_factory=list)
    labels: list[str] = field(default_factory=list)
    number: int = 0
    end: int | None = None
    first_step: int = 0
    first_epoch: int = 0
    data: dict[str, Any] | None = None
    batch_index: int | None = None
    was_left: bool = False
    follows_code: bool = False

    def __str__(self) -> str:
        return f"loop {self.number + 1:,}, {self.call}"

    @property
    def call(self) -> str:
        """The loop's method and arguments for messages, as in "steps(total=100)"."""
        steps = "steps" if self.has_batches else "total"
        given = {"epochs": self.epochs, steps: self.total, "name": self.name}
        arguments = ", ".join(f"{key}={value!r}" for key, value in given.items() if value)
        return f"{self.kind}({arguments})"

    @property
    def kind(self) -> str:
        """The method of Run that makes the loop; "steps" also for `repeat`."""
        if self.data and "done" in self.data:
            return "epochs"
        return "batches" if self.has_batches else "steps"

    @property
    def words(self) -> list[str]:
        """The labels that are no paths. Unlike paths, they must be equal after a resume."""
        return [label for label in self.labels if "/" not in label]

    @property
    def paths(self) -> list[str]:
        """The labels with a slash. A resume matches them loosely, since files may move."""
        return [label for label in self.labels if "/" in label]

    @property
    def round(self) -> Hashable:
        """What tells the loop from other calls of its statement, for the warning of alike ones.

        The total of `steps` grows with each call, and so identifies it. That of `batches` does not.
        """
        return self.place, (*self.outer, *self.labels), None if self.has_batches else self.total

    @property
    def limits(self) -> tuple[int | None, int | None]:
        """The loop's steps and epochs, by which a resume sees that it was given another length."""
        return self.total, self.epochs

    def continue_from(self, saved: LoopRecord, keeps_end: bool) -> None:
        """Take the position of a checkpoint's record, and its end unless the limits are new.

        New limits reopen a stopped loop, so that a run can train further. `keeps_end` forbids that
        for a loop that later ones have followed.
        """
        self.first_step = saved.first_step
        self.first_epoch = saved.first_epoch
        self.data = saved.data
        self.batch_index = saved.batch_index
        self.follows_code = saved.follows_code
        if keeps_end or self.limits == saved.limits:
            self.end = saved.end
            self.was_left = saved.was_left

    def is_behind(self, step: int) -> bool:
        """Return whether this is a loop of `steps` whose total lies before `step`.

        Such a loop is empty in a resume, and so needs no record. A total equal to `step` is not
        behind: the checkpoint may have been written at the end of that very loop.
        """
        return not self.has_batches and self.total is not None and self.total < step

    def has_ended(self, step: int) -> bool:
        """Return whether the loop makes no more steps once the run has made `step` of them."""
        # `+ 1`: a total equal to `step` is not behind, but it is reached.
        return self.end is not None or self.is_behind(step + 1)
