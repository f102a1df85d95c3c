"""A package's *front*: the names that its stub `__init__.pyi` imports, loaded at their first use.

So a program pays only for what it uses, and threads may import a package's modules in any order.
This is the convention of Scientific Python's SPEC 1. Its library lazy_loader can neither offer a
subpackage's module nor rename, and would be one more package for every rank to find.
"""

from __future__ import annotations

import ast
import importlib
import sys
from collections.abc import Callable
from functools import partial
from typing import Any

from hpcai import released


def attach(
    package: str, path: str
) -> tuple[Callable[[str], Any], Callable[[], list[str]], list[str]]:
    """Return `__getattr__`, `__dir__` and `__all__` of the package whose `__init__.py` is here.

    If the stub has an `__all__`, its other names are for hpcai's own packages.
    """
    homes = {}
    public: list[str] = []
    with open(f"{path}i", encoding="utf-8") as stub:
        for statement in ast.parse(stub.read()).body:
            match statement:
                case ast.ImportFrom(str(module), [ast.alias(name, str(offered))]):
                    homes[offered] = module, name
                case ast.Assign([ast.Name("__all__")], names):
                    public = ast.literal_eval(names)
                case ast.Assign([ast.Name(offered)], ast.Name(imported)):
                    homes[offered] = homes.pop(imported)

    def load(offered: str) -> Any:
        if offered not in homes:
            return released.old_attribute(package, offered)
        module, name = homes[offered]
        old_path = f"{package}.{offered}"
        home = importlib.import_module(module)
        if not hasattr(home, "__path__"):
            value = getattr(home, name)
            if old_path in released.FUNCTIONS:
                released.share_module_names(old_path, value)
            return vars(sys.modules[package]).setdefault(offered, value)
        submodule = importlib.import_module(f"{module}.{name}")
        if module != package and released.renamed(old_path):
            vars(submodule)["__getattr__"] = partial(_old_name, old_path, submodule.__name__)
        return submodule

    public = public or [*homes]
    return load, lambda: sorted(public), public


def _old_name(old_path: str, path: str, name: str) -> Any:
    """Return a renamed object of a module that a release had where the front offers it."""
    return released.old_attribute(old_path if name in released.renamed(old_path) else path, name)
