"""An import finder that keeps the paths and names of released versions working.

The table is released.txt. An old module path or module attribute gives today's object and a
DeprecationWarning. Old names of class members and of keyword arguments are added when their module
is imported, and do not warn. Nor do the short paths of the tools, such as `hpcai.registry`, which
are their public names.

Programs also reach modules that they never imported, as in `hpcai.nn.sparse.fm`. So every package
imports its modules on demand, whichever of them a release happened to load.
"""

from __future__ import annotations

import importlib
import importlib.util
import os
import sys
import warnings
from collections.abc import Callable, Mapping, Sequence
from functools import partial, reduce, wraps
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import CodeType, ModuleType
from typing import Any

REMOVED = "-"
"""Stands in the table for an internal name that has no successor."""

FUNCTIONS = {
    *(f"hpcai.compress.{name}" for name in ("dynamiq", "random_k", "sign", "top_k")),
    *(f"hpcai.reduce.{name}" for name in ("integer_sum", "policy", "power_sgd", "reproducible")),
    *(f"hpcai.nn.{name}" for name in ("external", "gpt", "llama")),
    *("hpcai.data.files", "hpcai.shrink.smaller", "hpcai.tools.shrink.smaller"),
}
"""Paths of released modules at which their package now offers a function. It has the module's
names as attributes, so that `top_k.top_k(0.01)` works beside `top_k(0.01)`.
"""

_ABSENT = object()

_INNER_FRAMES = ("hpcai", "importlib", "_frozen_importlib")


def _read_table() -> tuple[dict[str, str], dict[str, str]]:
    """Return today's path for each moved module, and each module's unparsed lines of old names."""
    with open(os.path.join(os.path.dirname(__file__), "released.txt"), encoding="utf-8") as file:
        text = file.read()
    moved: dict[str, str] = {}
    renamed: dict[str, str] = {}
    # Join each module's heading and its indented lines into one line, separated by ";".
    for block in text.replace("\n    ", ";").splitlines():
        if block.startswith("#"):
            continue
        heading, _, lines = block.partition(";")
        old, _, new = heading.partition(" -> ")
        module = f"hpcai.{old}"
        if new:
            moved[module] = f"hpcai.{new}"
        if lines:
            renamed[module] = f"{renamed.get(module, '')};{lines}"
    return moved, renamed


MOVED, _RENAMED = _read_table()

_PARENTS = {path.rpartition(".")[0] for path in MOVED}


def _is_short_path(path: str) -> bool:
    """Return whether a path of MOVED is the public name of a tool, or of its command."""
    is_top_level = path.removesuffix(".__main__").count(".") == 1
    return is_top_level and MOVED[path] == path.replace("hpcai.", "hpcai.tools.", 1)


def _entries(module: str) -> list[list[str]]:
    """Return [old, new] for each line of a released module in the table."""
    return [line.split(" -> ") for line in _RENAMED.get(module, "").split(";") if line]


def renamed(module: str) -> dict[str, str]:
    """Return the changed names of a released module, each with its entry in the table."""
    return {old: new for old, new in _entries(module) if old.isidentifier()}


def renamed_members(module: str) -> dict[str, str]:
    """Return today's name for each "Class.member" and "function(argument)" that has changed."""
    return {old: new for old, new in _entries(module) if not old.isidentifier()}


def locate(module: str, name: str) -> tuple[str, str]:
    """Return today's module and name of an object that had this name in a released module."""
    new_module, _, new = renamed(module).get(name, name).rpartition(":")
    if new_module:
        return f"hpcai.{new_module}", new
    return MOVED.get(module, module), new


def old_attribute(module: str, name: str) -> Any:
    """Return the object or submodule that a released module had under this name.

    Raises: AttributeError if it had none, or if the name was internal and has no successor.
    """
    path = f"{module}.{name}"
    if path not in FUNCTIONS and (path in MOVED or _is_submodule(module, name)):
        return importlib.import_module(path)
    new_module, new = locate(module, name)
    if new == REMOVED:
        raise AttributeError(
            f"{module}.{name} was internal and has been removed; the reference lists the public "
            "names"
        )
    if name in renamed(module):
        _warn(f"{module}.{name} is now {new_module}.{new}")
    elif new_module == module or not hasattr(importlib.import_module(new_module), new):
        raise AttributeError(f"module {module!r} has no attribute {name!r}")
    return getattr(importlib.import_module(new_module), new)


