"""The first module that Python imports in a staged environment, under the name _hpcai_staged.

What it imports before sys.path is changed still comes from the shared file system, so only built-in
modules are at its top.
"""

import os
import sys

ROOT = os.path.dirname(sys.prefix)


class StagedCheckout:
    """Finds the copy of a checkout's hpcai, even if sys.path leads to the checkout itself."""

    def __init__(self, folder: str):
        self.folder = folder

    def find_spec(self, name: str, path: object = None, target: object = None) -> object:
        """Return how to import hpcai; None for other modules."""
        if name != "hpcai":
            return None
        from importlib.machinery import PathFinder

        return PathFinder.find_spec(name, [self.folder])


def activate(moved: dict[str, str], checkout: str | None) -> None:
    """Import from the copy, and keep it from being removed while this process lives.

    Args:
        moved: entries of sys.path, each with the name of its copy.
        checkout: the folder with the copy of hpcai, if hpcai is not installed in the environment.
    """
    sys.path[:] = [
        os.path.join(ROOT, moved[entry]) if entry in moved else entry for entry in sys.path
    ]
    if checkout:
        finder = StagedCheckout(os.path.join(ROOT, checkout))
        sys.meta_path.insert(0, finder)  # type: ignore[arg-type]

    import contextlib
    import fcntl

    # The descriptor stays open on purpose: the lock lasts until the process ends.
    with contextlib.suppress(OSError):  # a file system without locks
        fcntl.flock(os.open(ROOT, os.O_RDONLY), fcntl.LOCK_SH)
