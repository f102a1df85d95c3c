"""How a checkpoint came about: all options, the versions of packages and kernels, the code's commit, the machine."""

from __future__ import annotations

import dataclasses
import functools
import getpass
import hashlib
import json
import os
import platform
import subprocess
from importlib import metadata
from typing import Any

from hpcai.core import strict_json
from hpcai.core.version import __version__
from hpcai.ops import native
from hpcai.train.options.options import Options

PACKAGES = ("numpy", "mpi4py", "numba", "ml_dtypes", "threadpoolctl", "cupy", "torch")

GIT_S = 5.0
"""How long git may take on a slow file system, after which the commit is not recorded."""


@functools.lru_cache(maxsize=1)
def of(options: Options) -> dict[str, Any]:
    """Return the provenance of a run with these options, as JSON. Only a run's first call takes time."""
    given = json.loads(strict_json.dumps(dataclasses.asdict(options)))
    return {"options": given} | surroundings()


@functools.cache
def surroundings() -> dict[str, Any]:
    """Return versions, code and machine, which stay the same while a process lives. Cost: git's, some 10 ms."""
    versions = {name: found for name in PACKAGES if (found := _version(name))}
    return {
        "versions": {"hpcai": __version__, "python": platform.python_version(), **versions, "kernels": native.digest()},
        "code": _code(),
        "machine": {"host": platform.node(), "system": platform.platform(), "cores": os.cpu_count(), "lanes": native.lanes()},
        "by": _user(),
    }


def _version(package: str) -> str:
    try:
        return metadata.version(package)
    except metadata.PackageNotFoundError:
        return ""


def _code() -> dict[str, str] | None:
    """Return the commit of the current folder, and the SHA-256 of what differs from it ("" for nothing); None without git."""
    commit, changes = _git("rev-parse", "HEAD"), _git("diff", "HEAD", "--binary", "--no-ext-diff")
    if commit is None or changes is None:
        return None
    return {"commit": commit.decode().strip(), "changes": hashlib.sha256(changes).hexdigest() if changes else ""}


def _git(*arguments: str) -> bytes | None:
    try:
        return subprocess.run(["git", *arguments], capture_output=True, timeout=GIT_S, check=True).stdout
    except (OSError, subprocess.SubprocessError):
        return None


def _user() -> str:
    try:
        return getpass.getuser()
    except (OSError, KeyError):  # in a container whose user has no name
        return str(os.getuid())
