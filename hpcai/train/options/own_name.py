"""Names of a user's own models, data, optimizers and codecs.

A name is package.module:function or file.py:function. The fields of Options are strings, so an
object is attached to its name (`UserObject`).
"""

from __future__ import annotations

import inspect
import re
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

from hpcai import reduce
from hpcai.data import sources
from hpcai.errors import UsageError

NAME = re.compile(r"(?P<module>[A-Za-z_][\w.]*|[^:]*\.py):(?P<function>[A-Za-z_]\w*)")


class UserObject(str):
    """The name of a user's own object, which holds the object as `value`.

    Pickle and JSON keep only the name.
    """

    __slots__ = ("value",)
    value: Any

    def __new__(cls, name: str, value: Any) -> UserObject:
        """`name` is as on a command line, or a text for display if the object has no such name."""
        instance = super().__new__(cls, name)
        instance.value = value
        return instance

    def __reduce__(self) -> tuple[Any, ...]:
        return str, (str(self),)


def value_of(name: str | None) -> Any:
    """Return the object that this process was given with a name; None if it has only the name."""
    return getattr(name, "value", None)


def is_own(name: str) -> bool:
    """Return whether the value is the user's own object, not a name that hpcai knows."""
    return isinstance(name, UserObject) or is_name(name)


def is_name(name: str) -> bool:
    """Return whether the value has the form package.module:function or file.py:function.

    >>> is_name("mine:model"), is_name("work/mine.py:model"), is_name("csv:table"), is_name("mlp")
    (True, True, False, False)
    """
    match = NAME.fullmatch(name)
    return match is not None and sources.find(name) is None


def is_own_codec(name: str) -> bool:
    """Return whether a value of --compress names the user's own codec.

    >>> is_own_codec("my_codec.py:make"), is_own_codec("topk:0.01"), is_own_codec("topk:some")
    (True, False, False)
    """
    return NAME.fullmatch(name) is not None and not reduce.codec_table.is_builtin(name)


def short_name(name: str) -> str:
    """Return the last part of a name, for the name of a folder.

    >>> short_name("package.mine:model"), short_name("csv:data/table.csv.gz"), short_name("mlp")
    ('model', 'table', 'mlp')
    """
    return Path(name.split(":")[-1]).name.split(".")[0]


def as_option(value: Any, kind: str) -> str:
    """Return a Python value as the value of an option.

    A string stays as it is. A function gets its importable name if it has one, and any other object
    a name for display.
    """
    if isinstance(value, str):
        return value
    name = _name_of(value) if inspect.isfunction(value) else ""
    return UserObject(name or f"own-{kind}", value)


def _name_of(function: Callable[..., Any]) -> str:
    """Return the name by which another process can import the function; "" if there is none."""
    if not function.__qualname__.isidentifier():  # within a function, a class, or a lambda
        return ""
    if function.__module__ != "__main__":
        return f"{function.__module__}:{function.__qualname__}"
    main = sys.modules["__main__"]
    spec = getattr(main, "__spec__", None)
    if spec:
        return f"{spec.name}:{function.__qualname__}"
    file = getattr(main, "__file__", None) or ""
    return f"{Path(file).absolute()}:{function.__qualname__}" if file.endswith(".py") else ""


def require_names(values_by_flag: dict[str, str]) -> None:
    """Raise UsageError for objects that ranks started later could not find."""
    for flag, name in values_by_flag.items():
        if isinstance(name, UserObject) and not is_name(name):
            raise UsageError(
                f"--elastic grow starts ranks that must build the {flag.strip('-')} too; give a "
                f"function at the top level of a module, or its name: {flag} "
                "package.module:function"
            )
