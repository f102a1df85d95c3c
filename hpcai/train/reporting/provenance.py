"""The provenance of a checkpoint: options, package versions, the code's commit, the machine."""

from __future__ import annotations

import contextlib
import functools
import getpass
import hashlib
import json
import os
import platform
import subprocess
from typing import Any

from hpcai.common import strict_json
from hpcai.common.version import __version__
from hpcai.ops import native
from hpcai.ops.gpu import device
from hpcai.train.settings import TrainingSettings

PACKAGES = ("numpy", "mpi4py", "numba", "ml_dtypes", "threadpoolctl", "cupy", "torch")

GIT_S = 5.0
"""The timeout of git, which is slow on some file systems. After it, no commit is recorded."""


def for_options(settings: TrainingSettings) -> dict[str, Any]:
    """Return the provenance of a run with these options, as JSON.

    Only the first call takes long. A cache here would keep the user's model and data alive.
    """
    option_values = json.loads(strict_json.dumps(settings.by_name()))
    recorded = {"options": option_values} | surroundings()
    if option_values["device"] == "cuda":
        recorded["machine"] = recorded["machine"] | {"gpu": _gpu()}
    return recorded


def _gpu() -> str:
    """Describe the current GPU and its libraries, on which the last bits of matmuls depend."""
    cupy = device.import_cupy()
    runtime = cupy.cuda.runtime
    name = runtime.getDeviceProperties(runtime.getDevice())["name"].decode()
    cuda_major = runtime.runtimeGetVersion() // 1000  # the version is 1000 * major + 10 * minor
    return f"{name} with cupy {cupy.__version__} for CUDA {cuda_major}"


@functools.cache
def surroundings() -> dict[str, Any]:
    """Return versions, code and machine, which do not change during a process.

    Cost: about 10 ms, for git.
    """
    from importlib import metadata  # here, since only rank 0 needs it

    versions = {"hpcai": __version__, "python": platform.python_version()}
    for package in PACKAGES:
        with contextlib.suppress(metadata.PackageNotFoundError):
            if version := metadata.version(package):
                versions[package] = version
    versions["kernels"] = native.digest()
    return {
        "versions": versions,
        "code": _code(),
        "machine": {
            "host": platform.node(),
            "system": platform.platform(),
            "cores": os.cpu_count(),
            "lanes": native.lanes(),
        },
        "by": _user(),
    }


def _code() -> dict[str, str] | None:
    """Return the working folder's commit and the SHA-256 of its uncommitted changes.

    "changes" is "" if there are none. Return None without git.
    """
    commit = _git("rev-parse", "HEAD")
    changes = _git("diff", "HEAD", "--binary", "--no-ext-diff")
    if commit is None or changes is None:
        return None
    return {
        "commit": commit.decode().strip(),
        "changes": hashlib.sha256(changes).hexdigest() if changes else "",
    }


def _git(*arguments: str) -> bytes | None:
    """Return the output of a git command; None if git is missing, fails or times out."""
    try:
        return subprocess.run(
            ["git", *arguments], capture_output=True, timeout=GIT_S, check=True
        ).stdout
    except (OSError, subprocess.SubprocessError):
        return None


def _user() -> str:
    try:
        return getpass.getuser()
    except (OSError, KeyError):  # in a container whose user has no name
        return str(os.getuid())
