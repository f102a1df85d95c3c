"""Finds variables that were tracked, and now hold a value that `track` never got.

After `w = w - ...` a checkpoint would hold the old `w`. That a tracked value stays the same proves
nothing, since it may be frozen. The fact is that its variable holds something else.

A value's *own* variable has its tracked name, or is written in the statement that calls `track`.
Any other that holds it is an *alias*. An alias may rightly move on, as `previous = w` does, so it
counts only if the tracked array has stood still meanwhile. variables.py defines *paths*.
"""

from __future__ import annotations

import collections
import dis
import re
import weakref
from collections.abc import Collection, Container, Mapping, Sequence
from types import FrameType
from typing import Any

from hpcai.common.log import advisory
from hpcai.run.loops.call_site import variables_of
from hpcai.run.tracked import variables
from hpcai.run.tracked.implicit import digest_of
from hpcai.run.tracked.variables import ValuesByPath, has_state_dict

_REBOUND_ERROR = (
    "{variable}: expected the value that is tracked as {name}, got another one, which checkpoints "
    "would lack. Change it in place, as `x -= ...` and load_state_dict() do, or pass each new "
    "value to run.track({name}=...) and assign the result. A new model or optimizer can be tracked "
    "only between loops"
)


class _Binding:
    """A variable that held a tracked value.

    Attributes:
        slot: the tracked name, and the keys that lead from there to the value.
        digest: for an alias, that of the value at that time; else empty.
    """

    def __init__(self, slot: tuple[Any, ...], value: Any, digest: str = ""):
        self.slot = slot
        self.digest = digest
        self._address = id(value)
        # Arrays that the loop replaces must not stay alive. While they live, the address is theirs.
        self._arrays = [weakref.ref(x) for x in _members(value) if variables.is_array(x)]
        self._without_arrays = None if self._arrays else value

    def held(self, value: Any) -> bool:
        """Return whether this is the object that the variable held."""
        return id(value) == self._address and all(x() is not None for x in self._arrays)


