"""The arrays of `GradientReducer.start`: which are under way, and whose gradients they are."""

from __future__ import annotations

import bisect
import os
import sys
from typing import Any, NamedTuple

from hpcai.comm.base import votes
from hpcai.comm.communicator import Communicator
from hpcai.common.xp import Array
from hpcai.errors import UsageError
from hpcai.reduce.engine.overlaps import byte_range, shares_memory

COMPARED_VALUES = 16

ONE_ORDER_ADVICE = (
    "start the parameters in one order on all ranks and in every step, or average after the "
    "backward pass with reducer.mean({name: p.grad, ...}), with zeros for a missing gradient. "
    "That differs from a serial run, whose optimizer skips a parameter without a gradient: with "
    "zeros, momentum and weight decay still move it"
)


class StartedMemory:
    """The arrays of the parts that have not been waited for."""

    def __init__(self) -> None:
        self._starts: list[int] = []  # sorted
        self._arrays: list[tuple[int, str, Array]] = []  # with their end and their name
        self._longest = 0

    def add(self, arrays: dict[str, Array]) -> None:
        """Add a part's arrays. Raises: UsageError if one shares memory with an earlier part."""
        ranges = list(map(byte_range, arrays.values()))
        for (name, x), (start, stop) in zip(arrays.items(), ranges, strict=True):
            first = bisect.bisect(self._starts, start - self._longest)
            for end, earlier, y in self._arrays[first : bisect.bisect_left(self._starts, stop)]:
                if end > start and shares_memory(x, y):
                    raise UsageError(
                        f"{name}: expected an array that is not under way, got the memory of "
                        f"{earlier}; start a gradient once, when it is complete: in the last "
                        "backward pass, and with checkpoint(..., use_reentrant=False)"
                    )
        for (name, x), (start, stop) in zip(arrays.items(), ranges, strict=True):
            index = bisect.bisect(self._starts, start)
            self._starts.insert(index, start)
            self._arrays.insert(index, (stop, name, x))
            self._longest = max(self._longest, stop - start)


def hooked_parameter(arrays: list[Array]) -> Any:
    """Return PyTorch's parameter whose hook is running, if these arrays are its gradient alone."""
    if "torch" not in sys.modules or len(arrays) != 1:
        return None
    parameter = getattr(sys.modules["torch"]._C._current_autograd_node(), "variable", None)
    return parameter if parameter is not None and parameter.numel() == arrays[0].size else None


class _ParameterMarks(NamedTuple):
    """What tells a parameter from others.

    Attributes:
        number, hooks: the number of its hook, and of all hooks that the process has registered.
        values: a few of its values.
    """

    number: int | None
    hooks: int
    values: str
    process: int


def require_same_parameter(comm: Communicator, name: str, parameter: Any) -> None:
    """Raise UsageError if the ranks have started the gradients of different parameters. Collective.

    `parameter` is None on a rank that does not know.
    """
    own = None
    if parameter is not None:
        values = parameter.detach().reshape(-1)
        own = _ParameterMarks(
            min(parameter._post_accumulate_grad_hooks or [None]),
            sys.modules["torch"].utils.hooks.RemovableHandle.next_id,
            str(values[:: len(values) // COMPARED_VALUES + 1].tolist()),
            os.getpid(),
        )
    first = votes.first(comm, own)
    problem = ""
    if own and first and (own.number is None or own.number != first.number):
        # The numbers prove nothing if a rank has more hooks, or if the ranks are threads.
        are_numbered_alike = own.hooks == first.hooks and own.process != first.process
        if own.values != first.values or (are_numbered_alike and own.number is not None):
            problem = (
                "start expected the gradient of the same parameter on all ranks, got different "
                f"ones; {ONE_ORDER_ADVICE}"
            )
        elif own.hooks != first.hooks and own.process != first.process:
            problem = (
                "start cannot tell parameters with equal values apart, since the ranks have "
                "different hooks; write start({name: p.grad})"
            )
    if first_problem := votes.first(comm, problem):
        raise UsageError(f"{name}: {first_problem}")
