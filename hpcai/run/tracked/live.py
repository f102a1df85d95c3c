"""Objects that checkpoints hold without a name, as far as the steps have changed them.

These are hpcai's *holders* of residuals (reduce/engine/live.py), and PyTorch's schedulers and
gradient scalers in the program's variables. Saving them is right also for a program that
computes their state itself, which a refusal would not be.

A *label* finds an object again after a restart. For a scheduler it is the variable's path. For a
holder it counts back from the newest, so that earlier runs of the program do not shift it. A
holder is *late* if a step made it. It has no label, and takes its state by the gradients' shapes.
"""

from __future__ import annotations

import operator
import weakref
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from hpcai.reduce import GradientEngine, holders, saved
from hpcai.run.tracked import arrays, kinds, reducers, variables
from hpcai.run.tracked.group import StateRanks
from hpcai.run.tracked.tree import StateNode

LATE = "late "
RATES = "(rates)"
"""A scheduler's member with its optimizer's learning rates, which its constructor resets."""

_CLASSES = [("torch.optim.lr_scheduler", "LRScheduler"), ("torch.amp", "GradScaler")]

_SUBGROUP_WARNING = (
    "The residuals of a reducer that spans only some ranks cannot move to another number of ranks, "
    "so they start at zero. To keep them, resume with as many ranks as before."
)


class LiveState:
    """The unnamed objects of one run. It has none before `begin_loop`."""

    def __init__(self, warn: Callable[[str], None]):
        self._warn = warn
        self._has_begun = False
        self._schedulers: dict[str, Any] = {}  # and scalers, by label
        self._tracked: set[int] = set()
        self._count = 0  # of the holders that a resume has made when it reaches this loop
        # A holder that this run does not use belongs to another.
        self._calls = weakref.WeakKeyDictionary({x: x.calls for x in holders.numbers})
        self._first: weakref.WeakKeyDictionary[Any, Any] = weakref.WeakKeyDictionary()

    def begin_loop(self, found: variables.ValuesByPath, kept: Iterable[Any]) -> None:
        """Note the objects, except those that are `kept` under a tracked name."""
        self._tracked = {id(dict(variables.members_of(x)).get("holder", x)) for x in kept}
        self._has_begun = True
        self._count = holders.count
        self._schedulers = {}
        for path, value in found.items():
            is_wanted = any(arrays.is_subclass(type(value), *cls) for cls in _CLASSES)
            if is_wanted and id(value) not in self._tracked:
                self._schedulers[f"{path} {type(value).__name__}"] = value
                self._first.setdefault(value, {k: repr(x) for k, x in _state_of(value).items()})

    def end_epoch(self, count: int) -> None:
        """Leave out the holders that an epoch has made, unless a later one uses them.

        `count` was `holders.count` at its start. A resume skips that epoch, and so makes none.
        """
        for holder, number in list(holders.numbers.items()):
            if number > count:
                holders.numbers[holder] = 0
                self._calls[holder] = holder.calls
        holders.count = self._count = count

    def state(self, ranks: StateRanks) -> dict[str, Any]:
        """Return this rank's state of the objects that have changed, by label. Collective."""
        objects = self._objects()
        # A scheduler counts no calls, and is always compared.
        used = {
            label: x
            for label, x in objects.items()
            if getattr(x, "calls", 1) != self._calls.get(x, 0)
        }
        # A `state_dict` may be collective, and some ranks may have an object that is garbage.
        everywhere = ranks.comm.allreduce_object(set(used), operator.and_)
        state = {}
        for label, x in used.items():
            if isinstance(x, GradientEngine):
                state[label] = reducers.stored(saved.write(x.state(), x.ranks or ranks.size))
            elif label in everywhere:
                first = self._first.get(x, {})
                state[label] = {k: v for k, v in _state_of(x).items() if repr(v) != first.get(k)}
        for number, unclaimed in enumerate(holders.unclaimed):
            state[f"{LATE}unclaimed {number}"] = reducers.stored(saved.write(unclaimed, ranks.size))
        return state

    def restore(
        self,
        ranks: StateRanks,
        saved_ranks: int,
        reference: StateNode,
        records: Sequence[StateNode],
    ) -> None:
        """Continue from the trees of `state`, as SavedState.records gives them."""
        objects = self._objects()
        for label, tree in reference.members.items() if self._has_begun else ():
            x = objects.get(label)
            if "own" not in tree.members:
                if x is not None:
                    _load(x, kinds.restore(None, tree))
                continue
            loaded = reducers.opened(tree)
            if saved_ranks != ranks.size:
                if loaded.meta["ranks"] != saved_ranks:
                    self._warn(_SUBGROUP_WARNING)
                    continue
                loaded = reducers.dealt(ranks, loaded, [own.members[label] for own in records])
            if str(label).startswith(LATE):
                holders.unclaimed.append(saved.opened(loaded))
            elif isinstance(x, GradientEngine):
                x.restore(saved.opened(loaded))
                self._calls[x] = -1  # later checkpoints need it, even if this start leaves it idle

    def _objects(self) -> dict[Any, Any]:
        """Return the objects by label."""
        objects = dict(self._schedulers)
        numbered = holders.numbers.items() if self._has_begun else ()
        for index, (holder, number) in enumerate(numbered):
            if id(holder) not in self._tracked:
                objects[f"holder {self._count - number}" if number else f"{LATE}{index}"] = holder
        return objects


def _state_of(value: Any) -> dict[str, Any]:
    groups = value.optimizer.param_groups if hasattr(value, "optimizer") else ()
    return value.state_dict() | {RATES: [group["lr"] for group in groups]}


def _load(value: Any, changes: dict[str, Any]) -> None:
    """Load the saved members. The others keep the program's values, which the user may edit."""
    for number, rate in enumerate(changes.pop(RATES, ())):
        value.optimizer.param_groups[number]["lr"] = rate
    value.load_state_dict(value.state_dict() | changes)
