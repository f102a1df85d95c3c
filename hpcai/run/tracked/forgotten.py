"""Looks at the program's variables for state that a resume would lose.

Two things are facts, and so errors: a tracked variable that was rebound, and an untracked optimizer
whose state for tracked parameters changes. The rest are guesses, and lead only to messages.

An object is *kept* if checkpoints hold it, under a tracked name or within one. `caller` is the
frame of the loop's function. variables.py defines *paths*.
"""

from __future__ import annotations

import collections
import dis
import linecache
import math
import re
import weakref
from collections.abc import Callable, Iterable, Sequence
from types import FrameType
from typing import Any

from hpcai.comm import votes
from hpcai.common.log import advisory
from hpcai.errors import UsageError
from hpcai.run.loops.call_site import CallStack
from hpcai.run.tracked import arrays, kinds, variables
from hpcai.run.tracked.implicit import digest_of
from hpcai.run.tracked.rebinding import TrackedVariables
from hpcai.run.tracked.state import TrackedState
from hpcai.run.tracked.tree import array_leaves
from hpcai.run.tracked.variables import ValuesByPath

COMPARED_ELEMENTS = 64
"""Only the start of an array is compared. More would catch more changes, but cost larger copies."""

_OPTIMIZER_ERROR = (
    "{0}: expected a tracked optimizer, since it keeps state for tracked parameters, got one that "
    "no checkpoint holds. Before the loop, call run.track(optimizer={0})"
)
_LOST_STATE_WARNING = (
    "No checkpoint holds {}, so a resume resets this variable and may train differently. To save "
    "it, pass it to run.track(). Keep numbers in a tracked dict, and loop over a loader with "
    "run.batches()."
)
_STATE_NAME = re.compile(r"(^|[._])(ema|shadow|opt_state|optimizer_state)(_|$)")
"""Usual names of averages and optimizers that are plain containers of arrays."""

_LOADERS = [("torch.utils.data", "DataLoader"), ("hpcai.data.loading.loader", "Loader")]


class ForgottenState:
    """Compares the program's variables with those at the start of a loop. Only for runs that save.

    Attributes:
        entered: the stack of `with Run`.
    """

    def __init__(self, tracked: TrackedState, warn: Callable[[str], None]):
        self.entered: CallStack = {}
        self.tracked_variables = TrackedVariables(tracked.values)
        self._tracked = tracked
        self._warn = warn
        self._kept: set[int] = set()
        self._guesses: dict[tuple[Any, ...], str] = {}  # a digest of what looks like state
        self._optimizers: weakref.WeakKeyDictionary[Any, str] = weakref.WeakKeyDictionary()

    def begin_loop(self, kept: Sequence[Any], has_data: bool, is_in_epoch: bool, step: int) -> None:
        """Note the variables. `has_data`: checkpoints hold a position in the data."""
        values = self._tracked.values
        found = variables.of_program(self.entered)
        # A phase may have an optimizer of its own, which needs no tracking if it has no state.
        if not is_in_epoch:
            self.tracked_variables.forget(
                [name for name in values if kinds.is_optimizer(values[name])]
            )
        self.tracked_variables.note(found)
        self._tracked.implicit.live.begin_loop(found, [*kept, *values.values()])
        self._kept = set().union(*map(variables.memory_of, kept))
        self._optimizers.clear()
        self._changed_optimizers(found)
        self._guesses = {}
        for path, value in found.items() if self._tracked.ranks.rank == 0 else ():
            # Only variables and the attributes of `self`, since libraries have state of their own.
            if path[1:-1] not in ((), ("self",)) or path[-1] in (*values, "_"):
                continue
            # After the first loop, loaders and zeros may be left over from earlier ones.
            if not (step or has_data) and has_loader([value]):
                self._warn(_LOST_STATE_WARNING.format(variables.text_of(path)))
                has_data = True  # one warning about the data is enough
            # Counters and sums begin at 0, and a best loss at infinity.
            is_counter = not step and type(value) in (int, float) and abs(value) in (0, math.inf)
            if is_counter or kinds.is_module(value) or _STATE_NAME.search(str(path[-1])):
                self._guesses[path] = self._digest(value)

    def check(self) -> None:
        """Raise UsageError if a checkpoint would lack state; warn if it might. Collective."""
        found = variables.of_program(self.entered)
        comm = self._tracked.ranks.comm
        problem = self.tracked_variables.problem(found)
        changed = self._changed_optimizers(found)
        # An object of the program may have the optimizer's state in its own `state_dict`.
        if votes.any_true(comm, bool(problem or changed)):
            saved = "" if votes.any_true(comm, bool(problem)) else self._tracked.all_digests()
            for path in changed:
                if not problem and not _digests_of_state(found[path]).issubset(saved):
                    problem = _OPTIMIZER_ERROR.format(variables.text_of(path))
                self._kept |= variables.memory_of(found[path])
            if message := votes.first(comm, problem):
                raise UsageError(message)
        for path, digest in self._guesses.items():
            if path in found and self._digest(found[path]) not in ("", digest):
                self._warn(_LOST_STATE_WARNING.format(variables.text_of(path)))

    @advisory(list)
    def _changed_optimizers(self, found: ValuesByPath) -> list[tuple[Any, ...]]:
        """Return the untracked optimizers whose state for kept parameters has changed.

        Only a change between two calls shows that state passes from step to step. An optimizer of
        an earlier phase has state too, and so has one that each step makes anew.
        """
        changed = []
        for path, value in found.items():
            if kinds.is_optimizer(value) and not self._is_kept(value):
                digest = self._digest([value.state[x] for x in value.state if self._is_kept(x)])
                if digest not in ("", self._optimizers.get(value, digest)):
                    changed.append(path)
                self._optimizers[value] = digest
        return changed

    def _is_kept(self, value: Any) -> bool:
        return variables.memory_of(value) <= self._kept

    @advisory(str)
    def _digest(self, value: Any) -> str:
        """Return a number as text, or else the starts of a value's arrays that are not kept."""
        if type(value) in (int, float):
            return str(float(value))
        value = list(value.parameters()) if kinds.is_module(value) else value
        members = variables.with_members({(): value}, enters_objects=False).values()
        return "".join(
            _first_elements(x) for x in members if variables.is_array(x) and not self._is_kept(x)
        )


