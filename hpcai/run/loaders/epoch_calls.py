"""Observes the calls of `set_epoch`, by which a run knows whether it has to make them itself.

The method is wrapped in its class while a run is open. An object of the program gets no attribute,
so its copies, pickles and `state_dict` stay as they are, and each call arrives unchanged.

Reading `epoch` would not do: no value shows `set_epoch(0)` after 0, and some objects have no such
attribute. A class may have several listeners, since ranks may be threads, each with its own run.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import threading
from collections.abc import Callable, Collection
from typing import Any

Listener = Callable[[Any, Any], None]
"""Is called after a `set_epoch`, with the object and the epoch."""

_listeners: dict[type, list[Listener]] = {}
_own_methods: dict[type, Any] = {}
"""What each watched class had defined itself; None if it inherits the method."""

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
            _own_methods[cls] = vars(cls).get("set_epoch")
            cls.set_epoch = _observed(cls, method)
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
    """Remove a listener, and give each class that has no other its method back."""
    with _lock:
        for cls in [cls for cls in _listeners if is_watched(cls, listener)]:
            _listeners[cls].remove(listener)
            if not _listeners[cls]:
                del _listeners[cls]
                # A class that only inherited the method must inherit it again, and not keep a copy.
                delattr(cls, "set_epoch")
                if method := _own_methods.pop(cls):
                    cls.set_epoch = method  # type: ignore[attr-defined]


def _observed(cls: type, method: Callable[..., Any]) -> Callable[..., Any]:
    """Return a `set_epoch` that passes its arguments on unchanged, and then tells the listeners."""

    @functools.wraps(method)
    def set_epoch(target: Any, /, *args: Any, **kwargs: Any) -> Any:
        result = method(target, *args, **kwargs)
        # A copy, since another thread's run may end meanwhile.
        for listener in [*_listeners.get(cls, ())]:
            # The epoch may come by keyword, under any name.
            listener(target, next(iter([*args, *kwargs.values()]), None))
        return result

    return set_epoch
