"""A package's *front*: the names that its stub `__init__.pyi` imports, loaded at their first use.

So a program pays only for what it uses, and threads may import a package's modules in any order.
This is the convention of Scientific Python's SPEC 1. Its library lazy_loader can neither offer a
subpackage's module nor rename, and would be one more package for every rank to find.
"""

from __future__ import annotations

import ast
import importlib
import importlib.util
import sys
from collections.abc import Callable
from types import ModuleType
from typing import Any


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
            return _submodule(package, offered)
        module, name = homes[offered]
        home = importlib.import_module(module)
        if hasattr(home, "__path__"):
            return importlib.import_module(f"{module}.{name}")
        return vars(sys.modules[package]).setdefault(offered, getattr(home, name))

    public = public or [*homes]
    return load, lambda: sorted(public), public


def _submodule(package: str, name: str) -> ModuleType:
    """Import a module at its first use, so that `hpcai.torch.model` works after `import hpcai`."""
    is_public = name.isidentifier() and not name.startswith("_")
    if not is_public or importlib.util.find_spec(f"{package}.{name}") is None:
        raise AttributeError(f"module {package!r} has no attribute {name!r}")
    return importlib.import_module(f"{package}.{name}")
