"""Makes imports cheap for a shared file system, on which every rank of a job does the same imports.

Python makes four file calls for a module: it examines the folder, examines the source twice, and
opens the bytecode. For hpcai's modules, two are left. And only a job's first rank writes bytecode,
where some is missing.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping
from importlib import machinery
from importlib.util import spec_from_file_location
from types import ModuleType

from hpcai.core.version import PACKAGE_DIR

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
        loader = machinery.SourceFileLoader(fullname, source)
        return spec_from_file_location(fullname, source, loader=loader)


def _finder_for(path: str) -> ListedFolder:
    """Return the finder of one of hpcai's folders.

    Raises: ImportError for other paths, as sys.path_hooks expects.
    """
    if not f"{path}{os.sep}".startswith(f"{PACKAGE_DIR}{os.sep}"):
        raise ImportError("not a folder of hpcai")
    try:
        return ListedFolder(path)
    except OSError as error:
        raise ImportError(str(error)) from None


def is_first_rank(environment: Mapping[str, str] = os.environ) -> bool:
    """Return whether this process is rank 0 of a job, or was not started by a launcher.

    >>> is_first_rank({"SLURM_PROCID": "0", "PMI_RANK": "3"})
    False
    """
    ranks = [environment[name] for name in RANK_VARIABLES if name in environment]
    return not ranks or ranks[0] == "0"


def install() -> None:
    """Use ListedFolder for hpcai's folders, and leave the writing of bytecode to the first rank."""
    sys.path_hooks.insert(0, _finder_for)
    for folder in (PACKAGE_DIR, os.path.dirname(__file__)):
        sys.path_importer_cache.pop(folder, None)  # Python has already made its own finder for it
    if not is_first_rank() and STAGED_MODULE not in sys.modules:
        sys.dont_write_bytecode = True