def _is_submodule(package: str, name: str) -> bool:
    if name.startswith("_") or not name.isidentifier() or name in renamed(package):
        return False
    is_package = "__path__" in vars(sys.modules.get(package, sys))
    return is_package and importlib.util.find_spec(f"{package}.{name}") is not None


def _warn(message: str) -> None:
    """Warn at the line of the program that used the old name."""
    frame = sys._getframe()
    level = 1
    while frame.f_back and frame.f_globals.get("__name__", "").partition(".")[0] in _INNER_FRAMES:
        if "_bootstrap" not in frame.f_code.co_filename:  # warnings.warn skips these by itself
            level += 1
        frame = frame.f_back
    warnings.warn(message, DeprecationWarning, stacklevel=level)


class OldMember:
    """A descriptor that forwards the old name of a method or attribute to today's name."""

    def __init__(self, name: str):
        self.name = name

    def __get__(self, instance: Any, owner: type) -> Any:
        if instance is None:
            return getattr(owner, self.name, self)
        return getattr(instance, self.name)

    def __set__(self, instance: Any, value: Any) -> None:
        setattr(instance, self.name, value)

    def __delete__(self, instance: Any) -> None:
        delattr(instance, self.name)


def _with_old_keywords(function: Callable[..., Any], new_names: dict[str, str]) -> Any:
    """Return a wrapper of `function` that also takes keyword arguments by their old names."""

    @wraps(function)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        for old, new in new_names.items():
            if old in kwargs:
                if new in kwargs:
                    raise TypeError(f"{function.__name__}() expected {new} or {old}, got both")
                kwargs[new] = kwargs.pop(old)
        return function(*args, **kwargs)

    wrapper.__dict__["old_keywords"] = new_names
    return wrapper


class _FieldsWithOldNames(dict[str, Any]):
    """The result of a tuple's `_asdict`. It lists today's names, and answers to old ones too."""

    new_names: Mapping[Any, str] = {}

    def __getitem__(self, name: str) -> Any:
        return super().__getitem__(self.new_names.get(name, name))

    def __setitem__(self, name: str, value: Any) -> None:
        super().__setitem__(self.new_names.get(name, name), value)

    def __contains__(self, name: object) -> bool:
        return super().__contains__(self.new_names.get(name, name))

    def get(self, name: str, default: Any = None) -> Any:
        return super().get(self.new_names.get(name, name), default)

    def pop(self, name: str, *default: Any) -> Any:
        return super().pop(self.new_names.get(name, name), *default)


def _asdict(record: Any) -> _FieldsWithOldNames:
    fields = _FieldsWithOldNames(zip(record._fields, record, strict=True))
    fields.new_names = record._replace.old_keywords
    return fields


def _add_old_members(module: ModuleType) -> None:
    """Give the module's classes and functions the old names of their members and arguments."""
    keywords: dict[str, dict[str, str]] = {}
    for old, new in renamed_members(module.__name__).items():
        # `old` is "function(argument)" or "Class.member".
        path, _, argument = old.rstrip(")").partition("(")
        if argument:
            keywords.setdefault(path, {})[argument] = new
        else:
            class_name, member = path.split(".")
            setattr(getattr(module, class_name), member, OldMember(new))
    for path, new_names in keywords.items():
        *classes, name = path.split(".")
        owner = reduce(getattr, classes, module)
        function = vars(owner)[name]
        if isinstance(function, staticmethod | classmethod):
            wrapper = type(function)(_with_old_keywords(function.__func__, new_names))
        else:
            wrapper = _with_old_keywords(function, new_names)
        setattr(owner, name, wrapper)
        if name == "_replace":
            owner._asdict = _asdict  # type: ignore[attr-defined]


class _PickledByName(ModuleType):
    """cloudpickle, which Dask and submitit use for functions, knows only plain modules."""

    def __reduce__(self) -> tuple[Any, ...]:
        return importlib.import_module, (self.__name__,)


class _PackageOfFunctions(_PickledByName):
    """A package with some of FUNCTIONS. Python would replace them when it imports their modules."""

    def __setattr__(self, name: str, value: Any) -> None:
        if not isinstance(value, ModuleType) or f"{self.__name__}.{name}" not in FUNCTIONS:
            super().__setattr__(name, value)


