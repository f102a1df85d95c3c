"""Makes imports cheap for a shared file system, on which every rank of a job does the same imports.

Python makes four file calls for a module: it examines the folder, examines the source twice, and
opens the bytecode. For hpcai's modules, two are left. And only a job's first rank writes bytecode,
where some is missing.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Mapping
from importlib import machinery
from importlib.util import spec_from_file_location
from types import ModuleType
from typing import Any

from hpcai.common.version import PACKAGE_DIR

RANK_VARIABLES = (
    "OMPI_COMM_WORLD_RANK",
    "PMIX_RANK",
    "PMI_RANK",
    "PALS_RANKID",
    "FLUX_TASK_RANK",
    "SLURM_PROCID",
)
"""Slurm's comes last: a launcher inside an allocation passes on that of its own daemon."""

STAGED_MODULE = "_hpcai_staged"
"""A module that Python imports at startup if hpcai.stage has copied the environment to the node."""


class _SharedSource(machinery.SourceFileLoader):
    """Loads one of hpcai's files, whose bytecode only the first rank writes."""

    def set_data(self, *arguments: Any, **keywords: Any) -> None:
        if writes_bytecode():
            super().set_data(*arguments, **keywords)

    def exec_module(self, module: ModuleType) -> None:
        for folder in getattr(module, "__path__", ()):
            sys.path_importer_cache[folder] = ListedFolder(folder)
        super().exec_module(module)


class ListedFolder(machinery.FileFinder):
    """Finds Python files in a cached listing of a folder, and falls back to Python's search."""

    def __init__(self, path: str):
        super().__init__(
            path,
            (machinery.ExtensionFileLoader, machinery.EXTENSION_SUFFIXES),
            (machinery.SourceFileLoader, machinery.SOURCE_SUFFIXES),
            (machinery.SourcelessFileLoader, machinery.BYTECODE_SUFFIXES),
        )
        self._names = set(os.listdir(path))

    def invalidate_caches(self) -> None:
        """Forget the listing: from now on Python's own search does all the work."""
        self._names = set()
        super().invalidate_caches()

    def find_spec(
        self, fullname: str, target: ModuleType | None = None
    ) -> machinery.ModuleSpec | None:
        """Return how to import a module or package of this folder; None if there is none."""
        name = fullname.rpartition(".")[2]
        if name in self._names:
            source = os.path.join(self.path, name, "__init__.py")
            is_found = os.path.isfile(source)
        else:
            source = os.path.join(self.path, f"{name}.py")
            is_found = f"{name}.py" in self._names
        if not is_found:
            return super().find_spec(fullname, target)
        loader = _SharedSource(fullname, source)
        return spec_from_file_location(fullname, source, loader=loader)


class _AfterImport:
    """An import finder that lets the others find a module, and calls a function once it has run."""

    def __init__(self, name: str, callback: Callable[[], object], pid: int | None):
        """pid: the only process that calls; None lets forked children call too."""
        self._name = name
        self._callback = callback
        self._pid = pid

    def find_spec(self, name: str, path: Any, target: Any = None) -> machinery.ModuleSpec | None:
        if name != self._name or self._pid not in (None, os.getpid()):
            return None
        finders = sys.meta_path[sys.meta_path.index(self) + 1 :]
        later = (finder for finder in finders if hasattr(finder, "find_spec"))
        spec = next(filter(None, (finder.find_spec(name, path, target) for finder in later)), None)
        # A search makes such a loader for this module alone.
        if spec is not None and isinstance(loader := spec.loader, machinery.SourceFileLoader):
            execute = loader.exec_module  # that of another such finder, if one waits too

            def exec_module(module: ModuleType) -> None:
                vars(loader).pop("exec_module", None)
                execute(module)
                if self in sys.meta_path:
                    sys.meta_path.remove(self)
                    self._callback()

            vars(loader)["exec_module"] = exec_module
        return spec


def after_import(name: str, callback: Callable[[], object]) -> None:
    """Call a function once this process, and not a forked child, has imported the module."""
    sys.meta_path.insert(0, _AfterImport(name, callback, os.getpid()))


def once_imported(name: str, callback: Callable[[], object]) -> None:
    """Call a function now if the module is imported, else after that, also in a forked child."""
    if name in sys.modules:
        callback()
    else:
        sys.meta_path.insert(0, _AfterImport(name, callback, None))


def launcher_rank(environment: Mapping[str, str] = os.environ) -> str | None:
    """Return the rank that a launcher or a scheduler has given this process, if any.

    >>> launcher_rank({"SLURM_PROCID": "0", "PMI_RANK": "3"})
    '3'
    """
    return next((environment[name] for name in RANK_VARIABLES if name in environment), None)


def writes_bytecode() -> bool:
    """Return whether this process is the first of its job, or has its node's copy of the files."""
    return launcher_rank() in (None, "0") or STAGED_MODULE in sys.modules


def install() -> None:
    """Use ListedFolder for the folders that are imported already. Their loaders add the others."""
    for folder in (PACKAGE_DIR, os.path.dirname(__file__)):
        sys.path_importer_cache[folder] = ListedFolder(folder)
