"""An import finder that keeps the module paths and names of released versions working.

The table is released.txt.

An old path or name gives today's object and a DeprecationWarning. A method or an argument that was
renamed has its alias in its own class or function instead.
"""

from __future__ import annotations

import importlib
import os
import sys
import warnings
from collections.abc import Sequence
from functools import partial
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import CodeType, ModuleType
from typing import Any

REMOVED = "-"
"""Stands in the table for an internal name that has no successor."""


def _read_table() -> tuple[dict[str, str], dict[str, str]]:
    moved = {}
    renamed = {}
    with open(os.path.join(os.path.dirname(__file__), "released.txt"), encoding="utf-8") as file:
        text = file.read()
    for block in text.replace("\n    ", ";").splitlines():
        if not block.startswith("#"):
            head, _, names = block.partition(";")
            old, _, new = head.partition(" -> ")
            if new:
                moved[f"hpcai.{old}"] = f"hpcai.{new}"
            if names:
                renamed[f"hpcai.{old}"] = names
    return moved, renamed


MOVED, _RENAMED = _read_table()
"""MOVED maps the old path of a module to today's.

Names are parsed only when a program asks for one.
"""

_PARENTS = {path.rpartition(".")[0] for path in MOVED}


def renamed(module: str) -> dict[str, str]:
    """Return the names of a released module that have changed, each with its entry in the table."""
    return dict(line.split(" -> ") for line in _RENAMED.get(module, "").split(";") if line)


def locate(module: str, name: str) -> tuple[str, str]:
    """Return today's module and name of an object that had this name in a released module."""
    home, _, new = renamed(module).get(name, name).rpartition(":")
    return f"hpcai.{home}" if home else MOVED.get(module, module), new


def old_attribute(module: str, name: str) -> Any:
    """Return the object or submodule that a released module had under this name.

    Raises: AttributeError if it had none, or if the name was internal and has no successor.
    """
    if f"{module}.{name}" in MOVED:
        return importlib.import_module(f"{module}.{name}")
    home, new = locate(module, name)
    if new == REMOVED:
        raise AttributeError(
            f"{module}.{name} was internal and has been removed; the reference lists the public "
            "names"
        )
    if name in renamed(module):
        _warn(f"{module}.{name} is now {home}.{new}")
    elif home == module or not hasattr(importlib.import_module(home), new):
        raise AttributeError(f"module {module!r} has no attribute {name!r}")
    return getattr(importlib.import_module(home), new)


def _warn(message: str) -> None:
    """Warn at the line of the program that used the old name."""
    frame = sys._getframe()
    level = 1
    while frame.f_back and frame.f_globals.get("__name__", "").partition(".")[0] in (
        "hpcai",
        "importlib",
        "_frozen_importlib",
    ):
        # warnings.warn does not count the import system's frames
        level += "_bootstrap" not in frame.f_code.co_filename
        frame = frame.f_back
    warnings.warn(message, DeprecationWarning, stacklevel=level)


class _MovedModule(ModuleType):
    """A module at its old path. It reads and sets attributes in today's module."""

    def __getattr__(self, name: str) -> Any:
        if name == "__all__":  # for `from module import *`
            return [name for name in dir(self) if not name.startswith("_")]
        return old_attribute(self.__name__, name)

    def __setattr__(self, name: str, value: Any) -> None:
        if name.startswith("__") or f"{self.__name__}.{name}" in MOVED:
            super().__setattr__(name, value)
        else:
            home, new = locate(self.__name__, name)
            module = importlib.import_module(home)
            self.__dict__.setdefault("__replaced__", {}).setdefault(
                name, getattr(module, new, None)
            )
            setattr(module, new, value)

    def __delattr__(self, name: str) -> None:
        """Put back the value that __setattr__ replaced.

        mock.patch and pytest undo a patch by this call.
        """
        if name not in self.__dict__.get("__replaced__", ()):
            return super().__delattr__(name)
        home, new = locate(self.__name__, name)
        return setattr(importlib.import_module(home), new, self.__dict__["__replaced__"].pop(name))

    def __dir__(self) -> list[str]:
        names = {*dir(importlib.import_module(MOVED[self.__name__])), *renamed(self.__name__)}
        return sorted(name for name in names if locate(self.__name__, name)[1] != REMOVED)


class _MovedLoader:
    """Loads a module of MOVED."""

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        return _MovedModule(spec.name)

    def exec_module(self, module: ModuleType) -> None:
        _warn(f"{module.__name__} is now {MOVED[module.__name__]}")
        importlib.import_module(MOVED[module.__name__])

    def get_code(self, name: str) -> CodeType:
        """Return the code for `python -m OLD_PATH`."""
        return compile(
            f"import runpy; runpy.run_module({MOVED[name]!r}, run_name='__main__', alter_sys=True)",
            name,
            "exec",
        )


class _RenamedLoader(SourceFileLoader):
    """Loads a module that is still at its path, and lets it answer to its old names too."""

    def exec_module(self, module: ModuleType) -> None:
        module.__dict__["__getattr__"] = partial(old_attribute, module.__name__)
        super().exec_module(module)


class Finder:
    """Finds the modules that the table names. It stands first in sys.meta_path."""

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Return how to import a module that has moved or has old names; None for all other
        modules.
        """
        if name in MOVED:
            return ModuleSpec(name, _MovedLoader(), is_package=name in _PARENTS)  # type: ignore[arg-type]
        if name not in _RENAMED and name not in _PARENTS:
            return None
        spec = PathFinder.find_spec(name, path)
        if spec and spec.origin and type(spec.loader) is SourceFileLoader:
            spec.loader = _RenamedLoader(name, spec.origin)
            return spec
        return None


sys.meta_path.insert(0, Finder())