class _MovedModule(_PackageOfFunctions):
    """A module at its old path. It reads and sets attributes in today's module."""

    def __getattr__(self, name: str) -> Any:
        if name == "__all__":  # for `from module import *`
            offered = [name for name in dir(self) if not name.startswith("_")]
            is_public = _is_short_path(self.__name__)
            return (
                getattr(sys.modules[MOVED[self.__name__]], name, offered) if is_public else offered
            )
        return old_attribute(self.__name__, name)

    def __setattr__(self, name: str, value: Any) -> None:
        """Set the attribute in today's module, and remember its old value for `__delattr__`.

        Dunder names and moved submodules, which the import system sets, stay in this module.
        """
        if name.startswith("__") or f"{self.__name__}.{name}" in MOVED:
            super().__setattr__(name, value)
        else:
            home, new = locate(self.__name__, name)
            module = importlib.import_module(home)
            replaced = self.__dict__.setdefault("__replaced__", {})
            # a stack, since patches may be nested
            replaced.setdefault(name, []).append(getattr(module, new, _ABSENT))
            setattr(module, new, value)

    def __delattr__(self, name: str) -> None:
        """Put back the value that __setattr__ replaced.

        mock.patch and pytest undo a patch by this call.
        """
        earlier = self.__dict__.get("__replaced__", {}).get(name)
        if not earlier:
            return super().__delattr__(name)
        home, new = locate(self.__name__, name)
        if (value := earlier.pop()) is _ABSENT:
            return delattr(importlib.import_module(home), new)
        return setattr(importlib.import_module(home), new, value)

    def __dir__(self) -> list[str]:
        names = {*dir(importlib.import_module(MOVED[self.__name__])), *renamed(self.__name__)}
        if _is_short_path(self.__name__):  # help() would read each old module, which warns
            old_modules = MOVED.keys() - FUNCTIONS
            names = {name for name in names if f"{self.__name__}.{name}" not in old_modules}
        return sorted(name for name in names if locate(self.__name__, name)[1] != REMOVED)


class _MovedLoader:
    """Loads a module of MOVED."""

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        return _MovedModule(spec.name)

    def exec_module(self, module: ModuleType) -> None:
        if not _is_short_path(module.__name__):
            _warn(f"{module.__name__} is now {MOVED[module.__name__]}")
        module.__doc__ = importlib.import_module(MOVED[module.__name__]).__doc__

    def get_code(self, name: str) -> CodeType:
        """Return the code for `python -m OLD_PATH`."""
        source = (
            f"import runpy; runpy.run_module({MOVED[name]!r}, run_name='__main__', alter_sys=True)"
        )
        return compile(source, name, "exec")


def share_module_names(path: str, function: Any) -> None:
    """Let one of FUNCTIONS read and set the names of the module that was at its path."""
    names = vars(importlib.import_module(MOVED.get(path, path)))
    names |= {old: names[new] for old, new in renamed(path).items()} | vars(function)
    function.__dict__ = names


def _with_old_names(execute: Callable[[ModuleType], None], module: ModuleType) -> None:
    """Execute a module that is still at its path, and let it answer to its old names too."""
    module.__dict__["__getattr__"] = partial(old_attribute, module.__name__)
    if any(path.rpartition(".")[0] == module.__name__ for path in FUNCTIONS):
        module.__class__ = _PackageOfFunctions
    execute(module)
    _add_old_members(module)


class Finder:
    """Finds hpcai's modules, also at their old paths. It stands first in sys.meta_path."""

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Return how to import one of hpcai's modules; None for others."""
        if name in MOVED:
            loader: Any = _MovedLoader()
            return ModuleSpec(name, loader, is_package=name in _PARENTS)
        spec = PathFinder.find_spec(name, path) if name.startswith("hpcai.") else None
        if spec is None or not isinstance(spec.loader, SourceFileLoader):
            return None
        if name in _RENAMED or name in _PARENTS or spec.submodule_search_locations:
            loader = spec.loader
            loader.exec_module = partial(_with_old_names, loader.exec_module)
        return spec


sys.meta_path.insert(0, Finder())
