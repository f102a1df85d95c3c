"""Finds the values that a program's variables hold, directly or in items and attributes.

The variables may hold anything, so their own methods are avoided: those may fail, read data, draw
random numbers or be collective. That is also why types are tested by `type(value)`, where
`isinstance` may ask the object.

A *scope* is a module or a function on the stack. A *path* is a scope's name, one of its variables,
and the keys or attributes that lead from there to a value.
"""

from __future__ import annotations

import contextlib
import inspect
import sys
from collections.abc import Iterable, Mapping
from types import FrameType, FunctionType, ModuleType
from typing import Any

from hpcai.common.log import advisory
from hpcai.run.loops.call_site import CallStack, frames_of, variables_of
from hpcai.run.tracked import arrays, kinds

ValuesByPath = dict[tuple[Any, ...], Any]

MAX_MEMBERS = 200
"""A longer container is taken for data, and is not searched."""
MAX_VALUES = 2000
"""Bounds the time of a search. It goes breadth first, so it misses only deeply nested values."""


@advisory(dict)
def of_program(entered: CallStack) -> ValuesByPath:
    """Return what the scopes from here up to `with Run` hold. `entered` is that line's stack."""
    found: ValuesByPath = {}
    for frame in frames_of(sys._getframe(), entered):
        module = str(frame.f_globals.get("__name__"))
        if not module.startswith("hpcai."):
            # A copy, since ranks that are threads share their globals.
            scopes = {scope_of(frame): variables_of(frame), module: dict(frame.f_globals)}
            found |= {(scope, key): x for scope in scopes for key, x in scopes[scope].items()}
    return with_members(found)


def scope_of(frame: FrameType) -> str:
    """Return the name of a frame's scope, which is the same in every start."""
    is_function = frame.f_code.co_flags & inspect.CO_OPTIMIZED
    function = f":{frame.f_code.co_qualname}" if is_function else ""
    return f"{frame.f_globals.get('__name__')}{function}"


def with_members(roots: ValuesByPath, enters_objects: bool = True) -> ValuesByPath:
    """Return these values and all within them; optionally without what has a `state_dict` holds."""
    found = list(roots.items())
    for path, value in found:  # it grows meanwhile
        if len(found) < len(roots) + MAX_VALUES and (enters_objects or not has_state_dict(value)):
            found += [((*path, key), member) for key, member in members_of(value)]
    return dict(found)


@advisory(list)
def members_of(value: Any) -> Iterable[tuple[Any, Any]]:
    """Return a value's items, its attributes, or a function's closure."""
    cls: type = type(value)
    members: Mapping[Any, Any] = {}
    if issubclass(cls, dict):
        members = value if dict.__len__(value) <= MAX_MEMBERS else {}
    elif issubclass(cls, list | tuple):
        items = (list if issubclass(cls, list) else tuple).__getitem__(value, slice(MAX_MEMBERS))
        members = dict(zip(getattr(cls, "_fields", range(MAX_MEMBERS)), items, strict=False))
    elif cls is FunctionType:
        members = dict(enumerate(cell.cell_contents for cell in value.__closure__ or ()))
    # The `Run` itself holds all tracked values.
    elif issubclass(cls, ModuleType | type) or cls.__module__.startswith("hpcai.run."):
        pass
    elif cls.__dictoffset__ and not is_array(value):
        members = object.__getattribute__(value, "__dict__")
    else:
        members = {
            key: object.__getattribute__(value, key) for key in vars(cls).get("__slots__", ())
        }
    return list(dict.items(members))  # type: ignore[arg-type]


def has_state_dict(value: Any) -> bool:
    """Return whether a value is a model, an optimizer or the like."""
    return hasattr(type(value), "state_dict")


def is_array(value: Any) -> bool:
    """Return whether a value is an array of any library."""
    cls: type = type(value)
    return arrays.library_of(cls) is not None


def memory_of(value: Any) -> set[int]:
    """Return the addresses that an object shares with its views and wrappers, such as DDP."""
    if kinds.is_module(value):
        return {id(value)}.union(*map(memory_of, value.parameters()))
    if kinds.is_optimizer(value):
        return {id(value.param_groups)}
    # A sparse tensor has no such address, and all empty or meta tensors have the address 0.
    with contextlib.suppress(RuntimeError, ValueError):
        if arrays.is_subclass(type(value), "torch", "Tensor"):
            return {value.untyped_storage().data_ptr() or id(value)}
    base = getattr(value, "base", None) if is_array(value) else None
    return {id(value if base is None else base)}


def text_of(path: tuple[Any, ...]) -> str:
    """Return a path for a message, as "self.w" or "layers.0"."""
    return ".".join(map(str, path[1:]))
