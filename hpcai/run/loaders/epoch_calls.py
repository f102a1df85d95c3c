"""Observes the calls of `set_epoch`, by which a run knows whether it has to make them itself.

The method is wrapped in its class while a run is open. An object of the program gets no attribute,
so its copies, pickles and `state_dict` stay as they are, and each call arrives unchanged.

Reading `epoch` would not do: no value shows `set_epoch(0)` after 0, and some objects have no such
attribute. A class may have several listeners, since ranks may be threads, each with its own run.

`__setattr__` is wrapped too, for the assignment `epoch = 0` after 0. The program may make it
itself, or through a bound `set_epoch` that it took before the class was watched, as a hook does.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import threading
from collections.abc import Callable, Collection
from typing import Any

from hpcai.run.loaders.loader_parts import EPOCH_ATTRIBUTES, attributes_of, count_of

Listener = Callable[[Any, Any], None]
"""Is called after a `set_epoch`, with the object and the epoch, or with one of these two."""

ASSIGNED_FIRST = object()
"""The object has got an attribute for its epoch, as in `__init__`."""

ASSIGNED_AGAIN = object()
"""The epoch was 0, and was assigned 0. Any other assignment shows in its value."""

_listeners: dict[type, list[Listener]] = {}
_own_methods: dict[type, dict[str, Any]] = {}
"""By name, what each watched class had defined itself; None if it inherits the method."""

_lock = threading.Lock()  # ranks may be threads


def is_watched(cls: type, listener: Listener) -> bool:
    """Return whether a listener hears of the calls of a class.

    Only then does hearing no call mean that the program has made none.
    """
    return listener in _listeners.get(cls, ())


def watch(cls: Any, listener: Listener) -> None:
    """Tell a listener of the calls of a class, if its `set_epoch` is a method of one argument."""
    # Unlike `getattr`, this tells a static method from a plain one. A wrapper around a static
    # method would pass it the object as an extra argument.
    method = inspect.getattr_static(cls, "set_epoch", None)
    with _lock, contextlib.suppress(TypeError):
        # A class is wrapped once for all listeners, or each would hear every call twice.
        if cls not in _listeners and inspect.isfunction(method):
            # Raises TypeError for another signature, which the run could not call itself.
            inspect.signature(method).bind(None, 0)
            observers = {"set_epoch": _observed(cls, method)}
            # An object with a `state_dict` also assigns its epoch when a resume loads it.
            if not hasattr(cls, "state_dict"):
                observers["__setattr__"] = _observed_assignment(cls)
            _own_methods[cls] = {name: vars(cls).get(name) for name in observers}
            for name, observer in observers.items():
                setattr(cls, name, observer)
            _listeners[cls] = []
        if cls in _listeners and not is_watched(cls, listener):
            _listeners[cls].append(listener)


def watch_named(names: Collection[str], listener: Listener, base: type) -> None:
    """Watch the subclasses of these names. A checkpoint has only the names.

    After a resume the program calls `set_epoch` before the run has seen the object.
    """
    # `base.__subclasses__()` would fail for `type` itself, which is among `object`'s subclasses.
    subclasses: list[type] = type.__subclasses__(base)
    for cls in subclasses:
        if cls.__name__ in names:
            watch(cls, listener)
        watch_named(names, listener, cls)


def unwatch(listener: Listener) -> None:
    """Remove a listener, and give each class that has no other its methods back."""
    with _lock:
        for cls in [cls for cls in _listeners if is_watched(cls, listener)]:
            _listeners[cls].remove(listener)
            if not _listeners[cls]:
                del _listeners[cls]
                for name, method in _own_methods.pop(cls).items():
                    # A class that only inherited a method must inherit it again, not keep a copy.
                    delattr(cls, name)
                    if method:
                        setattr(cls, name, method)


def _observed(cls: type, method: Callable[..., Any]) -> Callable[..., Any]:
    """Return a `set_epoch` that passes its arguments on unchanged, and then tells the listeners."""

    @functools.wraps(method)
    def set_epoch(target: Any, /, *args: Any, **kwargs: Any) -> Any:
        result = method(target, *args, **kwargs)
        # The epoch may come by keyword, under any name.
        _tell_listeners(cls, target, next(iter([*args, *kwargs.values()]), None))
        return result

    return set_epoch


def _observed_assignment(cls: Any) -> Callable[[Any, str, Any], None]:
    """Return a `__setattr__` that assigns as before, and tells the listeners of an epoch."""
    own = vars(cls).get("__setattr__")

    def assign(target: Any, name: str, value: Any) -> None:
        before = attributes_of(target).get(name, ASSIGNED_FIRST)
        if own:
            own(target, name, value)
        else:
            # Not the base's method itself, since a subclass may have a mixin that comes before it.
            super(cls, target).__setattr__(name, value)
        if name not in EPOCH_ATTRIBUTES:
            return
        if before is ASSIGNED_FIRST:
            _tell_listeners(cls, target, ASSIGNED_FIRST)
        elif count_of(before) == count_of(value) == 0:
            _tell_listeners(cls, target, ASSIGNED_AGAIN)

    return assign


def _tell_listeners(cls: type, target: Any, epoch: Any) -> None:
    """Call a class's listeners.

    It is apart from the observers, since cloudpickle copies a script's classes with the globals
    that their methods name. The listeners cannot be pickled, but this function goes by its name.
    """
    # A copy, since another thread's run may end meanwhile.
    for listener in [*_listeners.get(cls, ())]:
        listener(target, epoch)
