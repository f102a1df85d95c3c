"""The one short all-reduce that ends a step of `Run.steps`.

It sums the *votes* (flags for signals and checkpoints, see queue/signals.py), the program's
*requests* for a checkpoint or a stop, and the logged values. They share one array, so that a step
pays the latency of only one collective, and all ranks act on a request after the same step.
"""

from __future__ import annotations

import operator
import re
from collections.abc import Mapping
from typing import Any

import numpy as np

from hpcai.comm import Communicator
from hpcai.common.text import short_repr
from hpcai.common.xp import Array, to_host
from hpcai.errors import UsageError
from hpcai.run.queue import signals

MAX_NAMES = 100
"""The most names that a run logs. Each costs every step's all-reduce 16 bytes."""

NAME = re.compile(r"\w[\w./@-]{0,99}", re.ASCII)
RESERVED = ("step", "step_ms", "not_finite")
"""The run's own fields in metrics.jsonl, with which a logged value would collide."""

CHECKPOINT = signals.CHECKPOINT

STOP, LEFT, TIMED, NEW_NAMES, VALUES = range(signals.COUNT, signals.COUNT + 5)
"""Positions in the summed array, after the votes.

LEFT: this rank's program has left the loop, as by `break`.
TIMED: this rank's clock asks for a checkpoint, whereas CHECKPOINT is the program's request.
NEW_NAMES: this rank has logged a name that has no position yet.
From VALUES on, each name has the sum and the count of its values. The count is needed because
ranks may log a name any number of times in a step, or not at all.
"""


StepOutcome = tuple[list[float], dict[str, float]]
"""What all ranks know after a step: the summed votes and requests, and the logged values' means.

A NamedTuple would add 10% to the cost of a step.
"""


class StepExchange:
    """Collects this rank's requests and values during a step, and then sums them over the ranks."""

    def __init__(self, votes: Array):
        # A live view, since signal handlers and the checkpoint thread set votes at any time.
        self._votes: Any = votes.data
        self._requests: set[int] = set()
        self._positions: dict[str, int] = {}
        self._new: dict[str, list[float]] = {}
        self._allocate()

    def request(self, position: int) -> None:
        """Ask for a CHECKPOINT or a STOP after this step. Safe in signal handlers and threads."""
        # Not written into the array, which `sum` may be reducing or clearing at this moment.
        self._requests.add(position)

    def withdraw(self, position: int) -> None:
        """Take back a request that has not been summed.

        A STOP that is followed by `break` would otherwise end the program's next loop.
        """
        self._requests.discard(position)

    def log(self, values: Mapping[str, Any]) -> None:
        """Add numbers to this step's. Raises: UsageError."""
        view = self._view
        for name, value in values.items():
            # Plain floats skip the conversion, since this runs for each value of each step.
            if type(value) is not float:
                value = _as_float(name, value)
            position = self._positions.get(name)
            if position is None:
                self._log_new(name, value)
            else:
                view[position] += value  # the name's sum
                view[position + 1] += 1.0  # and its count

    def sum(self, comm: Communicator) -> StepOutcome:
        """Return the step's outcome, and begin the next step. Collective.

        Raises: UsageError for too many names.
        """
        view = self._view
        view[: signals.COUNT] = self._votes
        # A signal handler or thread may add a request meanwhile, which would break a `for` loop.
        while self._requests:
            view[self._requests.pop()] = 1.0
        # A single rank has the sums already, and saves the call's overhead in every step.
        if comm.size > 1:
            comm.allreduce(self._buffer)  # in place; `view` shows the same memory
        sums = view.tolist()
        view[:] = self._zeros
        means = {}
        for name, position in self._positions.items():
            # A name that no rank has logged in this step is left out, and not reported as 0.
            if count := sums[position + 1]:
                means[name] = sums[position] / count
        if sums[NEW_NAMES]:
            means |= self._agree_on_names(comm)
        # `Steps` asks `any(sums)` whether a step needs more work, so the logged values must go.
        del sums[NEW_NAMES:]
        return sums, means

    def _allocate(self) -> None:
        """Allocate the summed array, and memoryviews, whose elements are faster to access."""
        self._buffer = np.zeros(VALUES + 2 * len(self._positions))
        self._view: Any = self._buffer.data
        self._zeros: Any = np.zeros_like(self._buffer).data

    def _log_new(self, name: str, value: float) -> None:
        """Keep a value whose name has no position yet, and flag that for the next `sum`."""
        # Only new names are checked, so later steps do not pay for the regular expression.
        if name in RESERVED or not NAME.fullmatch(name):
            allowed = f"up to 100 letters, digits and _./@-, other than {', '.join(RESERVED)}"
            raise UsageError(f"log expected a name of {allowed}, got {short_repr(name)}")
        self._new.setdefault(name, []).append(value)
        self._view[NEW_NAMES] = 1.0

    def _agree_on_names(self, comm: Communicator) -> dict[str, float]:
        """Assign positions to the names that are new on any rank, and return their means.

        All ranks need the same layout of the array, although only some may have logged a name. Only
        a step with a new name pays for these two extra collectives. Collective.
        """
        new_values = self._new
        self._new = {}
        # A dict serves as an ordered set: the progress line shows names in the order of logging.
        names = list(comm.allreduce_object(dict.fromkeys(new_values), operator.or_))
        name_count = len(self._positions) + len(names)
        if name_count > MAX_NAMES:
            raise UsageError(
                f"log expected at most {MAX_NAMES} names in a run, got {name_count}; give a name "
                "to a quantity, not to a step"
            )
        for name in names:
            self._positions[name] = VALUES + 2 * len(self._positions)
        self._allocate()

        # The step's all-reduce had no room for these values, so they are summed separately.
        logged = [new_values.get(name, []) for name in names]
        sums_and_counts = np.array([[sum(values), len(values)] for values in logged], np.float64)
        totals = comm.allreduce(sums_and_counts, out=sums_and_counts).tolist()
        return {name: total / count for name, (total, count) in zip(names, totals, strict=True)}


def _as_float(name: str, value: Any) -> float:
    """Return a number, or the one element of an array of any library."""
    try:
        # For several elements `item` raises ValueError in numpy, and RuntimeError in PyTorch.
        number = to_host(value).item() if hasattr(value, "item") else value
        # float() would also accept a string such as "1.5".
        if not isinstance(number, (str, bytes)):
            return float(number)
    except (TypeError, ValueError, RuntimeError, OverflowError):
        pass
    got = f"an array {tuple(value.shape)}" if getattr(value, "shape", ()) else short_repr(value)
    raise UsageError(f"log expected a number for {name}, got {got}")
