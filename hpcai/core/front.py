"""A package's *front*: the names that its `__init__.py` imports for type checkers.

Each name's module is loaded at its first use, so that a start loads only what it needs.
"""

from __future__ import annotations

import importlib
import re
from collections.abc import Callable
from functools import partial
from typing import Any

from hpcai import released


def loader(package: str, path: str) -> Callable[[str], Any]:
    """Return the `__getattr__` of the package whose `__init__.py` is at this path."""
    with open(path, encoding="utf-8") as file:
        imports = re.findall(r"from (\S+) import (\w+) as (\w+)", file.read())
    homes = {offered: (module, name) for module, name, offered in imports}

    def load(offered: str) -> Any:
        if offered not in homes:
            return released.old_attribute(package, offered)
        module, name = homes[offered]
        home = importlib.import_module(module)
        if not hasattr(home, "__path__"):
            return getattr(home, name)
        submodule = importlib.import_module(f"{module}.{name}")
        if released.renamed(old_path := f"{package}.{offered}"):
            vars(submodule)["__getattr__"] = partial(_old_name, old_path, submodule.__name__)
        return submodule

    return load


def _old_name(old_path: str, path: str, name: str) -> Any:
    """Return a renamed object of a module that a release had where the front offers it."""
    return released.old_attribute(old_path if name in released.renamed(old_path) else path, name)
