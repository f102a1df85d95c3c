"""Finds the cupy wheel: in build/cupy, else in the environment."""

from __future__ import annotations

import functools
import sys
from importlib.machinery import PathFinder
from pathlib import Path

import numpy as np

from tests.cuda import emulator

VERSION = "14.3"
"""The release whose tables of functions the stand-in replaces. The Makefile installs it."""


@functools.cache
def folder() -> Path | None:
    """Return the folder that holds the packages of a wheel for this Python, or None."""
    for entry in (emulator.ROOT / "build/cupy", *map(Path, sys.path)):
        is_for_this_python = (
            PathFinder.find_spec("runtime", [str(entry / "cupy_backends/cuda/api")]) is not None
        )
        if is_for_this_python and any(entry.glob(f"cupy_cuda13x-{VERSION}.*.dist-info")):
            return entry
    return None


def problem() -> str:
    """Return why the simulated GPU cannot run here, and what to do; empty if it can."""
    if sys.platform != "linux":
        return "the simulated GPU needs Linux"
    if emulator.COMPILER is None:
        return "the simulated GPU needs a C++ compiler; install g++, or name one in $CXX"
    if np.lib.NumpyVersion(np.__version__) < "2.1.2":
        return f"cupy needs numpy 2.1.2 or later for bf16, got {np.__version__}; upgrade numpy"
    if folder() is None:
        return f"the simulated GPU needs cupy {VERSION} for this Python; run `make cupy-wheel`"
    return ""