@advisory(set)
def _digests_of_state(optimizer: Any) -> set[str]:
    """Return a digest of each array in an optimizer's state."""
    tree = kinds.describe(list(optimizer.state.values()), "")
    return set(map(digest_of, array_leaves(tree, "").values()))


@advisory(str)
def _first_elements(x: Any) -> str:
    """Return the start of an array as hexadecimal digits. Not collective."""
    # Reshaping a DTensor may gather it, and the other ranks would not join.
    x = x._local_tensor if arrays.is_dtensor(x) else x
    kinds.describe(x, "")  # raises for an array that spans processes, whose reshape is collective
    return arrays.host(x.reshape(-1)[:COMPARED_ELEMENTS]).tobytes().hex()


def stored_members(value: Any) -> Iterable[Any] | None:
    """Return what a dict, list or tuple holds, without calling a subclass's methods; else None."""
    cls = type(value)
    if issubclass(cls, collections.UserDict):
        return stored_members(value.data)
    if issubclass(cls, dict):
        return dict.values(value)
    return next((base.__iter__(value) for base in (list, tuple) if issubclass(cls, base)), None)


def has_loader(kept: Iterable[Any]) -> bool:
    """Return whether one of these objects is a loader.

    A tracked loader saves the position in the data: see `has_data` of ForgottenState.
    """
    return any(arrays.is_subclass(type(value), *cls) for value in kept for cls in _LOADERS)


@advisory(bool)
def zips(caller: FrameType) -> bool:
    """Return whether a loop looks as if it took its batches from an iterator.

    A program that skips finished batches by zip or islice may get another shuffle after a resume.
    """
    code = caller.f_code
    # `zip` has many other uses, so it counts only on the loop's own line.
    return "islice" in code.co_names or "zip(" in linecache.getline(
        code.co_filename, caller.f_lineno
    )


@advisory(bool)
def counts_epochs(caller: FrameType) -> bool:
    """Return whether a call of `Run.epochs` looks as if it stood within enumerate or zip.

    Both start at their first item again after a resume, while `Run.epochs` skips finished epochs.
    """
    line = linecache.getline(caller.f_code.co_filename, caller.f_lineno)
    return bool(re.search(r"\b(enumerate|zip)\(.*\.epochs\(", line))


@advisory(bool)
def discards_result(caller: FrameType) -> bool:
    """Return whether the call that this frame is making is a statement of its own.

    A program that drops the result of `track` never sees values that cannot be restored in place.
    """
    later = (one for one in dis.get_instructions(caller.f_code) if one.offset > caller.f_lasti)
    return next(later).opname == "POP_TOP"
