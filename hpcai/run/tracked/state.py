"""All state that a run tracks, by name."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from hpcai.checkpoint.format import CheckpointReader
from hpcai.comm.communicator import Communicator
from hpcai.errors import UsageError
from hpcai.run.state import Capture

Resume = Callable[[Callable[[CheckpointReader], Any]], Any]
"""As `Run.resume`."""


class TrackedState:
    """The RecoverableState of `Run.track`. values: the present value of each name."""

    def __init__(self, comm: Communicator, resume: Resume):
        self.comm = comm
        self.values: dict[str, Any] = {}
        self._resume = resume

    def add(self, values: dict[str, Any]) -> None:
        """Track new names, and restore them from the checkpoint that the run resumes. Collective. Raises: on all ranks."""
        raise UsageError("track is not available yet")

    def replace(self, name: str, value: Any) -> None:
        """Give a tracked name its new value. Not collective; loops call it in every step."""
        self.values[name] = value

    def seal(self) -> None:
        """Before the first step, check that all of the resumed checkpoint is tracked. Collective. Raises: on all ranks."""
        raise UsageError("track is not available yet")

    def capture(self, step: int) -> Capture:
        """As RunState.capture."""
        raise UsageError("track is not available yet")

    def remember(self) -> None:
        """As RecoverableState.remember."""
        raise UsageError("track is not available yet")

    def recover(self, comm: Communicator, survivors: Sequence[int]) -> None:
        """As RecoverableState.recover."""
        raise UsageError("track is not available yet")
