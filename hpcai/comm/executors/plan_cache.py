"""A communicator's one cache of compiled schedules, for all calls and all executors."""

from __future__ import annotations

from collections.abc import Hashable
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

if TYPE_CHECKING:
    from hpcai.comm.executors.python import Routine

MAX_PLANS = 1024

MAX_STEPS = 1 << 18
"""The steps of all plans together. In the native executor they take 22 MiB."""

LONG_PLANS = 64
"""This many plans are cached however long they are.

On many nodes a training step would otherwise rebuild its schedules each time.
"""

WIDE_PLANS = 8
"""The same for plans with tables of all ranks."""


class RoutineCompiler(Protocol):
    """Any executor."""

    def compile(self, routine: Routine) -> Any:
        """Return what its `run` takes."""


class Plan(NamedTuple):
    """One rank's part in a call, or in a phase of one (dispatch.py).

    Attributes:
        routine: what the executor runs; None if there is nothing to send.
        steps: how many it has.
        call, digest: what the ranks compare in a phase, and its hash.
        details: anything else that the call caches.
        extra_steps: the steps that would take as much memory as its tables of all ranks.
    """

    routine: Any
    steps: int = 0
    call: Any = None
    digest: int = 0
    details: Any = None
    extra_steps: int = 0

    @classmethod
    def of(cls, executor: RoutineCompiler, routine: Routine) -> Plan:
        """Compile a routine."""
        return cls(executor.compile(routine), len(routine.schedule.steps))


class PlanCache(dict[Hashable, Plan]):
    """The plans by any key. Dropping one is safe at any time, since each rank plans alone.

    descriptions: maps a digest to the description of a scattered array; equal on all ranks.
    """

    def __init__(self) -> None:
        super().__init__()
        self.descriptions: dict[int, Any] = {}
        self._steps = 0
        self._max_steps = MAX_STEPS

    def keep(self, key: Hashable, plan: Plan) -> Plan:
        """Cache a new plan, evicting the oldest while the cache is full, and return it."""
        self._max_steps = max(
            self._max_steps, LONG_PLANS * plan.steps, WIDE_PLANS * plan.extra_steps
        )
        while len(self) >= MAX_PLANS or self._steps > self._max_steps:
            oldest = self.pop(next(iter(self)))
            self._steps -= oldest.steps + oldest.extra_steps
        self[key] = plan
        self._steps += plan.steps + plan.extra_steps
        return plan