class TrackedVariables:
    """The variables that hold tracked values. `values` has those by name. Nothing is collective.

    Attributes:
        read_by_name: the names that the program takes by `run[name]`, and so needs no variable for.
    """

    def __init__(self, values: Mapping[str, Any]):
        self.read_by_name: set[str] = set()
        self._values = values
        self._words: dict[str, set[Any]] = {}  # by name, those of its call of `track`
        self._scopes: set[str] = set()  # those that call `track`
        self._bindings: dict[tuple[Any, ...], _Binding] = {}

    @advisory()
    def note_call(self, names: Sequence[str], caller: FrameType, found: ValuesByPath) -> None:
        """Note the variables at a call of `track`, since they may be rebound before a loop.

        Its words are the statement's targets; without any, all that it names.
        """
        code: list[Any] = list(dis.get_instructions(caller.f_code))
        call = [one for one in code if one.offset <= caller.f_lasti][-1]
        lines = range(call.positions.lineno, call.positions.end_lineno + 1)
        statement = [one for one in code if one.positions.lineno in lines]
        if any("STORE" in one.opname for one in statement):
            statement = [one for one in statement if one.offset > call.offset]
        words = set(re.findall(r"\w+", " ".join(one.argrepr for one in statement))) - {"_"}
        # In `track(**{name: value})`, the variable `value` stands for one name after another.
        if call.opname == "CALL_FUNCTION_EX":
            words -= {
                word for word, x in variables_of(caller).items() if x is self._values[names[0]]
            }
        for name in names:
            self._words[name] = {name, *words}
        scope = variables.scope_of(caller)
        self._scopes.add(scope)
        self.note(found)
        # The targets get their values only after this call.
        for target in (one.argval for one in statement if "STORE" in one.opname):
            path = (scope, target)
            self._bindings.pop(path, None)
            if target in names:
                self._bindings[path] = _Binding((target,), self._values[target])

    @advisory()
    def note(self, found: ValuesByPath) -> None:
        """Note which of the program's variables hold tracked values now."""
        # Another function may have been called anew, with other arguments.
        self._bindings = {path: x for path, x in self._bindings.items() if path[0] in self._scopes}
        slots = collections.defaultdict(list)
        for slot, value in self._slots().items():
            slots[id(value)].append(slot)
        for path, value in found.items():
            # What lies within a tracked container is saved, whatever it holds later.
            if id(value) not in slots or (path[:-1] in found and id(found[path[:-1]]) in slots):
                continue
            keys = set(map(str, path[1:]))
            own = [slot for slot in slots[id(value)] if keys <= self._words.get(slot[0], set())]
            # Two names may begin with one object, as all zeros are.
            own = [slot for slot in own if slot == path[-1:]] or own
            if len(own) == 1:
                self._bindings[path] = _Binding(own[0], value)
            elif _shapes(value):
                self._bindings[path] = _Binding(slots[id(value)][0], value, _digest(value))
            elif has_state_dict(value):  # it may serve another name now, as in `for model in ...`
                self._bindings.pop(path, None)

    def forget(self, names: Container[str]) -> None:
        """Stop watching these names' variables, until `note` finds them again."""
        self._bindings = {
            path: binding
            for path, binding in self._bindings.items()
            if binding.slot[0] not in names
        }

    @advisory(str)
    def problem(self, found: ValuesByPath) -> str:
        """Return the error's message if a variable was rebound, else ""."""
        slots = self._slots()
        for path, binding in list(self._bindings.items()):
            value = found.get(path)
            tracked = slots.get(binding.slot)
            if value is not tracked and self._is_rebound(binding, value, slots):
                return _REBOUND_ERROR.format(variable=variables.text_of(path), name=binding.slot[0])
            if binding.held(tracked):
                continue
            # The program has updated the tracked value. Watch on if this variable goes along.
            del self._bindings[path]
            if value is tracked and len(binding.slot) == 1 and not binding.digest:
                self._bindings[path] = _Binding(binding.slot, value)
        return ""

    def _is_rebound(self, binding: _Binding, value: Any, slots: ValuesByPath) -> bool:
        """Return whether a checkpoint would miss this value, which is not the tracked object."""
        tracked = slots.get(binding.slot)
        if value is None or binding.held(value) or _wraps(value, tracked):
            return False
        is_alike = bool(_shapes(value)) and _shapes(value) == _shapes(tracked)
        if binding.digest:
            is_tracked = id(value) in map(id, slots.values())
            is_suspect = is_alike and not is_tracked and _digest(tracked) == binding.digest
        elif binding.held(tracked):
            is_suspect = True
        else:
            # `track` has got new values, but perhaps before the step's update. The program may
            # rightly pass something derived, as `step + 1` or one replica of several.
            is_name = len(binding.slot) == 1
            is_suspect = is_alike and is_name and binding.slot[0] not in self.read_by_name
        # What cannot be tracked is no newer state, as after `loader = iter(loader)`.
        return is_suspect and _digest(value) not in ("", _digest(tracked))

    def _slots(self) -> ValuesByPath:
        roots = {(name,): value for name, value in self._values.items()}
        return variables.with_members(roots, enters_objects=False)


def _members(value: Any) -> Collection[Any]:
    return variables.with_members({(): value}, enters_objects=False).values()


@advisory(list)
def _shapes(value: Any) -> list[Any]:
    """Return the shapes of the arrays in a value, except those in objects such as models."""
    return sorted(tuple(x.shape) for x in _members(value) if variables.is_array(x))


@advisory(str)
def _digest(value: Any) -> str:
    """Return a digest of a value; "" if it cannot be tracked."""
    # A `state_dict` may be collective, so such objects count by identity.
    objects = [id(x) for x in _members(value) if has_state_dict(x)]
    return str(objects) if objects else digest_of(value)


def _wraps(value: Any, tracked: Any) -> bool:
    """Return whether a value works on the tracked one's memory, as a view or DDP does."""
    inner = [x for _, x in variables.members_of(value) if has_state_dict(x)]
    return any(variables.memory_of(x) & variables.memory_of(tracked) for x in (value, *inner))
