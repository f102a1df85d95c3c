"""Decides when tracked/forgotten.py looks at the program, and prints what it finds."""

from __future__ import annotations

from collections.abc import Collection, Container, Iterable
from types import FrameType
from typing import Any

from hpcai.common.log import advisory
from hpcai.run.job import Job
from hpcai.run.tracked.forgotten import CarriedNumbers, ForgottenObjects, ForgottenState


class UntrackedWarnings:
    """Warns of state that no checkpoint holds, before a resume loses it.

    It looks only on rank 0, which prints the warnings, and only if the run saves checkpoints. So
    nothing here may be collective. The checks read arbitrary objects of the program, and are
    `advisory` so that an error in them cannot end the run.

    Attributes:
        is_watching: whether the outermost loop has had its `begin`; the same on all ranks.
    """

    def __init__(self, job: Job, tracked: Container[str]):
        self.is_watching = False
        self._job = job
        self._tracked = tracked
        self._is_first_loop = True
        self._in_first_step: list[ForgottenState] = []
        self._between_epochs: list[ForgottenState] = []
        self._objects: list[ForgottenObjects] = []

    def begin(
        self,
        caller: FrameType | None,
        outer: Collection[FrameType],
        kept: list[Any],
        has_data: bool,
    ) -> None:
        """Note the variables of a loop's caller, and of the callers of `Run.epochs` around it.

        `caller` is None if the epochs have no loop. `kept` has the objects that checkpoints hold.
        """
        if self._job.comm.rank == 0 and self._job.folder:
            self._note(caller, set(outer), kept, has_data)
        self.is_watching = True
        self._is_first_loop = False

    @advisory()
    def _note(
        self, caller: FrameType | None, outer: set[FrameType], kept: list[Any], has_data: bool
    ) -> None:
        """Take the snapshots with which later values are compared: only changing state is lost."""
        frames = {*outer, caller} if caller else outer
        self._objects = [ForgottenObjects(frame, kept) for frame in frames]
        # `has_data` is True, since `Run.epochs` holds the position between epochs.
        self._between_epochs = [ForgottenState(frame, kept, True) for frame in outer]
        # Epochs without a loop have no first step. A later loop's function still has the earlier
        # loops' variables, such as their loader, which would be named wrongly.
        if caller and self._is_first_loop:
            self._in_first_step = [ForgottenState(frame, kept, has_data) for frame in frames]

    @advisory()
    def after_step(self) -> None:
        """Warn after a loop's first steps, at its checkpoints and at its end.

        Counters and generators change in the first step, and are checked once. Other objects, such
        as an average of weights, may first change much later, and are checked each time.
        """
        states, self._in_first_step = self._in_first_step, []
        for state in states:
            self._warn(state.warnings(self._tracked))
        for objects in self._objects:
            self._warn(objects.warnings(self._tracked))

    @advisory()
    def after_epoch(self, numbers: CarriedNumbers) -> None:
        """Warn also of what the code around an epoch's loop has changed."""
        self.after_step()
        for watched in self._between_epochs:
            self._warn(watched.warnings_of_streams())
        # Unlike the snapshots above, `numbers` exists also in a run that saves nothing.
        if self._job.folder:
            self._warn(numbers.warnings(self._tracked))

    def end(self) -> None:
        """Let go of the frames after the outermost loop, since they keep the model in memory."""
        self.is_watching = False
        self._objects = []
        self._in_first_step = []
        self._between_epochs = []

    def _warn(self, warnings: Iterable[str]) -> None:
        """Print each warning once, since the same objects are checked again and again."""
        for warning in warnings:
            self._job.events.warn_once(warning)
